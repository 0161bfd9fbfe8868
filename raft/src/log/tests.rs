//! Tests crash recovery and corruption detection on a real disk. A crash is simulated by copying the
//! directory of an open log, which loses in-memory state just like `kill -9`.

use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use tempfile::TempDir;
use tokio::sync::oneshot;

use super::*;
use crate::log::entry::Payload;

const OWNER: Owner = Owner { cluster: 1, member: 1 };
const CACHE_BYTES: usize = 1 << 20;

struct Fixture {
    directory: TempDir,
    log: Log,
}

/// Small, so that tests span many segments.
const SEGMENT_BYTES: u64 = 16 << 10;

pub(super) fn setup_at(path: &Path, cache_bytes: usize) -> Setup {
    Setup {
        directory: path.to_owned(),
        owner: OWNER,
        cache_bytes,
        segment_bytes: SEGMENT_BYTES,
        reserve_bytes: 0,
        environment: Environment::default(),
        metrics: Metrics::default(),
    }
}

/// Resolves when an append is durable or has failed.
pub(super) type Pending = oneshot::Receiver<Result<(), Error>>;

/// Appends without waiting for durability.
pub(super) async fn enqueue(log: &Log, entries: Vec<Entry>) -> Result<Pending, Error> {
    let (done, flushed) = completion();
    log.append(entries, done).await?;
    Ok(flushed)
}

pub(super) async fn append_durably(log: &Log, entries: Vec<Entry>) -> Result<(), Error> {
    wait(enqueue(log, entries).await?).await
}

fn open_at(path: &Path, cache_bytes: usize) -> Result<Log, Error> {
    Log::open(&setup_at(path, cache_bytes), StorageFailure::new())
}

fn scene(cache_bytes: usize) -> Fixture {
    let directory = tempfile::tempdir().unwrap();
    let log = open_at(&directory.path().join("log"), cache_bytes).unwrap();
    Fixture { directory, log }
}

fn entry(term: u64, index: u64) -> Entry {
    let payload = Payload::Command(Bytes::from(format!("command {term}.{index} {}", "x".repeat(100))));
    Entry { id: LogId { term, index }, payload }
}

fn id(term: u64, index: u64) -> Option<LogId> {
    Some(LogId { term, index })
}

impl Fixture {
    /// Appends entries and returns a receiver that resolves when they are durable.
    async fn append(&self, term: u64, indexes: std::ops::Range<u64>) -> Pending {
        enqueue(&self.log, indexes.map(|index| entry(term, index)).collect()).await.unwrap()
    }

    async fn append_durably(&self, term: u64, indexes: std::ops::Range<u64>) {
        self.append(term, indexes).await.await.unwrap().unwrap();
    }

    async fn vote(&self, term: u64) {
        self.log.save_vote(Vote { term, member: 1, committed: true }).await.unwrap();
    }

    /// Simulates a crash by copying the log directory, and returns the copy's path.
    fn crash(&self, name: &str) -> PathBuf {
        let to = self.directory.path().join(name);
        copy(&self.directory.path().join("log"), &to);
        to
    }
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    // Copying is not atomic, so copy the superblock first to keep it from being ahead of the segments.
    let mut items: Vec<_> = fs::read_dir(from).unwrap().map(|item| item.unwrap()).collect();
    items.sort_by_key(|item| std::cmp::Reverse(item.file_name()));
    for item in items {
        let target = to.join(item.file_name());
        match item.file_type().unwrap().is_dir() {
            true => copy(&item.path(), &target),
            false => drop(fs::copy(item.path(), target).unwrap()),
        }
    }
}

async fn ids(log: &Log, from: u64, to: u64) -> Vec<LogId> {
    log.read(from, to, usize::MAX).await.unwrap().into_iter().map(|entry| entry.id).collect()
}

