//! Tests of volumes and claims, from binding to data removal.

use k8s_openapi::api::{
    core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod},
    storage::v1::StorageClass,
};
use serde_json::json;

use super::{Cluster, DeleteParams};

impl Cluster {
    async fn with_local_volumes() -> Self {
        let cluster = Self::start().await;
        let labels = json!({"kubernetes.io/hostname": "n1"});
        let annotations = json!({"kontiki.io/local-volumes": "/data/volumes"});
        let node = json!({"metadata": {"name": "n1", "labels": labels, "annotations": annotations}});
        cluster.create::<Node>(node).await;
        let marked = json!({"storageclass.kubernetes.io/is-default-class": "true"});
        cluster
            .create::<StorageClass>(
                json!({"metadata": {"name": "local", "annotations": marked}, "reclaimPolicy": "Delete",
                "provisioner": "kontiki.io/local", "volumeBindingMode": "WaitForFirstConsumer",
                "allowVolumeExpansion": true}),
            )
            .await;
        cluster
    }

    /// Simulates the scheduler selecting a node for the claim.
    async fn select_node(&self, claim: &str) {
        let selected = json!({"metadata": {"annotations": {"volume.kubernetes.io/selected-node": "n1"}}});
        self.api::<PersistentVolumeClaim>().merge(claim, &selected).await.unwrap();
    }

