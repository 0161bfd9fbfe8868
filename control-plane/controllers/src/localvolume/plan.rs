//! Decides when to provision and delete local volumes. Performs no I/O.

use std::time::Duration;

use client::{
    local_volumes::{self, PROVISIONER},
    refs, volume_backups, volume_tasks,
    volumes::{self, PROVISIONED_BY, SELECTED_NODE, annotation},
};
use jiff::Timestamp;
use k8s_openapi::api::{
    core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim},
    storage::v1::StorageClass,
};
use serde_json::json;

use crate::storage::{HOSTNAME, volume_of};

/// Blocks a volume's deletion until the data removal request is recorded on its Node.
pub(super) const FINALIZER: &str = "kontiki.io/local-volume";
/// Marks a volume whose claim is owned by a pod. Such claims are never restored after deletion, so the volume
/// is deleted without a grace period.
const EPHEMERAL: &str = "kontiki.io/ephemeral";

/// The provisioning action for a claim.
#[derive(Debug, PartialEq)]
pub(super) enum Provision {
    /// The claim belongs to another provisioner or already has a volume.
    Nothing,
    /// Create this volume.
    Create(Box<PersistentVolume>),
    /// Provisioning is impossible, for the given reason.
    Refuse(String),
    /// Provisioning is impossible on the selected node, so the scheduler must select another.
    Reschedule(String),
}

/// Returns whether the claim is waiting for this provisioner.
pub(super) fn needs_provisioning(claim: &PersistentVolumeClaim) -> bool {
    annotation(&claim.metadata, volumes::PROVISIONER) == Some(PROVISIONER)
        && volume_of(claim).is_none()
        && !refs::is_terminating(claim)
}

/// Decides how to provision a claim. `node` is the selected node, if it exists.
pub(super) fn provision(
    claim: &PersistentVolumeClaim,
    class: Option<&StorageClass>,
    node: Option<&Node>,
) -> Provision {
    let Some(class) = class.filter(|class| class.provisioner == PROVISIONER && needs_provisioning(claim))
    else {
        return Provision::Nothing;
    };
    let spec = claim.spec.clone().unwrap_or_default();
    if spec.volume_mode.as_deref() == Some("Block") {
        return Provision::Refuse("volumes of this class are directories, not block devices".into());
    }
    // Leave a PVC with a custom data source to its volume populator. The populator fills a temporary PVC,
    // which this controller provisions, and then rebinds that volume to the original PVC.
    let group = spec.data_source_ref.as_ref().and_then(|source| source.api_group.as_deref());
    if group.is_some_and(|group| !matches!(group, "" | "snapshot.storage.k8s.io")) {
        return Provision::Nothing;
    }
    let snapshot = spec.data_source_ref.as_ref().filter(|source| {
        source.kind == "VolumeSnapshot"
            && source.namespace.as_deref().is_none_or(|of| of == refs::namespace(claim))
    });
    if snapshot.is_none() && (spec.data_source.is_some() || spec.data_source_ref.is_some()) {
        return Provision::Refuse("the data source must be a VolumeSnapshot in the claim's namespace".into());
    }
    let Some(selected) = annotation(&claim.metadata, SELECTED_NODE) else {
        let why = "volumes of this class are node-local directories, so volumeBindingMode must be \
         WaitForFirstConsumer";
        return Provision::Refuse(why.into());
    };
    let Some(node) = node else { return Provision::Reschedule(format!("node {selected:?} not found")) };
    let hostname = node.metadata.labels.as_ref().and_then(|labels| labels.get(HOSTNAME));
    let (Some(directory), Some(hostname)) = (local_volumes::directory(node), hostname) else {
        return Provision::Reschedule(format!("node {selected:?} does not support local volumes"));
    };
    // The node chooses both values, so it could otherwise name any directory of another node.
    if hostname != selected {
        return Provision::Reschedule(format!("the label {HOSTNAME} of node {selected:?} is not its name"));
    }
    let name = format!("pvc-{}", refs::uid(claim));
    let mut reference = refs::object_reference(claim);
    reference.field_path = None;
    let mut volume = json!({
        "metadata": {"name": name, "annotations": {PROVISIONED_BY: PROVISIONER}, "finalizers": [FINALIZER]},
        "spec": {
            "capacity": {"storage": volumes::requested_text(claim)},
            "accessModes": spec.access_modes,
            "claimRef": reference,
            "persistentVolumeReclaimPolicy": class.reclaim_policy.as_deref().unwrap_or("Delete"),
            "storageClassName": refs::name(class),
            "volumeMode": "Filesystem",
            "local": {"path": format!("{}/{name}", directory.trim_end_matches('/'))},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [
                {"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": [hostname]}]}]}},
        },
    });
    if let Some(snapshot) = snapshot {
        // A node agent without volume task support would ignore the annotation that blocks mounts, and start
        // the pod before the snapshot is restored.
        if annotation(&node.metadata, volume_tasks::SUPPORTED).is_none() {
            return Provision::Reschedule(format!("node {selected:?} cannot restore snapshots"));
        }
        let annotations = &mut volume["metadata"]["annotations"];
        annotations[volume_backups::SOURCE] = snapshot.name.as_str().into();
        annotations[volume_tasks::HOLD] = "it is being restored from a VolumeSnapshot".into();
    }
    if refs::controller_of(&claim.metadata).is_some_and(|owner| owner.kind == "Pod") {
        volume["metadata"]["annotations"][EPHEMERAL] = "true".into();
    }
    Provision::Create(Box::new(
        api::json::from_value(volume).expect("a volume made of constants and strings"),
    ))
}

