//! Rejects undeclared fields, and duplicate or keyless list items, in an applied configuration, regardless of
//! the request's `fieldValidation`, because their ownership cannot be tracked.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{
    set::Element,
    walk::{field_type, identity},
};
use crate::schema::{Field, ListKind, Shape, Table, TypeId};

/// Why a configuration cannot be applied. `path` is the location of the field or list.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("{path}: field not declared in schema")]
    Undeclared { path: String },
    #[error("{path}: element {at}: may not be null")]
    NullItem { path: String, at: usize },
    #[error("{path}: element {at}: omits all key fields {keys:?}")]
    NoKeys { path: String, at: usize, keys: Vec<String> },
    #[error("{path}: duplicate entries for key {key}")]
    Duplicate { path: String, key: String },
    #[error("may not mutate atomic arrays, maps or structs: {path}")]
    Atomic { path: String },
}

/// Returns the first error.
pub(super) fn validate(table: &Table, ty: TypeId, value: &Value) -> Result<(), Error> {
    value_at(table, ty, value, &mut String::new())
}

fn value_at(table: &Table, ty: TypeId, value: &Value, path: &mut String) -> Result<(), Error> {
    match (&table.get(ty).shape, value) {
        (Shape::Object { fields, preserve_unknown, .. }, Value::Object(map)) => {
            // An object without declared fields accepts any field.
            let is_closed = !preserve_unknown && !fields.is_empty();
            for (name, value) in map {
                let below = table.field(ty, name).map(|field| field.ty);
                below_at(path, &Element::Field(name.clone()), |path| match below {
                    Some(ty) => value_at(table, ty, value, path),
                    None if is_closed => Err(Error::Undeclared { path: path.clone() }),
                    None => Ok(()),
                })?;
            }
        }
        (Shape::Map { value: of, .. }, Value::Object(map)) => {
            for (name, value) in map {
                below_at(path, &Element::Field(name.clone()), |path| value_at(table, *of, value, path))?;
            }
        }
        (Shape::List { item, kind }, Value::Array(list)) => {
            let mut seen = BTreeSet::new();
            for (at, value) in list.iter().enumerate() {
                let element = match kind {
                    ListKind::Atomic => Some(Element::Index(at)),
                    _ if value.is_null() => return Err(Error::NullItem { path: path.clone(), at }),
                    ListKind::Map { keys } if lacks_keys(table, *item, keys, value) => {
                        return Err(Error::NoKeys { path: path.clone(), at, keys: keys.to_vec() });
                    }
                    ListKind::Set => identity(table, *item, None, value),
                    ListKind::Map { keys } => identity(table, *item, Some(keys), value),
                };
                let Some(element) = element else { continue };
                if !seen.insert(element.clone()) {
                    return Err(Error::Duplicate { path: path.clone(), key: element.describe() });
                }
                below_at(path, &element, |path| value_at(table, *item, value, path))?;
            }
        }
        _ => {}
    }
    Ok(())
}

/// Whether a list item has none of its key fields, and none has a default. In built-in types, required keys
/// and the names of local references default to their zero value.
fn lacks_keys(table: &Table, item: TypeId, keys: &[String], value: &Value) -> bool {
    let is_reference = table.get(item).short_name() == "LocalObjectReference";
    let has_default = |field: &Field| {
        field.default.is_some() || !table.is_custom() && (is_reference || !field.go.omit_empty)
    };
    keys.iter().all(|key| value.get(key).is_none() && !table.field(item, key).is_some_and(has_default))
}

/// Fails at the first atomic list, map or struct in declared fields. `path` is the location of `value`.
pub(super) fn reject_atomic(
    table: &Table,
    ty: TypeId,
    value: &Value,
    path: &mut String,
) -> Result<(), Error> {
    match (&table.get(ty).shape, value) {
        (Shape::Object { atomic: true, .. } | Shape::Map { atomic: true, .. }, Value::Object(_))
        | (Shape::List { kind: ListKind::Atomic, .. }, Value::Array(_)) => {
            Err(Error::Atomic { path: path.clone() })
        }
        (Shape::Object { .. }, Value::Object(map)) => map.iter().try_for_each(|(name, value)| {
            let (Some(ty), true) = field_type(table, Some(ty), name) else { return Ok(()) };
            below_at(path, &Element::Field(name.clone()), |path| reject_atomic(table, ty, value, path))
        }),
        (Shape::List { item, .. }, Value::Array(list)) => {
            list.iter().enumerate().try_for_each(|(at, value)| {
                below_at(path, &Element::Index(at), |path| reject_atomic(table, *item, value, path))
            })
        }
        _ => Ok(()),
    }
}

fn below_at(
    path: &mut String,
    element: &Element,
    check: impl FnOnce(&mut String) -> Result<(), Error>,
) -> Result<(), Error> {
    let length = path.len();
    path.push_str(&element.describe());
    check(path)?;
    path.truncate(length);
    Ok(())
}
