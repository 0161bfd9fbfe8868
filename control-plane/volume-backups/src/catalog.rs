//! The catalog of a volume's backups and copies.

use serde::{Deserialize, Serialize};

/// The file `kontiki.json` in a volume's repository. Only servers write it, and it outlives the cluster's
/// store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Catalog {
    /// The claim, as `namespace/name`.
    pub claim: String,
    /// The epoch (version number) of the volume's current copy.
    pub epoch: u64,
    /// The node that holds the current copy.
    pub node: String,
    /// The path of the current copy.
    pub path: String,
    /// The consistent backups, in the order in which they were created.
    pub backups: Vec<Backup>,
    /// The earlier copies that nodes may still have, except those that a rollback rejected.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub copies: Vec<FormerCopy>,
    /// The unknown snapshots that existed when the catalog was rebuilt. They may be backups, so they are kept.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unknown: Vec<String>,
    /// When unused data was last removed, or unverified duplicates prevented that, in Unix seconds.
    pub pruned: i64,
    /// When a backup was last found damaged, in Unix seconds.
    pub damage_found: i64,
    /// Whether a backup was started, but neither recorded nor cleaned up.
    pub has_leftovers: bool,
    /// The size to which the current backup may grow the repository.
    pub bytes_max: Option<u64>,
    /// The space that the current backup must leave for cluster backups.
    pub reserve_bytes: u64,
}

impl Catalog {
    pub(super) const FILE: &str = "kontiki.json";

    pub(super) fn namespace(&self) -> &str {
        self.claim.split_once('/').unwrap_or_default().0
    }

    pub(super) fn has_damage(&self) -> bool {
        self.backups.iter().any(|backup| backup.damaged)
    }
}

/// A copy that a move or a recovery left behind on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FormerCopy {
    /// The name of the node.
    pub node: String,
    /// The epoch of the copy.
    pub epoch: u64,
    /// The final backup of a move, which has the same data. Empty after a delta or a recovery.
    pub snapshot: String,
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
    /// The disk space that the data used, which is less for sparse files and hard links.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allocated: Option<u64>,
    /// The epoch of the copy that was backed up.
    pub epoch: u64,
    /// Whether a check found that some of its data is missing or corrupt.
    pub damaged: bool,
    /// Whether the volume was restored to an earlier backup, so that this data is no longer its past.
    pub rejected: bool,
}
