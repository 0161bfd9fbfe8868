//! Access reviews and the decisions of the Node authorizer.

use http::Method;
use http_body_util::BodyExt as _;
use serde_json::{Value, json};

use crate::harness::{ACCOUNTS, ANN, Client, Cluster, DEADLINE, named, wait_for};

const PODS: &str = "/api/v1/namespaces/default/pods";
const REVIEWS: &str = "/apis/authorization.k8s.io/v1";

/// Whether node `n1` is authorized for `resource[.group][/subresource]` and `[namespace/]name`. A review skips
/// admission, whose overlapping checks would hide a fault in the authorizer.
async fn node_may(admin: &mut Client, verb: &str, resource: &str, key: &str) -> bool {
    let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
    let (resource, group) = resource.split_once('.').unwrap_or((resource, ""));
    let (namespace, name) = key.split_once('/').unwrap_or(("", key));
    let attributes = json!({"verb": verb, "group": group, "version": "v1", "resource": resource,
        "subresource": subresource, "namespace": namespace, "name": name});
    let spec =
        json!({"user": "system:node:n1", "groups": ["system:nodes"], "resourceAttributes": attributes});
    let review = admin.create(&format!("{REVIEWS}/subjectaccessreviews"), &json!({"spec": spec})).await;
    review["status"]["allowed"] == true
}

#[tokio::test]
async fn a_node_is_authorized_for_exactly_the_verbs_that_it_needs() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    admin.create("/api/v1/nodes", &named("Node", "n2")).await;
    wait_for("the node", async || !node_may(&mut admin, "patch", "nodes/status", "n2").await).await;
    for (resource, key, expected) in [
        ("nodes", "n1", "get list watch create update patch"),
        ("nodes", "n2", "get list watch"),
        ("nodes/status", "n1", "update patch"),
        ("nodes/status", "n2", ""),
        ("nodes/proxy", "n1", ""),
        ("pods", "default/absent", "get create delete"),
        ("pods/exec", "default/absent", ""),
        ("leases.coordination.k8s.io", "kube-node-lease/n1", "get create update patch delete"),
        ("leases.coordination.k8s.io", "kube-node-lease/n2", ""),
        ("leases.coordination.k8s.io", "kube-node-lease/", "create"),
        ("leases.coordination.k8s.io", "default/n1", ""),
        ("csinodes.storage.k8s.io", "n1", "get create update patch delete"),
        ("csinodes.storage.k8s.io/status", "n1", ""),
        ("resourceslices.resource.k8s.io", "", "create"),
        ("resourceslices.resource.k8s.io/status", "", ""),
        ("services", "default/s", "get list watch"),
        ("services/proxy", "default/s", ""),
        ("services.example.com", "default/s", ""),
        ("events", "default/e", "create update patch"),
        ("replicationcontrollers", "default/r", ""),
        ("certificatesigningrequests.certificates.k8s.io/approval", "r", ""),
    ] {
        let mut allowed = Vec::new();
        for verb in ["get", "list", "watch", "create", "update", "patch", "delete", "deletecollection"] {
            if node_may(&mut admin, verb, resource, key).await {
                allowed.push(verb);
            }
        }
        assert_eq!(allowed.join(" "), expected, "{resource} {key}");
    }
}

/// Builds the pod `p`, which uses the Secret `s`.
fn pod_on(node: &str) -> Value {
    let mut pod = named("Pod", "p");
    pod["spec"] = json!({"nodeName": node, "containers": [{"name": "c", "image": "i"}],
        "volumes": [{"name": "v", "secret": {"secretName": "s"}}]});
    pod
}

/// Whether a node's request holds a seat. It is then also authorized, because the server shares the test's
/// thread and does not yield between the two stages.
async fn executes_node_request(cluster: &Cluster) -> bool {
    let line = r#"current_executing_requests{flow_schema="system-nodes",priority_level="system"} 1"#;
    String::from_utf8_lossy(&cluster.admin().await.get("/metrics").await.body).contains(line)
}

