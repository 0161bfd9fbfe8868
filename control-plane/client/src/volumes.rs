//! Persistent volumes and claims: who asks for which, and what fits. Pure.
//!
//! The rules are those of `component-helpers/storage/volume`. The binder, the scheduler and the node agent must agree on them.

use std::sync::Arc;

use api::quantity::Quantity;
use k8s_openapi::{
    api::{
        core::v1::{PersistentVolume, PersistentVolumeClaim, Pod, Volume},
        storage::v1::StorageClass,
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};

use crate::{
    labels::{self, Labels},
    nodes, refs,
};

/// On a claim and a volume that name each other.
pub const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
/// On whichever side was named by a controller and not by a person.
pub const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
/// On a claim: the node for which a volume is to be made.
pub const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// On a claim: who is asked to make a volume.
pub const PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
/// On a volume that grows: what its claim had before.
pub const PRE_RESIZE_CAPACITY: &str = "volume.alpha.kubernetes.io/pre-resize-capacity";
/// On a volume: who made it.
pub const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";

/// Where classes were named before there was a field.
const BETA_CLASS: &str = "volume.beta.kubernetes.io/storage-class";
const DEFAULT_CLASS: [&str; 2] =
    ["storageclass.kubernetes.io/is-default-class", "storageclass.beta.kubernetes.io/is-default-class"];

/// An annotation.
pub fn annotation<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.annotations.as_ref()?.get(key).map(String::as_str)
}

/// The class that a claim names; `None` if it leaves that to others, empty if it wants none.
pub fn class_of_claim(claim: &PersistentVolumeClaim) -> Option<&str> {
    let named = claim.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref());
    annotation(&claim.metadata, BETA_CLASS).or(named)
}

/// The class that a volume belongs to, or empty.
pub fn class_of_volume(volume: &PersistentVolume) -> &str {
    let named = volume.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref());
    annotation(&volume.metadata, BETA_CLASS).or(named).unwrap_or("")
}

/// The class of claims that name none: the newest of those that say so.
pub fn default_class(classes: &[Arc<StorageClass>]) -> Option<&Arc<StorageClass>> {
    let is_default = |class: &&Arc<StorageClass>| {
        DEFAULT_CLASS.iter().any(|key| annotation(&class.metadata, key) == Some("true"))
    };
    let created = |class: &StorageClass| class.metadata.creation_timestamp.as_ref().map(|time| time.0);
    classes
        .iter()
        .filter(is_default)
        .max_by(|a, b| created(a).cmp(&created(b)).then_with(|| refs::name(&***b).cmp(refs::name(&***a))))
}

/// Whether a volume names this claim. Without a UID it was reserved by hand.
pub fn is_bound_to(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let reference = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    reference.is_some_and(|reference| {
        let uid = reference.uid.as_deref().unwrap_or("");
        reference.name == claim.metadata.name
            && reference.namespace == claim.metadata.namespace
            && (uid.is_empty() || uid == refs::uid(claim))
    })
}

/// Why a volume cannot serve a claim that asks for it by name.
pub fn mismatch(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Option<String> {
    if refs::is_terminating(volume) {
        return Some(format!("the volume is marked for deletion {:?}", refs::name(volume)));
    }
    let reasons = [
        (capacity(volume) < requested(claim), "requested PV is too small"),
        (class_of_volume(volume) != class_of_claim(claim).unwrap_or(""), "storageClassName does not match"),
        (!is_same_attributes(volume, claim), "volumeAttributesClassName does not match"),
        (!is_same_mode(volume, claim), "incompatible volumeMode"),
        (!has_access(volume, claim), "incompatible accessMode"),
    ];
    reasons.into_iter().find(|(applies, _)| *applies).map(|(_, why)| why.to_owned())
}

/// The best volume: one that names the claim, or else the smallest with the fewest access modes that is free. A delayed
/// claim gets only what names it: the scheduler chooses the rest.
pub fn best<'v>(
    claim: &PersistentVolumeClaim,
    volumes: &'v [Arc<PersistentVolume>],
    is_delayed: bool,
) -> Option<&'v Arc<PersistentVolume>> {
    let fits = |volume: &&Arc<PersistentVolume>| {
        !refs::is_terminating(&***volume)
            && has_access(volume, claim)
            && capacity(volume) >= requested(claim)
            && is_same_mode(volume, claim)
            && is_same_attributes(volume, claim)
    };
    if let Some(reserved) = volumes.iter().filter(fits).find(|volume| is_bound_to(volume, claim)) {
        return Some(reserved);
    }
    if is_delayed {
        return None;
    }
    let selector = claim.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    let is_free = |volume: &&Arc<PersistentVolume>| {
        volume.spec.as_ref().is_some_and(|spec| spec.claim_ref.is_none())
            && volume.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Available")
            && class_of_volume(volume) == class_of_claim(claim).unwrap_or("")
            && selector.is_none_or(|selector| labels::matches(selector, volume.metadata.labels.as_ref()))
    };
    let modes = |volume: &PersistentVolume| {
        volume.spec.as_ref().map_or(0, |spec| spec.access_modes.iter().flatten().count())
    };
    volumes.iter().filter(fits).filter(is_free).min_by_key(|volume| (modes(volume), capacity(volume)))
}

