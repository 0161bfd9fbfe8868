//! Role-based access control: roles, bindings and their evaluation, without I/O.
//!
//! Semantics are those of k8s.io/kubernetes plugin/pkg/auth/authorizer/rbac.

use std::collections::{HashMap, HashSet};

use api::selector::LabelSelector;
use registry::Caller;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use super::Decision;
use crate::request::Attributes;

/// One rule of a role.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Rule {
    /// Verbs, or `*`.
    #[serde(default, deserialize_with = "or_none")]
    pub verbs: Vec<String>,
    /// API groups, or `*`.
    #[serde(default, deserialize_with = "or_none", skip_serializing_if = "Vec::is_empty")]
    pub api_groups: Vec<String>,
    /// Resources: `pods`, `pods/log`, `*/scale`, `*`.
    #[serde(default, deserialize_with = "or_none", skip_serializing_if = "Vec::is_empty")]
    pub resources: Vec<String>,
    /// Resource names. An empty list matches all.
    #[serde(default, deserialize_with = "or_none", skip_serializing_if = "Vec::is_empty")]
    pub resource_names: Vec<String>,
    /// Non-resource paths. A trailing `*` matches any suffix.
    #[serde(
        default,
        rename = "nonResourceURLs",
        deserialize_with = "or_none",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub non_resource_urls: Vec<String>,
}

fn or_none<'de, D: Deserializer<'de>, T: Deserialize<'de>>(de: D) -> Result<Vec<T>, D::Error> {
    Ok(Option::deserialize(de)?.unwrap_or_default())
}

impl Rule {
    /// Whether the rule allows the request.
    pub fn allows(&self, what: &Attributes) -> bool {
        if what.is_resource() {
            has(&self.verbs, &what.verb)
                && has(&self.api_groups, &what.group)
                && self.covers_resource(what)
                && (self.resource_names.is_empty() || self.resource_names.contains(&what.name))
        } else {
            has(&self.verbs, &what.verb)
                && self.non_resource_urls.iter().any(|url| url_matches(url, &what.path))
        }
    }

    fn covers_resource(&self, what: &Attributes) -> bool {
        let wanted = what.qualified_resource();
        self.resources.iter().any(|rule| {
            rule == "*"
                || *rule == wanted
                || !what.subresource.is_empty()
                    && rule.strip_prefix("*/").is_some_and(|sub| sub == what.subresource)
        })
    }
}

pub(super) fn has(list: &[String], wanted: &str) -> bool {
    list.iter().any(|item| item == "*" || item == wanted)
}

pub(super) fn url_matches(rule: &str, path: &str) -> bool {
    rule == path || rule.ends_with('*') && path.starts_with(rule.trim_end_matches('*'))
}

/// The object metadata that RBAC uses.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Metadata {
    /// The object's name.
    #[serde(default)]
    pub name: String,
    /// The namespace, or empty for cluster-scoped objects.
    #[serde(default)]
    pub namespace: String,
    /// The labels, used for role aggregation.
    #[serde(default, deserialize_with = "or_default_map")]
    pub labels: HashMap<String, String>,
}

fn or_default_map<'de, D: Deserializer<'de>>(de: D) -> Result<HashMap<String, String>, D::Error> {
    Ok(Option::deserialize(de)?.unwrap_or_default())
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct AggregationRule {
    #[serde(default, deserialize_with = "selectors")]
    cluster_role_selectors: Vec<LabelSelector>,
}

/// Deserializes aggregation selectors, skipping invalid ones.
fn selectors<'de, D: Deserializer<'de>>(de: D) -> Result<Vec<LabelSelector>, D::Error> {
    let selectors: Option<Vec<Value>> = Option::deserialize(de)?;
    Ok(selectors.iter().flatten().filter_map(|selector| LabelSelector::from_object(selector).ok()).collect())
}

/// A Role or ClusterRole.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Role {
    /// The role's metadata.
    #[serde(default)]
    pub metadata: Metadata,
    /// The role's own rules.
    #[serde(default, deserialize_with = "or_none")]
    pub rules: Vec<Rule>,
    #[serde(default)]
    aggregation_rule: Option<AggregationRule>,
}

/// The role that a binding references.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Deserialize)]
#[serde(default)]
pub struct RoleRef {
    /// `Role` or `ClusterRole`.
    pub kind: String,
    /// The name of the role.
    pub name: String,
}

