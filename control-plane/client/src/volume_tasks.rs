//! The contract between the volume backup controller and the node agents.
//!
//! A local volume can have copies on several nodes. Each copy has an epoch (a version number), and only the
//! copy with the PersistentVolume's [`epoch`] may be mounted. The controller creates a [`VolumeTask`] for
//! each step that a node must perform, and deletes the task to cancel that step.

use k8s_openapi::{
    Resource as _, api::core::v1::PersistentVolume, apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use serde::{Deserialize, Serialize};

use crate::volumes::annotation;

/// Node annotation indicating that the agent runs volume tasks and honors [`EPOCH`] and [`HOLD`].
pub const SUPPORTED: &str = "volumes.kontiki.io/tasks";
/// The value of [`SUPPORTED`] for agents that implement this version of the contract.
pub const VERSION: &str = "v2";
/// PersistentVolume annotation that identifies, by epoch (version number), the only copy of the volume's data
/// that may be mounted.
pub const EPOCH: &str = "volumes.kontiki.io/epoch";
/// PersistentVolume annotation that blocks new mounts. Its value is the reason.
pub const HOLD: &str = "volumes.kontiki.io/hold";

/// An idempotent step of a backup, move or restore, assigned to one node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VolumeTask {
    #[serde(default)]
    api_version: String,
    #[serde(default)]
    kind: String,
    /// Standard object metadata.
    pub metadata: ObjectMeta,
    /// The requested work. Immutable.
    pub spec: Spec,
    /// The node's report.
    #[serde(default)]
    pub status: Status,
}

/// The spec of a [`VolumeTask`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Spec {
    /// The node that runs the task.
    pub node_name: String,
    /// The name of the PersistentVolume.
    pub volume: String,
    /// The epoch (version number) of the volume copy that the action applies to.
    pub epoch: u64,
    /// The work to do.
    pub action: Action,
    /// The number of CPU cores that a transfer may use, or 0 for all.
    #[serde(default)]
    pub cores: u32,
}

/// The action that a [`VolumeTask`] performs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type")]
pub enum Action {
    /// Backs up the volume's live data to the restic repository that is named after the volume.
    Backup {
        /// How concurrent writes are handled.
        mode: Mode,
    },
    /// Restores a snapshot into a separate, staged copy of the volume. The live copy, which pods mount, is
    /// not modified.
    Restore {
        /// The restic repository to restore from. If the PVC has a data source, this is the repository of the
        /// source volume.
        repository: String,
        /// The restic snapshot ID.
        snapshot: String,
    },
    /// Waits until no pod uses the volume, and uploads the blocks that changed since the snapshot `base`. The
    /// resulting snapshot holds only those blocks, so it is not a backup.
    SendDelta {
        /// The ID of the snapshot that the target node has already downloaded.
        base: String,
    },
    /// Writes the blocks uploaded by `SendDelta` to the staged copy, and verifies the result.
    ApplyDelta {
        /// The ID of the snapshot that contains the changed blocks.
        snapshot: String,
    },
    /// Reports [`Status::copies`] and [`Status::bytes_available`]. Changes nothing.
    Inspect,
    /// Like `Activate`, but for an earlier copy that is still on this node, in place or in the trash. The
    /// copy gets the task's epoch.
    Reactivate {
        /// The epoch of the earlier copy.
        from: u64,
    },
    /// Makes the staged copy of the volume the one that pods mount, and moves any older live copy to the
    /// trash.
    Activate,
    /// Moves this node's copy of the volume to the trash if its epoch (version number) is lower than the
    /// task's.
    Retire {
        /// Whether the copy must not expire from the trash, because it may contain writes that exist nowhere
        /// else.
        keep: bool,
    },
    /// Removes the staged copy of the volume without activating it.
    Abandon,
}

/// How a backup handles concurrent writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mode {
    /// Ignores concurrent writes. The resulting snapshot may be inconsistent, and serves only to speed up a
    /// later backup pass.
    Live,
    /// Captures a single point in time while pods run.
    Consistent,
    /// Waits until no pod uses the volume.
    Final,
}

/// A node's report on a [`VolumeTask`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Status {
    /// The task's current phase.
    pub phase: Phase,
    /// The reason for a failure.
    pub message: String,
    /// The full ID of the snapshot that a backup created.
    pub snapshot: String,
    /// Bytes processed so far.
    pub bytes_done: u64,
    /// The size of the data, if known.
    pub bytes_total: u64,
    /// Changes every ten seconds while the node works on the task, including steps that move no bytes. The
    /// node itself fails a task that stops advancing.
    pub heartbeat: u64,
    /// How long a backup kept pods frozen.
    pub frozen_milliseconds: u64,
    /// The complete copies of the volume on the node, in place or in the trash.
    pub copies: Vec<NodeCopy>,
    /// How much data the node's volume directory can take without causing disk pressure.
    pub bytes_available: u64,
}

/// A complete copy of a volume on a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeCopy {
    /// The epoch of the copy.
    pub epoch: u64,
    /// The disk space that it uses.
    pub bytes: u64,
}

/// The life cycle of a [`VolumeTask`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// The node has not started the task.
    #[default]
    Pending,
    /// The task is running.
    Running,
    /// The task has completed, and its result is durable.
    Succeeded,
    /// The task failed, and the node will not retry it.
    Failed,
}

impl VolumeTask {
    /// Creates a pending task.
    pub fn new(name: String, spec: Spec) -> Self {
        Self {
            api_version: Self::API_VERSION.to_owned(),
            kind: Self::KIND.to_owned(),
            metadata: ObjectMeta { name: Some(name), ..ObjectMeta::default() },
            spec,
            status: Status::default(),
        }
    }

    /// Whether the task has succeeded or failed.
    pub fn is_finished(&self) -> bool {
        matches!(self.status.phase, Phase::Succeeded | Phase::Failed)
    }
}

crate::kind!(VolumeTask, "kontiki.io", "v1alpha1", "volumetasks", ClusterResourceScope);

/// Returns the epoch (version number) of the volume copy that may be mounted. It is 0 until the volume is
/// first moved or restored.
pub fn epoch(volume: &PersistentVolume) -> u64 {
    annotation(&volume.metadata, EPOCH).and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// The reason why a volume must not be mounted now, if any.
pub fn hold(volume: &PersistentVolume) -> Option<&str> {
    annotation(&volume.metadata, HOLD)
}

/// The path at which API servers serve a repository with restic's REST protocol. It ends with a slash.
pub fn repository_path(repository: &str) -> String {
    format!("/kontiki/v1/volumes/{repository}/")
}
