//! The audit policy.
//!
//! An `audit.k8s.io/v1` `Policy` selects which requests are recorded, and at what level.

use serde::{Deserialize, Serialize};

use crate::{authn::Identity, request::Attributes};

const API_VERSION: &str = "audit.k8s.io/v1";
const KIND: &str = "Policy";

/// The amount of detail recorded for a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Level {
    /// Records nothing.
    #[default]
    None,
    /// Records the user, action, time and response status.
    Metadata,
    /// Records metadata and the request body.
    Request,
    /// Records metadata and the request and response bodies.
    RequestResponse,
}

/// The stage of request handling at which an event is generated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// The request was received.
    RequestReceived,
    /// The response has started. Only for long-running requests, such as watches.
    ResponseStarted,
    /// The response is complete.
    ResponseComplete,
    /// The handler panicked.
    Panic,
}

/// An ordered list of rules. The first match applies; requests that match no rule are not recorded.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Policy {
    api_version: String,
    kind: String,
    #[serde(default)]
    #[allow(dead_code, reason = "accepted in policy files, but ignored")]
    metadata: serde_json::Value,
    rules: Vec<Rule>,
    #[serde(default)]
    omit_stages: Vec<Stage>,
    #[serde(default)]
    omit_managed_fields: bool,
    /// Whether denied requests are recorded regardless of the rules. Cannot be set in a policy file.
    #[serde(skip)]
    records_refusals: bool,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Rule {
    level: Level,
    #[serde(default)]
    users: Vec<String>,
    #[serde(default)]
    user_groups: Vec<String>,
    #[serde(default)]
    verbs: Vec<String>,
    #[serde(default)]
    resources: Vec<GroupResources>,
    #[serde(default)]
    namespaces: Vec<String>,
    #[serde(default, rename = "nonResourceURLs")]
    paths: Vec<String>,
    #[serde(default)]
    omit_stages: Vec<Stage>,
    omit_managed_fields: Option<bool>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
#[derive(Default)]
struct GroupResources {
    group: String,
    resources: Vec<String>,
    resource_names: Vec<String>,
}

/// The result of evaluating the policy for a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decision {
    /// The audit level.
    pub level: Level,
    /// Whether objects are recorded without their managed fields.
    pub omit_managed_fields: bool,
    /// Whether the request is recorded if denied, even at [`Level::None`].
    pub records_refusal: bool,
    omitted: Vec<Stage>,
}

impl Decision {
    /// Whether a stage is recorded.
    pub fn records(&self, stage: Stage) -> bool {
        self.level > Level::None && !self.omitted.contains(&stage)
    }
}

impl Default for Policy {
    /// Records metadata for writes, Secret reads, shells, tunnels and all denied requests. Excludes routine
    /// control plane traffic.
    fn default() -> Self {
        let policy = Self::parse(include_str!("default-policy.yaml")).expect("the default policy is valid");
        Self { records_refusals: true, ..policy }
    }
}

impl Policy {
    /// Parses and validates a policy file.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let policy: Self = api::yaml::from_str(text).map_err(|why| why.to_string())?;
        if policy.api_version != API_VERSION || policy.kind != KIND {
            return Err(format!("it must be a {KIND} of {API_VERSION}"));
        }
        if policy.rules.is_empty() {
            return Err("loaded illegal policy with 0 rules".to_owned());
        }
        for (i, rule) in policy.rules.iter().enumerate() {
            rule.check().map_err(|why| format!("rules[{i}].{why}"))?;
        }
        Ok(policy)
    }

    /// Evaluates the policy for a user and request.
    pub fn decide(&self, requester: &Identity, what: &Attributes) -> Decision {
        let rule = self.rules.iter().find(|rule| rule.matches(requester, what));
        let own = rule.map(|rule| rule.omit_stages.as_slice()).unwrap_or_default();
        let level = rule.map_or(Level::None, |rule| rule.level);
        Decision {
            // Log at most metadata for secret data (invariant C9), because the audit log is unencrypted and
            // is not affected when a Secret's history is purged.
            level: if what.is_secret() { level.min(Level::Metadata) } else { level },
            omit_managed_fields: rule
                .and_then(|rule| rule.omit_managed_fields)
                .unwrap_or(self.omit_managed_fields),
            records_refusal: self.records_refusals,
            omitted: self.omit_stages.iter().chain(own).copied().collect(),
        }
    }
}