#[tokio::test]
async fn acknowledged_entries_survive_a_crash_at_any_point() {
    let scene = scene(CACHE_BYTES);
    scene.vote(3).await;
    for round in 0..20_u64 {
        scene.append_durably(3, round * 5..round * 5 + 5).await;
        let unacknowledged = scene.append(3, round * 5 + 5..round * 5 + 6).await;
        let log = open_at(&scene.crash(&format!("crash-{round}")), CACHE_BYTES).unwrap();
        let last = log.ends().last.unwrap().index;
        assert!(
            last == round * 5 + 4 || last == round * 5 + 5,
            "acknowledged {}, found {last}",
            round * 5 + 4
        );
        assert_eq!(ids(&log, 0, 1000).await.len() as u64, last + 1);
        assert_eq!(log.vote().unwrap().term, 3);
        unacknowledged.await.unwrap().unwrap();
        scene.log.truncate(id(3, round * 5 + 4)).await.unwrap();
    }
}

#[tokio::test]
async fn completions_come_in_order_and_entries_are_readable_at_once() {
    let scene = scene(CACHE_BYTES);
    scene.vote(1).await;
    let order = Arc::new(Mutex::new(Vec::new()));
    let mut last = None;
    for index in 0..200 {
        let (tell, flushed) = completion();
        let order = Arc::clone(&order);
        let done = Box::new(move |result| {
            order.lock().push(index);
            tell(result);
        });
        scene.log.append(vec![entry(1, index)], done).await.unwrap();
        assert_eq!(scene.log.ends().last, id(1, index));
        assert_eq!(ids(&scene.log, index, index + 1).await, [LogId { term: 1, index }]);
        last = Some(flushed);
    }
    last.unwrap().await.unwrap().unwrap();
    assert_eq!(*order.lock(), (0..200).collect::<Vec<_>>());
}

#[tokio::test]
async fn evicted_entries_are_read_from_disk() {
    let scene = scene(0);
    scene.vote(1).await;
    scene.append_durably(1, 0..500).await;
    let all = ids(&scene.log, 0, u64::MAX).await;
    assert_eq!(all.len(), 500);
    let some = scene.log.read(10, 20, 500).await.unwrap();
    assert_eq!(some.iter().map(|entry| entry.id.index).collect::<Vec<_>>(), [10, 11]);
    assert_eq!(some[0], entry(1, 10));
}

#[tokio::test]
async fn a_truncated_log_continues_with_another_history() {
    for cache_bytes in [0, CACHE_BYTES] {
        let scene = scene(cache_bytes);
        scene.vote(1).await;
        scene.append_durably(1, 0..10).await;
        scene.vote(2).await;
        scene.log.truncate(id(1, 3)).await.unwrap();
        scene.append_durably(2, 4..7).await;
        let log = open_at(&scene.crash("crash"), cache_bytes).unwrap();
        for log in [&scene.log, &log] {
            let terms: Vec<_> = ids(log, 0, 100).await.into_iter().map(|id| id.term).collect();
            assert_eq!(terms, [1, 1, 1, 1, 2, 2, 2]);
        }
        scene.log.truncate(None).await.unwrap();
        assert_eq!(open_at(&scene.crash("empty"), cache_bytes).unwrap().ends().last, None);
    }
}

#[tokio::test]
async fn a_purged_log_starts_behind_the_purge() {
    let scene = scene(CACHE_BYTES);
    scene.vote(5).await;
    scene.append_durably(5, 0..100).await;
    scene.log.purge(LogId { term: 5, index: 59 });
    scene.append_durably(5, 100..101).await;
    let log = open_at(&scene.crash("crash"), CACHE_BYTES).unwrap();
    assert_eq!(log.ends(), LogBounds { purged: id(5, 59), last: id(5, 100) });
    assert_eq!(ids(&log, 0, 1000).await.first(), id(5, 60).as_ref());
    // Purge past the end, as when a snapshot newer than the whole log is installed.
    scene.log.purge(LogId { term: 5, index: 500 });
    scene.append_durably(5, 501..502).await;
    let log = open_at(&scene.crash("jumped"), CACHE_BYTES).unwrap();
    assert_eq!(log.ends(), LogBounds { purged: id(5, 500), last: id(5, 501) });
}

#[tokio::test]
async fn committed_is_remembered_with_the_next_write() {
    let scene = scene(CACHE_BYTES);
    scene.vote(1).await;
    scene.append_durably(1, 0..2).await;
    scene.log.save_committed(id(1, 1));
    scene.append_durably(1, 2..3).await;
    assert_eq!(open_at(&scene.crash("crash"), CACHE_BYTES).unwrap().committed(), id(1, 1));
}

