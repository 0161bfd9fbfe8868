//! An engine that keeps all data in memory.
//!
//! | constructor | a flush | for |
//! |---|---|---|
//! | [`MemoryEngine::open`] | writes all data to a checkpoint file | members with a data directory |
//! | `MemoryEngine::volatile` | does nothing | members without a data directory |
//! | [`MemoryEngine::new`] | limits what [`MemoryEngine::crash`] loses | tests and simulation, as a model of RocksDB |
//!
//! The map is persistent, so a checkpoint is written from a clone and does not block reads or writes.

pub(super) mod checkpoint;
mod directory;

use std::collections::VecDeque;
use std::fs;
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use imbl::OrdMap;
use parking_lot::Mutex;
use raft::disk::{Disk, RealDisk};

use super::{Batch, Blocking, Cursor, Engine, Error, FRONT_BYTES, KEYS_END, Reader, VERSIONS, Write};
use crate::limits::{CHECKPOINT_SHRINK_FACTOR, MEMORY_ENTRY_BYTES};
use directory::Directory;

type Content = OrdMap<Bytes, Bytes>;

/// Maximum number of unflushed writes that a crash can lose. Older ones count as flushed, which models
/// background flushes.
const UNFLUSHED_MAX: usize = 4096;

/// An [`Engine`] whose content lives in an ordered persistent map. Clones share the content.
#[derive(Clone, Default)]
pub struct MemoryEngine {
    shared: Arc<Mutex<Shared>>,
    /// `None` without a directory. Locked before `shared`, and for as long as a checkpoint is written.
    saved: Option<Arc<Mutex<Saved>>>,
}

/// The checkpoint in the engine's directory.
struct Saved {
    /// `None` once the engine is closed or has had an I/O error (invariant S7).
    directory: Option<Directory>,
    /// The [`Shared::generation`] that the checkpoint holds.
    generation: u64,
    /// The [`Shared::written_bytes`] of that generation.
    bytes: u64,
}

impl Saved {
    fn directory(&self) -> Result<&Directory, Error> {
        self.directory.as_ref().ok_or_else(|| Error::new("write a checkpoint", "the engine is closed"))
    }

    fn change<T>(&mut self, change: impl FnOnce(&Directory) -> Result<T, Error>) -> Result<T, Error> {
        let result = change(self.directory()?);
        if result.as_ref().is_err_and(|error| !error.is_full()) {
            self.directory = None;
        }
        result
    }
}

#[derive(Debug, Default)]
struct Shared {
    written: Content,
    /// The memory that `written` needs.
    written_bytes: u64,
    /// Increases whenever `written` changes.
    generation: u64,
    durable: Content,
    /// The contents after each unflushed write, oldest first.
    unflushed: VecDeque<Content>,
    /// Whether to keep only the current contents, without durable or unflushed copies.
    is_volatile: bool,
}

impl Shared {
    fn replace(&mut self, content: Content) {
        self.written_bytes = content.iter().map(|(key, value)| entry_bytes(key, value)).sum();
        self.written = content;
        self.generation += 1;
        self.flush();
    }

    fn flush(&mut self) {
        if !self.is_volatile {
            self.durable = self.written.clone();
        }
        self.unflushed.clear();
    }
}

impl MemoryEngine {
    /// An empty engine.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates an empty engine that does not retain earlier states, which would account for most of its
    /// memory use. A crash loses all data.
    pub(crate) fn volatile() -> Self {
        Self { shared: Arc::new(Mutex::new(Shared { is_volatile: true, ..Shared::default() })), saved: None }
    }

    /// Opens an engine that keeps a checkpoint in `directory`, which is created if it is missing. Fails if
    /// the checkpoint is damaged or lost.
    pub fn open(disk: Arc<dyn Disk>, directory: &Path) -> Result<Self, Error> {
        let (directory, content) = Directory::open(disk, directory)?;
        let engine = Self::volatile();
        let mut saved = Saved { directory: Some(directory), generation: 0, bytes: 0 };
        engine.install(content, &mut saved);
        Ok(Self { saved: Some(Arc::new(Mutex::new(saved))), ..engine })
    }

    /// Creates a volatile engine with the content of a [checkpoint](Engine::checkpoint).
    pub(super) fn copy_of(checkpoint: &Path) -> Result<Self, Error> {
        let engine = Self::volatile();
        engine.shared.lock().replace(read_content(&RealDisk, checkpoint)?);
        Ok(engine)
    }

