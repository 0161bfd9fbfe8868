//! Rules for matching PersistentVolumes to PersistentVolumeClaims.
//!
//! The rules match upstream's `component-helpers/storage/volume`. The binder, the scheduler and the node
//! agent must agree on them.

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

/// Annotation that marks the binding of a PVC and a PV as complete.
pub const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
/// Annotation on a PV or PVC whose binding was set by a controller instead of a user.
pub const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
/// PVC annotation: the node for which to provision the volume.
pub const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// PVC annotation: the provisioner that should create the volume.
pub const PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
/// PV annotation during expansion: the claim's previous capacity.
pub const PRE_RESIZE_CAPACITY: &str = "volume.alpha.kubernetes.io/pre-resize-capacity";
/// PV annotation: the provisioner that created the volume.
pub const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";

/// The legacy annotation that predates `storageClassName`.
const BETA_CLASS: &str = "volume.beta.kubernetes.io/storage-class";
const DEFAULT_CLASS: [&str; 2] =
    ["storageclass.kubernetes.io/is-default-class", "storageclass.beta.kubernetes.io/is-default-class"];

/// Returns the value of an annotation, if set.
pub fn annotation<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.annotations.as_ref()?.get(key).map(String::as_str)
}

/// Returns a claim's storage class: `None` if unset, or empty if it explicitly requests no class.
pub fn class_of_claim(claim: &PersistentVolumeClaim) -> Option<&str> {
    let named = claim.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref());
    annotation(&claim.metadata, BETA_CLASS).or(named)
}

/// Returns the volume's storage class name, or an empty string.
pub fn class_of_volume(volume: &PersistentVolume) -> &str {
    let named = volume.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref());
    annotation(&volume.metadata, BETA_CLASS).or(named).unwrap_or("")
}

/// Returns the default StorageClass. If several are marked as default, the newest wins.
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

/// Whether the volume's `claimRef` refers to this claim. A reference without a UID is a manual pre-binding.
pub fn is_bound_to(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let reference = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    reference.is_some_and(|reference| {
        let uid = reference.uid.as_deref().unwrap_or("");
        reference.name == claim.metadata.name
            && reference.namespace == claim.metadata.namespace
            && (uid.is_empty() || uid == refs::uid(claim))
    })
}

/// Returns why a volume cannot satisfy a claim that names it, or `None` if it can.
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

/// Finds the best volume for a claim: a pre-bound one, or else the available one with the fewest access modes
/// and then the smallest size. With delayed binding, only pre-bound volumes match, because the scheduler
/// chooses among the rest.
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

/// Returns a claim's storage request.
pub fn requested(claim: &PersistentVolumeClaim) -> Quantity {
    let resources = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref());
    let requests = resources.and_then(|resources| resources.requests.as_ref());
    requests.and_then(|all| all.get("storage")?.0.parse().ok()).unwrap_or_default()
}

/// Whether the volume and the claim have the same `volumeMode`.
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

/// Returns a claim's storage request as its original string.
pub fn requested_text(claim: &PersistentVolumeClaim) -> &str {
    let resources = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref());
    let requests = resources.and_then(|resources| resources.requests.as_ref());
    requests.and_then(|all| all.get("storage")).map_or("0", |size| size.0.as_str())
}

/// Whether the claim names a volume and its binding is complete.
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

/// Returns the PVC name for a pod's volume, including generic ephemeral volumes.
pub fn claim_of(pod: &Pod, volume: &Volume) -> Option<String> {
    match &volume.persistent_volume_claim {
        Some(source) => Some(source.claim_name.clone()),
        None => volume.ephemeral.as_ref().map(|_| ephemeral_claim(refs::name(pod), &volume.name)),
    }
}

/// Returns the name of the PVC created for a pod's ephemeral volume.
pub fn ephemeral_claim(pod: &str, volume: &str) -> String {
    format!("{pod}-{volume}")
}

/// Checks that an ephemeral volume's PVC is owned by the pod, given as `(namespace, name, UID)`.
pub fn check_owner(claim: &PersistentVolumeClaim, pod: (&str, &str, &str)) -> Result<(), api::Invalid> {
    let (namespace, name, uid) = pod;
    if refs::is_controlled_by(&claim.metadata, uid) {
        return Ok(());
    }
    let claim = format!("{}/{}", refs::namespace(claim), refs::name(claim));
    Err(api::Invalid(format!("PVC {claim} was not created for pod {namespace}/{name} (pod is not owner)")))
}
