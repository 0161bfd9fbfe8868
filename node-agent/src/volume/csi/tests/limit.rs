//! Tests for a node at its volume attachment limit.

use client::attachments;
use k8s_openapi::api::{
    core::v1::{Event, Pod},
    storage::v1::{CSINode, VolumeAttachment},
};
use serde_json::json;
use tonic::Code;

use super::{NAME, Node};
use crate::limits;

#[tokio::test]
async fn a_pod_fails_if_it_exceeds_the_volume_limit() {
    let Some(node) = Node::start(json!({"nodeAllocatableUpdatePeriodSeconds": 3_600})).await else { return };
    for (name, code) in [("surplus", Code::ResourceExhausted), ("unlucky", Code::Internal)] {
        node.create_volume(name, json!({})).await;
        node.create::<VolumeAttachment>(json!({
            "metadata": {"name": attachments::attachment_name(NAME, name, "n1")},
            "spec": {"attacher": NAME, "nodeName": "n1", "source": {"persistentVolumeName": name}},
            "status": {"attached": false, "attachError": {"errorCode": code as i32}},
        }))
        .await;
        node.create_user(name, name).await;
    }
    node.wait("both wait for their volumes", async |node| (node.in_use().await.len() == 2).then_some(()))
        .await;
    let mut known = node.client.all::<CSINode>().get("n1").await.unwrap();
    let limit = known.spec.drivers[0].allocatable.take();
    node.client.update(&known).await.unwrap();

    let status =
        async |name: &str| json!(node.client.namespaced::<Pod>("default").get(name).await.unwrap().status);
    let has_failed_to_mount = async |name: &str| {
        let events = node.client.namespaced::<Event>("default").list().await.unwrap();
        events.iter().any(|event| {
            event.reason.as_deref() == Some("FailedMount")
                && event.involved_object.name.as_deref() == Some(name)
        })
    };
    tokio::time::pause();
    tokio::time::advance(limits::ATTACH_WAIT).await;
    tokio::time::resume();
    let failed = node
        .wait("the pod fails", async |_| {
            Some(status("surplus").await).filter(|status| status["phase"] == "Failed")
        })
        .await;
    assert_eq!(failed["reason"], "VolumeAttachmentLimitExceeded");
    assert!(failed["message"].as_str().unwrap().ends_with("unattached volumes=[surplus]"), "{failed}");
    assert_eq!(node.client.all::<CSINode>().get("n1").await.unwrap().spec.drivers[0].allocatable, limit);
    node.wait("its volume is given up", async |node| (node.in_use().await.len() == 1).then_some(())).await;
    node.wait("the other says why it waits", async |_| has_failed_to_mount("unlucky").await.then_some(()))
        .await;
    assert_eq!(status("unlucky").await["phase"], "Pending");
}
