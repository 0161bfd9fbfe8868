//! Tests logs and tunnels proxied through the API server to a node agent.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use http::{Method, Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};

use crate::harness::{ANN, Client, Cluster, DEADLINE, https, named, node, wait_for};

/// Creates a pod `p` with two containers, bound to a node with a running fake agent.
pub async fn pod(cluster: &Cluster) -> Client {
    let port = node::start(&cluster.authority).await;
    let mut admin = cluster.admin().await;
    admin.post("/api/v1/nodes", &named("Node", "n1")).await;
    let status = json!({"status": {"addresses": [{"type": "InternalIP", "address": "127.0.0.1"}],
        "daemonEndpoints": {"kubeletEndpoint": {"Port": port}}}});
    let patched = admin.merge("/api/v1/nodes/n1/status", status.to_string()).await;
    assert_eq!(patched.code, 200, "{:?}", patched.body);
    admin.post("/api/v1/namespaces/default/serviceaccounts", &named("ServiceAccount", "default")).await;
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": {"nodeName": "n1",
        "containers": [{"name": "c", "image": "i"}, {"name": "broken", "image": "i"}]}});
    admin.create("/api/v1/namespaces/default/pods", &pod).await;
    admin
}

pub const POD: &str = "/api/v1/namespaces/default/pods/p";

