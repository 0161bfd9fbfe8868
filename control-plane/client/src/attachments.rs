//! Naming and status helpers for CSI volume attachments.
//!
//! The attach/detach controller, node agents and CSI sidecars identify volumes and VolumeAttachments by the
//! names computed here, so the names must match upstream's `pkg/volume/csi`.

use k8s_openapi::api::{
    core::v1::{CSIPersistentVolumeSource, Node},
    storage::v1::CSIDriver,
};
use sha2::{Digest, Sha256};

/// Annotation on Nodes whose volumes are attached by the control plane.
pub const MANAGED: &str = "volumes.kubernetes.io/controller-managed-attach-detach";

/// Returns the unique volume name used in a Node's `status.volumesInUse` and `status.volumesAttached`.
pub fn volume_name(driver: &str, handle: &str) -> String {
    format!("kubernetes.io/csi/{driver}^{handle}")
}

/// Returns the [`volume_name`] of a PersistentVolume's CSI source.
pub fn name_of(source: &CSIPersistentVolumeSource) -> String {
    volume_name(&source.driver, &source.volume_handle)
}

/// Returns the name of the VolumeAttachment for a volume and a node.
pub fn attachment_name(driver: &str, handle: &str, node: &str) -> String {
    format!("csi-{}", digest(&[handle, driver, node]))
}

/// Returns the hex-encoded SHA-256 of the concatenated `parts`.
pub fn digest(parts: &[&str]) -> String {
    let mut hash = Sha256::new();
    parts.iter().for_each(|part| hash.update(part));
    format!("{:x}", hash.finalize())
}

/// Whether a driver's volumes must be attached before use. Defaults to `true`.
pub fn requires_attach(driver: Option<&CSIDriver>) -> bool {
    driver.is_none_or(|driver| driver.spec.attach_required.unwrap_or(true))
}

/// Whether the node lists the volume in `status.volumesInUse`.
pub fn is_in_use(node: &Node, volume: &str) -> bool {
    let status = node.status.as_ref();
    status.is_some_and(|status| status.volumes_in_use.iter().flatten().any(|name| name == volume))
}

/// Whether the node lists the volume in `status.volumesAttached`.
pub fn is_announced(node: &Node, volume: &str) -> bool {
    let status = node.status.as_ref();
    status.is_some_and(|status| status.volumes_attached.iter().flatten().any(|each| each.name == volume))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_those_of_upstream() {
        // From `printf 'vol-1ebs.csi.aws.comnode-a' | sha256sum`.
        let expect = "csi-7ba6b8ed285c3c863d675c3b4567d68ede4307ae1a37202e02bf2c4b9f42f28b";
        assert_eq!(attachment_name("ebs.csi.aws.com", "vol-1", "node-a"), expect);
        assert_eq!(volume_name("ebs.csi.aws.com", "vol-1"), "kubernetes.io/csi/ebs.csi.aws.com^vol-1");
    }
}