/// A user, group or service account that a binding applies to.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Subject {
    /// `User`, `Group` or `ServiceAccount`.
    pub kind: String,
    /// The subject's name.
    pub name: String,
    /// The subject's namespace, if it is a service account.
    pub namespace: String,
}

impl Subject {
    fn is(&self, requester: &Caller, binding_namespace: &str) -> bool {
        match self.kind.as_str() {
            "User" => self.name == requester.user,
            "Group" => requester.groups.contains(&self.name),
            "ServiceAccount" => {
                let namespace = if self.namespace.is_empty() { binding_namespace } else { &self.namespace };
                api::identity::service_account_of(&requester.user) == Some((namespace, self.name.as_str()))
            }
            _ => false,
        }
    }
}

/// A RoleBinding or ClusterRoleBinding.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Binding {
    /// The binding's metadata.
    #[serde(default)]
    pub metadata: Metadata,
    /// The subjects that receive the role.
    #[serde(default, deserialize_with = "or_none")]
    pub subjects: Vec<Subject>,
    /// The granted role.
    #[serde(default)]
    pub role_ref: RoleRef,
}

/// All roles and bindings.
#[derive(Debug, Default)]
pub struct Policy {
    cluster_roles: HashMap<String, Role>,
    roles: HashMap<(String, String), Role>,
    cluster_bindings: HashMap<String, Binding>,
    bindings: HashMap<String, HashMap<String, Binding>>,
}

impl Policy {
    /// Inserts or replaces a Role or ClusterRole.
    pub fn put_role(&mut self, role: Role) {
        let (namespace, name) = (role.metadata.namespace.clone(), role.metadata.name.clone());
        if namespace.is_empty() {
            self.cluster_roles.insert(name, role);
        } else {
            self.roles.insert((namespace, name), role);
        }
    }

    /// Removes a Role, or a ClusterRole if `namespace` is empty.
    pub fn remove_role(&mut self, namespace: &str, name: &str) {
        if namespace.is_empty() {
            self.cluster_roles.remove(name);
        } else {
            self.roles.remove(&(namespace.to_owned(), name.to_owned()));
        }
    }

    /// Inserts or replaces a RoleBinding or ClusterRoleBinding.
    pub fn put_binding(&mut self, binding: Binding) {
        let (namespace, name) = (binding.metadata.namespace.clone(), binding.metadata.name.clone());
        if namespace.is_empty() {
            self.cluster_bindings.insert(name, binding);
        } else {
            self.bindings.entry(namespace).or_default().insert(name, binding);
        }
    }

    /// Removes a RoleBinding, or a ClusterRoleBinding if `namespace` is empty.
    pub fn remove_binding(&mut self, namespace: &str, name: &str) {
        if namespace.is_empty() {
            self.cluster_bindings.remove(name);
        } else if let Some(of_namespace) = self.bindings.get_mut(namespace) {
            of_namespace.remove(name);
            if of_namespace.is_empty() {
                self.bindings.remove(namespace);
            }
        }
    }

    /// Removes all Roles if `namespaced`, otherwise all ClusterRoles.
    pub fn clear_roles(&mut self, namespaced: bool) {
        if namespaced { self.roles.clear() } else { self.cluster_roles.clear() }
    }

    /// Removes all RoleBindings if `namespaced`, otherwise all ClusterRoleBindings.
    pub fn clear_bindings(&mut self, namespaced: bool) {
        if namespaced { self.bindings.clear() } else { self.cluster_bindings.clear() }
    }

    /// Allows the request if any rule bound to the user matches. Otherwise returns no opinion.
    pub fn authorize(&self, requester: &Caller, what: &Attributes) -> Decision {
        let mut has_missing = false;
        for (binding, namespace) in self.bindings_of(requester, &what.namespace) {
            match self.resolve(&binding.role_ref, namespace) {
                Some(role) if self.rules_of(role).any(|rule| rule.allows(what)) => {
                    return Decision::Allow(allowed_by(binding, requester));
                }
                Some(_) => {}
                None => has_missing = true,
            }
        }
        let missing = has_missing.then(|| self.missing_roles(requester, &what.namespace)).flatten();
        Decision::NoOpinion(missing.map(|missing| format!("RBAC: {missing}")).unwrap_or_default())
    }

    /// Returns an error message if roles that are bound to the user do not exist.
    pub fn missing_roles(&self, requester: &Caller, namespace: &str) -> Option<String> {
        let missing: Vec<String> = self
            .bindings_of(requester, namespace)
            .filter(|(binding, of)| self.resolve(&binding.role_ref, of).is_none())
            .map(|(binding, _)| missing_role(&binding.role_ref))
            .collect();
        match missing.as_slice() {
            [] => None,
            [one] => Some(one.clone()),
            many => Some(format!("[{}]", many.join(", "))),
        }
    }

