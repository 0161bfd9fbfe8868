//! String formatting: `"%s is %d".format([a, b])`.

use std::fmt::Write;

use super::conversions::scalar;
use super::{Row, row};
use crate::cost::Cost;
use crate::types::Type;
use crate::value::{EvalResult, Failure, List, Map, Meter, Value};

pub(super) const ROWS: &[Row] = &[row("format", &["string.(list(dyn)) string"], Cost::Template, format)];

/// The default number of fractional digits.
const PRECISION: usize = 6;
/// Maximum fractional digits of a double. Any further digits are zeros, appended separately because Rust
/// limits the formatting precision.
const DIGITS_MAX: usize = 1_074;
/// Each format verb with its accepted types and the error message for other types.
const VERBS: [(&str, &[&str], &str); 7] = [
    (
        "s",
        &[
            "string",
            "bool",
            "bytes",
            "int",
            "uint",
            "double",
            "map",
            "list",
            "type",
            "null_type",
            "google.protobuf.Duration",
            "google.protobuf.Timestamp",
        ],
        "string clause can only be used on strings, bools, bytes, ints, doubles, maps, lists, types, durations, and \
         timestamps",
    ),
    ("d", &["int", "uint"], "decimal clause can only be used on integers"),
    ("f", &["double", "string"], "fixed-point clause can only be used on doubles"),
    ("e", &["double", "string"], "scientific clause can only be used on doubles"),
    ("b", &["int", "uint", "bool"], "only integers and bools can be formatted as binary"),
    (
        "xX",
        &["int", "uint", "string", "bytes"],
        "only integers, byte buffers, and strings can be formatted as hex",
    ),
    ("o", &["int", "uint"], "octal clause can only be used on integers"),
];

struct Clause {
    verb: char,
    precision: usize,
}

/// Parses the clause after a `%` and returns it with the remaining text.
fn clause(text: &str) -> Result<(Clause, &str), String> {
    let fault = |what: String| format!("could not parse formatting clause: {what}");
    let (precision, rest) = match text.strip_prefix('.') {
        None => (PRECISION, text),
        Some(rest) => {
            let end = rest.find(|c: char| !c.is_ascii_digit());
            let end = end.ok_or_else(|| {
                fault("error while parsing precision: could not find end of precision specifier".to_owned())
            })?;
            let precision = rest[..end].parse().map_err(|_| {
                fault(format!("error while parsing precision: error while converting precision to integer: strconv.Atoi: parsing {:?}: invalid syntax", &rest[..end]))
            })?;
            (precision, &rest[end..])
        }
    };
    let verb = rest.chars().next().ok_or("unexpected end of string")?;
    if !VERBS.iter().any(|(verbs, ..)| verbs.contains(verb)) {
        return Err(fault(format!("unrecognized formatting clause \"{verb}\"")));
    }
    Ok((Clause { verb, precision }, &rest[verb.len_utf8()..]))
}

/// Calls `each` for every clause with its argument index, and `plain` for the literal text in between.
fn walk(
    template: &str,
    mut plain: impl FnMut(&str),
    mut each: impl FnMut(usize, Clause) -> Result<(), Failure>,
) -> Result<usize, Failure> {
    let (mut rest, mut count) = (template, 0);
    while let Some(at) = rest.find('%') {
        plain(&rest[..at]);
        rest = &rest[at + 1..];
        if let Some(after) = rest.strip_prefix('%') {
            plain("%");
            rest = after;
            continue;
        }
        let (found, after) = clause(rest).map_err(Failure::message)?;
        each(count, found)?;
        count += 1;
        rest = after;
    }
    plain(rest);
    Ok(count)
}

/// Validates a format string against its argument types at compile time.
pub(crate) fn arguments(template: &str, types: &[Type]) -> Result<(), String> {
    let check = |at: usize, clause: Clause| {
        let of = types.get(at).ok_or_else(|| Failure::message(format!("index {at} out of range")))?;
        let name = match of {
            Type::Dyn => return Ok(()),
            Type::Null => "null_type".to_owned(),
            Type::Duration => "google.protobuf.Duration".to_owned(),
            Type::Timestamp => "google.protobuf.Timestamp".to_owned(),
            other => other.to_string().split('(').next().unwrap_or_default().to_owned(),
        };
        check_argument_type(&clause, &name)
    };
    let error_message =
        |failure| if let Failure::Message(message) = failure { message.into_string() } else { String::new() };
    let count = walk(template, |_| {}, check).map_err(error_message)?;
    if types.len() > count {
        return Err(format!(
            "too many arguments supplied to string.format (expected {count}, got {})",
            types.len()
        ));
    }
    Ok(())
}