impl Rule {
    fn check(&self) -> Result<(), String> {
        for path in self.paths.iter().filter(|path| *path != "*") {
            if !path.starts_with('/') {
                return Err(format!(
                    "nonResourceURLs: {path:?}: non-resource URL rules must begin with a '/' character"
                ));
            }
            if path.trim_end_matches('*').contains('*') || path.ends_with("**") {
                return Err(format!(
                    "nonResourceURLs: {path:?}: non-resource URL wildcards '*' must be the final character of the rule"
                ));
            }
        }
        let is_for_resources = !self.resources.is_empty() || !self.namespaces.is_empty();
        if is_for_resources && !self.paths.is_empty() {
            return Err(
                "nonResourceURLs: rules cannot apply to both regular resources and non-resource URLs"
                    .to_owned(),
            );
        }
        for of in &self.resources {
            if of.group.contains('/') || of.group.chars().any(char::is_uppercase) {
                return Err(format!(
                    "resources.group: {:?}: must be a group name without its version",
                    of.group
                ));
            }
            if !of.resource_names.is_empty() && of.resources.is_empty() {
                return Err(
                    "resources.resourceNames: using resourceNames requires at least one resource".to_owned()
                );
            }
        }
        Ok(())
    }

    fn matches(&self, requester: &Identity, what: &Attributes) -> bool {
        let has = |list: &[String], value: &str| list.is_empty() || list.iter().any(|one| one == value);
        let in_group =
            self.user_groups.is_empty() || self.user_groups.iter().any(|group| requester.is_in(group));
        if !has(&self.users, &requester.caller.user) || !in_group || !has(&self.verbs, &what.verb) {
            return false;
        }
        if !self.namespaces.is_empty() || !self.resources.is_empty() {
            let is_named = self.resources.is_empty() || self.resources.iter().any(|of| of.matches(what));
            return what.is_resource() && has(&self.namespaces, &what.namespace) && is_named;
        }
        let is_path = |rule: &String| match rule.strip_suffix('*') {
            Some(begin) => what.path.starts_with(begin),
            None => *rule == what.path,
        };
        self.paths.is_empty() || !what.is_resource() && self.paths.iter().any(is_path)
    }
}

impl GroupResources {
    fn matches(&self, what: &Attributes) -> bool {
        // A rule for Secrets also covers resources that hold copies of Secrets.
        self.names(&what.group, &what.resource, what) || what.is_secret() && self.names("", "secrets", what)
    }

    fn names(&self, group: &str, plural: &str, what: &Attributes) -> bool {
        if self.group != "*" && self.group != group {
            return false;
        }
        let is_named = self.resource_names.is_empty() || self.resource_names.contains(&what.name);
        let is_resource = |rule: &String| match rule.split_once('/') {
            _ if rule == "*" => true,
            // As upstream, `pods/*` also matches `pods`.
            Some((resource, "*")) => resource == plural,
            Some(("*", subresource)) => subresource == what.subresource,
            Some((resource, subresource)) => resource == plural && subresource == what.subresource,
            None => rule == plural && what.subresource.is_empty(),
        };
        self.resources.is_empty() || is_named && self.resources.iter().any(is_resource)
    }
}

#[cfg(test)]
mod tests {
    use http::Method;

    use super::*;
    use crate::{query::Query, request};

    fn what(method: Method, line: &str) -> Attributes {
        let (path, query) = line.split_once('?').unwrap_or((line, ""));
        request::parse(&method, path, &Query::parse(query)).unwrap()
    }

    fn policy(rules: &str) -> Result<Policy, String> {
        Policy::parse(&format!("{{apiVersion: {API_VERSION}, kind: {KIND}, rules: {rules}}}"))
    }

    #[test]
    fn rules_match_as_upstreams_do() {
        let (get, post) = (Method::GET, Method::POST);
        let pod = "/api/v1/namespaces/a/pods/p";
        for (rule, method, line, expect) in [
            ("", get.clone(), pod, true),
            ("users: [ann]", get.clone(), pod, true),
            ("users: [bob]", get.clone(), pod, false),
            ("userGroups: [bob, dev]", get.clone(), pod, true),
            ("userGroups: [ops]", get.clone(), pod, false),
            ("verbs: [get]", get.clone(), pod, true),
            ("verbs: [get]", post.clone(), "/api/v1/namespaces/a/pods", false),
            ("namespaces: [a]", get.clone(), pod, true),
            ("namespaces: ['']", get.clone(), pod, false),
            ("namespaces: ['']", get.clone(), "/api/v1/nodes/n", true),
            ("namespaces: [a]", get.clone(), "/healthz", false),
            ("resources: [{group: ''}]", get.clone(), pod, true),
            ("resources: [{group: apps}]", get.clone(), pod, false),
            ("resources: [{group: '*', resources: [pods]}]", get.clone(), pod, true),
            ("resources: [{resources: [pods]}]", get.clone(), &format!("{pod}/log"), false),
            ("resources: [{resources: [pods/log]}]", get.clone(), &format!("{pod}/log"), true),
            ("resources: [{resources: [pods/log]}]", get.clone(), pod, false),
            ("resources: [{resources: ['pods/*']}]", get.clone(), &format!("{pod}/log"), true),
            ("resources: [{resources: ['pods/*']}]", get.clone(), pod, true),
            ("resources: [{resources: ['*/log']}]", get.clone(), &format!("{pod}/log"), true),
            ("resources: [{resources: ['*/log']}]", get.clone(), pod, false),
            ("resources: [{resources: ['*']}]", get.clone(), &format!("{pod}/log"), true),
            ("resources: [{resources: [pods], resourceNames: [p]}]", get.clone(), pod, true),
            ("resources: [{resources: [pods], resourceNames: [q]}]", get.clone(), pod, false),
            ("nonResourceURLs: ['/healthz*']", get.clone(), "/healthz/ping", true),
            ("nonResourceURLs: ['/healthz']", get.clone(), "/healthz/ping", false),
            ("nonResourceURLs: ['*']", get.clone(), "/metrics", true),
            ("nonResourceURLs: ['*']", get.clone(), pod, false),
        ] {
            let policy =
                policy(&format!("[{{level: Request{}{rule}}}]", if rule.is_empty() { "" } else { ", " }))
                    .unwrap();
            let found = policy.decide(&Identity::new("ann", &["dev"]), &what(method, line)).level;
            assert_eq!(found == Level::Request, expect, "{rule} {line}");
        }
    }

