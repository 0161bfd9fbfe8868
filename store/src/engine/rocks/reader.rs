//! RocksDB readers and cursors. Non-blocking ones read only data that is in memory.

use std::cell::RefCell;
use std::sync::Arc;

use bytes::Bytes;
use rocksdb::{DB, DBRawIterator, ReadOptions, ReadTier, SnapshotWithThreadMode};

use super::super::{Blocking, Cursor, Error, GROUP_END, Reader, VERSIONS};
use super::blobs::{self, InlineValue};
use super::{Database, error_of};
use crate::limits;

/// Reads a database.
pub(super) struct RocksReader {
    pub(super) database: Arc<Database>,
    pub(super) blocking: Blocking,
}

impl RocksReader {
    fn options(&self) -> ReadOptions {
        let mut options = ReadOptions::default();
        if self.blocking == Blocking::Never {
            options.set_read_tier(ReadTier::BlockCache);
        }
        options
    }

    /// Returns read options for scans. They enable RocksDB's total order seek, without which the prefix
    /// filters would hide keys whose prefix differs from the seek key's.
    fn scan_options(&self) -> ReadOptions {
        let mut options = self.options();
        options.set_total_order_seek(true);
        options
    }

    fn cursor_with_snapshot<'a>(
        &'a self,
        mut options: ReadOptions,
        lower: &[u8],
        upper: &[u8],
    ) -> RocksCursor<'a> {
        options.set_iterate_lower_bound(lower);
        options.set_iterate_upper_bound(upper);
        // Read keys and blobs from the same snapshot.
        let blobs = has_versions(lower, upper).then(|| Blobs::BySnapshot(self.snapshot()));
        if let Some(Blobs::BySnapshot(Snapshot { snapshot, .. })) = &blobs {
            options.set_snapshot(snapshot);
        }
        let iterator = self.database.db.raw_iterator_opt(options);
        RocksCursor { iterator, blobs, database: &self.database }
    }

    /// Creates a cursor for long scans, avoiding a RocksDB snapshot if possible. A snapshot makes compactions
    /// keep deleted data in their output files, and RocksDB takes a long time to compact those files again.
    fn cursor_without_snapshot<'a>(
        &'a self,
        options: &dyn Fn() -> ReadOptions,
        lower: &[u8],
        upper: &[u8],
    ) -> RocksCursor<'a> {
        let Database { db, .. } = &*self.database;
        for _ in 0..limits::ENGINE_CURSOR_ATTEMPTS_MAX {
            let before = db.latest_sequence_number();
            let mut bounded = options();
            bounded.set_iterate_lower_bound(lower);
            bounded.set_iterate_upper_bound(upper);
            let iterator = db.raw_iterator_opt(bounded);
            let blobs = db.raw_iterator_cf_opt(self.database.blob_family(), options());
            if db.latest_sequence_number() == before {
                // No write happened between creating the key iterator and the blob iterator, so both see the
                // same state.
                let blobs = Some(Blobs::ByIterator(RefCell::new(blobs)));
                return RocksCursor { iterator, blobs, database: &self.database };
            }
        }
        self.cursor_with_snapshot(options(), lower, upper)
    }

    fn snapshot(&self) -> Snapshot<'_> {
        let snapshot = self.database.db.snapshot();
        let mut options = self.options();
        options.set_snapshot(&snapshot);
        Snapshot { options, snapshot }
    }
}

fn has_versions(lower: &[u8], upper: &[u8]) -> bool {
    lower < &[VERSIONS + 1][..] && upper > &[VERSIONS][..]
}

/// A RocksDB snapshot with read options that refer to it.
struct Snapshot<'a> {
    options: ReadOptions,
    snapshot: SnapshotWithThreadMode<'a, DB>,
}

