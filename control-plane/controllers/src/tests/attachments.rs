//! Tests of CSI volume attachment and detachment.

use std::time::Duration;

use client::attachments;
use k8s_openapi::api::{
    core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod},
    storage::v1::VolumeAttachment,
};
use serde_json::json;

use super::{Cluster, DeleteParams};

const VOLUME: &str = "kubernetes.io/csi/d^disk";

impl Cluster {
    /// Starts a cluster with two nodes and a volume that can be attached to only one.
    async fn with_disk() -> Self {
        Self::start().await.add_disk().await
    }

    async fn add_disk(self) -> Self {
        let cluster = self;
        for name in ["n1", "n2"] {
            let managed = json!({attachments::MANAGED: "true"});
            let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
            let node = json!({"metadata": {"name": name, "annotations": managed}, "status": status});
            cluster.create::<Node>(node).await;
        }
        let claim = json!({"metadata": {"name": "data", "namespace": "ns",
            "annotations": {"pv.kubernetes.io/bind-completed": "yes"}},
            "spec": {"volumeName": "disk", "accessModes": ["ReadWriteOnce"]}, "status": {"phase": "Bound"}});
        let claim: PersistentVolumeClaim = cluster.create(claim).await;
        let reference = json!({"name": "data", "namespace": "ns", "uid": claim.metadata.uid});
        let spec = json!({"accessModes": ["ReadWriteOnce"], "claimRef": reference,
            "csi": {"driver": "d", "volumeHandle": "disk"}});
        cluster.create::<PersistentVolume>(json!({"metadata": {"name": "disk"}, "spec": spec})).await;
        cluster
    }

    async fn create_user(&self, name: &str, node: &str) {
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
        let spec = json!({"nodeName": node, "containers": [{"name": "c"}], "volumes": volumes});
        self.add::<Pod>(name, spec).await;
    }

    async fn attachment(&self, node: &str) -> Option<VolumeAttachment> {
        self.client.all().get_opt(&attachments::attachment_name("d", "disk", node)).await.unwrap()
    }

    /// Simulates the driver's external-attacher.
    async fn attach(&self, node: &str) {
        let attachment = self.wait("the attachment", async |c| c.attachment(node).await).await;
        assert_eq!((attachment.spec.attacher.as_str(), attachment.spec.node_name.as_str()), ("d", node));
        let name = attachment.metadata.name.unwrap();
        self.merge_status::<VolumeAttachment>("", &name, json!({"attached": true})).await;
    }

    async fn is_reported_attached(&self, node: &str) -> bool {
        attachments::is_announced(&self.client.all::<Node>().get(node).await.unwrap(), VOLUME)
    }

