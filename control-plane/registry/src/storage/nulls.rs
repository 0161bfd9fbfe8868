//! The fields that kube-apiserver writes as `null` when they are unset. In the Go types, these are
//! non-pointer timestamps, as well as pointers, lists and maps without `omitempty`. Clients that read plain
//! JSON rely on these keys.
//!
//! The nulls exist only in encoded objects. Encoding adds them, so reads can simply copy bytes. Parsing
//! removes them, so request handlers see the same value whether or not the object was stored with nulls.
//!
//! Nulls are never stored within a `spec`. A server of the previous version would treat them as a change, and
//! would increment the generation or reject every update to an object with an immutable spec. For
//! [`NULLABLE_SPECS`], the nulls are added when a stored value is decoded.

use std::{collections::BTreeMap, sync::LazyLock};

use api::{
    json::Canonical,
    schema::{Field, Format, Shape, Table, TypeId},
};
use serde::{Serialize, Serializer};
use serde_json::{Map, Value, value::RawValue};

/// The maximum type nesting depth to search. Only guards against recursive types.
const DEPTH_MAX: usize = 12;

/// The kinds whose unset spec fields are served as `null`, at the cost of one extra parse per revision. Pods
/// and workloads are excluded: they are large and change often, and have nullable fields only in rare volume
/// sources and Job policies.
const NULLABLE_SPECS: [&str; 6] =
    ["CSINode", "Ingress", "LimitRange", "PersistentVolumeClaim", "ResourceClaim", "ResourceClaimTemplate"];

static NULL: Value = Value::Null;

/// The nullable fields of a struct, or of each struct in a list.
#[derive(Default)]
struct Nullable {
    fields: Vec<&'static str>,
    /// The fields that contain nullable fields.
    nested: BTreeMap<&'static str, Self>,
}

/// Serializes a value as [`Canonical`] does, with the nulls added.
pub(super) struct WithNulls<'a>(&'a Value, Option<&'static Nullable>);

impl<'a> WithNulls<'a> {
    /// Wraps a whole object. Nothing is added to a custom resource.
    pub(super) fn new(object: &'a Value) -> Self {
        Self(object, Nullable::of_object(object))
    }

    /// Returns the fields in key order.
    pub(super) fn entries(&self) -> Vec<(&'a str, Self)> {
        let Self(value, nullable) = *self;
        let mut entries = Vec::new();
        for (key, value) in value.as_object().into_iter().flat_map(Map::iter) {
            entries.push((key.as_str(), Self(value, nullable.and_then(|of| of.nested.get(key.as_str())))));
        }
        for &key in nullable.into_iter().flat_map(|of| &of.fields) {
            if value.get(key).is_none() {
                entries.push((key, Self(&NULL, None)));
            }
        }
        entries.sort_unstable_by_key(|entry| entry.0);
        entries
    }
}

impl Serialize for WithNulls<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match (self.0, self.1) {
            (Value::Object(_), Some(_)) => serializer.collect_map(self.entries()),
            (Value::Array(items), Some(_)) => {
                serializer.collect_seq(items.iter().map(|item| WithNulls(item, self.1)))
            }
            _ => Canonical(self.0).serialize(serializer),
        }
    }
}

/// Returns the object as clients see it, with an explicit `null` for each unset field that kube-apiserver
/// serializes that way.
pub(crate) fn with_nulls(object: &Value) -> serde_json::Result<Value> {
    serde_json::to_value(WithNulls::new(object))
}

/// Returns the JSON `text` of a stored object with explicit nulls added to its `spec`, or `None` if the kind
/// needs none. `head` is the JSON up to and including the opening brace of `metadata`.
pub(super) fn with_spec_nulls(head: &[u8], text: &[u8]) -> Option<Vec<u8>> {
    let kind = head.strip_suffix(b"\",\"metadata\":{")?.rsplit(|byte| *byte == b'"').next()?;
    let kind = NULLABLE_SPECS.into_iter().find(|name| name.as_bytes() == kind)?;
    let fields: BTreeMap<&str, &RawValue> = api::json::trusted::from_slice(text).ok()?;
    let api_version = fields.get("apiVersion")?.get().trim_matches('"');
    let nullable = Nullable::of_kind(api_version, kind)?.nested.get("spec")?;
    let spec = fields.get("spec")?.get();
    let start = spec.as_ptr().addr() - text.as_ptr().addr();
    let tree: Value = api::json::trusted::from_str(spec).ok()?;
    let mut out = text[..start].to_vec();
    serde_json::to_writer(&mut out, &WithNulls(&tree, Some(nullable))).ok()?;
    out.extend_from_slice(&text[start + spec.len()..]);
    Some(out)
}

/// Removes the nulls that encoding adds.
pub(crate) fn without_nulls(mut object: Value) -> Value {
    if let Some(nullable) = Nullable::of_object(&object) {
        nullable.remove_from(&mut object);
    }
    object
}

impl Nullable {
    fn of_object(object: &Value) -> Option<&'static Self> {
        Self::of_kind(object["apiVersion"].as_str()?, object["kind"].as_str()?)
    }

    fn of_kind(api_version: &str, kind: &str) -> Option<&'static Self> {
        type ByKind = BTreeMap<String, Nullable>;
        static BY_API_VERSION: LazyLock<BTreeMap<String, ByKind>> = LazyLock::new(|| {
            let mut all = BTreeMap::<String, ByKind>::new();
            for (gvk, ty) in Table::builtin().kinds() {
                let with_spec = NULLABLE_SPECS.contains(&gvk.kind.as_str());
                if let Some(nullable) = Nullable::of_type(ty, with_spec, DEPTH_MAX) {
                    all.entry(gvk.api_version()).or_default().insert(gvk.kind.clone(), nullable);
                }
            }
            all
        });
        BY_API_VERSION.get(api_version)?.get(kind)
    }

    fn of_type(ty: TypeId, with_spec: bool, depth: usize) -> Option<Self> {
        let depth = depth.checked_sub(1)?;
        let shape = &Table::builtin().get(ty).shape;
        if let Shape::List { item, .. } = shape {
            return Self::of_type(*item, with_spec, depth);
        }
        let Shape::Object { fields, .. } = shape else { return None };
        let mut found = Self::default();
        for field in fields.iter().filter(|field| with_spec || field.name != "spec") {
            if is_null_when_unset(field) {
                found.fields.push(field.name.as_str());
            }
            if let Some(nested) = Self::of_type(field.ty, with_spec, depth) {
                found.nested.insert(field.name.as_str(), nested);
            }
        }
        (!found.fields.is_empty() || !found.nested.is_empty()).then_some(found)
    }

    fn remove_from(&self, value: &mut Value) {
        if let Value::Array(items) = value {
            items.iter_mut().for_each(|item| self.remove_from(item));
        } else if let Value::Object(map) = value {
            map.retain(|key, value| !(value.is_null() && self.fields.contains(&key.as_str())));
            for (key, nested) in &self.nested {
                if let Some(value) = map.get_mut(*key) {
                    nested.remove_from(value);
                }
            }
        }
    }
}

/// Whether Go's `encoding/json` writes `null` for the unset field. `omitempty` has no effect on timestamps,
/// which are structs.
fn is_null_when_unset(field: &Field) -> bool {
    let shape = &Table::builtin().get(field.ty).shape;
    if field.go.omit_zero {
        false
    } else if field.go.pointer || matches!(shape, Shape::List { .. } | Shape::Map { .. } | Shape::Bytes) {
        !field.go.omit_empty
    } else {
        matches!(shape, Shape::String { format: Some(Format::Time | Format::MicroTime), .. })
    }
}
