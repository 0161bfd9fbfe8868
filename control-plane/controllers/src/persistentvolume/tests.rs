use api::patch::merge;
use serde_json::{Value, json};

use super::*;

fn volume(name: &str, size: &str, more: Value) -> Arc<PersistentVolume> {
    let volume = json!({
        "metadata": {"name": name},
        "spec": {"capacity": {"storage": size}, "accessModes": ["ReadWriteOnce"], "storageClassName": "gold"},
        "status": {"phase": "Available"},
    });
    Arc::new(serde_json::from_value(merge(&volume, &more).unwrap()).unwrap())
}

fn claim(more: Value) -> PersistentVolumeClaim {
    let claim = json!({
        "metadata": {"name": "data", "namespace": "ns", "uid": "c"},
        "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": "gold",
                 "resources": {"requests": {"storage": "5Gi"}}},
    });
    serde_json::from_value(merge(&claim, &more).unwrap()).unwrap()
}

fn class(name: &str, more: Value) -> Arc<StorageClass> {
    let class = json!({"metadata": {"name": name}, "provisioner": "example.com/disk"});
    Arc::new(serde_json::from_value(merge(&class, &more).unwrap()).unwrap())
}

fn render(step: ClaimStep) -> String {
    match step {
        ClaimStep::Bind(volume) => format!("bind {}", refs::name(&*volume)),
        ClaimStep::Classify(class) => format!("class {class}"),
        ClaimStep::Provision(provisioner) => format!("ask {provisioner}"),
        ClaimStep::Pending(None) => "wait".to_owned(),
        ClaimStep::Pending(Some(planned_event)) | ClaimStep::Lost(planned_event) => {
            planned_event.reason.to_owned()
        }
    }
}

#[test]
fn a_claim_gets_the_smallest_volume_that_fits() {
    let reserved = json!({"spec": {"claimRef": {"name": "data", "namespace": "ns"}}});
    let taken = json!({"spec": {"claimRef": {"name": "other", "namespace": "ns", "uid": "o"}}});
    let check = |volumes: &[Arc<PersistentVolume>], more: Value, expect: &str| {
        let world = World { volumes, classes: &[], waiting: Vec::new() };
        assert_eq!(render(next(&claim(more.clone()), &world)), expect, "{more}");
    };
    let volumes = [
        volume("small", "1Gi", json!({})),
        volume("large", "20Gi", json!({})),
        volume("fit", "10Gi", json!({"metadata": {"labels": {"disk": "ssd"}}})),
        volume("taken", "5Gi", taken),
        volume("block", "5Gi", json!({"spec": {"volumeMode": "Block"}})),
        volume("silver", "5Gi", json!({"spec": {"storageClassName": "silver"}})),
        volume("shared", "5Gi", json!({"spec": {"accessModes": ["ReadWriteOnce", "ReadWriteMany"]}})),
        volume("used", "5Gi", json!({"status": {"phase": "Released"}})),
    ];
    check(&volumes, json!({}), "bind fit");
    check(&volumes, json!({"spec": {"volumeMode": "Block"}}), "bind block");
    check(&volumes, json!({"spec": {"accessModes": ["ReadWriteMany"]}}), "bind shared");
    check(&volumes, json!({"spec": {"storageClassName": "silver"}}), "bind silver");
    check(&volumes, json!({"spec": {"selector": {"matchLabels": {"disk": "ssd"}}}}), "bind fit");
    check(&volumes, json!({"spec": {"selector": {"matchLabels": {"disk": "no"}}}}), "ProvisioningFailed");
    check(&volumes, json!({"spec": {"volumeName": "large"}}), "bind large");
    check(&volumes, json!({"spec": {"volumeName": "small"}}), "VolumeMismatch");
    check(&volumes, json!({"spec": {"volumeName": "taken"}}), "FailedBinding");
    check(&volumes, json!({"spec": {"volumeName": "none"}}), "wait");
    let with_reserved = [volumes[2].clone(), volume("mine", "50Gi", reserved)];
    check(&with_reserved, json!({}), "bind mine");
}

