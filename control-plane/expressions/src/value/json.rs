//! Schema-guided conversion from JSON to CEL values.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value as Json;

use super::{EvalResult, Failure, List, Map, Text, Value};
use crate::limits::TIME_BYTES_MAX;
use crate::notation::Timestamp;
use crate::types::{Form, ListKind, Schema};

/// Converts JSON according to `schema`, or by its JSON type if there is none.
pub(crate) fn read<'a>(json: &'a Json, schema: Option<&'a Schema>) -> EvalResult<'a> {
    let Some(schema) = schema else { return Ok(read_plain(json)) };
    if json.is_null() && !matches!(schema.form, Form::Plain(_) | Form::Preserved) {
        let wrong = || Failure::message("invalid data, got null for schema with nullable=false");
        return if schema.nullable { Ok(Value::Null) } else { Err(wrong()) };
    }
    let wrong = |expected: &str| {
        Failure::message(format!("invalid data, expected {expected}, got {}", go_type(json)))
    };
    match &schema.form {
        Form::Plain(_) => Ok(read_plain(json)),
        Form::Preserved => Ok(Value::Preserved(json)),
        Form::IntOrString => match read_plain(json) {
            value @ (Value::Int(_) | Value::String(_)) => Ok(value),
            _ => Err(Failure::message(
                "invalid data, expected XIntOrString value to be either a string or integer",
            )),
        },
        Form::Boolean => json.as_bool().map(Value::Bool).ok_or_else(|| wrong("bool")),
        Form::Integer => json.as_i64().map(Value::Int).ok_or_else(|| wrong("int")),
        Form::Number => json.as_f64().map(Value::Double).ok_or_else(|| wrong("float")),
        Form::List { items, kind } => {
            let list = json.as_array().map(|list| Value::List(List::json(list, Some(items), kind)));
            list.ok_or_else(|| {
                Failure::message("invalid data, expected an array for the provided schema with type=array")
            })
        }
        Form::Map { values } => object(json).map(|map| Value::Map(Map::Typed(map, values))),
        Form::Object(fields) => object(json).map(|map| Value::Map(Map::Object(map, fields))),
        Form::Text | Form::Bytes | Form::Duration | Form::Date | Form::DateTime => {
            parse_formatted(json.as_str().ok_or_else(|| wrong("string"))?, &schema.form)
        }
    }
}

fn object(json: &Json) -> Result<&serde_json::Map<String, Json>, Failure> {
    json.as_object().ok_or_else(|| {
        Failure::message("invalid data, expected a map for the provided schema with type=object")
    })
}

fn parse_formatted<'a>(text: &'a str, form: &Form) -> EvalResult<'a> {
    let wrong = |what: &str| Failure::message(format!("Invalid {what} formatted string {text}"));
    if !matches!(form, Form::Bytes | Form::Text) && text.len() > TIME_BYTES_MAX {
        return Err(Failure::message("Invalid formatted string: too long for a time"));
    }
    match form {
        Form::Bytes => {
            let bytes = STANDARD.decode(text).map_err(|_| wrong("byte"))?;
            Ok(Value::Bytes(Arc::from(bytes)))
        }
        Form::Duration => go_duration::parse_openapi(text).map(Value::Duration).ok_or_else(|| {
            Failure::message(format!("Invalid duration {text}: unable to parse {text} as duration"))
        }),
        Form::Date => Timestamp::date(text).map(Value::Timestamp).ok_or_else(|| wrong("date")),
        Form::DateTime => Timestamp::parse(text).map(Value::Timestamp).ok_or_else(|| wrong("date-time")),
        _ => Ok(Value::String(Text::Borrowed(text))),
    }
}

/// Converts JSON without a schema. As in Go, numbers outside the `i64` range become doubles.
pub(crate) fn read_plain(json: &Json) -> Value<'_> {
    match json {
        Json::Null => Value::Null,
        Json::Bool(value) => Value::Bool(*value),
        Json::Number(number) => match number.as_i64() {
            Some(value) => Value::Int(value),
            None => Value::Double(number.as_f64().unwrap_or(f64::NAN)),
        },
        Json::String(text) => Value::String(Text::Borrowed(text)),
        Json::Array(list) => Value::List(List::json(list, None, &ListKind::Atomic)),
        Json::Object(map) => Value::Map(Map::Plain(map)),
    }
}

/// Returns the Go type name of a JSON value, for error messages.
fn go_type(json: &Json) -> &'static str {
    match json {
        Json::Null => "<nil>",
        Json::Bool(_) => "bool",
        Json::Number(number) if number.is_i64() => "int64",
        Json::Number(_) => "float64",
        Json::String(_) => "string",
        Json::Array(_) => "[]interface {}",
        Json::Object(_) => "map[string]interface {}",
    }
}
