//! Map keys and set elements. Numbers are equal across types, as in `1 == 1u`.

use super::{Text, Value};

/// A scalar value usable as a sorted map key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Key<'a> {
    Null,
    Bool(bool),
    /// An int, a uint, or a double with no fractional part.
    Whole(i128),
    /// The bit pattern of any other double.
    Double(u64),
    String(Text<'a>),
}

impl<'a> Key<'a> {
    /// Converts a value to a key. Returns `None` for unsupported types and NaN.
    pub fn of(value: &Value<'a>) -> Option<Self> {
        Some(match value {
            Value::Null => Self::Null,
            Value::Bool(value) => Self::Bool(*value),
            Value::Int(value) => Self::Whole(i128::from(*value)),
            Value::Uint(value) => Self::Whole(i128::from(*value)),
            Value::Double(value) => Self::double(*value)?,
            Value::String(text) => Self::String(text.clone()),
            _ => return None,
        })
    }

    fn double(value: f64) -> Option<Self> {
        const LIMIT: f64 = 1e19;
        if value.is_nan() {
            return None;
        }
        let whole = (value.fract() == 0.0 && value.abs() < LIMIT).then_some(value as i128);
        Some(whole.map_or(Self::Double(value.to_bits()), Self::Whole))
    }
}