#[test]
fn an_unbound_claim_waits_or_requests_provisioning() {
    let late = json!({"volumeBindingMode": "WaitForFirstConsumer"});
    let default =
        json!({"metadata": {"annotations": {"storageclass.kubernetes.io/is-default-class": "true"}}});
    let classes = [
        class("gold", json!({})),
        class("late", late),
        class("usual", default),
        class("none", json!({"provisioner": "kubernetes.io/no-provisioner"})),
    ];
    let volumes = [volume("free", "10Gi", json!({"spec": {"storageClassName": "late"}}))];
    let check = |more: Value, waiting: &[&str], expect: &str| {
        let waiting = waiting.iter().map(|pod| (*pod).to_owned()).collect();
        let world = World { volumes: &volumes, classes: &classes, waiting };
        assert_eq!(render(next(&claim(more.clone()), &world)), expect, "{more}");
    };
    check(json!({}), &[], "ask example.com/disk");
    check(json!({"spec": {"storageClassName": "none"}}), &[], "ProvisioningFailed");
    check(json!({"spec": {"storageClassName": null}}), &[], "class usual");
    check(json!({"spec": {"storageClassName": ""}}), &[], "FailedBinding");
    let late = json!({"spec": {"storageClassName": "late"}});
    check(late.clone(), &[], "WaitForFirstConsumer");
    check(late.clone(), &["web"], "WaitForPodScheduled");
    let mut chosen = late;
    chosen["metadata"] = json!({"annotations": {"volume.kubernetes.io/selected-node": "n1"}});
    check(chosen, &["web"], "ask example.com/disk");
}

#[test]
fn a_bound_claim_notices_that_its_volume_is_gone() {
    let of = |uid: &str| json!({"spec": {"claimRef": {"name": "data", "namespace": "ns", "uid": uid}}});
    let volumes = [volume("mine", "5Gi", of("c")), volume("theirs", "5Gi", of("o"))];
    let world = World { volumes: &volumes, classes: &[], waiting: Vec::new() };
    for (name, expect) in
        [("mine", "bind mine"), ("theirs", "ClaimMisbound"), ("gone", "ClaimLost"), ("", "ClaimLost")]
    {
        let done =
            json!({"metadata": {"annotations": {BIND_COMPLETED: "yes"}}, "spec": {"volumeName": name}});
        assert_eq!(render(next(&claim(done), &world)), expect);
    }
}

#[test]
fn a_volume_follows_its_claim() {
    let of = |uid: &str, more: Value| {
        let all = json!({"spec": {"claimRef": {"name": "data", "namespace": "ns", "uid": uid}}});
        volume("v", "5Gi", merge(&all, &more).unwrap())
    };
    let bound = |name: &str| claim(json!({"spec": {"volumeName": name}}));
    let free = volume("v", "5Gi", json!({}));
    assert_eq!(next_of_volume(&free, None), VolumeStep::Phase("Available"));
    let mine = of("c", json!({}));
    assert_eq!(next_of_volume(&mine, Some(&bound("v"))), VolumeStep::Phase("Bound"));
    assert_eq!(next_of_volume(&mine, Some(&bound(""))), VolumeStep::Wake);
    assert_eq!(next_of_volume(&mine, Some(&bound("w"))), VolumeStep::Unbind);
    assert_eq!(next_of_volume(&mine, None), VolumeStep::Release(Reclaim::Wait));
    // A claim with the same name but a different UID is a different claim.
    assert_eq!(next_of_volume(&of("old", json!({})), Some(&bound("v"))), VolumeStep::Release(Reclaim::Wait));
    let delete = json!({"spec": {"persistentVolumeReclaimPolicy": "Delete"}});
    assert!(matches!(next_of_volume(&of("c", delete.clone()), None), VolumeStep::Release(Reclaim::Fail(_))));
    let mut foreign = delete;
    foreign["spec"]["csi"] = json!({"driver": "d", "volumeHandle": "h"});
    assert_eq!(next_of_volume(&of("c", foreign), None), VolumeStep::Release(Reclaim::Wait));
}
