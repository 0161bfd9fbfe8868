//! Privilege escalation prevention in RBAC.
//!
//! Checks writes of roles and bindings, so that users cannot grant permissions they do not hold.
//!
//! To write a role, a user must either hold every permission in the role or have the `escalate` verb on it.
//! To write a binding, a user must either hold every permission in the referenced role or have the `bind`
//! verb on that role. The result of a patch is known only after merging, so the patch is dry-run at a fixed
//! resource version, checked, and then applied at that same version.

use std::collections::BTreeSet;

use api::{Reason, Status, meta, objects::Target};
use registry::{PatchBody, WriteOptions, Written};
use serde_json::{Value, json};

use super::{
    Authorizer,
    rbac::{Role, RoleRef, Rule, has, url_matches},
};
use crate::{authn::Identity, authn::MASTERS, limits, request::Attributes};

const GROUP: &str = "rbac.authorization.k8s.io";

/// Maximum attempts for a checked patch that conflicts with concurrent writes.
const PATCH_ATTEMPTS: usize = 5;

/// Whether writes to this target can grant permissions.
pub fn can_grant_permissions(target: &Target) -> bool {
    let resource = &target.scope.resource;
    resource.group == GROUP && target.subresource.is_empty() && is_rbac(&resource.resource)
}

fn is_rbac(resource: &str) -> bool {
    matches!(resource, "roles" | "clusterroles" | "rolebindings" | "clusterrolebindings")
}

/// The escalation check for one write by one user.
pub struct Guard<'a> {
    authorizer: &'a Authorizer,
    requester: &'a Identity,
    target: &'a Target,
}

impl<'a> Guard<'a> {
    /// Creates an escalation check for a write to `target` by the user `requester`.
    pub fn new(authorizer: &'a Authorizer, requester: &'a Identity, target: &'a Target) -> Self {
        Self { authorizer, requester, target }
    }

    /// Checks an object before it is created.
    pub async fn check_create(&self, body: &Value) -> Result<(), Status> {
        if can_grant_permissions(self.target) { self.check(None, body).await } else { Ok(()) }
    }

    /// Checks an update for privilege escalation and returns the body to write. A body without a resource
    /// version is pinned to the version of the stored object that the check used.
    pub async fn check_update(&self, mut body: Value) -> Result<Value, Status> {
        if !can_grant_permissions(self.target) || self.requester.is_in(MASTERS) {
            return Ok(body);
        }
        let current = self.current().await?;
        self.check(current.as_ref(), &body).await?;
        if let (Some(current), true) = (&current, meta::resource_version(&body).is_empty()) {
            body["metadata"]["resourceVersion"] = meta::resource_version(current).into();
        }
        Ok(body)
    }

    /// Patches a role or binding and checks the outcome before it is stored.
    pub async fn patch(&self, patch: PatchBody, options: &WriteOptions) -> Result<Written, Status> {
        let registry = &self.authorizer.registry;
        if self.requester.is_in(MASTERS) {
            return registry.patch(&self.requester.caller, self.target, patch, options).await;
        }
        let mut attempt = 0;
        loop {
            attempt += 1;
            let current = self.current().await?;
            let pinned = pin(patch.clone(), current.as_ref());
            let trial = WriteOptions { dry_run: true, ..options.clone() };
            let outcome =
                match registry.patch(&self.requester.caller, self.target, pinned.clone(), &trial).await {
                    Ok(tried) => {
                        let result: Value = api::json::from_slice(&tried.json).map_err(Status::internal)?;
                        self.check(current.as_ref(), &result).await?;
                        registry.patch(&self.requester.caller, self.target, pinned, options).await
                    }
                    Err(status) => Err(status),
                };
            match outcome {
                Err(status)
                    if status.is(Reason::Conflict) && !names_version(&patch) && attempt < PATCH_ATTEMPTS => {}
                other => return other,
            }
        }
    }

    async fn current(&self) -> Result<Option<Value>, Status> {
        match self.authorizer.registry.get(self.target, "").await {
            Ok(json) => api::json::from_slice(&json).map(Some).map_err(Status::internal),
            Err(status) if status.is(Reason::NotFound) => Ok(None),
            Err(status) => Err(status),
        }
    }

    async fn check(&self, before: Option<&Value>, after: &Value) -> Result<(), Status> {
        if self.requester.is_in(MASTERS) {
            return Ok(());
        }
        match self.target.scope.resource.resource.as_str() {
            "roles" | "clusterroles" => self.check_role(before, after).await,
            _ => self.check_binding(before, after).await,
        }
    }

