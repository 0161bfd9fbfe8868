//! Type conversion functions, such as `int("5")`, `string(5)` and `type(5)`.

use super::{Row, row};
use crate::cost::Cost;
use crate::notation::{Timestamp, format_duration};
use crate::value::{EvalResult, Failure, Meter, Text, Value};

pub(super) const ROWS: &[Row] = &[
    row("type", &["(A) type(A)"], Cost::One, kind),
    row("dyn", &["(A) dyn"], Cost::One, as_is),
    row("bool", &["(bool) bool", "(string) bool"], Cost::One, to_bool),
    row("bytes", &["(bytes) bytes"], Cost::One, to_bytes),
    row("bytes", &["(string) bytes"], Cost::ToBytes, to_bytes),
    row(
        "double",
        &["(double) double", "(int) double", "(string) double", "(uint) double"],
        Cost::One,
        to_double,
    ),
    row("duration", &["(duration) duration", "(int) duration", "(string) duration"], Cost::One, to_duration),
    row(
        "int",
        &["(int) int", "(double) int", "(duration) int", "(string) int", "(timestamp) int", "(uint) int"],
        Cost::One,
        to_int,
    ),
    row("string", &["(string) string", "(bool) string"], Cost::One, to_string),
    row("string", &["(bytes) string"], Cost::ToText, to_string),
    row(
        "string",
        &[
            "(double) string",
            "(duration) string",
            "(int) string",
            "(timestamp) string",
            "(uint) string",
            "(net.IP) string",
            "(net.CIDR) string",
        ],
        Cost::One,
        to_string,
    ),
    row(
        "timestamp",
        &["(timestamp) timestamp", "(int) timestamp", "(string) timestamp"],
        Cost::One,
        to_timestamp,
    ),
    row("uint", &["(uint) uint", "(double) uint", "(int) uint", "(string) uint"], Cost::One, to_uint),
];

/// Functions whose constant arguments are converted when the expression is compiled.
pub(crate) const CONSTANT: [&str; 10] =
    ["bool", "bytes", "double", "duration", "dyn", "int", "string", "timestamp", "type", "uint"];

fn conversion_error(value: &Value<'_>, to: &str) -> Failure {
    Failure::message(format!("type conversion error from '{}' to '{to}'", value.type_name()))
}

fn kind<'a>(_: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    let name = args.first().ok_or(Failure::Overload)?.type_name();
    Ok(Value::Type(Text::Borrowed(name)))
}

fn as_is<'a>(_: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    args.first().cloned().ok_or(Failure::Overload)
}

fn to_bool<'a>(_: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    match args {
        [Value::Bool(value)] => Ok(Value::Bool(*value)),
        [value @ Value::String(_)] => match value.as_str().unwrap_or_default() {
            "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(Value::Bool(true)),
            "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(Value::Bool(false)),
            _ => Err(conversion_error(value, "bool")),
        },
        _ => Err(Failure::Overload),
    }
}

fn to_bytes<'a>(meter: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    match args {
        [Value::Bytes(bytes)] => Ok(Value::Bytes(bytes.clone())),
        [Value::String(text)] => {
            meter.work(text.len())?;
            Ok(Value::Bytes(text.as_bytes().into()))
        }
        _ => Err(Failure::Overload),
    }
}

fn to_double<'a>(_: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    match args {
        [Value::Double(value)] => Ok(Value::Double(*value)),
        [Value::Int(value)] => Ok(Value::Double(*value as f64)),
        [Value::Uint(value)] => Ok(Value::Double(*value as f64)),
        [value @ Value::String(_)] => {
            let text = value.as_str().unwrap_or_default();
            text.parse().map(Value::Double).map_err(|_| conversion_error(value, "double"))
        }
        _ => Err(Failure::Overload),
    }
}

fn to_duration<'a>(_: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    match args {
        [Value::Duration(nanos) | Value::Int(nanos)] => Ok(Value::Duration(*nanos)),
        [value @ Value::String(_)] => {
            let nanos = go_duration::parse_nanos(value.as_str().unwrap_or_default());
            nanos.map(Value::Duration).ok_or_else(|| conversion_error(value, "google.protobuf.Duration"))
        }
        _ => Err(Failure::Overload),
    }
}