#[tokio::test]
async fn a_node_cannot_wait_for_the_pod_of_another_node() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    let mut node = cluster.as_user("system:node:n1", &["system:nodes"]).await;
    admin.post(ACCOUNTS, &named("ServiceAccount", "default")).await;
    // An attempt is inconclusive if a background write or a timeout ends the wait before the pod exists.
    wait_for("a request that waits for the pod", async || {
        let path = format!("{PODS}/p?resourceVersion={}", cluster.kv.revision().0 + 1);
        let mut response = Box::pin(node.get(&path));
        tokio::select! {
            _ = &mut response => return false,
            () = wait_for("the request", async || executes_node_request(&cluster).await) => {}
        }
        admin.create(PODS, &pod_on("n2")).await;
        let response = response.await;
        assert!(matches!(response.code.as_u16(), 403 | 404 | 504), "{}", response.json());
        admin.delete(&format!("{PODS}/p?gracePeriodSeconds=0")).await;
        response.code == 403
    })
    .await;
}

#[tokio::test]
async fn a_node_cannot_keep_watching_the_secret_of_a_deleted_pod() {
    const SECRETS: &str = "/api/v1/namespaces/default/secrets";
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    let mut node = cluster.as_user("system:node:n1", &["system:nodes"]).await;
    admin.post(ACCOUNTS, &named("ServiceAccount", "default")).await;
    admin.create(SECRETS, &named("Secret", "s")).await;
    admin.create(PODS, &pod_on("n1")).await;
    wait_for("the pod", async || node_may(&mut admin, "get", "secrets", "default/s").await).await;
    let path = format!("{SECRETS}?watch=true&fieldSelector=metadata.name%3Ds");
    let mut events = node.open(Method::GET, &path, "", "").await.into_body();
    let added = events.frame().await.unwrap().unwrap().into_data().unwrap();
    assert!(added.starts_with(br#"{"type":"ADDED""#), "{added:?}");

    admin.delete(&format!("{PODS}/p?gracePeriodSeconds=0")).await;
    wait_for("the deletion", async || !node_may(&mut admin, "get", "secrets", "default/s").await).await;
    assert_eq!(admin.merge(&format!("{SECRETS}/s"), r#"{"stringData": {"k": "new"}}"#).await.code, 200);
    let rest = tokio::time::timeout(DEADLINE, events.collect()).await.unwrap().unwrap().to_bytes();
    assert!(!String::from_utf8_lossy(&rest).contains("MODIFIED"), "{rest:?}");
}

#[tokio::test]
async fn a_node_reads_a_certificate_only_if_its_listener_terminates_tls() {
    const GROUP: &str = "gateway.networking.k8s.io";
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    let table = [
        ("https", "HTTPS", None, true),
        ("tls", "TLS", Some("Terminate"), true),
        ("passthrough", "TLS", Some("Passthrough"), false),
        ("http", "HTTP", None, false),
    ];
    let listeners = table.map(|(secret, protocol, mode, _)| {
        json!({"protocol": protocol, "tls": {"mode": mode, "certificateRefs": [{"name": secret}]}})
    });
    let class = json!({"controllerName": api::GATEWAY_CONTROLLER});
    let gateway = json!({"gatewayClassName": "g", "listeners": listeners});
    for (kind, plural, scope, prefix, spec) in [
        ("GatewayClass", "gatewayclasses", "Cluster", "", class),
        ("Gateway", "gateways", "Namespaced", "namespaces/default/", gateway),
    ] {
        let schema =
            json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
        let definition = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": format!("{plural}.{GROUP}"), "annotations": {"api-approved.kubernetes.io": "unapproved"}},
            "spec": {"group": GROUP, "scope": scope, "names": {"plural": plural, "kind": kind},
                "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}]}});
        admin.create("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", &definition).await;
        let path = format!("/apis/{GROUP}/v1/{prefix}{plural}");
        wait_for(plural, async || admin.get(&path).await.code == 200).await;
        let object = json!({"apiVersion": format!("{GROUP}/v1"), "kind": kind, "metadata": {"name": "g"}, "spec": spec});
        admin.create(&path, &object).await;
    }
    wait_for("the watch cache", async || node_may(&mut admin, "get", "secrets", "default/https").await).await;
    for (secret, _, _, expected) in table {
        assert_eq!(
            node_may(&mut admin, "get", "secrets", &format!("default/{secret}")).await,
            expected,
            "{secret}"
        );
    }
}

#[tokio::test]
async fn an_invalid_access_review_is_rejected_with_its_kind_and_field() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    let pods = json!({"verb": "get", "resource": "pods", "namespace": "other"});
    let both = json!({"resourceAttributes": pods, "nonResourceAttributes": {"verb": "get", "path": "/"}});
    let elsewhere = json!({"user": "ann", "resourceAttributes": pods});
    for (prefix, kind, spec, field) in [
        ("", "SubjectAccessReview", json!({"resourceAttributes": pods}), "spec.user"),
        ("", "SubjectAccessReview", json!({"groups": ["dev"]}), "spec.resourceAttributes"),
        ("", "SelfSubjectAccessReview", both, "spec.resourceAttributes"),
        ("namespaces/default/", "LocalSubjectAccessReview", elsewhere, "spec.resourceAttributes.namespace"),
    ] {
        let path = format!("{REVIEWS}/{prefix}{}s", kind.to_lowercase());
        let status = admin.post(&path, &json!({"spec": spec})).await.json();
        assert_eq!(status["code"], 422, "{status}");
        assert_eq!(status["details"]["kind"], kind);
        assert_eq!(status["details"]["causes"][0]["field"], field);
    }
}

#[tokio::test]
async fn a_local_access_review_has_the_namespace_of_its_url() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    let path = format!("{REVIEWS}/namespaces/default/localsubjectaccessreviews");
    let spec = json!({"user": "ann", "resourceAttributes": {"verb": "get", "resource": "pods", "namespace": "default"}});
    assert_eq!(admin.post(&path, &json!({"spec": spec})).await.json()["metadata"]["namespace"], "default");
    assert_eq!(admin.post(&path, &json!({"metadata": {"namespace": "other"}, "spec": spec})).await.code, 400);
}

#[tokio::test]
async fn an_access_review_needs_empty_metadata_and_unambiguous_selectors() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    let raw = json!({"rawSelector": "a"});
    let both = json!({"rawSelector": "a", "requirements": [{"key": "a", "operator": "Exists"}]});
    let requiring = |key: &str, operator: &str, values: &[&str]| json!({"requirements": [{"key": key, "operator": operator, "values": values}]});
    for (name, selector, code) in [
        ("", &raw, 201),
        ("a", &raw, 422),
        ("", &both, 422),
        ("", &json!({}), 422),
        ("", &requiring("a", "Unknown", &[]), 201),
        ("", &requiring("e=f,g", "Exists", &[]), 422),
        ("", &requiring("a", "Exists", &["b"]), 422),
        ("", &requiring("a", "In", &[]), 422),
        ("", &requiring("a", "In", &["b,c"]), 422),
    ] {
        let review = json!({"metadata": {"name": name, "generation": 0, "creationTimestamp": null},
            "spec": {"resourceAttributes": {"labelSelector": selector}}});
        let response = admin.post(&format!("{REVIEWS}/selfsubjectaccessreviews"), &review).await;
        assert_eq!(response.code.as_u16(), code, "{review}");
    }
}

#[tokio::test]
async fn an_access_review_applies_its_field_selector() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    let requiring = |key: &str, operator: &str, values: &[&str]| {
        let requirement = json!({"key": key, "operator": operator, "values": values});
        json!({"requirements": [requirement]})
    };
    for (selector, is_allowed) in [
        (json!({"rawSelector": "spec.nodeName=n1"}), true),
        (json!({"rawSelector": "spec.nodeName=n2"}), false),
        (requiring("spec.nodeName", "In", &["n1"]), true),
        (requiring("spec.nodeName", "NotIn", &["n1"]), false),
        (requiring("spec.nodeName", "In", &["n1", "n2"]), false),
        (requiring("a", "In", &["b,spec.nodeName=n1"]), false),
        (requiring("a=b,spec.nodeName", "In", &["n1"]), false),
    ] {
        let pods = json!({"verb": "list", "version": "v1", "resource": "pods", "fieldSelector": selector});
        let spec = json!({"user": "system:node:n1", "groups": ["system:nodes"], "resourceAttributes": pods});
        let review = admin.create(&format!("{REVIEWS}/subjectaccessreviews"), &json!({"spec": spec})).await;
        assert_eq!(review["status"]["allowed"] == true, is_allowed, "{selector}");
    }
}

async fn has_rule(client: &mut Client, list: &str, rule: &Value) -> bool {
    let review = json!({"spec": {"namespace": "default"}});
    let review = client.create(&format!("{REVIEWS}/selfsubjectrulesreviews"), &review).await;
    review["status"][list].as_array().unwrap().contains(rule)
}

#[tokio::test]
async fn a_rules_review_lists_bound_rules_and_wildcards_for_administrators() {
    let cluster = Cluster::start().await;
    let (mut admin, mut ann) = (cluster.admin().await, cluster.as_user("ann", &[]).await);
    // Administrators bypass RBAC, so their rules must not depend on this binding.
    let unbound = r#"{"subjects": null}"#;
    let binding = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings/cluster-admin";
    assert_eq!(admin.merge(binding, unbound).await.code, 200);
    let rule = json!({"verbs": ["get"], "apiGroups": [""], "resources": ["pods"]});
    admin.grant("ann", &json!([rule])).await;
    wait_for("the bound rule", async || has_rule(&mut ann, "resourceRules", &rule).await).await;
    for (list, rule) in [
        ("resourceRules", json!({"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"]})),
        ("nonResourceRules", json!({"verbs": ["*"], "nonResourceURLs": ["*"]})),
    ] {
        assert!(has_rule(&mut admin, list, &rule).await, "{list}");
        assert!(!has_rule(&mut ann, list, &rule).await, "{list}");
    }
}

