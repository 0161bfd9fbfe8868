//! ClusterRole aggregation.
//!
//! Writes the rules of the selected ClusterRoles into each aggregated ClusterRole, for users and tools that
//! read it.
//!
//! Owns the `rules` of ClusterRoles with an aggregation rule. Authorization never waits for this controller,
//! because the authorizer evaluates the selectors itself.

use std::sync::Arc;

use api::objects::PatchType;
use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, Permissions,
    driver::{After, Reconcile},
    labels, refs,
};
use k8s_openapi::api::rbac::v1::{ClusterRole, PolicyRule};
use serde_json::json;

use crate::{Options, catalog::READ};

/// Upstream's field manager, which GitOps tools can be configured to ignore.
const MANAGER: &str = "clusterrole-aggregation-controller";

struct Controller {
    client: Client,
    roles: Informer<ClusterRole>,
}

pub(crate) fn permissions() -> Permissions {
    Permissions::new()
        .allow(READ, "rbac.authorization.k8s.io", &["clusterroles"])
        // `escalate` is required because the controller writes rules for permissions that it does not have.
        .allow(&["patch", "escalate"], "rbac.authorization.k8s.io", &["clusterroles"])
}

pub(crate) fn start(context: &Context, _: &Options) {
    let roles = context.informers.get::<ClusterRole>();
    context
        .controller("clusterrole")
        .watches(&roles, {
            let roles = roles.clone();
            // A change to any ClusterRole can affect any aggregated ClusterRole. There are few aggregated
            // ones, so enqueue them all.
            move |change| {
                let all = roles.list();
                let others =
                    all.iter().filter(|role| is_aggregated(role)).map(|role| ObjectKey::of(&role.metadata));
                others.chain([change.key()]).collect()
            }
        })
        .run(Controller { client: context.client.clone().managed_by(MANAGER), roles });
}

fn is_aggregated(role: &ClusterRole) -> bool {
    role.aggregation_rule.is_some()
}

/// Returns the deduplicated rules of the other roles that `role` selects, ordered by role name.
fn aggregated_rules(role: &ClusterRole, all: &[Arc<ClusterRole>]) -> Vec<PolicyRule> {
    let selectors = role.aggregation_rule.iter().flat_map(|a| a.cluster_role_selectors.iter().flatten());
    let mut rules: Vec<PolicyRule> = Vec::new();
    for selector in selectors {
        let selected = all.iter().filter(|other| {
            refs::name(&***other) != refs::name(role)
                && labels::matches(selector, other.metadata.labels.as_ref())
        });
        for rule in selected.flat_map(|other| other.rules.iter().flatten()) {
            if !rules.contains(rule) {
                rules.push(rule.clone());
            }
        }
    }
    rules
}

#[async_trait]
impl Reconcile for Controller {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        let Some(role) = self.roles.get(key).filter(|role| is_aggregated(role)) else {
            return Ok(After::Change);
        };
        let rules = aggregated_rules(&role, &self.roles.list());
        if role.rules.as_deref().unwrap_or(&[]) != rules {
            let applied = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole",
                "metadata": {"name": key.name, "resourceVersion": role.metadata.resource_version}, "rules": rules});
            self.client
                .all::<ClusterRole>()
                .patch(&key.name, PatchType::Apply { force: true }, &applied)
                .await?;
        }
        Ok(After::Change)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn a_role_has_the_rules_of_those_it_selects_once() {
        let role = |name: &str, label: &str, resources: &[&str], more: Value| {
            let rules: Vec<Value> = resources
                .iter()
                .map(|r| json!({"apiGroups": [""], "resources": [r], "verbs": ["get"]}))
                .collect();
            let mut role = json!({"metadata": {"name": name, "labels": {"to": label}}, "rules": rules});
            role.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            Arc::new(serde_json::from_value::<ClusterRole>(role).unwrap())
        };
        let rule = json!({"aggregationRule": {"clusterRoleSelectors": [{"matchLabels": {"to": "sum"}}]}});
        let sum = role("sum", "sum", &["old"], rule);
        let all = [
            role("a", "sum", &["pods", "nodes"], json!({})),
            role("b", "sum", &["pods", "events"], json!({})),
            role("c", "other", &["secrets"], json!({})),
            sum.clone(),
        ];
        let resources: Vec<String> =
            aggregated_rules(&sum, &all).into_iter().flat_map(|r| r.resources.unwrap_or_default()).collect();
        assert_eq!(resources, ["pods", "nodes", "events"]);
        assert!(is_aggregated(&sum) && !is_aggregated(&all[0]));
    }
}
