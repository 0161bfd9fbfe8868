//! One operation of a JSON patch.
//!
//! Kubernetes accepts more than RFC 6902, and clients rely on it: a negative index counts from the end of a
//! list, a missing field or `value` counts as null, and a path's text before the first slash is ignored.

use serde_json::Value;

use crate::{
    schema::{DOCUMENT_OBJECTS_MAX, count_objects},
    status::{Reason, Status},
};

/// Maximum bytes that `copy` operations may add. Repeated copies grow exponentially and could exhaust memory
/// (CVE-2019-1002100).
const COPIED_BYTES_MAX: usize = 3 * 1024 * 1024;

/// The total size of a patch's `copy` operations so far.
#[derive(Default)]
pub(super) struct Copied {
    bytes: usize,
    objects: usize,
}

impl Copied {
    fn add(&mut self, source: &Value) -> Result<(), Status> {
        self.bytes += source.to_string().len();
        // The limit on bytes is not enough: a small object takes a hundred times its JSON size in memory.
        self.objects += count_objects(source);
        if self.bytes > COPIED_BYTES_MAX || self.objects > DOCUMENT_OBJECTS_MAX {
            let message = format!(
                "the patch copies more than {COPIED_BYTES_MAX} bytes or {DOCUMENT_OBJECTS_MAX} objects"
            );
            return Err(Status::failure(Reason::RequestEntityTooLarge, message));
        }
        Ok(())
    }
}

pub(super) struct Operation {
    op: String,
    path: Option<String>,
    from: String,
    value: Value,
}

impl Operation {
    /// Reads a JSON object. An invalid operation fails only when it is applied.
    pub(super) fn new(mut fields: Value) -> Self {
        let text = |name: &str| fields[name].as_str().map(str::to_owned);
        let (op, path, from) =
            (text("op").unwrap_or_default(), text("path"), text("from").unwrap_or_default());
        Self { op, path, from, value: fields.get_mut("value").map(Value::take).unwrap_or_default() }
    }

    pub(super) fn has_source(&self) -> bool {
        matches!(self.op.as_str(), "move" | "copy")
    }

    /// Whether this is a `test` whose path leads to a value, so that it fails only if the value differs.
    pub(super) fn compares(&self, object: &mut Value) -> bool {
        self.op == "test"
            && self.path.as_deref().is_some_and(|path| path.is_empty() || get(object, path).is_some())
    }

    /// The nesting depth of the destination.
    pub(super) fn depth(&self) -> usize {
        self.path.as_ref().map_or(0, |path| path.matches('/').count())
    }

    /// Applies the operation. On failure, `object` may be partly changed.
    pub(super) fn apply(self, object: &mut Value, copied: &mut Copied) -> Result<(), Status> {
        let Self { op, path, from, value } = self;
        let applied = match (op.as_str(), path.as_deref()) {
            ("add", Some(path)) => add(object, path, value),
            ("remove", Some(path)) => remove(object, path).map(drop),
            ("replace", Some("")) => value.is_object().then(|| *object = value),
            ("replace", Some(path)) => replace(object, path, value),
            ("move", Some(path)) => remove(object, &from).and_then(|moved| add(object, path, moved)),
            ("copy", Some(path)) => {
                let source = get(object, &from);
                source.map(|source| copied.add(source)).transpose()?;
                source.cloned().and_then(|source| add(object, path, source))
            }
            ("test", Some("")) => (*object == value).then_some(()),
            ("test", Some(path)) => (get(object, path) == Some(&value)).then_some(()),
            _ => None,
        };
        applied.ok_or_else(|| {
            let why = format!("operation {op:?} failed at path {:?}", path.unwrap_or_default());
            let message = format!("the server rejected our request due to an error in our request: {why}");
            Status::failure(Reason::Invalid, message)
        })
    }
}

fn get<'a>(object: &'a mut Value, path: &str) -> Option<&'a Value> {
    match parent(object, path)? {
        (Value::Object(fields), key) => Some(fields.get(&key).unwrap_or(&Value::Null)),
        (Value::Array(items), key) => items.get(index(&key, items.len())?),
        _ => None,
    }
}

fn add(object: &mut Value, path: &str, value: Value) -> Option<()> {
    match parent(object, path)? {
        (Value::Object(fields), key) => _ = fields.insert(key, value),
        (Value::Array(items), key) if key == "-" => items.push(value),
        (Value::Array(items), key) => {
            let at = index(&key, items.len() + 1)?;
            items.insert(at, value);
        }
        _ => return None,
    }
    Some(())
}

fn replace(object: &mut Value, path: &str, value: Value) -> Option<()> {
    match parent(object, path)? {
        (Value::Object(fields), key) => _ = fields.insert(key, value),
        (list, key) => *child(list, &key)? = value,
    }
    Some(())
}

fn remove(object: &mut Value, path: &str) -> Option<Value> {
    match parent(object, path)? {
        (Value::Object(fields), key) => fields.remove(&key),
        (Value::Array(items), key) => index(&key, items.len()).map(|at| items.remove(at)),
        _ => None,
    }
}

/// Returns the value that contains `path`, and the last key of the path.
fn parent<'a>(object: &'a mut Value, path: &str) -> Option<(&'a mut Value, String)> {
    let unescape = |key: &str| key.replace("~1", "/").replace("~0", "~");
    let (parents, last) = path.rsplit_once('/')?;
    let parent = parents.split('/').skip(1).try_fold(object, |value, key| child(value, &unescape(key)))?;
    Some((parent, unescape(last)))
}

fn child<'a>(value: &'a mut Value, key: &str) -> Option<&'a mut Value> {
    match value {
        Value::Object(fields) => fields.get_mut(key),
        Value::Array(items) => {
            let at = index(key, items.len())?;
            items.get_mut(at)
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => None,
    }
}

/// Parses an index into one of `count` positions.
fn index(key: &str, count: usize) -> Option<usize> {
    let index: isize = key.parse().ok()?;
    usize::try_from(index).ok().or_else(|| count.checked_add_signed(index)).filter(|at| *at < count)
}
