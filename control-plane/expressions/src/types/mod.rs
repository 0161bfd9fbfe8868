//! CEL types, including those derived from schemas.

mod builtin;
mod escape;
mod schema;
mod structural;

use std::fmt;
use std::sync::Arc;

use api::GroupVersionKind;
use serde_json::Value as Json;

use crate::limits::TYPE_WEIGHT_MAX;
pub(crate) use escape::{escape, unescape};
pub(crate) use schema::{Field, Form, ListKind, Object, Schema};
pub(crate) use structural::limit;

/// The type of a variable or expression.
#[derive(Clone, Debug, PartialEq)]
pub enum Type {
    /// A type known only at runtime.
    Dyn,
    /// The type of `null`.
    Null,
    /// A boolean.
    Bool,
    /// A signed 64-bit integer.
    Int,
    /// An unsigned 64-bit integer.
    Uint,
    /// A 64-bit floating-point number.
    Double,
    /// A Unicode string.
    String,
    /// A byte string.
    Bytes,
    /// A point in time.
    Timestamp,
    /// A span of time.
    Duration,
    /// See [`Type::list`].
    List(Parameters),
    /// See [`Type::map`].
    Map(Parameters),
    /// See [`Type::optional`].
    Optional(Parameters),
    /// An object with named fields.
    Object(Arc<Object>),
    /// A type with size limits from a schema. See [`Type::of_schema`].
    Schema(Arc<Schema>),
    /// An opaque library type, such as a quantity.
    Named(&'static str),
    /// The type of a type.
    #[doc(hidden)]
    Type(Parameters),
    /// A type variable, resolved by inference.
    #[doc(hidden)]
    Variable(u32),
    /// The type of an expression with an error, so that only the first error is reported.
    #[doc(hidden)]
    Error,
}

/// Type parameters with their total size, which is limited so that traversing a type stays cheap and shallow.
#[derive(Clone, Debug, PartialEq)]
pub struct Parameters(Arc<(u32, Vec<Type>)>);

impl std::ops::Deref for Parameters {
    type Target = [Type];

    fn deref(&self) -> &[Type] {
        &self.0.1
    }
}

/// The name of the `any` type. It matches every type, as `dyn` does, but cannot be iterated.
pub(crate) const ANY: &str = "google.protobuf.Any";

impl Type {
    /// The type of the authorizer in admission policies.
    pub const AUTHORIZER: Self = Self::Named("kubernetes.authorization.Authorizer");
    /// An authorization check for the request's resource.
    pub const RESOURCE_CHECK: Self = Self::Named("kubernetes.authorization.ResourceCheck");
    /// `JSONPatch{op: "add", path: "/a", value: 1}`, in environments with mutations.
    pub const JSON_PATCH: Self = Self::Named("JSONPatch");

    /// The type of an apply configuration, `Object{spec: Object.spec{..}}`, in environments with mutations.
    pub fn apply_configuration() -> Self {
        Self::record("Object", [])
    }

    /// Creates a list type.
    pub fn list(of: Self) -> Self {
        compound(Self::List, vec![of])
    }

    /// Creates a map type.
    pub fn map(keys: Self, values: Self) -> Self {
        compound(Self::Map, vec![keys, values])
    }

    /// Creates an optional type.
    pub fn optional(of: Self) -> Self {
        compound(Self::Optional, vec![of])
    }

    pub(crate) fn kind(of: Self) -> Self {
        compound(Self::Type, vec![of])
    }

    /// Creates an object type with these fields.
    pub fn record(name: &str, fields: impl IntoIterator<Item = (String, Self)>) -> Self {
        Self::Schema(Arc::new(Schema::record(name, fields)))
    }

    /// Returns the type of a structural schema (`openAPIV3Schema`) node, or `None` if it is not accessible
    /// from CEL. A resource root always declares `apiVersion`, `kind`, `metadata.name` and
    /// `metadata.generateName`.
    pub fn of_schema(schema: &Json, is_resource: bool) -> Option<Self> {
        let schema = Schema::structural(schema, is_resource);
        schema.is_visible().then(|| Self::Schema(Arc::new(schema)))
    }

    /// The type of a built-in kind.
    pub fn of_kind(kind: &GroupVersionKind) -> Option<Self> {
        Schema::builtin(kind).map(Self::Schema)
    }

    /// Returns the type without schema size limits, for the type checker.
    pub(crate) fn checked(&self) -> Self {
        match self {
            Self::Schema(schema) => schema.checked_type(),
            other if other.parameters().is_empty() => other.clone(),
            other => other.with_parameters(other.parameters().iter().map(Self::checked).collect()),
        }
    }

    /// Returns the type parameters.
    pub(crate) fn parameters(&self) -> &[Self] {
        match self {
            Self::List(parameters)
            | Self::Map(parameters)
            | Self::Optional(parameters)
            | Self::Type(parameters) => parameters,
            _ => &[],
        }
    }

    /// Returns this type with different type parameters.
    pub(crate) fn with_parameters(&self, parameters: Vec<Self>) -> Self {
        match self {
            Self::List(_) => compound(Self::List, parameters),
            Self::Map(_) => compound(Self::Map, parameters),
            Self::Optional(_) => compound(Self::Optional, parameters),
            Self::Type(_) => compound(Self::Type, parameters),
            other => other.clone(),
        }
    }

    fn weight(&self) -> u32 {
        match self {
            Self::List(p) | Self::Map(p) | Self::Optional(p) | Self::Type(p) => p.0.0,
            _ => 1,
        }
    }
}

fn compound(kind: fn(Parameters) -> Type, parameters: Vec<Type>) -> Type {
    let weight = parameters.iter().map(Type::weight).sum::<u32>() + 1;
    if weight > TYPE_WEIGHT_MAX {
        return Type::Dyn;
    }
    kind(Parameters(Arc::new((weight, parameters))))
}

impl fmt::Display for Type {
    /// Formats the type as it appears in error messages.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match self {
            Self::Dyn => "dyn",
            Self::Null => "null",
            Self::Bool => "bool",
            Self::Int => "int",
            Self::Uint => "uint",
            Self::Double => "double",
            Self::String => "string",
            Self::Bytes => "bytes",
            Self::Timestamp => "timestamp",
            Self::Duration => "duration",
            Self::List(_) => "list",
            Self::Map(_) => "map",
            Self::Optional(_) => "optional_type",
            Self::Type(_) => "type",
            Self::Object(object) => &object.name,
            Self::Named(name) => name,
            Self::Error => "!error!",
            Self::Variable(number) => return write!(f, "_var{number}"),
            Self::Schema(schema) => return schema.checked_type().fmt(f),
        };
        f.write_str(name)?;
        let [first, rest @ ..] = self.parameters() else { return Ok(()) };
        write!(f, "({first}")?;
        rest.iter().try_for_each(|parameter| write!(f, ", {parameter}"))?;
        f.write_str(")")
    }
}
