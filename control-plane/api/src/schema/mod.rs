//! The schema table, which describes the structure of every kind as data.
//!
//! One [`Table`] describes all built-in kinds, and each custom resource has a small table of its own.
//! Decoding, defaulting, patching, server-side apply and OpenAPI are implemented once on top of it. This
//! module must not depend on verbs, storage or the semantics of any kind.
//!
//! ```text
//! bytes --parse_json--> Value --check--> Value without nulls --apply_defaults--> Value --Validator--> causes
//!                         duplicates        unknown fields, type errors             (custom resources)
//! ```

mod bounds;
mod builder;
mod check;
pub(crate) mod custom;
mod defaults;
mod limits;
mod load;
mod parse;
mod path;
pub(crate) mod scalar;
mod shape;
mod strict;
mod table;
mod union;
mod values;

pub(crate) use bounds::count_objects;
pub(crate) use check::is_omitted;
pub use check::{
    TypeError, Unknown, cannot_be_handled, check, check_applied, check_custom_bounds, prune_stored,
    strict_error,
};
pub use custom::SchemaError;
pub use defaults::apply_defaults;
pub(crate) use defaults::is_always_serialized;
pub use limits::{CAUSES_MAX, REPORTED_FIELDS_MAX};
pub(crate) use limits::{DOCUMENT_OBJECTS_MAX, OBJECT_DEPTH_MAX};
pub use parse::{Decoded, ParseError, Tree, parse_json};
pub use path::reported_key;
pub use shape::{DefaultRule, Field, Format, GoField, ListKind, NullElement, PatchStrategy, Shape, Type};
pub use strict::strict_errors;
pub use table::{Doc, Table, TypeId};
pub(crate) use union::{JSON_SCHEMA, Union};
pub use values::{Validator, blocks_rules, is_known_format};

#[cfg(test)]
mod tests;
