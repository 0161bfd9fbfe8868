//! The built-in operators. `&&`, `||` and `?:` short-circuit, so the interpreter evaluates them; they are
//! listed here for type checking.

use std::cmp::Ordering;

use super::{Row, row};
use crate::cost::Cost;
use crate::types::ListKind;
use crate::value::{Entries, EvalResult, Failure, List, Map, Meter, Value, compare, display, equal};

const ORDERED: &[&str] = &[
    "(bool, bool) bool",
    "(int, int) bool",
    "(int, double) bool",
    "(int, uint) bool",
    "(uint, uint) bool",
    "(uint, double) bool",
    "(uint, int) bool",
    "(double, double) bool",
    "(double, int) bool",
    "(double, uint) bool",
    "(timestamp, timestamp) bool",
    "(duration, duration) bool",
];
const ORDERED_TEXTS: &[&str] = &["(string, string) bool", "(bytes, bytes) bool"];
const SIZED: &[&str] = &[
    "(string) int",
    "(bytes) int",
    "(list(A)) int",
    "(map(A, B)) int",
    "string.() int",
    "bytes.() int",
    "list(A).() int",
    "map(A, B).() int",
];

pub(super) const ROWS: &[Row] = &[
    row("_?_:_", &["(bool, A, A) A"], Cost::Choice, special),
    row("_&&_", &["(bool, bool) bool"], Cost::Logic, special),
    row("_||_", &["(bool, bool) bool"], Cost::Logic, special),
    row("!_", &["(bool) bool"], Cost::One, not),
    row("@not_strictly_false", &["(bool) bool"], Cost::One, special),
    row("_==_", &["(A, A) bool"], Cost::Equal, equals),
    row("_!=_", &["(A, A) bool"], Cost::Compare, not_equals),
    row("_+_", &["(bytes, bytes) bytes"], Cost::JoinTexts, add),
    row(
        "_+_",
        &[
            "(double, double) double",
            "(duration, duration) duration",
            "(duration, timestamp) timestamp",
            "(timestamp, duration) timestamp",
            "(int, int) int",
        ],
        Cost::One,
        add,
    ),
    row("_+_", &["(list(A), list(A)) list(A)"], Cost::JoinLists, join),
    row("_+_", &["(string, string) string"], Cost::JoinTexts, add),
    row("_+_", &["(uint, uint) uint"], Cost::One, add),
    row(
        "_-_",
        &[
            "(double, double) double",
            "(duration, duration) duration",
            "(int, int) int",
            "(timestamp, duration) timestamp",
            "(timestamp, timestamp) duration",
            "(uint, uint) uint",
        ],
        Cost::One,
        subtract,
    ),
    row("_*_", &["(double, double) double", "(int, int) int", "(uint, uint) uint"], Cost::One, multiply),
    row("_/_", &["(double, double) double", "(int, int) int", "(uint, uint) uint"], Cost::One, divide),
    row("_%_", &["(int, int) int", "(uint, uint) uint"], Cost::One, modulo),
    row("-_", &["(double) double", "(int) int"], Cost::One, negate),
    row("_<_", ORDERED, Cost::One, less),
    row("_<_", ORDERED_TEXTS, Cost::Compare, less),
    row("_<=_", ORDERED, Cost::One, at_most),
    row("_<=_", ORDERED_TEXTS, Cost::Compare, at_most),
    row("_>_", ORDERED, Cost::One, greater),
    row("_>_", ORDERED_TEXTS, Cost::Compare, greater),
    row("_>=_", ORDERED, Cost::One, at_least),
    row("_>=_", ORDERED_TEXTS, Cost::Compare, at_least),
    row("_[_]", &["(list(A), int) A"], Cost::Element, special),
    row("_[_]", &["(map(A, B), A) B"], Cost::Entry, special),
    row(
        "_[_]",
        &["(optional(list(A)), int) optional(A)", "(optional(map(A, B)), A) optional(B)"],
        Cost::One,
        special,
    ),
    row(
        "_[?_]",
        &[
            "(list(A), int) optional(A)",
            "(optional(list(A)), int) optional(A)",
            "(map(A, B), A) optional(B)",
            "(optional(map(A, B)), A) optional(B)",
        ],
        Cost::One,
        special,
    ),
    row("_?._", &["(dyn, string) optional(A)"], Cost::One, special),
    row("@in", &["(A, list(A)) bool"], Cost::Member, within),
    row("@in", &["(A, map(A, B)) bool"], Cost::One, within),
    row("size", SIZED, Cost::One, size),
    row(
        "cel.@mapInsert",
        &["(map(A, B), A, B) map(A, B)", "(map(A, B), map(A, B)) map(A, B)"],
        Cost::One,
        insert,
    ),
];

