//! The VolumeOperation resource.

use std::collections::BTreeSet;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use serde::{Deserialize, Serialize};

use super::Conditions;

/// A backup of one volume, or a move or restore of all volumes that share a pod.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeOperation {
    /// Standard object metadata.
    pub metadata: ObjectMeta,
    /// The intent. Only `cancel` can change.
    pub spec: OperationSpec,
    /// The plan and its progress.
    pub status: OperationStatus,
}

client::kind!(VolumeOperation, "kontiki.io", "v1alpha1", "volumeoperations", ClusterResourceScope);

impl VolumeOperation {
    /// Condition: true after success. Its message describes the result, the failure, or the current wait.
    pub const COMPLETE: &'static str = "Complete";

    /// Whether the operation has succeeded or failed.
    pub fn is_finished(&self) -> bool {
        matches!(self.status.phase, Phase::Succeeded | Phase::Failed)
    }

    /// Whether the operation has exclusive use of its volumes.
    pub fn is_running(&self) -> bool {
        !self.spec.dry_run && self.status.phase != Phase::Pending && !self.is_finished()
    }

    /// Returns the names of the affected volumes, as far as they are known.
    pub fn volumes(&self) -> impl Iterator<Item = &str> {
        let others = self.status.volumes.iter().filter(|volume| volume.name != self.spec.volume);
        [self.spec.volume.as_str()].into_iter().chain(others.map(|volume| volume.name.as_str()))
    }
}

/// The spec of a [`VolumeOperation`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct OperationSpec {
    /// What to do.
    #[serde(rename = "type")]
    pub type_: OperationType,
    /// The name of the PersistentVolume. If it changes nodes, so do the other local volumes of its pods.
    pub volume: String,
    /// The target of a move or restore. By default, the controller chooses one.
    pub node: Option<String>,
    /// The snapshot ID to restore, or a prefix of it. The default is the newest complete copy.
    pub backup: Option<String>,
    /// Allows a restore to replace data that is still available.
    pub overwrite: bool,
    /// Ends the operation after it is planned.
    pub dry_run: bool,
    /// Aborts the operation, unless pods may already have used the new copy.
    pub cancel: bool,
    /// Why the operation was created.
    pub trigger: Trigger,
    /// The UID of the VolumeSnapshot that waits for this backup.
    pub snapshot_uid: Option<String>,
}

/// The type of a [`VolumeOperation`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum OperationType {
    /// Creates a backup.
    #[default]
    Backup,
    /// Moves volumes to another node without losing a write.
    Move,
    /// Replaces the data of volumes with other copies.
    Restore,
}

/// The cause of a [`VolumeOperation`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Trigger {
    /// An administrator's request.
    #[default]
    Request,
    /// The backup schedule.
    Schedule,
    /// A VolumeSnapshot.
    Snapshot,
    /// The data source of a new claim.
    Source,
    /// The loss of a node or of its data.
    Recovery,
}

/// The status of a [`VolumeOperation`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct OperationStatus {
    /// The current phase.
    pub phase: Phase,
    /// The node that holds the volumes afterwards.
    pub node: String,
    /// The volume directory of that node.
    pub directory: String,
    /// The epoch of the copies that the operation creates.
    pub epoch: u64,
    /// The affected volumes.
    pub volumes: Vec<VolumeProgress>,
    /// The other volumes of the pods that a requested restore leaves out, because they have no copy.
    pub left_behind: BTreeSet<String>,
    /// The UIDs of the pods that must terminate before the switch, listed after mounts were blocked.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pods: Option<Vec<String>>,
    /// Why the operation will fail once it has cleaned up. Without it, an aborted attempt is planned again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// The operation that had one of the volumes while this one was pending.
    pub queued_behind: String,
    /// The controllers and disruption budgets of the pods. Only one operation runs for each.
    pub replica_sets: BTreeSet<String>,
    /// How long a backup kept the pods frozen.
    pub frozen_milliseconds: u64,
    /// The number of attempts, including the current one.
    pub attempts: u32,
    /// When the operation last advanced or finished.
    pub progress_time: Option<Time>,
    /// See the constants of [`VolumeOperation`].
    pub conditions: Conditions,
}

impl OperationStatus {
    /// Whether any volume ends up on another node.
    pub(crate) fn changes_node(&self) -> bool {
        self.volumes.iter().any(|member| member.node != self.node)
    }

    /// Whether the volume's current data is transferred to the target, rather than replaced.
    pub(crate) fn moves(&self, member: &VolumeProgress) -> bool {
        matches!(&member.source, Some(CopySource::Node { node, .. }) if *node != self.node)
    }

    /// The path of the volume's new copy.
    pub(crate) fn path_of(&self, member: &VolumeProgress) -> String {
        format!("{}/{}", self.directory.trim_end_matches('/'), member.name)
    }
}

/// The phase of a [`VolumeOperation`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// The operation waits for a slot, or for another operation on the same volumes or replicas.
    #[default]
    Pending,
    /// The controller looks for copies and chooses the target node.
    Planning,
    /// Data is copied while the pods run.
    Copying,
    /// Mounts are blocked, the pods stop, and the last changes are copied.
    Stopping,
    /// The volumes switch to their new copies.
    Switching,
    /// The switch is final. The catalogs record it, mounts resume, and the old copies go to the trash.
    Finishing,
    /// The volumes return to their old copies, and the new ones are removed.
    Aborting,
    /// The operation has succeeded.
    Succeeded,
    /// The operation has failed or was canceled.
    Failed,
}

/// One volume of a [`VolumeOperation`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct VolumeProgress {
    /// The name of the PersistentVolume.
    pub name: String,
    /// The node that held the volume at the start.
    pub node: String,
    /// The volume's epoch at the start.
    pub epoch: u64,
    /// The volume's path at the start.
    pub path: String,
    /// The copy that the data comes from.
    pub source: Option<CopySource>,
    /// The snapshot ID of the backup that the operation has created and checked.
    pub snapshot: String,
    /// The time of the backup that is restored, in Unix seconds.
    pub backup_time: i64,
    /// Whether the restore discards newer data on purpose.
    pub rollback: bool,
    /// The snapshot ID of a newer backup that the restore skips because it is damaged.
    pub skipped: String,
    /// The latest heartbeat of the current task.
    pub heartbeat: u64,
    /// The progress of the current transfer.
    pub bytes_done: u64,
    /// The size of the data, if known.
    pub bytes_total: u64,
}

/// A complete copy of a volume's data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type")]
pub enum CopySource {
    /// A directory on a node, in place or in the trash.
    Node {
        /// The name of the node.
        node: String,
        /// The epoch of the copy.
        epoch: u64,
    },
    /// A backup.
    Backup {
        /// The volume whose repository has the backup.
        repository: String,
        /// The restic snapshot ID.
        snapshot: String,
    },
}