#[tokio::test]
async fn an_access_review_reports_what_it_could_not_evaluate() {
    let cluster = Cluster::start().await;
    let (mut admin, mut ann) = (cluster.admin().await, cluster.as_user("ann", &["dev"]).await);
    admin.grant("ann", &json!([{"verbs": ["get"], "nonResourceURLs": ["*"]}])).await;
    let path = format!("{REVIEWS}/selfsubjectaccessreviews");
    let mut status = async |spec: Value| ann.create(&path, &json!({"spec": spec})).await["status"].take();
    let url = json!({"nonResourceAttributes": {"verb": "get", "path": "/x"}});
    wait_for("the binding to count", async || status(url.clone()).await["allowed"] == true).await;
    let exists = json!({"key": "a", "operator": "Exists"});
    for (attributes, error) in [
        (json!({"verb": "get"}), None),
        (json!({"labelSelector": {"requirements": [exists]}}), None),
        (json!({"fieldSelector": {"rawSelector": "a"}}), Some("fieldSelector ignored")),
        (
            json!({"labelSelector": {"requirements": [exists, {"key": "a", "operator": "New"}]}}),
            Some("labelSelector partially ignored"),
        ),
    ] {
        let status = status(json!({"resourceAttributes": attributes})).await;
        let error = error.map(|error| format!("spec.resourceAttributes.{error} due to parse error"));
        assert_eq!((&status["allowed"], &status["evaluationError"]), (&json!(false), &json!(error)));
    }
}

