//! The layout and locking of a member's data directory.
//!
//! | name | holds |
//! |---|---|
//! | `lock` | nothing; the process that uses the directory holds a lock on it |
//! | `member.json` | the format of the directory, and the ids of the member and of its cluster, see [`identity`] |
//! | `raft/` | the Raft log, the vote and the snapshots; in etcd this is `member/wal` |
//! | `state/` | the database with keys, leases and users; in etcd this is `member/snap/db` |
//! | `others.json` | the peer URLs of the other members, see [`known_peers`] |
//! | `replica-url`, `creating` | the owner of a replica's data, and an unfinished creation, see [`replica`] |
//! | `fixtures/client/` | the certificate and key of `--auto-tls`, as in etcd |
//! | `damaged` | the reason this member must not restart, see [`damage`] |
//! | `set-aside/` | the data of members that were replaced, see [`set_aside`] |
//!
//! This module only accesses files. It must not depend on networking.

pub mod damage;
mod format;
pub mod identity;
pub mod known_peers;
pub mod replica;
pub mod set_aside;

use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use crate::{Error, private_files};
pub use format::{UnsupportedFormat, check_format};
pub use identity::Identity;

/// The subdirectory for the Raft log.
pub const RAFT: &str = "raft";

/// The subdirectory for the database.
pub const STATE: &str = "state";

const SUBDIRECTORIES: [&str; 2] = [RAFT, STATE];

/// etcd's subdirectories under `--data-dir`. etcd's WAL may be stored elsewhere, so either subdirectory is
/// enough to identify an etcd data directory.
const ETCD_SUBDIRECTORIES: [&str; 2] = ["member/snap", "member/wal"];

/// The paths in a member's data directory, for programs that inspect it while the member is stopped.
pub struct Layout(pub PathBuf);

impl Layout {
    /// The file with the IDs of the member and its cluster.
    pub fn identity(&self) -> PathBuf {
        self.0.join(identity::FILE)
    }

    /// The directory of the Raft log. It exists once a member has run.
    pub fn raft(&self) -> PathBuf {
        self.0.join(RAFT)
    }

    /// The directory of the database.
    pub fn database(&self) -> PathBuf {
        self.0.join(STATE)
    }

    /// The file with the other members' peer URLs, as a JSON array.
    pub fn known_peers(&self) -> PathBuf {
        self.0.join(known_peers::FILE)
    }

    /// The file that says why the member must not restart.
    pub fn damage_marker(&self) -> PathBuf {
        self.0.join(damage::FILE)
    }
}

/// Opens or creates a member's data directory. It stays locked while the returned file is open.
pub fn open(directory: &Path) -> Result<File, Error> {
    refuse_data_of_etcd(directory)?;
    check_format(directory)?;
    let lock = lock(directory)?;
    let refuse =
        |error: io::Error| Error::Directory { path: directory.to_owned(), detail: error.to_string() };
    for subdirectory in SUBDIRECTORIES {
        private_files::restrict_dir(&directory.join(subdirectory)).map_err(refuse)?;
    }
    if let Some(mode) = private_files::mode_open_to_others(directory).map_err(refuse)? {
        let (directory, mode) = (directory.display(), format!("{mode:04o}"));
        tracing::warn!(%directory, mode, "the data directory is accessible to other users (its subdirectories are not); mode 0700 is \
         recommended");
    }
    Ok(lock)
}

/// Rejects an etcd data directory. Otherwise the member would bootstrap an empty cluster there and appear
/// healthy.
fn refuse_data_of_etcd(directory: &Path) -> Result<(), Error> {
    let has = |name: &str| directory.join(name).exists();
    if has(identity::FILE) || SUBDIRECTORIES.into_iter().any(has) || !ETCD_SUBDIRECTORIES.into_iter().any(has)
    {
        return Ok(());
    }
    let detail = "this is an etcd data directory, which cannot be used directly: see 'Moving from etcd' in docs/store.md";
    Err(Error::Directory { path: directory.to_owned(), detail: detail.to_owned() })
}

/// Locks a directory, creating it if necessary. The lock is held while the returned file is open.
pub fn lock(directory: &Path) -> Result<File, Error> {
    let refuse = |detail: String| Error::Directory { path: directory.to_owned(), detail };
    private_files::create_dir(directory).map_err(|error| refuse(error.to_string()))?;
    let file =
        private_files::create_file(&directory.join("lock")).map_err(|error| refuse(error.to_string()))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(refuse("another process uses it".to_owned())),
        Err(TryLockError::Error(error)) => Err(refuse(error.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_process_at_a_time_uses_a_directory() {
        let directory = tempfile::tempdir().unwrap();
        let first = lock(directory.path()).unwrap();
        assert!(matches!(lock(directory.path()), Err(Error::Directory { .. })));
        drop(first);
        lock(directory.path()).unwrap();
    }
}
