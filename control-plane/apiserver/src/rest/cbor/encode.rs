//! Transcodes JSON to CBOR.

use api::schema::{ParseError, parse_json};
use ciborium_ll::{Encoder, Header, simple};
use serde_json::{Map, Number, Value};

/// The self-described CBOR tag (55799), which lets clients recognize the format.
const SELF_DESCRIBED: [u8; 3] = [0xd9, 0xd9, 0xf7];

/// Transcodes a JSON document to self-described CBOR.
pub fn from_json(json: &[u8]) -> Result<Vec<u8>, ParseError> {
    let mut out = SELF_DESCRIBED.to_vec();
    put_json(&mut out, json)?;
    Ok(out)
}

/// Encodes one watch event.
pub(in crate::rest) fn watch_event(kind: &str, object: &[u8]) -> Result<Vec<u8>, ParseError> {
    let mut out = SELF_DESCRIBED.to_vec();
    put_head(&mut out, Header::Map(Some(2)));
    for text in ["type", kind, "object"] {
        put_string(&mut out, text);
    }
    out.extend_from_slice(&SELF_DESCRIBED);
    put_json(&mut out, object)?;
    Ok(out)
}

/// Encodes the start of a list: `fields`, then the header of an array `name` with `count` items, which the
/// caller appends.
pub(in crate::rest) fn list_head(fields: &Map<String, Value>, name: &str, count: usize) -> Vec<u8> {
    let mut out = SELF_DESCRIBED.to_vec();
    put_head(&mut out, Header::Map(Some(fields.len() + 1)));
    put_fields(&mut out, fields);
    put_string(&mut out, name);
    put_head(&mut out, Header::Array(Some(count)));
    out
}

/// Appends a JSON value as one CBOR data item.
pub(in crate::rest) fn put_json(out: &mut Vec<u8>, json: &[u8]) -> Result<(), ParseError> {
    out.reserve(json.len());
    put_value(out, &parse_json(json)?.value);
    Ok(())
}

/// Appends a value. The JSON parser has already bounded the recursion depth.
fn put_value(out: &mut Vec<u8>, value: &Value) {
    match value {
        Value::Null => put_head(out, Header::Simple(simple::NULL)),
        Value::Bool(is) => put_head(out, Header::Simple(if *is { simple::TRUE } else { simple::FALSE })),
        Value::Number(number) => put_number(out, number),
        Value::String(text) => put_string(out, text),
        Value::Array(items) => {
            put_head(out, Header::Array(Some(items.len())));
            items.iter().for_each(|item| put_value(out, item));
        }
        Value::Object(fields) => {
            put_head(out, Header::Map(Some(fields.len())));
            put_fields(out, fields);
        }
    }
}

fn put_fields(out: &mut Vec<u8>, fields: &Map<String, Value>) {
    for (name, value) in fields {
        put_string(out, name);
        put_value(out, value);
    }
}

/// Appends a number. An integer outside the `i64` range becomes a float, as when Go decodes JSON.
fn put_number(out: &mut Vec<u8>, number: &Number) {
    match number.as_i64() {
        Some(whole) if whole < 0 => put_head(out, Header::Negative(whole.unsigned_abs() - 1)),
        Some(whole) => put_head(out, Header::Positive(whole.unsigned_abs())),
        None => put_head(out, Header::Float(number.as_f64().unwrap_or_default())),
    }
}

fn put_string(out: &mut Vec<u8>, text: &str) {
    put_head(out, Header::Bytes(Some(text.len())));
    out.extend_from_slice(text.as_bytes());
}

fn put_head(out: &mut Vec<u8>, header: Header) {
    let mut buffer = [0; 9];
    let mut rest = &mut buffer[..];
    Encoder::from(&mut rest).push(header).expect("a header has at most nine bytes");
    let unused = rest.len();
    out.extend_from_slice(&buffer[..buffer.len() - unused]);
}