#[tokio::test]
async fn a_rules_review_lists_each_rule_once_and_reports_missing_roles() {
    let cluster = Cluster::start().await;
    let (mut admin, mut ann) = (cluster.admin().await, cluster.as_user("ann", &["dev", "ops"]).await);
    for (role, kind, name) in [("admin", "User", "ann"), ("view", "Group", "dev"), ("lost", "Group", "ops")] {
        admin.bind_cluster_role(role, json!({"kind": kind, "name": name})).await;
    }
    let (path, review) =
        (format!("{REVIEWS}/selfsubjectrulesreviews"), json!({"spec": {"namespace": "default"}}));
    let error = r#"clusterrole.rbac.authorization.k8s.io "lost" not found"#;
    wait_for("the bindings", async || {
        ann.post(&path, &review).await.json()["status"]["evaluationError"] == error
    })
    .await;
    let reviewed = ann.create(&path, &review).await;
    let rules = reviewed["status"]["resourceRules"].as_array().unwrap();
    assert_eq!(rules.iter().filter(|rule| rule["resources"] == json!(["namespaces"])).count(), 1);
}

#[tokio::test]
async fn a_review_is_decoded_like_other_objects() {
    const TOKENS: &str = "/apis/authentication.k8s.io/v1/tokenreviews";
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    let path = format!("{REVIEWS}/selfsubjectaccessreviews?fieldValidation=Strict");
    for (attributes, code) in
        [(json!({"namespace": "a"}), 201), (json!({"namespace": 1}), 400), (json!({"verbs": "get"}), 400)]
    {
        let review = json!({"spec": {"resourceAttributes": attributes}});
        assert_eq!(admin.post(&path, &review).await.code.as_u16(), code, "{attributes}");
    }
    assert_eq!(admin.post(TOKENS, &json!({"spec": {}})).await.code, 400);
    let status = admin.create(TOKENS, &json!({"spec": {"token": format!("{ANN}\n")}})).await["status"].take();
    assert_eq!(status["user"]["username"], "ann");
    assert_eq!(status["audiences"].as_array().unwrap().len(), 1, "{status}");
}

