//! Type checking warnings in the status of a ValidatingAdmissionPolicy.

use serde_json::json;

use crate::harness::{Cluster, wait_for};

#[tokio::test]
async fn policy_status_warns_about_undefined_fields() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    let policies = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies";
    let rule = json!({"apiGroups": ["apps"], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["deployments"]});
    let more = |group: &str, resources: &[&str]| json!({"apiGroups": [group], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": resources});
    let batch = more("batch", &["jobs", "cronjobs"]);
    let networking = more("networking.k8s.io", &["ingresses", "ingressclasses", "networkpolicies"]);
    let rbac =
        more("rbac.authorization.k8s.io", &["roles", "rolebindings", "clusterroles", "clusterrolebindings"]);
    let rules = [batch, networking, rbac, more("storage.k8s.io", &["storageclasses"]), rule];
    let policy = json!({"metadata": {"name": "p"}, "spec": {"matchConstraints": {"resourceRules": rules},
        "validations": [{"expression": "object.metadata.name != ''"}, {"expression": "object.replicas > 1"}]}});
    assert_eq!(admin.post(policies, &policy).await.code, 201);
    let mut status = async || admin.get(&format!("{policies}/p")).await.json()["status"].clone();
    wait_for("the check", async || status().await["observedGeneration"] == 1).await;
    let warnings = status().await["typeChecking"]["expressionWarnings"].clone();
    assert_eq!((&warnings[0]["fieldRef"], warnings.get(1)), (&json!("spec.validations[1].expression"), None));
    let warning = warnings[0]["warning"].as_str().unwrap();
    assert_eq!(warning.matches(", Kind=").count(), 11, "{warning}");
    assert!(
        warning.starts_with("apps/v1, Kind=Deployment: ERROR")
            && warning.contains("undefined field 'replicas'"),
        "{warning}"
    );
}
