//! OpenAPI documents, generated from the schema table and the list of served resources.
//!
//! [`v3`] generates one document per group version. [`v2`] generates a single document, as JSON or in the
//! protobuf encoding that client-go requests ([`gnostic`]).
//!
//! kubectl depends on `x-kubernetes-group-version-kind` on operations and schemas, the `fieldValidation`
//! parameter on PATCH (for server-side validation), the strategic merge content type and patch markers (for
//! client-side apply), and descriptions (for `kubectl explain`).
//!
//! ```text
//! ResourceDoc --paths--> [Operation] --+
//! Table ------schema---> {schemas}   --+--> v3 | v2 --> JSON --gnostic--> protobuf
//! ```
//!
//! Generating an OpenAPI document takes up to tens of milliseconds, so callers should cache the result.

pub mod gnostic;
mod paths;
mod schema;
pub mod v2;
pub mod v3;
mod version_2;

#[cfg(test)]
mod tests;

use crate::GroupVersionKind;
use crate::schema::Table;

/// The Kubernetes version reported in the OpenAPI documents.
pub const LEVEL: &str = "v1.37.0";

/// One served resource.
#[derive(Clone, Debug)]
pub struct ResourceDoc<'a> {
    /// The schema table that defines the kind: the built-in table or that of a CRD.
    pub table: &'a Table,
    /// API group; empty for core.
    pub group: &'a str,
    /// Version within the group.
    pub version: &'a str,
    /// The object kind, such as `Pod`.
    pub kind: &'a str,
    /// The kind of a list of objects, such as `PodList`.
    pub list_kind: &'a str,
    /// The plural resource name used in paths.
    pub plural: &'a str,
    /// Whether the resource is namespaced.
    pub namespaced: bool,
    /// Supported verbs, such as `get`, `list`, `create` and `deletecollection`.
    pub verbs: Vec<&'a str>,
    /// The served subresources.
    pub subresources: Vec<SubresourceDoc<'a>>,
}

/// One subresource.
#[derive(Clone, Debug)]
pub struct SubresourceDoc<'a> {
    /// The subresource name, such as `status`.
    pub name: &'a str,
    /// The subresource's `apiVersion`, such as `autoscaling/v1`. Empty if it is the same as the parent's.
    pub api_version: &'a str,
    /// The subresource's kind, such as `Scale`. Empty if it is the same as the parent's.
    pub kind: &'a str,
    /// Supported verbs, such as `get`, `patch` and `update`.
    pub verbs: Vec<&'a str>,
}

impl ResourceDoc<'_> {
    fn gvk(&self) -> GroupVersionKind {
        GroupVersionKind::new(self.group, self.version, self.kind)
    }

    /// The path prefix, such as `/api/v1` or `/apis/apps/v1`.
    fn root(&self) -> String {
        format!("/{}", v3::path(self.group, self.version))
    }
}
