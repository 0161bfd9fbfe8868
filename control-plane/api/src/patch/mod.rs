//! JSON patch, JSON merge patch and strategic merge patch.
//!
//! [`json`] and [`merge`] are schema-independent; [`strategic`] reads merge keys from the schema table.
//! Patches are untrusted input, so every failure returns a `Status` instead of panicking.

use serde_json::Value;

use crate::schema::{DOCUMENT_OBJECTS_MAX, count_objects};
use crate::status::{Reason, Status};

pub mod strategic;

/// Maximum number of operations in a JSON patch, as in k8s.io/apiserver.
const JSON_OPERATIONS_MAX: usize = 10_000;

/// Applies an RFC 6902 patch to `object` and returns the result.
pub fn json(object: &Value, patch: &Value) -> Result<Value, Status> {
    let count = patch.as_array().map_or(0, Vec::len);
    if count > JSON_OPERATIONS_MAX {
        let message =
            format!("The allowed maximum operations in a JSON patch is {JSON_OPERATIONS_MAX}, got {count}");
        return Err(Status::failure(Reason::RequestEntityTooLarge, message));
    }
    // `Tree` applies the parser's checks, which a patch that an admission policy computed has not passed.
    let operations: json_patch::Patch = crate::json::trusted::from_value(patch.clone())
        .and_then(|crate::schema::Tree(patch)| crate::json::trusted::from_value(patch))
        .map_err(|why| Status::bad_request(format!("error decoding patch: {why}")))?;
    nesting_is_bounded(&operations)?;
    let mut result = object.clone();
    let (mut copied_bytes, mut copied_objects) = (0, 0);
    for (index, operation) in operations.0.into_iter().enumerate() {
        if let json_patch::PatchOperation::Copy(copy) = &operation
            && let Some(source) = result.pointer(copy.from.as_str())
        {
            copied_bytes += source.to_string().len();
            // The limit on bytes is not enough: a small object takes a hundred times its JSON size in memory.
            copied_objects += count_objects(source);
            if copied_bytes > COPIED_BYTES_MAX || copied_objects > DOCUMENT_OBJECTS_MAX {
                let message = format!(
                    "the patch copies more than {COPIED_BYTES_MAX} bytes or {DOCUMENT_OBJECTS_MAX} objects"
                );
                return Err(Status::failure(Reason::RequestEntityTooLarge, message));
            }
        }
        apply_one(&mut result, operation).map_err(|mut why| {
            why.operation = index;
            Status::failure(
                Reason::Invalid,
                format!("the server rejected our request due to an error in our request: {why}"),
            )
        })?;
    }
    if !is_shallow(&result, NESTING_MAX) {
        return Err(too_deep());
    }
    Ok(result)
}

/// Applies one operation. Unlike the RFC, Kubernetes treats a missing field as null in `replace` and `test`.
/// The CSI snapshotter sidecar relies on this.
fn apply_one(
    object: &mut Value,
    operation: json_patch::PatchOperation,
) -> Result<(), json_patch::PatchError> {
    use json_patch::{AddOperation, PatchOperation as Op};
    let path = operation.path();
    let parent = path.parent().and_then(|parent| object.pointer(parent.as_str()));
    let is_absent = parent.is_some_and(Value::is_object) && object.pointer(path.as_str()).is_none();
    let operation = match operation {
        Op::Replace(op) if is_absent => Op::Add(AddOperation { path: op.path, value: op.value }),
        Op::Test(op) if is_absent && op.value.is_null() => return Ok(()),
        other => other,
    };
    json_patch::patch(object, &[operation])
}

/// Maximum nesting depth of a patched object. It is below the parser's limit, so that the result can be read
/// back.
const NESTING_MAX: usize = 100;

/// Maximum total depth of all `move` and `copy` destinations. Without a limit, each operation could nest the
/// previous result more deeply and eventually overflow the stack.
const MOVED_DEPTH_MAX: usize = 1000;

fn nesting_is_bounded(patch: &json_patch::Patch) -> Result<(), Status> {
    use json_patch::PatchOperation as Op;
    let depth = patch.iter().map(|op| match op {
        Op::Move(op) => op.path.tokens().count(),
        Op::Copy(op) => op.path.tokens().count(),
        Op::Add(_) | Op::Remove(_) | Op::Replace(_) | Op::Test(_) => 0,
    });
    let reaches_far = patch.iter().any(|op| op.path().tokens().count() > NESTING_MAX);
    if reaches_far || depth.sum::<usize>() > MOVED_DEPTH_MAX { Err(too_deep()) } else { Ok(()) }
}

fn is_shallow(value: &Value, left: usize) -> bool {
    match value {
        Value::Array(items) => left > 0 && items.iter().all(|item| is_shallow(item, left - 1)),
        Value::Object(fields) => left > 0 && fields.values().all(|item| is_shallow(item, left - 1)),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => true,
    }
}

