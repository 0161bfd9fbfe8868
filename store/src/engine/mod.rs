//! What the store needs from a storage engine: ordered keys and values of bytes, on some medium.
//!
//! | implementation | for |
//! |---|---|
//! | `rocks` | members: memory is bounded whatever the size of the data |
//! | [`memory`] | members in memory, tests and simulation: deterministic, and it can lose what was not flushed, as in a crash |
//! | [`sometimes_blocks`] | the same: wraps another engine, and often reports that a call would have to wait |
//!
//! An engine has no write-ahead log, because the Raft log is one. After a crash it has the effects of some first part
//! of the batches that were written, at least of those before the last [`Engine::flush`]. The Raft position, which is
//! stored in the batches, says where the log has to be applied again.
//!
//! # Invariants
//!
//! - S7, an I/O error stops the member and nothing is retried: a flush that failed says nothing about what is on the
//!   disk. The only exception is an error that says that a call [would block](Error::is_would_block).
//!
//! This module knows bytes. It must not know keys, revisions or leases.

pub mod memory;
#[cfg(feature = "rocksdb")]
pub mod rocks;
pub mod sometimes_blocks;
#[cfg(test)]
#[cfg(feature = "rocksdb")]
mod suite;

use std::borrow::Cow;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

/// Ends the part of a key that names its group. Keys that are equal up to the first of these belong to one group. An
/// engine may have filters that tell quickly whether a group exists.
pub const GROUP_END: [u8; 2] = [0x00, 0x01];

/// First byte of the keys of versions. Such a key is written once, and ends with [`SEQUENCE_BYTES`] that count down
/// from one write to the next. So an engine may store long values elsewhere, in the order in which they come. Then a
/// cursor has only the front of such a value: see [`Cursor::entry`].
pub const VERSIONS: u8 = b'k';

/// Bytes at the end of the key of a version that say in which order versions were written.
pub const SEQUENCE_BYTES: usize = 8;

/// Bytes of a version's value that a cursor always has, if the value has so many.
pub const FRONT_BYTES: usize = 32;

/// Whether a call may wait for the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Blocking {
    /// It may not. If it would have to, it does nothing and returns an error that says so: see
    /// [`Error::is_would_block`].
    Never,
    /// It may.
    Allowed,
}

/// Why an engine failed.
#[derive(Debug, thiserror::Error)]
#[error("the storage engine failed to {action}")]
pub struct Error {
    /// What was being done.
    pub action: &'static str,
    /// The cause.
    #[source]
    pub source: Box<dyn std::error::Error + Send + Sync>,
}

impl Error {
    /// An error with its cause.
    pub fn new(action: &'static str, source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        Self { action, source: source.into() }
    }

    /// The error of a call that would have to wait for the disk and [may not](Blocking::Never).
    pub fn would_block() -> Self {
        Self::new("do it without waiting", WouldBlock)
    }

    /// Whether this is the error of a call that would have to wait for the disk. It did nothing, and may be repeated
    /// where it can wait.
    pub fn is_would_block(&self) -> bool {
        self.source.is::<WouldBlock>()
    }

    /// Whether nothing was done because the disk is nearly full.
    pub fn is_full(&self) -> bool {
        let cause = self.source.downcast_ref::<std::io::Error>();
        cause.is_some_and(|cause| cause.kind() == std::io::ErrorKind::StorageFull)
    }

    /// Whether the disk returned other data than was written, as opposed to failing.
    pub fn is_corruption(&self) -> bool {
        #[cfg(feature = "rocksdb")]
        if rocks::is_corruption(self.source.as_ref()) {
            return true;
        }
        false
    }
}

/// What is said where a database on disk is asked for without the feature.
pub(crate) const NO_ROCKSDB: &str = "a data directory needs the cargo feature `rocksdb`";

/// Opens the database in a directory. With `for_replay` it postpones compactions until [`Engine::resume_compactions`].
#[cfg(feature = "rocksdb")]
pub(crate) fn open(directory: &Path, for_replay: bool) -> Result<Arc<dyn Engine>, Error> {
    let open = if for_replay { rocks::RocksEngine::open_for_replay } else { rocks::RocksEngine::open };
    Ok(Arc::new(open(directory)?))
}

#[cfg(not(feature = "rocksdb"))]
pub(crate) fn open(_directory: &Path, _for_replay: bool) -> Result<Arc<dyn Engine>, Error> {
    Err(Error::new("open its directory", NO_ROCKSDB))
}

#[derive(Debug, thiserror::Error)]
#[error("the disk would have to be waited for")]
struct WouldBlock;

/// Writes that become visible, and later durable, together. If a key is written several times, the last write counts.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    writes: Vec<(Bytes, Write)>,
}

/// What is done to a key.
#[derive(Clone, Debug)]
pub enum Write {
    /// It has this value.
    Put(Bytes),
    /// It is deleted. Its value has no more bytes than this.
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

