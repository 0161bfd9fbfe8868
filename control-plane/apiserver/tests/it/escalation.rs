//! Privilege escalation prevention for the roles that are actually stored.

use api::{
    GroupVersionResource,
    objects::{Objects as _, PatchType, Target, WriteOptions},
};
use client::grpc::Remote;
use serde_json::{Value, json};

use crate::harness::{Client, Cluster, wait_for};

const GROUP: &str = "rbac.authorization.k8s.io";
const ROLES: &str = "/apis/rbac.authorization.k8s.io/v1/clusterroles";

/// Returns a client of user `pat`, who may only write ClusterRoles.
async fn role_writer(cluster: &Cluster) -> Client {
    let verbs = ["list", "create", "update", "patch"];
    let rules = json!([{"apiGroups": [GROUP], "resources": ["clusterroles"], "verbs": verbs}]);
    cluster.admin().await.grant("pat", &rules).await;
    let mut pat = cluster.as_user("pat", &[]).await;
    wait_for("the binding to count", async || pat.get(ROLES).await.code == 200).await;
    pat
}

fn role(name: &str) -> Value {
    json!({"apiVersion": format!("{GROUP}/v1"), "kind": "ClusterRole", "metadata": {"name": name}})
}

#[tokio::test]
async fn rules_that_admission_adds_are_checked_on_both_transports() {
    let cluster = Cluster::start().await;
    let (mut admin, mut pat) = (cluster.admin().await, role_writer(&cluster).await);
    pat.create(ROLES, &role("old")).await;
    let rules = json!([{"apiGroups": [GROUP], "apiVersions": ["v1"], "operations": ["CREATE", "UPDATE"],
        "resources": ["clusterroles"]}]);
    let widen = "[JSONPatch{op: 'add', path: '/rules',
        value: [{'apiGroups': [''], 'resources': ['secrets'], 'verbs': ['get']}]}]";
    // The policy skips dry runs, so checking a dry run first would not find the rule.
    let policy = json!({"matchConstraints": {"resourceRules": rules}, "reinvocationPolicy": "Never",
        "matchConditions": [{"name": "real", "expression": "!has(request.dryRun) || !request.dryRun"}],
        "mutations": [{"patchType": "JSONPatch", "jsonPatch": {"expression": widen}}]});
    for (plural, spec) in [("policies", policy), ("policybindings", json!({"policyName": "p"}))] {
        let path = format!("/apis/admissionregistration.k8s.io/v1/mutatingadmission{plural}");
        admin.create(&path, &json!({"metadata": {"name": "p"}, "spec": spec})).await;
        admin.get(&path).await;
    }
    let (remote, options) = (Remote::from_channel(cluster.channel_as("pat", &[])), WriteOptions::default());
    let target = |name: &str| Target::new(GroupVersionResource::new(GROUP, "v1", "clusterroles"), "", name);
    let body = |name: &str| role(name).to_string().into();
    for message in [
        pat.post(ROLES, &role("new")).await.message(),
        pat.put(&format!("{ROLES}/new"), &role("new")).await.message(),
        pat.put(&format!("{ROLES}/old"), &role("old")).await.message(),
        pat.merge(&format!("{ROLES}/old"), "{}").await.message(),
        remote.create(&target(""), body("new"), &options).await.unwrap_err().message,
        remote.update(&target("old"), body("old"), &options).await.unwrap_err().message,
        remote.patch(&target("old"), PatchType::Merge, body("old"), &options).await.unwrap_err().message,
    ] {
        assert!(message.contains("permissions not currently held"), "{message}");
    }
}

#[tokio::test]
async fn changing_an_aggregated_role_requires_all_permissions() {
    let cluster = Cluster::start().await;
    let (mut admin, mut pat) = (cluster.admin().await, role_writer(&cluster).await);
    let mut aggregated = role("aggregated");
    aggregated["aggregationRule"] = json!({"clusterRoleSelectors": [{"matchLabels": {"a": "b"}}]});
    admin.create(ROLES, &aggregated).await;
    for (patch, code) in [
        (json!({"aggregationRule": null, "rules": null}), 403),
        (json!({"metadata": {"labels": {"c": "d"}}}), 403),
        (json!({"metadata": {"annotations": {"c": "d"}}}), 403),
        (json!({"metadata": {"finalizers": ["example.com/keep"]}}), 200),
    ] {
        let response = pat.merge(&format!("{ROLES}/aggregated"), patch.to_string()).await;
        assert_eq!(response.code, code, "{patch}: {}", response.message());
    }
}

#[tokio::test]
async fn only_the_url_names_the_role_that_may_escalate() {
    let cluster = Cluster::start().await;
    let rules = json!([{"apiGroups": [GROUP], "resources": ["clusterroles"], "verbs": ["create", "update"]},
        {"apiGroups": [GROUP], "resources": ["clusterroles"], "verbs": ["escalate"], "resourceNames": ["r"]}]);
    cluster.admin().await.grant("pat", &rules).await;
    let (mut pat, mut wide) = (cluster.as_user("pat", &[]).await, role("r"));
    wait_for("the binding to count", async || pat.post(ROLES, &role("empty")).await.code == 201).await;
    wide["rules"] = json!([{"apiGroups": [""], "resources": ["secrets"], "verbs": ["get"]}]);
    assert_eq!(pat.post(ROLES, &wide).await.code, 403);
    assert_eq!(pat.put(&format!("{ROLES}/r"), &wide).await.code, 201);
    wide["metadata"] = json!({"name": "invalid", "labels": {"not a key": ""}});
    assert_eq!(pat.post(ROLES, &wide).await.code, 403, "escalation is checked before validation");
}