/// How a cursor reads blobs.
enum Blobs<'a> {
    /// Point lookups in the cursor's snapshot.
    BySnapshot(Snapshot<'a>),
    /// A second iterator that sees the same state as the cursor.
    ByIterator(RefCell<DBRawIterator<'a>>),
}

impl Reader for RocksReader {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        if key.first() == Some(&VERSIONS) {
            let mut cursor = self.cursor(key, &[key, &[0]].concat());
            cursor.seek(key)?;
            return cursor.entry().is_some().then(|| cursor.value_from(0)).transpose();
        }
        let found = self.database.db.get_pinned_opt(key, &self.options());
        let found = found.map_err(|source| error_of("read", source))?;
        Ok(found.map(|value| Bytes::copy_from_slice(&value)))
    }

    fn cursor<'a>(&'a self, lower: &[u8], upper: &[u8]) -> Box<dyn Cursor + 'a> {
        Box::new(self.cursor_with_snapshot(self.scan_options(), lower, upper))
    }

    fn group_cursor<'a>(&'a self, lower: &[u8], upper: &[u8]) -> Box<dyn Cursor + 'a> {
        let mut options = self.options();
        options.set_prefix_same_as_start(true);
        Box::new(self.cursor_with_snapshot(options, lower, upper))
    }

    fn scan_cursor<'a>(&'a self, lower: &[u8], upper: &[u8]) -> Box<dyn Cursor + 'a> {
        let options = || {
            let mut options = self.scan_options();
            options.fill_cache(false);
            options
        };
        match has_versions(lower, upper) {
            true => Box::new(self.cursor_without_snapshot(&options, lower, upper)),
            false => Box::new(self.cursor_with_snapshot(options(), lower, upper)),
        }
    }

    fn verify(&self, place: &[u8], bytes: usize) -> Result<Option<Bytes>, Error> {
        let mut options = self.options();
        options.fill_cache(false);
        // Use a new iterator for each call, because an open iterator keeps RocksDB from deleting the SST
        // files that it reads.
        let mut blobs = self.database.db.raw_iterator_cf_opt(self.database.blob_family(), options);
        blobs.seek(place);
        let mut read = 0;
        while let Some((key, blob)) = blobs.item() {
            if read >= bytes {
                return Ok(Some(Bytes::copy_from_slice(key)));
            }
            read += key.len() + blob.len();
            blobs.next();
        }
        blobs.status().map_err(|source| error_of("verify large values", source))?;
        Ok(None)
    }
}

struct RocksCursor<'a> {
    iterator: DBRawIterator<'a>,
    /// The blob reader, or `None` if the cursor's range covers no key versions. Declared after the iterator,
    /// which must be dropped before the snapshot.
    blobs: Option<Blobs<'a>>,
    database: &'a Database,
}

impl RocksCursor<'_> {
    fn check(&self) -> Result<(), Error> {
        if self.iterator.valid() {
            return Ok(());
        }
        self.iterator.status().map_err(|source| error_of("scan", source))
    }

    fn current_entry(&self) -> Option<(&[u8], InlineValue<'_>)> {
        self.iterator.item().map(|(key, stored)| (key, InlineValue::of(key, stored)))
    }

    /// Calls `see` with the blob of a version, if it exists.
    fn blob<T>(&self, version: &[u8], see: impl FnOnce(Option<&[u8]>) -> T) -> Result<T, rocksdb::Error> {
        let key = blobs::blob_key(version);
        match &self.blobs {
            None => Ok(see(None)),
            Some(Blobs::BySnapshot(Snapshot { options, .. })) => {
                let blob = self.database.db.get_pinned_cf_opt(self.database.blob_family(), key, options)?;
                Ok(see(blob.as_deref()))
            }
            Some(Blobs::ByIterator(iterator)) => {
                let mut iterator = iterator.borrow_mut();
                iterator.seek(&key);
                iterator.status()?;
                Ok(see(iterator.item().filter(|(found, _)| *found == key).map(|(_, blob)| blob)))
            }
        }
    }
}

impl Cursor for RocksCursor<'_> {
    fn seek(&mut self, key: &[u8]) -> Result<(), Error> {
        self.iterator.seek(key);
        self.check()
    }

    fn next(&mut self) -> Result<(), Error> {
        self.iterator.next();
        self.check()
    }

    fn entry(&self) -> Option<(&[u8], &[u8])> {
        self.current_entry().map(|(key, found)| (key, found.front))
    }

    fn value_len(&self) -> usize {
        self.current_entry().map_or(0, |(_, found)| found.front.len() + found.blob_len)
    }

    fn value_from(&self, start: usize) -> Result<Bytes, Error> {
        let (key, found) = self.current_entry().expect("the cursor is positioned on an entry");
        let joined = match found.blob_len {
            0 => Ok(found.join(start, &[])),
            _ => self.blob(key, |blob| found.join(start, blob.unwrap_or_default())),
        };
        let joined = joined.map_err(|source| error_of("read a large value", source))?;
        joined.map_err(|damaged| Error::new("read a large value", damaged))
    }

    fn value_crc(&self) -> Result<u32, Error> {
        let (_, found) = self.current_entry().expect("the cursor is positioned on an entry");
        match found.crc {
            Some(crc) => Ok(crc),
            None => Ok(crc32c::crc32c(&self.value_from(0)?)),
        }
    }
}

/// Returns the length of a key's group prefix, if it has one.
fn group_end(key: &[u8]) -> Option<usize> {
    let at = key.windows(GROUP_END.len()).position(|bytes| bytes == GROUP_END)?;
    Some(at + GROUP_END.len())
}

/// Returns a key's group prefix, or the whole key if it has no such prefix.
pub(super) fn group(key: &[u8]) -> &[u8] {
    &key[..group_end(key).unwrap_or(key.len())]
}

/// Whether a key has a group prefix.
pub(super) fn has_group(key: &[u8]) -> bool {
    group_end(key).is_some()
}
