//! Delegated authentication and authorization: token webhooks, authenticating proxies and authorization
//! webhooks.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::{body::Incoming, service::service_fn};
use hyper_util::rt::TokioIo;
use kontiki_apiserver::{Options, pki};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use crate::harness::{Client, Cluster};

type RequestLog = Arc<Mutex<Vec<Value>>>;

/// Starts a review webhook. `judge` computes each review's status from its spec; if it returns null, the
/// webhook responds with 500. Returns the webhook's kubeconfig path and a log of its requests.
async fn webhook(dir: &Path, judge: fn(&Value) -> Value) -> (PathBuf, RequestLog) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let config = json!({"current-context": "x", "contexts": [{"name": "x", "context": {"cluster": "c"}}],
        "clusters": [{"name": "c", "cluster": {"server": format!("http://{}/review", listener.local_addr().unwrap())}}]});
    let (path, requests) = (dir.join("kubeconfig"), RequestLog::default());
    std::fs::write(&path, config.to_string()).unwrap();
    let seen = requests.clone();
    let response = service_fn(move |request: Request<Incoming>| {
        let seen = seen.clone();
        async move {
            let review: Value = serde_json::from_slice(&request.collect().await.unwrap().to_bytes()).unwrap();
            let status = judge(&review["spec"]);
            seen.lock().push(review);
            let body = Full::new(Bytes::from(json!({"status": status}).to_string()));
            Response::builder().status(if status.is_null() { 500 } else { 200 }).body(body)
        }
    });
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(
                hyper::server::conn::http1::Builder::new()
                    .serve_connection(TokioIo::new(stream), response.clone()),
            );
        }
    });
    (path, requests)
}

/// Returns the client's user name, taken from a 403 message. Empty if it is not authenticated.
async fn whoami(client: &mut Client) -> String {
    let response = client.get("/api/v1/secrets").await;
    match response.code.as_u16() {
        401 => String::new(),
        _ => response.message().split('"').nth(1).unwrap_or("somebody with rights").to_owned(),
    }
}

#[tokio::test]
async fn the_token_webhook_is_called_once_per_unknown_token() {
    let dir = tempfile::tempdir().unwrap();
    let (config, requests) = webhook(dir.path(), |spec| match spec["token"].as_str().unwrap() {
        "good" => json!({"authenticated": true, "user": {"username": "kim", "groups": ["ops"]}}),
        "breaks" => Value::Null,
        "errs" => json!({"error": "no directory"}),
        _ => json!({"authenticated": false}),
    })
    .await;
    let mut options = Options::default();
    options.delegated_authentication.token_webhook_config_file = Some(config);
    let cluster = Cluster::start_with(options, Default::default()).await;
    for (token, user, calls) in [
        ("good", "kim", 1),
        ("bad", "", 1),
        (crate::harness::ANN, "ann", 0),
        ("breaks", "", 10),
        ("errs", "", 2),
    ] {
        let mut client = cluster.with_token(token).await;
        assert_eq!([whoami(&mut client).await, whoami(&mut client).await], [user, user]);
        let requests = std::mem::take(&mut *requests.lock());
        assert_eq!(requests.len(), calls, "{token}");
        assert!(requests.iter().all(|review| review["apiVersion"] == "authentication.k8s.io/v1beta1"));
    }
}

#[tokio::test]
async fn only_a_proxy_with_the_right_certificate_names_users_in_headers() {
    let dir = tempfile::tempdir().unwrap();
    let proxies = pki::Authority::create("proxies").unwrap();
    std::fs::write(dir.path().join("ca"), proxies.certificate()).unwrap();
    let mut options = Options::default();
    options.delegated_authentication.requestheader_client_ca_file = Some(dir.path().join("ca"));
    options.delegated_authentication.requestheader_allowed_names = vec!["proxy".into()];
    let cluster = Cluster::start_with(options, Default::default()).await;
    let masters = ["system:masters"];
    for (issued, header, expected) in [
        (proxies.issue_client("proxy", &[]), "kim", "kim"),
        (proxies.issue_client("proxy", &masters), "", ""),
        (proxies.issue_client("other", &masters), "kim", ""),
        (cluster.authority.issue_client("proxy", &[]), "kim", "proxy"),
    ] {
        let mut client =
            Client::connect(&cluster, Some(&issued.unwrap())).await.with("x-remote-user", header);
        assert_eq!(whoami(&mut client).await, expected);
    }
    let mut stranger = cluster.without_certificate().await.with("x-remote-user", "kim");
    assert_eq!(whoami(&mut stranger).await, "system:anonymous");
    let proxy = Client::connect(&cluster, Some(&proxies.issue_client("proxy", &[]).unwrap())).await;
    let mut root = proxy.with("x-remote-user", "kim").with("x-remote-group", masters[0]);
    assert_eq!(root.get("/api/v1/secrets").await.code, 200);
}

