//! Local persistent volumes.
//!
//! The agreement about volumes that are directories of a node, between the controller that provisions them and the
//! agents that hold their data.
//!
//! They speak through annotations of the Node, because a node may read no volumes but those of its pods:
//!
//! | annotation | written by | says |
//! |---|---|---|
//! | [`DIRECTORY`] | the agent | where it keeps such volumes, each in a directory with the name of its PersistentVolume |
//! | [`REMOVED`]`NAME` | the controller | this volume is no more, so its data must go; the agent removes the data, then the annotation |
//! | [`GROWN`]`NAME` | the controller | how much this volume may hold from now on; the agent allows it, then removes the annotation |
//!
//! Each volume has an annotation of its own, so neither side overwrites what the other says meanwhile, and an agent that was
//! down finds all of them when it is back.

use k8s_openapi::api::core::v1::Node;

use crate::volumes::annotation;

/// Who provisions them, as StorageClasses name it.
pub const PROVISIONER: &str = "kontiki.io/local";
/// Annotation of a Node with the directory of its volumes.
pub const DIRECTORY: &str = "kontiki.io/local-volumes";
/// Beginning of the annotations of a Node that each name a volume to remove.
pub const REMOVED: &str = "removed-volume.kontiki.io/";
/// Beginning of the annotations of a Node that each name a volume that has grown, with its size.
pub const GROWN: &str = "grown-volume.kontiki.io/";

/// Where a node keeps its volumes; `None` if it takes none.
pub fn directory(node: &Node) -> Option<&str> {
    annotation(&node.metadata, DIRECTORY).filter(|path| path.starts_with('/'))
}

/// The volumes whose data the node must remove.
pub fn removed(node: &Node) -> impl Iterator<Item = &str> {
    let annotations = node.metadata.annotations.iter().flatten();
    annotations.filter_map(|(key, _)| key.strip_prefix(REMOVED))
}

/// The volumes that have grown, with their sizes.
pub fn grown(node: &Node) -> impl Iterator<Item = (&str, &str)> {
    let annotations = node.metadata.annotations.iter().flatten();
    annotations.filter_map(|(key, size)| Some((key.strip_prefix(GROWN)?, size.as_str())))
}