#[tokio::test]
async fn a_log_of_another_member_is_refused() {
    let scene = scene(CACHE_BYTES);
    let path = scene.crash("crash");
    let other = Setup { owner: Owner { cluster: 1, member: 2 }, ..setup_at(&path, CACHE_BYTES) };
    let error = Log::open(&other, StorageFailure::new()).err().unwrap();
    assert!(matches!(error, Error::ForeignCluster { .. }), "{error}");
}

#[tokio::test]
async fn a_hole_is_refused() {
    let scene = scene(CACHE_BYTES);
    scene.append_durably(0, 0..3).await;
    assert!(enqueue(&scene.log, vec![entry(0, 4)]).await.is_err());
}

fn segments(path: &Path) -> Vec<PathBuf> {
    let names = fs::read_dir(path).unwrap().map(|item| item.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<_> = names.filter(|name| layout::segment_number(name).is_some()).collect();
    names.sort();
    names.iter().map(|name| path.join(name)).collect()
}

/// Returns the kind and byte range of each record in a segment.
fn records(segment: &Path) -> Vec<(layout::Kind, std::ops::Range<usize>)> {
    let disk = crate::disk::RealDisk;
    let number = layout::segment_number(segment.file_name().unwrap().to_str().unwrap()).unwrap();
    let mut reader = segment::Reader::new(crate::disk::Disk::open(&disk, segment).unwrap(), number, 0);
    let mut found = Vec::new();
    while let Some(record) = reader.next().unwrap() {
        let start = record.offset as usize;
        found.push((record.kind, start..start + layout::HEADER_BYTES + record.body.len()));
    }
    found
}

fn change(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).unwrap();
    change(&mut bytes);
    fs::write(path, bytes).unwrap();
}

#[tokio::test]
async fn a_damaged_log_is_refused_at_start() {
    let scene = scene(CACHE_BYTES);
    scene.vote(1).await;
    for index in 0..300 {
        scene.append_durably(1, index..index + 1).await;
    }
    scene.log.close().await.unwrap();
    let refused = |name: &str, change: &dyn Fn(&Path)| {
        let path = scene.crash(name);
        assert!(open_at(&path, CACHE_BYTES).is_ok());
        change(&path);
        let error = open_at(&path, CACHE_BYTES).err();
        assert!(matches!(error, Some(Error::Damaged { .. })), "{name}: {error:?}");
    };
    let count = segments(&scene.crash("count")).len();
    assert!(count > 3, "{count} segments");
    for (number, kinds) in [(0, 3), (1, 2), (count - 1, 2)] {
        let found = records(&segments(&scene.crash(&format!("found-{number}")))[number]);
        for nth in [0, 1, kinds, found.len() / 2, found.len() - 1] {
            let (kind, place) = found[nth].clone();
            for at in [place.start, place.start + 9, place.end - 1] {
                refused(&format!("{kind:?} {nth} of segment {number} flipped at {at}"), &|path| {
                    change(&segments(path)[number], |bytes| bytes[at] ^= 1);
                });
            }
            refused(&format!("{kind:?} {nth} of segment {number} zeroed"), &|path| {
                change(&segments(path)[number], |bytes| bytes[place.clone()].fill(0));
            });
        }
        refused(&format!("segment {number} cut"), &|path| {
            change(&segments(path)[number], |bytes| bytes.truncate(found[found.len() / 2].1.start));
        });
        refused(&format!("segment {number} missing"), &|path| {
            fs::remove_file(&segments(path)[number]).unwrap()
        });
        refused(&format!("segment {number} emptied"), &|path| {
            fs::write(&segments(path)[number], "").unwrap()
        });
    }
    refused("all segments missing", &|path| {
        segments(path).iter().for_each(|path| fs::remove_file(path).unwrap())
    });
    refused("two segments exchanged", &|path| {
        let segments = segments(path);
        fs::rename(&segments[1], path.join("x")).unwrap();
        fs::rename(&segments[2], &segments[1]).unwrap();
        fs::rename(path.join("x"), &segments[2]).unwrap();
    });
    refused("the mark damaged", &|path| {
        change(&path.join("mark"), |bytes| {
            bytes[3] ^= 1;
            bytes[515] ^= 1;
        });
    });
}

