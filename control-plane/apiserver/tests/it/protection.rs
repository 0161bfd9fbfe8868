//! Security tests: credential revocation, encryption at rest and connection limits.

use std::time::Duration;

use http::Method;
use http_body_util::BodyExt as _;
use kontiki_apiserver::{Options, key_service};
use registry::encryption::{Encryption, new_configuration};
use serde_json::json;
use tokio::{io::AsyncReadExt as _, net::TcpStream};

use crate::harness::{ACCOUNTS, ANN, Cluster, DEADLINE, named, wait_for};

const SECRETS: &str = "/api/v1/namespaces/default/secrets";

#[tokio::test]
async fn node_removal_revokes_pod_tokens_and_requires_an_administrator() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"},
        "spec": {"nodeName": "n1", "serviceAccountName": "bot", "containers": [{"name": "c", "image": "i"}]}});
    admin.bind_cluster_role("system:aggregate-to-edit", json!({"kind": "User", "name": "ann"})).await;
    admin.create("/api/v1/nodes", &named("Node", "n1")).await;
    admin.create(ACCOUNTS, &named("ServiceAccount", "bot")).await;
    admin.create("/api/v1/namespaces/default/pods", &pod).await;
    let request = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest",
        "spec": {"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": "p"}}});
    let issued = admin.post("/api/v1/namespaces/default/serviceaccounts/bot/token", &request).await.json();
    let token = issued["status"]["token"].as_str().unwrap().to_owned();
    let code = || async { cluster.with_token(&token).await.get("/api").await.code };
    wait_for("the token to count", async || code().await == 200).await;

    let records = "/api/v1/namespaces/kube-node-lease/configmaps";
    let mut bundle = named("ConfigMap", "bundle");
    bundle["data"] = json!({"ca.crt": "x"});
    wait_for("ann's permissions", async || {
        cluster.as_user("ann", &[]).await.post(records, &bundle).await.code == 201
    })
    .await;
    let mut ann = cluster.as_user("ann", &[]).await;
    assert_eq!(ann.delete(&format!("{records}/bundle")).await.code, 200);
    assert_eq!(ann.post(records, &named("ConfigMap", "n1")).await.code, 403);

    admin
        .bind_cluster_role("cluster-admin", json!({"kind": "Group", "name": "system:serviceaccounts"}))
        .await;
    let mut bot = cluster.with_token(&token).await;
    wait_for("permission to watch", async || bot.get(SECRETS).await.code == 200).await;
    let watch = bot.open(Method::GET, &format!("{SECRETS}?watch=true"), "", "").await;
    assert_eq!(watch.status(), 200);

    assert_eq!(admin.post(records, &named("ConfigMap", "n1")).await.code, 201);
    tokio::time::timeout(DEADLINE, watch.into_body().collect()).await.expect("the watch ends").unwrap();
    wait_for("the token to end", async || code().await == 401).await;
    assert_eq!(ann.delete(&format!("{records}/n1")).await.code, 403);
    assert_eq!(admin.delete(&format!("{records}/n1")).await.code, 200);
    wait_for("the token to count again", async || code().await == 200).await;
}

