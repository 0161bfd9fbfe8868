//! Backup and restore errors.

use std::{io, path::PathBuf};

use client::error::chain;

use super::{S3Error, fence::Superseded, probe::ProbeError, restore::Unreadable};
use crate::files::FileError;

/// An error creating, reading or restoring a backup.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// This data directory has no record of a server.
    #[error("no server of this version has run in {0}: start it, or check --data-dir")]
    NoServer(PathBuf),
    /// The server was started without backups.
    #[error("backups are not enabled on this server: start it with `Builder::backups`")]
    Disabled,
    /// Communication with the server over the backup socket failed. Contains the data directory and the
    /// error.
    #[error("cannot reach the server in {0} ({1}): it must be running, and root is required")]
    Unreachable(PathBuf, io::Error),
    /// The server closed the backup socket without sending a result.
    #[error("the server stopped before the backup completed")]
    Interrupted,
    /// An error reported by the server over the socket.
    #[error("{0}")]
    Remote(String),
    /// The server is shutting down.
    #[error("the server is shutting down")]
    Stopping,
    /// The server cannot confirm that its data is current.
    #[error(
        "this server has no quorum, so its data may be stale; use `kontiki store snapshot save` to save it anyway"
    )]
    NoQuorum,
    /// The directory looks like an empty mount point. Contains it, and the file that records its earlier use.
    #[error(
        "{0} does not have the cluster's backups: mount the share, or delete {1} to use the directory as it is"
    )]
    Unmounted(PathBuf, PathBuf),
    /// The backup thread panicked.
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
    /// The store did not deliver a snapshot.
    #[error("cannot take a snapshot: {0}")]
    #[doc(hidden)]
    Store(store_client::Error),
    /// The snapshot timed out.
    #[error("the store aborted the snapshot: the backup location is too slow")]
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
    #[error("the configuration exceeds {0} MiB")]
    TooLarge(u64),
    /// A configuration directory exceeds the maximum depth.
    #[error("{0} is more than {1} directories deep")]
    TooDeep(PathBuf, usize),
    /// An old backup was not pruned because its revision (first field) exceeds the store's (second field).
    #[error(
        "it has revision {0} and the store only {1}, so the store has lost data: restore this backup, \
         or delete it manually to give up that data"
    )]
    AheadOfStore(i64, i64),
    /// The location is a URL with a scheme other than `s3`.
    #[error("{0} is neither a directory nor s3://BUCKET/PREFIX")]
    UnknownScheme(String),
    /// All backups in this location are encrypted with other keys.
    #[error("{0} has no backup for this key, and {1} for other keys")]
    NoBackup(String, usize),
    /// The location has backups from several histories. Contains the name and revision of the newest backup
    /// of each.
    #[error(
        "the location has backups of different clusters, or of a cluster and a restored copy. Specify \
         the one to restore:{}",
        .0.iter().map(|(name, revision)| format!("\n  {name} (revision {revision})")).collect::<Vec<_>>().concat()
    )]
    SeveralClusters(Vec<(String, i64)>),
    /// An object cannot be decrypted with the archived keys. The archive is otherwise intact.
    #[error(
        "the backup is not usable: {0}. To restore the other objects, specify this backup and add --force"
    )]
    #[doc(hidden)]
    Undecryptable(registry::encryption::Undecryptable),
    /// The newly created backup with this name contains an object that cannot be decrypted.
    #[error("{0} was kept, but is NOT verified: {1}")]
    #[doc(hidden)]
    Unverified(String, registry::encryption::Undecryptable),
    /// The encryption configuration in the archive is invalid.
    #[error(transparent)]
    #[doc(hidden)]
    Encryption(#[from] registry::encryption::Error),
    /// Not enough disk space. Contains the directory, and the free and required space in MiB.
    #[error(
        "{0} has {1} MiB free, but a backup needs {2} MiB including headroom: free up space or, on installed \
         servers, run `kontiki config set backup-location=LOCATION`"
    )]
    NoSpace(PathBuf, u64, u64),
    /// The file is not a backup archive.
    #[error("not a server backup; for a store snapshot, see `kontiki store snapshot restore`")]
    NotAnArchive,
    /// Reading the archive failed.
    #[error("cannot read the backup: {}", chain(.0))]
    Read(io::Error),
    /// A restore would overwrite existing data. Contains the existing path and the data directory.
    #[error(
        "{0} exists, and a restore overwrites nothing. A cluster that still works needs no restore: see \
         `kontiki status`. To replace this server's data with the older backup, run `systemctl stop kontiki` and \
         move {1} away. Keep that directory: it may hold the backups and their key"
    )]
    NotEmpty(PathBuf, PathBuf),
    /// Another process has locked this path.
    #[error("{0} is in use by another process")]
    InUse(PathBuf),
    /// A member of the old cluster responds at this peer URL.
    #[error(
        "the server at {0} is still running and has newer data than a backup. If it has lost quorum, \
         run `kontiki restore --from-survivor` there. To revert to this backup, stop all servers first"
    )]
    StillRunning(String),
    /// The member at this peer URL may be running.
    #[error(
        "cannot determine whether the server at {0} is still running ({1}). If it is, a restore \
         creates a second cluster: stop it, or add --force if you are sure that it is stopped"
    )]
    #[doc(hidden)]
    MayBeRunning(String, ProbeError),
    /// The known servers of the old cluster are stopped, but it may have other servers that are still
    /// running.
    #[error(
        "{0}. If such a server is still running, a restore creates a second cluster: add --force if \
         you are sure that all old servers are stopped"
    )]
    #[doc(hidden)]
    UnknownServers(Unreadable),
    /// The member at this peer URL has a quorum.
    #[error(
        "the server at {0} has a majority, so the cluster is available. To replace a lost server, run \
         `kontiki leave --server-name NAME` there, and join a new one"
    )]
    HasQuorum(String),
    /// The store member at this peer URL has a higher revision than this server, so the cluster should be
    /// recovered from that member.
    #[error(
        "the server at {0} also survived and has newer data: run this command there. To discard that \
         data, stop that server first"
    )]
    NewerSurvivor(String),
    /// This is the cluster's only server, so it cannot have lost quorum and needs no recovery.
    #[error("this is the cluster's only server: it can start without any other")]
    OnlyServer,
    /// The server has no peer URL.
    #[error("this server has no peers")]
    NoPeers,
    /// The cluster was restored elsewhere.
    #[error(transparent)]
    #[doc(hidden)]
    Superseded(#[from] Superseded),
    /// The async runtime cannot start.
    #[error("cannot start threads: {0}")]
    Threads(io::Error),
    /// The archive is corrupt or truncated.
    #[error("the backup is damaged: {0}")]
    Damaged(String),
    /// The S3 server was unreachable or rejected the request.
    #[error("S3: {0}")]
    #[doc(hidden)]
    S3(S3Error),
    /// This key file does not exist.
    #[error(
        "there is no backup key: copy it from another server. If none has one, run `age-keygen -o {0}`, give the file the owner of ca.key, and copy it to every server"
    )]
    MissingKey(PathBuf),
    /// The text is not a backup key.
    #[error("invalid backup key: it must start with AGE-SECRET-KEY-1")]
    InvalidKey,
    /// The archive is encrypted to another key.
    #[error("the backup was encrypted with another key (the supplied key has ID {given})")]
    WrongKey {
        /// ID of the supplied key, as used in archive names.
        given: String,
    },
    /// The archive decrypts, but lacks proof that its creator held the private key.
    #[error("the file is encrypted to this key, but is forged or in an unknown format")]
    NotAuthentic,
    /// Encryption failed.
    #[error("cannot encrypt the backup")]
    Encrypt(#[source] io::Error),
    /// A local file operation failed.
    #[error(transparent)]
    File(#[from] FileError),
    /// Reading or writing the store snapshot failed.
    #[error(transparent)]
    #[doc(hidden)]
    Snapshot(#[from] store::backup::Error),
    /// The cluster keys cannot be loaded or used.
    #[error(transparent)]
    Pki(#[from] crate::pki::Error),
}

impl Error {
    /// Whether the error is caused by the archive's contents, so that another archive may work.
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