    /// Returns the user's cluster-wide rules, plus those in `namespace` if it is not empty.
    pub fn rules_for(&self, requester: &Caller, namespace: &str) -> Vec<Rule> {
        let mut out = Vec::new();
        for (binding, of) in self.bindings_of(requester, namespace) {
            if let Some(role) = self.resolve(&binding.role_ref, of) {
                out.extend(self.rules_of(role).cloned());
            }
        }
        out
    }

    /// Returns the rules of the role that `reference` resolves to in `namespace`, if it exists.
    pub fn resolve_role_rules(&self, reference: &RoleRef, namespace: &str) -> Option<Vec<Rule>> {
        Some(self.rules_of(self.resolve(reference, namespace)?).cloned().collect())
    }

    /// Returns one of the user's bindings per role, because many small bindings can reference one large role.
    fn bindings_of<'a>(
        &'a self,
        requester: &'a Caller,
        namespace: &'a str,
    ) -> impl Iterator<Item = (&'a Binding, &'a str)> {
        let is_for = |binding: &&Binding| {
            binding.subjects.iter().any(|s| s.is(requester, &binding.metadata.namespace))
        };
        let cluster = self.cluster_bindings.values().filter(is_for).map(|b| (b, ""));
        let here = self.bindings.get(namespace).into_iter().flat_map(HashMap::values);
        let mut seen = HashSet::new();
        cluster
            .chain(here.filter(is_for).map(move |b| (b, namespace)))
            .filter(move |&(b, _)| seen.insert(&b.role_ref))
    }

    fn resolve(&self, reference: &RoleRef, namespace: &str) -> Option<&Role> {
        match reference.kind.as_str() {
            "ClusterRole" => self.cluster_roles.get(&reference.name),
            "Role" => self.roles.get(&(namespace.to_owned(), reference.name.clone())),
            _ => None,
        }
    }

    /// Returns the rules that `role` would have if stored now, including aggregated ones.
    pub fn rules_with(&self, role: &Role) -> Vec<Rule> {
        self.rules_of(role).cloned().collect()
    }

    fn rules_of<'a>(&'a self, role: &'a Role) -> impl Iterator<Item = &'a Rule> {
        role.rules.iter().chain(self.collected_by(role))
    }

    /// Returns the rules of the ClusterRoles that `role` aggregates, transitively (`admin` aggregates
    /// `edit`).
    fn collected_by<'a>(&'a self, role: &'a Role) -> Vec<&'a Rule> {
        let mut seen = vec![role.metadata.name.as_str()];
        let mut open = vec![role];
        let mut rules = Vec::new();
        while let Some(collector) = open.pop() {
            for selector in collector.aggregation_rule.iter().flat_map(|rule| &rule.cluster_role_selectors) {
                for candidate in self.cluster_roles.values() {
                    let labels = &candidate.metadata.labels;
                    let selected = selector.matches_with(|key| labels.get(key).map(String::as_str));
                    if selected && !seen.contains(&candidate.metadata.name.as_str()) {
                        seen.push(&candidate.metadata.name);
                        rules.extend(&candidate.rules);
                        open.push(candidate);
                    }
                }
            }
        }
        rules
    }
}

fn missing_role(reference: &RoleRef) -> String {
    let resource = if reference.kind == "Role" { "role" } else { "clusterrole" };
    format!("{resource}.rbac.authorization.k8s.io {:?} not found", reference.name)
}

