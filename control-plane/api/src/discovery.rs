//! Discovery: which resources a cluster serves, and which API groups could not be discovered.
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

/// The answer of [`Objects::discover`](crate::objects::Objects::discover).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Discovery {
    /// Opaque, like an ETag: it changes whenever the rest does.
    pub tag: String,
    /// Every served version of every resource. A group's preferred version comes first.
    pub resources: Vec<ApiResource>,
    /// Registered group versions whose resources are unknown. Their objects may well exist.
    pub failed: Vec<FailedGroup>,
}

/// One resource in one version.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct ApiResource {
    /// Group, version and plural name.
    pub resource: GroupVersionResource,
    /// The kind of its objects.
    pub kind: String,
    /// Whether its objects live in namespaces.
    pub namespaced: bool,
    /// Such as `get`, `watch` and `deletecollection`.
    pub verbs: Vec<String>,
    /// Such as `status` and `scale`.
    pub subresources: Vec<String>,
    /// Whether this is the storage version of a custom resource, which is read without a conversion webhook.
    pub storage_version: bool,
    /// Whether a CustomResourceDefinition defines it.
    pub custom: bool,
    /// Whether an aggregated API server serves it.
    pub aggregated: bool,
}

/// A group version whose aggregated API server does not answer.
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
    /// Computes the tag from the contents.
    pub fn new(resources: Vec<ApiResource>, failed: Vec<FailedGroup>) -> Self {
        let mut hasher = DefaultHasher::new();
        (&resources, &failed).hash(&mut hasher);
        Self { tag: format!("{:016x}", hasher.finish()), resources, failed }
    }

    /// Each resource once: in its storage version if that is known and served, else in its most preferred one.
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

    /// The resource of a kind, in the version that [`preferred`](Self::preferred) chooses.
    pub fn find_kind(&self, group: &str, kind: &str) -> Option<&ApiResource> {
        let versions = self.resources.iter().filter(|one| one.resource.group == group && one.kind == kind);
        versions.min_by_key(|one| !one.storage_version)
    }

    /// Whether any version of this group could not be discovered.
    pub fn has_failed(&self, group: &str) -> bool {
        self.failed.iter().any(|failed| failed.group == group)
    }
}

impl ApiResource {
    /// A resource without subresources that the API server serves itself.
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

    /// The `apiVersion` of its objects, such as `v1` or `apps/v1`.
    pub fn api_version(&self) -> String {
        self.resource.api_version()
    }
}

impl FailedGroup {
    /// Names a group version and the reason.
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
