//! Selects the operations of a seed, without side effects.

use clap::ValueEnum;
use rand::Rng;
use rand::rngs::StdRng;

use super::limits::{GRACE_S, LONG_TRASH_S, TRASH_S};

/// The batch whose configuration all pairs use. It has one server, which is cheapest, and the grace period, long
/// trash retention and remote location that some operations need.
pub const PAIRS_VARIANT: u64 = 3;

/// A user action, operator action or fault. Skipped if the cluster's state does not allow it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Operation {
    /// Write a ConfigMap and a Secret.
    Write,
    /// Create or scale a StatefulSet.
    Scale,
    DeleteSet,
    DeleteClaim,
    DeleteNamespace,
    /// Delete a PersistentVolume that is not bound.
    DeleteVolume,
    /// Read an earlier revision from every server.
    ReadPast,
    Undelete,
    UndeleteVolume,
    Rollback,
    /// Create a PersistentVolume for orphaned volume data.
    RecoverVolume,
    Backup,
    /// Restore a backup on one server, then start the others with their old data.
    Restore,
    Join,
    Leave,
    /// Start a rotation of the encryption key, which continues during later operations.
    Rotate,
    /// Wait for the encryption key rotation to complete.
    FinishRotation,
    Wait,
    /// Take disk snapshots for later revert operations.
    Snapshot,
    RestartServer,
    /// Start a server without its store, or on an empty disk.
    LoseServerDisk,
    RevertServerDisk,
    /// Kill, pause, power off or partition a node during the next operations.
    NodeOutage,
    LoseNodeDisk,
    RevertNodeDisk,
    /// Replace a node's disk with a copy of another node's.
    CloneNodeDisk,
    /// Shift a machine's clock during the next operations.
    WrongClock,
    BackUpVolume,
    MoveVolume,
    /// Request a restore without `--overwrite`, whether or not the volume is lost.
    RestoreVolume,
    /// Restore an earlier backup with `--overwrite`.
    RollBackVolume,
    /// Restore a new VolumeSnapshot into a new claim.
    CloneVolume,
    /// Back up or move all volumes of a StatefulSet at once.
    TransferSet,
    /// Join a node, and move a volume to it.
    AddNode,
    /// Fail a node, and recover its volumes.
    LoseMachine,
    /// Lose the target of a move while the volume switches to it.
    LoseTarget,
    /// Make the backup location absent or full during the next operations.
    LocationOutage,
    /// Fill the backup location with a backup that fails, and make the next ones due.
    FillLocation,
    /// Delete or corrupt a file of a volume's backups, and often back the volume up again.
    DamageBackup,
    /// Wait until the cluster must have noticed the faults of the location.
    AwaitDetection,
    /// Advance all clocks by an hour.
    SkipAhead,
    /// Back up, delete a pod, and restore while it terminates. Needs a cluster without other faults.
    UndoPodDeletion,
}

impl Operation {
    /// Returns the percentage of seeds that enable the operation, and its weight when enabled. Expensive
    /// operations are enabled in fewer seeds.
    fn frequency(self) -> (u32, usize) {
        match self {
            Self::Scale => (100, 2),
            Self::Undelete | Self::DeleteVolume | Self::UndeleteVolume => (70, 3),
            Self::DeleteSet | Self::Rollback | Self::RecoverVolume => (60, 2),
            Self::Write | Self::ReadPast | Self::Wait | Self::Snapshot => (60, 1),
            Self::DeleteClaim | Self::DeleteNamespace | Self::NodeOutage | Self::WrongClock => (50, 1),
            Self::Backup => (35, 2),
            Self::Restore | Self::RevertServerDisk => (90, 2),
            Self::Rotate | Self::FinishRotation | Self::Leave | Self::RevertNodeDisk => (35, 1),
            Self::Join | Self::RestartServer | Self::LoseServerDisk => (15, 1),
            Self::FillLocation | Self::LoseNodeDisk | Self::CloneNodeDisk => (15, 1),
            Self::MoveVolume => (60, 4),
            Self::BackUpVolume | Self::RollBackVolume | Self::DamageBackup | Self::AddNode => (40, 2),
            Self::LoseMachine | Self::LocationOutage | Self::TransferSet => (40, 1),
            Self::LoseTarget
            | Self::RestoreVolume
            | Self::CloneVolume
            | Self::AwaitDetection
            | Self::SkipAhead => (25, 1),
            Self::UndoPodDeletion => (0, 0),
        }
    }
}

/// Returns the number of initial servers for a batch.
pub fn founders(batch: u64) -> usize {
    if batch % 7 == 1 { 3 } else { 1 }
}

/// Returns the grace period of released volumes for a batch. Most batches have none, which is the default.
pub fn grace_s(batch: u64) -> u64 {
    if batch.is_multiple_of(3) { GRACE_S } else { 0 }
}

/// Returns the retention period of the trash for a batch.
pub fn trash_s(batch: u64) -> u64 {
    if batch.is_multiple_of(2) { TRASH_S } else { LONG_TRASH_S }
}

/// Whether the backup location of a batch survives the loss of a machine.
pub fn has_remote_location(batch: u64) -> bool {
    batch % 20 != 7
}

/// Selects a random subset of operations for a seed, each repeated according to its weight. Using a subset
/// makes long chains of related operations likely ("swarm testing").
pub fn operations(chance: &mut StdRng) -> Vec<Operation> {
    // Deletions leave few volumes to operate on.
    let has_deletions = chance.random();
    let repeat = |operation: &Operation| {
        let (percent, weight) = operation.frequency();
        let is_deletion =
            matches!(operation, Operation::DeleteSet | Operation::DeleteClaim | Operation::DeleteNamespace);
        let is_allowed = has_deletions || !is_deletion;
        std::iter::repeat_n(
            *operation,
            if is_allowed && chance.random_ratio(percent, 100) { weight } else { 0 },
        )
    };
    Operation::value_variants().iter().flat_map(repeat).collect()
}