fn allowed_by(binding: &Binding, requester: &Caller) -> String {
    let Metadata { name, namespace, .. } = &binding.metadata;
    let subject = binding.subjects.iter().find(|subject| subject.is(requester, namespace));
    let subject = subject.map(|subject| match (subject.kind.as_str(), subject.namespace.as_str()) {
        ("ServiceAccount", "") => format!("ServiceAccount \"{}/{namespace}\"", subject.name),
        ("ServiceAccount", own) => format!("ServiceAccount \"{}/{own}\"", subject.name),
        (kind, _) => format!("{kind} {:?}", subject.name),
    });
    let RoleRef { kind, name: role } = &binding.role_ref;
    let role = format!("{kind} {role:?} to {}", subject.unwrap_or_default());
    if namespace.is_empty() {
        format!("RBAC: allowed by ClusterRoleBinding {name:?} of {role}")
    } else {
        format!("RBAC: allowed by RoleBinding \"{name}/{namespace}\" of {role}")
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn rule(value: Value) -> Rule {
        serde_json::from_value(value).unwrap()
    }

    fn what(text: &str) -> Attributes {
        let words: Vec<&str> = text.split_whitespace().collect();
        if words[1].starts_with('/') {
            return Attributes { verb: words[0].into(), path: words[1].into(), ..Attributes::default() };
        }
        let (resource, group) = words[1].split_once('.').unwrap_or((words[1], ""));
        let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
        let (namespace, name) = words.get(2).copied().unwrap_or("/").split_once('/').unwrap();
        Attributes {
            verb: words[0].into(),
            group: group.into(),
            resource: resource.into(),
            subresource: subresource.into(),
            namespace: namespace.into(),
            name: name.into(),
            ..Attributes::default()
        }
    }

    #[test]
    fn a_role_that_is_bound_repeatedly_is_visited_once() {
        let mut policy = Policy::default();
        for (kind, namespace) in [("Role", "n"), ("ClusterRole", "")] {
            let role =
                json!({"metadata": {"name": "r", "namespace": namespace}, "rules": [{"verbs": ["get"]}]});
            policy.put_role(serde_json::from_value(role).unwrap());
            for n in 0..3 {
                let binding = json!({"metadata": {"name": format!("{kind}{n}"), "namespace": "n"},
                    "roleRef": {"kind": kind, "name": "r"}, "subjects": [{"kind": "User", "name": "u"}]});
                policy.put_binding(serde_json::from_value(binding).unwrap());
            }
        }
        assert_eq!(policy.rules_for(&Caller { user: "u".into(), ..Caller::default() }, "n").len(), 2);
        policy.remove_role("n", "r");
        let why = policy.authorize(&Caller::new("u", &[]), &what("get pods n/")).refusal();
        assert_eq!(why.as_deref(), Some(r#"RBAC: role.rbac.authorization.k8s.io "r" not found"#));
    }

    #[test]
    fn rules_match_as_upstream_defines() {
        let table = [
            (json!({"verbs": ["get"], "apiGroups": [""], "resources": ["pods"]}), "get pods a/x", true),
            (json!({"verbs": ["get"], "apiGroups": [""], "resources": ["pods"]}), "list pods a/", false),
            (json!({"verbs": ["get"], "apiGroups": [""], "resources": ["pods"]}), "get pods/log a/x", false),
            (json!({"verbs": ["*"], "apiGroups": [""], "resources": ["pods/*"]}), "get pods/log a/x", false),
            (json!({"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"]}), "get pods/log a/x", true),
            (
                json!({"verbs": ["update"], "apiGroups": ["*"], "resources": ["*/scale"]}),
                "update deployments/scale.apps a/x",
                true,
            ),
            (
                json!({"verbs": ["update"], "apiGroups": ["*"], "resources": ["*/scale"]}),
                "update deployments.apps a/x",
                false,
            ),
            (
                json!({"verbs": ["get"], "apiGroups": [""], "resources": ["pods"]}),
                "get pods.metrics a/x",
                false,
            ),
            (
                json!({"verbs": ["get"], "apiGroups": [""], "resources": ["pods"], "resourceNames": ["x"]}),
                "get pods a/x",
                true,
            ),
            (
                json!({"verbs": ["list"], "apiGroups": [""], "resources": ["pods"], "resourceNames": ["x"]}),
                "list pods a/",
                false,
            ),
            (json!({"verbs": ["get"], "nonResourceURLs": ["/healthz*"]}), "get /healthz/ping", true),
            (json!({"verbs": ["get"], "nonResourceURLs": ["/logs/**"]}), "get /logs/a", true),
            (json!({"verbs": ["get"], "nonResourceURLs": ["/api/*"]}), "get /api", false),
            (json!({"verbs": ["get"], "nonResourceURLs": ["*"]}), "post /x", false),
            (json!({"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"]}), "get /x", false),
        ];
        for (given, requested, expect) in table {
            assert_eq!(rule(given.clone()).allows(&what(requested)), expect, "{given} {requested}");
        }
    }

    fn policy() -> Policy {
        let mut policy = Policy::default();
        for role in [
            json!({"metadata": {"name": "reader"}, "rules": [{"verbs": ["get", "list"], "apiGroups": [""], "resources": ["pods"]}]}),
            json!({"metadata": {"name": "part", "labels": {"to": "sum"}}, "rules": [{"verbs": ["get"], "apiGroups": ["x"], "resources": ["y"]}]}),
            json!({"metadata": {"name": "sum"}, "rules": null, "aggregationRule": {"clusterRoleSelectors": [{"matchLabels": {"to": "sum"}}]}}),
            json!({"metadata": {"name": "writer", "namespace": "a"}, "rules": [{"verbs": ["create"], "apiGroups": [""], "resources": ["pods"]}]}),
        ] {
            policy.put_role(serde_json::from_value(role).unwrap());
        }
        for binding in [
            json!({"metadata": {"name": "all"}, "subjects": [{"kind": "Group", "name": "dev"}], "roleRef": {"kind": "ClusterRole", "name": "reader"}}),
            json!({"metadata": {"name": "sum"}, "subjects": [{"kind": "User", "name": "sue"}], "roleRef": {"kind": "ClusterRole", "name": "sum"}}),
            json!({"metadata": {"name": "w", "namespace": "a"}, "subjects": [{"kind": "ServiceAccount", "name": "bot"}], "roleRef": {"kind": "Role", "name": "writer"}}),
            json!({"metadata": {"name": "r", "namespace": "a"}, "subjects": [{"kind": "User", "name": "ann"}], "roleRef": {"kind": "ClusterRole", "name": "reader"}}),
            json!({"metadata": {"name": "gone", "namespace": "a"}, "subjects": [{"kind": "User", "name": "ann"}], "roleRef": {"kind": "Role", "name": "lost"}}),
        ] {
            policy.put_binding(serde_json::from_value(binding).unwrap());
        }
        policy
    }

    #[test]
    fn bindings_reach_their_subjects_in_their_scope() {
        let table = [
            (Caller::new("dan", &["dev"]), "list pods b/", true),
            (Caller::new("dan", &["dev"]), "list pods", true),
            (Caller::new("dan", &["dev"]), "create pods b/", false),
            (Caller::new("ann", &[]), "list pods a/", true),
            (Caller::new("ann", &[]), "list pods b/", false),
            (Caller::new("ann", &[]), "list pods", false),
            (Caller::new("sue", &[]), "get y.x", true),
            (Caller::new("system:serviceaccount:a:bot", &[]), "create pods a/", true),
            (Caller::new("system:serviceaccount:b:bot", &[]), "create pods a/", false),
        ];
        for (requester, requested, expect) in table {
            assert_eq!(
                policy().authorize(&requester, &what(requested)).is_allowed(),
                expect,
                "{} {requested}",
                requester.user
            );
        }
    }

    #[test]
    fn the_reason_names_the_subject_of_the_binding() {
        let bot = Caller::new("system:serviceaccount:a:bot", &[]);
        let why = r#"RBAC: allowed by RoleBinding "w/a" of Role "writer" to ServiceAccount "bot/a""#;
        assert_eq!(policy().authorize(&bot, &what("create pods a/")), Decision::Allow(why.into()));
    }

    #[test]
    fn a_missing_role_is_named_in_the_refusal() {
        let why = policy().authorize(&Caller::new("ann", &[]), &what("create pods a/")).refusal();
        assert_eq!(why.as_deref(), Some(r#"RBAC: role.rbac.authorization.k8s.io "lost" not found"#));
    }

    #[test]
    fn aggregation_requires_the_whole_selector_to_match() {
        let mut policy = Policy::default();
        let part = |name: &str, labels: Value| json!({"metadata": {"name": name, "labels": labels}, "rules": [{"verbs": [name], "apiGroups": [""], "resources": ["pods"]}]});
        let selector = json!({"matchLabels": {"team": "a"}, "matchExpressions": [{"key": "danger", "operator": "DoesNotExist"}]});
        for role in [part("calm", json!({"team": "a"})), part("wild", json!({"team": "a", "danger": "yes"}))]
        {
            policy.put_role(serde_json::from_value(role).unwrap());
        }
        let collects = |selectors: Value| -> Vec<String> {
            let role =
                json!({"metadata": {"name": "new"}, "aggregationRule": {"clusterRoleSelectors": selectors}});
            let rules = policy.rules_with(&serde_json::from_value(role).unwrap());
            rules.into_iter().flat_map(|rule| rule.verbs).collect()
        };
        assert_eq!(collects(json!([selector])), ["calm"]);
        assert_eq!(
            collects(json!([{"matchExpressions": [{"key": "x", "operator": "Wrong"}]}])),
            Vec::<String>::new()
        );
        assert_eq!(collects(json!(null)), Vec::<String>::new());
    }
}
