//! Tests of the memory engine's behavior under crashes, I/O errors, full disks and corruption.

use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use raft::disk::{Crash, File, SimDisk};

use super::*;
use crate::engine::StorageEngine;

const STATE: &str = "/state";
const CHECKPOINT: &str = "/state/content";

fn open(disk: &SimDisk) -> Result<MemoryEngine, Error> {
    MemoryEngine::open(Arc::new(disk.clone()), Path::new(STATE))
}

/// Sets several keys, which span several sectors, to the same number.
fn write(engine: &MemoryEngine, number: u8) {
    engine.write(&batch(number)).unwrap();
}

fn batch(number: u8) -> Batch {
    let mut batch = Batch::default();
    ["a", "b", "c"].into_iter().for_each(|key| batch.put(key, vec![number; 400]));
    batch
}

/// Returns the number of the last `write`, or 0.
fn number(engine: &MemoryEngine) -> u8 {
    let values = ["a", "b", "c"].map(|key| engine.get(key.as_bytes()).unwrap());
    assert!(values.iter().all(|value| *value == values[0]), "a batch is atomic");
    values[0].as_ref().map_or(0, |value| value[0])
}

fn flushed(number: u8) -> (SimDisk, MemoryEngine) {
    let disk = SimDisk::default();
    let engine = open(&disk).unwrap();
    write(&engine, number);
    assert!(engine.flush().unwrap());
    (disk, engine)
}

#[test]
fn a_crash_keeps_flushed_writes_and_a_prefix_of_the_rest() {
    let engine = MemoryEngine::new();
    let write = |key: &'static str| {
        let mut batch = Batch::default();
        batch.put(key, "x");
        engine.write(&batch).unwrap();
    };
    write("a");
    assert!(engine.flush().unwrap());
    ["b", "c", "d"].into_iter().for_each(write);
    assert_eq!(engine.crash_after(|unflushed| unflushed - 1), 2);
    let held = |key: &str| engine.get(key.as_bytes()).unwrap().is_some();
    assert!(held("a") && held("b") && held("c") && !held("d"));
    write("e");
    engine.crash();
    assert!(held("c") && !held("e"));
    write("c");
    assert_eq!(engine.size_bytes(), 3 * entry_bytes(b"a", b"x"));
}

#[test]
fn a_crash_at_any_step_leaves_the_last_durable_state_or_the_next() {
    let scratch = tempfile::tempdir().unwrap();
    let (source, image) = (MemoryEngine::new(), scratch.path().join("image"));
    write(&source, 2);
    // Creates the directory, flushes, installs a snapshot, and flushes again.
    let run = |disk: &SimDisk, durable: &mut u8| {
        let engine = open(disk)?;
        for number in 1..=3 {
            if number == 2 {
                drop(fs::remove_dir_all(&image));
                source.checkpoint(&image, b"").unwrap();
                engine.restore(&image)?;
            } else {
                write(&engine, number);
                assert!(engine.flush()?);
            }
            *durable = number;
        }
        Ok::<_, Error>(())
    };
    for step in 0.. {
        let (disk, mut durable) = (SimDisk::default(), 0);
        disk.crash_after(step);
        let outcome = run(&disk, &mut durable);
        for crash in [Crash::Nothing, Crash::Everything].into_iter().chain((0..20).map(Crash::Torn)) {
            let disk = disk.duplicate();
            disk.crash(crash);
            let found = number(&open(&disk).unwrap());
            assert!(found == durable || found == durable + 1, "{step}, {crash:?}: {found} after {durable}");
            assert_eq!(disk.files().len(), 2, "no draft remains");
        }
        // Only the process dies. The state that it finds at its next start survives a power failure.
        let disk = disk.duplicate();
        let found = number(&open(&disk).unwrap());
        disk.crash(Crash::Nothing);
        assert_eq!(number(&open(&disk).unwrap()), found, "{step}");
        if outcome.is_ok() {
            return assert!(step > 20, "{step}");
        }
    }
}

#[test]
fn an_io_error_at_any_step_of_a_flush_is_final() {
    for step in 0.. {
        let (disk, engine) = flushed(1);
        write(&engine, 2);
        disk.fail_after(step, ErrorKind::Other);
        let Err(error) = engine.flush() else { return assert!(step > 4, "{step}") };
        assert!(!error.is_corruption() && engine.flush().is_err(), "{step}");
    }
}

#[test]
fn a_full_disk_postpones_a_flush_but_not_deletions() {
    // The disk is full from the start, or fills up while the checkpoint is written.
    for fills_later in [false, true] {
        let (disk, engine) = flushed(1);
        let (used, before) = (disk.used(), disk.operations());
        write(&engine, 2);
        match fills_later {
            false => disk.set_capacity(Some(used + 1000)),
            true => disk.fail_after(2, ErrorKind::StorageFull),
        }
        assert!(!engine.flush().unwrap() && engine.flush_deletions(1 << 30).unwrap());
        assert_eq!((disk.used(), number(&open(&disk.duplicate()).unwrap())), (used, 1));
        assert!(fills_later || disk.operations() <= before + 1, "nothing is written in vain");
        disk.set_capacity(None);
        assert!(engine.flush().unwrap());
        disk.crash(Crash::Nothing);
        assert_eq!(number(&open(&disk).unwrap()), 2);
    }
}

