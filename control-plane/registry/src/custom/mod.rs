//! Custom resources: a CustomResourceDefinition becomes rows of the catalog, which the same verbs serve as built-in ones.
//!
//! ```text
//!  watch of definitions --> names: which are free? --> rows --> catalog --> verbs, discovery, OpenAPI, tables
//!            ^                      |                                          |
//!            '------ status <-------'        deletion: cleanup deletes every object first
//! ```
//!
//! Every API server follows the definitions by itself, without a controller: a cluster of API servers alone serves custom resources, as tests of
//! operators expect. What they write to the status of a definition is the same, and whoever comes second changes nothing.

mod cleanup;
mod embedded;
mod follow;
mod names;
mod resource;
mod rows;

use std::sync::Arc;

pub(crate) use follow::{current, follow, settled};

/// The rows that a stored definition says it is served by.
pub(crate) fn established_rows(
    definition: &serde_json::Value,
    revision: i64,
    converter: crate::Converter,
) -> Vec<Arc<crate::Resource>> {
    if names::is_true(definition, "Established") {
        rows::rows(definition, revision, converter)
    } else {
        Vec::new()
    }
}
