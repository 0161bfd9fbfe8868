//! API discovery: which resources a cluster serves, and which API groups could not be discovered.
//!
//! ```
//! use kontiki_api::{GroupVersionResource, discovery::{ApiResource, Discovery}};
//!
//! let boats = GroupVersionResource::new("example.com", "v1", "boats");
//! let discovery = Discovery::new(vec![ApiResource::new(boats, "Boat", true, &["get", "list"])], Vec::new());
//! assert!(discovery.find_kind("example.com", "Boat").is_some_and(|boats| boats.supports("list")));
//! ```

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash as _, Hasher as _},
};

use crate::GroupVersionResource;

/// The result of [`Objects::discover`](crate::objects::Objects::discover).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Discovery {
    /// An opaque tag, like an ETag, that changes whenever the other fields change.
    pub tag: String,
    /// Every served version of every resource. A group's preferred version comes first.
    pub resources: Vec<ApiResource>,
    /// Registered group versions for which discovery failed. Their objects may still exist.
    pub failed: Vec<FailedGroup>,
}

/// An API resource at a specific version.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct ApiResource {
    /// Group, version and plural name.
    pub resource: GroupVersionResource,
    /// The object kind, such as `Pod`.
    pub kind: String,
    /// Whether the resource is namespaced.
    pub namespaced: bool,
    /// Supported verbs, such as `get`, `watch` and `deletecollection`.
    pub verbs: Vec<String>,
    /// Subresources, such as `status` and `scale`.
    pub subresources: Vec<String>,
    /// Whether this is the storage version of a custom resource, which is read without a conversion webhook.
    pub storage_version: bool,
    /// Whether the resource is defined by a CustomResourceDefinition.
    pub custom: bool,
    /// Whether the resource is served by an aggregated API server.
    pub aggregated: bool,
}

/// A group version whose aggregated API server does not respond.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct FailedGroup {
    /// The API group.
    pub group: String,
    /// The version within the group.
    pub version: String,
    /// Why discovery failed.
    pub message: String,
}

impl Discovery {
    /// Creates a discovery result and computes its tag.
    pub fn new(resources: Vec<ApiResource>, failed: Vec<FailedGroup>) -> Self {
        let mut hasher = DefaultHasher::new();
        (&resources, &failed).hash(&mut hasher);
        Self { tag: format!("{:016x}", hasher.finish()), resources, failed }
    }

    /// Returns one version of each resource: the storage version if it is known and served, otherwise the
    /// most preferred version.
    pub fn preferred(&self) -> impl Iterator<Item = &ApiResource> {
        let mut chosen: Vec<&ApiResource> = Vec::new();
        let mut places = BTreeMap::new();
        for one in &self.resources {
            let place = *places.entry((&one.resource.group, &one.resource.resource)).or_insert(chosen.len());
            if place == chosen.len() {
                chosen.push(one);
            } else if one.storage_version {
                chosen[place] = one;
            }
        }
        chosen.into_iter()
    }

    /// Finds the resource for a kind, at the version chosen by [`preferred`](Self::preferred).
    pub fn find_kind(&self, group: &str, kind: &str) -> Option<&ApiResource> {
        let versions = self.resources.iter().filter(|one| one.resource.group == group && one.kind == kind);
        versions.min_by_key(|one| !one.storage_version)
    }

    /// Whether discovery failed for any version of this group.
    pub fn has_failed(&self, group: &str) -> bool {
        self.failed.iter().any(|failed| failed.group == group)
    }
}

impl ApiResource {
    /// Creates a resource that has no subresources and is served directly by the API server.
    pub fn new(resource: GroupVersionResource, kind: &str, namespaced: bool, verbs: &[&str]) -> Self {
        Self {
            resource,
            kind: kind.to_owned(),
            namespaced,
            verbs: verbs.iter().map(|verb| (*verb).to_owned()).collect(),
            subresources: Vec::new(),
            storage_version: false,
            custom: false,
            aggregated: false,
        }
    }

    /// Whether the resource serves this verb.
    pub fn supports(&self, verb: &str) -> bool {
        self.verbs.iter().any(|served| served == verb)
    }

    /// Returns the resource's `apiVersion`, such as `v1` or `apps/v1`.
    pub fn api_version(&self) -> String {
        self.resource.api_version()
    }
}

impl FailedGroup {
    /// Records a discovery failure for a group version.
    pub fn new(group: &str, version: &str, message: &str) -> Self {
        Self { group: group.to_owned(), version: version.to_owned(), message: message.to_owned() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_storage_version_wins_over_the_preferred_one_and_changes_the_tag() {
        let boats =
            |version| ApiResource::new(GroupVersionResource::new("a.b", version, "boats"), "Boat", true, &[]);
        let plain = Discovery::new(vec![boats("v2"), boats("v1")], Vec::new());
        let stored = ApiResource { storage_version: true, ..boats("v1") };
        let converted = Discovery::new(vec![boats("v2"), stored.clone()], Vec::new());
        for (discovery, expected) in [(&plain, &boats("v2")), (&converted, &stored)] {
            assert_eq!(discovery.preferred().collect::<Vec<_>>(), [expected]);
            assert_eq!(discovery.find_kind("a.b", "Boat"), Some(expected));
        }
        assert_ne!(plain.tag, converted.tag);
    }
}
