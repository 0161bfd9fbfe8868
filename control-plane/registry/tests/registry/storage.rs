//! Volumes and claims, as provisioners and the scheduler write them.

use api::{GroupVersionResource, objects::Target};
use serde_json::json;

use crate::support::{at, world};

#[tokio::test]
async fn a_provisioned_volume_is_accepted_with_its_finalizers() {
    let world = world().await;
    let terms = json!([{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["n1"]}]}]);
    let volume = json!({
        "metadata": {"name": "pvc-1", "annotations": {"pv.kubernetes.io/provisioned-by": "kontiki.io/local"},
                     "finalizers": ["kontiki.io/local-volume"]},
        "spec": {
            "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "volumeMode": "Filesystem",
            "claimRef": {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": "d", "name": "data", "uid": "u"},
            "persistentVolumeReclaimPolicy": "Delete", "storageClassName": "local",
            "local": {"path": "/var/lib/kontiki/agent/volumes/pvc-1"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": terms}},
        },
    });
    let volume = world.create("persistentvolumes", volume).await.unwrap();
    let finalizers = volume["metadata"]["finalizers"].as_array().unwrap();
    assert!(finalizers.contains(&json!("kontiki.io/local-volume")), "{finalizers:?}");
    assert!(finalizers.contains(&json!("kubernetes.io/pv-protection")), "{finalizers:?}");
}

#[tokio::test]
async fn only_older_volume_types_take_mount_options_from_an_annotation() {
    let world = world().await;
    for (kind, source, is_accepted) in [
        ("nfs", json!({"server": "nas", "path": "/data"}), true),
        ("csi", json!({"driver": "disk.example.com", "volumeHandle": "1"}), false),
    ] {
        let volume = json!({
            "metadata": {"name": kind, "annotations": {"volume.beta.kubernetes.io/mount-options": "ro"}},
            "spec": {"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], kind: source},
        });
        assert_eq!(world.create("persistentvolumes", volume).await.is_ok(), is_accepted, "{kind}");
    }
}

#[tokio::test]
async fn a_claim_may_be_given_a_node_and_lose_it_again() {
    let world = world().await;
    let claim = json!({"metadata": {"name": "data"}, "spec": {"accessModes": ["ReadWriteOnce"],
        "storageClassName": "local", "resources": {"requests": {"storage": "1Gi"}}}});
    world.create("persistentvolumeclaims", claim).await.unwrap();
    for node in [json!("n1"), json!(null)] {
        let patch = json!({"metadata": {"annotations": {"volume.kubernetes.io/selected-node": node}}});
        let claim = world.merge(&at("persistentvolumeclaims", "data"), patch).await.unwrap();
        assert_eq!(claim["metadata"]["annotations"]["volume.kubernetes.io/selected-node"], node);
    }
}

#[tokio::test]
async fn volume_attributes_class_parameters_are_required_and_immutable() {
    let world = world().await;
    let classes = GroupVersionResource::new("storage.k8s.io", "v1", "volumeattributesclasses");
    let (all, fast) = (Target::new(classes.clone(), "", ""), Target::new(classes, "", "fast"));
    let class = |parameters| json!({"metadata": {"name": "fast"}, "driverName": "disk.example.com", "parameters": parameters});
    let why = world.create_at(&all, class(json!({}))).await.unwrap_err();
    assert!(why.message.contains("must contain at least one key/value pair"), "{why}");
    world.create_at(&all, class(json!({"iops": "500"}))).await.unwrap();
    let why = world.merge(&fast, json!({"parameters": {"iops": "9"}})).await.unwrap_err();
    assert!(why.message.contains("updates to parameters are forbidden."), "{why}");
}
