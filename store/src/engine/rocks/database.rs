//! A single RocksDB database: writes, flushes and compaction control.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use raft::disk::{Disk as _, RealDisk};
use rocksdb::{
    Cache, ColumnFamily, ColumnFamilyDescriptor, DB, DEFAULT_COLUMN_FAMILY_NAME, FlushOptions, WriteBatch,
    WriteOptions,
};

use super::super::{Batch, Blocking, Error, Write as Change};
use super::blobs::{self, Stored};
use super::compaction::{self, Compactions};
use super::{error_of, options};
use crate::limits;

/// Maximum per-write overhead in a batch: a tag, a column family and two lengths.
const WRITE_OVERHEAD_BYTES: usize = 16;

pub(super) struct Database {
    pub(super) db: DB,
    // Must be declared, and thus dropped, after `db`, which needs its files while open.
    replaced: Replaced,
    pub(super) path: PathBuf,
    pub(super) compactions: Mutex<Compactions>,
}

/// Whether the database was replaced. If so, its files are deleted once its last reader is gone.
struct Replaced(AtomicBool, PathBuf);

impl Drop for Replaced {
    fn drop(&mut self) {
        if !self.0.load(Ordering::Acquire) {
            return;
        }
        if let Err(error) = fs::remove_dir_all(&self.1) {
            tracing::info!(path = %self.1.display(), %error, "failed to remove a replaced database; will retry at the next start");
        }
    }
}

impl Database {
    /// Opens a database, or creates one if the directory has no SST files. `postponed` defers compactions
    /// unless disk space is low.
    pub(super) fn open(path: &Path, postponed: bool) -> Result<Self, Error> {
        let failed = |source| Error::new("open its database", source);
        let cache = Cache::new_lru_cache(limits::ENGINE_CACHE_BYTES);
        let mut of_keys = options::of_keys(&cache).map_err(failed)?;
        let mut of_blobs = options::of_blobs(&cache).map_err(failed)?;
        let tables = tables_bytes(path).map_err(|source| Error::new("list its database files", source))?;
        // Create the database only if the directory has no SST files, because creating one would discard
        // them.
        of_keys.create_if_missing(tables.is_none());
        of_keys.create_missing_column_families(true);
        let tables = tables.unwrap_or(0);
        let mut compactions = compaction::load(path);
        let free = free_bytes(path.parent().unwrap_or(path))?;
        let has_space = compactions.update(free, tables, 0);
        if !has_space {
            tracing::info!("the disk has no space for compactions");
        }
        // Do not postpone compactions if disk space is low, because other work may be waiting for a
        // compaction to free space.
        compactions.postponed = postponed && free >= limits::ENGINE_COMPACTION_BYTES_MAX;
        compactions.off = compactions.postponed || !has_space;
        of_keys.set_disable_auto_compactions(compactions.off);
        of_blobs.set_disable_auto_compactions(compactions.off);
        let families = [
            ColumnFamilyDescriptor::new(DEFAULT_COLUMN_FAMILY_NAME, of_keys.clone()),
            ColumnFamilyDescriptor::new(blobs::FAMILY, of_blobs),
        ];
        let db = DB::open_cf_descriptors(&of_keys, path, families).map_err(failed)?;
        let replaced = Replaced(AtomicBool::new(false), path.to_owned());
        Ok(Self { db, replaced, path: path.to_owned(), compactions: Mutex::new(compactions) })
    }

    /// Marks the database as replaced, so that its files are deleted on drop.
    pub(super) fn set_replaced(&self) {
        self.replaced.0.store(true, Ordering::Release);
    }

    pub(super) fn write(&self, batch: &Batch, blocking: Blocking) -> Result<(), Error> {
        // Allocate the write batch at its final size. Growing it by doubling is costly, because the allocator
        // does not cache blocks as large as a full batch.
        let bytes = |(key, change): &(Bytes, Change)| match change {
            Change::Put(value) if value.len() < limits::ENGINE_BLOB_BYTES_MIN => {
                WRITE_OVERHEAD_BYTES + key.len() + value.len()
            }
            Change::Put(value) => {
                2 * (WRITE_OVERHEAD_BYTES + key.len()) + blobs::REFERENCE_BYTES + value.len()
            }
            Change::Delete(_) => 2 * (WRITE_OVERHEAD_BYTES + key.len()),
        };
        let mut writes = WriteBatch::with_capacity_bytes(batch.writes().iter().map(bytes).sum());
        let blob_family = self.blob_family();
        for (key, change) in batch.writes() {
            match change {
                Change::Put(value) => match Stored::of(key, value) {
                    Stored::Whole(value) => writes.put(key, value),
                    Stored::Split { reference, blob } => {
                        writes.put(key, reference);
                        if !blob.is_empty() {
                            writes.put_cf(blob_family, blobs::blob_key(key), blob);
                        }
                    }
                },
                Change::Delete(bytes_max) => {
                    writes.delete(key);
                    if blobs::may_have_blob(key, *bytes_max) {
                        writes.delete_cf(blob_family, blobs::blob_key(key));
                    }
                }
            }
        }
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        // RocksDB stalls writes when flushes fall behind. Make a non-blocking write fail instead.
        options.set_no_slowdown(blocking == Blocking::Never);
        self.db.write_opt(writes, &options).map_err(|source| error_of("write", source))
    }

