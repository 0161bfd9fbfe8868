//! Quantities such as `100m` and `1.5Gi`.

use std::cmp::Ordering;

use api::quantity::Quantity;

use super::{Row, row};
use crate::cost::Cost;
use crate::value::{EvalResult, Failure, Meter, Opaque, Value};

const TWO: &[&str] = &["kubernetes.Quantity.(kubernetes.Quantity) kubernetes.Quantity"];
const WITH_INT: &[&str] = &["kubernetes.Quantity.(int) kubernetes.Quantity"];

pub(super) const ROWS: &[Row] = &[
    row("quantity", &["(string) kubernetes.Quantity"], Cost::Parse, |_, args| {
        let [Value::String(text)] = args else { return Err(Failure::Overload) };
        let parsed =
            text.parse().map_err(|error: api::quantity::Invalid| Failure::message(error.to_string()))?;
        Ok(Value::Opaque(Opaque::Quantity(parsed)))
    }),
    row("isQuantity", &["(string) bool"], Cost::Parse, |_, args| {
        let [Value::String(text)] = args else { return Err(Failure::Overload) };
        Ok(Value::Bool(text.parse::<Quantity>().is_ok()))
    }),
    row("sign", &["(kubernetes.Quantity) int"], Cost::One, |_, args| {
        Ok(Value::Int(order(operand(args)?.cmp(&Quantity::default()))))
    }),
    row("isGreaterThan", &["kubernetes.Quantity.(kubernetes.Quantity) bool"], Cost::One, |_, args| {
        operands(args).map(|(a, b)| Value::Bool(a > b))
    }),
    row("isLessThan", &["kubernetes.Quantity.(kubernetes.Quantity) bool"], Cost::One, |_, args| {
        operands(args).map(|(a, b)| Value::Bool(a < b))
    }),
    row("compareTo", &["kubernetes.Quantity.(kubernetes.Quantity) int"], Cost::One, |_, args| {
        operands(args).map(|(a, b)| Value::Int(order(a.cmp(&b))))
    }),
    row("asApproximateFloat", &["kubernetes.Quantity.() double"], Cost::One, |_, args| {
        Ok(Value::Double(operand(args)?.approximate()))
    }),
    row("isInteger", &["kubernetes.Quantity.() bool"], Cost::One, |_, args| {
        Ok(Value::Bool(exact_integer(operand(args)?).is_some()))
    }),
    row("asInteger", &["kubernetes.Quantity.() int"], Cost::One, |_, args| {
        exact_integer(operand(args)?)
            .map(Value::Int)
            .ok_or_else(|| Failure::message("cannot convert value to integer"))
    }),
    row("add", TWO, Cost::One, add),
    row("add", WITH_INT, Cost::One, add),
    row("sub", TWO, Cost::One, subtract),
    row("sub", WITH_INT, Cost::One, subtract),
];

pub(super) fn order(order: Ordering) -> i64 {
    order as i64
}

fn operand(args: &[Value<'_>]) -> Result<Quantity, Failure> {
    match args {
        [Value::Opaque(Opaque::Quantity(quantity))] => Ok(*quantity),
        _ => Err(Failure::Overload),
    }
}

/// Extracts two operands: a quantity, and a quantity or an int.
fn operands(args: &[Value<'_>]) -> Result<(Quantity, Quantity), Failure> {
    match args {
        [Value::Opaque(Opaque::Quantity(a)), Value::Opaque(Opaque::Quantity(b))] => Ok((*a, *b)),
        [Value::Opaque(Opaque::Quantity(a)), Value::Int(b)] => Ok((*a, Quantity::from_units(*b))),
        _ => Err(Failure::Overload),
    }
}

/// Converts a quantity to an integer if that is exact. The maximum quantity represents overflow, so it is
/// excluded.
fn exact_integer(quantity: Quantity) -> Option<i64> {
    let units = quantity.units();
    (units.unsigned_abs() < i64::MAX.unsigned_abs() && Quantity::from_units(units) == quantity)
        .then_some(units)
}

fn add<'a>(_: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    operands(args).map(|(a, b)| Value::Opaque(Opaque::Quantity(a.plus(b))))
}

fn subtract<'a>(_: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    operands(args).map(|(a, b)| Value::Opaque(Opaque::Quantity(a.minus(b))))
}
