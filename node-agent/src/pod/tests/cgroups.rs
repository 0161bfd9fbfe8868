//! Tests of the QoS cgroups.

use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::Node;
use crate::pod::qos_cgroups;

#[tokio::test(start_paused = true)]
async fn limits_that_were_reset_are_restored_within_a_minute() {
    let mut node = Node::start().await;
    node.stop_agent().await;
    tokio::spawn(qos_cgroups::run(node.start_agent(), CancellationToken::new()));
    tokio::time::sleep(Duration::from_secs(10)).await;
    let applied = std::mem::take(&mut *node.kernel.cgroups.lock());
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(!applied.is_empty() && *node.kernel.cgroups.lock() == applied);
}

#[tokio::test(start_paused = true)]
async fn a_sandbox_of_an_interrupted_agent_gets_its_limits() {
    let mut node = Node::start().await;
    let containers = |image: &str| serde_json::json!({"containers": [{"name": "web", "image": image}]});
    let pod = node.create(containers("none:1")).await;
    node.wait_for_event("Failed", "ErrImagePull").await;
    node.stop_agent().await;
    node.kernel.cgroups.lock().clear();
    node.merge(serde_json::json!({"spec": containers("web:1")})).await;
    node.start_agent();
    node.wait_for_pod("ready", super::is_ready).await;
    assert!(node.kernel.cgroups.lock().contains_key(&crate::resources::cgroup_parent("", &pod)));
}