    /// Flushes the memtables of both column families to SST files.
    pub(super) fn flush(&self) -> Result<(), Error> {
        let mut options = FlushOptions::default();
        options.set_wait(true);
        self.db.flush_cfs_opt(&self.families(), &options).map_err(|source| Error::new("flush", source))
    }

    /// The column family of [blobs].
    pub(super) fn blob_family(&self) -> &ColumnFamily {
        self.family(blobs::FAMILY)
    }

    fn family(&self, name: &str) -> &ColumnFamily {
        self.db.cf_handle(name).expect("a database is opened with both families")
    }

    fn families(&self) -> [&ColumnFamily; 2] {
        [self.family(DEFAULT_COLUMN_FAMILY_NAME), self.blob_family()]
    }

    /// Sums a RocksDB size property over both column families.
    pub(super) fn bytes(&self, property: &str) -> u64 {
        let number = |family| self.db.property_int_value_cf(family, property).ok().flatten().unwrap_or(0);
        self.families().into_iter().map(number).sum()
    }

    /// Returns the size of the live SST files in bytes.
    pub(super) fn tables_bytes(&self) -> u64 {
        self.bytes("rocksdb.live-sst-files-size")
    }

    /// Whether there is enough disk space for compactions. `free` is the available space, and `deleted` is
    /// the estimated on-disk size of the entries deleted since the last call, both in bytes.
    pub(super) fn has_space_for_compactions(&self, free: u64, deleted: u64) -> bool {
        let tables = self.tables_bytes();
        let mut compactions = self.compactions.lock();
        let before = (compactions.deleted, compactions.tables);
        let has_space = compactions.update(free, tables, deleted);
        // Also save the total SST file size, because a later decrease shows how much space compactions have
        // reclaimed.
        let counts = before.0 > 0 || compactions.deleted > 0;
        if counts
            && (compactions.deleted, compactions.tables) != before
            && let Err(error) = compaction::save(&self.path, &compactions)
        {
            tracing::debug!(%error, "failed to save the size of deleted data");
        }
        has_space
    }

    /// Estimates the on-disk size of `bytes` of keys and values from the tables' current compression ratio.
    /// Conservatively returns 0 if the ratio is unknown.
    pub(super) fn compressed_bytes(&self, bytes: u64) -> u64 {
        if bytes == 0 {
            // Usually nothing was deleted, so avoid reading the properties of all SST files.
            return 0;
        }
        let sizes = self.families().map(|family| self.sizes(family).unwrap_or_default());
        let (raw, blocks) = (sizes[0].0 + sizes[1].0, sizes[0].1 + sizes[1].1);
        let compressed = u128::from(bytes) * blocks / raw.max(1);
        u64::try_from(compressed).map_or(bytes, |compressed| compressed.min(bytes))
    }

    /// Returns the raw key and value size and the data block size of a column family's tables.
    fn sizes(&self, family: &ColumnFamily) -> Option<(u128, u128)> {
        let properties =
            self.db.property_value_cf(family, "rocksdb.aggregated-table-properties").ok().flatten()?;
        let number = |name: &str| {
            let mut pairs = properties.split(';').filter_map(|pair| pair.trim().split_once('='));
            pairs.find(|(known, _)| *known == name).and_then(|(_, number)| number.parse::<u128>().ok())
        };
        Some((number("raw key size")? + number("raw value size")?, number("data block size")?))
    }

    /// Switches compactions on or off, unless they are postponed.
    pub(super) fn set_compacting(&self, on: bool) {
        let mut compactions = self.compactions.lock();
        if compactions.off != on || compactions.postponed {
            return;
        }
        match on {
            true => tracing::info!("the disk has space for compactions again"),
            false => tracing::info!("the disk has no space for compactions"),
        }
        self.switch_compactions(&mut compactions, on);
    }

    /// Resumes postponed compactions if there is enough space.
    pub(super) fn resume_compactions(&self, free: u64) {
        let has_space = self.has_space_for_compactions(free, 0);
        let mut compactions = self.compactions.lock();
        if std::mem::take(&mut compactions.postponed) && has_space {
            self.switch_compactions(&mut compactions, true);
        }
    }

    fn switch_compactions(&self, compactions: &mut Compactions, on: bool) {
        compactions.off = !on;
        // The options take effect even if RocksDB fails to save its options file, for example on a full disk.
        let disabled = [("disable_auto_compactions", if on { "false" } else { "true" })];
        for family in self.families() {
            if let Err(error) = self.db.set_options_cf(family, &disabled) {
                tracing::info!(%error, "the storage engine failed to persist its options");
            }
        }
    }

    /// Returns the `<n>` of the directory name `db-<n>`.
    pub(super) fn generation(&self) -> u64 {
        let name = self.path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        name.trim_start_matches("db-").parse().unwrap_or(0)
    }
}

/// Returns the size of the SST files in a directory, or `None` if there are none or the directory is missing.
fn tables_bytes(directory: &Path) -> io::Result<Option<u64>> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        other => other?,
    };
    let mut bytes = None;
    for entry in entries {
        let entry = entry?;
        if Path::new(&entry.file_name()).extension().is_some_and(|extension| extension == "sst") {
            *bytes.get_or_insert(0) += entry.metadata()?.len();
        }
    }
    Ok(bytes)
}

/// Returns the free space in bytes on the directory's file system.
pub(super) fn free_bytes(directory: &Path) -> Result<u64, Error> {
    RealDisk.free_bytes(directory).map_err(|error| Error::new("check free disk space", error))
}