    #[test]
    fn the_first_rule_applies_and_omitted_stages_are_merged() {
        let text = format!("{{apiVersion: {API_VERSION}, kind: {KIND}, omitStages: [RequestReceived], omitManagedFields: true, rules: [
            {{level: None, users: [bob]}}, {{level: Metadata, omitStages: [Panic], omitManagedFields: false}}, {{level: Request}}]}}");
        let policy = Policy::parse(&text).unwrap();
        let pods = what(Method::GET, "/api/v1/pods");
        let found = policy.decide(&Identity::new("ann", &[]), &pods);
        assert_eq!((found.level, found.omit_managed_fields), (Level::Metadata, false));
        let stages = [Stage::RequestReceived, Stage::ResponseStarted, Stage::ResponseComplete, Stage::Panic];
        assert_eq!(stages.map(|stage| found.records(stage)), [false, true, true, false]);
        assert!(!policy.decide(&Identity::new("bob", &[]), &pods).records(Stage::ResponseComplete));
    }

    #[test]
    fn an_invalid_policy_is_rejected() {
        for (rules, why) in [
            ("[]", "0 rules"),
            ("[{}]", "level"),
            ("[{level: All}]", "All"),
            ("[{level: None, user: [a]}]", "user"),
            ("[{level: None, nonResourceURLs: [healthz]}]", "must begin with a '/'"),
            ("[{level: None, nonResourceURLs: ['/a*b']}]", "must be the final character"),
            ("[{level: None, nonResourceURLs: ['/a'], namespaces: [b]}]", "cannot apply to both"),
            ("[{level: None, resources: [{group: apps/v1}]}]", "without its version"),
            ("[{level: None, resources: [{resourceNames: [a]}]}]", "requires at least one resource"),
        ] {
            let refusal = policy(rules).unwrap_err();
            assert!(refusal.contains(why), "{rules}: {refusal}");
        }
    }

    #[test]
    fn by_default_writes_secrets_and_shells_are_recorded() {
        let policy = Policy::default();
        let pods = "/api/v1/namespaces/a/pods";
        for (user, group, method, line, expect) in [
            ("ann", "dev", Method::POST, pods, true),
            ("ann", "dev", Method::GET, pods, false),
            ("ann", "dev", Method::GET, "/api/v1/namespaces/a/secrets/s", true),
            ("ann", "dev", Method::GET, "/api/v1/secrets?watch=1", true),
            ("ann", "dev", Method::GET, &format!("{pods}/p/exec"), true),
            ("ann", "dev", Method::GET, "/apis/multicluster.kontiki.io/v1alpha1/works", true),
            ("ann", "dev", Method::GET, "/healthz", false),
            ("ann", "dev", Method::POST, "/kontiki/encryption", true),
            ("ann", "dev", Method::POST, "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", false),
            ("system:node:n", "system:nodes", Method::GET, "/api/v1/namespaces/a/secrets/s", true),
            ("system:node:n", "system:nodes", Method::PATCH, "/api/v1/nodes/n/status", false),
            (
                "system:node:n",
                "system:nodes",
                Method::PUT,
                "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/n",
                false,
            ),
            ("system:kube-controller-manager", "x", Method::GET, "/api/v1/secrets?watch=1", false),
            ("system:kube-controller-manager", "x", Method::POST, pods, true),
        ] {
            let found = policy.decide(&Identity::new(user, &[group]), &what(method, line));
            assert_eq!(found.level, if expect { Level::Metadata } else { Level::None }, "{user} {line}");
            assert!(found.records_refusal);
        }
    }
}
