//! Structural limits for objects of any kind. They ensure that any accepted object can later be parsed in
//! bounded time and memory.

use serde_json::Value;

use super::limits::{LIST_ITEMS_MAX, METADATA_DEPTH_MAX, OBJECT_DEPTH_MAX};

/// Rejects a key that cannot be stored.
pub(super) fn check_key(key: &str) -> Result<(), String> {
    crate::json::check_key(key).map_err(|why| why.to_string())
}

/// Rejects an object that is too deep, has too many list items, or has a key that cannot be stored.
pub(super) fn check(object: &Value, is_custom: bool) -> Result<(), String> {
    let mut items = 0;
    for (key, value) in object.as_object().into_iter().flatten() {
        check_key(key)?;
        let is_metadata = key == "metadata";
        let found = count_items(value, if is_metadata { METADATA_DEPTH_MAX } else { OBJECT_DEPTH_MAX })?;
        items += if is_metadata || !is_custom { found } else { 0 };
    }
    if items > LIST_ITEMS_MAX {
        return Err(format!("its lists have {items} items in all, and at most {LIST_ITEMS_MAX} are allowed"));
    }
    Ok(())
}

/// Counts the non-empty objects in `value`, as the parser does for its limit.
pub(crate) fn count_objects(value: &Value) -> usize {
    match value {
        Value::Array(items) => items.iter().map(count_objects).sum(),
        Value::Object(fields) => {
            usize::from(!fields.is_empty()) + fields.values().map(count_objects).sum::<usize>()
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => 0,
    }
}

fn count_items(value: &Value, depth_left: usize) -> Result<usize, String> {
    let inner = |value: &Value| match depth_left.checked_sub(1) {
        Some(depth_left) => count_items(value, depth_left),
        None => Err(format!("it is nested more than {OBJECT_DEPTH_MAX} levels deep")),
    };
    match value {
        Value::Array(items) => items.iter().map(|item| inner(item).map(|count| count + 1)).sum(),
        Value::Object(fields) => {
            fields.iter().map(|(key, value)| check_key(key).and_then(|()| inner(value))).sum()
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => Ok(0),
    }
}