    /// Deletes a key whose value has no more than so many bytes. This is cheaper if the value is too short to be stored
    /// elsewhere.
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

/// Ordered byte keys.
pub trait Engine: Send + Sync + 'static {
    /// A reader of the present content. It keeps reading that after a [`restore`](Engine::restore).
    fn reader_at(&self, blocking: Blocking) -> Arc<dyn Reader>;

    /// The same for a caller that can wait.
    fn reader(&self) -> Arc<dyn Reader> {
        self.reader_at(Blocking::Allowed)
    }

    /// Applies a batch atomically. Readers see it when this returns.
    fn write_at(&self, blocking: Blocking, batch: &Batch) -> Result<(), Error>;

    /// The same for a caller that can wait.
    fn write(&self, batch: &Batch) -> Result<(), Error> {
        self.write_at(Blocking::Allowed, batch)
    }

    /// Makes everything written durable. `false` when there is no space for that now; nothing was changed then.
    fn flush(&self) -> Result<bool, Error>;

    /// The same after garbage collection deleted so many bytes, whose disk space is to be freed soon.
    fn flush_deletions(&self, _bytes: u64) -> Result<bool, Error> {
        self.flush()
    }

    /// Writes a consistent and durable image into `into`, which must not exist and is on the same file system. Returns
    /// the value that `key` has in the image, by which the caller knows what is in it.
    fn checkpoint(&self, into: &Path, key: &[u8]) -> Result<Option<Bytes>, Error>;

    /// Replaces the content by the image in `from`, which is consumed. After a crash, either all of the old or all of
    /// the new content is there.
    fn restore(&self, from: &Path) -> Result<(), Error>;

    /// Begins compactions that were postponed while the log was replayed, if there are any.
    fn resume_compactions(&self) -> Result<(), Error> {
        Ok(())
    }

    /// Free bytes of disk that compactions need to free the space of what was deleted: new tables are written before
    /// old ones are removed.
    fn compaction_space_bytes(&self) -> u64 {
        0
    }

    /// Bytes of disk that the content takes, roughly.
    fn size_bytes(&self) -> u64;

    /// Waits for existing readers and releases the engine's files, if it has any. Later calls may fail. Blocks.
    fn close(&self) -> Result<(), Error> {
        Ok(())
    }
}

/// Reads an engine. It is not a snapshot: each call sees what was written before it.
pub trait Reader: Send + Sync {
    /// The value of one key.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error>;

    /// A cursor over `lower <= key < upper`, not yet positioned. It sees the content as of this call, whatever is
    /// written later.
    fn cursor<'a>(&'a self, lower: &[u8], upper: &[u8]) -> Box<dyn Cursor + 'a>;

    /// The same for reads of single groups (see [`GROUP_END`]), many of which do not exist. After a seek the cursor
    /// sees the rest of the group of that key; it may not see the groups behind it.
    fn group_cursor<'a>(&'a self, lower: &[u8], upper: &[u8]) -> Box<dyn Cursor + 'a> {
        self.cursor(lower, upper)
    }

    /// The same for a long scan: what it reads does not replace other content in the cache.
    fn scan_cursor<'a>(&'a self, lower: &[u8], upper: &[u8]) -> Box<dyn Cursor + 'a> {
        self.cursor(lower, upper)
    }

    /// Reads values that are stored elsewhere, about so many bytes of them, only to find out whether they are damaged:
    /// a scan that asks for no values does not touch them. Begins at the place that the last call returned, the first
    /// time at an empty one. Returns `None` at the end.
    fn verify(&self, _place: &[u8], _bytes: usize) -> Result<Option<Bytes>, Error> {
        Ok(None)
    }
}

/// A position in key order.
pub trait Cursor {
    /// Moves to the first entry whose key is at or after `key`.
    fn seek(&mut self, key: &[u8]) -> Result<(), Error>;

    /// Moves to the next entry. The cursor must stand on one.
    fn next(&mut self) -> Result<(), Error>;

    /// Key and value at the position; `None` past the end. Of the value of a [version](VERSIONS) it may be only the
    /// first [`FRONT_BYTES`].
    fn entry(&self) -> Option<(&[u8], &[u8])>;

    /// How many bytes the value at the position has. The cursor must stand on an entry.
    fn value_len(&self) -> usize;

    /// The value at the position, from a byte on that is within its front. The cursor must stand on an entry.
    fn value_from(&self, start: usize) -> Result<Bytes, Error>;

    /// CRC-32C of the value at the position, as it was written. An engine may have stored it with the value, which is
    /// then not read. The cursor must stand on an entry.
    fn value_crc(&self) -> Result<u32, Error>;
}

impl dyn Cursor + '_ {
    /// The whole value at the position. The cursor must stand on an entry.
    pub fn value(&self) -> Result<Cow<'_, [u8]>, Error> {
        match self.entry() {
            Some((_, front)) if front.len() == self.value_len() => Ok(Cow::Borrowed(front)),
            Some(_) | None => Ok(Cow::Owned(self.value_from(0)?.into())),
        }
    }
}