    /// Replaces the content with that of the checkpoint in the engine's directory.
    fn install(&self, content: Content, saved: &mut Saved) {
        let mut shared = self.shared.lock();
        shared.replace(content);
        (saved.generation, saved.bytes) = (shared.generation, shared.written_bytes);
    }

    /// Simulates a crash that loses all unflushed writes.
    pub fn crash(&self) {
        self.crash_after(|_| 0);
    }

    /// Simulates a crash that keeps a prefix of the unflushed writes. `keep` maps the number of unflushed
    /// writes to the length of that prefix, which is also returned.
    pub fn crash_after(&self, keep: impl FnOnce(usize) -> usize) -> usize {
        let mut shared = self.shared.lock();
        let kept = keep(shared.unflushed.len()).min(shared.unflushed.len());
        let content = match kept.checked_sub(1) {
            Some(last) => shared.unflushed[last].clone(),
            None => shared.durable.clone(),
        };
        shared.replace(content);
        kept
    }
}

impl Engine for MemoryEngine {
    fn reader_at(&self, _pace: Blocking) -> Arc<dyn Reader> {
        Arc::new(self.clone())
    }

    fn write_at(&self, _pace: Blocking, batch: &Batch) -> Result<(), Error> {
        let mut shared = self.shared.lock();
        for (key, value) in batch.writes() {
            let replaced = match value {
                Write::Put(value) => {
                    shared.written_bytes += entry_bytes(key, value);
                    // Copy, because a slice would keep a larger buffer alive that the quota does not count.
                    shared.written.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value))
                }
                Write::Delete(_) => shared.written.remove(key),
            };
            shared.written_bytes -= replaced.map_or(0, |value| entry_bytes(key, &value));
        }
        shared.generation += 1;
        if shared.is_volatile {
            return Ok(());
        }
        let after = shared.written.clone();
        shared.unflushed.push_back(after);
        if shared.unflushed.len() > UNFLUSHED_MAX
            && let Some(oldest) = shared.unflushed.pop_front()
        {
            shared.durable = oldest;
        }
        Ok(())
    }

    fn flush(&self) -> Result<bool, Error> {
        let Some(saved) = &self.saved else {
            self.shared.lock().flush();
            return Ok(true);
        };
        let mut saved = saved.lock();
        let shared = self.shared.lock();
        let (content, generation, bytes) = (shared.written.clone(), shared.generation, shared.written_bytes);
        drop(shared);
        if generation != saved.generation {
            match saved.change(|directory| directory.save(&content)) {
                Err(error) if error.is_full() => return Ok(false),
                result => result?,
            }
            (saved.generation, saved.bytes) = (generation, bytes);
        }
        Ok(true)
    }

    /// Never waits for disk space, because deletions free memory without a flush.
    fn flush_deletions(&self, _bytes: u64) -> Result<bool, Error> {
        let is_worthwhile = self.saved.as_ref().is_none_or(|saved| {
            // If the lock is taken, a checkpoint is already being written.
            saved.try_lock().is_some_and(|saved| saved.bytes / CHECKPOINT_SHRINK_FACTOR > self.size_bytes())
        });
        if is_worthwhile {
            self.flush()?;
        }
        Ok(true)
    }

    fn checkpoint(&self, into: &Path, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let content = self.shared.lock().written.clone();
        fs::create_dir(into)
            .and_then(|()| checkpoint::write(&RealDisk, &into.join(checkpoint::FILE), &content))
            .map_err(|source| Error::new("write an image", source))?;
        Ok(content.get(key).cloned())
    }

    fn convert(&self, image: &Path) -> Result<(), Error> {
        let file = image.join(checkpoint::FILE);
        let Some(saved) = self.saved.as_ref().filter(|_| !file.exists()) else { return Ok(()) };
        let disk = saved.lock().directory()?.disk();
        let content = read_image(image)?;
        // Remove the image first, so that the checkpoint can use its disk space.
        fs::remove_dir_all(image)
            .and_then(|()| fs::create_dir(image))
            .and_then(|()| checkpoint::write(disk.as_ref(), &file, &content))
            .map_err(|source| Error::new("convert an image", source))
    }

    fn restore(&self, from: &Path) -> Result<(), Error> {
        let content = read_image(from)?;
        let remove = || fs::remove_dir_all(from).map_err(|source| Error::new("install an image", source));
        let Some(saved) = &self.saved else {
            remove()?;
            self.shared.lock().replace(content);
            return Ok(());
        };
        let mut saved = saved.lock();
        let is_adopted = saved.change(|directory| directory.adopt(&from.join(checkpoint::FILE)))?;
        remove()?;
        if !is_adopted {
            saved.change(|directory| directory.save(&content))?;
        }
        self.install(content, &mut saved);
        Ok(())
    }

    fn compaction_space_bytes(&self) -> u64 {
        if self.saved.is_some() { self.size_bytes() } else { 0 }
    }

    fn size_bytes(&self) -> u64 {
        self.shared.lock().written_bytes
    }

    fn close(&self) -> Result<(), Error> {
        if let Some(saved) = &self.saved {
            saved.lock().directory = None;
        }
        Ok(())
    }
}

