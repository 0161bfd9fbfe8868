//! Privilege escalation prevention in RBAC.
//!
//! Checks writes of roles and bindings, so that users cannot grant permissions they do not hold.
//!
//! To write a role, a user must either hold every permission in the role or have the `escalate` verb on it.
//! To write a binding, a user must either hold every permission in the referenced role or have the `bind`
//! verb on that role. The registry runs the check on each attempt to write, with the object that it is about
//! to store. Both the role and the permissions of the user are read as of the time of the check.

use std::{collections::BTreeSet, sync::Arc};

use api::{Status, meta, objects::Target};
use async_trait::async_trait;
use registry::outbound::WriteGuard;
use serde_json::{Value, json};

use super::{
    Authorizer, policy,
    rbac::{Role, RoleRef, Rule, has, url_matches},
};
use crate::{authn::Identity, authn::MASTERS, limits, request::Attributes};

const GROUP: &str = "rbac.authorization.k8s.io";

/// Returns the escalation check for a write to `target`, or `None` if the write needs none.
pub fn guard(authorizer: &Authorizer, requester: &Identity, target: &Target) -> Option<Arc<dyn WriteGuard>> {
    let resource = &target.scope.resource;
    if resource.group != GROUP || !is_rbac(&resource.resource) || requester.is_in(MASTERS) {
        return None;
    }
    Some(Arc::new(Guard {
        authorizer: authorizer.clone(),
        requester: requester.clone(),
        target: target.clone(),
    }))
}

fn is_rbac(resource: &str) -> bool {
    matches!(resource, "roles" | "clusterroles" | "rolebindings" | "clusterrolebindings")
}

/// The escalation check for one write by one user.
struct Guard {
    authorizer: Authorizer,
    requester: Identity,
    target: Target,
}

#[async_trait]
impl WriteGuard for Guard {
    async fn check(&self, before: Option<&Value>, after: &Value) -> Result<(), Status> {
        if before.is_some_and(|before| is_garbage_collection(before, after)) {
            return Ok(());
        }
        match self.target.scope.resource.resource.as_str() {
            "roles" | "clusterroles" => self.check_role(before, after).await,
            _ => self.check_binding(after).await,
        }
    }
}

impl Guard {
    async fn check_role(&self, before: Option<&Value>, after: &Value) -> Result<(), Status> {
        // The name comes from the URL, so a permission with `resourceNames` does not cover a POST.
        let attributes = Attributes { version: "*".into(), ..Attributes::of("escalate", &self.target) };
        let name = meta::name(after);
        if self.authorizer.authorize(&self.requester, &attributes).await.is_allowed() {
            return Ok(());
        }
        policy::catch_up(&self.authorizer).await?;
        let role: Role = api::json::from_value(after.clone())
            .map_err(|e| Status::bad_request(format!("the role cannot be read: {e}")))?;
        // An aggregated role can collect any rule, and removing its selectors takes those rules away.
        let aggregates = before.into_iter().chain([after]).any(|role| !role["aggregationRule"].is_null());
        if aggregates && self.missing("", &wildcard_rules()).is_none_or(|rules| !rules.is_empty()) {
            return Err(
                self.escalation_error(name, "must have cluster-admin privileges to use an aggregationRule")
            );
        }
        // Include the rules that the role would gain through aggregation.
        let rules = self.authorizer.read(|policy| policy.rules_with(&role));
        self.require_held(name, &rules)
    }

    async fn check_binding(&self, after: &Value) -> Result<(), Status> {
        let reference: RoleRef = api::json::from_value(after["roleRef"].clone()).unwrap_or_default();
        // Such a reference grants nothing, and validation rejects it.
        if !matches!(reference.kind.as_str(), "Role" | "ClusterRole") || reference.name.is_empty() {
            return Ok(());
        }
        let namespace = &self.target.scope.namespace;
        let attributes = Attributes {
            verb: "bind".into(),
            group: GROUP.into(),
            version: "*".into(),
            resource: if reference.kind == "Role" { "roles".into() } else { "clusterroles".into() },
            namespace: namespace.clone(),
            name: reference.name.clone(),
            ..Attributes::default()
        };
        if self.authorizer.authorize(&self.requester, &attributes).await.is_allowed() {
            return Ok(());
        }
        policy::catch_up(&self.authorizer).await?;
        let name = meta::name(after);
        match self.authorizer.read(|policy| policy.resolve_role_rules(&reference, namespace)) {
            Some(rules) => self.require_held(name, &rules),
            None => {
                let resource =
                    api::GroupResource { group: GROUP.into(), resource: attributes.resource.clone() };
                Err(Status::not_found(&resource, &reference.name))
            }
        }
    }

