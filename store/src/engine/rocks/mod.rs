//! The RocksDB storage engine.
//!
//! There is no write-ahead log. A batch is atomic in the memtables, and both column families (see `blobs`)
//! are flushed together and in order, so a crash leaves a prefix of the batches. RocksDB does not resume
//! after a background error (`max_bgerror_resume_count = 0`), because the disk state after a failed flush is
//! unknown (invariant S7).
//!
//! Memtables and tables have bloom filters on key groups. Most writes are to new or recently written keys,
//! for which the filters avoid searching every table. There are no whole-key filters, because the metadata
//! records and leases that are looked up by whole key almost always exist.
//!
//! | in the directory | |
//! |---|---|
//! | `current` | name of the database in use, replaced by rename |
//! | `db-<n>` | a database; any but the one in use is left over from an interrupted restore, and deleted at start |
//! | `db-<n>/removed` | the size of deleted entries and the total table size; see `compaction` |

mod blobs;
mod closed;
mod compaction;
mod database;
mod options;
mod reader;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use parking_lot::Mutex;
use raft::disk::RealDisk;
use rocksdb::{DB, Options, checkpoint::Checkpoint};

use super::memory::checkpoint as memory_checkpoint;
use super::{Batch, Blocking, CURRENT, DATABASE_PREFIX, Engine, Error, Reader};
use crate::limits;
use closed::Closed;
use database::{Database, free_bytes};
use reader::RocksReader;

/// An [`Engine`] on RocksDB.
pub struct RocksEngine {
    directory: PathBuf,
    /// `None` after [`Engine::close`].
    database: ArcSwapOption<Database>,
    /// Held while the database is replaced or closed.
    restoring: Mutex<()>,
}

impl RocksEngine {
    /// Opens the directory, creating it when missing.
    pub fn open(directory: &Path) -> Result<Self, Error> {
        Self::open_with(directory, false)
    }

    /// Opens the directory for fast log replay. Unless disk space is low, compactions are postponed until
    /// [`Engine::resume_compactions`].
    pub fn open_for_replay(directory: &Path) -> Result<Self, Error> {
        Self::open_with(directory, true)
    }

    fn open_with(directory: &Path, postponed: bool) -> Result<Self, Error> {
        let failed = |source| Error::new("open its directory", source);
        fs::create_dir_all(directory).map_err(failed)?;
        let name = match fs::read_to_string(directory.join(CURRENT)) {
            Ok(name) => name.trim().to_owned(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let name = "db-0".to_owned();
                set_current(directory, &name).map_err(failed)?;
                name
            }
            Err(error) => return Err(failed(error)),
        };
        remove_leftovers(directory, &name).map_err(failed)?;
        Ok(Self::new(directory, Database::open(&directory.join(name), postponed)?))
    }

    /// Opens a [checkpoint](Engine::checkpoint) in place.
    pub(super) fn open_checkpoint(path: &Path) -> Result<Self, Error> {
        Ok(Self::new(path, Database::open(path, false)?))
    }

    fn new(directory: &Path, database: Database) -> Self {
        Self {
            directory: directory.to_owned(),
            database: ArcSwapOption::new(Some(Arc::new(database))),
            restoring: Mutex::new(()),
        }
    }

    fn database(&self) -> Result<Arc<Database>, Error> {
        self.database.load_full().ok_or_else(closed::error)
    }
}

impl Engine for RocksEngine {
    fn reader_at(&self, blocking: Blocking) -> Arc<dyn Reader> {
        match self.database() {
            Ok(database) => Arc::new(RocksReader { database, blocking }),
            Err(_closed) => Arc::new(Closed),
        }
    }

    fn write_at(&self, blocking: Blocking, batch: &Batch) -> Result<(), Error> {
        self.database()?.write(batch, blocking)
    }

    fn flush(&self) -> Result<bool, Error> {
        self.flush_deletions(0)
    }

    fn flush_deletions(&self, bytes: u64) -> Result<bool, Error> {
        // Check the free space first, because a partially failed flush cannot be retried.
        let free = free_bytes(&self.directory)?;
        let database = self.database()?;
        let fits = free >= limits::ENGINE_FLUSH_FREE_BYTES_MIN;
        let deleted = if fits { database.compressed_bytes(bytes) } else { 0 };
        let compacts = database.has_space_for_compactions(free, deleted);
        // RocksDB may start a compaction right after a flush. If compactions must be disabled, do so before
        // the flush. If they are to be enabled, wait until the flush has written the deletions to an SST
        // file.
        if !compacts {
            database.set_compacting(false);
        }
        if fits {
            database.flush()?;
        }
        if compacts {
            database.set_compacting(true);
        }
        Ok(fits)
    }

