//! Embeds a control plane without nodes, creates a Deployment with the `kube` crate, and waits for its
//! ReplicaSet and Pods.
//!
//! The control plane needs no separate process or global state, and is ready in well under a second. Run this
//! example with `cargo run --release -p kontiki --example embedded_control_plane`.

use std::time::{Duration, Instant};

use kontiki::k8s_openapi::api::{
    apps::v1::{Deployment, ReplicaSet},
    core::v1::Pod,
};
use kube::{
    Api,
    api::{ListParams, PostParams},
};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let begin = Instant::now();
    // ANCHOR: start
    let server = kontiki::ControlPlane::builder().in_memory().start().await?;
    let client = server.kube_client();
    let deployments: Api<Deployment> = Api::default_namespaced(client.clone());
    deployments.create(&PostParams::default(), &deployment()?).await?;
    // ANCHOR_END: start
    println!("created a Deployment after {:?} at {}", begin.elapsed(), server.url());

    let replicasets: Api<ReplicaSet> = Api::default_namespaced(client.clone());
    let pods: Api<Pod> = Api::default_namespaced(client);
    let selected = ListParams::default().labels("app=hello");
    let deadline = Instant::now() + Duration::from_secs(30);
    loop {
        let found = (replicasets.list(&selected).await?.items.len(), pods.list(&selected).await?.items.len());
        if found == (1, 3) {
            println!("one ReplicaSet and three Pods after {:?}", begin.elapsed());
            break;
        }
        anyhow::ensure!(Instant::now() < deadline, "gave up: {} ReplicaSets, {} Pods", found.0, found.1);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    server.stop().await?;
    Ok(())
}

fn deployment() -> serde_json::Result<Deployment> {
    serde_json::from_value(serde_json::json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": "hello"},
        "spec": {
            "replicas": 3,
            "selector": {"matchLabels": {"app": "hello"}},
            "template": {
                "metadata": {"labels": {"app": "hello"}},
                "spec": {"containers": [{"name": "web", "image": "kontiki-hello:1"}]},
            },
        },
    }))
}
