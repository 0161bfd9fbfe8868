//! Tests of the bootstrap signer and token cleaner.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use serde_json::json;

use super::Cluster;

#[tokio::test(start_paused = true)]
async fn a_valid_token_signs_and_an_expired_one_is_deleted() {
    let cluster = Cluster::start().await;
    let info = json!({"metadata": {"name": "cluster-info", "namespace": "kube-public"}, "data": {"kubeconfig": "x"}});
    cluster.create::<ConfigMap>(info).await;
    for (id, expiration) in [("valid1", "2999-01-01T00:00:00Z"), ("expire", "2001-01-01T00:00:00Z")] {
        let data = json!({
            "token-id": STANDARD.encode(id), "token-secret": STANDARD.encode("0123456789abcdef"),
            "usage-bootstrap-signing": STANDARD.encode("true"), "expiration": STANDARD.encode(expiration),
        });
        let metadata = json!({"name": format!("bootstrap-token-{id}"), "namespace": "kube-system"});
        let token = json!({"metadata": metadata, "type": api::bootstrap_token::SECRET_TYPE, "data": data});
        cluster.create::<Secret>(token).await;
    }
    cluster
        .wait("one token and its signature", async |c| {
            let tokens = c.client.namespaced::<Secret>("kube-system").list().await.unwrap();
            let data =
                c.client.namespaced::<ConfigMap>("kube-public").get("cluster-info").await.unwrap().data?;
            (tokens.len() == 1 && data.contains_key("jws-kubeconfig-valid1")).then_some(())
        })
        .await;
}