impl std::fmt::Debug for MemoryEngine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MemoryEngine").field("size_bytes", &self.size_bytes()).finish_non_exhaustive()
    }
}

impl Reader for MemoryEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        Ok(self.shared.lock().written.get(key).cloned())
    }

    fn cursor<'a>(&'a self, lower: &[u8], upper: &[u8]) -> Box<dyn Cursor + 'a> {
        let content = self.shared.lock().written.clone();
        let bounds = (Bytes::copy_from_slice(lower), Bytes::copy_from_slice(upper));
        Box::new(MemoryCursor { content, bounds, entry: None })
    }
}

struct MemoryCursor {
    content: Content,
    bounds: (Bytes, Bytes),
    entry: Option<(Bytes, Bytes)>,
}

impl MemoryCursor {
    fn take(&mut self, found: Option<(Bytes, Bytes)>) {
        self.entry = found.filter(|(key, _)| *key < self.bounds.1);
    }
}

impl Cursor for MemoryCursor {
    fn seek(&mut self, key: &[u8]) -> Result<(), Error> {
        let from = key.max(self.bounds.0.as_ref());
        let found = self.content.range::<_, [u8]>((Bound::Included(from), Bound::Unbounded)).next();
        let found = found.map(|(key, value)| (key.clone(), value.clone()));
        self.take(found);
        Ok(())
    }

    fn next(&mut self) -> Result<(), Error> {
        let (at, _) = self.entry.as_ref().expect("the cursor is positioned on an entry");
        let after = (Bound::Excluded(at.as_ref()), Bound::Unbounded);
        let found = self.content.range::<_, [u8]>(after).next().map(|(k, v)| (k.clone(), v.clone()));
        self.take(found);
        Ok(())
    }

    /// Returns only the value prefix that every engine must provide, so that tests catch callers that rely on
    /// more.
    fn entry(&self) -> Option<(&[u8], &[u8])> {
        let (key, value) = self.entry.as_ref()?;
        let at_hand = if key.first() == Some(&VERSIONS) { FRONT_BYTES.min(value.len()) } else { value.len() };
        Some((key, &value[..at_hand]))
    }

    fn value_len(&self) -> usize {
        self.entry.as_ref().map_or(0, |(_, value)| value.len())
    }

    fn value_from(&self, start: usize) -> Result<Bytes, Error> {
        let (_, value) = self.entry.as_ref().expect("the cursor is positioned on an entry");
        Ok(value.slice(start..))
    }

    fn value_crc(&self) -> Result<u32, Error> {
        Ok(crc32c::crc32c(&self.value_from(0)?))
    }
}

fn entry_bytes(key: &[u8], value: &[u8]) -> u64 {
    (key.len() + value.len() + MEMORY_ENTRY_BYTES) as u64
}

/// Reads the checkpoint file in `directory`.
fn read_content(disk: &dyn Disk, directory: &Path) -> Result<Content, Error> {
    let mut content = Content::new();
    checkpoint::read(disk, &directory.join(checkpoint::FILE), &mut |key, value| {
        content.insert(key, value);
        Ok(())
    })?;
    Ok(content)
}

/// Reads a checkpoint that either engine has written.
fn read_image(directory: &Path) -> Result<Content, Error> {
    if directory.join(checkpoint::FILE).exists() {
        return read_content(&RealDisk, directory);
    }
    let reader = super::open_checkpoint(directory)?.reader();
    let (mut cursor, mut content) = (reader.scan_cursor(b"", &KEYS_END), Content::new());
    cursor.seek(b"")?;
    while let Some((key, _)) = cursor.entry() {
        content.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(&cursor.value()?));
        cursor.next()?;
    }
    Ok(content)
}

#[cfg(test)]
mod tests;