    fn require_held(&self, name: &str, rules: &[Rule]) -> Result<(), Status> {
        let Some(missing) = self.missing(&self.target.scope.namespace, rules) else {
            return Err(
                self.escalation_error(name, "is attempting to grant too many RBAC permissions to check")
            );
        };
        if missing.is_empty() {
            return Ok(());
        }
        let lines: Vec<String> = missing.iter().map(|rule| format_rule(rule)).collect();
        let why =
            format!("is attempting to grant RBAC permissions not currently held:\n{}", lines.join("\n"));
        Err(self.escalation_error(name, &why))
    }

    fn escalation_error(&self, name: &str, why: &str) -> Status {
        let message = format!(
            "user {:?} (groups={:?}) {why}",
            self.requester.caller.user, self.requester.caller.groups
        );
        Status::forbidden(&self.target.scope.resource.group_resource(), name, &message)
    }

    /// Returns the rules in `wanted` that the user's rules do not cover, or `None` if that takes too long.
    fn missing<'r>(&self, namespace: &str, wanted: &'r [Rule]) -> Option<Vec<&'r Rule>> {
        let owned = self.authorizer.read(|policy| policy.rules_for(&self.requester.caller, namespace));
        let (mut missing, mut steps) = (Vec::new(), limits::ESCALATION_STEPS_MAX);
        for rule in wanted {
            if !covers(&owned, rule, &mut steps)? {
                missing.push(rule);
            }
        }
        Some(missing)
    }
}

/// Whether a write changes at most owner references and finalizers. Other metadata can grant permissions:
/// labels select roles for aggregation, and an annotation stops the reconciliation of a default role.
fn is_garbage_collection(before: &Value, after: &Value) -> bool {
    let is_same = |pointer: &str| {
        let is_set = |value: &&Value| ![Value::Null, json!([]), json!({})].contains(value);
        before.pointer(pointer).filter(is_set) == after.pointer(pointer).filter(is_set)
    };
    ["/rules", "/aggregationRule", "/roleRef", "/subjects", "/metadata/labels", "/metadata/annotations"]
        .into_iter()
        .all(is_same)
}

pub(super) fn wildcard_rules() -> Vec<Rule> {
    let all = || vec!["*".to_owned()];
    vec![
        Rule { verbs: all(), api_groups: all(), resources: all(), ..Rule::default() },
        Rule { verbs: all(), non_resource_urls: all(), ..Rule::default() },
    ]
}

fn format_rule(rule: &Rule) -> String {
    let mut parts = Vec::new();
    let mut add = |name: &str, list: &[String]| {
        if !list.is_empty() {
            let quoted: Vec<String> = list.iter().map(|item| format!("{item:?}")).collect();
            parts.push(format!("{name}:[{}]", quoted.join(", ")));
        }
    };
    add("APIGroups", &rule.api_groups);
    add("Resources", &rule.resources);
    add("ResourceNames", &rule.resource_names);
    add("NonResourceURLs", &rule.non_resource_urls);
    add("Verbs", &rule.verbs);
    format!("{{{}}}", parts.join(", "))
}

/// One of the lists of a rule, and the test for whether an owned list covers a wanted item.
type Dimension = (fn(&Rule) -> &[String], fn(&[String], &str) -> bool);

const VERBS: Dimension = (|rule| &rule.verbs, has);
const GROUPS: Dimension = (|rule| &rule.api_groups, has);
const RESOURCES: Dimension = (|rule| &rule.resources, resource_covers);
const NAMES: Dimension =
    (|rule| &rule.resource_names, |have, name| have.is_empty() || have.iter().any(|have| have == name));
const URLS: Dimension =
    (|rule| &rule.non_resource_urls, |have, url| have.iter().any(|have| url_matches(have, url)));

