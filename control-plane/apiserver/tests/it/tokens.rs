//! Service account tokens: their bound objects, their audit annotations, and the issuer's documents.

use http::Method;
use serde_json::{Value, json};

use crate::harness::{ACCOUNTS, Client, Cluster, named, wait_for};

const TOKEN: &str = "/api/v1/namespaces/default/serviceaccounts/default/token";

async fn review(admin: &mut Client, issued: &Value) -> Value {
    let review = json!({"spec": {"token": issued["status"]["token"]}});
    admin.create("/apis/authentication.k8s.io/v1/tokenreviews", &review).await["status"].take()
}

fn bound_to(api_version: &str, kind: &str, name: &str) -> Value {
    json!({"spec": {"boundObjectRef": {"apiVersion": api_version, "kind": kind, "name": name}}})
}

/// Creates the service account `default`, and the pod `p` on node `n1` without a token volume.
async fn create_pod(admin: &mut Client) -> Value {
    admin.create(ACCOUNTS, &named("ServiceAccount", "default")).await;
    let mut pod = named("Pod", "p");
    pod["spec"] = json!({"nodeName": "n1", "automountServiceAccountToken": false,
        "containers": [{"name": "c", "image": "i"}]});
    admin.create("/api/v1/namespaces/default/pods", &pod).await
}

#[tokio::test]
async fn a_token_request_must_name_its_account_and_a_core_object() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    create_pod(&mut admin).await;
    let uid = admin.get(&format!("{ACCOUNTS}/default")).await.json()["metadata"]["uid"].take();
    for (request, code) in [
        (json!({"metadata": {"name": "default", "uid": uid}}), 201),
        (json!({"metadata": {"name": "other"}}), 422),
        (json!({"metadata": {"uid": "other"}}), 409),
        (bound_to("example.com/v1", "Pod", "p"), 400),
        (bound_to("v1", "Node", "n1"), 404),
    ] {
        assert_eq!(admin.post(TOKEN, &request).await.code.as_u16(), code, "{request}");
    }
    assert_eq!(admin.create(TOKEN, &json!({})).await["metadata"]["uid"], uid);
}

#[tokio::test]
async fn only_a_token_that_is_bound_to_a_node_ends_with_it() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    create_pod(&mut admin).await;
    let early = admin.create(TOKEN, &bound_to("v1", "Pod", "p")).await;
    let extra = review(&mut admin, &early).await["user"]["extra"].take();
    assert_eq!(extra["authentication.kubernetes.io/node-name"], json!(["n1"]));
    assert_eq!(extra.get("authentication.kubernetes.io/node-uid"), None);

    admin.create("/api/v1/nodes", &named("Node", "n1")).await;
    let of_node = admin.create(TOKEN, &bound_to("v1", "Node", "n1")).await;
    let of_pod = admin.create(TOKEN, &bound_to("v1", "Pod", "p")).await;
    assert_eq!(review(&mut admin, &of_node).await["authenticated"], true);
    assert_eq!(admin.delete("/api/v1/nodes/n1").await.code, 200);
    wait_for("the token to end", async || review(&mut admin, &of_node).await["authenticated"] != true).await;
    assert_eq!(review(&mut admin, &of_pod).await["authenticated"], true);
}

#[tokio::test]
async fn a_role_can_allow_a_node_the_default_audience_but_no_other_binding() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    let mut request = bound_to("v1", "Pod", "p");
    request["spec"]["boundObjectRef"]["uid"] = create_pod(&mut admin).await["metadata"]["uid"].take();
    let mut node = cluster.as_user("system:node:n1", &["system:nodes"]).await;
    wait_for("the pod", async || node.post(TOKEN, &request).await.message().contains("audience")).await;
    let rule =
        json!({"verbs": ["request-serviceaccounts-token-audience"], "apiGroups": [""], "resources": [""]});
    admin.grant("system:node:n1", &json!([rule])).await;
    wait_for("the role", async || node.post(TOKEN, &request).await.code == 201).await;
    assert_eq!(node.post(TOKEN, &bound_to("v1", "Secret", "absent")).await.code, 403);
    request["spec"]["boundObjectRef"]["apiVersion"] = json!("v2");
    assert_eq!(node.post(TOKEN, &request).await.code, 403);
}

#[tokio::test]
async fn a_node_gets_the_audience_of_a_volume_driver_or_the_reason_why_not() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    admin.create(ACCOUNTS, &named("ServiceAccount", "default")).await;
    let mut pod = named("Pod", "p");
    pod["spec"] = json!({"nodeName": "n1", "containers": [{"name": "c", "image": "i"}],
        "volumes": [{"name": "v", "azureFile": {"secretName": "s", "shareName": "s"}}]});
    let uid = admin.create("/api/v1/namespaces/default/pods", &pod).await["metadata"]["uid"].take();
    let mut request = bound_to("v1", "Pod", "p");
    request["spec"]["audiences"] = json!(["storage"]);
    let mut node = cluster.as_user("system:node:n1", &["system:nodes"]).await;
    for (uid, why) in [
        (json!("other"), "does not match the UID in record"),
        (uid, r#"csidriver.storage.k8s.io "file.csi.azure.com" not found"#),
    ] {
        request["spec"]["boundObjectRef"]["uid"] = uid;
        wait_for(why, async || node.post(TOKEN, &request).await.message().contains(why)).await;
        assert_eq!(node.post(TOKEN, &request).await.code, 403, "{why}");
    }
    let driver = json!({"metadata": {"name": "file.csi.azure.com"}, "spec": {"tokenRequests": [{"audience": "storage"}]}});
    admin.create("/apis/storage.k8s.io/v1/csidrivers", &driver).await;
    wait_for("the driver", async || node.post(TOKEN, &request).await.code == 201).await;
}

#[tokio::test]
async fn the_documents_of_the_issuer_can_be_cached() {
    let cluster = Cluster::start().await;
    for (path, media) in [
        ("/.well-known/openid-configuration", "application/json"),
        ("/openid/v1/jwks", "application/jwk-set+json"),
    ] {
        let response = cluster.admin().await.open(Method::GET, path, "", "").await;
        assert_eq!(response.headers()["content-type"], media);
        assert_eq!(response.headers()["cache-control"], "public, max-age=3600");
    }
}
