//! Resolves references between claims, volumes and nodes for the volume controllers.

use client::{ObjectKey, refs, volumes};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};

/// The label in the node affinity of a local volume.
pub(crate) const HOSTNAME: &str = "kubernetes.io/hostname";

/// The queue key of a controller that reconciles both claims and volumes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Item {
    Claim(ObjectKey),
    Volume(ObjectKey),
}

/// The claim that `spec.claimRef` names.
pub(crate) fn claim_key(volume: &PersistentVolume) -> Option<ObjectKey> {
    let claim = volume.spec.as_ref()?.claim_ref.as_ref()?;
    Some(ObjectKey::new(claim.namespace.as_deref().unwrap_or(""), claim.name.as_deref().unwrap_or("")))
}

/// `spec.volumeName`, unless it is empty.
pub(crate) fn volume_of(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.spec.as_ref()?.volume_name.as_deref().filter(|name| !name.is_empty())
}

/// Whether the local volume is on this node. The name decides, because a node can choose its labels.
pub(crate) fn is_on(volume: &PersistentVolume, node: &Node) -> bool {
    volumes::reaches(volume, &[(HOSTNAME.to_owned(), refs::name(node).to_owned())].into())
}