#[tokio::test]
async fn the_mark_survives_the_loss_of_one_copy() {
    let scene = scene(CACHE_BYTES);
    scene.append_durably(0, 0..3).await;
    for at in [0, 512] {
        let path = scene.crash(&format!("crash-{at}"));
        change(&path.join("mark"), |bytes| bytes[at] ^= 1);
        assert_eq!(open_at(&path, CACHE_BYTES).unwrap().ends().last, id(0, 2));
    }
}

#[tokio::test]
async fn a_lost_tail_is_noticed() {
    let scene = scene(CACHE_BYTES);
    scene.vote(1).await;
    for index in 0..50 {
        scene.append_durably(1, index..index + 1).await;
    }
    // The superblock is updated just after a write is acknowledged. Wait for one more write to ensure that
    // the update has happened.
    scene.vote(1).await;
    let path = scene.crash("crash");
    let segment = segments(&path).pop().unwrap();
    let (_, last) = records(&segment).pop().unwrap();
    // Erase the final records, so that only the superblock shows that they were acknowledged.
    let (_, last_but_one) = records(&segment).iter().rev().nth(1).cloned().unwrap();
    change(&segment, |bytes| bytes[last_but_one.start..last.end].fill(0));
    let error = open_at(&path, CACHE_BYTES).err().unwrap();
    assert!(matches!(error, Error::Damaged { .. }), "{error}");
}

#[tokio::test]
async fn purged_segments_are_recycled() {
    let scene = scene(0);
    scene.vote(1).await;
    let path = scene.directory.path().join("log");
    let mut peak = 0;
    for round in 0..40_u64 {
        scene.append_durably(1, round * 20..round * 20 + 20).await;
        if round >= 5 {
            scene.log.purge(LogId { term: 1, index: (round - 5) * 20 });
            scene.vote(1).await;
        }
        peak = peak.max(fs::read_dir(&path).unwrap().count());
        let from = round.saturating_sub(5) * 20 + 1;
        assert_eq!(ids(&scene.log, from, u64::MAX).await.len() as u64, round * 20 + 20 - from);
    }
    assert!(peak <= 9, "{peak} files");
    let newest = segments(&path).pop().unwrap();
    assert!(layout::segment_number(newest.file_name().unwrap().to_str().unwrap()).unwrap() > 6);
    let log = open_at(&scene.crash("crash"), 0).unwrap();
    assert_eq!(ids(&log, 0, u64::MAX).await.len(), 119);
}

#[tokio::test]
async fn an_entry_larger_than_a_segment_has_one_of_its_own() {
    let scene = scene(0);
    let payload = Payload::Command(Bytes::from(vec![7; 3 * SEGMENT_BYTES as usize]));
    scene.append_durably(0, 0..3).await;
    append_durably(&scene.log, vec![Entry { id: LogId { term: 0, index: 3 }, payload }]).await.unwrap();
    scene.append_durably(0, 4..6).await;
    for log in [&scene.log, &open_at(&scene.crash("crash"), 0).unwrap()] {
        let entries = log.read(0, 10, usize::MAX).await.unwrap();
        assert_eq!(entries.len(), 6);
        assert_eq!(entries[3].bytes(), 96 + 3 * SEGMENT_BYTES as usize);
    }
}

#[tokio::test]
async fn a_log_cannot_be_opened_twice() {
    let scene = scene(CACHE_BYTES);
    let error = open_at(&scene.directory.path().join("log"), CACHE_BYTES).err().unwrap();
    assert!(matches!(error, Error::Directory { .. }), "{error}");
}

#[tokio::test]
async fn a_missing_mark_is_refused() {
    let scene = scene(CACHE_BYTES);
    scene.vote(1).await;
    let path = scene.crash("crash");
    fs::remove_file(path.join("mark")).unwrap();
    assert!(matches!(open_at(&path, CACHE_BYTES), Err(Error::Damaged { .. })));
}

#[tokio::test]
async fn nothing_is_accepted_after_the_log_was_closed() {
    let scene = scene(CACHE_BYTES);
    scene.append_durably(0, 0..3).await;
    scene.log.close().await.unwrap();
    assert!(matches!(
        scene.log.save_vote(Vote { term: 1, member: 1, committed: false }).await,
        Err(Error::Stopped)
    ));
}