/// Whether the `owned` rules together allow everything that `wanted` allows, or `None` if `steps` run out.
fn covers(owned: &[Rule], wanted: &Rule, steps: &mut usize) -> Option<bool> {
    let dimensions: &[Dimension] = if wanted.resource_names.is_empty() {
        &[GROUPS, RESOURCES, VERBS]
    } else {
        &[GROUPS, RESOURCES, VERBS, NAMES]
    };
    let paths = candidates(owned, wanted, &[URLS, VERBS], steps)?;
    let resources = candidates(owned, wanted, dimensions, steps)?;
    // A rule without names grants every name, so only another rule without names covers it.
    let fits = |at: &usize| !wanted.resource_names.is_empty() || owned[*at].resource_names.is_empty();
    Some(paths.iter().all(|set| !set.is_empty()) && resources.iter().all(|set| set.iter().any(fits)))
}

/// Returns the indexes of the owned rules that match each combination of wanted items. Combinations that match
/// the same rules are merged after each dimension, because a rule of a few kilobytes has trillions of them.
fn candidates(
    owned: &[Rule],
    wanted: &Rule,
    dimensions: &[Dimension],
    steps: &mut usize,
) -> Option<BTreeSet<Vec<usize>>> {
    let mut sets: BTreeSet<Vec<usize>> = BTreeSet::new();
    if dimensions.iter().all(|(list, _)| !list(wanted).is_empty()) {
        sets.insert((0..owned.len()).collect());
    }
    for (list, matches) in dimensions {
        for set in std::mem::take(&mut sets) {
            let comparisons: usize = set.iter().map(|at| 1 + list(&owned[*at]).len()).sum();
            for item in list(wanted) {
                *steps = steps.checked_sub(comparisons * (1 + item.len() / limits::ESCALATION_STEP_BYTES))?;
                sets.insert(set.iter().copied().filter(|at| matches(list(&owned[*at]), item)).collect());
            }
        }
    }
    Some(sets)
}

fn resource_covers(have: &[String], wanted: &str) -> bool {
    let any_parent = wanted.split_once('/').map(|(_, sub)| format!("*/{sub}"));
    have.iter().any(|h| h == "*" || h == wanted || any_parent.as_ref() == Some(h))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(value: Value) -> Rule {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn rules_are_covered_together_not_only_one_by_one() {
        let owned = [
            rule(json!({"verbs": ["get"], "apiGroups": [""], "resources": ["pods", "services"]})),
            rule(json!({"verbs": ["list"], "apiGroups": [""], "resources": ["pods"]})),
            rule(
                json!({"verbs": ["update"], "apiGroups": [""], "resources": ["secrets"], "resourceNames": ["a"]}),
            ),
            rule(json!({"verbs": ["get"], "nonResourceURLs": ["/metrics/*"]})),
        ];
        let table = [
            (json!({"verbs": ["get", "list"], "apiGroups": [""], "resources": ["pods"]}), true),
            (json!({"verbs": ["get", "list"], "apiGroups": [""], "resources": ["pods", "services"]}), false),
            (json!({"verbs": ["*"], "apiGroups": [""], "resources": ["pods"]}), false),
            (json!({"verbs": ["get"], "apiGroups": ["*"], "resources": ["pods"]}), false),
            (
                json!({"verbs": ["update"], "apiGroups": [""], "resources": ["secrets"], "resourceNames": ["a"]}),
                true,
            ),
            (json!({"verbs": ["update"], "apiGroups": [""], "resources": ["secrets"]}), false),
            (json!({"verbs": ["get"], "nonResourceURLs": ["/metrics/x"]}), true),
            (json!({"verbs": ["get"], "nonResourceURLs": ["*"]}), false),
        ];
        for (wanted, expect) in table {
            assert_eq!(covers(&owned, &rule(wanted.clone()), &mut 1000), Some(expect), "{wanted}");
        }
    }

    #[test]
    fn the_cost_of_a_rule_is_the_sum_of_its_lists_and_is_limited() {
        let many: Vec<String> = (0..1000).map(|n| n.to_string()).collect();
        let wanted =
            rule(json!({"verbs": many, "apiGroups": many, "resources": many, "resourceNames": many}));
        let (mut owned, mut steps) = (wildcard_rules()[..1].to_vec(), 10_000);
        assert_eq!(covers(&owned, &wanted, &mut steps), Some(true));
        assert_eq!(covers(&owned, &wanted, &mut steps), None);
        owned[0].resource_names = vec!["0".into(), "*".into()];
        assert_eq!(covers(&owned, &wanted, &mut 10_000), Some(false));
    }
}
