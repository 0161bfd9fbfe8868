//! The errors of volume operations.

use std::io;

use client::volume_backups::Step;

use crate::{backup, files::FileError};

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
    #[error("kontiki.json in the volume's repository was modified, or written with another backup key")]
    ForgedCatalog,
    #[error(
        "this server finds no kontiki.json in the volume's repository; all servers must share one --backup-location"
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
    #[error("no other ready node fits the volume's pods")]
    NoTarget,
    #[error("the volume is already on node {0}")]
    SameNode(String),
    #[error("pod {0} has no controller to recreate it; delete it first")]
    UnmanagedPod(String),
    #[error("an ephemeral volume is deleted with its pod")]
    Ephemeral,
    #[error("node {node}: {message}")]
    Task { node: String, message: String },
    #[error("step {0:?} timed out")]
    Timeout(Step),
    #[error("the operation was canceled")]
    Canceled,
    #[error("cannot run restic, which servers need to free the space of expired backups")]
    Restic(#[source] io::Error),
    #[error("restic prune failed: {0}")]
    Prune(String),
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
