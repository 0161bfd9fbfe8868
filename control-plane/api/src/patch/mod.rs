//! JSON patch, JSON merge patch and strategic merge patch.
//!
//! [`json`] and [`merge`] are schema-independent; [`strategic`] reads merge keys from the schema table.
//! Patches are untrusted input, so every failure returns a `Status` instead of panicking.

use serde_json::Value;

use crate::status::{Reason, Status};

mod operation;
pub mod strategic;

use self::operation::{Copied, Operation};

/// Maximum number of operations in a JSON patch, as in k8s.io/apiserver.
const JSON_OPERATIONS_MAX: usize = 10_000;

/// Applies an RFC 6902 patch to `object` and returns the result.
pub fn json(object: &Value, patch: &Value) -> Result<Value, Status> {
    json_until_failed_test(object, patch)?
}

/// Like [`json`], but returns `None` if a `test` operation finds another value.
#[doc(hidden)]
pub fn json_if_tests_pass(object: &Value, patch: &Value) -> Result<Option<Value>, Status> {
    json_until_failed_test(object, patch).map(Result::ok)
}

/// The inner error is a failed `test`. A `test` whose path has no parent is an outer error.
fn json_until_failed_test(object: &Value, patch: &Value) -> Result<Result<Value, Status>, Status> {
    let count = patch.as_array().map_or(0, Vec::len);
    if count > JSON_OPERATIONS_MAX {
        let message =
            format!("The allowed maximum operations in a JSON patch is {JSON_OPERATIONS_MAX}, got {count}");
        return Err(Status::failure(Reason::RequestEntityTooLarge, message));
    }
    // `Tree` applies the parser's checks, which a patch that an admission policy computed has not passed.
    let undecodable =
        |why: &dyn std::fmt::Display| Status::bad_request(format!("error decoding patch: {why}"));
    let crate::schema::Tree(patch) =
        crate::json::trusted::from_value(patch.clone()).map_err(|why| undecodable(&why))?;
    let operations: Vec<Operation> = match patch {
        Value::Null => Vec::new(),
        Value::Array(items) if items.iter().all(Value::is_object) => {
            items.into_iter().map(Operation::new).collect()
        }
        _ => return Err(undecodable(&"the patch must be a list of operations")),
    };
    nesting_is_bounded(&operations)?;
    let (mut result, mut copied) = (object.clone(), Copied::default());
    for operation in operations {
        let compares = operation.compares(&mut result);
        if let Err(status) = operation.apply(&mut result, &mut copied) {
            return if compares { Ok(Err(status)) } else { Err(status) };
        }
    }
    if !is_shallow(&result, NESTING_MAX) {
        return Err(too_deep());
    }
    Ok(Ok(result))
}

/// Maximum nesting depth of a patched object, the same as for any other object.
const NESTING_MAX: usize = crate::schema::OBJECT_DEPTH_MAX;

/// Maximum total depth of all `move` and `copy` destinations. Without a limit, each operation could nest the
/// previous result more deeply and eventually overflow the stack.
const MOVED_DEPTH_MAX: usize = 1000;

fn nesting_is_bounded(patch: &[Operation]) -> Result<(), Status> {
    let moved: usize = patch.iter().filter(|operation| operation.has_source()).map(Operation::depth).sum();
    let reaches_far = patch.iter().any(|operation| operation.depth() > NESTING_MAX);
    if reaches_far || moved > MOVED_DEPTH_MAX { Err(too_deep()) } else { Ok(()) }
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

/// Applies an RFC 7396 patch to `object` and returns the result.
pub fn merge(object: &Value, patch: &Value) -> Result<Value, Status> {
    if !patch.is_object() {
        return Err(Status::bad_request("a merge patch must be a JSON object"));
    }
    let mut result = object.clone();
    merge_into(&mut result, patch);
    Ok(result)
}

/// Unlike the RFC, Kubernetes also removes null fields from the objects in a list, unless the list
/// replaces an object.
fn merge_into(target: &mut Value, patch: &Value) {
    match patch {
        Value::Object(changes) => {
            let mut fields =
                if let Value::Object(fields) = target.take() { fields } else { serde_json::Map::new() };
            for (name, change) in changes {
                if change.is_null() {
                    fields.remove(name);
                } else {
                    merge_into(fields.entry(name).or_insert(Value::Null), change);
                }
            }
            *target = Value::Object(fields);
        }
        Value::Array(_) if target.is_object() => target.clone_from(patch),
        Value::Array(items) => {
            let mut copies = vec![Value::Null; items.len()];
            copies.iter_mut().zip(items).for_each(|(copy, item)| merge_into(copy, item));
            *target = Value::Array(copies);
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => target.clone_from(patch),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::DOCUMENT_OBJECTS_MAX;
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
    fn json_patches_have_the_extensions_of_kubernetes() {
        for (operation, expected) in [
            (json!({"op": "remove", "path": "/a/-1"}), Ok(json!({"a": [1]}))),
            (json!({"op": "add", "path": "/a/-1", "value": 3}), Ok(json!({"a": [1, 2, 3]}))),
            (json!({"op": "replace", "path": "/a/-2", "value": 3}), Ok(json!({"a": [3, 2]}))),
            (json!({"op": "move", "from": "/a/01", "path": "/b~c~01"}), Ok(json!({"a": [1], "b~c~1": 2}))),
            (json!({"op": "replace", "path": "ignored/a"}), Ok(json!({"a": null}))),
            (json!({"op": "copy", "from": "/b", "path": "/a"}), Ok(json!({"a": null}))),
            (json!({"op": "replace", "path": "", "value": {}}), Ok(json!({}))),
            (json!({"op": "add", "path": "", "value": {}}), Err(422)),
            (json!({"op": "remove", "path": "/a/-3"}), Err(422)),
            (json!({"op": "remove"}), Err(422)),
            (json!({"op": "delete", "path": "/a"}), Err(422)),
        ] {
            let patched = json(&json!({"a": [1, 2]}), &json!([operation]));
            assert_eq!(patched.map_err(|status| status.code), expected, "{operation}");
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
    fn the_deepest_valid_object_can_be_patched() {
        let deep = (0..110).fold(json!(1), |inner, _| json!({"a": inner}));
        json(&deep, &json!([{"op": "add", "path": "/b", "value": 1}])).unwrap();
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
        let patched = merge(&json!({}), &json!({"a": [{"b": null}, null]})).unwrap();
        assert_eq!(patched, json!({"a": [{}, null]}));
        let list = json!({"a": [{"b": null}]});
        assert_eq!(merge(&json!({"a": {}}), &list).unwrap(), list);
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