fn to_int<'a>(_: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    const LIMIT: f64 = 9_223_372_036_854_775_808.0;
    let overflow = || Failure::message("integer overflow");
    match args {
        [Value::Int(value) | Value::Duration(value)] => Ok(Value::Int(*value)),
        [Value::Uint(value)] => i64::try_from(*value).map(Value::Int).map_err(|_| overflow()),
        [Value::Double(value)] if *value > -LIMIT && *value < LIMIT => Ok(Value::Int(*value as i64)),
        [Value::Double(_)] => Err(overflow()),
        [Value::Timestamp(moment)] => Ok(Value::Int(moment.seconds())),
        [value @ Value::String(_)] => value
            .as_str()
            .unwrap_or_default()
            .parse()
            .map(Value::Int)
            .map_err(|_| conversion_error(value, "int")),
        _ => Err(Failure::Overload),
    }
}

fn to_uint<'a>(_: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    const LIMIT: f64 = 18_446_744_073_709_551_616.0;
    let overflow = || Failure::message("unsigned integer overflow");
    match args {
        [Value::Uint(value)] => Ok(Value::Uint(*value)),
        [Value::Int(value)] => u64::try_from(*value).map(Value::Uint).map_err(|_| overflow()),
        [Value::Double(value)] if *value >= 0.0 && *value < LIMIT => Ok(Value::Uint(*value as u64)),
        [Value::Double(_)] => Err(overflow()),
        [value @ Value::String(_)] => value
            .as_str()
            .unwrap_or_default()
            .parse()
            .map(Value::Uint)
            .map_err(|_| conversion_error(value, "uint")),
        _ => Err(Failure::Overload),
    }
}

fn to_timestamp<'a>(_: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    match args {
        [Value::Timestamp(moment)] => Ok(Value::Timestamp(*moment)),
        [Value::Int(seconds)] => Timestamp::from_seconds(*seconds)
            .map(Value::Timestamp)
            .ok_or_else(|| Failure::message("timestamp overflow")),
        [value @ Value::String(_)] => {
            let moment = Timestamp::rfc3339(value.as_str().unwrap_or_default());
            moment.map(Value::Timestamp).ok_or_else(|| conversion_error(value, "google.protobuf.Timestamp"))
        }
        _ => Err(Failure::Overload),
    }
}

fn to_string<'a>(meter: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    let [value] = args else { return Err(Failure::Overload) };
    if let Value::Bytes(bytes) = value {
        meter.work(bytes.len())?;
        let text = std::str::from_utf8(bytes);
        return text
            .map(Value::text)
            .map_err(|_| Failure::message("invalid UTF-8 in bytes, cannot convert to string"));
    }
    if let Value::String(text) = value {
        return Ok(Value::String(text.clone()));
    }
    scalar(value).map(Value::text).ok_or(Failure::Overload)
}

/// Converts a scalar other than a string or bytes to a string, if it supports that.
pub(super) fn scalar(value: &Value<'_>) -> Option<String> {
    Some(match value {
        Value::Bool(value) => value.to_string(),
        Value::Int(value) => value.to_string(),
        Value::Uint(value) => value.to_string(),
        Value::Double(value) => double(*value),
        Value::Duration(nanos) => format_duration(*nanos),
        Value::Timestamp(moment) => moment.to_string(),
        Value::Type(name) => name.to_string(),
        Value::Opaque(opaque) => opaque.to_text()?,
        _ => return None,
    })
}

/// Formats a double like Go's `%g`, using the fewest digits that round-trip. Uses exponent notation if the
/// magnitude is below 1e-4 or at least 1e6.
pub(super) fn double(value: f64) -> String {
    if value.is_nan() {
        return "NaN".to_owned();
    }
    if value.is_infinite() {
        return if value > 0.0 { "+Inf" } else { "-Inf" }.to_owned();
    }
    let size = value.abs();
    if size == 0.0 || (1e-4..1e6).contains(&size) {
        return value.to_string();
    }
    let text = format!("{value:e}");
    let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
    let (sign, exponent) = exponent.strip_prefix('-').map_or(('+', exponent), |exponent| ('-', exponent));
    format!("{digits}e{sign}{exponent:0>2}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn double_formatting_matches_go() {
        let cases = [
            (10.5, "10.5"),
            (3.0, "3"),
            (-12300.0, "-12300"),
            (1e21, "1e+21"),
            (12_345_678.0, "1.2345678e+07"),
            (1.5e-7, "1.5e-07"),
            (0.0001, "0.0001"),
        ];
        for (value, expected) in cases {
            assert_eq!(double(value), expected);
        }
    }
}
