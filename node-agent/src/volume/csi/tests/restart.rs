//! Tests for the volumes and registrations that a restarted agent finds.

use k8s_openapi::api::{core::v1::Node as ApiNode, storage::v1::CSINode};
use serde_json::json;

use super::{Layout, NAME, Node, WAIT_TIMEOUT};
use crate::limits;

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

#[tokio::test]
async fn a_driver_that_leaves_during_its_registration_is_deregistered() {
    let Some(mut node) = Node::start(json!({})).await else { return };
    node.stop_agent().await;
    let (answer, memory) = (node.hang("info"), std::sync::Arc::clone(&node.memory));
    let queried = memory.queried.notified();
    node.start_agent();
    tokio::time::timeout(WAIT_TIMEOUT, queried).await.unwrap();
    std::fs::remove_file(Layout::new(&node.root()).registry().join(format!("{NAME}-reg.sock"))).unwrap();
    tokio::time::pause();
    tokio::time::advance(limits::PLUGINS_CHECK).await;
    tokio::time::resume();
    answer.cancel();
    node.wait("the driver is removed", async |node| {
        node.client.all::<CSINode>().get("n1").await.unwrap().spec.drivers.is_empty().then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_driver_stays_registered_until_its_last_socket_is_removed() {
    let Some(mut node) = Node::start(json!({"attachRequired": false})).await else { return };
    let second = Layout::new(&node.root()).registry().join("second.sock");
    std::os::unix::fs::symlink(format!("{NAME}-reg.sock"), &second).unwrap();
    node.wait("two sockets", async |node| (node.memory.registrations.lock().len() >= 2).then_some(())).await;
    std::fs::remove_file(second).unwrap();
    tokio::time::pause();
    tokio::time::advance(limits::PLUGINS_CHECK).await;
    tokio::time::resume();
    node.create_volume("disk", json!({})).await;
    node.create_user("web", "disk").await;
    node.wait_running("web").await;
    node.remove_pod("web").await;
    node.driver = None;
    node.wait("the driver is removed", async |node| {
        node.client.all::<CSINode>().get("n1").await.unwrap().spec.drivers.is_empty().then_some(())
    })
    .await;
}
