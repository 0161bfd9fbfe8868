//! Type checking and canonicalization of decoded objects.
//!
//! The result matches a round trip through upstream's Go structs, so objects compare equal regardless of
//! their origin: nulls are removed, zero values are removed according to `omitempty`, and quantities and
//! times are canonicalized. Error messages match Go's decoder, because users and tools recognize them.

use serde_json::{Map, Value};

use super::limits::REPORTED_FIELDS_MAX;
use super::path::Path;
use super::scalar::{base64, drop_zero_fractions, int_or_string, integer, json_kind, quantity, time};
use super::shape::{Field, NullElement, Shape};
use super::table::{Table, TypeId};
use super::union::{JSON_SCHEMA, Union};
use crate::{GroupVersionKind, Status, status::Cause};

/// A field that the schema does not have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unknown {
    /// The field path, such as `spec.containers[0].foo`.
    pub path: String,
}

impl std::fmt::Display for Unknown {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "unknown field {:?}", self.path)
    }
}

/// A value of the wrong type.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct TypeError {
    /// The message that follows `cannot be handled as a <Kind>: `.
    pub message: String,
    /// The error message to use if the invalid value results from a strategic merge patch. Kubernetes words
    /// this error differently, because it converts the patched object without decoding JSON text.
    pub restoring: String,
}

/// Wraps a decoding error in a 400 status: `Pod in version "v1" cannot be handled as a Pod: <why>`.
pub fn cannot_be_handled(gvk: &GroupVersionKind, why: &str) -> Status {
    let GroupVersionKind { version, kind, .. } = gvk;
    Status::bad_request(format!("{kind} in version {version:?} cannot be handled as a {kind}: {why}"))
}

/// Returns the strict decoding error for unknown fields and `earlier` errors, or `None` if there are none.
pub fn strict_error(unknown: &[Unknown], earlier: &[String]) -> Option<String> {
    let all: Vec<String> = earlier.iter().cloned().chain(unknown.iter().map(Unknown::to_string)).collect();
    if all.is_empty() { None } else { Some(format!("strict decoding error: {}", all.join(", "))) }
}

/// Type-checks `value` against `ty` and converts it to canonical form. Returns up to `REPORTED_FIELDS_MAX`
/// unknown fields. If `prune` is set, unknown fields are also removed.
///
/// For custom resources only metadata is checked; the rest is left to a [`Validator`](super::Validator).
/// Their whole floats become integers.
pub fn check(table: &Table, ty: TypeId, value: &mut Value, prune: bool) -> Result<Vec<Unknown>, TypeError> {
    walk(Walk { table, prune, keep_zeros: false, drops_malformed: false, unknown: Vec::new() }, ty, value)
}

/// Like [`check`], but for an applied configuration. Zero values are kept, because they may override existing
/// values. So are nulls, because their fields get an owner.
pub fn check_applied(
    table: &Table,
    ty: TypeId,
    value: &mut Value,
    prune: bool,
) -> Result<Vec<Unknown>, TypeError> {
    walk(Walk { table, prune, keep_zeros: true, drops_malformed: false, unknown: Vec::new() }, ty, value)
}

/// Prunes a custom resource that may have been written under another schema. Also drops the malformed fields in
/// the type and metadata of its embedded resources. Returns whether it dropped any field.
pub fn prune_stored(table: &Table, ty: TypeId, value: &mut Value) -> bool {
    let pruning = Walk { table, prune: true, keep_zeros: false, drops_malformed: true, unknown: Vec::new() };
    walk(pruning, ty, value).is_ok_and(|unknown| !unknown.is_empty())
}

/// Checks only the structural limits of a custom resource, such as its nesting depth.
pub fn check_custom_bounds(value: &Value) -> Result<(), TypeError> {
    super::bounds::check(value, true).map_err(message)
}

