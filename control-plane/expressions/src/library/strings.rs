//! String functions.
//!
//! Indexes count Unicode code points.

use super::{Row, row};
use crate::cost::Cost;
use crate::value::{EvalResult, Failure, List, Meter, Value};

pub(super) const ROWS: &[Row] = &[
    row("contains", &["string.(string) bool"], Cost::Contains, |_, args| {
        apply_predicate(args, |text, part| text.contains(part))
    }),
    row("endsWith", &["string.(string) bool"], Cost::Affix, |_, args| {
        apply_predicate(args, |text, part| text.ends_with(part))
    }),
    row("startsWith", &["string.(string) bool"], Cost::Affix, |_, args| {
        apply_predicate(args, |text, part| text.starts_with(part))
    }),
    row("charAt", &["string.(int) string"], Cost::One, char_at),
    row("indexOf", &["string.(string) int", "string.(string, int) int"], Cost::Traverse, index_of),
    row("lastIndexOf", &["string.(string) int", "string.(string, int) int"], Cost::Traverse, last_index_of),
    row("lowerAscii", &["string.() string"], Cost::Rewrite, |meter, args| {
        rewritten(meter, args, str::to_ascii_lowercase)
    }),
    row("upperAscii", &["string.() string"], Cost::Rewrite, |meter, args| {
        rewritten(meter, args, str::to_ascii_uppercase)
    }),
    row("trim", &["string.() string"], Cost::Rewrite, |meter, args| {
        rewritten(meter, args, |text| text.trim().to_owned())
    }),
    row(
        "replace",
        &["string.(string, string) string", "string.(string, string, int) string"],
        Cost::Replace,
        replace,
    ),
    row("split", &["string.(string) list(string)", "string.(string, int) list(string)"], Cost::Split, split),
    row("substring", &["string.(int) string", "string.(int, int) string"], Cost::Rewrite, substring),
    row("join", &["list(string).() string", "list(string).(string) string"], Cost::Join, join),
    row("strings.quote", &["(string) string"], Cost::Quote, quote),
];

fn apply_predicate<'a>(args: &[Value<'a>], holds: fn(&str, &str) -> bool) -> EvalResult<'a> {
    let [Value::String(text), Value::String(part)] = args else { return Err(Failure::Overload) };
    Ok(Value::Bool(holds(text, part)))
}

fn rewritten<'a>(meter: &mut Meter, args: &[Value<'a>], rewrite: fn(&str) -> String) -> EvalResult<'a> {
    let [Value::String(text)] = args else { return Err(Failure::Overload) };
    meter.work(text.len())?;
    Ok(Value::text(rewrite(text)))
}

fn out_of_range(index: i64) -> Failure {
    Failure::message(format!("index out of range: {index}"))
}

/// Converts a code point index to a byte offset. The end of the string is a valid index.
fn byte(text: &str, position: i64) -> Result<usize, Failure> {
    let wanted = usize::try_from(position).map_err(|_| out_of_range(position))?;
    if text.is_ascii() {
        return if wanted <= text.len() { Ok(wanted) } else { Err(out_of_range(position)) };
    }
    let mut starts = text.char_indices().map(|(at, _)| at).chain([text.len()]);
    starts.nth(wanted).ok_or_else(|| out_of_range(position))
}

fn int(value: usize) -> EvalResult<'static> {
    i64::try_from(value).map(Value::Int).map_err(|_| Failure::message("integer overflow"))
}

fn char_at<'a>(_: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    let [Value::String(text), Value::Int(position)] = args else { return Err(Failure::Overload) };
    let start = byte(text, *position)?;
    let found: String = text[start..].chars().take(1).collect();
    Ok(Value::text(found))
}

fn index_of<'a>(_: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    let (text, part, from) = match args {
        [Value::String(text), Value::String(part)] => (text, part, 0),
        [Value::String(text), Value::String(part), Value::Int(from)] => (text, part, *from),
        _ => return Err(Failure::Overload),
    };
    if part.is_empty() {
        return Ok(Value::Int(from));
    }
    if from < 0 {
        return Err(out_of_range(from));
    }
    let Ok(start) = byte(text, from) else { return Ok(Value::Int(-1)) };
    match text[start..].find(&**part) {
        Some(at) => int(text[..start + at].chars().count()),
        None => Ok(Value::Int(-1)),
    }
}

