//! Local persistent volumes, backed by directories on this node.
//!
//! ```text
//!            first mount        PersistentVolume deleted        trash period, or `kontiki volume purge`
//!   nothing ------------> live -------------------------> trash ---------------------------------------> erased
//!                           ^--- undeleted, restored or recovered ---'
//! ```
//!
//! - **D1**: a volume's data is erased only from the trash, and only after a linearizable read has shown that
//!   its PersistentVolume no longer exists in the cluster that owns it.
//! - **D2**: a volume's directory is created once. If it is missing later, pods do not start.
//!
//! A provisioned volume is named after the UID of its first claim, so the name is unique and does not change
//! when a deleted volume is recovered from the trash. A deletion request must also match the UID of the claim
//! that last mounted the volume. A recovered volume is bound to a new claim with a new UID, so deletion
//! requests issued before the recovery cannot match it.

#[cfg(target_os = "linux")]
mod copies;
mod directory;

use std::{io, path::PathBuf};

use client::{
    Client,
    local_volumes::{self, CREATED_ON, MISSING},
    refs, volume_tasks,
    volumes::annotation,
};
use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume};
use serde_json::json;

pub use self::directory::{Directory, Entry, State};

/// Why an operation on a local volume failed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error(
        "the data of volume {name} is missing: it was created on {machine}, but is not at {path}. Mount its disk, or restore \
         its backup with `kontiki volume restore {name}` on a server. To give up the data and start with an empty volume \
         instead: kubectl annotate pv {name} {}-",
        CREATED_ON
    )]
    DataMissing { name: String, path: PathBuf, machine: String },
    #[error("volume {name} cannot be mounted yet: {reason}")]
    OnHold { name: String, reason: String },
    #[error("this node's copy of volume {name} has epoch {found}, but the valid copy has epoch {expected}")]
    OtherEpoch { name: String, found: u64, expected: u64 },
    #[error("this node has no completely restored copy of volume {0}")]
    NotStaged(String),
    #[error("this node no longer has the copy of volume {name} with epoch {epoch}")]
    NoCopy { name: String, epoch: u64 },
    #[error("a pod still uses volume {0}")]
    InUse(String),
    #[error("there is no volume {0:?} on this machine")]
    NotFound(String),
    #[error(
        "volume {0} is not in the trash, and may be in use; to discard its data, delete its claim and its PersistentVolume first"
    )]
    NotInTrash(String),
    #[error("the data is at {0}, but its claim is unknown; create a PersistentVolume with that local path")]
    NoRecord(PathBuf),
    #[error("cannot {action} {path}")]
    File { action: &'static str, path: PathBuf, source: io::Error },
    #[error(transparent)]
    Api(#[from] client::Error),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// Makes a volume available to a pod by creating its directory on first use or recovering it from the trash.
///
/// Set `is_ephemeral` for a pod's ephemeral volume, which is erased without the trash retention period.
pub(crate) async fn open(
    client: &Client,
    directory: Directory,
    node_name: &str,
    volume: &PersistentVolume,
    is_ephemeral: bool,
) -> Result<(), Error> {
    if let Some(reason) = volume_tasks::hold(volume) {
        return Err(Error::OnHold { name: refs::name(volume).to_owned(), reason: reason.to_owned() });
    }
    let node: Box<Node> = Box::new(client.all().get(node_name).await?);
    let system = node.status.as_ref().and_then(|status| status.node_info.as_ref());
    let machine =
        format!("{node_name} (machine ID {})", system.map_or("unknown", |system| system.machine_id.as_str()));
    let mark = json!({"metadata": {"uid": refs::uid(volume), "annotations": {CREATED_ON: machine}}});
    let cluster = cluster_id(client).await?;
    let copy = Box::new(volume.clone());
    let opened =
        tokio::task::spawn_blocking(move || directory.open(&copy, cluster, machine, is_ephemeral)).await?;

    let name = refs::name(volume);
    let is_missing = match &opened {
        // The local copy's epoch, which moves and restores increase, differs from the PersistentVolume's.
        // Report the data as missing only if the copy is older. The report can trigger a restore, which must
        // not replace a copy that is newer than the cluster's state.
        Err(Error::OtherEpoch { found, expected, .. }) => found < expected,
        other => matches!(other, Err(Error::DataMissing { .. })),
    };
    let is_reported = local_volumes::missing(&node).any(|missing| missing == name);
    let mut reported = Ok(());
    if is_missing != is_reported {
        reported = local_volumes::annotate(client, node_name, MISSING, name, is_missing.then_some("")).await;
    }
    opened?;
    reported?;
    // Record on the PersistentVolume that its directory was created, so that the loss of the disk can be
    // detected later. The annotation is set before any pod can write data.
    if annotation(&volume.metadata, CREATED_ON).is_none() {
        client.all::<PersistentVolume>().merge(name, &mark).await?;
    }
    Ok(())
}

/// The UID of `kube-system`, which by convention identifies a cluster. A restore preserves it.
pub(crate) async fn cluster_id(client: &Client) -> Result<String, client::Error> {
    Ok(client.all::<Namespace>().get("kube-system").await?.metadata.uid.unwrap_or_default())
}
