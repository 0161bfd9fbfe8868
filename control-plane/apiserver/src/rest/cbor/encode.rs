//! Transcodes JSON to CBOR.

use api::schema::{ParseError, parse_json};
use serde_json::{Map, Number, Value};

use super::{ARRAY, BYTES, FALSE, FLOAT_64, MAP, NEGATIVE, NULL, TRUE, UNSIGNED};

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
    put_head(&mut out, MAP, 2);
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
    put_head(&mut out, MAP, fields.len() as u64 + 1);
    put_fields(&mut out, fields);
    put_string(&mut out, name);
    put_head(&mut out, ARRAY, count as u64);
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
        Value::Null => out.push(NULL),
        Value::Bool(is) => out.push(if *is { TRUE } else { FALSE }),
        Value::Number(number) => put_number(out, number),
        Value::String(text) => put_string(out, text),
        Value::Array(items) => {
            put_head(out, ARRAY, items.len() as u64);
            items.iter().for_each(|item| put_value(out, item));
        }
        Value::Object(fields) => {
            put_head(out, MAP, fields.len() as u64);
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
        Some(whole) if whole < 0 => put_head(out, NEGATIVE, whole.unsigned_abs() - 1),
        Some(whole) => put_head(out, UNSIGNED, whole.unsigned_abs()),
        None => {
            out.push(FLOAT_64);
            out.extend_from_slice(&number.as_f64().unwrap_or_default().to_be_bytes());
        }
    }
}

fn put_string(out: &mut Vec<u8>, text: &str) {
    put_head(out, BYTES, text.len() as u64);
    out.extend_from_slice(text.as_bytes());
}

/// Appends a major type and its argument in the shortest encoding.
fn put_head(out: &mut Vec<u8>, major: u8, argument: u64) {
    let bytes = argument.to_be_bytes();
    let (low_bits, width) = match argument {
        0..24 => (bytes[7], 0),
        24..=0xff => (24, 1),
        0x100..=0xffff => (25, 2),
        0x1_0000..=0xffff_ffff => (26, 4),
        _ => (27, 8),
    };
    out.push((major << 5) | low_bits);
    out.extend_from_slice(&bytes[8 - width..]);
}