#[tokio::test]
async fn revoking_a_token_ends_only_its_watches_without_an_error() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    // Bind the role to the group, so that the permission outlives the service account.
    let group = json!({"kind": "Group", "name": "system:serviceaccounts"});
    admin.bind_cluster_role("cluster-admin", group).await;
    let code = async |token: &str| cluster.with_token(token).await.get(SECRETS).await.code;
    let mut watch_as = async |name: &str| {
        let token = admin.create_service_account(name).await;
        wait_for("permission to watch", async || code(&token).await == 200).await;
        let mut client = cluster.with_token(&token).await;
        let path = format!("{SECRETS}?watch=true&timeoutSeconds=3600");
        let response = client.open(Method::GET, &path, "", "").await;
        assert_eq!(response.status(), 200);
        (client, token, response.into_body())
    };
    let (_first, token, ended) = watch_as("gone").await;
    let (_second, _, mut open) = watch_as("kept").await;

    assert_eq!(admin.delete(&format!("{ACCOUNTS}/gone")).await.code, 200);
    wait_for("the token to end", async || code(&token).await == 401).await;
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(61)).await;
    tokio::time::resume();
    let rest = tokio::time::timeout(DEADLINE, ended.collect()).await.expect("the watch ends").unwrap();
    assert_eq!(rest.to_bytes(), "", "there is no error event");

    assert_eq!(cluster.admin().await.post(SECRETS, &named("Secret", "later")).await.code, 201);
    let frame = tokio::time::timeout(DEADLINE, open.frame()).await.unwrap().expect("still open").unwrap();
    assert!(frame.into_data().unwrap().starts_with(br#"{"type":"ADDED""#));
}

#[tokio::test]
async fn a_change_of_bindings_does_not_reauthorize_open_watches() {
    let cluster = Cluster::start().await;
    let (mut admin, mut ann) = (cluster.admin().await, cluster.with_token(ANN).await);
    admin.bind_cluster_role("cluster-admin", json!({"kind": "User", "name": "ann"})).await;
    wait_for("the permission", async || ann.get(SECRETS).await.code == 200).await;
    let mut watcher = cluster.with_token(ANN).await;
    let mut events = watcher.open(Method::GET, &format!("{SECRETS}?watch=true"), "", "").await.into_body();
    admin.delete("/apis/rbac.authorization.k8s.io/v1/clusterrolebindings/ann").await;
    wait_for("its removal", async || ann.get(SECRETS).await.code == 403).await;
    admin.create(SECRETS, &named("Secret", "later")).await;
    let frame = tokio::time::timeout(DEADLINE, events.frame()).await.unwrap().expect("still open").unwrap();
    assert!(frame.into_data().unwrap().starts_with(br#"{"type":"ADDED""#));
}

#[tokio::test]
async fn a_node_leaves_room_for_its_removal() {
    let cluster = Cluster::start().await;
    let mut node = cluster.as_user("system:node:n1", &["system:nodes"]).await;
    let with = |annotation: usize, image: usize| {
        json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n1", "annotations": {"a": "x".repeat(annotation)}},
            "status": {"images": [{"names": ["x".repeat(image)]}]}})
    };
    assert_eq!(node.post("/api/v1/nodes", &with(1_000, 1_000)).await.code, 201);
    for (path, full) in
        [("/api/v1/nodes/n1", with(200_000, 1)), ("/api/v1/nodes/n1/status", with(1, 1_000_000))]
    {
        let refused = node.merge(path, full.to_string()).await;
        assert!(refused.message().contains("this large"), "{path}: {}", refused.code);
    }
    // A node can still update its status after an administrator has grown the Node object beyond the size
    // limit that applies to writes by nodes.
    let written = cluster.admin().await.merge("/api/v1/nodes/n1", with(200_000, 1).to_string()).await;
    assert_eq!(written.code, 200);
    let status = json!({"status": {"images": [{"names": ["x".repeat(2_000)]}]}});
    assert_eq!(node.merge("/api/v1/nodes/n1/status", status.to_string()).await.code, 200);
}

#[tokio::test]
async fn an_operator_can_inspect_encryption_and_reencrypt() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("encryption.yaml");
    std::fs::write(&file, new_configuration()).unwrap();
    let encryption = Encryption::open(&file, Box::new(key_service::connect)).unwrap();
    let cluster = Cluster::start_with(Options::default(), encryption).await;
    let mut admin = cluster.admin().await;
    assert_eq!(admin.post(SECRETS, &named("Secret", "s")).await.code, 201);
    let seen = admin.get("/kontiki/encryption").await.json();
    assert_eq!((&seen["keys"][0]["writes"], &seen["outdated"]), (&json!(["secrets"]), &json!(0)), "{seen}");
    // The server may already have created its front-proxy CA Secret.
    let encrypted = seen["resources"][0]["objects"].as_object().unwrap().values().next().unwrap().as_u64();
    assert!(matches!(encrypted, Some(1 | 2)), "{seen}");
    let done = admin.send(Method::POST, "/kontiki/encryption", "", "").await.json();
    assert_eq!(done, json!({"rewritten": 0, "next": ""}));
    let mut ann = cluster.as_user("ann", &[]).await;
    assert_eq!(ann.get("/kontiki/encryption").await.code, 403);
    assert_eq!(ann.send(Method::POST, "/kontiki/encryption", "", "").await.code, 403);
}

#[tokio::test]
async fn idle_connections_do_not_block_other_clients() {
    let mut options = Options::default();
    options.unauthenticated_connections_max = 8;
    let cluster = Cluster::start_with(options, Encryption::default()).await;
    let mut node = cluster.as_user("system:node:n", &["system:nodes"]).await;
    let mut ann = cluster.with_token(ANN).await;
    assert_eq!(ann.get("/version").await.code, 200);
    let mut silent = Vec::new();
    for _ in 0..100 {
        silent.push(TcpStream::connect(cluster.address).await.unwrap());
    }
    // The oldest unauthenticated connections are evicted. Authenticated ones stay open, and new ones are
    // served.
    let closed = tokio::time::timeout(DEADLINE, silent[0].read(&mut [0; 1])).await.expect("closed in time");
    assert!(matches!(closed, Ok(0) | Err(_)));
    assert_eq!(node.get("/version").await.code, 200);
    assert_eq!(ann.get("/version").await.code, 200);
    assert_eq!(cluster.admin().await.get("/version").await.code, 200);
    let last = silent.last_mut().unwrap();
    assert!(
        tokio::time::timeout(Duration::from_millis(50), last.read(&mut [0; 1])).await.is_err(),
        "there is room"
    );
}
