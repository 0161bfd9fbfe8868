//! A test that runs its own cluster. Run it with `cargo test --release -p kontiki --test test_with_fixture`.

// ANCHOR: test
use std::time::Duration;

use kontiki::{
    k8s_openapi::api::apps::v1::Deployment,
    serde_json::{self, json},
    testing::Cluster,
};
use kube::{Api, api::PostParams, runtime::wait::await_condition};

#[tokio::test(flavor = "multi_thread")]
async fn a_deployment_becomes_ready() -> anyhow::Result<()> {
    let cluster = Cluster::builder().nodes(2).start().await?;
    let deployments = Api::<Deployment>::default_namespaced(cluster.client()?);

    let labels = json!({"app": "web"});
    let pod = json!({"containers": [{"name": "web", "image": "nginx"}]});
    let template = json!({"metadata": {"labels": labels}, "spec": pod});
    let spec = json!({"replicas": 3, "selector": {"matchLabels": labels}, "template": template});
    let deployment = serde_json::from_value(json!({"metadata": {"name": "web"}, "spec": spec}))?;
    deployments.create(&PostParams::default(), &deployment).await?;

    let is_ready =
        |web: Option<&Deployment>| web.and_then(|web| web.status.as_ref()?.ready_replicas) == Some(3);
    tokio::time::timeout(Duration::from_secs(60), await_condition(deployments, "web", is_ready)).await??;
    Ok(())
}
// ANCHOR_END: test