#[tokio::test]
async fn a_node_watches_its_pod_by_name_and_reads_the_secrets_of_its_volumes() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    admin.post(ACCOUNTS, &named("ServiceAccount", "default")).await;
    let mut volume = named("PersistentVolume", "v");
    volume["spec"] = json!({"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"],
        "claimRef": {"namespace": "default", "name": "data"}, "azureFile": {"shareName": "s", "secretName": "key"}});
    admin.create("/api/v1/persistentvolumes", &volume).await;
    assert!(!node_may(&mut admin, "watch", "pods", "default/p").await);
    let mut pod = pod_on("n1");
    pod["spec"]["volumes"] = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
    admin.create(PODS, &pod).await;
    wait_for("the pod", async || node_may(&mut admin, "watch", "pods", "default/p").await).await;
    assert!(node_may(&mut admin, "get", "secrets", "default/key").await);
    assert!(!node_may(&mut admin, "get", "secrets", "other/key").await);
}

#[tokio::test]
async fn an_update_needs_the_create_verb_only_when_it_creates() {
    let cluster = Cluster::start().await;
    let rules = json!([{"apiGroups": [""], "resources": ["endpoints"], "verbs": ["list", "update"]}]);
    cluster.admin().await.grant("bob", &rules).await;
    let mut bob = cluster.as_user("bob", &[]).await;
    wait_for("the role to count", async || bob.get("/api/v1/endpoints").await.code == 200).await;
    for (uid, code) in [("", 403), ("deleted", 409)] {
        let body = json!({"metadata": {"name": "a", "uid": uid}});
        assert_eq!(bob.put("/api/v1/namespaces/default/endpoints/a", &body).await.code, code, "{uid}");
    }
}

#[tokio::test]
async fn a_path_below_a_subresource_is_authorized_before_it_is_routed() {
    let cluster = Cluster::start().await;
    let path = "/api/v1/namespaces/default/status/more";
    assert_eq!(cluster.admin().await.get(path).await.code, 404);
    assert_eq!(cluster.as_user("kim", &[]).await.get(path).await.code, 403);
}