    fn checkpoint(&self, into: &Path, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let failed = |source| Error::new("write an image", source);
        // Check the free space first, because a checkpoint triggers a flush and a partially failed flush
        // cannot be retried.
        if free_bytes(&self.directory)? < limits::ENGINE_FLUSH_FREE_BYTES_MIN {
            return Err(Error::new("write an image", io::Error::from(io::ErrorKind::StorageFull)));
        }
        let database = self.database()?;
        let checkpoint = Checkpoint::new(&database.db).map_err(failed)?;
        checkpoint.create_checkpoint(into).map_err(failed)?;
        // Read the value from the checkpoint, because the live database may have changed since.
        let image = DB::open_for_read_only(&Options::default(), into, false).map_err(failed)?;
        image.get(key).map(|value| value.map(Bytes::from)).map_err(failed)
    }

    fn convert(&self, image: &Path) -> Result<(), Error> {
        let checkpoint = image.join(memory_checkpoint::FILE);
        if !checkpoint.exists() {
            return Ok(());
        }
        let failed = |source| Error::new("convert an image", source);
        // RocksDB does not report a full disk in a recognizable way, so require room for a copy and a flush.
        let needed = fs::metadata(&checkpoint).map_err(failed)?.len() + limits::ENGINE_FLUSH_FREE_BYTES_MIN;
        let check_space = || match free_bytes(image)? < needed {
            true => Err(failed(io::ErrorKind::StorageFull.into())),
            false => Ok(()),
        };
        check_space()?;
        import(&checkpoint, image).map(drop).or_else(|error| check_space().and(Err(error)))?;
        // If the file came back after a crash, it would only waste space.
        fs::remove_file(&checkpoint).map_err(failed)
    }

    fn restore(&self, from: &Path) -> Result<(), Error> {
        let _one_at_a_time = self.restoring.lock();
        let failed = |source| Error::new("install an image", source);
        let old = self.database()?;
        let generation = old.generation() + 1;
        let name = format!("db-{generation}");
        let path = self.directory.join(&name);
        self.convert(from)?;
        fs::rename(from, &path).map_err(failed)?;
        let database = Database::open(&path, false)?;
        set_current(&self.directory, &name).map_err(failed)?;
        self.database.store(Some(Arc::new(database)));
        old.set_replaced();
        Ok(())
    }

    fn resume_compactions(&self) -> Result<(), Error> {
        let free = free_bytes(&self.directory)?;
        self.database()?.resume_compactions(free);
        Ok(())
    }

    fn compaction_space_bytes(&self) -> u64 {
        let Ok(database) = self.database() else { return 0 };
        let tables = database.tables_bytes();
        database.compactions.lock().free_bytes_needed(tables)
    }

    fn size_bytes(&self) -> u64 {
        let Ok(database) = self.database() else { return 0 };
        database.bytes("rocksdb.total-sst-files-size") + database.bytes("rocksdb.cur-size-all-mem-tables")
    }

    fn close(&self) -> Result<(), Error> {
        let _no_restore = self.restoring.lock();
        let Some(database) = self.database.swap(None) else { return Ok(()) };
        let deadline = Instant::now() + limits::ENGINE_CLOSE_TIMEOUT;
        // Wait for all other references to the database to be dropped, because RocksDB holds its file lock
        // until the last one is gone.
        while Arc::strong_count(&database) > 1 {
            if Instant::now() >= deadline {
                return Err(Error::new("close its database", "a read is still in progress"));
            }
            std::thread::sleep(limits::ENGINE_CLOSE_POLL_INTERVAL);
        }
        Ok(())
    }
}

/// Creates a durable database at `path` from a checkpoint file of the memory engine.
fn import(checkpoint: &Path, path: &Path) -> Result<Database, Error> {
    let database = Database::open(path, false)?;
    memory_checkpoint::read(&RealDisk, checkpoint, &mut |key, value| {
        let mut batch = Batch::default();
        batch.put(key, value);
        database.write(&batch, Blocking::Allowed)
    })?;
    database.flush()?;
    Ok(database)
}

