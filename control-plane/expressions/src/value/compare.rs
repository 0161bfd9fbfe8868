//! Value ordering. Numbers are comparable across types.

use std::cmp::Ordering;

use super::{Failure, Value};

/// Compares two values. Fails for unordered types and for NaN.
pub(crate) fn compare(left: &Value<'_>, right: &Value<'_>) -> Result<Ordering, Failure> {
    Ok(match (left, right) {
        (Value::Bool(a), Value::Bool(b)) => a.cmp(b),
        (Value::String(a), Value::String(b)) => a.cmp(b),
        (Value::Bytes(a), Value::Bytes(b)) => a.cmp(b),
        (Value::Duration(a), Value::Duration(b)) => a.cmp(b),
        (Value::Timestamp(a), Value::Timestamp(b)) => a.cmp(b),
        _ => return numbers(left, right).ok_or(Failure::Overload)?,
    })
}

/// Compares two numbers. Returns `None` if either value is not a number.
pub(super) fn numbers(left: &Value<'_>, right: &Value<'_>) -> Option<Result<Ordering, Failure>> {
    let nan = || Failure::message("NaN values cannot be ordered");
    Some(match (as_integer(left), as_integer(right)) {
        (Some(a), Some(b)) => Ok(a.cmp(&b)),
        (a, b) => {
            let a = a.map_or_else(|| double(left), |a| Some(approximate(a)))?;
            let b = b.map_or_else(|| double(right), |b| Some(approximate(b)))?;
            a.partial_cmp(&b).ok_or_else(nan)
        }
    })
}

fn as_integer(value: &Value<'_>) -> Option<i128> {
    match value {
        Value::Int(value) => Some(i128::from(*value)),
        Value::Uint(value) => Some(i128::from(*value)),
        _ => None,
    }
}

fn double(value: &Value<'_>) -> Option<f64> {
    if let Value::Double(value) = value { Some(*value) } else { None }
}

fn approximate(value: i128) -> f64 {
    value as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_ordered_across_types() {
        let cases = [
            (Value::Int(1), Value::Uint(2), Ordering::Less),
            (Value::Int(-1), Value::Uint(u64::MAX), Ordering::Less),
            (Value::Double(1.5), Value::Int(1), Ordering::Greater),
            (Value::Uint(3), Value::Double(3.0), Ordering::Equal),
        ];
        for (left, right, expected) in cases {
            assert_eq!(compare(&left, &right), Ok(expected), "{left:?} {right:?}");
        }
        assert!(compare(&Value::Double(f64::NAN), &Value::Int(1)).is_err());
        assert_eq!(compare(&Value::Int(1), &Value::Bool(true)), Err(Failure::Overload));
    }
}
