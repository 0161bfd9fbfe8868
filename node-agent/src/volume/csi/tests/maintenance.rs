//! Tests for volumes that are in use.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use serde_json::json;

use super::Node;

#[tokio::test]
async fn every_node_expands_a_shared_volume() {
    let Some(mut node) = Node::start(json!({"attachRequired": false})).await else { return };
    let client = node.client.clone();
    let claims = client.namespaced::<PersistentVolumeClaim>("default");
    let shared = json!({"accessModes": ["ReadWriteMany"]});
    node.create_volume("disk", shared.clone()).await;
    claims.merge("disk", &json!({"spec": shared})).await.unwrap();
    node.create_user("web", "disk").await;
    node.wait_running("web").await;
    node.calls();
    let grow = async |size: &str, reached: &str, state: Option<&str>| {
        let volume = json!({"spec": {"capacity": {"storage": size}}});
        client.all::<PersistentVolume>().merge("disk", &volume).await.unwrap();
        let status = json!({"status": {"capacity": {"storage": reached},
            "allocatedResources": {"storage": size}, "allocatedResourceStatuses": {"storage": state}}});
        claims.merge_status("disk", &status).await.unwrap().metadata.resource_version
    };

    // This node is the first, so it completes the claim.
    grow("2Gi", "1Gi", Some("NodeResizePending")).await;
    node.maintain().await;
    assert_eq!(node.calls(), ["expand disk"]);
    assert_eq!(claims.get("disk").await.unwrap().status.unwrap().capacity.unwrap()["storage"].0, "2Gi");

    // Another node is the first, just after this agent has restarted.
    node.stop_agent().await;
    let memory = std::sync::Arc::clone(&node.memory);
    let measured = memory.measured.notified();
    node.start_agent();
    tokio::time::timeout(super::WAIT_TIMEOUT / 2, measured).await.unwrap();
    node.calls();
    let version = grow("3Gi", "3Gi", None).await;
    node.maintain().await;
    node.maintain().await;
    assert_eq!(node.calls(), ["expand disk"]);
    assert_eq!(claims.get("disk").await.unwrap().metadata.resource_version, version);
}

#[tokio::test]
async fn a_hung_volume_does_not_delay_the_others() {
    let Some(node) = Node::start(json!({"attachRequired": false})).await else { return };
    node.hang("stats hung");
    for name in ["hung", "healthy"] {
        node.create_volume(name, json!({})).await;
        node.create_user(name, name).await;
        node.wait_running(name).await;
    }
    node.maintain().await;
    node.maintain().await;
}

#[tokio::test]
async fn a_refresh_does_not_set_up_a_volume_without_a_mount_again() {
    let Some(node) = Node::start(json!({"attachRequired": false})).await else { return };
    node.create_volume("plain", json!({})).await;
    let labels = json!({"items": [{"path": "labels", "fieldRef": {"fieldPath": "metadata.labels"}}]});
    let spec = json!({"nodeName": "n1",
        "containers": [{"name": "web", "image": "web:1", "volumeMounts": [
            {"name": "v", "mountPath": "/plain"}, {"name": "facts", "mountPath": "/data"}]}],
        "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "plain"}},
            {"name": "facts", "downwardAPI": labels}]});
    node.create::<Pod>(json!({"metadata": {"name": "web", "namespace": "default"}, "spec": spec})).await;
    node.wait_running("web").await;
    let patch = json!({"metadata": {"labels": {"fresh": "yes"}}});
    node.client.namespaced::<Pod>("default").merge("web", &patch).await.unwrap();
    node.wait("a refresh", async |node| {
        std::fs::read_to_string(node.mounted("web").join("labels")).ok()?.find("fresh")
    })
    .await;
    assert_eq!(node.calls(), ["stage plain", "publish plain"]);
}