#[tokio::test]
async fn an_untrusted_certificate_grants_nothing_and_does_not_hide_a_token() {
    let cluster = Cluster::start().await;
    let token = cluster.admin().await.create_service_account("robot").await;
    let forged = pki::Authority::create("test").unwrap().issue_client("root", &["system:masters"]).unwrap();
    for path in ["/api/v1/secrets", "/livez"] {
        assert_eq!(Client::connect(&cluster, Some(&forged)).await.get(path).await.code, 401, "{path}");
    }
    let client = Client::connect(&cluster, Some(&forged)).await;
    let user = whoami(&mut client.with("authorization", &format!("Bearer {token}"))).await;
    assert_eq!(user, "system:serviceaccount:default:robot");
}

/// Starts a server whose chain calls an authorization webhook first for resource requests.
async fn authorized_by_webhook(dir: &Path, failure_policy: &str) -> (Cluster, RequestLog) {
    let (config, requests) = webhook(dir, |spec| match spec["user"].as_str().unwrap() {
        "kim" => json!({"allowed": true}),
        "system:node:denied" => json!({"allowed": false, "denied": true, "reason": "not today"}),
        "system:node:both" => json!({"allowed": true, "denied": true}),
        "system:node:unsure" => json!({"allowed": false, "reason": "no policy"}),
        "system:node:breaks" | "breaks" => Value::Null,
        _ => json!({"allowed": false}),
    })
    .await;
    let webhook = json!({"timeout": "20s", "subjectAccessReviewVersion": "v1", "failurePolicy": failure_policy,
        "unauthorizedTTL": "10m", "connectionInfo": {"type": "KubeConfigFile", "kubeConfigFile": config},
        "matchConditionSubjectAccessReviewVersion": "v1", "matchConditions": [{"expression": "has(request.resourceAttributes)"},
            {"expression": "request.resourceAttributes.namespace != 'a' && !('b' in request.groups)"}]});
    (start_with_webhook(dir, &webhook).await, requests)
}

async fn start_with_webhook(dir: &Path, webhook: &Value) -> Cluster {
    let authorizers = json!([{"type": "Webhook", "name": "w", "webhook": webhook}, {"type": "Node", "name": "node"},
        {"type": "RBAC", "name": "rbac"}]);
    let file = json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthorizationConfiguration", "authorizers": authorizers});
    std::fs::write(dir.join("authorization"), file.to_string()).unwrap();
    let mut options = Options::default();
    options.authorization_config = Some(dir.join("authorization"));
    Cluster::start_with(options, Default::default()).await
}

async fn lists_services(cluster: &Cluster, user: &str) -> u16 {
    cluster.as_user(user, &["system:nodes"]).await.get("/api/v1/services").await.code.as_u16()
}

#[tokio::test]
async fn an_authorization_webhook_allows_denies_or_leaves_it_to_the_next() {
    let dir = tempfile::tempdir().unwrap();
    let (cluster, requests) = authorized_by_webhook(dir.path(), "NoOpinion").await;
    for (user, code) in [("kim", 200), ("ann", 403), ("system:node:n", 200), ("system:node:denied", 403)] {
        // A review names the certificate, so only requests with the same one share a response.
        let mut client = cluster.as_user(user, &["system:nodes"]).await;
        for _ in 0..2 {
            assert_eq!(client.get("/api/v1/services").await.code, code, "{user}");
        }
    }
    assert_eq!(
        cluster.as_user("kim", &[]).await.get("/metrics").await.code,
        403,
        "its condition leaves paths out"
    );
    assert_eq!(cluster.admin().await.get("/api/v1/services").await.code, 200);
    assert_eq!(requests.lock().len(), 4, "each response is cached");
    let attributes = json!({"verb": "list", "version": "v1", "resource": "services"});
    assert_eq!(requests.lock()[0]["spec"]["resourceAttributes"], attributes);
    assert_eq!(
        [lists_services(&cluster, "system:node:breaks").await, lists_services(&cluster, "breaks").await],
        [200, 500]
    );

    let review = json!({"spec": {"user": "system:node:denied", "resourceAttributes": {"verb": "get", "resource": "pods"}}});
    let response =
        cluster.admin().await.post("/apis/authorization.k8s.io/v1/subjectaccessreviews", &review).await;
    assert_eq!(response.json()["status"], json!({"allowed": false, "denied": true, "reason": "not today"}));
    assert_eq!(lists_services(&cluster, "system:node:both").await, 500);

    let mut node = cluster.as_user("system:node:unsure", &["system:nodes"]).await;
    let response = node.get("/api/v1/namespaces/b/secrets/s").await;
    assert!(response.message().contains("no policy\n"), "{}", response.message());
}

