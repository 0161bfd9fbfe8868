//! Helpers for editing JSON values. Edits never fail: missing parents are created, and values of the wrong
//! type are left for the schema check to report.

use api::{Status, pointer::Pointer as _};
use serde_json::{Map, Value};

/// The parts of an object that were left unparsed, as canonical JSON.
#[derive(Clone, Debug, Default)]
pub(crate) struct Unparsed {
    pub(crate) managed_fields: Option<String>,
    /// Fields of `spec`, in key order.
    pub(crate) spec: Vec<(&'static str, String)>,
}

impl Unparsed {
    /// Parses the unparsed spec fields and moves them into `object`.
    pub(crate) fn restore_spec(&mut self, object: &mut Value) -> Result<(), Status> {
        for (name, text) in std::mem::take(&mut self.spec) {
            set(
                object,
                &["spec", name],
                api::json::trusted::from_str::<Value>(&text).map_err(Status::internal)?,
            );
        }
        Ok(())
    }
}

/// Returns the object at `path`, creating it if missing. Returns `None` if the path contains a non-object
/// value.
pub(crate) fn object_at<'a>(root: &'a mut Value, path: &[&str]) -> Option<&'a mut Map<String, Value>> {
    let mut at = root.as_object_mut()?;
    for part in path {
        // Avoid the entry API, which would allocate a key that almost always exists already.
        if !at.contains_key(*part) {
            at.insert((*part).to_owned(), Value::Null);
        }
        let next = at.get_mut(*part)?;
        if next.is_null() {
            *next = Value::Object(Map::new());
        }
        at = next.as_object_mut()?;
    }
    Some(at)
}

/// Sets a value, creating missing parents.
pub(crate) fn set(root: &mut Value, path: &[&str], value: impl Into<Value>) {
    if let Some((last, way)) = path.split_last()
        && let Some(parent) = object_at(root, way)
    {
        parent.insert((*last).to_owned(), value.into());
    }
}

/// Sets a value if it is absent or null.
pub(crate) fn set_default(root: &mut Value, path: &[&str], value: impl Into<Value>) {
    if let Some((last, way)) = path.split_last()
        && let Some(parent) = object_at(root, way)
        && parent.get(*last).is_none_or(Value::is_null)
    {
        parent.insert((*last).to_owned(), value.into());
    }
}

/// Removes and returns a value.
pub(crate) fn take(root: &mut Value, path: &[&str]) -> Option<Value> {
    let (last, way) = path.split_last()?;
    let mut at = root.as_object_mut()?;
    for part in way {
        at = at.get_mut(*part)?.as_object_mut()?;
    }
    at.remove(*last)
}

/// Removes and returns an annotation. Also removes the map of annotations if it becomes empty.
pub(crate) fn take_annotation(object: &mut Value, key: &str) -> Option<Value> {
    let text = take(object, &["metadata", "annotations", key])?;
    if object["metadata"]["annotations"].as_object().is_some_and(Map::is_empty) {
        take(object, &["metadata", "annotations"]);
    }
    Some(text)
}

/// Copies the value at `path` from `from` to `to`, or removes it if `from` has none.
pub(crate) fn copy(from: &Value, to: &mut Value, path: &[&str]) {
    match find(from, path) {
        same if same == find(to, path) => {}
        Some(value) => set(to, path, value.clone()),
        None => _ = take(to, path),
    }
}

fn find<'a>(root: &'a Value, path: &[&str]) -> Option<&'a Value> {
    path.iter().try_fold(root, |value, part| value.get(*part))
}

/// Iterates mutably over the list at `pointer`, if any.
pub(crate) fn items_mut<'a>(root: &'a mut Value, pointer: &str) -> impl Iterator<Item = &'a mut Value> {
    root.at_mut(pointer).and_then(Value::as_array_mut).into_iter().flatten()
}