fn last_index_of<'a>(_: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    let (text, part, from) = match args {
        [Value::String(text), Value::String(part)] => (text, part, None),
        [Value::String(text), Value::String(part), Value::Int(from)] => (text, part, Some(*from)),
        _ => return Err(Failure::Overload),
    };
    if part.is_empty() {
        return from.map_or_else(|| int(text.chars().count()), |from| Ok(Value::Int(from)));
    }
    let end = match from {
        None => text.len(),
        Some(from) if from < 0 => return Err(out_of_range(from)),
        // A match must start at or before `from`. If `from` is past the end, there is no match.
        Some(from) => match byte(text, from) {
            Ok(start) if start < text.len() => {
                let wanted = text[start..].char_indices().nth(part.chars().count());
                wanted.map_or(text.len(), |(length, _)| start + length)
            }
            _ => return Ok(Value::Int(-1)),
        },
    };
    match text[..end].rfind(&**part) {
        Some(at) => int(text[..at].chars().count()),
        None => Ok(Value::Int(-1)),
    }
}

fn replace<'a>(meter: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    let (text, old, new, count) = match args {
        [Value::String(text), Value::String(old), Value::String(new)] => (text, old, new, -1),
        [Value::String(text), Value::String(old), Value::String(new), Value::Int(count)] => {
            (text, old, new, *count)
        }
        _ => return Err(Failure::Overload),
    };
    let count = usize::try_from(count).unwrap_or(usize::MAX);
    let found = text.matches(&**old).take(count).count();
    meter.work(text.len().saturating_add(found.saturating_mul(new.len())))?;
    Ok(Value::text(text.replacen(&**old, new, count)))
}

fn split<'a>(meter: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    let (text, separator, count) = match args {
        [Value::String(text), Value::String(separator)] => (text, separator, -1),
        [Value::String(text), Value::String(separator), Value::Int(count)] => (text, separator, *count),
        _ => return Err(Failure::Overload),
    };
    let count = usize::try_from(count).unwrap_or(usize::MAX);
    meter.work(
        (text.matches(&**separator).take(count).count() + 1) * 2 * size_of::<Value<'_>>() + text.len(),
    )?;
    if count == 0 {
        return Ok(List::texts(std::iter::empty()));
    }
    if !separator.is_empty() {
        return Ok(List::texts(text.splitn(count, &**separator).map(str::to_owned)));
    }
    // An empty separator splits after each character, without leading or trailing empty strings.
    let last = text.char_indices().nth(count - 1).map_or(text.len(), |(at, _)| at);
    let rest = Some(text[last..].to_owned()).filter(|rest| !rest.is_empty());
    Ok(List::texts(text[..last].chars().map(String::from).chain(rest)))
}

fn substring<'a>(meter: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    let (text, start, end) = match args {
        [Value::String(text), Value::Int(start)] => (text, *start, None),
        [Value::String(text), Value::Int(start), Value::Int(end)] => (text, *start, Some(*end)),
        _ => return Err(Failure::Overload),
    };
    if let Some(end) = end.filter(|end| start > *end) {
        return Err(Failure::message(format!("invalid substring range. start: {start}, end: {end}")));
    }
    let from = byte(text, start)?;
    let to = end.map_or(Ok(text.len()), |end| byte(text, end))?;
    meter.work(to - from)?;
    Ok(Value::text(&text[from..to]))
}

fn join<'a>(meter: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    let (list, separator) = match args {
        [Value::List(list)] => (list, ""),
        [Value::List(list), Value::String(separator)] => (list, &**separator),
        _ => return Err(Failure::Overload),
    };
    let mut joined = String::new();
    for (position, element) in list.iter().enumerate() {
        let element = element?;
        let Value::String(text) = &element else {
            return Err(Failure::message(format!(
                "join: invalid input: {}",
                crate::value::display(&element)
            )));
        };
        meter.work(text.len() + separator.len() + 1)?;
        if position > 0 {
            joined.push_str(separator);
        }
        joined.push_str(text);
    }
    Ok(Value::text(joined))
}

fn quote<'a>(meter: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    let [Value::String(text)] = args else { return Err(Failure::Overload) };
    meter.work(text.len() * 2)?;
    let mut quoted = String::from('"');
    for c in text.chars() {
        match c {
            '\u{7}' => quoted.push_str("\\a"),
            '\u{8}' => quoted.push_str("\\b"),
            '\u{c}' => quoted.push_str("\\f"),
            '\n' => quoted.push_str("\\n"),
            '\r' => quoted.push_str("\\r"),
            '\t' => quoted.push_str("\\t"),
            '\u{b}' => quoted.push_str("\\v"),
            '\\' | '"' => quoted.extend(['\\', c]),
            _ => quoted.push(c),
        }
    }
    quoted.push('"');
    Ok(Value::text(quoted))
}
