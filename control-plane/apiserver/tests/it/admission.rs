//! Admission checks that need the API server: those of token requests, and those that depend on a node.

use api::{
    GroupVersionResource, identity,
    objects::{Objects as _, Target},
};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use http::Method;
use serde_json::{Value, json};

use crate::harness::{ACCOUNTS, Client, Cluster, named, wait_for};

const DEFAULT: &str = "/api/v1/namespaces/default";

/// Creates a pod that requests one CPU and uses the claim `data`.
async fn create_pod(admin: &mut Client, name: &str, node: &str) {
    admin.post(&format!("{DEFAULT}/serviceaccounts"), &named("ServiceAccount", "default")).await;
    let mut pod = named("Pod", name);
    pod["spec"] = json!({"nodeName": node,
        "containers": [{"name": "c", "image": "i", "resources": {"requests": {"cpu": "1"}}}],
        "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]});
    admin.create(&format!("{DEFAULT}/pods"), &pod).await;
}

#[tokio::test]
async fn a_node_updates_only_the_resize_status_of_a_volume_claim() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    let mut claim = named("PersistentVolumeClaim", "data");
    claim["spec"] = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    admin.create(&format!("{DEFAULT}/persistentvolumeclaims"), &claim).await;
    create_pod(&mut admin, "p", "n1").await;
    let mut node = cluster.as_user("system:node:n1", &["system:nodes"]).await;
    let path = format!("{DEFAULT}/persistentvolumeclaims/data/status");
    let claim = format!("{DEFAULT}/persistentvolumeclaims/data");
    wait_for("access to the claim", async || node.get(&claim).await.code == 200).await;
    assert_eq!(node.get(&path).await.code, 403);
    assert_eq!(node.get("/api/v1/persistentvolumes/absent/status").await.code, 403);
    for (status, code) in [
        (json!({"capacity": {"storage": "2Gi"}}), 200),
        (json!({"conditions": [{"type": "Resizing", "status": "True"}]}), 200),
        (json!({"allocatedResources": {"storage": "2Gi"}}), 200),
        (json!({"allocatedResourceStatuses": {"storage": "NodeResizeInProgress"}}), 200),
        (json!({"phase": "Lost"}), 403),
        (json!({"accessModes": ["ReadWriteMany"]}), 403),
    ] {
        let response = node.merge(&path, json!({"status": status}).to_string()).await;
        assert_eq!(response.code, code, "{status}: {}", response.message());
    }
}

#[tokio::test]
async fn a_node_manages_only_its_own_resource_slices() {
    const SLICES: &str = "/apis/resource.k8s.io/v1/resourceslices";
    let cluster = Cluster::start().await;
    let mut n1 = cluster.as_user("system:node:n1", &["system:nodes"]).await;
    let mut n2 = cluster.as_user("system:node:n2", &["system:nodes"]).await;
    let slice = json!({"apiVersion": "resource.k8s.io/v1", "kind": "ResourceSlice", "metadata": {"name": "s"},
        "spec": {"nodeName": "n1", "driver": "example.com", "pool": {"name": "p", "resourceSliceCount": 1}}});
    let refused = n2.post(SLICES, &slice).await.message();
    assert!(refused.ends_with("the same NodeName as the requesting node"), "{refused}");
    n1.create(SLICES, &slice).await;
    let (one, selected) = (format!("{SLICES}/s"), format!("{SLICES}?fieldSelector=spec.nodeName%3Dn1"));
    wait_for("access to the slice", async || n1.get(&one).await.code == 200).await;
    let patch = r#"{"spec": {"pool": {"generation": 2}}}"#;
    for (node, code) in [(&mut n2, 403), (&mut n1, 200)] {
        assert_eq!(node.get(SLICES).await.code, 403);
        assert_eq!(node.get(&selected).await.code, code);
        assert_eq!(node.merge(&one, patch).await.code, code);
        assert_eq!(node.delete(&selected).await.code, code);
    }
    assert_eq!(cluster.admin().await.get(&one).await.code, 404);
}

#[tokio::test]
async fn a_node_local_driver_reports_only_devices_allocated_to_exactly_its_node() {
    const CLAIMS: &str = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims";
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    let rule = |verb: &str, resource: &str| json!({"verbs": [verb], "apiGroups": ["resource.k8s.io"], "resources": [resource]});
    let rules = [
        rule("list", "resourceclaims"),
        rule("patch", "resourceclaims/status"),
        rule("associated-node:patch", "resourceclaims/driver"),
    ];
    let user = "system:serviceaccount:default:driver";
    admin.grant(user, &json!(rules)).await;
    let driver = cluster.admin().await.with("impersonate-user", user);
    let mut driver = driver.with("impersonate-extra-authentication.kubernetes.io%2fnode-name", "n1");
    wait_for("the driver's role", async || driver.get(CLAIMS).await.code == 200).await;
    let term = |operator: &str, node: &str| json!({"matchFields": [{"key": "metadata.name", "operator": operator, "values": [node]}]});
    let selector = |terms: &[Value]| json!({"nodeSelectorTerms": terms});
    let mut labeled = term("In", "n1");
    labeled["matchExpressions"] = json!([{"key": "a", "operator": "Exists"}]);
    for (name, selector, code) in [
        ("own", selector(&[term("In", "n1")]), 200),
        ("other", selector(&[term("In", "n2")]), 422),
        ("negated", selector(&[term("NotIn", "n1")]), 422),
        ("either", selector(&[term("In", "n1"), term("In", "n2")]), 422),
        ("labeled", selector(&[labeled]), 422),
        ("anywhere", Value::Null, 422),
    ] {
        let claim = json!({"apiVersion": "resource.k8s.io/v1", "kind": "ResourceClaim", "metadata": {"name": name},
            "spec": {"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "c"}}]}}});
        admin.create(CLAIMS, &claim).await;
        let path = format!("{CLAIMS}/{name}/status");
        let result = json!({"request": "r", "driver": "example.com", "pool": "p", "device": "d"});
        let allocation = json!({"nodeSelector": selector, "devices": {"results": [result]}});
        let response = admin.merge(&path, json!({"status": {"allocation": allocation}}).to_string()).await;
        assert_eq!(response.code, 200, "{name}: {}", response.message());
        let report = r#"{"status": {"devices": [{"driver": "example.com", "pool": "p", "device": "d"}]}}"#;
        let response = driver.merge(&path, report).await;
        assert_eq!(response.code, code, "{name}: {}", response.message());
        assert_eq!(response.message().contains("arbitrary-node:update"), code == 422, "{name}");
    }
}

#[tokio::test]
async fn a_resize_must_fit_the_node_of_the_pod() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    let mut node = named("Node", "n1");
    node["status"] = json!({"allocatable": {"cpu": "2"}});
    admin.create("/api/v1/nodes", &node).await;
    for (name, node, cpu, code, message, cause) in [
        ("fits", "n1", "2", 200, "", None),
        ("exceeds", "n1", "3", 403, "cpu, requested: 3000, allocatable: 2000", Some("NodeCapacity")),
        ("unscheduled", "", "3", 200, "", None),
        ("orphaned", "gone", "2", 403, r#"node "gone" not found"#, None),
        ("unchanged", "gone", "1", 200, "", None),
    ] {
        create_pod(&mut admin, name, node).await;
        let patch = json!({"spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]}});
        let path = format!("{DEFAULT}/pods/{name}/resize");
        let response = admin
            .send(Method::PATCH, &path, "application/strategic-merge-patch+json", patch.to_string())
            .await;
        assert_eq!(response.code, code, "{name}: {}", response.message());
        assert!(response.message().ends_with(message), "{name}: {}", response.message());
        assert_eq!(response.json()["details"]["causes"][0]["reason"].as_str(), cause, "{name}");
    }
}

#[tokio::test]
async fn token_requests_pass_admission_on_both_transports() {
    const GROUP: &str = "/apis/admissionregistration.k8s.io/v1";
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    create_pod(&mut admin, "p", "n1").await;
    let rules = json!({"resourceRules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"],
        "resources": ["serviceaccounts/token"]}]});
    let rule = "object.spec.expirationSeconds < 3600 && size(object.spec.audiences) == 1 && object.metadata.name == 'default'";
    let shorten = "[JSONPatch{op: 'replace', path: '/spec/expirationSeconds', value: 700}]";
    for (kind, spec, binding) in [
        (
            "validating",
            json!({"matchConstraints": rules, "validations": [{"expression": rule, "message": "too long"}]}),
            json!({"policyName": "p", "validationActions": ["Deny"]}),
        ),
        (
            "mutating",
            json!({"matchConstraints": rules, "reinvocationPolicy": "Never",
                "matchConditions": [{"name": "long", "expression": "object.spec.expirationSeconds > 3600"}],
                "mutations": [{"patchType": "JSONPatch", "jsonPatch": {"expression": shorten}}]}),
            json!({"policyName": "p"}),
        ),
    ] {
        for (plural, spec) in [("admissionpolicies", spec), ("admissionpolicybindings", binding)] {
            let path = format!("{GROUP}/{kind}{plural}");
            admin.create(&path, &json!({"metadata": {"name": "p"}, "spec": spec})).await;
            admin.get(&path).await;
        }
    }
    let (path, remote) = (format!("{ACCOUNTS}/default/token"), cluster.remote());
    let accounts = GroupVersionResource::new("", "v1", "serviceaccounts");
    let target = Target::new(accounts, "default", "default").subresource("token");
    for (spec, expected) in [
        (json!({"expirationSeconds": 600}), Ok(600)),
        (json!({"expirationSeconds": 7200}), Ok(700)),
        (Value::Null, Err("denied request: too long")),
        (json!("text"), Err("cannot be handled as a TokenRequest")),
    ] {
        let body = json!({"spec": spec});
        let by_grpc = match remote.create(&target, body.to_string().into(), &Default::default()).await {
            Ok(issued) => serde_json::from_slice(&issued).unwrap(),
            Err(refused) => json!(refused),
        };
        for response in [admin.post(&path, &body).await.json(), by_grpc] {
            match expected {
                Ok(seconds) => assert_eq!(response["spec"]["expirationSeconds"], seconds, "{response}"),
                Err(why) => assert!(response["message"].to_string().contains(why), "{response}"),
            }
        }
    }

    // The default audiences do not count as audiences that a node requested.
    let pod = admin.get(&format!("{DEFAULT}/pods/p")).await.json();
    let bound = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": pod["metadata"]["uid"]});
    let body = json!({"spec": {"expirationSeconds": 600, "boundObjectRef": bound}});
    let mut node = cluster.as_user("system:node:n1", &["system:nodes"]).await;
    wait_for("the pod's token", async || node.post(&path, &body).await.code == 201).await;

    // Rules for token requests apply to legacy tokens too, but do not stop the token controller.
    let secret = json!({"metadata": {"name": "s", "annotations": {identity::ACCOUNT_NAME: "default"}},
        "type": identity::TOKEN_SECRET_TYPE});
    admin.create(&format!("{DEFAULT}/secrets"), &secret).await;
    let legacy = json!({"metadata": {"annotations": {identity::LEGACY_TOKEN: ""}},
        "spec": {"expirationSeconds": 600, "boundObjectRef": {"apiVersion": "v1", "kind": "Secret", "name": "s"}}});
    let refused = admin.post(&path, &legacy).await.message();
    assert!(refused.contains("denied request"), "{refused}");
    for user in ["system:serviceaccount:kube-system:kontiki-serviceaccount-token", identity::TOKEN_ROTATION] {
        assert!(identity::is_internal(user), "a token webhook or a signing request could claim {user}");
        let issued = cluster.as_user(user, &["system:masters"]).await.create(&path, &legacy).await;
        assert!(issued["status"]["expirationTimestamp"].is_null(), "{issued}");
    }
}

#[tokio::test]
async fn tokens_have_the_requested_lifetime_unless_they_are_extended() {
    const YEAR_S: i64 = 365 * 86_400;
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    create_pod(&mut admin, "p", "n1").await;
    let path = format!("{ACCOUNTS}/default/token");
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "name": "p"});
    for (spec, lifetime_s) in [
        (json!({"expirationSeconds": 10 * YEAR_S}), 10 * YEAR_S),
        (json!({"expirationSeconds": 3607}), 3607),
        (json!({"expirationSeconds": 3600, "boundObjectRef": pod}), 3600),
        (json!({"expirationSeconds": 3607, "boundObjectRef": pod, "audiences": ["vault"]}), 3607),
        (json!({"expirationSeconds": 3607, "boundObjectRef": pod}), YEAR_S),
    ] {
        let status = admin.create(&path, &json!({"spec": spec})).await["status"].take();
        let payload = status["token"].as_str().unwrap().split('.').nth(1).unwrap();
        let claims: Value = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(payload).unwrap()).unwrap();
        let issued = claims["iat"].as_i64().unwrap();
        let requested = issued + spec["expirationSeconds"].as_i64().unwrap();
        let reported: jiff::Timestamp = status["expirationTimestamp"].as_str().unwrap().parse().unwrap();
        assert_eq!(claims["exp"], issued + lifetime_s, "{spec}");
        assert_eq!(reported.as_second(), requested, "{spec}");
        let warn_after = claims["kubernetes.io"]["warnafter"].as_i64();
        assert_eq!(warn_after, (lifetime_s == YEAR_S).then_some(requested), "{spec}");
    }
    for seconds in [599, (1_i64 << 32) + 1] {
        assert_eq!(admin.post(&path, &json!({"spec": {"expirationSeconds": seconds}})).await.code, 422);
    }
}

#[tokio::test]
async fn a_large_token_is_accepted() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    admin.create(ACCOUNTS, &named("ServiceAccount", "bot")).await;
    let audiences = ["x".repeat(32 * 1024)];
    let request = json!({"spec": {"audiences": audiences}});
    let issued = admin.create(&format!("{ACCOUNTS}/bot/token"), &request).await;
    let review = json!({"spec": {"token": issued["status"]["token"], "audiences": audiences}});
    let reviewed = admin.create("/apis/authentication.k8s.io/v1/tokenreviews", &review).await;
    assert_eq!(reviewed["status"]["authenticated"], true);
}
