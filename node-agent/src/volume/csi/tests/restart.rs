//! Tests for the volumes and registrations that a restarted agent finds.

use k8s_openapi::api::{core::v1::Node as ApiNode, storage::v1::CSINode};
use serde_json::json;

use super::Node;

#[tokio::test]
async fn volumes_are_staged_and_published_again() {
    let Some(mut node) = Node::start(json!({"attachRequired": false})).await else { return };
    node.create_volume("disk", json!({})).await;
    node.create_user("web", "disk").await;
    node.wait_running("web").await;
    node.stop_agent().await;
    node.calls();
    node.start_agent();
    node.wait("two calls", async |node| (node.memory.calls.lock().len() >= 2).then_some(())).await;
    assert_eq!(node.calls(), ["stage disk", "publish disk"]);
}

#[tokio::test]
async fn a_driver_that_cannot_register_leaves_the_csi_node() {
    let Some(mut node) = Node::start(json!({})).await else { return };
    node.stop_agent().await;
    let collision = json!({"metadata": {"labels": {"topology.example.com/node": "other"}}});
    node.client.all::<ApiNode>().merge("n1", &collision).await.unwrap();
    node.start_agent();
    node.wait("the driver is removed", async |node| {
        node.client.all::<CSINode>().get("n1").await.unwrap().spec.drivers.is_empty().then_some(())
    })
    .await;
}
