//! Orders the imports and removals of images, so that the latest change to a tag always wins.
//!
//! The archives in the image directories are imported at every start, which repairs the store after a power
//! failure. `imports.json` in the store records when each archive was added and when each tag was last
//! changed, so that an archive cannot revert a later change.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::store::Source;
use super::{Image, Reference, Store, archive};
use crate::error::{Error, Result};
use crate::limits::IMPORTED_TAGS_MAX;
use crate::sys::{files, now_ns};

const FILE: &str = "imports.json";

/// Imports and removes a store's images. Its methods block.
#[derive(Debug)]
pub struct Importer {
    store: Arc<Store>,
    directories: Vec<PathBuf>,
    history: History,
    /// The archives that the previous scan found.
    listed: BTreeMap<PathBuf, Stamp>,
    /// The archives that this process has read, with the free bytes afterwards if the import failed.
    attempts: BTreeMap<PathBuf, (Stamp, Option<u64>)>,
}

/// Times are in nanoseconds since the Unix epoch.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct History {
    archives: BTreeMap<String, Archive>,
    /// When each tag was last imported or removed.
    tags: BTreeMap<String, i64>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Archive {
    stamp: Stamp,
    digest: String,
    /// When the file got its content. Copying the same content over it does not change this time.
    added_ns: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct Stamp {
    /// The inode's change time. Unlike the modification time, `mv` and `cp -p` do not preserve it.
    changed_ns: i64,
    bytes: u64,
}

impl Importer {
    /// Loads the history of `store`. Only one importer may use a store at a time.
    pub fn new(store: Arc<Store>, directories: Vec<PathBuf>) -> Self {
        let history = files::read_json(&store.root().join(FILE)).unwrap_or_default();
        Self { store, directories, history, listed: BTreeMap::new(), attempts: BTreeMap::new() }
    }

    /// Returns the store.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Durably imports the named images in an archive.
    pub fn import(&mut self, archive: impl Read) -> Result<Vec<Image>> {
        let images = archive::read(&self.store, archive, Source::Stream, &|names| !names.is_empty())?;
        if images.is_empty() {
            return Err(Error::Image("the archive contains no tagged image".into()));
        }
        self.history.record(images.iter().flat_map(|image| &image.tags), self.history.order(now_ns()));
        self.save().map(|()| images)
    }

    /// Like [`Store::remove`], but no existing archive restores the removed tags. Returns the image with
    /// only those tags.
    pub fn remove(&mut self, name: &str, in_use: &BTreeSet<String>) -> Result<Option<Image>> {
        let Some(mut image) = self.store.find(name) else { return Ok(None) };
        self.store.remove(name, in_use)?;
        image.tags.retain(|tag| self.store.find(tag).is_none());
        self.history.record(image.tags.iter(), self.history.order(now_ns()));
        self.save().map(|()| Some(image))
    }

    /// Imports the new and changed archives in the image directories, oldest first, and logs failures. With
    /// `only_settled`, skips files that have changed since the previous scan, because they may be incomplete.
    pub fn scan(&mut self, only_settled: bool, in_use: &dyn Fn() -> BTreeSet<String>) {
        let previous = std::mem::replace(&mut self.listed, archives(&self.directories));
        self.attempts.retain(|path, _| self.listed.contains_key(path));
        let mut due: Vec<_> = self.listed.clone().into_iter().collect();
        due.retain(|(path, stamp)| match self.attempts.get(path) {
            Some((attempted, free)) if attempted == stamp => {
                free.is_some_and(|before| should_retry(stamp.bytes, before, self.free_bytes()))
            }
            _ => !only_settled || previous.get(path) == Some(stamp),
        });
        if due.is_empty() && previous == self.listed {
            return;
        }
        due.sort_by_key(|(_, stamp)| stamp.changed_ns);
        let before = self.history.clone();
        self.history.archives.retain(|path, _| Path::new(path).exists());
        for (path, stamp) in due {
            let outcome = self.import_file(&path, stamp);
            match &outcome {
                Ok(images) => tracing::info!(path = %path.display(), images, "imported"),
                Err(error) => {
                    tracing::error!(path = %path.display(), error = error.chain(), "importing images");
                    self.sweep(&in_use());
                }
            }
            self.attempts.insert(path, (stamp, outcome.is_err().then(|| self.free_bytes())));
        }
        if self.history != before
            && let Err(error) = self.save()
        {
            tracing::warn!(error = error.chain(), "cannot record the imported archives");
        }
    }

    /// Removes the layers that a failed import left behind.
    pub(super) fn sweep(&self, in_use: &BTreeSet<String>) {
        if let Err(error) = self.store.sweep(in_use) {
            tracing::warn!(error = error.chain(), "cannot remove the layers of an incomplete import");
        }
    }

    /// Imports an archive, except for the tags that have changed since. Returns the number of images.
    fn import_file(&mut self, path: &Path, stamp: Stamp) -> Result<usize> {
        let added_ns = self.history.added_ns(path, stamp).map_err(Error::file("reading", path))?;
        let is_current = |tag: String| {
            // Copying an archive again restores a removed tag, but does not replace a newer build.
            let time =
                if self.store.find(&tag).is_some() { added_ns } else { added_ns.max(stamp.changed_ns) };
            self.history.tags.get(&tag).is_none_or(|changed| *changed <= time)
        };
        let select = |names: &mut Vec<Reference>| {
            let is_unnamed = names.is_empty();
            names.retain(|name| name.tagged().is_none_or(is_current));
            is_unnamed || !names.is_empty()
        };
        let file = File::open(path).map_err(Error::file("opening", path))?;
        let images = archive::read(&self.store, file, Source::File, &select)?;
        self.history.record(images.iter().flat_map(|image| &image.tags), added_ns);
        Ok(images.len())
    }

    fn free_bytes(&self) -> u64 {
        rustix::fs::statvfs(self.store.root()).map_or(0, |disk| disk.f_bavail.saturating_mul(disk.f_frsize))
    }

    fn save(&self) -> Result<()> {
        files::write_json_durable(&self.store.root().join(FILE), &self.history)
    }
}

impl History {
    /// Returns the time to record for a new change. If the clock was set back, that is after all others.
    fn order(&self, time_ns: i64) -> i64 {
        let times = self.tags.values().chain(self.archives.values().map(|archive| &archive.added_ns));
        times.max().filter(|latest| **latest >= now_ns()).map_or(time_ns, |latest| latest.saturating_add(1))
    }

    fn record<'a>(&mut self, tags: impl Iterator<Item = &'a String>, time_ns: i64) {
        for tag in tags {
            let changed = self.tags.entry(tag.clone()).or_default();
            *changed = time_ns.max(*changed);
        }
        while self.tags.len() > IMPORTED_TAGS_MAX {
            let oldest = self.tags.values().min().copied();
            self.tags.retain(|_, changed| Some(*changed) != oldest);
        }
    }

    fn added_ns(&mut self, path: &Path, stamp: Stamp) -> std::io::Result<i64> {
        let key = path.display().to_string();
        let known = self.archives.get(&key);
        if let Some(known) = known.filter(|known| known.stamp == stamp) {
            return Ok(known.added_ns);
        }
        let mut hash = Sha256::new();
        std::io::copy(&mut File::open(path)?, &mut hash)?;
        let digest = format!("sha256:{:x}", hash.finalize());
        let same = known.filter(|known| known.digest == digest);
        let added_ns = same.map_or_else(|| self.order(stamp.changed_ns), |known| known.added_ns);
        self.archives.insert(key, Archive { stamp, digest, added_ns });
        Ok(added_ns)
    }
}