fn special<'a>(_: &mut Meter, _: &mut [Value<'a>]) -> EvalResult<'a> {
    Err(Failure::Overload)
}

fn not<'a>(_: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    let [Value::Bool(value)] = args else { return Err(Failure::Overload) };
    Ok(Value::Bool(!*value))
}

fn equals<'a>(meter: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    equal(&args[0], &args[1], meter).map(Value::Bool)
}

fn not_equals<'a>(meter: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    equal(&args[0], &args[1], meter).map(|same| Value::Bool(!same))
}

fn overflow() -> Failure {
    Failure::message("integer overflow")
}

fn unsigned_overflow() -> Failure {
    Failure::message("unsigned integer overflow")
}

fn duration(nanos: Option<i64>) -> EvalResult<'static> {
    nanos.map(Value::Duration).ok_or_else(|| Failure::message("duration overflow"))
}

pub(super) fn add<'a>(meter: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    let [left, right] = args else { return Err(Failure::Overload) };
    match (left, right) {
        (Value::Int(a), Value::Int(b)) => a.checked_add(*b).map(Value::Int).ok_or_else(overflow),
        (Value::Uint(a), Value::Uint(b)) => a.checked_add(*b).map(Value::Uint).ok_or_else(unsigned_overflow),
        (Value::Double(a), Value::Double(b)) => Ok(Value::Double(*a + *b)),
        (Value::Duration(a), Value::Duration(b)) => duration(a.checked_add(*b)),
        (Value::Duration(nanos), Value::Timestamp(moment))
        | (Value::Timestamp(moment), Value::Duration(nanos)) => {
            Ok(Value::Timestamp(moment.plus(i128::from(*nanos))?))
        }
        (Value::String(a), Value::String(b)) => {
            meter.work(a.len() + b.len())?;
            Ok(Value::text([&**a, &**b].concat()))
        }
        (Value::Bytes(a), Value::Bytes(b)) => {
            meter.work(a.len() + b.len())?;
            Ok(Value::Bytes([&**a, &**b].concat().into()))
        }
        _ => Err(Failure::Overload),
    }
}

/// `+` on lists: concatenation for atomic lists, union for sets, and merge by key for map lists, where the
/// right operand wins.
fn join<'a>(meter: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    let [first, second] = args else { return Err(Failure::Overload) };
    if !matches!((&*first, &*second), (Value::List(_), Value::List(_))) {
        return Err(Failure::Overload);
    }
    // Take ownership of the left list, so that a comprehension can append to its accumulator without copying
    // it.
    let (Value::List(left), Value::List(right)) = (std::mem::replace(first, Value::Null), second) else {
        return Err(Failure::Overload);
    };
    match left.kind {
        ListKind::Atomic => left.append(right, meter),
        ListKind::Set => left.union(right, meter),
        ListKind::Map(names) => left.merge(right, names, meter),
    }
}

fn subtract<'a>(_: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    let [left, right] = args else { return Err(Failure::Overload) };
    match (left, right) {
        (Value::Int(a), Value::Int(b)) => a.checked_sub(*b).map(Value::Int).ok_or_else(overflow),
        (Value::Uint(a), Value::Uint(b)) => a.checked_sub(*b).map(Value::Uint).ok_or_else(unsigned_overflow),
        (Value::Double(a), Value::Double(b)) => Ok(Value::Double(*a - *b)),
        (Value::Duration(a), Value::Duration(b)) => duration(a.checked_sub(*b)),
        (Value::Timestamp(moment), Value::Duration(nanos)) => {
            Ok(Value::Timestamp(moment.plus(-i128::from(*nanos))?))
        }
        (Value::Timestamp(a), Value::Timestamp(b)) => Ok(Value::Duration(a.since(*b)?)),
        _ => Err(Failure::Overload),
    }
}

fn multiply<'a>(_: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    match args {
        [Value::Int(a), Value::Int(b)] => a.checked_mul(*b).map(Value::Int).ok_or_else(overflow),
        [Value::Uint(a), Value::Uint(b)] => a.checked_mul(*b).map(Value::Uint).ok_or_else(unsigned_overflow),
        [Value::Double(a), Value::Double(b)] => Ok(Value::Double(*a * *b)),
        _ => Err(Failure::Overload),
    }
}

fn divide<'a>(_: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    match args {
        [Value::Int(_), Value::Int(0)] | [Value::Uint(_), Value::Uint(0)] => {
            Err(Failure::message("division by zero"))
        }
        [Value::Int(a), Value::Int(b)] => a.checked_div(*b).map(Value::Int).ok_or_else(overflow),
        [Value::Uint(a), Value::Uint(b)] => Ok(Value::Uint(*a / *b)),
        [Value::Double(a), Value::Double(b)] => Ok(Value::Double(*a / *b)),
        _ => Err(Failure::Overload),
    }
}

