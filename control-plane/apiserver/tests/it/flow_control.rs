//! Priority and fairness integration tests: the default objects, and queuing and rejection at a full priority
//! level.

use http::Method;
use serde_json::{Value, json};
use tokio::{io::AsyncWriteExt as _, net::TcpStream};
use tokio_rustls::client::TlsStream;

use crate::harness::{Cluster, wait_for};

const SCHEMAS: &str = "/apis/flowcontrol.apiserver.k8s.io/v1/flowschemas";
const LEVELS: &str = "/apis/flowcontrol.apiserver.k8s.io/v1/prioritylevelconfigurations";

async fn read(cluster: &Cluster, collection: &str, name: &str) -> Value {
    cluster.admin().await.get(&format!("{collection}/{name}")).await.json()
}

async fn wait_for_dangling(cluster: &Cluster, name: &str, status: &str) {
    wait_for(&format!("{name} to be Dangling={status}"), async || {
        let schema = read(cluster, SCHEMAS, name).await;
        let condition = &schema["status"]["conditions"][0];
        condition["type"] == "Dangling" && condition["status"] == status
    })
    .await;
}

async fn wait_for_metric(cluster: &Cluster, name: &str, more: &str, value: u32) {
    let line = format!(
        "apiserver_flowcontrol_{name}{{{more}flow_schema=\"slow\",priority_level=\"small\"}} {value}\n"
    );
    wait_for(&line, async || {
        String::from_utf8_lossy(&cluster.admin().await.get("/metrics").await.body).contains(&line)
    })
    .await;
}

/// Starts a request as `ann` that never sends its body, so it holds a seat until the connection closes.
async fn stall(cluster: &Cluster) -> TlsStream<TcpStream> {
    let mut stream = cluster.admin_stream().await;
    let head = "POST /apis/authentication.k8s.io/v1/selfsubjectreviews HTTP/1.1\r\nhost: localhost\r\n\
        impersonate-user: ann\r\ncontent-type: application/json\r\ncontent-length: 100\r\n\r\n";
    stream.write_all(head.as_bytes()).await.unwrap();
    stream.flush().await.unwrap();
    stream
}

#[tokio::test]
async fn default_objects_are_created_and_not_restored_at_once() {
    let cluster = Cluster::start().await;
    wait_for_dangling(&cluster, "catch-all", "False").await;
    wait_for_dangling(&cluster, "system-nodes", "False").await;
    let mut node = cluster.as_user("system:node:n", &["system:nodes"]).await;
    let response = node.open(Method::GET, "/api/v1/services", "", "").await;
    for (header, collection, name) in
        [("flowschema", SCHEMAS, "system-nodes"), ("prioritylevel", LEVELS, "system")]
    {
        let uid = response.headers()[format!("x-kubernetes-pf-{header}-uid")].to_str().unwrap();
        assert_eq!(read(&cluster, collection, name).await["metadata"]["uid"], uid);
    }

    let mut admin = cluster.admin().await;
    let later = json!({"spec": {"matchingPrecedence": 77}}).to_string();
    let refused = admin.merge(&format!("{SCHEMAS}/catch-all"), later.clone()).await;
    assert!(
        refused.message().ends_with("spec of 'catch-all' must equal the fixed value"),
        "{}",
        refused.message()
    );
    assert_eq!(admin.merge(&format!("{SCHEMAS}/system-nodes"), later).await.code, 200);
    assert_eq!(admin.delete(&format!("{LEVELS}/system")).await.code, 200);
    wait_for_dangling(&cluster, "system-nodes", "True").await;
    assert_eq!(read(&cluster, SCHEMAS, "system-nodes").await["spec"]["matchingPrecedence"], 77);
}

#[tokio::test]
async fn a_full_level_queues_then_refuses_and_leaves_the_others_alone() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    let rule = json!({"subjects": [{"kind": "User", "user": {"name": "ann"}}],
        "resourceRules": [{"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"], "clusterScope": true}],
        "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}]});
    let schema = json!({"metadata": {"name": "slow"}, "spec": {"priorityLevelConfiguration": {"name": "small"}, "rules": [rule]}});
    assert_eq!(admin.post(SCHEMAS, &schema).await.code, 201);
    wait_for_dangling(&cluster, "slow", "True").await;
    // A priority level with no concurrency shares executes one request at a time.
    let response = json!({"type": "Queue", "queuing": {"queues": 1, "handSize": 1, "queueLengthLimit": 1}});
    let level = json!({"metadata": {"name": "small"}, "spec": {"type": "Limited",
        "limited": {"nominalConcurrencyShares": 0, "borrowingLimitPercent": 0, "limitResponse": response}}});
    assert_eq!(admin.post(LEVELS, &level).await.code, 201);
    wait_for_dangling(&cluster, "slow", "False").await;
    let mut ann = cluster.as_user("ann", &[]).await;
    wait_for("the roles", async || {
        cluster
            .as_user("bob", &[])
            .await
            .post("/apis/authentication.k8s.io/v1/selfsubjectreviews", &json!({}))
            .await
            .code
            == 201
    })
    .await;

    let stalled = stall(&cluster).await;
    wait_for_metric(&cluster, "current_executing_seats", "", 1).await;
    let mut second = cluster.as_user("ann", &[]).await;
    let impatient =
        tokio::time::timeout(std::time::Duration::from_secs(10), second.get("/version?timeout=1s"));
    assert_eq!(impatient.await.expect("a request waits for a quarter of its timeout").code, 429);
    let queued = tokio::spawn(async move { second.get("/version").await.code });
    wait_for_metric(&cluster, "current_inqueue_requests", "", 1).await;
    let refused = ann.open(Method::GET, "/version", "", "").await;
    assert_eq!((refused.status().as_u16(), refused.headers()["retry-after"].as_bytes()), (429, &b"1"[..]));
    assert!(refused.headers().contains_key("x-kubernetes-pf-flowschema-uid"));
    assert_eq!(cluster.as_user("ann", &[]).await.get("/livez").await.code, 200, "probes are exempt");
    assert_eq!(
        cluster.as_user("system:node:n", &["system:nodes"]).await.get("/api/v1/services").await.code,
        200
    );

    drop(stalled);
    assert_eq!(queued.await.unwrap(), 200);
    wait_for_metric(&cluster, "rejected_requests_total", "reason=\"queue-full\",", 1).await;
    wait_for_metric(&cluster, "current_executing_seats", "", 0).await;
}

#[tokio::test]
async fn open_watches_hold_no_seats() {
    let mut options = kontiki_apiserver::Options::default();
    options.concurrency_limit = 1;
    let cluster = Cluster::start_with(options, Default::default()).await;
    let mut open = Vec::new();
    // Open more watches than the priority level has seats, even counting the seats that it can borrow.
    for _ in 0..10 {
        let mut node = cluster.as_user("system:node:n", &["system:nodes"]).await;
        let watch = node.open(Method::GET, "/api/v1/services?watch=1", "", "").await;
        assert_eq!(watch.status(), 200);
        open.push((node, watch));
    }
}