fn too_deep() -> Status {
    Status::bad_request("the patch nests the object too deeply")
}

/// Maximum bytes that `copy` operations may add. Repeated copies grow exponentially and could exhaust memory
/// (CVE-2019-1002100).
const COPIED_BYTES_MAX: usize = 3 * 1024 * 1024;

/// Applies an RFC 7396 patch to `object` and returns the result.
pub fn merge(object: &Value, patch: &Value) -> Result<Value, Status> {
    if !patch.is_object() {
        return Err(Status::bad_request("a merge patch must be a JSON object"));
    }
    let mut result = object.clone();
    json_patch::merge(&mut result, patch);
    Ok(result)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn json_patches_modify_the_target_paths() {
        let patch = json!([{"op": "test", "path": "/a", "value": 1}, {"op": "replace", "path": "/a", "value": 2},
            {"op": "add", "path": "/b/-", "value": "y"}]);
        assert_eq!(json(&json!({"a": 1, "b": ["x"]}), &patch).unwrap(), json!({"a": 2, "b": ["x", "y"]}));
    }

    #[test]
    fn a_field_that_is_absent_counts_as_null() {
        let patch = json!([{"op": "test", "path": "/a/b", "value": null}, {"op": "replace", "path": "/a/c", "value": 2}]);
        assert_eq!(json(&json!({"a": {}}), &patch).unwrap(), json!({"a": {"c": 2}}));
        for (op, path) in [("replace", "/none/c"), ("replace", "/list/0"), ("remove", "/c"), ("test", "/c")] {
            let patch = json!([{"op": op, "path": path, "value": 2}]);
            assert_eq!(json(&json!({"list": []}), &patch).unwrap_err().code, 422, "{op} {path}");
        }
    }

    #[test]
    fn a_failed_json_patch_returns_an_error() {
        let test = json(&json!({"a": 1}), &json!([{"op": "test", "path": "/a", "value": 2}])).unwrap_err();
        assert_eq!((test.reason, test.code), (Some(Reason::Invalid), 422));
        assert_eq!(json(&json!({}), &json!({"op": "add"})).unwrap_err().code, 400);
        let many = Value::Array(vec![json!({"op": "remove", "path": "/a"}); JSON_OPERATIONS_MAX + 1]);
        assert_eq!(json(&json!({}), &many).unwrap_err().code, 413);
    }

    #[test]
    fn copy_amplification_is_limited() {
        let bomb = Value::Array(vec![json!({"op": "copy", "from": "/a", "path": "/a/-"}); 40]);
        assert_eq!(json(&json!({"a": ["x"]}), &bomb).unwrap_err().code, 413);
        let one = json!([{"op": "copy", "from": "/a", "path": "/b"}]);
        assert_eq!(json(&json!({"a": 1}), &one).unwrap(), json!({"a": 1, "b": 1}));
        let many = Value::Array(vec![one[0].clone(); 40]);
        json(&json!({"a": 1, "large": "x".repeat(1 << 20)}), &many).unwrap();
    }

    #[test]
    fn moves_have_a_nesting_limit() {
        // Each round moves the existing value to the bottom of a new nested object.
        let deep = (0..60).fold(json!(1), |inner, _| json!({"a": inner}));
        let bottom = "/a".repeat(60);
        let round = [
            json!({"op": "add", "path": "/y", "value": deep}),
            json!({"op": "move", "from": "/x", "path": format!("/y{bottom}")}),
            json!({"op": "move", "from": "/y", "path": "/x"}),
        ];
        let rounds = |count: usize| Value::Array(round.iter().cycle().take(3 * count).cloned().collect());
        assert_eq!(json(&json!({"x": 1}), &rounds(1000)).unwrap_err().code, 400);
        assert_eq!(json(&json!({"x": 1}), &rounds(2)).unwrap_err().code, 400);
        json(&json!({"x": 1}), &rounds(1)).unwrap();
        let onwards = |n: usize| json!({"op": "add", "path": "/a".repeat(60 * n + 1), "value": deep});
        let added = Value::Array((0..200).map(onwards).collect());
        assert_eq!(json(&json!({}), &added).unwrap_err().code, 400);
    }

    #[test]
    fn merge_patches_remove_nulls_and_replace_lists() {
        let patched = merge(&json!({"a": {"b": 1, "c": [1]}}), &json!({"a": {"b": null, "c": [2]}})).unwrap();
        assert_eq!(patched, json!({"a": {"c": [2]}}));
        assert!(merge(&json!({}), &json!([])).is_err());
    }

    #[test]
    fn copied_objects_are_limited() {
        let object = json!({"a": vec![json!({"": 0}); DOCUMENT_OBJECTS_MAX / 100]});
        let doublings =
            |count| Value::Array(vec![json!({"op": "copy", "from": "/a", "path": "/a/-"}); count]);
        json(&object, &doublings(6)).unwrap();
        assert_eq!(json(&object, &doublings(7)).err().map(|status| status.code), Some(413));
    }
}
