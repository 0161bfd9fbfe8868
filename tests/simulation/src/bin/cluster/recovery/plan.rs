//! Selects the operations of a seed, without side effects.

use clap::ValueEnum;
use rand::Rng;
use rand::rngs::StdRng;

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
    /// Kill, power off or partition a node during the next operations.
    NodeOutage,
    LoseNodeDisk,
    RevertNodeDisk,
    /// Replace a node's disk with a copy of another node's.
    CloneNodeDisk,
    /// Shift a machine's clock during the next operations.
    WrongClock,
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
            Self::LoseNodeDisk | Self::CloneNodeDisk => (15, 1),
        }
    }
}

/// Returns the number of initial servers for a batch.
pub fn founders(batch: u64) -> usize {
    if batch % 5 == 1 { 3 } else { 1 }
}

/// Selects a random subset of operations for a seed, each repeated according to its weight. Using a subset
/// makes long chains of related operations likely ("swarm testing").
pub fn operations(chance: &mut StdRng) -> Vec<Operation> {
    let repeat = |operation: &Operation| {
        let (percent, weight) = operation.frequency();
        std::iter::repeat_n(*operation, if chance.random_ratio(percent, 100) { weight } else { 0 })
    };
    Operation::value_variants().iter().flat_map(repeat).collect()
}
