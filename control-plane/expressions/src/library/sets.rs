//! Set operations on lists.

use super::operators::contains;
use super::{Row, row};
use crate::cost::Cost;
use crate::value::{EvalResult, Failure, List, Meter, Value};

pub(super) const ROWS: &[Row] = &[
    row("sets.contains", &["(list(T), list(T)) bool"], Cost::Sets(1), |meter, args| {
        let [Value::List(all), Value::List(some)] = args else { return Err(Failure::Overload) };
        includes(meter, all, some).map(Value::Bool)
    }),
    row("sets.equivalent", &["(list(T), list(T)) bool"], Cost::Sets(2), |meter, args| {
        let [Value::List(a), Value::List(b)] = args else { return Err(Failure::Overload) };
        Ok(Value::Bool(includes(meter, a, b)? && includes(meter, b, a)?))
    }),
    row("sets.intersects", &["(list(T), list(T)) bool"], Cost::Sets(1), intersects),
];

fn includes<'a>(meter: &mut Meter, all: &List<'a>, some: &List<'a>) -> Result<bool, Failure> {
    for element in some.iter() {
        if !contains(all, &element?, meter)? {
            return Ok(false);
        }
    }
    Ok(true)
}

fn intersects<'a>(meter: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    let [Value::List(a), Value::List(b)] = args else { return Err(Failure::Overload) };
    for element in a.iter() {
        if contains(b, &element?, meter)? {
            return Ok(Value::Bool(true));
        }
    }
    Ok(Value::Bool(false))
}