#[tokio::test]
async fn a_webhook_error_denies_according_to_the_failure_policy() {
    let dir = tempfile::tempdir().unwrap();
    let (cluster, _) = authorized_by_webhook(dir.path(), "Deny").await;
    assert_eq!(lists_services(&cluster, "system:node:breaks").await, 500);
    let pods = json!({"verb": "get", "resource": "pods"});
    let review = json!({"spec": {"user": "system:node:both", "resourceAttributes": pods}});
    let response =
        cluster.admin().await.post("/apis/authorization.k8s.io/v1/subjectaccessreviews", &review).await;
    assert_eq!(response.json()["status"]["denied"], true);
    assert!(response.json()["status"]["evaluationError"].is_string());
}

#[tokio::test]
async fn a_webhook_without_match_conditions_receives_paths_and_selectors() {
    let dir = tempfile::tempdir().unwrap();
    let (config, requests) = webhook(dir.path(), |_| json!({"allowed": true})).await;
    let webhook = json!({"timeout": "20s", "subjectAccessReviewVersion": "v1", "failurePolicy": "Deny",
        "connectionInfo": {"type": "KubeConfigFile", "kubeConfigFile": config}});
    let cluster = start_with_webhook(dir.path(), &webhook).await;
    let mut kim = cluster.as_user("kim", &[]).await;
    let selector = json!({"requirements": [{"key": "metadata.name", "operator": "NotIn", "values": ["p"]},
        {"key": "spec.nodeName", "operator": "In", "values": ["n"]}]});
    let field = "/spec/resourceAttributes/fieldSelector";
    let label = "/spec/resourceAttributes/labelSelector";
    let labels = json!({"requirements": [{"key": "a", "operator": "In", "values": ["b"]},
        {"key": "c", "operator": "DoesNotExist"}]});
    for (path, field, expected) in [
        ("/api/v1/pods?fieldSelector=metadata.name!%3Dp,spec.nodeName%3Dn", field, Some(selector)),
        ("/api/v1/pods", field, None),
        ("/api/v1/pods?labelSelector=a%3Db,!c,d%3E1", label, Some(labels.clone())),
        ("/api/v1/pods?labelSelector=d%3E1&fieldSelector=spec.nodeName%3Dn", label, None),
        ("/api", "/spec/nonResourceAttributes", Some(json!({"path": "/api", "verb": "get"}))),
    ] {
        assert_eq!(kim.get(path).await.code, 200, "{path}");
        assert_eq!(requests.lock().pop().unwrap().pointer(field), expected.as_ref(), "{path}");
    }

    let mut given = labels.clone();
    given["requirements"].as_array_mut().unwrap().push(json!({"key": "e", "operator": "Unknown"}));
    let secrets = json!({"verb": "list", "resource": "secrets", "labelSelector": given});
    let review = json!({"spec": {"resourceAttributes": secrets}});
    kim.create("/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", &review).await;
    assert_eq!(requests.lock().pop().unwrap().pointer(label), Some(&labels));
}

#[tokio::test]
async fn without_rbac_the_authorizers_decide_on_a_users_health_check() {
    let dir = tempfile::tempdir().unwrap();
    let file = json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthorizationConfiguration",
        "authorizers": [{"type": "AlwaysDeny", "name": "deny"}]});
    std::fs::write(dir.path().join("authorization"), file.to_string()).unwrap();
    let mut options = Options::default();
    options.authorization_config = Some(dir.path().join("authorization"));
    let cluster = Cluster::start_with(options, Default::default()).await;
    assert_eq!(cluster.as_user("kim", &[]).await.get("/livez").await.code, 403);
    assert_eq!(cluster.without_certificate().await.get("/livez").await.code, 200);
    let denied = cluster.without_certificate().await.get("/apis").await;
    assert!(denied.message().ends_with(r#""/apis": Everything is forbidden."#), "{}", denied.message());
    assert_eq!(cluster.as_user("system:node:n1", &["system:nodes"]).await.get("/livez").await.code, 200);
}

#[tokio::test]
async fn the_authentication_configuration_limits_anonymous_requests() {
    let dir = tempfile::tempdir().unwrap();
    let conditions = json!({"enabled": true, "conditions": [{"path": "/livez"}]});
    for (anonymous, livez) in [(conditions, 200), (json!({"enabled": false}), 401)] {
        let file = json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthenticationConfiguration",
            "anonymous": anonymous});
        std::fs::write(dir.path().join("authentication"), file.to_string()).unwrap();
        let mut options = Options::default();
        options.authentication_config = Some(dir.path().join("authentication"));
        let cluster = Cluster::start_with(options, Default::default()).await;
        let mut client = cluster.without_certificate().await;
        assert_eq!(client.get("/livez").await.code, livez);
        for path in ["/version", "/api/v1/pods"] {
            assert_eq!(client.get(path).await.code, 401, "{path}");
        }
    }
}