/// Whether a file with this name in an image directory is imported.
pub fn is_archive(path: &Path) -> bool {
    [".tar", ".tar.gz", ".tgz", ".tar.zst"].iter().any(|suffix| path.to_string_lossy().ends_with(suffix))
}

/// Lists the archives. A missing directory is treated as empty.
fn archives(directories: &[PathBuf]) -> BTreeMap<PathBuf, Stamp> {
    let entries = directories.iter().flat_map(fs::read_dir).flatten().flatten();
    let stamped = |path: PathBuf| {
        let file = fs::metadata(&path).ok().filter(fs::Metadata::is_file)?;
        let changed_ns = file.ctime().saturating_mul(1_000_000_000).saturating_add(file.ctime_nsec());
        Some((path, Stamp { changed_ns, bytes: file.len() }))
    };
    entries.map(|entry| entry.path()).filter(|path| is_archive(path)).filter_map(stamped).collect()
}

/// Whether enough space was freed to retry a failed import. Each failed attempt fills the disk, so retries
/// must be rare.
fn should_retry(archive_bytes: u64, free_before: u64, free_now: u64) -> bool {
    free_now / 2 > free_before.max(archive_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_import_is_retried_only_after_space_was_freed() {
        for (before, now, expected) in [(0, 0, false), (0, 150, false), (0, 300, true), (300, 400, false)] {
            assert_eq!(should_retry(100, before, now), expected, "{before} {now}");
        }
    }

    #[test]
    fn a_new_change_is_the_latest_after_the_clock_was_set_back() {
        for (recorded, expected) in [(7, 5), (i64::MAX - 1, i64::MAX)] {
            let history = History { tags: [("a".into(), recorded)].into(), ..History::default() };
            assert_eq!(history.order(5), expected);
        }
    }
}
