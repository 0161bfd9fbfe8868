//! JSON to CBOR.

use api::schema::{ParseError, parse_json};
use serde_json::{Map, Number, Value};

use super::{ARRAY, BYTES, FALSE, FLOAT_64, MAP, NEGATIVE, NULL, TRUE, UNSIGNED};

/// The tag 55799, by which clients know that a document is CBOR.
const SELF_DESCRIBED: [u8; 3] = [0xd9, 0xd9, 0xf7];

/// A whole document.
pub fn from_json(json: &[u8]) -> Result<Vec<u8>, ParseError> {
    let mut out = SELF_DESCRIBED.to_vec();
    put_json(&mut out, json)?;
    Ok(out)
}

/// One event of a watch.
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

/// The beginning of a document that has these fields, and last an array `name` whose `count` items are to follow.
pub(in crate::rest) fn list_head(fields: &Map<String, Value>, name: &str, count: usize) -> Vec<u8> {
    let mut out = SELF_DESCRIBED.to_vec();
    put_head(&mut out, MAP, fields.len() as u64 + 1);
    put_fields(&mut out, fields);
    put_string(&mut out, name);
    put_head(&mut out, ARRAY, count as u64);
    out
}

/// Appends one item.
pub(in crate::rest) fn put_json(out: &mut Vec<u8>, json: &[u8]) -> Result<(), ParseError> {
    out.reserve(json.len());
    put_value(out, &parse_json(json)?.value);
    Ok(())
}

/// The depth is bounded by the parser of JSON.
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

/// An integer beyond 63 bits becomes a float, as it does when Go reads JSON.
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

/// The major type, and its argument in as few bytes as possible.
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