#[test]
fn deleting_most_data_shrinks_the_checkpoint() {
    let (disk, engine) = flushed(1);
    for (key, shrinks) in [("a", false), ("b", true)] {
        let (mut batch, used) = (Batch::default(), disk.used());
        batch.delete(key);
        engine.write(&batch).unwrap();
        assert!(engine.flush_deletions(400).unwrap());
        assert_eq!(disk.used() < used, shrinks);
    }
}

#[test]
fn a_damaged_or_missing_checkpoint_is_never_taken_for_an_empty_one() {
    let (intact, _engine) = flushed(1);
    let (path, mut bytes) = (Path::new(CHECKPOINT), vec![0; 2000]);
    let size = intact.open(path).unwrap().read_at(0, &mut bytes).unwrap();
    let check = |what: String, damage: &dyn Fn(&SimDisk)| {
        let disk = intact.duplicate();
        damage(&disk);
        assert_eq!(StorageEngine::select(&disk, Path::new(STATE), None).unwrap(), StorageEngine::Memory);
        assert!(open(&disk).unwrap_err().is_corruption(), "{what}");
    };
    check("missing".to_owned(), &|disk| disk.remove(path).unwrap());
    for at in 0..size {
        check(format!("flipped at {at}"), &|disk| disk.flip_bit(path, (at * 8 + at % 8) as u64).unwrap());
    }
    for length in (0..size).chain([size + 1]) {
        let resize = |disk: &SimDisk| disk.create(path).unwrap().write_at(0, &bytes[..length]).unwrap();
        check(format!("{length} bytes"), &resize);
    }
}

#[test]
fn one_engine_at_a_time_writes_to_a_directory() {
    let (disk, engine) = flushed(1);
    assert!(open(&disk).is_err());
    engine.close().unwrap();
    write(&engine, 2);
    assert!(engine.flush().is_err());
    assert_eq!(number(&open(&disk).unwrap()), 1);
}

#[test]
fn a_value_does_not_keep_a_larger_buffer_alive() {
    let (engine, mut batch, buffer) = (MemoryEngine::new(), Batch::default(), Bytes::from(vec![7; 1000]));
    batch.put(buffer.slice(..1), buffer.slice(1..2));
    engine.write(&batch).unwrap();
    drop(batch);
    assert!(buffer.is_unique());
}

/// The real file system with a settable amount of free space.
struct Filling(AtomicU64);

impl Disk for Filling {
    fn create_dir(&self, path: &Path) -> io::Result<()> {
        RealDisk.create_dir(path)
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<String>> {
        RealDisk.list(directory)
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        RealDisk.create(path)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        RealDisk.open(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        RealDisk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        RealDisk.remove(path)
    }

    fn sync_dir(&self, directory: &Path) -> io::Result<()> {
        RealDisk.sync_dir(directory)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        RealDisk.lock(path)
    }

    fn free_bytes(&self, _directory: &Path) -> io::Result<u64> {
        Ok(self.0.load(Relaxed))
    }
}

#[test]
fn a_full_disk_can_fail_the_conversion_of_a_snapshot_but_not_its_installation() {
    let kinds = [Some(StorageEngine::Memory), cfg!(feature = "rocksdb").then_some(StorageEngine::RocksDb)];
    for kind in kinds.into_iter().flatten() {
        let (scratch, disk) = (tempfile::tempdir().unwrap(), Arc::new(Filling(u64::MAX.into())));
        let path = |name| scratch.path().join(name);
        let source = crate::engine::open(&path("source"), Some(kind)).unwrap();
        source.write(&batch(2)).unwrap();
        let engine = MemoryEngine::open(disk.clone(), &path("state")).unwrap();
        write(&engine, 1);
        let receive = |name, free_bytes| {
            disk.0.store(free_bytes, Relaxed);
            source.checkpoint(&path(name), b"").unwrap();
            engine.convert(&path(name)).map_err(|error| error.is_full())
        };
        assert_eq!(receive("first", 0), if kind == StorageEngine::Memory { Ok(()) } else { Err(true) });
        assert_eq!((receive("second", u64::MAX), number(&engine)), (Ok(()), 1));

        disk.0.store(0, Relaxed);
        engine.restore(&path("second")).unwrap();
        assert_eq!((number(&engine), path("second").exists()), (2, false));
        engine.close().unwrap();
        assert_eq!(number(&MemoryEngine::open(disk, &path("state")).unwrap()), 2);
    }
}
