//! The errors of volume operations.

use std::io;

use operations::{backup, files::FileError};

/// Why a volume could not be backed up, moved or restored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error(transparent)]
    Api(#[from] client::Error),
    #[error("cannot use the backup location")]
    Location(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("the repository has too many files, or one that is too large")]
    TooLarge,
    #[error("kontiki.json in the volume's repository is invalid")]
    InvalidCatalog(#[from] serde_json::Error),
    #[error(
        "volumes/{0}/kontiki.json was modified, or written with another backup key; restore the file or that key. \
         If the key has not changed, move the file away to have it rebuilt"
    )]
    ForgedCatalog(String),
    #[error(
        "volumes/{0} in the backup location has no kontiki.json that is valid; restore the file, or move the \
         directory away to continue without its backups, which restic can still read"
    )]
    LostCatalog(String),
    #[error(
        "this server does not have the volume's current repository; the share must be mounted, and all servers \
         must share one backup location"
    )]
    NoCatalog,
    #[error(
        "the backup location records a newer copy on node {0}; another cluster may be using the same location"
    )]
    Superseded(String),
    #[error("there is no matching backup in the backup location")]
    NoBackup,
    #[error("the volume has too many backups; delete some VolumeSnapshots")]
    TooManyBackups,
    #[error("VolumeSnapshot {0} is not a ready snapshot of a local volume")]
    SnapshotNotReady(String),
    #[error("the snapshot has {0} bytes, which is more than the claim requests")]
    ClaimTooSmall(u64),
    #[error("node {0} is not ready, or its agent does not support volume backups")]
    NodeUnavailable(String),
    #[error("no node fits the volume's pods: {0}")]
    NoTarget(String),
    #[error("the volume is already on node {0}")]
    SameNode(String),
    #[error("pod {0} has no controller to recreate it; delete it first")]
    UnmanagedPod(String),
    #[error("pod {0} cannot follow the volume; remove nodeName from its controller's template")]
    PinnedPod(String),
    #[error("an ephemeral volume is deleted with its pod")]
    Ephemeral,
    #[error("node {node}: {message}")]
    Task { node: String, message: String },
    #[error("no progress for {minutes} min: {activity}")]
    Stalled { minutes: i64, activity: String },
    #[error("node {0} is ready and has newer data; move the volume, or add --overwrite to replace its data")]
    HasNewerData(String),
    #[error("volume {0} has no backup that can be restored, and no ready node has a copy of it")]
    NoCopy(String),
    #[error("node {node} does not have the data of volume {volume}")]
    NoData { volume: String, node: String },
    #[error("backup {0:.8} is damaged; omit --backup to restore the newest complete copy")]
    DamagedBackup(String),
    #[error(
        "only node {node} has the newest copy of volume {volume}; restore it there (uncordon the node if necessary), or choose an older copy with --backup"
    )]
    CopyElsewhere { volume: String, node: String },
    #[error("the chosen copy of volume {0} is damaged, or no longer the newest")]
    CopyOutdated(String),
    #[error("node {node} lacks disk space: {needed_mib} MiB are needed, and {free_mib} MiB can be used")]
    NodeFull { node: String, needed_mib: u64, free_mib: u64 },
    #[error("a PodDisruptionBudget does not allow the eviction of pod {0}")]
    DisruptionBudget(String),
    #[error("volume {0} was deleted or modified during the operation")]
    VolumeChanged(String),
    #[error("a pod also uses volume {0}, which would stay on another node")]
    WouldSplit(String),
    #[error("the cluster was restored from a backup that was taken before this operation finished")]
    ClusterRestored,
    #[error("the operation was canceled")]
    Canceled,
    #[error("cannot run restic, which servers need to check and prune volume backups")]
    Restic(#[source] io::Error),
    #[error("restic failed ({0}): {1}")]
    ResticFailed(std::process::ExitStatus, String),
    #[error("the backup location does not respond")]
    Unresponsive,
    #[error(
        "this server does not find the cluster's backups, which were in {0}; mount the share, and give all servers \
         the same backup location. To accept a new location, from which those backups cannot be restored, run: \
         kubectl patch backuplocation default \
         --subresource status --type merge -p '{{\"status\":{{\"id\":null}}}}'"
    )]
    WrongLocation(String),
    #[error(
        "the backup would be lost with one server's disk; on installed servers, run `kontiki config set \
         backup-location=LOCATION` with an S3 bucket, or a directory that all servers share"
    )]
    NotShared,
    #[error("the backup location is full, except for the reserve for cluster backups; add or free space")]
    Full,
    #[error(
        "namespace {0} has no space left in the backup location; raise bytesPerNamespace in the BackupLocation, \
         or delete the repositories of deleted volumes"
    )]
    OverQuota(String),
    #[error("some of the new backup's data is missing from the backup location")]
    Incomplete,
    #[error(
        "the repository was not pruned, because it has duplicate data that could not be verified. A compromised \
         node may have uploaded false copies; run `restic check --read-data`"
    )]
    UnverifiedDuplicates(#[source] Box<Error>),
    #[error("{0} in the volume's repository is corrupt")]
    Corrupt(String),
    #[error(
        "volumes/{0} in the backup location has lost its config or key file; restore it, or move the directory away"
    )]
    Unreadable(String),
}

macro_rules! location_errors {
    ($($source:ty),*) => {$(
        impl From<$source> for Error {
            fn from(error: $source) -> Self {
                Self::Location(Box::new(error))
            }
        }
    )*};
}

location_errors!(
    backup::Error,
    FileError,
    object_store::Error,
    object_store::path::Error,
    tokio::task::JoinError
);