/// The reclaim action for a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Retire {
    /// Keep the volume.
    Nothing,
    /// Add the missing finalizer to a volume that was recovered, or restored after deletion.
    Adopt,
    /// Let the volume's deletion complete, but retain its data.
    Forget,
    /// Delete the volume and its data.
    Remove,
}

pub(super) fn retire(volume: &PersistentVolume) -> Retire {
    let is_ours = annotation(&volume.metadata, PROVISIONED_BY) == Some(PROVISIONER);
    let has_finalizer = volume.metadata.finalizers.iter().flatten().any(|finalizer| finalizer == FINALIZER);
    let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or("");
    let policy = volume.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
    let (deletes, is_ending) = (policy == Some("Delete"), refs::is_terminating(volume));
    let may_switch = volume_tasks::hold(volume).is_some()
        && annotation(&volume.metadata, volume_backups::SOURCE).is_none();
    // The hold of a cluster restore never ends if the backup location is lost.
    let is_unconfirmed = annotation(&volume.metadata, volume_backups::RESTORED) == Some("true");
    match phase {
        _ if !is_ours => Retire::Nothing,
        _ if !has_finalizer && is_ending => Retire::Nothing,
        _ if !has_finalizer => Retire::Adopt,
        // An undelete recreates the volume's last state, which must not point at a copy that a move abandons.
        _ if may_switch && !(is_ending && is_unconfirmed) => Retire::Nothing,
        "Released" | "Failed" if deletes => Retire::Remove,
        "Bound" => Retire::Nothing,
        _ if is_ending && deletes => Retire::Remove,
        _ if is_ending => Retire::Forget,
        _ => Retire::Nothing,
    }
}

/// The reason to postpone or cancel the deletion of a released volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RetainReason {
    /// The volume can be deleted now.
    None,
    /// The deleted claim can still be restored for this long.
    Wait(Duration),
    /// The claim was recreated with this UID.
    Rebind(String),
    /// The volume already references the recreated claim, or a user has made the volume available for binding
    /// again. The volume binder completes the binding.
    Rebound,
}

/// Returns whether the namespace existed when the volume was created. A recreated namespace may belong to
/// another tenant.
pub(super) fn was_created_in(volume: &PersistentVolume, namespace: &Namespace) -> bool {
    let times =
        namespace.metadata.creation_timestamp.as_ref().zip(volume.metadata.creation_timestamp.as_ref());
    times.is_some_and(|(namespace, volume)| namespace.0 <= volume.0)
}

/// Decides whether to keep a released volume. `claim` is the claim named by the volume's `claimRef`, provided
/// that the claim's namespace passes [`was_created_in`]. `node` is the node that stores the volume's data.
pub(super) fn decide_retention(
    volume: &PersistentVolume,
    claim: Option<&PersistentVolumeClaim>,
    node: Option<&Node>,
    grace: Duration,
    now: Timestamp,
) -> RetainReason {
    if refs::is_terminating(volume) {
        return RetainReason::None;
    }
    let remembered =
        volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()).map(|to| to.uid.as_deref());
    if remembered == Some(None) {
        return RetainReason::Rebound;
    }
    let names_volume = |claim: &&PersistentVolumeClaim| {
        volume_of(claim) == Some(refs::name(volume)) && !refs::is_terminating(*claim)
    };
    if let Some(claim) = claim.filter(names_volume) {
        let uid = refs::uid(claim);
        return if remembered == Some(Some(uid)) {
            RetainReason::Rebound
        } else {
            RetainReason::Rebind(uid.to_owned())
        };
    }
    if node.is_some_and(has_disk_pressure) || annotation(&volume.metadata, EPHEMERAL).is_some() {
        return RetainReason::None;
    }
    let Some(released) = volume.status.as_ref().and_then(|status| status.last_phase_transition_time.as_ref())
    else {
        return RetainReason::None;
    };
    let waited = Duration::try_from(now.duration_since(released.0)).unwrap_or_default();
    let left = grace.saturating_sub(waited);
    if left.is_zero() { RetainReason::None } else { RetainReason::Wait(left) }
}

