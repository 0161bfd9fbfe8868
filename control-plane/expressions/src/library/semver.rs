//! The semantic version library.

use std::cmp::Ordering;
use std::sync::Arc;

use super::quantities::order;
use super::{Row, row};
use crate::cost::Cost;
use crate::notation::semver::{Version, normalized, parse};
use crate::value::{EvalResult, Failure, Opaque, Value};

const PARSED: &[&str] = &["(string) kubernetes.Semver", "(string, bool) kubernetes.Semver"];

pub(super) const ROWS: &[Row] = &[
    row("semver", PARSED, Cost::Parse, |_, args| {
        parse_argument(args)?
            .map(|version| Value::Opaque(Opaque::Semver(Arc::new(version))))
            .map_err(Failure::message)
    }),
    row("isSemver", &["(string) bool", "(string, bool) bool"], Cost::Parse, |_, args| {
        Ok(Value::Bool(parse_argument(args)?.is_ok()))
    }),
    row("isGreaterThan", &["kubernetes.Semver.(kubernetes.Semver) bool"], Cost::One, |_, args| {
        compare_arguments(args, |order| Value::Bool(order.is_gt()))
    }),
    row("isLessThan", &["kubernetes.Semver.(kubernetes.Semver) bool"], Cost::One, |_, args| {
        compare_arguments(args, |order| Value::Bool(order.is_lt()))
    }),
    row("compareTo", &["kubernetes.Semver.(kubernetes.Semver) int"], Cost::One, |_, args| {
        compare_arguments(args, |found| Value::Int(order(found)))
    }),
    row("major", &["kubernetes.Semver.() int"], Cost::One, |_, args| number(args, 0)),
    row("minor", &["kubernetes.Semver.() int"], Cost::One, |_, args| number(args, 1)),
    row("patch", &["kubernetes.Semver.() int"], Cost::One, |_, args| number(args, 2)),
];

fn parse_argument(args: &[Value<'_>]) -> Result<Result<Version, String>, Failure> {
    match args {
        [Value::String(text)] | [Value::String(text), Value::Bool(false)] => Ok(parse(text)),
        [Value::String(text), Value::Bool(true)] => Ok(normalized(text).and_then(|text| parse(&text))),
        _ => Err(Failure::Overload),
    }
}

fn compare_arguments<'a>(args: &[Value<'a>], of: fn(Ordering) -> Value<'static>) -> EvalResult<'a> {
    let [Value::Opaque(Opaque::Semver(a)), Value::Opaque(Opaque::Semver(b))] = args else {
        return Err(Failure::Overload);
    };
    Ok(of(a.precedence(b)))
}

fn number<'a>(args: &[Value<'a>], at: usize) -> EvalResult<'a> {
    let [Value::Opaque(Opaque::Semver(version))] = args else { return Err(Failure::Overload) };
    i64::try_from(version.numbers[at]).map(Value::Int).map_err(|_| Failure::message("integer overflow"))
}