/// The size of a volume.
pub fn capacity(volume: &PersistentVolume) -> Quantity {
    let capacity = volume.spec.as_ref().and_then(|spec| spec.capacity.as_ref());
    capacity.and_then(|all| all.get("storage")?.0.parse().ok()).unwrap_or_default()
}

/// The size that a claim asks for.
pub fn requested(claim: &PersistentVolumeClaim) -> Quantity {
    let resources = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref());
    let requests = resources.and_then(|resources| resources.requests.as_ref());
    requests.and_then(|all| all.get("storage")?.0.parse().ok()).unwrap_or_default()
}

/// Whether both are file systems, or both raw devices.
pub fn is_same_mode(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let of_volume = volume.spec.as_ref().and_then(|spec| spec.volume_mode.as_deref());
    let of_claim = claim.spec.as_ref().and_then(|spec| spec.volume_mode.as_deref());
    of_volume.unwrap_or("Filesystem") == of_claim.unwrap_or("Filesystem")
}

fn is_same_attributes(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let of_volume = volume.spec.as_ref().and_then(|spec| spec.volume_attributes_class_name.as_deref());
    let of_claim = claim.spec.as_ref().and_then(|spec| spec.volume_attributes_class_name.as_deref());
    of_volume.unwrap_or("") == of_claim.unwrap_or("")
}

fn has_access(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let offered = volume.spec.as_ref().and_then(|spec| spec.access_modes.as_deref()).unwrap_or_default();
    claim.spec.iter().flat_map(|spec| spec.access_modes.iter().flatten()).all(|mode| offered.contains(mode))
}

/// The size that a claim asks for, as it was written.
pub fn requested_text(claim: &PersistentVolumeClaim) -> &str {
    let resources = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref());
    let requests = resources.and_then(|resources| resources.requests.as_ref());
    requests.and_then(|all| all.get("storage")).map_or("0", |size| size.0.as_str())
}

/// Whether binder and provisioner are done with a claim.
pub fn is_fully_bound(claim: &PersistentVolumeClaim) -> bool {
    claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref()).is_some_and(|name| !name.is_empty())
        && annotation(&claim.metadata, BIND_COMPLETED).is_some()
}

/// Whether a volume can be reached from a node with these labels.
pub fn reaches(volume: &PersistentVolume, labels: &Labels) -> bool {
    let affinity = volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref());
    let required = affinity.and_then(|affinity| affinity.required.as_ref());
    required.is_none_or(|selector| nodes::selects(selector, "", labels))
}

/// The claim behind a pod's volume. That of an ephemeral volume is named after pod and volume.
pub fn claim_of(pod: &Pod, volume: &Volume) -> Option<String> {
    match &volume.persistent_volume_claim {
        Some(source) => Some(source.claim_name.clone()),
        None => volume.ephemeral.as_ref().map(|_| ephemeral_claim(refs::name(pod), &volume.name)),
    }
}

/// The name of the claim that is made for an ephemeral volume of a pod.
pub fn ephemeral_claim(pod: &str, volume: &str) -> String {
    format!("{pod}-{volume}")
}

/// Refuses a claim that has the name of a pod's ephemeral volume but was not made for it.
pub fn check_owner(claim: &PersistentVolumeClaim, pod: (&str, &str, &str)) -> Result<(), api::Invalid> {
    let (namespace, name, uid) = pod;
    if refs::is_controlled_by(&claim.metadata, uid) {
        return Ok(());
    }
    let claim = format!("{}/{}", refs::namespace(claim), refs::name(claim));
    Err(api::Invalid(format!("PVC {claim} was not created for pod {namespace}/{name} (pod is not owner)")))
}