    async fn end_pod(&self, name: &str) {
        let now = DeleteParams::default().grace_period(0);
        self.api::<Pod>().delete_with(name, &now).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn volume_moves_after_the_previous_node_unmounts_it() {
    let cluster = Cluster::with_disk().await;
    cluster.create_user("one", "n1").await;
    cluster.attach("n1").await;
    cluster
        .wait("the node to list the volume", async |c| c.is_reported_attached("n1").await.then_some(()))
        .await;
    cluster.merge_status::<Node>("", "n1", json!({"volumesInUse": [VOLUME]})).await;

    cluster.create_user("two", "n2").await;
    let refused = async |c: &Cluster| c.messages("FailedAttachVolume").await.pop();
    let why = cluster.wait("the second pod to hear why it waits", refused).await;
    assert_eq!(why, "Multi-Attach error for volume \"disk\" Volume is already used by pod(s) one");
    assert_eq!(cluster.messages("SuccessfulAttachVolume").await.len(), 1);

    cluster.end_pod("one").await;
    // Keep this sleep short. The test node sends no heartbeats, so a long wait would mark it as lost.
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(cluster.attachment("n1").await.is_some(), "the node still uses it");
    cluster.merge_status::<Node>("", "n1", json!({"volumesInUse": []})).await;
    cluster.attach("n2").await;
    assert!(cluster.attachment("n1").await.is_none() && !cluster.is_reported_attached("n1").await);
    cluster
        .wait("the other node to list the volume", async |c| c.is_reported_attached("n2").await.then_some(()))
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_node_out_of_service_loses_its_volumes_at_once() {
    let cluster = Cluster::with_disk().await;
    cluster.create_user("one", "n1").await;
    cluster.attach("n1").await;
    cluster.merge_status::<Node>("", "n1", json!({"volumesInUse": [VOLUME]})).await;
    let taint = json!({"key": "node.kubernetes.io/out-of-service", "effect": "NoExecute"});
    cluster.client.all::<Node>().merge("n1", &json!({"spec": {"taints": [taint]}})).await.unwrap();
    cluster.end_pod("one").await;
    let gone = async |c: &Cluster| c.attachment("n1").await.is_none().then_some(());
    cluster.wait("the attachment to go", gone).await;
}

#[tokio::test(start_paused = true)]
async fn a_volume_stays_attached_until_its_pod_ends_even_without_its_claim_and_persistent_volume() {
    let cluster = Cluster::only("attachdetach").await.add_disk().await;
    cluster.create_user("one", "n1").await;
    cluster.attach("n1").await;
    cluster.api::<PersistentVolumeClaim>().delete("data").await.unwrap();
    tokio::time::sleep(Duration::from_secs(60)).await;
    cluster.client.all::<PersistentVolume>().delete("disk").await.unwrap();
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(cluster.attachment("n1").await.is_some() && cluster.is_reported_attached("n1").await);
    cluster.end_pod("one").await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(cluster.attachment("n1").await.is_none() && !cluster.is_reported_attached("n1").await);
}

#[tokio::test(start_paused = true)]
async fn a_deleted_attachment_is_removed_from_the_node_status() {
    let cluster = Cluster::only("attachdetach").await.add_disk().await;
    cluster.create_user("one", "n1").await;
    cluster.attach("n1").await;
    cluster.merge_status::<Node>("", "n1", json!({"volumesInUse": [VOLUME]})).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(cluster.is_reported_attached("n1").await);
    let name = attachments::attachment_name("d", "disk", "n1");
    cluster.client.all::<VolumeAttachment>().delete(&name).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(cluster.attachment("n1").await.is_some() && !cluster.is_reported_attached("n1").await);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_registers_after_its_pod_gets_the_persistent_volume_of_that_pod() {
    let cluster = Cluster::only("attachdetach").await.add_disk().await;
    let released =
        json!({"metadata": {"name": "a-released"}, "spec": {"csi": {"driver": "d", "volumeHandle": "disk"}}});
    cluster.create::<PersistentVolume>(released).await;
    cluster.create_user("one", "n3").await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    cluster
        .create::<Node>(json!({"metadata": {"name": "n3", "annotations": {attachments::MANAGED: "true"}}}))
        .await;
    let attachment = cluster.wait("the attachment", async |c| c.attachment("n3").await).await;
    assert_eq!(attachment.spec.source.persistent_volume_name.as_deref(), Some("disk"));
}

#[tokio::test(start_paused = true)]
async fn a_rejected_attachment_is_reported_to_the_pods_on_every_node() {
    let cluster = Cluster::only("attachdetach").await.add_disk().await;
    let shared = json!({"spec": {"accessModes": ["ReadWriteMany"]}});
    cluster.client.all::<PersistentVolume>().merge("disk", &shared).await.unwrap();
    cluster.controllers.reject(&["create volumeattachments"]);
    cluster.create_user("one", "n1").await;
    cluster.create_user("two", "n2").await;
    let both = async |c: &Cluster| Some(c.messages("FailedAttachVolume").await).filter(|all| all.len() == 2);
    assert!(cluster.wait("two events", both).await[0].contains("rejected by the test"));
}

#[tokio::test(start_paused = true)]
async fn a_volume_that_the_driver_lost_is_removed_from_the_node_status() {
    let cluster = Cluster::only("attachdetach").await.add_disk().await;
    cluster.create_user("one", "n1").await;
    let name = attachments::attachment_name("d", "disk", "n1");
    cluster.attach("n1").await;
    for attached in [true, false, true] {
        cluster.merge_status::<VolumeAttachment>("", &name, json!({"attached": attached})).await;
        cluster
            .wait("the status", async |c| (c.is_reported_attached("n1").await == attached).then_some(()))
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_deleted_node_keeps_only_the_volumes_that_it_last_used() {
    for in_use in [vec![], vec![VOLUME]] {
        let cluster = Cluster::only("attachdetach").await.add_disk().await;
        cluster.create_user("one", "n1").await;
        cluster.attach("n1").await;
        cluster.merge_status::<Node>("", "n1", json!({"volumesInUse": in_use})).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        cluster.client.all::<Node>().delete("n1").await.unwrap();
        cluster.end_pod("one").await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(cluster.attachment("n1").await.is_none(), in_use.is_empty());
    }
}
