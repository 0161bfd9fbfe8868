//! Keeps restores, clones and deltas from causing disk pressure.

use std::{io, path::Path};

use futures::future::BoxFuture;

use super::Error;
use crate::{
    Options,
    eviction::signal::{self, Signal, Threshold},
    limits,
    sys::facts,
};

/// What must stay free on the file system that holds the volumes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Reserve {
    pub(super) bytes: u64,
    pub(super) inodes: u64,
}

impl Reserve {
    /// Returns the highest hard or soft eviction thresholds that apply to `volumes`, with a margin.
    pub(super) fn new(options: &Options, images: &Path, volumes: &Path) -> Self {
        let observed = signal::observe(&options.root_dir, Some(images));
        let thresholds = [&options.eviction_hard, &options.eviction_soft]
            .map(|thresholds| Threshold::parse(thresholds).unwrap_or_default())
            .concat();
        let [bytes, inodes] = [facts::disk, facts::inodes].map(|read| read(volumes).unwrap_or_default().0);
        // A file system is recognized by its size, because each Btrfs subvolume has its own device number.
        let is_shared = |disk| observed.get(&disk).is_some_and(|seen| seen.capacity == bytes);
        let highest = |node, image, capacity| {
            let applies = |threshold: &&Threshold| {
                (threshold.signal == node && is_shared(Signal::Disk))
                    || (threshold.signal == image && is_shared(Signal::ImageDisk))
            };
            thresholds.iter().filter(applies).map(|threshold| threshold.amount(capacity)).max().unwrap_or(0)
        };
        let margin = (bytes / 100).min(limits::VOLUME_SPACE_MARGIN_BYTES_MAX);
        Self {
            bytes: highest(Signal::Disk, Signal::ImageDisk, bytes).saturating_add(margin),
            inodes: highest(Signal::Inodes, Signal::ImageInodes, inodes).saturating_add(inodes / 100),
        }
    }

    /// Returns the free space beyond the reserve, or 0 if too few inodes are left.
    pub(super) fn bytes_available(self, path: &Path) -> u64 {
        let [bytes, inodes] = [facts::disk, facts::inodes].map(|read| read(path).unwrap_or_default().1);
        if inodes < self.inodes { 0 } else { bytes.saturating_sub(self.bytes) }
    }

    /// Fails unless `bytes` fit beyond the reserve. Blocking work needs this, because it cannot be canceled.
    pub(super) fn check(self, path: &Path, bytes: u64) -> io::Result<()> {
        if bytes <= self.bytes_available(path) { Ok(()) } else { Err(io::Error::other(Error::NoSpace)) }
    }

    /// Runs `work`, and cancels it when only the reserve is left. The caller must then free the space.
    pub(super) async fn guard<T>(
        self,
        path: &Path,
        mut work: BoxFuture<'_, Result<T, Error>>,
    ) -> Result<T, Error> {
        let mut result = None;
        while self.bytes_available(path) > 0 {
            if let Some(result) = result {
                return result;
            }
            result = tokio::time::timeout(limits::VOLUME_SPACE_POLL, &mut work).await.ok();
        }
        Err(Error::NoSpace)
    }
}