fn walk(mut walk: Walk<'_>, ty: TypeId, value: &mut Value) -> Result<Vec<Unknown>, TypeError> {
    let table = walk.table;
    super::bounds::check(value, table.is_custom()).map_err(message)?;
    if table.is_custom() {
        drop_zero_fractions(value);
    }
    let place = FieldLocation { path: Path::Root, object: "", field: None, native: !table.is_custom() };
    walk.value(ty, value, &place)?;
    if table.is_custom() {
        // As upstream, report the object's metadata first, and that of embedded resources last.
        walk.unknown
            .sort_by_key(|Unknown { path }| (!path.starts_with("metadata."), path.contains(".metadata.")));
    }
    Ok(walk.unknown)
}

struct Walk<'t> {
    table: &'t Table,
    prune: bool,
    keep_zeros: bool,
    /// Whether malformed fields in the type and metadata of embedded resources count as unknown.
    drops_malformed: bool,
    unknown: Vec<Unknown>,
}

/// A value's path, and the Go struct and field to name in error messages.
#[derive(Clone, Copy)]
struct FieldLocation<'a> {
    path: Path<'a>,
    object: &'a str,
    field: Option<&'a Field>,
    /// Whether the value is inside a built-in type, where Go's decoding rules apply.
    native: bool,
}

