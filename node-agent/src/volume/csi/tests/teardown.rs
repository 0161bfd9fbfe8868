//! Tests for driver errors that must not block the deletion of a pod.

use std::fs;

use client::attachments;
use k8s_openapi::api::{
    core::v1::{Event, Node as ApiNode},
    storage::v1::VolumeAttachment,
};
use serde_json::json;
use tonic::Status;

use super::{Layout, NAME, Node, record};

async fn wait_for_failure(node: &Node) {
    node.wait("the mount fails", async |node| {
        let events = node.client.all::<Event>().list().await.unwrap();
        events.iter().any(|event| event.reason.as_deref() == Some("FailedMount")).then_some(())
    })
    .await;
}

#[tokio::test]
async fn only_calls_that_may_have_taken_effect_are_undone() {
    for (call, status, undone) in [
        ("stage", Status::not_found(""), vec![]),
        ("stage", Status::aborted(""), vec!["unstage disk"]),
        ("publish", Status::not_found(""), vec!["unstage disk"]),
        ("publish", Status::aborted(""), vec!["unpublish disk", "unstage disk"]),
    ] {
        let Some(node) = Node::start(json!({"attachRequired": false})).await else { return };
        node.create_volume("disk", json!({})).await;
        *node.memory.failures.lock() = vec![(call, status); 100];
        node.create_user("web", "disk").await;
        wait_for_failure(&node).await;
        node.remove_pod("web").await;
        node.wait_unstaged().await;
        let calls: Vec<String> = node.calls().into_iter().filter(|call| call.starts_with("un")).collect();
        assert_eq!(calls, undone, "{call}");
    }
}

#[tokio::test]
async fn a_volume_stays_in_use_after_its_pod_until_it_is_unstaged() {
    let Some(mut node) = Node::start(json!({"attachRequired": true})).await else { return };
    let name = attachments::volume_name(NAME, "disk");
    node.create_volume("disk", json!({})).await;
    node.create::<VolumeAttachment>(json!({
        "metadata": {"name": attachments::attachment_name(NAME, "disk", "n1")},
        "spec": {"attacher": NAME, "nodeName": "n1", "source": {"persistentVolumeName": "disk"}},
        "status": {"attached": true},
    }))
    .await;
    let attached = json!({"status": {"volumesAttached": [{"name": name, "devicePath": ""}]}});
    node.client.all::<ApiNode>().merge_status("n1", &attached).await.unwrap();
    node.create_user("web", "disk").await;
    node.wait_running("web").await;

    // Version 0.1.0 wrote no staging record.
    let layout = Layout::new(&node.root());
    let volume = record::staged(&layout).unwrap()[0].volume();
    fs::remove_file(layout.staging_record(&volume).join("vol_data.json")).unwrap();

    *node.memory.failures.lock() = vec![("unstage", Status::internal("busy")); 100];
    node.remove_pod("web").await;
    node.calls();
    node.wait("a retry", async |node| node.calls().contains(&"unstage disk".into()).then_some(())).await;
    node.stop_agent().await;
    assert_eq!(node.in_use().await, [name.as_str()]);
    node.memory.failures.lock().clear();
    node.start_agent();
    node.wait("the volume is free", async |node| node.in_use().await.is_empty().then_some(())).await;
    assert!(!layout.staging_record(&volume).exists());
}

#[tokio::test]
async fn a_pod_does_not_wait_for_the_calls_of_other_pods() {
    let Some(node) = Node::start(json!({"attachRequired": false})).await else { return };
    let (staging, unpublishing) = (node.hang("stage disk"), node.hang("unpublish disk"));
    node.create_volume("disk", json!({})).await;
    node.create_user("one", "disk").await;
    node.wait("staging", async |node| node.calls().pop()).await;
    let (uid, layout) = (node.create_user("queued", "disk").await, Layout::new(&node.root()));
    node.wait("a second pod waits", async |_| record::of_pod(&layout, &uid).unwrap().pop()).await;
    node.remove_pod("queued").await;

    staging.cancel();
    node.create_user("two", "disk").await;
    node.wait_running("one").await;
    node.wait_running("two").await;
    node.calls();
    node.delete_pod("one").await;
    node.delete_pod("two").await;
    node.wait("two calls", async |node| (node.memory.calls.lock().len() == 2).then_some(())).await;
    unpublishing.cancel();
    node.wait_unstaged().await;
}

#[tokio::test]
async fn a_volume_is_not_republished_while_unpublishing_fails() {
    let Some(node) = Node::start(json!({"attachRequired": false, "requiresRepublish": true})).await else {
        return;
    };
    for name in ["leaving", "staying"] {
        node.create_volume(name, json!({})).await;
        node.create_user(name, name).await;
        node.wait_running(name).await;
    }
    *node.memory.failures.lock() = vec![("unpublish", Status::aborted("")); 100];
    node.delete_pod("leaving").await;
    node.wait("a failure", async |node| node.calls().contains(&"unpublish leaving".into()).then_some(()))
        .await;
    node.maintain().await;
    node.maintain().await;
    let mut calls = node.calls();
    calls.retain(|call| call.starts_with("publish"));
    calls.dedup();
    assert_eq!(calls, ["publish staying"]);
}

#[tokio::test]
async fn a_volume_is_unstaged_although_its_driver_leaves_files_in_the_pod_directory() {
    for file in ["disk/state", "disk.lock"] {
        let Some(node) = Node::start(json!({"attachRequired": false})).await else { return };
        node.create_volume("disk", json!({})).await;
        let uid = node.create_user("web", "disk").await;
        node.wait_running("web").await;
        fs::write(Layout::new(&node.root()).published(&uid).join(file), "").unwrap();
        node.remove_pod("web").await;
        node.wait_unstaged().await;
    }
}
