//! The errors of backups and restores.

use std::{io, path::PathBuf};

use client::error::chain;

use super::{S3Error, fence::Superseded, probe::Doubt, restore::Unreadable};
use crate::files::FileError;

/// Why a backup could not be made, read or restored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// This data directory has no record of a server.
    #[error("no server of this version has run in {0}: start it, or check --data-dir")]
    NoServer(PathBuf),
    /// The server was started without backups.
    #[error("backups are not enabled on this server: start it with `Builder::backups`")]
    Disabled,
    /// The socket in this data directory failed.
    #[error("cannot reach the server in {0} ({1}): it must be running, and this needs root")]
    Unreachable(PathBuf, io::Error),
    /// The server closed the socket without a result.
    #[error("the server stopped before the backup was made")]
    Interrupted,
    /// The server process reports this failure over the socket.
    #[error("{0}")]
    Remote(String),
    /// The server is shutting down.
    #[error("the server stops")]
    Stopping,
    /// The server cannot confirm that its data is current.
    #[error(
        "this server reaches no majority, so its data may be old; `kontiki snapshot save` saves it anyway"
    )]
    NoQuorum,
    /// The thread that makes the backup panicked.
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
    /// The store did not deliver a snapshot.
    #[error("cannot take a snapshot: {0}")]
    Store(store_client::Error),
    /// The snapshot timed out.
    #[error("the store gave up the snapshot: the location is too slow")]
    TooSlow,
    /// A key rotation overlapped with the snapshot.
    #[error("the cluster's keys have just changed: try again")]
    KeysChanged,
    /// The manifest cannot be encoded.
    #[error("cannot write the manifest: {0}")]
    WriteManifest(serde_json::Error),
    /// The manifest cannot be decoded.
    #[error("cannot read the manifest: {0}")]
    ReadManifest(serde_json::Error),
    /// The configuration files exceed this many MiB.
    #[error("the configuration has more than {0} MiB")]
    TooLarge(u64),
    /// A directory of the configuration exceeds this depth.
    #[error("{0} is more than {1} directories deep")]
    TooDeep(PathBuf, usize),
    /// An old backup is kept because its revision, the first, exceeds the store's.
    #[error(
        "it has revision {0} and the store only {1}, so the store has lost data: restore it, or delete it by hand"
    )]
    AheadOfStore(i64, i64),
    /// This location is a URL, but not of S3.
    #[error("{0} is neither a directory nor s3://BUCKET/PREFIX")]
    UnknownScheme(String),
    /// This location has only backups for other keys.
    #[error("{0} has no backup for this key, and {1} for other keys")]
    NoBackup(String, usize),
    /// The location has backups of several histories. These are the name and revision of the newest of each.
    #[error(
        "the location has backups of different clusters, or of a cluster and a restored copy. Name the one to restore:{}",
        .0.iter().map(|(name, revision)| format!("\n  {name} (revision {revision})")).collect::<Vec<_>>().concat()
    )]
    SeveralClusters(Vec<(String, i64)>),
    /// The keys in the archive do not open one of its objects. The archive is otherwise intact.
    #[error("the backup is not usable: {0}. To restore the other objects, name this backup and add --force")]
    Undecryptable(registry::encryption::Undecryptable),
    /// The same, for the new backup with this name.
    #[error("{0} was kept, but is NOT verified: {1}")]
    Unverified(String, registry::encryption::Undecryptable),
    /// The encryption configuration in the archive is invalid.
    #[error(transparent)]
    Encryption(#[from] registry::encryption::Error),
    /// The directory, and the MiB that are free and needed there.
    #[error(
        "{0} has {1} MiB free, and a backup needs {2} with its margin: make room, or set --backup-location"
    )]
    NoSpace(PathBuf, u64, u64),
    /// The file has another format.
    #[error("this is no backup of a server; for a snapshot of the store, see `kontiki snapshot restore`")]
    NotAnArchive,
    /// Reading the archive failed.
    #[error("cannot read the backup: {}", chain(.0))]
    Read(io::Error),
    /// A restore would overwrite the first path, in the second.
    #[error(
        "{0} exists, and a restore overwrites nothing. To replace this server, run `systemctl stop kontiki` and move {1} away"
    )]
    NotEmpty(PathBuf, PathBuf),
    /// This path is locked.
    #[error("another process uses {0}")]
    InUse(PathBuf),
    /// A member of the old cluster answers at this peer URL.
    #[error(
        "the server at {0} still runs, and has newer data than a backup. If it has lost its majority, run `kontiki restore --from-survivor` there. To go back to this backup, stop all servers first"
    )]
    StillRunning(String),
    /// The member at this peer URL may be running.
    #[error(
        "cannot tell whether the server at {0} still runs ({1}). If it does, a restore makes a second cluster: stop it, or add --force if you are sure that it is off"
    )]
    MayBeRunning(String, Doubt),
    /// The known servers are off, but there may be others.
    #[error(
        "{0}. If such a server still runs, a restore makes a second cluster: add --force if you are sure that all old servers are off"
    )]
    UnknownServers(Unreadable),
    /// The member at this peer URL has a quorum.
    #[error(
        "the server at {0} has a majority, so the cluster works. To replace a lost server, run `kontiki leave --server NAME` there, and join a new one"
    )]
    HasQuorum(String),
    /// The member at this peer URL has a higher revision.
    #[error(
        "the server at {0} has survived too, and has newer data: run this there. To give that data up, stop that server first"
    )]
    NewerSurvivor(String),
    /// A cluster of one cannot lose its quorum.
    #[error("this server is its cluster's only one: it needs no other to start")]
    OnlyServer,
    /// The server has no peer URL.
    #[error("this server has no peers")]
    NoPeers,
    /// The cluster was restored elsewhere.
    #[error(transparent)]
    Superseded(#[from] Superseded),
    /// The async runtime cannot start.
    #[error("cannot start threads: {0}")]
    Threads(io::Error),
    /// The archive is not what was written.
    #[error("the backup is damaged: {0}")]
    Damaged(String),
    /// The S3 server was not reached, or refused.
    #[error("S3: {0}")]
    S3(S3Error),
    /// This key file does not exist.
    #[error(
        "there is no backup key: copy it from another server. If none has one, run `age-keygen -o {0}`, give the file the owner of ca.key, and copy it to every server"
    )]
    MissingKey(PathBuf),
    /// The text is not a backup key.
    #[error("this is no backup key: one begins with AGE-SECRET-KEY-1")]
    InvalidKey,
    /// The archive is encrypted to another key.
    #[error("the backup was made with another key than this one (id {given})")]
    WrongKey {
        /// The id of the key that was tried, as in the names of archives.
        given: String,
    },
    /// The archive decrypts, but lacks the proof that its author had the private key.
    #[error("the file is encrypted to this key, but is forged or in an unknown format")]
    NotAuthentic,
    /// The archive or key predates the use of age.
    #[error(
        "this backup or backup key is from a development version before 0.1, whose format is not supported"
    )]
    OldFormat,
    /// Encryption failed.
    #[error("cannot encrypt the backup")]
    Encrypt(#[source] io::Error),
    /// A file of this machine.
    #[error(transparent)]
    File(#[from] FileError),
    /// The snapshot of the store.
    #[error(transparent)]
    Snapshot(#[from] store::backup::Error),
    /// The cluster's keys.
    #[error(transparent)]
    Pki(#[from] crate::pki::Error),
}

impl Error {
    /// Whether the fault is in the content of an archive, so that another archive may work.
    pub(super) fn is_in_archive(&self) -> bool {
        matches!(
            self,
            Self::Damaged(_)
                | Self::NotAnArchive
                | Self::NotAuthentic
                | Self::WrongKey { .. }
                | Self::Snapshot(_)
                | Self::Undecryptable(_)
                | Self::Encryption(_)
        )
    }
}
