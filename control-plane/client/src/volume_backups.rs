//! Requests for backups, moves and restores of local volumes, and their state.
//!
//! Both are JSON annotations of the PersistentVolume, so that they change atomically with its node affinity.

use k8s_openapi::api::core::v1::PersistentVolume;
use serde::{Deserialize, Serialize};

use crate::volumes::annotation;

/// Annotation of a PersistentVolume with a [`Request`]. The controller removes it when it starts the operation.
pub const REQUEST: &str = "volumes.kontiki.io/request";
/// Annotation of a PersistentVolume with its [`State`].
pub const STATE: &str = "volumes.kontiki.io/state";
/// Annotation of a new PersistentVolume with the VolumeSnapshot, in its claim's namespace, that it is yet to be filled from.
pub const SOURCE: &str = "volumes.kontiki.io/source";
/// Annotation of a PersistentVolume that comes from a cluster backup, until it has been compared with its [`Catalog`].
pub const RESTORED: &str = "volumes.kontiki.io/restored";
/// Annotation of a claim or StorageClass with the time between backups, such as `15m`. `0` disables the schedule.
pub const INTERVAL: &str = "volumes.kontiki.io/backup-interval";
/// Annotation of a claim or StorageClass with the time for which backups are kept, such as `168h`.
pub const RETENTION: &str = "volumes.kontiki.io/backup-retention";
/// Annotation of a claim or StorageClass. With `automatic`, the volume is restored elsewhere when its node is out of service.
pub const RECOVERY: &str = "volumes.kontiki.io/recovery";

/// An administrator's request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// Identifies the request in its [`Outcome`]. It is empty for operations that the controller starts itself.
    #[serde(default)]
    pub id: String,
    /// The operation.
    pub verb: Verb,
    /// The target of a move or restore. By default, a restore stays on a ready node, and otherwise the controller chooses.
    pub node: Option<String>,
    /// The ID of the backup to restore, or a prefix of it. The default is the newest.
    pub snapshot: Option<String>,
}

/// The operation that a [`Request`] asks for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verb {
    /// Creates a backup.
    #[default]
    Backup,
    /// Moves the volume to another node without losing a write.
    Move,
    /// Replaces the volume's data with a backup.
    Restore,
    /// Aborts the running operation, unless the volume has already switched to its new copy.
    Cancel,
}

/// The controller's record of a volume. Times are in seconds since 1970 UTC.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct State {
    /// The running operation.
    pub operation: Option<Operation>,
    /// The ID of the latest operation.
    pub last_id: u64,
    /// The newest backup.
    pub last_backup: Option<Backup>,
    /// The result of the latest request that had an ID.
    pub outcome: Option<Outcome>,
    /// The result of the latest operation, if it failed.
    pub failure: Option<Outcome>,
    /// Whether the cluster was restored, and no node has shown since that it has the data.
    pub is_unconfirmed: bool,
    /// When the volume last switched to another copy, or the cluster was restored.
    pub switched: i64,
}

/// A running backup, move or restore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Operation {
    /// Increases with each operation. It is also the epoch of the copy that the operation creates.
    pub id: u64,
    /// The request that it serves.
    pub request: Request,
    /// Why it was started.
    pub trigger: Trigger,
    /// The current step.
    pub step: Step,
    /// When that step began.
    pub since: i64,
    /// The node that held the volume at the start.
    pub from: String,
    /// The node that holds it at the end.
    pub to: String,
    /// The repository that contains `backup`.
    pub repository: String,
    /// The snapshot that was created or is being restored.
    pub backup: Backup,
    /// The UIDs of the pods that must terminate before the switch.
    pub pods: Vec<String>,
}

/// The cause of an [`Operation`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Trigger {
    /// An administrator's request.
    #[default]
    Request,
    /// The backup schedule.
    Schedule,
    /// The VolumeSnapshot with this UID.
    Snapshot(String),
    /// The claim's data source.
    Source,
    /// The loss of the volume's node or data.
    Recovery,
}

/// The steps of an [`Operation`], in order. Each operation skips some.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Step {
    /// The controller checks the backup location and the nodes.
    #[default]
    Prepare,
    /// The source node uploads the data while pods run.
    Backup,
    /// The target node downloads it.
    Stage,
    /// New mounts are forbidden, and the controller lists the pods.
    Stop,
    /// Those pods terminate.
    Drain,
    /// The source node uploads the changed blocks. If this step or the next fails, the move continues with `FinalBackup`.
    SendDelta,
    /// The target node applies them, and the move continues with `Activate`.
    ApplyDelta,
    /// The source node uploads the remaining changes.
    FinalBackup,
    /// The controller adds the backup to the catalog.
    Record,
    /// The target node downloads the remaining changes.
    FinalStage,
    /// The volume has switched, and the target node puts its copy in place.
    Activate,
    /// The controller records the new node in the catalog and retires the old copy.
    Publish,
}

/// The result of an [`Operation`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Outcome {
    /// The ID of the request.
    pub id: String,
    /// Whether it succeeded.
    pub is_success: bool,
    /// A description for the user.
    pub message: String,
    /// When it finished.
    pub time: i64,
}

/// One backup of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Backup {
    /// The restic snapshot ID.
    pub snapshot: String,
    /// When it was ordered, in seconds since 1970 UTC. It contains all earlier writes.
    pub time: i64,
    /// The size of the data.
    pub bytes: u64,
}

/// The file `kontiki.json` in a volume's repository. Only servers write it, and it outlives the cluster's store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Catalog {
    /// The claim, as `namespace/name`.
    pub claim: String,
    /// The epoch of the valid copy.
    pub epoch: u64,
    /// The host name label of the node with that copy.
    pub node: String,
    /// The path of that copy.
    pub path: String,
    /// The consistent backups, oldest first.
    pub backups: Vec<Backup>,
    /// When unused data was last removed, in seconds since 1970 UTC.
    pub pruned: i64,
}

impl State {
    /// Reads the state of a volume, which is the default before its first operation.
    pub fn of(volume: &PersistentVolume) -> Result<Self, serde_json::Error> {
        annotation(&volume.metadata, STATE).map_or_else(|| Ok(Self::default()), serde_json::from_str)
    }
}

impl Operation {
    /// The name of the current step's [`VolumeTask`](crate::volume_tasks::VolumeTask), which reports its progress.
    pub fn task_name(&self, volume: &str) -> String {
        format!("{volume}-{}-{:?}", self.id, self.step).to_lowercase()
    }
}
