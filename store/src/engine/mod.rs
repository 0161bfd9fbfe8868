//! The storage engine interface: an ordered map of byte strings.
//!
//! | implementation | for |
//! |---|---|
//! | `rocks` | members: memory is bounded whatever the size of the data |
//! | [`memory`] | members without RocksDB, in-memory members, tests and simulation: all data is in memory |
//! | [`sometimes_blocks`] | tests and simulation: wraps another engine and injects would-block errors |
//!
//! An engine has no write-ahead log, because the Raft log serves as one. After a crash it contains a prefix
//! of the written batches, including at least those before the last [`Engine::flush`]. The Raft position
//! stored in the batches determines where log replay starts.
//!
//! # Invariants
//!
//! - An I/O error stops the member and is not retried, because the disk state after a failed flush is unknown
//!   (invariant S7). The only exception is a [would-block](Error::is_would_block) error.
//!
//! This module deals with bytes. It must not depend on store keys, revisions or leases.

pub mod memory;
#[cfg(feature = "rocksdb")]
pub mod rocks;
mod selection;
pub mod sometimes_blocks;
#[cfg(test)]
#[cfg(feature = "rocksdb")]
mod suite;

use std::borrow::Cow;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

pub(crate) use selection::open_checkpoint;
pub use selection::{StorageEngine, open};

/// The file that names the database in use in an engine's directory.
const CURRENT: &str = "current";

/// The prefix of the names of RocksDB's databases in its directory.
const DATABASE_PREFIX: &str = "db-";

/// An upper bound for all keys.
pub const KEYS_END: [u8; 1] = [0xff];

/// Terminates the group prefix of a key. Keys that are equal up to the first terminator form a group. An
/// engine may use prefix filters to check quickly whether a group exists.
pub const GROUP_END: [u8; 2] = [0x00, 0x01];

/// The first byte of the engine keys that hold MVCC versions. Such a key is written once and ends with a
/// descending sequence number of [`SEQUENCE_BYTES`]. An engine may therefore store large values separately in
/// write order, in which case [`Cursor::entry`] returns only a prefix of the value.
pub const VERSIONS: u8 = b'k';

/// Length of the version key suffix that encodes the write order.
pub const SEQUENCE_BYTES: usize = 8;

/// The number of leading bytes of an MVCC version's value that a cursor provides even if the rest is stored
/// separately.
pub const FRONT_BYTES: usize = 32;

/// Whether a call may wait for the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Blocking {
    /// A call that would wait has no effect and fails instead. See [`Error::is_would_block`].
    Never,
    /// The call may block on disk I/O.
    Allowed,
}

/// A storage engine error.
#[derive(Debug, thiserror::Error)]
#[error("the storage engine failed to {action}")]
pub struct Error {
    /// The operation that failed.
    pub action: &'static str,
    /// The cause.
    #[source]
    pub source: Box<dyn std::error::Error + Send + Sync>,
}

impl Error {
    /// Creates an error from the failed operation and its cause.
    pub fn new(action: &'static str, source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        Self { action, source: source.into() }
    }

    /// Creates the error for a [non-blocking](Blocking::Never) call that would have to wait for the disk.
    pub fn would_block() -> Self {
        Self::new("complete a call without blocking", WouldBlock)
    }

    /// Whether the call would have blocked. It had no effect and can be retried on a blocking thread.
    pub fn is_would_block(&self) -> bool {
        self.source.is::<WouldBlock>()
    }

    /// Whether the operation was skipped because the disk is nearly full.
    pub fn is_full(&self) -> bool {
        let cause = self.source.downcast_ref::<std::io::Error>();
        cause.is_some_and(|cause| matches!(cause.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded))
    }

    /// Whether the error indicates corrupt data rather than an I/O failure.
    pub fn is_corruption(&self) -> bool {
        #[cfg(feature = "rocksdb")]
        if rocks::is_corruption(self.source.as_ref()) {
            return true;
        }
        self.source.is::<memory::checkpoint::Damaged>()
    }
}

#[derive(Debug, thiserror::Error)]
#[error("the operation would block")]
struct WouldBlock;

/// An atomic batch of writes. The last write to a key wins.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    writes: Vec<(Bytes, Write)>,
}

/// An operation on a key.
#[derive(Clone, Debug)]
pub enum Write {
    /// Sets the value.
    Put(Bytes),
    /// Deletes the key. Carries an upper bound on the size of its value in bytes.
    Delete(usize),
}

impl Batch {
    /// Writes a key.
    pub fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.writes.push((key.into(), Write::Put(value.into())));
    }

    /// Deletes a key; it need not exist.
    pub fn delete(&mut self, key: impl Into<Bytes>) {
        self.delete_small(key, usize::MAX);
    }

    /// Deletes a key whose value has at most `value_bytes_max` bytes. Cheaper if the value is too small to be
    /// stored separately.
    pub fn delete_small(&mut self, key: impl Into<Bytes>, value_bytes_max: usize) {
        self.writes.push((key.into(), Write::Delete(value_bytes_max)));
    }

    /// The writes in order.
    pub fn writes(&self) -> &[(Bytes, Write)] {
        &self.writes
    }

    /// Whether there is nothing to write.
    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }
}

