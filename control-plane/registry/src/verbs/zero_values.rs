//! The fields for which Go writes a zero value when they are unset: non-pointer structs and quantities, and
//! scalars without `omitempty`. kube-apiserver and its clients do not distinguish an absent field of this
//! kind from its zero value, nor one notation of a quantity from another.

use api::{
    quantity::from_json,
    schema::{Field, Shape, Table, TypeId},
};
use serde_json::{Map, Value};

/// Sets an absent status to its zero value, or adds the scalars that it lacks at any depth. Generated clients,
/// such as Python's, require them.
pub(super) fn add_status(table: &Table, ty: TypeId, object: &mut Value) {
    let Some(field) = table.field(ty, "status") else { return };
    if let Some(status) = object.get_mut("status").filter(|status| status.is_object()) {
        add_scalars(table, field.ty, status);
    } else if let Some(zero) = zero(table, field) {
        object["status"] = zero;
    }
}

fn add_scalars(table: &Table, ty: TypeId, value: &mut Value) {
    match (&table.get(ty).shape, value) {
        (Shape::List { item, .. }, Value::Array(items)) => {
            items.iter_mut().for_each(|value| add_scalars(table, *item, value));
        }
        (Shape::Object { fields, .. }, Value::Object(map)) => {
            for field in fields {
                if let Some(value) = map.get_mut(&field.name) {
                    add_scalars(table, field.ty, value);
                } else if let Some(zero) = zero(table, field)
                    && !zero.as_object().is_some_and(Map::is_empty)
                {
                    map.insert(field.name.clone(), zero);
                }
            }
        }
        _ => {}
    }
}

/// Reverts field changes that only switch between absent and the zero value.
///
/// A Go client that reads an object and writes it back adds zero values, such as `divisor: "0"` in a
/// `resourceFieldRef`. Treating these as changes would fail pod updates and trigger Deployment rollouts.
/// Always storing the zero values does not work either: the templates of new ReplicaSets would differ from
/// those of existing Deployments.
pub(super) fn align(table: &Table, ty: TypeId, old: &Value, new: &mut Value) {
    if *old == *new {
        return;
    }
    match (&table.get(ty).shape, old, new) {
        (Shape::List { item, .. }, Value::Array(old), Value::Array(new)) => {
            old.iter().zip(new).for_each(|(old, new)| align(table, *item, old, new));
        }
        (Shape::Object { fields, .. }, Value::Object(old), Value::Object(new)) => {
            for field in fields {
                // A struct never counts as zero here, because defaulting adds it to both the old and the new
                // object.
                let is_zero =
                    |value: &Value| !value.is_object() && zero(table, field).as_ref() == Some(value);
                match (old.get(&field.name), new.get_mut(&field.name)) {
                    (Some(before), Some(after)) => align(table, field.ty, before, after),
                    (None, Some(after)) if is_zero(after) => _ = new.remove(&field.name),
                    (Some(before), None) if is_zero(before) => {
                        _ = new.insert(field.name.clone(), before.clone())
                    }
                    _ => {}
                }
            }
        }
        _ => {}
    }
}

/// Returns `old` with the notation that `new` uses for equal quantities, such as `1Gi` and `1073741824`, or
/// `None` if there is no such difference. An update stores the new notation, but does not count it as a change.
pub(super) fn in_new_notation(table: &Table, ty: TypeId, old: &Value, new: &Value) -> Option<Value> {
    if old == new {
        return None;
    }
    let mut result: Option<Value> = None;
    match (&table.get(ty).shape, old, new) {
        (Shape::Quantity, ..) => return (from_json(old)? == from_json(new)?).then(|| new.clone()),
        (Shape::List { item, .. }, Value::Array(before), Value::Array(after)) => {
            for (at, (before, after)) in before.iter().zip(after).enumerate() {
                if let Some(value) = in_new_notation(table, *item, before, after) {
                    result.get_or_insert_with(|| old.clone())[at] = value;
                }
            }
        }
        (shape, Value::Object(before), Value::Object(after)) => {
            for (key, before) in before {
                let of = if let Shape::Map { value, .. } = shape {
                    Some(*value)
                } else {
                    table.field(ty, key).map(|field| field.ty)
                };
                if let Some(value) = of.and_then(|of| in_new_notation(table, of, before, after.get(key)?)) {
                    result.get_or_insert_with(|| old.clone())[key] = value;
                }
            }
        }
        _ => {}
    }
    result
}

/// The value that Go writes for an unset field, unless it omits the field or writes `null`.
fn zero(table: &Table, field: &Field) -> Option<Value> {
    if field.go.pointer || field.go.omit_zero {
        return None;
    }
    match &table.get(field.ty).shape {
        Shape::Object { fields, .. } => {
            let zeros = fields.iter().filter_map(|field| Some((field.name.clone(), zero(table, field)?)));
            Some(zeros.collect::<Map<_, _>>().into())
        }
        Shape::Quantity => Some("0".into()),
        Shape::IntOrString => Some(0.into()),
        _ if field.go.omit_empty => None,
        Shape::String { format: None, .. } => Some("".into()),
        Shape::Integer { .. } | Shape::Number => Some(0.into()),
        Shape::Boolean => Some(false.into()),
        Shape::String { .. } | Shape::Bytes | Shape::List { .. } | Shape::Map { .. } | Shape::Any => None,
    }
}
