//! Validation and canonicalization of scalars, with the error messages of Go's decoder.

use serde_json::Value;

use super::shape::Format;
use crate::quantity::Quantity;

/// Returns the name that Go's decoder uses for the value's JSON type.
pub(super) fn json_kind(value: &Value) -> String {
    match value {
        Value::Null => "null".into(),
        Value::Bool(_) => "bool".into(),
        Value::Number(_) => "number".into(),
        Value::String(_) => "string".into(),
        Value::Array(_) => "array".into(),
        Value::Object(_) => "object".into(),
    }
}

/// Checks that `value` is an integer of this width. The error describes the value found.
pub(super) fn integer(value: &Value, bits: u8) -> Result<(), String> {
    let Value::Number(number) = value else { return Err(json_kind(value)) };
    let fits = number.as_i64().is_some_and(|n| bits == 64 || i32::try_from(n).is_ok());
    if fits { Ok(()) } else { Err(format!("number {number}")) }
}

/// Replaces floats such as `3.0` with integers, as Go's encoder does. A Go client cannot decode `3.0` into an
/// integer field, and fails the whole list that contains it.
pub(super) fn drop_zero_fractions(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(drop_zero_fractions),
        Value::Object(fields) => fields.values_mut().for_each(drop_zero_fractions),
        Value::Number(number) => {
            if let Some(whole) = number.as_f64().filter(|float| !number.is_i64() && is_whole(*float)) {
                *number = serde_json::Number::from(whole as i64);
            }
        }
        Value::Null | Value::Bool(_) | Value::String(_) => {}
    }
}

/// Whether a float is an integer that it represents exactly.
pub(super) fn is_whole(number: f64) -> bool {
    number.fract() == 0.0 && number.abs() < 2_f64.powi(53)
}

/// Canonicalizes a quantity, or returns a complete error message.
pub(super) fn quantity(value: &mut Value) -> Result<(), String> {
    let text = match &*value {
        Value::String(text) => text.clone(),
        Value::Number(number) => number.to_string(),
        other => other.to_string(),
    };
    let parsed: Quantity = text.trim().parse().map_err(|_invalid| {
        "quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'"
            .to_owned()
    })?;
    *value = Value::String(parsed.to_string());
    Ok(())
}

/// Validates an `IntOrString`, or returns a complete error message.
pub(super) fn int_or_string(value: &Value) -> Result<(), String> {
    if value.is_string() {
        return Ok(());
    }
    integer(value, 32).map_err(|found| format!("json: cannot unmarshal {found} into Go value of type int32"))
}

/// Canonicalizes base64 and strips line breaks, or returns a complete error message.
pub(super) fn base64(text: &mut String) -> Result<(), String> {
    use base64::{
        Engine as _,
        engine::general_purpose::{GeneralPurpose, PAD, STANDARD},
    };
    let lenient = GeneralPurpose::new(&base64::alphabet::STANDARD, PAD.with_decode_allow_trailing_bits(true));
    text.retain(|letter| !matches!(letter, '\r' | '\n'));
    let bytes = lenient.decode(&*text).map_err(|error| {
        let at = match error {
            base64::DecodeError::InvalidByte(at, _) | base64::DecodeError::InvalidLastSymbol(at, _) => at,
            base64::DecodeError::InvalidLength(at) => at,
            base64::DecodeError::InvalidPadding => text.len(),
        };
        format!("illegal base64 data at input byte {at}")
    })?;
    *text = STANDARD.encode(bytes);
    Ok(())
}

/// Canonicalizes a timestamp to UTC, or returns a complete error message.
pub(super) fn time(text: &mut String, format: &Format) -> Result<(), String> {
    let (layout, written) = match format {
        Format::Time => ("2006-01-02T15:04:05Z07:00", "%Y-%m-%dT%H:%M:%SZ"),
        Format::MicroTime => ("2006-01-02T15:04:05.000000Z07:00", "%Y-%m-%dT%H:%M:%S.%6fZ"),
        Format::Other(_) => return Ok(()),
    };
    let parsed = if looks_like_rfc3339(text) { text.parse::<jiff::Timestamp>().ok() } else { None };
    // Converting to UTC can turn year 0 into year -1, which RFC 3339 cannot represent.
    match parsed.filter(|at| jiff::tz::Offset::UTC.to_datetime(*at).year() >= 0) {
        Some(at) => {
            *text = at.strftime(written).to_string();
            Ok(())
        }
        None => Err(format!("parsing time {text:?} as {layout:?}: cannot parse {text:?} as \"2006\"")),
    }
}

/// Whether `text` has the RFC 3339 layout. This is checked before parsing, because `jiff` accepts more ISO
/// 8601 forms than Go does.
pub(crate) fn looks_like_rfc3339(text: &str) -> bool {
    let bytes = text.as_bytes();
    bytes.len() >= 20
        // Go rejects leap seconds.
        && bytes[17] != b'6'
        && bytes[..19].iter().zip(b"0000-00-00T00:00:00").all(|(byte, pattern)| match pattern {
            b'0' => byte.is_ascii_digit(),
            other => byte == other,
        })
}