fn modulo<'a>(_: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    match args {
        [Value::Int(_), Value::Int(0)] | [Value::Uint(_), Value::Uint(0)] => {
            Err(Failure::message("modulus by zero"))
        }
        [Value::Int(a), Value::Int(b)] => a.checked_rem(*b).map(Value::Int).ok_or_else(overflow),
        [Value::Uint(a), Value::Uint(b)] => Ok(Value::Uint(*a % *b)),
        _ => Err(Failure::Overload),
    }
}

fn negate<'a>(_: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    match args {
        [Value::Int(value)] => value.checked_neg().map(Value::Int).ok_or_else(overflow),
        [Value::Double(value)] => Ok(Value::Double(-*value)),
        _ => Err(Failure::Overload),
    }
}

fn test_ordering<'a>(meter: &mut Meter, args: &[Value<'a>], holds: fn(Ordering) -> bool) -> EvalResult<'a> {
    let [left, right] = args else { return Err(Failure::Overload) };
    if let (Value::String(a), Value::String(b)) = (left, right) {
        meter.work(a.len().min(b.len()))?;
    }
    compare(left, right).map(|order| Value::Bool(holds(order)))
}

fn less<'a>(meter: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    test_ordering(meter, args, Ordering::is_lt)
}

fn at_most<'a>(meter: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    test_ordering(meter, args, Ordering::is_le)
}

fn greater<'a>(meter: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    test_ordering(meter, args, Ordering::is_gt)
}

fn at_least<'a>(meter: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    test_ordering(meter, args, Ordering::is_ge)
}

fn size<'a>(_: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    match args {
        [value @ (Value::String(_) | Value::Bytes(_) | Value::List(_) | Value::Map(_))] => {
            i64::try_from(value.size()).map(Value::Int).map_err(|_| overflow())
        }
        _ => Err(Failure::Overload),
    }
}

fn within<'a>(meter: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    match args {
        [value, Value::List(list)] => contains(list, value, meter).map(Value::Bool),
        [key, Value::Map(map)] => map.contains(key).map(Value::Bool),
        _ => Err(Failure::Overload),
    }
}

/// Returns whether the list contains `value`.
pub(crate) fn contains<'a>(list: &List<'a>, value: &Value<'a>, meter: &mut Meter) -> Result<bool, Failure> {
    for element in list.iter() {
        if equal(&element?, value, meter)? {
            return Ok(true);
        }
    }
    Ok(false)
}

fn insert<'a>(meter: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    let target = args.first_mut().map(|first| std::mem::replace(first, Value::Null));
    let Some(Value::Map(Map::Built(mut entries))) = target else { return Err(Failure::Overload) };
    match &mut args[1..] {
        [key, value] => {
            let value = std::mem::replace(value, Value::Null);
            entries.insert(key.clone(), value, meter)?;
        }
        [Value::Map(more)] => {
            for key in more.keys() {
                if let Some(value) = more.find(&key)? {
                    entries.insert(key, value, meter)?;
                }
            }
        }
        _ => return Err(Failure::Overload),
    }
    Ok(Value::Map(Map::Built(entries)))
}

/// `value[key]`; `None` if there is no such element or entry.
pub(crate) fn index_optional<'a>(value: &Value<'a>, key: &Value<'a>) -> Result<Option<Value<'a>>, Failure> {
    match value {
        Value::List(list) => {
            let position = match key {
                Value::Int(position) => *position,
                Value::Uint(position) => i64::try_from(*position).unwrap_or(-1),
                Value::Double(position) if position.fract() == 0.0 => *position as i64,
                other => {
                    let message = format!("unsupported index type '{}' in list", other.type_name());
                    return Err(Failure::message(message));
                }
            };
            usize::try_from(position).ok().and_then(|position| list.get(position)).transpose()
        }
        Value::Map(map) => map.find(key),
        _ => Ok(None),
    }
}

/// `value[key]`.
pub(crate) fn index<'a>(value: &Value<'a>, key: &Value<'a>) -> EvalResult<'a> {
    let found = index_optional(value, key)?;
    found.ok_or_else(|| {
        let what = if matches!(value, Value::List(_)) { "index out of bounds" } else { "no such key" };
        Failure::message(format!("{what}: {}", display(key)))
    })
}

/// Returns an empty map builder.
pub(super) fn empty<'a>() -> Entries<'a> {
    Entries::new(None)
}
