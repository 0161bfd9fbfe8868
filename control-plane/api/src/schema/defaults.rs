//! Static defaults.
//!
//! Defaulting also creates missing non-pointer struct fields, which always exist in Go. Their nested fields
//! may have defaults, and clients expect empty structs such as `resources: {}`.

use serde_json::{Map, Value};

use super::check::is_zero;
use super::limits::DEFAULTED_BYTES_MAX;
use super::shape::{Field, NullElement, Shape};
use super::table::{Table, TypeId};

/// Recursively applies static defaults to unset fields. Idempotent.
///
/// Does not apply computed defaults, such as a selector from labels, a pull policy from an image tag, or
/// requests from limits.
///
/// Returns the number of bytes added to a custom resource. They are not counted for built-in kinds.
pub fn apply_defaults(table: &Table, ty: TypeId, value: &mut Value) -> usize {
    let mut added = 0;
    fill(table, ty, None, value, &mut added);
    added
}

fn fill(table: &Table, ty: TypeId, within: Option<TypeId>, value: &mut Value, added: &mut usize) {
    match (&table.get(ty).shape, value) {
        (Shape::Object { fields, .. }, Value::Object(map)) => {
            fill_object(table, ty, fields, within, map, added)
        }
        (Shape::Map { value: of, .. }, Value::Object(map)) => {
            map.values_mut().for_each(|value| fill_element(table, *of, within, value, added));
        }
        (Shape::List { item, .. }, Value::Array(list)) => {
            list.iter_mut().for_each(|value| fill_element(table, *item, within, value, added));
        }
        _ => {}
    }
}

fn fill_element(table: &Table, ty: TypeId, within: Option<TypeId>, value: &mut Value, added: &mut usize) {
    if value.is_null()
        && *added <= DEFAULTED_BYTES_MAX
        && let NullElement::Defaulted(default) = &table.get(ty).null_element
    {
        *added += default.to_string().len();
        value.clone_from(default);
    }
    fill(table, ty, within, value, added);
}

fn fill_object(
    table: &Table,
    ty: TypeId,
    fields: &[Field],
    within: Option<TypeId>,
    map: &mut Map<String, Value>,
    added: &mut usize,
) {
    if *added > DEFAULTED_BYTES_MAX {
        return;
    }
    // Compute all defaults before setting any, because conditional defaults depend on the original values of
    // sibling fields.
    let missing: Vec<(&Field, Value)> = fields
        .iter()
        .filter(|field| {
            !field.rules.is_empty() || field.default.is_some() || is_always_serialized(table, field)
        })
        .filter(|field| is_missing(table, field, map.get(&field.name)))
        .filter_map(|field| Some((field, decide(table, ty, field, within, map)?)))
        .collect();
    for (field, value) in missing {
        if table.is_custom() {
            *added += field.name.len() + r#""":"#.len() + value.to_string().len();
        }
        map.insert(field.name.clone(), value);
    }
    for (name, value) in map.iter_mut().filter(|(_, value)| value.is_object() || value.is_array()) {
        if let Some(field) = table.field(ty, name) {
            fill(table, field.ty, Some(ty), value, added);
        }
    }
}

fn is_missing(table: &Table, field: &Field, value: Option<&Value>) -> bool {
    match value {
        None => true,
        Some(Value::Null) => !field.nullable,
        Some(value) => !table.is_custom() && !field.go.pointer && is_zero(value),
    }
}

fn decide(
    table: &Table,
    ty: TypeId,
    field: &Field,
    within: Option<TypeId>,
    map: &Map<String, Value>,
) -> Option<Value> {
    let rule = field.rules.iter().find(|rule| {
        let in_place = rule.within.is_none() || rule.within == within;
        in_place
            && rule.when.as_ref().is_none_or(|(sibling, values)| matches(table, ty, sibling, values, map))
    });
    match rule {
        Some(rule) => Some(rule.value.clone()),
        None => field
            .default
            .clone()
            .or_else(|| is_always_serialized(table, field).then(|| Value::Object(Map::new()))),
    }
}

/// Whether a sibling field's explicit or default value is one of `values`.
fn matches(table: &Table, ty: TypeId, sibling: &str, values: &[String], map: &Map<String, Value>) -> bool {
    let given = text(map.get(sibling));
    let among = |value: &str| values.iter().any(|v| v == value);
    if among(&given) {
        return true;
    }
    let default = table.field(ty, sibling).and_then(|f| f.default.as_ref());
    given.is_empty() && default.is_some() && among(&text(default))
}

fn text(value: Option<&Value>) -> String {
    match value {
        None | Some(Value::Null) => String::new(),
        Some(Value::String(text)) => text.clone(),
        Some(Value::Array(list)) if list.is_empty() => String::new(),
        Some(other) => other.to_string(),
    }
}

/// Whether the field is a non-pointer struct that Go always serializes.
pub(crate) fn is_always_serialized(table: &Table, field: &Field) -> bool {
    let named = !table.get(field.ty).name.is_empty();
    let object = matches!(table.get(field.ty).shape, Shape::Object { .. });
    !table.is_custom() && named && object && !field.go.pointer && !field.go.omit_zero
}
