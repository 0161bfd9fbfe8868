//! Transfers snapshots. A snapshot image, which is a directory with a copy of the state, is sent in chunks.
//!
//! This module handles directories and chunks, and must not interpret file contents.
//!
//! ```text
//! sender                                              receiver
//! header (vote, position), bytes of all files   ──►   checked, and whether there is space
//! file "000012.sst"  0..512 KiB                 ──►   written
//! file "000012.sst"  512..700 KiB, last, crc    ──►   crc compared, synced
//! ...
//! no file, last, number of files                ──►   number compared, directory synced, then restored
//! ```

mod receive;
mod send;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::disk::{Disk as _, RealDisk};

pub(crate) use receive::Receiver;
pub(crate) use send::chunks;

/// The staging directory for incoming and outgoing snapshots. Its contents are not needed after a crash.
#[derive(Clone)]
pub(crate) struct Images {
    root: Arc<Path>,
    next: Arc<AtomicU64>,
}

impl Images {
    /// Creates the directory, or empties it.
    pub(crate) fn open(root: PathBuf) -> io::Result<Self> {
        match std::fs::remove_dir_all(&root) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        std::fs::create_dir_all(&root)?;
        Ok(Self { root: root.into(), next: Arc::default() })
    }

    fn unique_path(&self, kind: &str) -> PathBuf {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        self.root.join(format!("{kind}-{number}"))
    }

    /// Returns an unused directory path for an outgoing snapshot.
    pub(crate) fn outgoing(&self) -> PathBuf {
        self.unique_path("outgoing")
    }

    /// Returns an unused directory path for an incoming snapshot.
    pub(crate) fn incoming(&self) -> PathBuf {
        self.unique_path("incoming")
    }

    /// Returns the free disk space in bytes.
    pub(crate) fn free_bytes(&self) -> io::Result<u64> {
        RealDisk.free_bytes(&self.root)
    }

    /// Removes a snapshot. On failure, the snapshot is removed at the next startup.
    pub(crate) fn discard(&self, image: &Path) {
        match std::fs::remove_dir_all(image) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                tracing::warn!(image = %image.display(), %error, "failed to remove a snapshot image")
            }
        }
    }
}

/// A directory of snapshot files that is deleted on drop.
pub(crate) struct TemporaryImage {
    pub(crate) images: Images,
    pub(crate) path: PathBuf,
}

impl Drop for TemporaryImage {
    fn drop(&mut self) {
        self.images.discard(&self.path);
    }
}

#[cfg(test)]
mod tests;
