//! The FlowSchema `spec`, which matches requests and assigns each to a flow.

use registry::Caller;
use serde::Deserialize;

use crate::request::Attributes;

/// A FlowSchema's `spec`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Schema {
    pub(super) priority_level_configuration: NameReference,
    pub(super) matching_precedence: i64,
    distinguisher_method: Option<Distinguisher>,
    #[serde(default)]
    rules: Vec<Rule>,
}

/// A reference by name.
#[derive(Debug, Deserialize)]
pub(super) struct NameReference {
    pub(super) name: String,
}

#[derive(Debug, Deserialize)]
#[serde(tag = "type")]
enum Distinguisher {
    ByUser,
    ByNamespace,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Rule {
    subjects: Vec<Subject>,
    resource_rules: Vec<ResourceRule>,
    non_resource_rules: Vec<PathRule>,
}

#[derive(Debug, Deserialize)]
#[serde(tag = "kind", rename_all_fields = "camelCase")]
enum Subject {
    User { user: NameReference },
    Group { group: NameReference },
    ServiceAccount { service_account: Account },
}

#[derive(Debug, Deserialize)]
struct Account {
    namespace: String,
    name: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ResourceRule {
    verbs: Vec<String>,
    api_groups: Vec<String>,
    resources: Vec<String>,
    cluster_scope: bool,
    namespaces: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct PathRule {
    verbs: Vec<String>,
    #[serde(rename = "nonResourceURLs")]
    paths: Vec<String>,
}

impl Schema {
    /// Whether any rule matches both the caller and the request.
    pub(super) fn matches(&self, requester: &Caller, what: &Attributes) -> bool {
        self.rules.iter().any(|rule| {
            rule.subjects.iter().any(|subject| subject.matches(requester))
                && match what.is_resource() {
                    true => rule.resource_rules.iter().any(|rule| rule.matches(what)),
                    false => rule.non_resource_rules.iter().any(|rule| rule.matches(what)),
                }
        })
    }

    /// Returns the flow distinguisher of a request.
    pub(super) fn distinguisher<'a>(&self, requester: &'a Caller, what: &'a Attributes) -> &'a str {
        match self.distinguisher_method {
            // Distinguish flows by tenant, so that the service accounts of a tenant's namespace share one
            // flow. Kubernetes uses the user name, which gives a tenant an additional flow for each service
            // account that it creates.
            Some(Distinguisher::ByUser) => api::identity::tenant_of(&requester.user),
            Some(Distinguisher::ByNamespace) => &what.namespace,
            None => "",
        }
    }
}

fn is(pattern: &str, word: &str) -> bool {
    pattern == "*" || pattern == word
}

fn has(patterns: &[String], word: &str) -> bool {
    patterns.iter().any(|pattern| is(pattern, word))
}

impl Subject {
    fn matches(&self, requester: &Caller) -> bool {
        match self {
            Self::User { user } => is(&user.name, &requester.user),
            Self::Group { group } => group.name == "*" || requester.groups.contains(&group.name),
            Self::ServiceAccount { service_account: wanted } => {
                api::identity::service_account_of(&requester.user)
                    .is_some_and(|(namespace, name)| namespace == wanted.namespace && is(&wanted.name, name))
            }
        }
    }
}

impl ResourceRule {
    fn matches(&self, what: &Attributes) -> bool {
        let is_resource = |pattern: &String| {
            let (resource, subresource) = pattern.split_once('/').unwrap_or((pattern, ""));
            pattern == "*" || (resource == what.resource && subresource == what.subresource)
        };
        has(&self.verbs, &what.verb)
            && has(&self.api_groups, &what.group)
            && self.resources.iter().any(is_resource)
            && if what.namespace.is_empty() {
                self.cluster_scope
            } else {
                has(&self.namespaces, &what.namespace)
            }
    }
}

impl PathRule {
    /// Whether the rule matches. A path pattern also matches all its subpaths, with or without a trailing
    /// `/*`.
    fn matches(&self, what: &Attributes) -> bool {
        let is_below = |pattern: &str| {
            let parent = pattern.trim_end_matches('*').trim_end_matches('/');
            what.path.strip_prefix(parent).is_some_and(|rest| rest.starts_with('/'))
        };
        has(&self.verbs, &what.verb) && self.paths.iter().any(|path| is(path, &what.path) || is_below(path))
    }
}
