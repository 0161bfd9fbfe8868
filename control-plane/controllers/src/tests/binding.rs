//! Tests of the PersistentVolume controller on its own.

use std::time::Duration;

use k8s_openapi::api::{
    core::v1::{PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimStatus, Pod},
    storage::v1::StorageClass,
};
use serde_json::{Value, json};

use super::Cluster;

const BINDER: &str = "persistentvolume-binder";

impl Cluster {
    async fn claim_becomes(&self, phase: &str) -> PersistentVolumeClaimStatus {
        let has_phase = async |c: &Self| {
            let status = c.api::<PersistentVolumeClaim>().get("data").await.unwrap().status?;
            (status.phase.as_deref() == Some(phase)).then_some(status)
        };
        self.wait(phase, has_phase).await
    }

    async fn change_disk(&self, spec: Value) {
        self.client.all::<PersistentVolume>().merge("disk", &json!({"spec": spec})).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_volume_is_released_if_its_claim_is_deleted_before_the_binding_completes() {
    let cluster = Cluster::only(BINDER).await;
    let claim: PersistentVolumeClaim = cluster.add("data", json!({"volumeMode": "Block"})).await;
    let spec = json!({"claimRef": client::refs::object_reference(&claim), "persistentVolumeReclaimPolicy": "Recycle"});
    cluster.create::<PersistentVolume>(json!({"metadata": {"name": "disk"}, "spec": spec})).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    let informers = client::Informers::new(cluster.client.objects().clone(), cluster.shutdown.clone());
    let volumes = informers.get::<PersistentVolume>();
    let (sender, mut phases) = tokio::sync::mpsc::channel(8);
    volumes.on_change(move |change| {
        change
            .object()
            .status
            .iter()
            .filter_map(|status| status.phase.clone())
            .for_each(|phase| sender.try_send(phase).unwrap());
    });
    volumes.wait_synced().await;
    cluster.api::<PersistentVolumeClaim>().delete("data").await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(std::iter::from_fn(|| phases.try_recv().ok()).collect::<Vec<_>>(), ["Released", "Failed"]);
}

#[tokio::test(start_paused = true)]
async fn a_claim_is_lost_while_its_volume_references_another() {
    let cluster = Cluster::only(BINDER).await;
    let metadata = json!({"name": "disk", "annotations": {client::volumes::PRE_RESIZE_CAPACITY: "large"}});
    let spec = json!({"capacity": {"storage": "1Gi"}, "volumeAttributesClassName": "fast"});
    cluster.create::<PersistentVolume>(json!({"metadata": metadata, "spec": spec})).await;
    cluster.add::<PersistentVolumeClaim>("data", json!({"volumeAttributesClassName": "fast"})).await;
    let bound = cluster.claim_becomes("Bound").await;
    assert_eq!(bound.capacity.unwrap()["storage"].0, "1Gi");
    assert_eq!(bound.current_volume_attributes_class_name.as_deref(), Some("fast"));
    tokio::time::sleep(Duration::from_secs(60)).await;
    cluster.change_disk(json!({"claimRef": {"name": "other", "uid": "other"}})).await;
    cluster.claim_becomes("Lost").await;
    cluster.change_disk(json!({"claimRef": null})).await;
    assert_eq!(cluster.claim_becomes("Bound").await.current_volume_attributes_class_name, None);
}

#[tokio::test(start_paused = true)]
async fn the_event_of_a_pending_claim_stays_current() {
    let cluster = Cluster::only(BINDER).await;
    let class = json!({"metadata": {"name": "late"}, "provisioner": "p", "volumeBindingMode": "WaitForFirstConsumer"});
    cluster.create::<StorageClass>(class).await;
    cluster.add::<PersistentVolumeClaim>("data", json!({"storageClassName": "late"})).await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": "data"}});
    cluster.add::<Pod>("user", json!({"containers": [], "volumes": [volume]})).await;
    cluster.wait("the event", async |c| c.messages("WaitForPodScheduled").await.pop()).await;
}

#[tokio::test(start_paused = true)]
async fn a_claim_is_not_lost_while_the_volume_cache_lags() {
    let cluster = Cluster::only(BINDER).await;
    let spec = json!({"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"],
        "claimRef": {"namespace": "ns", "name": "data"}});
    cluster.create::<PersistentVolume>(json!({"metadata": {"name": "disk"}, "spec": spec})).await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    // Make the informers list again, which fails for volumes.
    cluster.objects.fail_conversion(&client::typed::resource_of::<PersistentVolume>(), true);
    cluster.objects.refuse_watches(true);
    cluster.objects.break_watches();
    cluster.add::<PersistentVolumeClaim>("data", json!({})).await;
    cluster.objects.compact();
    cluster.objects.refuse_watches(false);
    tokio::time::sleep(Duration::from_secs(120)).await;
    let claim = cluster.api::<PersistentVolumeClaim>().get("data").await.unwrap();
    assert_eq!(claim.status.unwrap().phase.as_deref(), Some("Bound"));
}
