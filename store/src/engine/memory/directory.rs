//! The directory in which a persistent memory engine keeps its newest [checkpoint](super::checkpoint).
//!
//! | name | holds |
//! |---|---|
//! | `content` | the checkpoint, replaced by rename, so a crash leaves the old or the new one |
//! | `current` | the text `content`. Written after the first checkpoint, so that a lost one is detected. RocksDB reads its database name from this file, and therefore fails in any version |
//! | `draft` | a file that is being written; deleted at start |
//! | `lock` | nothing; keeps a new engine out while the previous one may still write |

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft::disk::Disk;

use super::{Content, checkpoint, read_content};
use crate::engine::{CURRENT, Error};

const DRAFT: &str = "draft";

/// An open and locked directory.
pub(super) struct Directory {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    _lock: Box<dyn Send + Sync>,
}

impl Directory {
    /// Opens or creates a directory, and returns the content of its checkpoint.
    pub(super) fn open(disk: Arc<dyn Disk>, path: &Path) -> Result<(Self, Content), Error> {
        let failed = |source| Error::new("open its directory", source);
        disk.create_dir(path).map_err(failed)?;
        let lock = disk.lock(&path.join("lock")).map_err(failed)?;
        let directory = Self { disk, path: path.to_owned(), _lock: lock };
        let names = directory.disk.list(path).map_err(failed)?;
        let has = |name: &str| names.iter().any(|found| found == name);
        directory.remove_draft().map_err(failed)?;
        if !has(checkpoint::FILE) && !has(CURRENT) {
            directory.write_checkpoint(&Content::new()).map_err(failed)?;
        }
        let content = read_content(directory.disk.as_ref(), path)?;
        // The previous process may have been killed between a rename and its sync. Raft is about to purge the
        // entries that this checkpoint covers, so a power failure must not bring back the older one.
        directory.disk.sync_dir(path).map_err(failed)?;
        if !has(CURRENT) {
            let write = |draft: &Path| {
                let file = directory.disk.create(draft)?;
                file.write_at(0, checkpoint::FILE.as_bytes())?;
                file.sync()
            };
            directory.replace(CURRENT, write).map_err(failed)?;
        }
        Ok((directory, content))
    }

    /// Replaces the checkpoint durably. If the error [is a full disk](Error::is_full), the old checkpoint is
    /// intact and the call may be repeated.
    pub(super) fn save(&self, content: &Content) -> Result<(), Error> {
        self.write_checkpoint(content).map_err(|source| Error::new("write a checkpoint", source))
    }

    /// Makes a synced checkpoint file the current one, which needs no disk space. Returns `false`, with no
    /// effect, if there is no such file on this file system.
    pub(super) fn adopt(&self, file: &Path) -> Result<bool, Error> {
        let adopted = match self.disk.rename(file, &self.path.join(checkpoint::FILE)) {
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::CrossesDevices) => {
                Ok(false)
            }
            renamed => renamed.and_then(|()| self.sync()).map(|()| true),
        };
        adopted.map_err(|source| Error::new("install an image", source))
    }

    pub(super) fn disk(&self) -> Arc<dyn Disk> {
        self.disk.clone()
    }

    fn write_checkpoint(&self, content: &Content) -> io::Result<()> {
        self.replace(checkpoint::FILE, |draft| checkpoint::write(self.disk.as_ref(), draft, content))
    }

    /// Replaces a file with the one that `write` creates and syncs.
    fn replace(&self, name: &str, write: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
        let draft = self.path.join(DRAFT);
        if let Err(error) = write(&draft).and_then(|()| self.disk.rename(&draft, &self.path.join(name))) {
            self.remove_draft()?;
            return Err(error);
        }
        self.sync()
    }

    fn sync(&self) -> io::Result<()> {
        // Hide the error kind, so that a failed sync is never taken for a full disk and retried (invariant S7).
        self.disk.sync_dir(&self.path).map_err(io::Error::other)
    }

    fn remove_draft(&self) -> io::Result<()> {
        match self.disk.remove(&self.path.join(DRAFT)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }
}