    async fn bound_volume(&self, claim: &str) -> PersistentVolume {
        let name = self
            .wait("the claim to be bound", async |c| {
                let claim = c.api::<PersistentVolumeClaim>().get_opt(claim).await.unwrap()?;
                let is_bound = claim.status?.phase.as_deref() == Some("Bound");
                claim.spec?.volume_name.filter(|_| is_bound)
            })
            .await;
        self.client.all().get(&name).await.unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn a_claim_is_bound_and_kept_until_it_is_free() {
    let cluster = Cluster::start().await;
    let size = json!({"storage": "1Gi"});
    let modes = json!(["ReadWriteOnce"]);
    cluster
        .create::<PersistentVolume>(json!({
            "metadata": {"name": "disk"},
            "spec": {"capacity": size, "accessModes": modes, "persistentVolumeReclaimPolicy": "Retain",
                     "hostPath": {"path": "/data"}},
        }))
        .await;
    cluster.add::<PersistentVolumeClaim>("data", claim_spec()).await;
    let phase = async |c: &Cluster| {
        let claim = c.api::<PersistentVolumeClaim>().get("data").await.unwrap();
        (claim.status?.phase? == "Bound" && claim.metadata.finalizers.is_some()).then_some(())
    };
    cluster.wait("the claim to be bound", phase).await;
    tokio::time::sleep(std::time::Duration::from_secs(10)).await;
    let volumes = cluster.client.all::<PersistentVolume>();
    volumes.merge("disk", &json!({"spec": {"claimRef": null}})).await.unwrap();
    let reference = async |_: &Cluster| volumes.get("disk").await.unwrap().spec?.claim_ref;
    cluster.wait("the binding to be repaired", reference).await;
    let user = json!({
        "metadata": {"name": "user", "namespace": "ns"},
        "spec": {"nodeName": "n", "containers": [{"name": "c"}],
                 "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]},
    });
    cluster.create::<Pod>(user).await;
    cluster.api::<PersistentVolumeClaim>().delete("data").await.unwrap();
    tokio::time::sleep(std::time::Duration::from_secs(10)).await;
    assert!(cluster.api::<PersistentVolumeClaim>().get_opt("data").await.unwrap().is_some());
    let now = DeleteParams::default().grace_period(0);
    cluster.api::<Pod>().delete_with("user", &now).await.unwrap();
    let released = async |c: &Cluster| {
        let volume = c.client.all::<PersistentVolume>().get("disk").await.unwrap();
        (volume.status?.phase? == "Released").then_some(())
    };
    cluster.wait("the volume to be released", released).await;
    assert!(cluster.api::<PersistentVolumeClaim>().get_opt("data").await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn a_claim_gets_a_directory_that_is_deleted_with_it() {
    let cluster = Cluster::with_local_volumes().await;
    let claim = cluster.add::<PersistentVolumeClaim>("data", claim_spec()).await;
    cluster.select_node("data").await;
    let volume = cluster.bound_volume("data").await;
    let uid = claim.metadata.uid.unwrap();
    let name = format!("pvc-{uid}");
    assert_eq!(volume.metadata.name.as_ref(), Some(&name));
    assert_eq!(volume.spec.unwrap().local.unwrap().path, format!("/data/volumes/{name}"));

    cluster.api::<PersistentVolumeClaim>().delete("data").await.unwrap();
    cluster.gone::<PersistentVolume>("", &name).await;
    let node = cluster.client.all::<Node>().get("n1").await.unwrap();
    assert_eq!(client::local_volumes::removed(&node).collect::<Vec<_>>(), [(name.as_str(), uid.as_str())]);
}

#[tokio::test(start_paused = true)]
async fn an_ephemeral_volume_has_a_claim_of_its_pod() {
    let cluster = Cluster::with_local_volumes().await;
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": claim_spec()});
    let volume = json!({"name": "scratch", "ephemeral": {"volumeClaimTemplate": template}});
    let pod: Pod = cluster.add("web", json!({"containers": [{"name": "c"}], "volumes": [volume]})).await;
    let claim = cluster
        .wait("the claim", async |c| c.api::<PersistentVolumeClaim>().get_opt("web-scratch").await.unwrap())
        .await;
    assert!(client::refs::is_controlled_by(&claim.metadata, client::refs::uid(&pod)));
    assert_eq!(claim.metadata.labels.unwrap()["a"], "b");
    let orphan = json!({"metadata": {"ownerReferences": null}});
    cluster.api::<PersistentVolumeClaim>().merge("web-scratch", &orphan).await.unwrap();
    cluster.api::<PersistentVolumeClaim>().delete("web-scratch").await.unwrap();
    let owned = async |c: &Cluster| {
        c.api::<PersistentVolumeClaim>().get_opt("web-scratch").await.unwrap()?.metadata.owner_references
    };
    cluster.wait("the claim to be replaced", owned).await;
    cluster.select_node("web-scratch").await;
    cluster.bound_volume("web-scratch").await;
}

#[tokio::test(start_paused = true)]
async fn expansion_completes_after_the_node_resize() {
    let cluster = Cluster::with_local_volumes().await;
    cluster.add::<PersistentVolumeClaim>("data", claim_spec()).await;
    cluster.select_node("data").await;
    let volume = cluster.bound_volume("data").await.metadata.name.unwrap();
    let more = json!({"spec": {"resources": {"requests": {"storage": "3Gi"}}}});
    cluster.api::<PersistentVolumeClaim>().merge("data", &more).await.unwrap();
    let status = async |c: &Cluster| {
        let claim = c.api::<PersistentVolumeClaim>().get("data").await.unwrap();
        serde_json::to_value(claim.status).unwrap()
    };
    let is_pending = async |c: &Cluster| {
        let status = status(c).await;
        (status["allocatedResourceStatuses"]["storage"] == "NodeResizePending").then_some(status)
    };
    let pending = cluster.wait("the volume to grow", is_pending).await;
    assert_eq!(
        (&pending["capacity"]["storage"], &pending["allocatedResources"]["storage"]),
        (&json!("1Gi"), &json!("3Gi"))
    );
    let resize_conditions = |status: &serde_json::Value| -> Vec<serde_json::Value> {
        let all = status["conditions"].as_array().into_iter().flatten();
        all.map(|condition| condition["type"].clone()).filter(|kind| *kind != "Unused").collect()
    };
    assert_eq!(resize_conditions(&pending), ["FileSystemResizePending"]);
    let node = cluster.client.all::<Node>().get("n1").await.unwrap();
    assert_eq!(client::local_volumes::grown(&node).collect::<Vec<_>>(), [(volume.as_str(), "3Gi")]);
    tokio::time::sleep(std::time::Duration::from_secs(60)).await;
    assert_eq!(status(&cluster).await["capacity"]["storage"], "1Gi", "the node has not done its part");

    // Simulate the node agent finishing the resize.
    let key = format!("{}{volume}", client::local_volumes::GROWN);
    let resized = json!({"metadata": {"annotations": {key: null}}});
    cluster.client.all::<Node>().merge("n1", &resized).await.unwrap();
    let has_grown = async |c: &Cluster| {
        let status = status(c).await;
        (status["capacity"]["storage"] == "3Gi").then_some(status)
    };
    let grown = cluster.wait("the claim to have its size", has_grown).await;
    assert!(grown.get("allocatedResourceStatuses").is_none_or(|all| all.get("storage").is_none()), "{grown}");
    assert!(resize_conditions(&grown).is_empty(), "{grown}");
    let is_forgotten = async |c: &Cluster| {
        let volume = c.client.all::<PersistentVolume>().get(&volume).await.unwrap();
        let key = client::volumes::PRE_RESIZE_CAPACITY;
        client::volumes::annotation(&volume.metadata, key).is_none().then_some(())
    };
    cluster.wait("the old size to be forgotten", is_forgotten).await;
}

#[tokio::test(start_paused = true)]
async fn waiting_for_an_external_resizer_is_reported_once() {
    let cluster = Cluster::only("persistentvolume-expander").await;
    let claim = json!({"metadata": {"name": "data", "namespace": "ns"}, "spec": {"volumeName": "disk"},
        "status": {"phase": "Bound"}});
    let claim: PersistentVolumeClaim = cluster.create(claim).await;
    let spec = json!({"claimRef": client::refs::object_reference(&claim)});
    cluster.create::<PersistentVolume>(json!({"metadata": {"name": "disk"}, "spec": spec})).await;
    for patch in [json!({"spec": claim_spec()}), json!({"metadata": {"labels": {"a": "b"}}})] {
        tokio::time::sleep(std::time::Duration::from_secs(10)).await;
        cluster.api::<PersistentVolumeClaim>().merge("data", &patch).await.unwrap();
    }
    tokio::time::sleep(std::time::Duration::from_secs(60)).await;
    let event = cluster.api::<k8s_openapi::api::core::v1::Event>().list().await.unwrap().remove(0);
    assert_eq!((event.type_.as_deref(), event.count), (Some("Normal"), Some(1)));
}

fn claim_spec() -> serde_json::Value {
    json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}})
}

#[tokio::test(start_paused = true)]
async fn a_claim_reports_whether_it_is_unused() {
    let cluster = Cluster::with_local_volumes().await;
    cluster.add::<PersistentVolumeClaim>("data", claim_spec()).await;
    let unused_becomes = async |wanted: &str| {
        let is_reported = async |c: &Cluster| {
            let claim = c.api::<PersistentVolumeClaim>().get("data").await.unwrap();
            claim.status?.conditions?.into_iter().find(|one| one.type_ == "Unused" && one.status == wanted)
        };
        cluster.wait("the Unused condition", is_reported).await;
    };
    unused_becomes("True").await;
    cluster.select_node("data").await;
    let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": "data"}});
    cluster.add::<Pod>("user", json!({"containers": [{"name": "c"}], "volumes": [volume]})).await;
    unused_becomes("False").await;
    cluster.api::<Pod>().merge_status("user", &json!({"status": {"phase": "Succeeded"}})).await.unwrap();
    unused_becomes("True").await;
    cluster.add::<Pod>("next", json!({"nodeName": "n1", "containers": [], "volumes": [volume]})).await;
    unused_becomes("False").await;
    cluster.api::<Pod>().delete("next").await.unwrap();
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    let claim = cluster.api::<PersistentVolumeClaim>().get("data").await.unwrap();
    assert_eq!(claim.status.unwrap().conditions.unwrap()[0].status, "True", "no container of the pod runs");
}
