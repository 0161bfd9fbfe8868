//! Constrained impersonation over REST and gRPC.

use api::{
    GroupVersionResource,
    objects::{Objects as _, Scope, Target, WatchOptions},
};
use client::grpc::Token;
use futures::StreamExt as _;
use serde_json::{Value, json};

use crate::harness::{ANN, Client, Cluster, DEADLINE, named, wait_for};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

fn constrained() -> Value {
    json!([
        {"apiGroups": ["authentication.k8s.io"], "resources": ["users", "groups"], "verbs": ["impersonate:user-info"]},
        {"apiGroups": [""], "resources": ["configmaps"], "verbs": ["impersonate-on:user-info:list"]},
        {"nonResourceURLs": ["*"], "verbs": ["impersonate-on:user-info:get"]},
    ])
}

/// Lets `ann` list ConfigMaps as the administrator `bob`, and returns a client that does so.
async fn ann_as_bob(cluster: &Cluster) -> Client {
    let mut admin = cluster.admin().await;
    admin.bind_cluster_role("cluster-admin", json!({"kind": "User", "name": "bob"})).await;
    admin.grant("ann", &constrained()).await;
    let mut ann = cluster.with_token(ANN).await.with("impersonate-user", "bob");
    wait_for("the bindings", async || ann.get(MAPS).await.code == 200).await;
    ann
}

#[tokio::test]
async fn a_constraint_limits_the_actions_of_rest_requests() {
    let cluster = Cluster::start().await;
    let (mut ann, mut admin) = (ann_as_bob(&cluster).await, cluster.admin().await);
    assert_eq!(admin.delete("/metrics").await.code, 200);
    for (path, why) in [
        ("/api/v1/secrets".to_owned(), "cannot impersonate-on:user-info:list resource \"secrets\""),
        (format!("{MAPS}?watch=1"), "cannot impersonate-on:user-info:watch"),
        (format!("{}1{MAPS}", registry::past::PREFIX), "cannot impersonate-on:user-info:history"),
        ("/kontiki/v1/logs".to_owned(), "cannot impersonate resource \"users\""),
    ] {
        let response = ann.get(&path).await;
        assert!(response.code == 403 && response.message().contains(why), "{path}: {:?}", response.body);
    }
    let response = ann.with("impersonate-group", "system:masters").get(MAPS).await;
    assert!(response.message().ends_with("impersonating the system:masters group is not allowed"));
    let metrics = String::from_utf8(admin.get("/metrics").await.body.to_vec()).unwrap();
    let attempts = metrics.lines().filter(|line| line.starts_with("apiserver_impersonation_attempts_total"));
    assert_eq!(
        Vec::from_iter(attempts),
        [r#"apiserver_impersonation_attempts_total{decision="denied",mode=""} 5"#]
    );
}

#[tokio::test]
async fn a_constraint_limits_the_actions_of_grpc_calls() {
    let cluster = Cluster::start().await;
    ann_as_bob(&cluster).await;
    let ann = crate::remote::with_token(&cluster, Token::fixed(ANN)).impersonating("bob", &[]);
    let resource = GroupVersionResource::new("", "v1", "configmaps");
    let scope = Scope { resource: resource.clone(), namespace: "default".into() };
    ann.list(&scope, &Default::default()).await.unwrap();
    let (target, body) = (Target::new(resource, "default", ""), named("ConfigMap", "a").to_string());
    let refusal = ann.create(&target, body.into(), &Default::default()).await.unwrap_err();
    assert!(refusal.message.contains("cannot impersonate-on:user-info:create"), "{refusal:?}");
    let refusal = match ann.watch(&scope, &WatchOptions::default()).await {
        Ok(mut events) => tokio::time::timeout(DEADLINE, events.next()).await.unwrap().unwrap().unwrap_err(),
        Err(status) => status,
    };
    assert!(refusal.message.contains("cannot impersonate-on:user-info:watch"), "{refusal:?}");
}

#[tokio::test]
async fn no_role_lets_an_anonymous_client_impersonate() {
    let cluster = Cluster::start().await;
    cluster.admin().await.grant("system:anonymous", &constrained()).await;
    let mut anonymous = cluster.without_certificate().await.with("impersonate-user", "bob");
    wait_for("the binding", async || {
        anonymous.get("/api").await.message().ends_with("cannot use impersonation")
    })
    .await;
}