fn check_argument_type(clause: &Clause, name: &str) -> Result<(), Failure> {
    let (_, types, fault) =
        VERBS.iter().find(|(verbs, ..)| verbs.contains(clause.verb)).ok_or(Failure::Overload)?;
    if types.contains(&name) {
        return Ok(());
    }
    Err(Failure::message(format!("error during formatting: {fault}, was given {name}")))
}

fn format<'a>(meter: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    let [Value::String(template), Value::List(values)] = args else { return Err(Failure::Overload) };
    meter.work(template.len())?;
    let built = std::cell::RefCell::new(String::with_capacity(template.len()));
    walk(
        template,
        |text| built.borrow_mut().push_str(text),
        |at, clause| {
            let value =
                values.get(at).ok_or_else(|| Failure::message(format!("index {at} out of range")))??;
            let text = format_clause(&clause, &value, meter)?;
            built.borrow_mut().push_str(&text);
            Ok(())
        },
    )?;
    Ok(Value::text(built.into_inner()))
}

fn format_clause(clause: &Clause, value: &Value<'_>, meter: &mut Meter) -> Result<String, Failure> {
    check_argument_type(clause, value.type_name())?;
    meter.work(clause.precision)?;
    let text = match (clause.verb, value) {
        ('s', _) => plain(value, meter)?,
        ('d', Value::Int(value)) => value.to_string(),
        ('d', Value::Uint(value)) => value.to_string(),
        ('f', _) => fixed(double(value)?, clause.precision),
        ('e', _) => scientific(double(value)?, clause.precision),
        ('b', Value::Int(value)) => signed(*value, format!("{:b}", value.unsigned_abs())),
        ('b', Value::Uint(value)) => format!("{value:b}"),
        ('b', Value::Bool(value)) => u8::from(*value).to_string(),
        ('o', Value::Int(value)) => signed(*value, format!("{:o}", value.unsigned_abs())),
        ('o', Value::Uint(value)) => format!("{value:o}"),
        ('x' | 'X', Value::Int(value)) => signed(*value, format!("{:x}", value.unsigned_abs())),
        ('x' | 'X', Value::Uint(value)) => format!("{value:x}"),
        ('x' | 'X', Value::String(text)) => hex(text.as_bytes(), meter)?,
        ('x' | 'X', Value::Bytes(bytes)) => hex(bytes, meter)?,
        _ => return Err(Failure::Overload),
    };
    Ok(if clause.verb == 'X' { text.to_uppercase() } else { text })
}

fn signed(value: i64, digits: String) -> String {
    if value < 0 { format!("-{digits}") } else { digits }
}

fn hex(bytes: &[u8], meter: &mut Meter) -> Result<String, Failure> {
    meter.work(bytes.len() * 2)?;
    let mut text = String::with_capacity(bytes.len() * 2);
    for byte in bytes {
        let _ = write!(text, "{byte:02x}");
    }
    Ok(text)
}

/// Accepts a double, or the string `NaN`, `Infinity` or `-Infinity`.
fn double(value: &Value<'_>) -> Result<f64, Failure> {
    match value {
        Value::Double(value) => Ok(*value),
        Value::String(text) => match &**text {
            "NaN" => Ok(f64::NAN),
            "Infinity" => Ok(f64::INFINITY),
            "-Infinity" => Ok(f64::NEG_INFINITY),
            _ => Err(Failure::message(
                "error during formatting: fixed-point clause can only be used on doubles, was given string",
            )),
        },
        _ => Err(Failure::Overload),
    }
}

fn special(value: f64) -> Option<&'static str> {
    match value {
        _ if value.is_nan() => Some("NaN"),
        f64::INFINITY => Some("∞"),
        f64::NEG_INFINITY => Some("-∞"),
        _ => None,
    }
}

/// Formats in fixed-point notation for the `en_US` locale, as upstream: `1,234.50`.
fn fixed(value: f64, precision: usize) -> String {
    if let Some(text) = special(value) {
        return text.to_owned();
    }
    let text = format!("{:.*}", precision.min(DIGITS_MAX), value.abs());
    let (whole, fraction) = text.split_once('.').unwrap_or((&text, ""));
    let mut grouped = String::from(if value.is_sign_negative() { "-" } else { "" });
    for (at, digit) in whole.chars().enumerate() {
        if at > 0 && (whole.len() - at).is_multiple_of(3) {
            grouped.push(',');
        }
        grouped.push(digit);
    }
    if !fraction.is_empty() {
        grouped.push('.');
        grouped.push_str(fraction);
        grouped.push_str(&zeros(precision));
    }
    grouped
}