    async fn check_role(&self, before: Option<&Value>, after: &Value) -> Result<(), Status> {
        let same = |field: &str| before.is_some_and(|b| b[field] == after[field]);
        // A label change can also escalate privileges, because aggregated ClusterRoles select other roles by
        // label.
        let labels = |object: &Value| object.pointer("/metadata/labels").cloned();
        let same_labels = before.is_some_and(|before| labels(before) == labels(after));
        if same("rules") && same("aggregationRule") && same_labels {
            return Ok(());
        }
        let name = if self.target.name.is_empty() { meta::name(after) } else { &self.target.name };
        let mut attributes = Attributes::of("escalate", self.target);
        attributes.name = name.to_owned();
        if self.authorizer.authorize(self.requester, &attributes).await.is_allowed() {
            return Ok(());
        }
        let role: Role = api::json::from_value(after.clone())
            .map_err(|e| Status::bad_request(format!("the role cannot be read: {e}")))?;
        let aggregates = after.get("aggregationRule").is_some_and(|a| !a.is_null());
        if aggregates
            && !same("aggregationRule")
            && self.missing("", &wildcard_rules()).is_none_or(|rules| !rules.is_empty())
        {
            return Err(
                self.escalation_error(name, "must have cluster-admin privileges to use an aggregationRule")
            );
        }
        // Include the rules that the role would gain through aggregation.
        let rules = self.authorizer.read(|policy| policy.rules_with(&role));
        self.require_held(name, &rules)
    }

    async fn check_binding(&self, before: Option<&Value>, after: &Value) -> Result<(), Status> {
        if before.is_some_and(|b| {
            b.get("roleRef") == after.get("roleRef") && b.get("subjects") == after.get("subjects")
        }) {
            return Ok(());
        }
        let reference: RoleRef = api::json::from_value(after.get("roleRef").cloned().unwrap_or_default())
            .map_err(|e| Status::bad_request(format!("the roleRef cannot be read: {e}")))?;
        let namespace = &self.target.scope.namespace;
        let attributes = Attributes {
            verb: "bind".into(),
            group: GROUP.into(),
            version: "v1".into(),
            resource: if reference.kind == "Role" { "roles".into() } else { "clusterroles".into() },
            namespace: namespace.clone(),
            name: reference.name.clone(),
            ..Attributes::default()
        };
        if self.authorizer.authorize(self.requester, &attributes).await.is_allowed() {
            return Ok(());
        }
        let name = if self.target.name.is_empty() { meta::name(after) } else { &self.target.name };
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

fn names_version(patch: &PatchBody) -> bool {
    match patch {
        PatchBody::Json(_) => false,
        PatchBody::Merge(v) | PatchBody::Strategic(v) | PatchBody::Apply { object: v, .. } => {
            !meta::resource_version(v).is_empty()
        }
    }
}

/// Adds a precondition on the resource version of `current`, unless the patch has its own.
fn pin(mut patch: PatchBody, current: Option<&Value>) -> PatchBody {
    let Some(version) = current.map(meta::resource_version) else { return patch };
    if names_version(&patch) {
        return patch;
    }
    match &mut patch {
        PatchBody::Json(Value::Array(operations)) => {
            operations
                .insert(0, json!({"op": "test", "path": "/metadata/resourceVersion", "value": version}));
        }
        PatchBody::Json(_) => {}
        PatchBody::Merge(v) | PatchBody::Strategic(v) | PatchBody::Apply { object: v, .. } => {
            if let Some(object) = v.as_object_mut() {
                let metadata = object.entry("metadata").or_insert_with(|| json!({}));
                if let Some(metadata) = metadata.as_object_mut() {
                    metadata.insert("resourceVersion".into(), version.into());
                }
            }
        }
    }
    patch
}

fn wildcard_rules() -> Vec<Rule> {
    let all = || vec!["*".to_owned()];
    vec![Rule { verbs: all(), api_groups: all(), resources: all(), ..Rule::default() }]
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
        let (mut owned, mut steps) = (wildcard_rules(), 10_000);
        assert_eq!(covers(&owned, &wanted, &mut steps), Some(true));
        assert_eq!(covers(&owned, &wanted, &mut steps), None);
        owned[0].resource_names = vec!["0".into(), "*".into()];
        assert_eq!(covers(&owned, &wanted, &mut 10_000), Some(false));
    }

    #[test]
    fn a_patch_is_pinned_to_the_observed_resource_version() {
        let current = json!({"metadata": {"resourceVersion": "7"}});
        let PatchBody::Merge(merge) = pin(PatchBody::Merge(json!({"rules": []})), Some(&current)) else {
            panic!()
        };
        assert_eq!(merge, json!({"rules": [], "metadata": {"resourceVersion": "7"}}));
        let PatchBody::Json(ops) = pin(PatchBody::Json(json!([])), Some(&current)) else { panic!() };
        assert_eq!(ops[0]["value"], "7");
    }
}