impl Walk<'_> {
    fn value(&mut self, ty: TypeId, value: &mut Value, place: &FieldLocation<'_>) -> Result<(), TypeError> {
        let table = self.table;
        let definition = table.get(ty);
        let found = match (&definition.shape, &mut *value) {
            (Shape::Any, value) => return self.union(ty, value, place),
            (Shape::Object { preserve_unknown, .. }, Value::Object(map)) => {
                return self.object(ty, map, *preserve_unknown, place);
            }
            (Shape::Map { value: of, .. }, Value::Object(map)) => return self.map(*of, map, place),
            (Shape::List { item, .. }, Value::Array(list)) => return self.list(*item, list, place),
            (_, _) if !place.native => Ok(()),
            (Shape::Quantity, value) => return quantity(value).map_err(message),
            (Shape::IntOrString, value) => return int_or_string(value).map_err(message),
            (Shape::Bytes, Value::String(text)) => return base64(text).map_err(message),
            (Shape::String { format: Some(format), .. }, Value::String(text)) => {
                return time(text, format).map_err(message);
            }
            (Shape::String { .. }, Value::String(_)) | (Shape::Number, Value::Number(_)) => Ok(()),
            (Shape::Boolean, Value::Bool(_)) => Ok(()),
            (Shape::Integer { bits }, value) => integer(value, *bits),
            (_, value) => Err(json_kind(value)),
        };
        found.map_err(|found| self.mismatch(&found, value, ty, place))
    }

    /// Checks the value if `ty` is a [`Union`]. Other types of the same shape hold arbitrary JSON.
    fn union(&self, ty: TypeId, value: &mut Value, place: &FieldLocation<'_>) -> Result<(), TypeError> {
        let Some(union) = Union::of(&self.table.get(ty).name).filter(|_| place.native) else { return Ok(()) };
        let Some(schema) = self.table.by_name(JSON_SCHEMA) else { return Ok(()) };
        // Upstream's decoders for these types drop unknown fields without reporting them.
        let mut lenient = Walk { prune: true, unknown: Vec::new(), ..*self };
        match (union, value) {
            (_, value @ Value::Object(_)) => lenient.value(schema, value, place),
            (Union::Array, Value::Array(schemas)) => lenient.list(schema, schemas, place),
            (Union::StringArray, Value::Array(names)) if names.iter().all(Value::is_string) => Ok(()),
            (Union::Bool, Value::Bool(_)) => Ok(()),
            (Union::Bool, _) => Err(message("boolean or JSON schema expected".into())),
            (_, value) => Err(self.mismatch(&json_kind(value), value, ty, place)),
        }
    }

    fn object(
        &mut self,
        ty: TypeId,
        map: &mut Map<String, Value>,
        preserve_unknown: bool,
        place: &FieldLocation<'_>,
    ) -> Result<(), TypeError> {
        let table = self.table;
        let object = table.get(ty).short_name();
        let native = place.native || table.get(ty).is_native();
        let mut drop = Vec::new();
        for (name, value) in map.iter_mut() {
            let path = place.path.key(name);
            let Some(field) = table.field(ty, name) else {
                self.report(&path, preserve_unknown, &mut drop, name);
                continue;
            };
            if value.is_null() {
                let is_applied = self.keep_zeros && !(name == "metadata" && matches!(place.path, Path::Root));
                if (native || !field.nullable) && !is_applied {
                    drop.push(name.clone());
                }
                continue;
            }
            let inner = FieldLocation {
                path,
                object,
                field: Some(field),
                native: native || table.get(field.ty).is_native(),
            };
            let is_embedded_metadata = inner.native && !native && !matches!(place.path, Path::Root);
            if self.drops_malformed && !native && !value.is_string() && self.is_type_field(ty, name) {
                self.report(&path, false, &mut drop, name);
                continue;
            }
            match self.value(field.ty, value, &inner) {
                Err(_) if is_embedded_metadata && self.drops_malformed => {
                    self.drop_malformed(field.ty, value, &inner)
                }
                Err(why) if is_embedded_metadata => {
                    let cause = Cause::invalid(path.to_string(), value, &why.message);
                    return Err(message(format!("{}: {}", cause.field, cause.message)));
                }
                checked => checked?,
            }
            if native && !self.keep_zeros && is_omitted(table, field, value) {
                drop.push(name.clone());
            }
        }
        for name in drop {
            map.remove(&name);
        }
        Ok(())
    }

    /// Whether a field is the `apiVersion` or `kind` of a resource.
    fn is_type_field(&self, ty: TypeId, name: &str) -> bool {
        matches!(name, "apiVersion" | "kind")
            && self.table.field(ty, "metadata").is_some_and(|field| self.table.get(field.ty).is_native())
    }

    /// Keeps the metadata fields that decode on their own. As upstream, non-object metadata is kept.
    fn drop_malformed(&mut self, ty: TypeId, metadata: &mut Value, place: &FieldLocation<'_>) {
        let Value::Object(fields) = metadata else { return };
        for field in std::mem::take(fields) {
            let mut single = Map::from_iter([field]);
            if self.object(ty, &mut single, false, place).is_ok() {
                fields.append(&mut single);
            } else if self.unknown.len() < REPORTED_FIELDS_MAX {
                self.unknown.push(Unknown { path: place.path.to_string() });
            }
        }
    }

    fn report(&mut self, path: &Path<'_>, preserve_unknown: bool, drop: &mut Vec<String>, name: &str) {
        if preserve_unknown {
            return;
        }
        if self.unknown.len() < REPORTED_FIELDS_MAX {
            self.unknown.push(Unknown { path: path.to_string() });
        }
        if self.prune {
            drop.push(name.to_owned());
        }
    }

    fn map(
        &mut self,
        of: TypeId,
        map: &mut Map<String, Value>,
        place: &FieldLocation<'_>,
    ) -> Result<(), TypeError> {
        if self.table.get(of).null_element == NullElement::Pruned {
            map.retain(|_, value| !value.is_null());
        }
        for (key, value) in map.iter_mut() {
            let inner = FieldLocation { path: place.path.entry(key), ..*place };
            self.element(of, value, &inner)?;
        }
        Ok(())
    }

    fn list(&mut self, of: TypeId, list: &mut [Value], place: &FieldLocation<'_>) -> Result<(), TypeError> {
        for (at, value) in list.iter_mut().enumerate() {
            // Server-side apply must see a null item to reject it.
            if self.keep_zeros && value.is_null() {
                continue;
            }
            let inner = FieldLocation { path: place.path.index(at), ..*place };
            self.element(of, value, &inner)?;
        }
        Ok(())
    }

    /// Checks a list item or map value. In built-in types, null is replaced with the type's zero value.
    fn element(&mut self, of: TypeId, value: &mut Value, place: &FieldLocation<'_>) -> Result<(), TypeError> {
        if value.is_null() && place.native {
            *value = zero(&self.table.get(of).shape);
            return Ok(());
        }
        self.value(of, value, place)
    }

    fn mismatch(&self, found: &str, value: &Value, ty: TypeId, place: &FieldLocation<'_>) -> TypeError {
        let kind = go_type(self.table, ty, place);
        let restoring = conversion_error(&self.table.get(ty).shape, value, &kind);
        let message = match place.field {
            Some(_) => {
                let path = place.path.fields();
                format!(
                    "json: cannot unmarshal {found} into Go struct field {}.{path} of type {kind}",
                    place.object
                )
            }
            None => format!("json: cannot unmarshal {found} into Go value of type {kind}"),
        };
        TypeError { message, restoring }
    }
}