/// Whether the node has the condition `DiskPressure`.
pub(super) fn has_disk_pressure(node: &Node) -> bool {
    client::nodes::has_condition(node, "DiskPressure")
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn claim(more: Value) -> PersistentVolumeClaim {
        let mut claim = json!({
            "metadata": {"name": "data", "namespace": "ns", "uid": "u", "annotations": {
                "volume.kubernetes.io/storage-provisioner": "kontiki.io/local",
                "volume.kubernetes.io/selected-node": "n1"}},
            "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": "local",
                     "resources": {"requests": {"storage": "5Gi"}}},
        });
        for (pointer, value) in more.as_object().unwrap() {
            let (parent, key) = pointer.rsplit_once('|').unwrap();
            let fields = claim.pointer_mut(parent).unwrap().as_object_mut().unwrap();
            fields.insert(key.to_owned(), value.clone());
            fields.retain(|_, value| !value.is_null());
        }
        serde_json::from_value(claim).unwrap()
    }

    fn node(directory: Option<&str>) -> Node {
        let annotations: Value =
            directory.map_or(json!({}), |path| json!({"kontiki.io/local-volumes": path}));
        serde_json::from_value(json!({"metadata": {"name": "n1", "annotations": annotations,
            "labels": {"kubernetes.io/hostname": "n1"}}}))
        .unwrap()
    }

    #[test]
    fn a_claim_gets_a_directory_of_its_node() {
        let class: StorageClass =
            serde_json::from_value(json!({"metadata": {"name": "local"}, "provisioner": "kontiki.io/local"}))
                .unwrap();
        let of = |more: Value, node: Option<&Node>| provision(&claim(more), Some(&class), node);
        let n1 = node(Some("/data/volumes"));
        let Provision::Create(volume) = of(json!({}), Some(&n1)) else { panic!("no volume") };
        let spec = volume.spec.clone().unwrap();
        assert_eq!(volume.metadata.name.as_deref(), Some("pvc-u"));
        assert_eq!(spec.local.unwrap().path, "/data/volumes/pvc-u");
        assert_eq!(spec.capacity.unwrap()["storage"].0, "5Gi");
        assert_eq!(spec.claim_ref.unwrap().uid.as_deref(), Some("u"));
        assert_eq!(spec.persistent_volume_reclaim_policy.as_deref(), Some("Delete"));
        assert!(crate::storage::is_on(&volume, &n1));

        let selected = "/metadata/annotations|volume.kubernetes.io/selected-node";
        let provisioner_key = "/metadata/annotations|volume.kubernetes.io/storage-provisioner";
        let mut impostor = n1.clone();
        impostor.metadata.name = Some("n9".into());
        assert!(matches!(of(json!({selected: "n9"}), Some(&impostor)), Provision::Reschedule(_)));
        assert!(!crate::storage::is_on(&volume, &impostor));
        assert!(matches!(of(json!({}), None), Provision::Reschedule(_)));
        assert!(matches!(of(json!({}), Some(&node(None))), Provision::Reschedule(_)));
        assert!(matches!(of(json!({selected: null}), Some(&n1)), Provision::Refuse(_)));
        assert!(matches!(of(json!({"/spec|volumeMode": "Block"}), Some(&n1)), Provision::Refuse(_)));
        let from =
            |group: &str| json!({"/spec|dataSourceRef": {"apiGroup": group, "kind": "K", "name": "n"}});
        assert!(matches!(of(from("snapshot.storage.k8s.io"), Some(&n1)), Provision::Refuse(_)));
        let restored = json!({"/spec|dataSourceRef": {"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "s"}});
        assert!(matches!(of(restored.clone(), Some(&n1)), Provision::Reschedule(_)));
        let mut capable = n1.clone();
        capable
            .metadata
            .annotations
            .get_or_insert_default()
            .insert(volume_tasks::SUPPORTED.into(), "true".into());
        let Provision::Create(held) = of(restored, Some(&capable)) else { panic!("no volume") };
        assert!(volume_tasks::hold(&held).is_some());
        assert_eq!(annotation(&held.metadata, volume_backups::SOURCE), Some("s"));
        assert_eq!(of(from("populators.example.com"), Some(&n1)), Provision::Nothing);
        assert_eq!(of(json!({"/spec|volumeName": "v"}), Some(&n1)), Provision::Nothing);
        assert_eq!(of(json!({provisioner_key: "example.com/disk"}), Some(&n1)), Provision::Nothing);
    }

    #[test]
    fn a_released_volume_waits_for_its_claim_unless_the_disk_is_full() {
        let released: PersistentVolume = serde_json::from_value(json!({
            "metadata": {"name": "v"}, "spec": {"claimRef": {"namespace": "ns", "name": "data", "uid": "old"}},
            "status": {"phase": "Released", "lastPhaseTransitionTime": "1970-01-01T00:00:00Z"}}))
        .unwrap();
        let full: Node = serde_json::from_value(json!({"metadata": {"name": "n"},
            "status": {"conditions": [{"type": "DiskPressure", "status": "True"}]}}))
        .unwrap();
        let of = |claim: Option<&PersistentVolumeClaim>, node: Option<&Node>, second: i64| {
            decide_retention(
                &released,
                claim,
                node,
                Duration::from_secs(60),
                Timestamp::from_second(second).unwrap(),
            )
        };
        assert_eq!(of(None, None, 20), RetainReason::Wait(Duration::from_secs(40)));
        assert_eq!(of(None, None, 60), RetainReason::None);
        assert_eq!(of(None, Some(&full), 20), RetainReason::None);
        // A claim with the same name that does not request the volume is unrelated.
        assert_eq!(of(Some(&claim(json!({}))), None, 60), RetainReason::None);
        let back = claim(json!({"/spec|volumeName": "v"}));
        assert_eq!(of(Some(&back), Some(&full), 90), RetainReason::Rebind("u".into()));
        let rebound = claim(json!({"/spec|volumeName": "v", "/metadata|uid": "old"}));
        assert_eq!(of(Some(&rebound), None, 90), RetainReason::Rebound);
    }

    #[test]
    fn recreated_namespace_is_distinct() {
        let created_in =
            |year: u16| json!({"metadata": {"creationTimestamp": format!("{year}-01-01T00:00:00Z")}});
        let volume: PersistentVolume = serde_json::from_value(created_in(2026)).unwrap();
        let of = |year: u16| was_created_in(&volume, &serde_json::from_value(created_in(year)).unwrap());
        assert_eq!([of(2025), of(2026), of(2027)], [true, true, false]);
    }

    #[test]
    fn a_released_volume_outlasts_its_move() {
        let mut volume = json!({
            "metadata": {"finalizers": [FINALIZER],
                         "annotations": {PROVISIONED_BY: PROVISIONER, volume_tasks::HOLD: "moving"}},
            "spec": {"persistentVolumeReclaimPolicy": "Delete"}, "status": {"phase": "Released"}});
        let of = |volume: &Value| retire(&serde_json::from_value(volume.clone()).unwrap());
        assert_eq!(of(&volume), Retire::Nothing);
        let mut deleted = volume.clone();
        deleted["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
        assert_eq!(of(&deleted), Retire::Nothing);
        deleted["metadata"]["annotations"][volume_backups::RESTORED] = "true".into();
        assert_eq!(of(&deleted), Retire::Remove);
        volume["metadata"]["annotations"][volume_backups::SOURCE] = "s".into();
        assert_eq!(of(&volume), Retire::Remove, "nothing releases a volume that was never filled");
    }

    #[test]
    fn released_volume_data_is_deleted_unless_retained() {
        let of = |phase: &str, policy: &str, is_ending: bool| {
            let deleted = if is_ending { json!("2026-01-01T00:00:00Z") } else { Value::Null };
            let volume = json!({
                "metadata": {"name": "v", "deletionTimestamp": deleted, "finalizers": [FINALIZER],
                             "annotations": {PROVISIONED_BY: PROVISIONER}},
                "spec": {"persistentVolumeReclaimPolicy": policy}, "status": {"phase": phase}});
            retire(&serde_json::from_value(volume).unwrap())
        };
        for (phase, policy, is_ending, expect) in [
            ("Bound", "Delete", false, Retire::Nothing),
            ("Bound", "Delete", true, Retire::Nothing),
            ("Released", "Delete", false, Retire::Remove),
            ("Released", "Delete", true, Retire::Remove),
            ("Released", "Retain", false, Retire::Nothing),
            ("Released", "Retain", true, Retire::Forget),
            ("Available", "Delete", false, Retire::Nothing),
            ("Available", "Delete", true, Retire::Remove),
        ] {
            assert_eq!(of(phase, policy, is_ending), expect, "{phase} {policy} {is_ending}");
        }
    }
}