/// Returns the zero padding for a precision above [`DIGITS_MAX`].
fn zeros(precision: usize) -> String {
    "0".repeat(precision.saturating_sub(DIGITS_MAX))
}

/// Formats in scientific notation: `1.234500×10⁰³`.
fn scientific(value: f64, precision: usize) -> String {
    const RAISED: [char; 10] = ['⁰', '¹', '²', '³', '⁴', '⁵', '⁶', '⁷', '⁸', '⁹'];
    if let Some(text) = special(value) {
        return text.to_owned();
    }
    let text = format!("{value:.*e}", precision.min(DIGITS_MAX));
    let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
    let (sign, exponent) = exponent.strip_prefix('-').map_or(("", exponent), |exponent| ("⁻", exponent));
    let raised = format!("{exponent:0>2}");
    let raised = raised.bytes().map(|digit| RAISED[usize::from(digit - b'0')]);
    format!("{digits}{}×10{sign}{}", zeros(precision), raised.collect::<String>())
}

/// Formats a top-level value for `%s`, without quotes.
fn plain(value: &Value<'_>, meter: &mut Meter) -> Result<String, Failure> {
    match value {
        Value::String(text) => {
            meter.work(text.len())?;
            Ok(text.to_string())
        }
        Value::Bytes(bytes) => {
            meter.work(bytes.len())?;
            let text = std::str::from_utf8(bytes)
                .map_err(|_| Failure::message("invalid UTF-8 in bytes, cannot convert to string"))?;
            Ok(text.to_owned())
        }
        Value::Null => Ok("null".to_owned()),
        Value::List(list) => of_list(list, meter),
        Value::Map(map) => of_map(map, meter),
        other => scalar(other).ok_or(Failure::Overload),
    }
}

/// Formats a list or map element as a CEL literal.
fn literal(value: &Value<'_>, meter: &mut Meter) -> Result<String, Failure> {
    meter.work(16)?;
    let text = plain(value, meter)?;
    Ok(match value {
        Value::String(_) => format!("{text:?}"),
        Value::Bytes(_) => format!("b{text:?}"),
        Value::Double(value) if value.is_finite() => format!("{value:.PRECISION$}"),
        Value::Double(_) => format!("{text:?}"),
        Value::Duration(_) => format!("duration({text:?})"),
        Value::Timestamp(_) => format!("timestamp({text:?})"),
        _ => text,
    })
}

fn of_list(list: &List<'_>, meter: &mut Meter) -> Result<String, Failure> {
    let elements = list.iter().map(|element| literal(&element?, meter));
    Ok(format!("[{}]", elements.collect::<Result<Vec<_>, _>>()?.join(", ")))
}

fn of_map(map: &Map<'_>, meter: &mut Meter) -> Result<String, Failure> {
    let mut entries = Vec::with_capacity(map.len());
    for key in map.keys() {
        let value = map.find(&key)?.unwrap_or(Value::Null);
        entries.push(format!("{}:{}", literal(&key, meter)?, literal(&value, meter)?));
    }
    entries.sort();
    Ok(format!("{{{}}}", entries.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_use_the_en_us_locale() {
        assert_eq!(fixed(1_234_567.891, 2), "1,234,567.89");
        assert_eq!(fixed(-0.5, 0), "-0");
        assert_eq!(scientific(2.5, 6), "2.500000×10⁰⁰");
        assert_eq!(scientific(0.00012, 1), "1.2×10⁻⁰⁴");
    }

    #[test]
    fn templates_are_checked_before_they_run() {
        let cases = [
            ("%d", vec![Type::Int], ""),
            (
                "%d",
                vec![Type::String],
                "error during formatting: decimal clause can only be used on integers, was given string",
            ),
            (
                "%q",
                vec![Type::Int],
                "could not parse formatting clause: unrecognized formatting clause \"q\"",
            ),
            ("%s %s", vec![Type::Int], "index 1 out of range"),
            ("100%%", vec![Type::Int], "too many arguments supplied to string.format (expected 0, got 1)"),
        ];
        for (template, types, expected) in cases {
            assert_eq!(arguments(template, &types).err().unwrap_or_default(), expected, "{template}");
        }
    }
}
