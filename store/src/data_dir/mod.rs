//! The data directory of a member: what lies in it, and which process may use it.
//!
//! | name | holds |
//! |---|---|
//! | `lock` | nothing; the process that uses the directory holds a lock on it |
//! | `member.json` | the format of the directory, and the ids of the member and of its cluster, see [`identity`] |
//! | `raft/` | the Raft log, the vote and the snapshots; in etcd this is `member/wal` |
//! | `state/` | the database with keys, leases and users; in etcd this is `member/snap/db` |
//! | `others.json` | the peer URLs of the other members, see [`known_peers`] |
//! | `damaged` | why this member must not start any more, see [`damage`] |
//! | `set-aside/` | what a damaged member had before it was replaced, see [`set_aside`] |
//!
//! This module reads and writes files. It must not know how a member talks to others.

pub mod damage;
mod format;
pub mod identity;
pub mod known_peers;
pub mod set_aside;

use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;

use crate::{Error, private_files};
pub use format::{UnsupportedFormat, check_format};
pub use identity::Identity;

/// The folder of the Raft log.
pub const RAFT: &str = "raft";

/// The folder of the database.
pub const STATE: &str = "state";

const FOLDERS: [&str; 2] = [RAFT, STATE];

/// Where etcd keeps its data under `--data-dir`. Its log may be elsewhere, so one of the two is enough to know it.
const FOLDERS_OF_ETCD: [&str; 2] = ["member/snap", "member/wal"];

/// Opens the data directory of a member, or creates it. No other process can use it for as long as the returned file is
/// open.
pub fn open(directory: &Path) -> Result<File, Error> {
    refuse_data_of_etcd(directory)?;
    check_format(directory)?;
    let lock = lock(directory)?;
    let refuse =
        |error: io::Error| Error::Directory { path: directory.to_owned(), detail: error.to_string() };
    for folder in FOLDERS {
        private_files::restrict_dir(&directory.join(folder)).map_err(refuse)?;
    }
    if let Some(mode) = private_files::mode_open_to_others(directory).map_err(refuse)? {
        let (directory, mode) = (directory.display(), format!("{mode:04o}"));
        tracing::warn!(%directory, mode, "others may look into the data directory, though not into its parts: 0700 is better");
    }
    Ok(lock)
}

/// Refuses the data of etcd. A new member would find nothing of its own there, found an empty cluster, and look
/// healthy.
fn refuse_data_of_etcd(directory: &Path) -> Result<(), Error> {
    let has = |name: &str| directory.join(name).exists();
    if has(identity::FILE) || FOLDERS.into_iter().any(has) || !FOLDERS_OF_ETCD.into_iter().any(has) {
        return Ok(());
    }
    let detail = "this is the data of etcd, which is not read here: 'Moving from etcd' in docs/store.md says how to take it over";
    Err(Error::Directory { path: directory.to_owned(), detail: detail.to_owned() })
}

/// Locks a directory, and creates it if it is missing. No other process can lock it for as long as the returned file is
/// open.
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
