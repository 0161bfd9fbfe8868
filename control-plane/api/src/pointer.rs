//! JSON pointers (RFC 6901) without allocation.
//!
//! [`Value::pointer`] allocates twice per path segment, and each API write looks up hundreds of paths.

use serde_json::Value;

/// Looks values up by JSON pointer.
pub trait Pointer {
    /// Equivalent to [`Value::pointer`].
    fn at(&self, pointer: &str) -> Option<&Value>;

    /// Equivalent to [`Value::pointer_mut`].
    fn at_mut(&mut self, pointer: &str) -> Option<&mut Value>;
}

impl Pointer for Value {
    fn at(&self, pointer: &str) -> Option<&Value> {
        let (mut value, mut rest) = (self, pointer);
        while let Some(path) = rest.strip_prefix('/') {
            let end = path.bytes().position(|byte| matches!(byte, b'/' | b'~')).unwrap_or(path.len());
            let (key, tail) = path.split_at(end);
            match value {
                Value::Object(fields) if !tail.starts_with('~') => value = fields.get(key)?,
                // Escapes and array indexes are rare, so fall back to `Value::pointer`.
                _ => return value.pointer(rest),
            }
            rest = tail;
        }
        rest.is_empty().then_some(value)
    }

    fn at_mut(&mut self, pointer: &str) -> Option<&mut Value> {
        let Some(path) = pointer.strip_prefix('/') else { return pointer.is_empty().then_some(self) };
        let end = path.bytes().position(|byte| matches!(byte, b'/' | b'~')).unwrap_or(path.len());
        let (key, tail) = path.split_at(end);
        if self.is_object() && !tail.starts_with('~') {
            self.get_mut(key)?.at_mut(tail)
        } else {
            self.pointer_mut(pointer)
        }
    }
}

/// Returns the items of the array at `pointer`, if there is one.
pub fn items<'a>(value: &'a Value, pointer: &str) -> std::slice::Iter<'a, Value> {
    value.at(pointer).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default().iter()
}

/// Returns the string at `pointer`, or an empty string.
pub fn text<'a>(value: &'a Value, pointer: &str) -> &'a str {
    value.at(pointer).and_then(Value::as_str).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn lookup_matches_serde_json() {
        let value = json!({"a": {"b": [{"c": 1}], "x/y": {"~": 2}, "": 3}, "n": null});
        for pointer in
            ["", "/", "a", "/a", "/a/", "/a/b/0/c", "/a/b/00", "/a/x~1y/~0", "/a/x/y", "/n", "/n/m"]
        {
            assert_eq!(value.at(pointer), value.pointer(pointer), "{pointer}");
            assert_eq!(value.clone().at_mut(pointer).as_deref(), value.pointer(pointer), "{pointer}");
        }
    }
}
