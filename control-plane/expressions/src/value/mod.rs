//! Runtime values. They borrow from the bound JSON; only values that an expression constructs are allocated.

mod compare;
mod convert;
mod equal;
mod json;
mod key;
mod list;
mod map;
mod meter;
mod opaque;
mod text;

use std::sync::Arc;

use serde_json::Value as Json;

pub(crate) use compare::compare;
pub(crate) use convert::{display, to_json};
pub(crate) use equal::equal;
pub(crate) use json::{read, read_plain};
pub(crate) use key::Key;
pub(crate) use list::List;
pub(crate) use map::{Entries, Map};
pub(crate) use meter::{Failure, Meter, Patterns};
pub(crate) use opaque::Opaque;
pub(crate) use text::Text;

use crate::limits::VALUE_DEPTH_MAX;
use crate::notation::Timestamp;

/// A CEL value: the result of an expression or subexpression.
#[derive(Clone, Debug)]
pub enum Value<'a> {
    /// `null`.
    Null,
    /// A boolean.
    Bool(bool),
    /// A signed integer.
    Int(i64),
    /// An unsigned integer.
    Uint(u64),
    /// A floating-point number.
    Double(f64),
    /// A string.
    String(Text<'a>),
    /// A byte string.
    Bytes(Arc<[u8]>),
    /// A duration in nanoseconds.
    Duration(i64),
    /// A point in time.
    Timestamp(Timestamp),
    /// A list.
    List(List<'a>),
    /// A map or an object.
    Map(Map<'a>),
    /// The name of a type.
    Type(Text<'a>),
    /// A value that may be absent.
    Optional(Option<Arc<Nested<'a>>>),
    /// A value of an opaque library type, such as a quantity.
    Opaque(Opaque<'a>),
    /// JSON that its schema does not describe. It can only be compared.
    Preserved(&'a Json),
}

/// The contents of an optional, with its nesting depth.
#[derive(Clone, Debug)]
pub struct Nested<'a> {
    depth: u16,
    pub(crate) value: Value<'a>,
}

pub(crate) type EvalResult<'a> = Result<Value<'a>, Failure>;

impl<'a> Value<'a> {
    /// Returns the value if it is a boolean.
    pub fn as_bool(&self) -> Option<bool> {
        if let Self::Bool(value) = self { Some(*value) } else { None }
    }

    /// Returns the value if it is a string.
    pub fn as_str(&self) -> Option<&str> {
        if let Self::String(text) = self { Some(text) } else { None }
    }

    /// Converts to JSON: bytes become base64, and timestamps and durations become strings. Fails for values
    /// without a JSON representation, such as a URL or a map with non-string keys.
    pub fn to_json(&self) -> Result<Json, crate::EvaluationError> {
        to_json(self).map_err(crate::EvaluationError::from)
    }

    pub(crate) fn text(text: impl Into<Arc<str>>) -> Self {
        Self::String(Text::Shared(text.into()))
    }

    pub(crate) fn some(value: Self) -> EvalResult<'a> {
        let depth = increment_depth(value.depth())?;
        Ok(Self::Optional(Some(Arc::new(Nested { depth, value }))))
    }

    /// The nesting depth of constructed lists, maps and optionals. Bound JSON counts as zero.
    fn depth(&self) -> u16 {
        match self {
            Self::List(list) => list.depth(),
            Self::Map(map) => map.depth(),
            Self::Optional(Some(nested)) => nested.depth,
            _ => 0,
        }
    }

    /// The size used for costs: the length or entry count, or 1 for unsized values.
    pub(crate) fn size(&self) -> u64 {
        let size = match self {
            Self::String(text) => return text.characters(),
            Self::Bytes(bytes) => bytes.len(),
            Self::List(list) => list.len(),
            Self::Map(map) => map.len(),
            Self::Optional(Some(nested)) => return nested.value.size(),
            Self::Opaque(opaque) => return opaque.size(),
            _ => 1,
        };
        size as u64
    }

    /// The type name that `type()` returns.
    pub(crate) fn type_name(&self) -> &'static str {
        match self {
            Self::Null => "null_type",
            Self::Bool(_) => "bool",
            Self::Int(_) => "int",
            Self::Uint(_) => "uint",
            Self::Double(_) => "double",
            Self::String(_) => "string",
            Self::Bytes(_) => "bytes",
            Self::Duration(_) => "google.protobuf.Duration",
            Self::Timestamp(_) => "google.protobuf.Timestamp",
            Self::List(_) => "list",
            Self::Map(_) => "map",
            Self::Type(_) => "type",
            Self::Optional(_) => "optional_type",
            Self::Opaque(opaque) => opaque.type_name(),
            Self::Preserved(_) => "unknown",
        }
    }
}

/// Increments a nesting depth, enforcing the limit that recursive traversals rely on.
fn increment_depth(depth: u16) -> Result<u16, Failure> {
    if depth >= VALUE_DEPTH_MAX {
        Err(Failure::message("values are nested too deeply"))
    } else {
        Ok(depth + 1)
    }
}
