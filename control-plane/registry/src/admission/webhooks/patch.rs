//! The JSON patch in a mutating webhook's response.

use api::Status;
use serde_json::Value;

use super::call::Failure;

/// Parses the patch operations. Returns `None` if there are none.
pub(super) fn read(text: Option<&[u8]>) -> Result<Option<Value>, Failure> {
    let Some(text) = text else { return Ok(None) };
    let undecodable =
        |why: String| Failure::Call(format!("received undecodable patch in webhook response: {why}"));
    match api::schema::parse_json(text).map_err(|why| undecodable(why.to_string()))?.value {
        Value::Null => Ok(None),
        Value::Array(operations) if operations.is_empty() => Ok(None),
        Value::Array(operations) if operations.iter().all(|one| one.is_object() || one.is_null()) => {
            Ok(Some(Value::Array(operations)))
        }
        _ => Err(undecodable("the patch must be a list of operations".into())),
    }
}

/// Applies the patch. If it does not apply, the request fails regardless of `failurePolicy`.
pub(super) fn apply(object: &Value, operations: &Value) -> Result<Value, Status> {
    api::patch::json(object, operations).map_err(|why| Status::internal(why.message))
}
