//! Regular expressions. Constant patterns are compiled with the expression.

use std::sync::Arc;

use api::pattern::Regex;

use super::{Row, row};
use crate::cost::Cost;
use crate::value::{EvalResult, Failure, List, Meter, Value};

pub(super) const ROWS: &[Row] = &[
    row("matches", &["(string, string) bool"], Cost::One, matches),
    row("matches", &["string.(string) bool"], Cost::Matches, matches),
    row("find", &["string.(string) string"], Cost::Find, find),
    row(
        "findAll",
        &["string.(string) list(string)", "string.(string, int) list(string)"],
        Cost::Find,
        find_all,
    ),
];

/// Returns the compiled pattern, which is the second argument of every regex function, and charges for one
/// search.
fn pattern(meter: &mut Meter, args: &[Value<'_>]) -> Result<Arc<Regex>, Failure> {
    let [Value::String(text), Value::String(pattern), ..] = args else { return Err(Failure::Overload) };
    let pattern = meter.pattern(pattern)?;
    meter.search(&pattern, text)?;
    Ok(pattern)
}

fn matches<'a>(meter: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    let [Value::String(text), Value::String(_)] = args else { return Err(Failure::Overload) };
    let text = text.clone();
    Ok(Value::Bool(pattern(meter, args)?.is_match(&*text)))
}

fn find<'a>(meter: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    let [Value::String(text), Value::String(_)] = args else { return Err(Failure::Overload) };
    let text = text.clone();
    let found = pattern(meter, args)?.find(&*text).map_or("", |found| &text[found.range()]).to_owned();
    Ok(Value::text(found))
}

fn find_all<'a>(meter: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    let (text, count) = match args {
        [Value::String(text), Value::String(_)] => (text.clone(), -1),
        [Value::String(text), Value::String(_), Value::Int(count)] => (text.clone(), *count),
        _ => return Err(Failure::Overload),
    };
    let pattern = pattern(meter, args)?;
    let mut found = Vec::new();
    for one in pattern.find_iter(&*text).take(usize::try_from(count).unwrap_or(usize::MAX)) {
        meter.work(one.len() + 2 * size_of::<Value<'_>>())?;
        meter.search(&pattern, &text[one.end()..])?;
        found.push(text[one.range()].to_owned());
    }
    Ok(List::texts(found.into_iter()))
}
