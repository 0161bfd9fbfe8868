//! Optional types.
//!
//! `or` and `orValue` short-circuit, so the interpreter evaluates them.

use super::{Row, row};
use crate::cost::Cost;
use crate::value::{EvalResult, Failure, List, Meter, Value};

pub(super) const ROWS: &[Row] = &[
    row("optional.of", &["(A) optional(A)"], Cost::One, of),
    row("optional.ofNonZeroValue", &["(A) optional(A)"], Cost::One, of_non_zero),
    row("optional.none", &["() optional(A)"], Cost::One, |_, _| Ok(Value::Optional(None))),
    row("value", &["optional(A).() A"], Cost::One, value),
    row("hasValue", &["optional(A).() bool"], Cost::One, has_value),
    row("or", &["optional(A).(optional(A)) optional(A)"], Cost::One, |_, _| Err(Failure::Overload)),
    row("orValue", &["optional(A).(A) A"], Cost::One, |_, _| Err(Failure::Overload)),
    row("first", &["list(A).() optional(A)"], Cost::One, first),
    row("last", &["list(A).() optional(A)"], Cost::One, last),
    row("optional.unwrap", &["(list(optional(A))) list(A)"], Cost::One, unwrap),
    row("unwrapOpt", &["list(optional(A)).() list(A)"], Cost::One, unwrap),
];

fn of<'a>(_: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    let [value] = args else { return Err(Failure::Overload) };
    Value::some(value.clone())
}

fn of_non_zero<'a>(_: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    let [value] = args else { return Err(Failure::Overload) };
    let zero = match value {
        Value::Null | Value::Optional(None) | Value::Bool(false) | Value::Int(0) | Value::Uint(0) => true,
        Value::Duration(nanos) => *nanos == 0,
        Value::Timestamp(moment) => moment.is_zero(),
        Value::Double(value) => *value == 0.0,
        Value::String(_) | Value::Bytes(_) | Value::List(_) | Value::Map(_) => value.size() == 0,
        _ => false,
    };
    if zero { Ok(Value::Optional(None)) } else { Value::some(value.clone()) }
}

fn value<'a>(_: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    match args {
        [Value::Optional(Some(nested))] => Ok(nested.value.clone()),
        [Value::Optional(None)] => Err(Failure::message("optional.none() dereference")),
        _ => Err(Failure::Overload),
    }
}

fn has_value<'a>(_: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    let [Value::Optional(value)] = args else { return Err(Failure::Overload) };
    Ok(Value::Bool(value.is_some()))
}

fn at<'a>(list: &List<'a>, position: usize) -> EvalResult<'a> {
    list.get(position).map_or(Ok(Value::Optional(None)), |found| found.and_then(Value::some))
}

fn first<'a>(_: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    let [Value::List(list)] = args else { return Err(Failure::Overload) };
    at(list, 0)
}

fn last<'a>(_: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    let [Value::List(list)] = args else { return Err(Failure::Overload) };
    at(list, list.len().wrapping_sub(1))
}

fn unwrap<'a>(meter: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    let [Value::List(list)] = args else { return Err(Failure::Overload) };
    meter.work(list.len() * size_of::<Value<'_>>())?;
    let mut values = Vec::new();
    for element in list.iter() {
        match element? {
            Value::Optional(Some(nested)) => values.push(nested.value.clone()),
            Value::Optional(None) => {}
            _ => return Err(Failure::Overload),
        }
    }
    List::built(values)
}
