//! Local persistent volumes.
//!
//! The protocol between the provisioning controller and the node agents, which store each volume in a
//! directory.
//!
//! The controller and the agents communicate through Node annotations, because nodes may not list or watch
//! PersistentVolumes:
//!
//! | annotation | written by | meaning |
//! |---|---|---|
//! | [`DIRECTORY`] | the agent | the root directory, with one subdirectory named after each PersistentVolume |
//! | [`REMOVED`]`NAME` | the controller | the volume was deleted; the agent verifies the claim UID in the value, moves the data to its trash and removes the annotation |
//! | [`MISSING`]`NAME` | the agent | a pod needs this volume, but its data is not on the node |
//! | [`GROWN`]`NAME` | the controller | the volume's new size; the agent applies it, then removes the annotation |
//!
//! Each volume has its own Node annotation, so concurrent updates do not overwrite each other, and a node
//! agent finds all pending requests after downtime.

use k8s_openapi::api::core::v1::Node;
use serde_json::json;

use crate::{Client, Error, volumes::annotation};

/// The StorageClass provisioner name for local volumes.
pub const PROVISIONER: &str = "kontiki.io/local";
/// Node annotation containing the node's local volume directory.
pub const DIRECTORY: &str = "kontiki.io/local-volumes";
/// Prefix of the Node annotations that request a volume's removal.
pub const REMOVED: &str = "removed-volume.kontiki.io/";
/// Prefix of the Node annotations that hold an expanded volume's new size.
pub const GROWN: &str = "grown-volume.kontiki.io/";
/// Prefix of the Node annotations that report missing volume data, one per volume.
pub const MISSING: &str = "missing-volume.kontiki.io/";
/// PersistentVolume annotation that identifies the machine that created the volume's directory. While the
/// annotation is set, no node recreates the directory.
pub const CREATED_ON: &str = "kontiki.io/data-created-on";

/// Returns the node's local volume directory, or `None` if it does not host local volumes.
pub fn directory(node: &Node) -> Option<&str> {
    annotation(&node.metadata, DIRECTORY).filter(|path| path.starts_with('/'))
}

/// Returns the node's deleted volumes, each with the UID of its last PersistentVolumeClaim.
pub fn removed(node: &Node) -> impl Iterator<Item = (&str, &str)> {
    with_prefix(node, REMOVED)
}

/// Returns the node's expanded volumes and their sizes.
pub fn grown(node: &Node) -> impl Iterator<Item = (&str, &str)> {
    with_prefix(node, GROWN)
}

/// The volumes whose data the node cannot find.
pub fn missing(node: &Node) -> impl Iterator<Item = &str> {
    with_prefix(node, MISSING).map(|(name, _)| name)
}

/// Sets or removes a Node's annotation for one volume.
pub async fn annotate(
    client: &Client,
    node: &str,
    prefix: &str,
    volume: &str,
    value: Option<&str>,
) -> Result<(), Error> {
    let patch = json!({"metadata": {"annotations": {format!("{prefix}{volume}"): value}}});
    client.all::<Node>().merge(node, &patch).await.map(drop)
}

fn with_prefix<'a>(node: &'a Node, prefix: &'static str) -> impl Iterator<Item = (&'a str, &'a str)> {
    let annotations = node.metadata.annotations.iter().flatten();
    annotations.filter_map(move |(key, value)| Some((key.strip_prefix(prefix)?, value.as_str())))
}