/// An ordered map of byte strings.
pub trait Engine: Send + Sync + 'static {
    /// Returns a reader of the current database. It keeps reading the old content after a
    /// [`restore`](Engine::restore).
    fn reader_at(&self, blocking: Blocking) -> Arc<dyn Reader>;

    /// Returns a reader that may block.
    fn reader(&self) -> Arc<dyn Reader> {
        self.reader_at(Blocking::Allowed)
    }

    /// Applies a batch atomically. Readers see it when this returns.
    fn write_at(&self, blocking: Blocking, batch: &Batch) -> Result<(), Error>;

    /// Applies a batch atomically, blocking if necessary.
    fn write(&self, batch: &Batch) -> Result<(), Error> {
        self.write_at(Blocking::Allowed, batch)
    }

    /// Makes all writes durable. Returns `false`, with no effect, if there is not enough disk space.
    fn flush(&self) -> Result<bool, Error>;

    /// Tells the engine how many bytes were garbage-collected, so that it can flush to reclaim their disk
    /// space. Returns `false` if further deletions must wait for disk space.
    fn flush_deletions(&self, _bytes: u64) -> Result<bool, Error> {
        self.flush()
    }

    /// Writes a consistent, durable checkpoint to `into`, which must not exist and must be on the same file
    /// system. Returns the value of `key` in the checkpoint, so that the caller can identify its content.
    fn checkpoint(&self, into: &Path, key: &[u8]) -> Result<Option<Bytes>, Error>;

    /// Rewrites the other engine's checkpoint in `image` in this engine's format, so that
    /// [`restore`](Self::restore) only has to rename it. An error leaves the engine intact, but not the image.
    fn convert(&self, _image: &Path) -> Result<(), Error> {
        Ok(())
    }

    /// Replaces the content with the checkpoint in `from`, which is consumed and may come from either engine.
    /// Atomic with respect to crashes.
    fn restore(&self, from: &Path) -> Result<(), Error>;

    /// Resumes compactions if they were postponed during log replay.
    fn resume_compactions(&self) -> Result<(), Error> {
        Ok(())
    }

    /// Returns the free disk space in bytes that the engine needs to reclaim deleted data. It writes new
    /// files before removing old ones.
    fn compaction_space_bytes(&self) -> u64 {
        0
    }

    /// Returns the approximate size of the data in bytes: on disk for RocksDB, otherwise in memory.
    fn size_bytes(&self) -> u64;

    /// Waits for existing readers and releases the engine's files, if it has any. Later calls may fail.
    /// Blocks.
    fn close(&self) -> Result<(), Error> {
        Ok(())
    }
}

/// A read handle for an engine. It is not a snapshot: each call sees all preceding writes.
pub trait Reader: Send + Sync {
    /// The value of one key.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error>;

    /// Returns an unpositioned cursor over `lower <= key < upper`. The cursor reads a snapshot taken at this
    /// call and does not see later writes.
    fn cursor<'a>(&'a self, lower: &[u8], upper: &[u8]) -> Box<dyn Cursor + 'a>;

    /// A cursor optimized for lookups of single groups (see [`GROUP_END`]) that often do not exist. After a
    /// seek it sees the rest of that key's group, but not necessarily later groups.
    fn group_cursor<'a>(&'a self, lower: &[u8], upper: &[u8]) -> Box<dyn Cursor + 'a> {
        self.cursor(lower, upper)
    }

    /// A cursor for long scans that does not evict other data from the cache.
    fn scan_cursor<'a>(&'a self, lower: &[u8], upper: &[u8]) -> Box<dyn Cursor + 'a> {
        self.cursor(lower, upper)
    }

    /// Checks about `bytes` bytes of separately stored values for corruption, since key-only scans never read
    /// them. Starts at the position returned by the previous call, initially empty. Returns `None` at the
    /// end.
    fn verify(&self, _place: &[u8], _bytes: usize) -> Result<Option<Bytes>, Error> {
        Ok(None)
    }
}

/// A seekable iterator over entries in key order.
pub trait Cursor {
    /// Moves to the first entry whose key is at or after `key`.
    fn seek(&mut self, key: &[u8]) -> Result<(), Error>;

    /// Advances to the next entry. The cursor must be positioned on an entry.
    fn next(&mut self) -> Result<(), Error>;

    /// Returns the current key and value, or `None` past the end. The value of a [version](VERSIONS) may be
    /// truncated to [`FRONT_BYTES`].
    fn entry(&self) -> Option<(&[u8], &[u8])>;

    /// Returns the full length of the current value. The cursor must be positioned on an entry.
    fn value_len(&self) -> usize;

    /// Returns the current value from offset `start`, which must be within the inline prefix. The cursor must
    /// be positioned on an entry.
    fn value_from(&self, start: usize) -> Result<Bytes, Error>;

    /// Returns the CRC-32C of the current value as written. An engine may return a stored CRC without reading
    /// the value. The cursor must be positioned on an entry.
    fn value_crc(&self) -> Result<u32, Error>;
}

impl dyn Cursor + '_ {
    /// Returns the complete current value. The cursor must be positioned on an entry.
    pub fn value(&self) -> Result<Cow<'_, [u8]>, Error> {
        match self.entry() {
            Some((_, front)) if front.len() == self.value_len() => Ok(Cow::Borrowed(front)),
            Some(_) | None => Ok(Cow::Owned(self.value_from(0)?.into())),
        }
    }
}