fn message(message: String) -> TypeError {
    TypeError { restoring: message.clone(), message }
}

/// Returns upstream's error for a patched `value` that cannot be converted to the Go type `kind`.
fn conversion_error(shape: &Shape, value: &Value, kind: &str) -> String {
    let found = match value {
        Value::Null => "invalid",
        Value::Bool(_) => "bool",
        Value::Number(number) if number.is_f64() => "float64",
        Value::Number(_) => "int64",
        Value::String(_) => "string",
        Value::Array(_) => "slice",
        Value::Object(_) => "map",
    };
    match shape {
        Shape::Map { .. } => format!("cannot restore map from {found}"),
        Shape::List { .. } | Shape::Bytes => format!("cannot restore slice from {found}"),
        Shape::Object { .. } | Shape::Any => format!("cannot restore struct from: {found}"),
        _ if value.is_number() => format!("cannot convert {found} to {kind}"),
        _ => format!("unrecognized type: {kind}"),
    }
}

/// Whether Go's JSON encoder would omit the field.
pub(crate) fn is_omitted(table: &Table, field: &Field, value: &Value) -> bool {
    let go = &field.go;
    if go.pointer || !(go.omit_empty || go.omit_zero) {
        return false;
    }
    let is_object = matches!(table.get(field.ty).shape, Shape::Object { .. } | Shape::Any | Shape::Quantity);
    if is_object { go.omit_zero && is_zero(value) } else { is_zero(value) }
}

/// Whether `value` is the Go zero value for its type.
pub(super) fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(b) => !b,
        Value::Number(n) => n.as_f64() == Some(0.0),
        Value::String(s) => s.is_empty(),
        Value::Array(list) => list.is_empty(),
        Value::Object(map) => map.is_empty(),
    }
}

fn zero(shape: &Shape) -> Value {
    match shape {
        Shape::Object { .. } => Value::Object(Map::new()),
        Shape::String { format: None, .. } | Shape::Bytes => Value::String(String::new()),
        Shape::Quantity => Value::String("0".into()),
        Shape::Integer { .. } | Shape::IntOrString | Shape::Number => Value::from(0),
        Shape::Boolean => Value::Bool(false),
        Shape::String { .. } | Shape::Map { .. } | Shape::List { .. } | Shape::Any => Value::Null,
    }
}

/// Returns a value's Go type name. Named scalar types are recorded on the field, and list and map element
/// types are derived from it.
fn go_type(table: &Table, ty: TypeId, place: &FieldLocation<'_>) -> String {
    let named = match place.field {
        Some(field) if field.ty == ty => field.go.named.as_str(),
        Some(field) => {
            field.go.named.strip_prefix("[]").or(field.go.named.strip_prefix("map[string]")).unwrap_or("")
        }
        None => "",
    };
    if named.is_empty() { plain_go_type(table, ty) } else { named.to_owned() }
}

fn plain_go_type(table: &Table, ty: TypeId) -> String {
    let definition = table.get(ty);
    match &definition.shape {
        Shape::Object { .. } | Shape::Any | Shape::Quantity | Shape::IntOrString => {
            definition.go_name().to_owned()
        }
        Shape::String { format: Some(_), .. } => definition.go_name().to_owned(),
        Shape::String { .. } => "string".into(),
        Shape::Map { value, .. } => format!("map[string]{}", plain_go_type(table, *value)),
        Shape::List { item, .. } => format!("[]{}", plain_go_type(table, *item)),
        Shape::Integer { bits } => format!("int{bits}"),
        Shape::Number => "float64".into(),
        Shape::Boolean => "bool".into(),
        Shape::Bytes => "[]uint8".into(),
    }
}
