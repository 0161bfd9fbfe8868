//! The log directory and its disk space limit.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use crate::disk::{Disk, File};

#[derive(Clone)]
pub(super) struct LogDirectory {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) path: PathBuf,
    pub(super) segment_bytes: u64,
    /// Disk space in bytes that the log must leave free.
    pub(super) reserve_bytes: u64,
}

impl LogDirectory {
    /// Like [`File::preallocate`], but reports a full disk if less than `reserve_bytes` would remain free.
    pub(super) fn preallocate(&self, file: &dyn File, size: u64) -> io::Result<()> {
        let more = size.saturating_sub(file.size()?);
        if more > 0 && self.has_less_free_than(self.reserve_bytes.saturating_add(more))? {
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                "the remaining space is reserved for the state machine",
            ));
        }
        file.preallocate(size)
    }

    /// Whether less than `bytes` is free. Always false if no reserve is configured.
    pub(super) fn has_less_free_than(&self, bytes: u64) -> io::Result<bool> {
        Ok(self.reserve_bytes > 0 && self.disk.free_bytes(&self.path)? < bytes)
    }

    pub(super) fn join(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }
}