#[tokio::test]
async fn logs_come_from_the_agent_with_its_errors() {
    let cluster = Cluster::start().await;
    let mut admin = pod(&cluster).await;
    let logs = admin.get(&format!("{POD}/log?container=c&tailLines=3&follow=true")).await;
    assert_eq!(logs.body, "asked for /containerLogs/default/p/c?follow=true&tailLines=3\n");
    let waiting = admin.get(&format!("{POD}/log?container=broken")).await;
    assert_eq!(waiting.code, 400);
    assert_eq!(waiting.message(), "container \"broken\" in pod \"p\" is waiting to start: ContainerCreating");
    let which = admin.get(&format!("{POD}/log")).await.message();
    assert_eq!(which, "a container name must be specified for pod p, choose one of: [c broken]");
    assert_eq!(admin.get("/api/v1/namespaces/default/pods/none/log").await.code, 404);
    let unbound = json!({"metadata": {"name": "u"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    admin.create("/api/v1/namespaces/default/pods", &unbound).await;
    assert_eq!(admin.get("/api/v1/namespaces/default/pods/u/log").await.code, 204);
}

/// Makes `n1` report another port for its agent.
async fn move_agent(admin: &mut Client, port: u16) {
    let status = json!({"status": {"daemonEndpoints": {"kubeletEndpoint": {"Port": port}}}});
    admin.merge("/api/v1/nodes/n1/status", status.to_string()).await;
    // A consistent list waits for the cache.
    admin.get("/api/v1/nodes").await;
}

#[tokio::test]
async fn logs_can_skip_the_verification_of_the_agent() {
    let cluster = Cluster::start().await;
    let mut admin = pod(&cluster).await;
    let unknown = kontiki_apiserver::pki::Authority::create("unknown").unwrap();
    let issued = unknown.issue_server("system:node:n1", &[], &[], &[[127, 0, 0, 1].into()]).unwrap();
    let address =
        https::serve(&issued, Some(&cluster.authority), |_, _| async { Ok(Response::default()) }).await;
    move_agent(&mut admin, address.port()).await;
    for (skip, code) in [(false, 500), (true, 200), (false, 500)] {
        let path = format!("{POD}/log?container=c&insecureSkipTLSVerifyBackend={skip}");
        assert_eq!(admin.get(&path).await.code, code);
    }
}

#[tokio::test]
async fn a_proxied_backend_gets_the_clients_host_and_can_refuse_an_upgrade() {
    let cluster = Cluster::start().await;
    let mut admin = pod(&cluster).await;
    let issued =
        cluster.authority.issue_server("system:node:n1", &[], &[], &[[127, 0, 0, 1].into()]).unwrap();
    let address = https::serve(&issued, None, |request: Request<Incoming>, _| async move {
        let response = Response::builder().status(429).header("x-host", &request.headers()["host"]);
        Ok(response.body(Full::default()).unwrap())
    })
    .await;
    move_agent(&mut admin, address.port()).await;
    let other_port = admin.get("/api/v1/nodes/n1:9/proxy/x").await;
    assert_eq!(other_port.message(), "address not allowed", "the node has a loopback address");
    assert_eq!(other_port.code, 400);
    let response = admin.upgrading().open(Method::GET, "/api/v1/nodes/n1/proxy/x", "", "").await;
    assert_eq!(response.status(), 429);
    assert_ne!(response.headers()["x-host"], address.to_string());
}

#[tokio::test]
async fn an_upgrade_becomes_an_opaque_tunnel() {
    let cluster = Cluster::start().await;
    let admin = pod(&cluster).await;
    let mut client = admin.upgrading().with("sec-websocket-protocol", "v5.channel.k8s.io");
    let path = format!("{POD}/exec?container=c&command=ls&command=-l&stdout=true&stdin=true");
    let response = client.open(Method::GET, &path, "", "").await;
    assert_eq!(response.status(), 101);
    assert_eq!(response.headers()["sec-websocket-protocol"], "v5.channel.k8s.io");
    let mut tunnel = TokioIo::new(hyper::upgrade::on(response).await.unwrap());
    tunnel.write_all(b"hello\0\xff").await.unwrap();
    let expect = b"/exec/default/p/c?input=1&output=1&command=ls&command=-l\nhello\0\xff";
    let mut got = vec![0; expect.len()];
    tokio::time::timeout(DEADLINE, tunnel.read_exact(&mut got)).await.expect("in time").unwrap();
    assert_eq!(got, expect);
}

/// A mutating webhook that changes the options of connect requests.
async fn mutate(request: Request<Incoming>) -> https::Reply {
    let review: Value = serde_json::from_slice(&request.into_body().collect().await?.to_bytes()).unwrap();
    let replace = |path: &str, value: Value| json!({"op": "replace", "path": path, "value": value});
    let patch = match review["request"]["subResource"].as_str().unwrap() {
        "exec" => vec![replace("/command", json!(["safe", "-x"])), replace("/container", json!("c"))],
        "attach" => vec![replace("/stdin", Value::Null)],
        "portforward" => vec![replace("/ports", json!([8080]))],
        _ if review["request"]["object"]["path"] == "/secret" => vec![replace("/path", json!("/a b?"))],
        _ => Vec::new(),
    };
    let response = json!({"uid": review["request"]["uid"], "allowed": true, "patchType": "JSONPatch",
        "patch": STANDARD.encode(json!(patch).to_string())});
    let review =
        json!({"kind": "AdmissionReview", "apiVersion": "admission.k8s.io/v1", "response": response});
    Ok(Response::new(Full::new(review.to_string().into())))
}

#[tokio::test]
async fn a_connection_uses_the_options_that_admission_mutated() {
    const CONFIGURATIONS: &str = "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations";
    let cluster = Cluster::start().await;
    let mut admin = pod(&cluster).await;
    let issued = cluster.authority.issue_server("webhook", &[], &[], &[[127, 0, 0, 1].into()]).unwrap();
    let address = https::serve(&issued, None, |request, _| mutate(request)).await;
    let webhook = json!({"name": "m.x.io", "sideEffects": "None", "admissionReviewVersions": ["v1"],
        "clientConfig": {"url": format!("https://{address}"), "caBundle": STANDARD.encode(cluster.authority.certificate())},
        "rules": [{"operations": ["CONNECT"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["*/*"]}]});
    admin.create(CONFIGURATIONS, &json!({"metadata": {"name": "m"}, "webhooks": [webhook]})).await;
    admin.get(CONFIGURATIONS).await;
    for (path, expected) in [
        (
            format!("{POD}/exec?container=broken&command=rm&stdout=true"),
            "/exec/default/p/c?output=1&command=safe&command=-x",
        ),
        (format!("{POD}/attach?container=c&stdin=true&stdout=true"), "/attach/default/p/c?output=1"),
        (format!("{POD}/portforward?ports=22,23"), "/portForward/default/p?port=8080"),
        ("/api/v1/nodes/n1/proxy/%73ecret?q=1".into(), "/a%20b%3F?q=1"),
        ("/api/v1/nodes/n1/proxy/a%2Fb".into(), "/a/b"),
    ] {
        let response = cluster.admin().await.upgrading().open(Method::GET, &path, "", "").await;
        assert_eq!(response.status(), 101, "{path}");
        let mut tunnel = BufReader::new(TokioIo::new(hyper::upgrade::on(response).await.unwrap()));
        let mut line = String::new();
        tokio::time::timeout(DEADLINE, tunnel.read_line(&mut line)).await.expect("in time").unwrap();
        assert_eq!(line.trim_end(), expected);
    }
}

#[tokio::test]
async fn exec_requires_create_permission_even_with_get() {
    let cluster = Cluster::start().await;
    let mut admin = pod(&cluster).await;
    let rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";
    let role = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role", "metadata": {"name": "r"},
        "rules": [{"apiGroups": [""], "resources": ["pods/exec", "pods/log"], "verbs": ["get"]}]});
    let binding = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding", "metadata": {"name": "r"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "r"},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "ann"}]});
    assert_eq!(admin.post(&format!("{rbac}/roles"), &role).await.code, 201);
    assert_eq!(admin.post(&format!("{rbac}/rolebindings"), &binding).await.code, 201);
    let mut ann = cluster.with_token(ANN).await;
    let log = format!("{POD}/log?container=c");
    wait_for("the binding to count", async || ann.get(&log).await.code == 200).await;
    let mut ann = ann.with("connection", "Upgrade").with("upgrade", "websocket");
    let refused = ann.get(&format!("{POD}/exec?container=c&command=ls&stdout=true")).await;
    assert_eq!(refused.code, 403);
    assert!(refused.message().contains("cannot create resource \"pods/exec\""), "{}", refused.message());
}

#[tokio::test]
async fn connect_and_delete_collection_requests_return_the_warnings_of_admission() {
    const GROUP: &str = "/apis/admissionregistration.k8s.io/v1";
    let cluster = Cluster::start().await;
    let mut admin = pod(&cluster).await;
    let rule = json!({"operations": ["CONNECT", "DELETE"], "apiGroups": [""], "apiVersions": ["v1"],
        "resources": ["configmaps", "pods/proxy"]});
    let policy = json!({"metadata": {"name": "w"}, "spec": {"matchConstraints": {"resourceRules": [rule]},
        "validations": [{"expression": "false", "message": "careful"}]}});
    admin.create(&format!("{GROUP}/validatingadmissionpolicies"), &policy).await;
    let bindings = format!("{GROUP}/validatingadmissionpolicybindings");
    let spec = json!({"policyName": "w", "validationActions": ["Warn"]});
    admin.create(&bindings, &json!({"metadata": {"name": "w"}, "spec": spec})).await;
    admin.get(&bindings).await;
    let config_maps = "/api/v1/namespaces/default/configmaps";
    for name in ["a", "b"] {
        admin.create(config_maps, &named("ConfigMap", name)).await;
    }
    // The pod has no IP address, so the proxy request fails after admission.
    for (method, path) in [(Method::GET, format!("{POD}/proxy")), (Method::DELETE, config_maps.to_owned())] {
        let response = cluster.admin().await.open(method, &path, "", "").await;
        let warnings: Vec<_> = response.headers().get_all("warning").iter().collect();
        assert_eq!(warnings.len(), 1, "{path}: {warnings:?}");
        assert!(warnings[0].to_str().unwrap().contains("careful"), "{path}: {warnings:?}");
    }
}
