//! Benchmarks a durable append to this log against the same records in RocksDB with its write-ahead log. Run
//! it manually, with optimizations:
//!
//! ```text
//! CARGO_PROFILE_DEV_OPT_LEVEL=3 cargo test -p kontiki-raft --lib cost -- --ignored --nocapture
//! ```

use std::time::{Duration, Instant};

use bytes::Bytes;
use rocksdb::{DB, DBRecoveryMode, Options, WriteBatch};

use super::tests::{append_durably, setup_at};
use super::*;
use crate::disk::{Disk, File};
use crate::log::entry::Payload;

fn entries(first: u64, count: u64) -> Vec<Entry> {
    let command = Bytes::from(vec![7; 300]);
    let entry = |index| Entry { id: LogId { term: 0, index }, payload: Payload::Command(command.clone()) };
    (first..first + count).map(entry).collect()
}

/// CPU time of the whole process.
fn cpu() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

fn report(what: &str, batch: u64, mut latencies: Vec<Duration>, cpu: Duration) {
    latencies.sort_unstable();
    let at = |percent: usize| latencies[(latencies.len() - 1) * percent / 100].as_micros();
    let entries = latencies.len() as u64 * batch;
    let per_entry = cpu.as_nanos() as f64 / 1000.0 / entries as f64;
    println!(
        "{what:10} {batch:4} entries: p50 {:6} us, p99 {:6} us, {per_entry:6.2} us CPU per entry",
        at(50),
        at(99)
    );
}

fn measure(what: &str, batch: u64, rounds: u64, mut append: impl FnMut(Vec<Entry>)) {
    let mut latencies = Vec::new();
    let mut cpu_before = cpu();
    for round in 0..rounds + 50 {
        if round == 50 {
            latencies.clear();
            cpu_before = cpu();
        }
        let entries = entries(round * batch, batch);
        let begin = Instant::now();
        append(entries);
        latencies.push(begin.elapsed());
    }
    report(what, batch, latencies, cpu() - cpu_before);
}

fn with_rocksdb(path: &std::path::Path, batch: u64, rounds: u64) {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.set_manual_wal_flush(true);
    options.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
    options.set_write_buffer_size(64 << 20);
    let db = DB::open(&options, path).unwrap();
    let (mut chain, mut sealed) = (0, Vec::new());
    measure("RocksDB", batch, rounds, |entries| {
        let mut batch = WriteBatch::default();
        for entry in &entries {
            sealed.clear();
            chain = layout::seal(entry, chain, &mut sealed);
            let mut key = [b'l'; 9];
            key[1..].copy_from_slice(&entry.id.index.to_be_bytes());
            batch.put(key, &sealed);
        }
        db.write(batch).unwrap();
        db.flush_wal(true).unwrap();
    });
}

/// Measures this log, including its queue. Like the RocksDB case, it uses no writer thread. Segments are
/// recycled, as in steady state.
fn with_segments(path: &std::path::Path, batch: u64, rounds: u64) {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let environment = Environment { work: Work::Inline, ..Environment::default() };
    environment.disk.create_dir(path).unwrap();
    for spare in 1..=40 {
        let file: Arc<dyn File> = environment.disk.create(&path.join(format!("spare-{spare}"))).unwrap();
        file.preallocate(16 << 20).unwrap();
        file.sync().unwrap();
    }
    let setup = Setup { segment_bytes: 16 << 20, environment, ..setup_at(path, 1 << 20) };
    let log = runtime.block_on(async { Log::open(&setup, StorageFailure::new()).unwrap() });
    measure("segments", batch, rounds, |entries| runtime.block_on(append_durably(&log, entries)).unwrap());
}

/// The baseline: a plain file write of the same size, followed by a sync.
fn with_a_file(path: &std::path::Path, batch: u64, rounds: u64) {
    let disk = crate::disk::RealDisk;
    let file = disk.create(path).unwrap();
    file.preallocate(64 << 20).unwrap();
    file.sync().unwrap();
    let (bytes, mut at) = (vec![7; 328 * batch as usize], 0);
    measure("bare file", batch, rounds, |_| {
        file.write_at(at, &bytes).unwrap();
        file.sync().unwrap();
        at = (at + bytes.len() as u64) % (32 << 20);
    });
}

#[test]
#[ignore = "benchmark; run manually"]
fn cost_of_a_durable_append() {
    let directory =
        tempfile::tempdir_in(std::env::var_os("COST_DIR").unwrap_or_else(|| "/var/tmp".into())).unwrap();
    for (batch, rounds) in [(1, 4000), (16, 3000), (256, 1000)] {
        with_a_file(&directory.path().join(format!("file-{batch}")), batch, rounds);
        with_rocksdb(&directory.path().join(format!("rocksdb-{batch}")), batch, rounds);
        with_segments(&directory.path().join(format!("segments-{batch}")), batch, rounds);
    }
}
