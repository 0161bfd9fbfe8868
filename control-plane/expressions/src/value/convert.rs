//! Converts values to JSON, and to text for error messages.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map as Object, Number, Value as Json};

use super::{Failure, Map, Value};
use crate::notation::format_duration;

/// Converts a value to JSON. Fails if it has no JSON representation.
pub(crate) fn to_json(value: &Value<'_>) -> Result<Json, Failure> {
    let cannot = || Failure::message(format!("type conversion error from '{}' to JSON", value.type_name()));
    Ok(match value {
        Value::Null | Value::Optional(None) => Json::Null,
        Value::Bool(value) => Json::Bool(*value),
        Value::Int(value) => Json::from(*value),
        Value::Uint(value) => Json::from(*value),
        Value::Double(value) => Json::Number(Number::from_f64(*value).ok_or_else(cannot)?),
        Value::String(text) => Json::from(&**text),
        Value::Bytes(bytes) => Json::from(STANDARD.encode(bytes)),
        Value::Duration(nanos) => Json::from(format_duration(*nanos)),
        Value::Timestamp(moment) => Json::from(moment.to_string()),
        Value::List(list) => Json::Array(list.iter().map(|item| to_json(&item?)).collect::<Result<_, _>>()?),
        Value::Map(map) => return object(map),
        Value::Optional(Some(nested)) => return to_json(&nested.value),
        Value::Preserved(json) => (*json).clone(),
        Value::Opaque(opaque) => opaque.to_json().ok_or_else(cannot)?,
        Value::Type(_) => return Err(cannot()),
    })
}

fn object(map: &Map<'_>) -> Result<Json, Failure> {
    if let Some((json, _)) = map.source() {
        return Ok(Json::Object(json.clone()));
    }
    let mut object = Object::new();
    for key in map.keys() {
        let Value::String(name) = &key else {
            return Err(Failure::message(format!(
                "map key {} is of type {}, not string",
                display(&key),
                key.type_name()
            )));
        };
        let value = map.find(&key)?.unwrap_or(Value::Null);
        object.insert(name.to_string(), to_json(&value)?);
    }
    Ok(Json::Object(object))
}

/// Formats a value for an error message, such as `no such key: a`.
pub(crate) fn display(value: &Value<'_>) -> String {
    match value {
        Value::String(text) => text.to_string(),
        Value::Int(value) => value.to_string(),
        Value::Uint(value) => value.to_string(),
        Value::Bool(value) => value.to_string(),
        Value::Double(value) => value.to_string(),
        other => to_json(other).map_or_else(|_| other.type_name().to_owned(), |json| json.to_string()),
    }
}
