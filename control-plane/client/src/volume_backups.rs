//! Request and state types for backing up, moving and restoring local volumes.
//!
//! Requests and state are stored as JSON annotations on the PersistentVolume, so that they change atomically
//! with its node affinity.

use k8s_openapi::api::core::v1::PersistentVolume;
use serde::{Deserialize, Serialize};

use crate::volumes::annotation;

/// PersistentVolume annotation that holds a [`Request`]. The controller removes it when the operation starts.
pub const REQUEST: &str = "volumes.kontiki.io/request";
/// PersistentVolume annotation that holds the volume's [`State`].
pub const STATE: &str = "volumes.kontiki.io/state";
/// Annotation on a new, unpopulated PersistentVolume. Names the source VolumeSnapshot, which is in the
/// claim's namespace.
pub const SOURCE: &str = "volumes.kontiki.io/source";
/// Annotation that marks a PersistentVolume as restored from a cluster backup. It is removed once the volume
/// has been checked against the [`Catalog`] in its backup repository.
pub const RESTORED: &str = "volumes.kontiki.io/restored";
/// PVC or StorageClass annotation that sets the backup interval, such as `15m`. `0` disables the schedule.
pub const INTERVAL: &str = "volumes.kontiki.io/backup-interval";
/// PVC or StorageClass annotation that sets the backup retention period, such as `168h`.
pub const RETENTION: &str = "volumes.kontiki.io/backup-retention";
/// PVC or StorageClass annotation. If set to `automatic`, the volume is restored on another node when its
/// node is out of service.
pub const RECOVERY: &str = "volumes.kontiki.io/recovery";

/// An administrator's request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// Identifies the request in its [`Outcome`]. Empty for operations that the volume backup controller
    /// starts on its own.
    #[serde(default)]
    pub id: String,
    /// The operation.
    pub verb: Verb,
    /// The target node of a move or restore. If unset, a restore uses the current node if it is ready;
    /// otherwise the controller chooses a node.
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
    /// Set after a cluster restore, until a node confirms that it holds the volume's data.
    pub is_unconfirmed: bool,
    /// When the volume last switched to a moved or restored copy of its data, or when the cluster was
    /// restored.
    pub switched: i64,
}

/// A running backup, move or restore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Operation {
    /// The operation ID, which increases with each operation. It is also the epoch (version number) of the
    /// volume copy that the operation creates.
    pub id: u64,
    /// The request being executed.
    pub request: Request,
    /// The reason that the operation was started.
    pub trigger: Trigger,
    /// The current step.
    pub step: Step,
    /// The start time of the current step, in Unix seconds.
    pub since: i64,
    /// The node that held the volume at the start.
    pub from: String,
    /// The node that holds the volume after the operation.
    pub to: String,
    /// The repository that contains `backup`.
    pub repository: String,
    /// The snapshot that was created or is being restored.
    pub backup: Backup,
    /// The UIDs of the pods that must terminate before the volume switches to its new copy.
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
    /// The volume is being populated from its PersistentVolumeClaim's data source.
    Source,
    /// The volume is being restored from a backup, because its node or its data was lost.
    Recovery,
}

/// The steps of an [`Operation`], in order. Each kind of operation performs only some of these steps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Step {
    /// The controller checks the backup location and the nodes.
    #[default]
    Prepare,
    /// The source node uploads the data while pods run.
    Backup,
    /// The target node downloads the backup into a staged copy of the volume.
    Stage,
    /// New mounts are blocked, and the controller lists the pods that use the volume.
    Stop,
    /// The pods listed in the `Stop` step terminate.
    Drain,
    /// The source node uploads the changed blocks. If this step or the next fails, the move continues with
    /// `FinalBackup`.
    SendDelta,
    /// The target node applies the changed blocks, and the move continues with `Activate`.
    ApplyDelta,
    /// The source node uploads the remaining changes.
    FinalBackup,
    /// The controller adds the backup to the catalog file in the volume's backup repository.
    Record,
    /// The target node downloads the remaining changes.
    FinalStage,
    /// The PersistentVolume now points to the target node, which makes its downloaded copy of the data the
    /// active one.
    Activate,
    /// The controller records the new node in the backup repository's catalog, and has the old copy of the
    /// data moved to the trash.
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
    /// When the backup was requested, in Unix seconds. It contains all earlier writes.
    pub time: i64,
    /// The size of the data.
    pub bytes: u64,
}

/// The file `kontiki.json` in a volume's repository. Only servers write it, and it outlives the cluster's
/// store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Catalog {
    /// The claim, as `namespace/name`.
    pub claim: String,
    /// The epoch (version number) of the volume's current copy.
    pub epoch: u64,
    /// The hostname label of the node that holds the volume's current copy.
    pub node: String,
    /// The path of the volume's current copy.
    pub path: String,
    /// The consistent backups, oldest first.
    pub backups: Vec<Backup>,
    /// When unused data was last removed, in seconds since 1970 UTC.
    pub pruned: i64,
}

impl State {
    /// Parses a volume's state annotation. Returns the default state if the volume has had no operation yet.
    pub fn of(volume: &PersistentVolume) -> Result<Self, serde_json::Error> {
        annotation(&volume.metadata, STATE).map_or_else(|| Ok(Self::default()), api::json::from_str)
    }
}

impl Operation {
    /// The name of the current step's [`VolumeTask`](crate::volume_tasks::VolumeTask), which reports its
    /// progress.
    pub fn task_name(&self, volume: &str) -> String {
        format!("{volume}-{}-{:?}", self.id, self.step).to_lowercase()
    }
}
