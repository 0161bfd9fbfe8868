//! Local persistent volumes.
//!
//! The agreement about volumes that are directories of a node, between the controller that provisions them and the
//! agents that hold their data.
//!
//! They speak through annotations of the Node, because a node may not list or watch volumes:
//!
//! | annotation | written by | says |
//! |---|---|---|
//! | [`DIRECTORY`] | the agent | where it keeps such volumes, each in a directory with the name of its PersistentVolume |
//! | [`REMOVED`]`NAME` | the controller | this volume was deleted, and had the claim with this UID; the agent verifies that, moves the data to its trash and removes the annotation |
//! | [`MISSING`]`NAME` | the agent | a pod needs this volume, but its data is not on the node |
//! | [`GROWN`]`NAME` | the controller | how much this volume may hold from now on; the agent allows it, then removes the annotation |
//!
//! Each volume has an annotation of its own, so neither side overwrites what the other says meanwhile, and an agent that was
//! down finds all of them when it is back.

use k8s_openapi::api::core::v1::Node;
use serde_json::json;

use crate::{Client, Error, volumes::annotation};

/// Who provisions them, as StorageClasses name it.
pub const PROVISIONER: &str = "kontiki.io/local";
/// Annotation of a Node with the directory of its volumes.
pub const DIRECTORY: &str = "kontiki.io/local-volumes";
/// Beginning of the annotations of a Node that each name a volume to remove.
pub const REMOVED: &str = "removed-volume.kontiki.io/";
/// Beginning of the annotations of a Node that each name a volume that has grown, with its size.
pub const GROWN: &str = "grown-volume.kontiki.io/";
/// Prefix of the annotations of a Node that each name a volume whose data is missing.
pub const MISSING: &str = "missing-volume.kontiki.io/";
/// Annotation of a PersistentVolume with the machine that created its directory. While it is set, no node creates the directory again.
pub const CREATED_ON: &str = "kontiki.io/data-created-on";

/// Where a node keeps its volumes; `None` if it takes none.
pub fn directory(node: &Node) -> Option<&str> {
    annotation(&node.metadata, DIRECTORY).filter(|path| path.starts_with('/'))
}

/// The deleted volumes, with the UIDs of their last claims.
pub fn removed(node: &Node) -> impl Iterator<Item = (&str, &str)> {
    with_prefix(node, REMOVED)
}

/// The volumes that have grown, with their sizes.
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
    client.merge::<Node>("", node, &patch).await.map(drop)
}

fn with_prefix<'a>(node: &'a Node, prefix: &'static str) -> impl Iterator<Item = (&'a str, &'a str)> {
    let annotations = node.metadata.annotations.iter().flatten();
    annotations.filter_map(move |(key, value)| Some((key.strip_prefix(prefix)?, value.as_str())))
}
