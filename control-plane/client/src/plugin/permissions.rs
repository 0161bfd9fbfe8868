//! The RBAC rules that a plugin declares.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::typed::{Object, resource_of};

/// A plugin's RBAC rules, either cluster-wide or per namespace.
///
/// ```
/// use k8s_openapi::api::core::v1::{Pod, Secret};
/// use kontiki_client::Permissions;
///
/// let permissions = Permissions::new()
///     .read::<Pod>()
///     .allow(&["create"], "", &["pods/eviction"])
///     .in_namespace("backup", Permissions::new().read::<Secret>());
/// assert!(permissions.allows("get", "", "secrets", "backup", "key"));
/// assert!(!permissions.allows("get", "", "secrets", "default", "key"));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct Permissions {
    /// Rules by namespace. The empty key holds the cluster-wide rules.
    pub(super) rules: BTreeMap<String, Vec<Rule>>,
}

/// An RBAC rule, as serialized in roles and rules reviews.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Rule {
    verbs: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    api_groups: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    resources: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    resource_names: Vec<String>,
    #[serde(rename = "nonResourceURLs", skip_serializing_if = "Vec::is_empty")]
    paths: Vec<String>,
}

impl Permissions {
    /// Creates an empty rule set.
    pub fn new() -> Self {
        Self::default()
    }

    /// Allows getting, listing and watching objects of type `K`.
    pub fn read<K: Object>(self) -> Self {
        let of = resource_of::<K>();
        self.allow(&["get", "list", "watch"], &of.group, &[&of.resource])
    }

    /// Allows creating, updating, patching and deleting objects of type `K`.
    pub fn write<K: Object>(self) -> Self {
        let of = resource_of::<K>();
        self.allow(&["create", "update", "patch", "delete"], &of.group, &[&of.resource])
    }

    /// Allows updating and patching the status of objects of type `K`.
    pub fn status<K: Object>(self) -> Self {
        let of = resource_of::<K>();
        self.allow(&["update", "patch"], &of.group, &[&format!("{}/status", of.resource)])
    }

    /// Allows `verbs` on `resources` in an API group. The core group is `""`, and `*` matches everything.
    pub fn allow(self, verbs: &[&str], group: &str, resources: &[&str]) -> Self {
        let (verbs, resources) = (strings(verbs), strings(resources));
        self.with("", Rule { verbs, api_groups: strings(&[group]), resources, ..Rule::default() })
    }

    /// Like [`Self::allow`], but only for the named objects. An empty `names` allows nothing.
    pub fn allow_named(self, verbs: &[&str], group: &str, resources: &[&str], names: &[&str]) -> Self {
        if names.is_empty() {
            return self;
        }
        let (verbs, resources, resource_names) = (strings(verbs), strings(resources), strings(names));
        let api_groups = strings(&[group]);
        self.with("", Rule { verbs, api_groups, resources, resource_names, paths: Vec::new() })
    }

    /// Allows `verbs` on non-resource URLs, such as `/metrics`.
    pub fn allow_paths(self, verbs: &[&str], paths: &[&str]) -> Self {
        self.with("", Rule { verbs: strings(verbs), paths: strings(paths), ..Rule::default() })
    }

    /// Adds the rules of `other`, restricted to `namespace`. The namespace is not created automatically. An
    /// empty name, such as that of an unset variable, grants nothing.
    pub fn in_namespace(self, namespace: &str, other: Self) -> Self {
        if namespace.is_empty() {
            return self;
        }
        other.iter().fold(self, |all, (place, rule)| {
            let is_confined = place.is_empty() && rule.paths.is_empty();
            all.with(if is_confined { namespace } else { place }, rule.clone())
        })
    }

    /// Adds the rules of `other`.
    pub fn and(self, other: Self) -> Self {
        other.iter().fold(self, |all, (place, rule)| all.with(place, rule.clone()))
    }

    /// Whether any rule allows the request. `resource` may include a subresource, as in `pods/status`.
    /// `namespace` and `name` are empty if the request has none.
    pub fn allows(&self, verb: &str, group: &str, resource: &str, namespace: &str, name: &str) -> bool {
        let of_any = resource.split_once('/').map(|(_, subresource)| format!("*/{subresource}"));
        self.iter().any(|(place, rule)| {
            (place.is_empty() || place == namespace)
                && has(&rule.verbs, verb)
                && has(&rule.api_groups, group)
                && (has(&rule.resources, resource)
                    || of_any.as_ref().is_some_and(|any| rule.resources.contains(any)))
                && (rule.resource_names.is_empty() || rule.resource_names.iter().any(|own| own == name))
        })
    }

    /// Returns only the `list` and `watch` rules, which informers need.
    pub(super) fn for_informers(&self) -> Self {
        self.iter().fold(Self::new(), |all, (place, rule)| {
            let verbs = ["list", "watch"].into_iter().filter(|verb| has(&rule.verbs, verb));
            let verbs = verbs.map(str::to_owned).collect();
            all.with(place, Rule { verbs, paths: Vec::new(), ..rule.clone() })
        })
    }

    pub(super) fn with_events(self) -> Self {
        let verbs = ["create", "update", "patch"];
        self.allow(&verbs, "", &["events"]).allow(&verbs, "events.k8s.io", &["events"])
    }

    /// Adds access to an election Lease. RBAC cannot restrict `create` by name.
    pub(super) fn with_lease(self, namespace: &str, name: &str) -> Self {
        let (group, leases) = ("coordination.k8s.io", ["leases"]);
        let lease = Self::new().allow(&["create"], group, &leases);
        self.in_namespace(namespace, lease.allow_named(&["get", "update"], group, &leases, &[name]))
    }

    fn iter(&self) -> impl Iterator<Item = (&str, &Rule)> {
        self.rules.iter().flat_map(|(place, rules)| rules.iter().map(move |rule| (place.as_str(), rule)))
    }

    /// Adds a rule. Empty rules are skipped, because the API server would reject them.
    fn with(mut self, namespace: &str, rule: Rule) -> Self {
        if rule.verbs.is_empty() || (rule.resources.is_empty() && rule.paths.is_empty()) {
            return self;
        }
        let rules = self.rules.entry(namespace.to_owned()).or_default();
        if !rules.contains(&rule) {
            rules.push(rule);
        }
        self
    }
}

fn has(all: &[String], wanted: &str) -> bool {
    all.iter().any(|one| one == "*" || one == wanted)
}

fn strings(all: &[&str]) -> Vec<String> {
    all.iter().map(|one| (*one).to_owned()).collect()
}
