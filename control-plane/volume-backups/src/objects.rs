//! Facts about volumes, claims, pods and nodes. Times are in seconds.

use std::{borrow::Borrow, collections::BTreeSet};

use client::{
    local_volumes::{self, PROVISIONER},
    refs,
    volume_backups::RESTORED,
    volume_tasks::{SUPPORTED, VERSION},
    volumes::{self, PROVISIONED_BY, annotation},
};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};

pub(super) const HOSTNAME: &str = "kubernetes.io/hostname";
pub(super) const HOUR: i64 = 3600;
pub(super) const DAY: i64 = 24 * HOUR;

/// Returns the names of `volume` and of the local volumes that share pods with it, directly or through other
/// volumes. Their pods can only run if all of them are on one node.
pub(super) fn group(
    volume: &PersistentVolume,
    volumes: &[impl Borrow<PersistentVolume>],
    pods: &[impl Borrow<Pod>],
) -> BTreeSet<String> {
    let namespace = claim_key(volume).0;
    let neighbors = volumes.iter().map(Borrow::borrow).filter(|other| claim_key(other).0 == namespace);
    let neighbors: Vec<_> = neighbors.filter(|other| is_local(other) && !is_released(other)).collect();
    let mut names = BTreeSet::from([refs::name(volume).to_owned()]);
    let mut unvisited = vec![volume];
    while let Some(next) = unvisited.pop().filter(|next| !is_released(next)) {
        let users = pods.iter().map(Borrow::<Pod>::borrow);
        for pod in users.filter(|pod| refs::namespace(*pod) == namespace && uses(pod, claim_key(next).1)) {
            let shared = neighbors.iter().copied().filter(|other| uses(pod, claim_key(other).1));
            unvisited.extend(shared.filter(|other| names.insert(refs::name(*other).to_owned())));
        }
    }
    names
}

/// Whether the volume's claim was deleted. Another claim may have its name by now.
fn is_released(volume: &PersistentVolume) -> bool {
    matches!(volume.status.as_ref().and_then(|status| status.phase.as_deref()), Some("Released" | "Failed"))
}

/// Whether the claim is deleted with its pod.
pub(super) fn is_ephemeral(claim: &PersistentVolumeClaim) -> bool {
    refs::controller_of(&claim.metadata).is_some_and(|owner| owner.kind == "Pod")
}

/// Whether the node reports that it does not have the volume's data.
pub(super) fn is_missing(node: &Node, volume: &str) -> bool {
    local_volumes::missing(node).any(|name| name == volume)
}

pub(super) fn is_local(volume: &PersistentVolume) -> bool {
    annotation(&volume.metadata, PROVISIONED_BY) == Some(PROVISIONER)
}

/// Returns the namespace and name of a volume's claim, or empty strings if there is no claim.
pub(super) fn claim_key(volume: &PersistentVolume) -> (&str, &str) {
    let claim = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    claim.and_then(|claim| claim.namespace.as_deref().zip(claim.name.as_deref())).unwrap_or_default()
}

/// Returns the name of the node that holds the volume's current data. The name is not matched against node
/// labels, because a node could change its own labels to gain access to backups.
pub(super) fn affinity(volume: &PersistentVolume) -> Option<&str> {
    let terms = &volume.spec.as_ref()?.node_affinity.as_ref()?.required.as_ref()?.node_selector_terms;
    terms.first()?.match_expressions.as_ref()?.first()?.values.as_ref()?.first().map(String::as_str)
}

/// Whether a pod that has not finished refers to the claim.
pub(super) fn uses(pod: &Pod, claim: &str) -> bool {
    let mut declared = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    !matches!(phase(pod), "Succeeded" | "Failed")
        && declared.any(|volume| volumes::claim_of(pod, volume).as_deref() == Some(claim))
}

pub(super) fn phase(pod: &Pod) -> &str {
    pod.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or("Pending")
}

pub(super) fn node_of(pod: &Pod) -> Option<&str> {
    pod.spec.as_ref()?.node_name.as_deref().filter(|name| !name.is_empty())
}

/// Whether the node can run VolumeTasks now.
pub(super) fn is_available(node: &Node) -> bool {
    let hostname = node.metadata.labels.as_ref().and_then(|labels| labels.get(HOSTNAME));
    client::nodes::is_ready(node)
        && hostname == node.metadata.name.as_ref()
        && annotation(&node.metadata, SUPPORTED) == Some(VERSION)
        && local_volumes::directory(node).is_some()
}

/// Whether the cluster was restored, and the volume has yet to be compared with its catalog.
pub(super) fn is_unconfirmed(volume: &PersistentVolume) -> bool {
    annotation(&volume.metadata, RESTORED).is_some() && restored_at(volume).is_none()
}

/// When the cluster was restored, in Unix seconds, if the volume may be recovered automatically because of it.
pub(super) fn restored_at(volume: &PersistentVolume) -> Option<i64> {
    annotation(&volume.metadata, RESTORED)?.parse().ok()
}