/// Whether RocksDB reports a wrong checksum, or the blob of a value is missing or damaged.
pub(super) fn is_corruption(source: &(dyn std::error::Error + 'static)) -> bool {
    let error = source.downcast_ref::<rocksdb::Error>();
    error.is_some_and(|error| error.kind() == rocksdb::ErrorKind::Corruption) || source.is::<blobs::Damaged>()
}

/// Converts a read or write error. RocksDB reports a call that would block as `Incomplete`.
fn error_of(action: &'static str, source: rocksdb::Error) -> Error {
    match source.kind() {
        rocksdb::ErrorKind::Incomplete => Error::would_block(),
        _ => Error::new(action, source),
    }
}

fn set_current(directory: &Path, name: &str) -> io::Result<()> {
    durable_file::write(&directory.join(CURRENT), name)
}

fn remove_leftovers(directory: &Path, current: &str) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if name.starts_with(DATABASE_PREFIX) && name != current {
            fs::remove_dir_all(entry.path())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use rocksdb::WaitForCompactOptions;

    use super::super::FRONT_BYTES;
    use super::*;

    /// Retention settings and full disks change what is stored and when it is flushed, but not this bound.
    #[test]
    fn memory_is_bounded_without_flushes_or_deletions() {
        let directory = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(directory.path()).unwrap();
        // A memtable may exceed its size by one write and one arena block.
        let bytes_max =
            limits::ENGINE_MEMTABLES_MAX as usize * (limits::ENGINE_BLOB_MEMTABLE_BYTES + (4 << 20));
        for sequence in 0..160_u64 {
            let mut batch = Batch::default();
            let key = [&[super::super::VERSIONS][..], &super::super::GROUP_END, &(!sequence).to_be_bytes()];
            batch.put(key.concat(), vec![7; 1 << 20]);
            engine.write(&batch).unwrap();
            let bytes = engine.database().unwrap().bytes("rocksdb.cur-size-all-mem-tables");
            assert!(bytes < bytes_max as u64, "{bytes} after {sequence} MiB");
        }
    }

    #[test]
    fn the_deletion_count_survives_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let deleted = |engine: &RocksEngine| engine.database().unwrap().compactions.lock().deleted;
        let engine = RocksEngine::open(directory.path()).unwrap();
        let mut batch = Batch::default();
        batch.put(Bytes::from_static(b"key"), Bytes::from(vec![7; 4096]));
        engine.write(&batch).unwrap();
        assert!(engine.flush().unwrap());
        assert!(engine.flush_deletions(500).unwrap());
        let remembered = deleted(&engine);
        assert!((1..500).contains(&remembered), "{remembered} of 500 bytes of what compresses well");
        drop(engine);
        let engine = RocksEngine::open(directory.path()).unwrap();
        assert_eq!(deleted(&engine), remembered);
        let database = engine.database().unwrap().path.clone();
        drop(engine);
        let engine = RocksEngine::open(directory.path()).unwrap();
        batch.put(Bytes::from_static(b"more"), Bytes::from(vec![9; 4096]));
        engine.write(&batch).unwrap();
        assert!(engine.flush().unwrap());
        assert!(engine.flush().unwrap());
        let (known, now) =
            (compaction::load(&database), engine.database().unwrap().bytes("rocksdb.live-sst-files-size"));
        assert_eq!(known.tables, now, "tables that have come since are known, too");
        drop(engine);
        let freed = compaction::Compactions {
            tables: 1 << 20,
            deleted: 1 << 19,
            ..compaction::Compactions::default()
        };
        compaction::save(&database, &freed).unwrap();
        assert_eq!(
            deleted(&RocksEngine::open(directory.path()).unwrap()),
            0,
            "a compaction came before the end"
        );
        for nonsense in ["nonsense", "", "7", "7 x"] {
            fs::write(database.join(compaction::FILE), nonsense).unwrap();
            assert_eq!(deleted(&RocksEngine::open(directory.path()).unwrap()), 0, "{nonsense}");
        }
    }

    #[test]
    fn a_blob_is_written_and_deleted_with_its_key() {
        let directory = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(directory.path()).unwrap();
        let database = engine.database().unwrap();
        let blob_lengths = || {
            let mut blobs = database.db.raw_iterator_cf(database.blob_family());
            blobs.seek_to_first();
            std::iter::from_fn(|| {
                let found = blobs.valid().then(|| blobs.value().unwrap().len());
                blobs.next();
                found
            })
            .collect::<Vec<usize>>()
        };
        let key = |sequence: u64| Bytes::from([&b"kname\0\x01"[..], &(!sequence).to_be_bytes()].concat());
        let lengths = [limits::ENGINE_BLOB_BYTES_MIN - 1, limits::ENGINE_BLOB_BYTES_MIN, 5000];
        let mut batch = Batch::default();
        for (length, sequence) in lengths.into_iter().zip(1..) {
            batch.put(key(sequence), vec![7; length]);
        }
        engine.write(&batch).unwrap();
        assert_eq!(blob_lengths(), [lengths[1] - FRONT_BYTES, lengths[2] - FRONT_BYTES]);
        assert!(engine.flush().unwrap());
        let mut removals = Batch::default();
        removals.delete(key(1));
        removals.delete_small(key(2), lengths[1]);
        engine.write(&removals).unwrap();
        assert_eq!(blob_lengths(), [lengths[2] - FRONT_BYTES]);
        database.db.delete_cf(database.blob_family(), blobs::blob_key(&key(3))).unwrap();
        let damaged = engine.reader().get(&key(3)).unwrap_err();
        assert!(damaged.is_corruption(), "{damaged}");
    }

    #[test]
    fn damaged_blobs_are_found_by_verification() {
        let directory = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(directory.path()).unwrap();
        let mut state = 1_u32;
        for sequence in 1..100_u64 {
            let value = std::iter::repeat_with(|| {
                state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
                (state >> 24) as u8
            });
            let mut batch = Batch::default();
            batch.put(
                [&b"kname\0\x01"[..], &(!sequence).to_be_bytes()].concat(),
                value.take(5000).collect::<Bytes>(),
            );
            engine.write(&batch).unwrap();
        }
        assert!(engine.flush().unwrap());
        let verify = |engine: &RocksEngine| {
            let (reader, mut place, mut steps) = (engine.reader(), Bytes::new(), 0);
            while let Some(next) = reader.verify(&place, 10_000)? {
                (place, steps) = (next, steps + 1);
            }
            Ok::<_, Error>(steps)
        };
        assert!((30..60).contains(&verify(&engine).unwrap()), "some two values in a step");
        drop(engine);

        let tables = fs::read_dir(directory.path().join("db-0")).unwrap().map(|file| file.unwrap().path());
        let longest = tables.max_by_key(|path| path.metadata().unwrap().len()).unwrap();
        let mut bytes = fs::read(&longest).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        fs::write(&longest, bytes).unwrap();
        let engine = RocksEngine::open(directory.path()).unwrap();
        let damaged = verify(&engine).unwrap_err();
        assert!(damaged.is_corruption(), "{damaged}");
    }

    #[test]
    fn there_are_no_compactions_while_the_log_is_replayed() {
        let directory = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open_for_replay(directory.path()).unwrap();
        assert!(engine.database().unwrap().compactions.lock().postponed, "this needs 1 GiB of free space");
        let tables = || {
            let number = engine.database().unwrap().db.property_value("rocksdb.num-files-at-level0");
            number.unwrap().unwrap().parse::<i32>().unwrap()
        };
        let due = limits::ENGINE_L0_TABLES_BEFORE_COMPACTION + 1;
        for number in 0..due {
            let mut batch = Batch::default();
            batch.put(Bytes::from_static(b"key"), number.to_string());
            engine.write(&batch).unwrap();
            assert!(engine.flush().unwrap());
        }
        let compacted =
            || engine.database().unwrap().db.wait_for_compact(&WaitForCompactOptions::default()).unwrap();
        compacted();
        assert_eq!(tables(), due);
        engine.resume_compactions().unwrap();
        compacted();
        assert!(tables() < due, "{} tables are not compacted", tables());
    }

    #[test]
    fn blobs_that_wait_for_a_long_compaction_do_not_throttle_writes() {
        let directory = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(directory.path()).unwrap();
        let database = engine.database().unwrap();
        let (db, family) = (&database.db, database.blob_family());
        db.set_options_cf(family, &[("level0_file_num_compaction_trigger", "1000")]).unwrap();
        let throttled_at = (1..=limits::ENGINE_BLOB_L0_TABLES_BEFORE_SLOWDOWN).find(|number| {
            db.put_cf(family, number.to_be_bytes(), b"blob").unwrap();
            database.flush().unwrap();
            db.property_int_value("rocksdb.actual-delayed-write-rate").unwrap() != Some(0)
        });
        assert_eq!(throttled_at, Some(limits::ENGINE_BLOB_L0_TABLES_BEFORE_SLOWDOWN));
    }

    #[test]
    fn deleting_two_blobs_does_not_rewrite_those_in_between() {
        let directory = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(directory.path()).unwrap();
        let database = engine.database().unwrap();
        let (db, family) = (&database.db, database.blob_family());
        db.set_options_cf(family, &[("compression", "kNoCompression")]).unwrap();
        let settled_tables = || {
            database.flush().unwrap();
            db.wait_for_compact(&WaitForCompactOptions::default()).unwrap();
            Vec::from_iter(db.live_files().unwrap().into_iter().map(|table| table.name))
        };
        let mut before = Vec::new();
        for table in 0..32_u8 {
            (0..=255).for_each(|blob| db.put_cf(family, [table, blob], [7; 16 << 10]).unwrap());
            before = settled_tables();
        }
        db.delete_cf(family, [0, 0]).unwrap();
        db.delete_cf(family, [24, 0]).unwrap();
        let after = settled_tables();
        let rewritten = before.iter().filter(|table| !after.contains(table)).count();
        assert_eq!(rewritten, 2, "of {} tables", before.len());
    }

    #[test]
    fn non_blocking_calls_fail_instead_of_waiting_for_the_disk() {
        let directory = tempfile::tempdir().unwrap();
        let one = |key: &'static [u8]| {
            let mut batch = Batch::default();
            batch.put(Bytes::from_static(key), Bytes::from_static(b"value"));
            batch
        };
        let engine = RocksEngine::open(directory.path()).unwrap();
        engine.write_at(Blocking::Never, &one(b"k\0\x01a")).unwrap();
        assert!(engine.reader_at(Blocking::Never).get(b"k\0\x01a").unwrap().is_some(), "it is in a memtable");
        assert!(engine.flush().unwrap());
        drop(engine);

        let engine = RocksEngine::open(directory.path()).unwrap();
        let (reader, non_blocking) = (engine.reader(), engine.reader_at(Blocking::Never));
        let seek = |reader: &dyn Reader| {
            let mut cursor = reader.group_cursor(b"k", b"l");
            cursor.seek(b"k\0\x01").map(|()| cursor.entry().is_some())
        };
        assert!(non_blocking.get(b"k\0\x01a").unwrap_err().is_would_block());
        assert!(seek(non_blocking.as_ref()).unwrap_err().is_would_block());
        assert!(seek(reader.as_ref()).unwrap());
        assert!(seek(non_blocking.as_ref()).unwrap(), "now it is in memory");
        assert_eq!(non_blocking.get(b"k\0\x01a").unwrap(), reader.get(b"k\0\x01a").unwrap());

        let stopped = [
            "level0_file_num_compaction_trigger",
            "level0_slowdown_writes_trigger",
            "level0_stop_writes_trigger",
        ];
        let stopped = [(stopped[0], "9"), (stopped[1], "1"), (stopped[2], "1")];
        engine.database().unwrap().db.set_options(&stopped).unwrap();
        assert!(engine.write_at(Blocking::Never, &one(b"late")).unwrap_err().is_would_block());
        assert_eq!(reader.get(b"late").unwrap(), None);
    }

    #[test]
    fn deleted_bytes_count_as_they_are_compressed() {
        let mut state = 1_u64;
        let mut noise = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 33) as u8
        };
        let noisy = (0..1 << 20).map(|_| noise()).collect::<Vec<u8>>();
        for (value, expected) in [(vec![7; 1 << 20], 0..100), (noisy, 900..1001)] {
            let directory = tempfile::tempdir().unwrap();
            let engine = RocksEngine::open(directory.path()).unwrap();
            assert_eq!(engine.database().unwrap().compressed_bytes(1000), 0, "nothing is in tables yet");
            for (number, piece) in value.chunks(4096).enumerate() {
                let mut batch = Batch::default();
                batch.put(number.to_be_bytes().to_vec(), piece.to_vec());
                engine.write(&batch).unwrap();
            }
            assert!(engine.flush().unwrap());
            let compressed = engine.database().unwrap().compressed_bytes(1000);
            assert!(expected.contains(&compressed), "{compressed} of 1000 bytes");
        }
    }
}
