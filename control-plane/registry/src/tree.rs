//! Small steps on JSON trees. Edits do not fail: what is not there is made, what is of the wrong type is left
//! for the schema check to report.

use api::{Status, pointer::Pointer as _};
use serde_json::{Map, Value};

/// The parts of an object that are missing from its tree, as canonical JSON.
#[derive(Debug, Default)]
pub(crate) struct Unparsed {
    pub(crate) managed_fields: Option<String>,
    /// Fields of `spec`, in key order.
    pub(crate) spec: Vec<(&'static str, String)>,
}

impl Unparsed {
    /// Moves the fields of the spec into `object`.
    pub(crate) fn restore_spec(&mut self, object: &mut Value) -> Result<(), Status> {
        for (name, text) in std::mem::take(&mut self.spec) {
            set(object, &["spec", name], serde_json::from_str::<Value>(&text).map_err(Status::internal)?);
        }
        Ok(())
    }
}

/// The object below `path`, made where missing; `None` when something else is in the way.
pub(crate) fn object_at<'a>(root: &'a mut Value, path: &[&str]) -> Option<&'a mut Map<String, Value>> {
    let mut at = root.as_object_mut()?;
    for part in path {
        // An entry would allocate its key, which is nearly always there.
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

/// Sets a value, making the way to it.
pub(crate) fn set(root: &mut Value, path: &[&str], value: impl Into<Value>) {
    if let Some((last, way)) = path.split_last()
        && let Some(parent) = object_at(root, way)
    {
        parent.insert((*last).to_owned(), value.into());
    }
}

/// Sets a value unless there is one.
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

/// Makes the value at `path` what it is in `from`, or absent.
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

/// The items of a list below an object, to be changed.
pub(crate) fn items_mut<'a>(root: &'a mut Value, pointer: &str) -> impl Iterator<Item = &'a mut Value> {
    root.at_mut(pointer).and_then(Value::as_array_mut).into_iter().flatten()
}
