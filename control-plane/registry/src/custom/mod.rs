//! Custom resources. Each CustomResourceDefinition adds resources to the catalog. They are served by the same
//! request handlers as built-in resources.
//!
//! ```text
//!  watch of definitions --> names: which are free? --> rows --> catalog --> verbs, discovery, OpenAPI, tables
//!            ^                      |                                          |
//!            '------ status <-------'        deletion: cleanup deletes every object first
//! ```
//!
//! Every API server watches CRDs itself, so custom resources work without any controller, as operator tests
//! expect. All servers compute the same CRD status, so duplicate writes are no-ops.

mod cleanup;
mod follow;
mod names;
mod resource;
mod rows;

use std::sync::Arc;

pub(crate) use follow::{current, follow, settled};

/// Returns the resources that a stored CRD defines, or none if it is not established.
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
