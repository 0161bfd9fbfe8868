//! Crashes the log at every point of a scripted workload, and tests full, stalled and failing disks.
//!
//! After any crash, acknowledged entries must be present, in order and without gaps. The vote must be one
//! that was submitted, and no older than the last acknowledged one. Unacknowledged entries may be missing but
//! never altered or reordered, and the log must remain usable.

use std::io;
use std::path::Path;

use bytes::Bytes;

use super::tests::{Pending, append_durably, enqueue, setup_at};
use super::*;
use crate::disk::{Crash, Disk, SimDisk};
use crate::log::entry::Payload;

fn setup(disk: &SimDisk) -> Setup {
    let environment =
        Environment { disk: Arc::new(disk.clone()), work: Work::Inline, ..Environment::default() };
    Setup { segment_bytes: 8 << 10, environment, ..setup_at(Path::new("/data/log"), 0) }
}

fn entry(term: u64, index: u64) -> Entry {
    let text = format!("{term}.{index} {}", "x".repeat((index * 37 % 400) as usize));
    Entry { id: LogId { term, index }, payload: Payload::Command(Bytes::from(text)) }
}

/// One step of the script.
#[derive(Clone, Copy, Debug)]
enum Step {
    Vote(u64),
    Append(u64),
    /// Appends without waiting, so that several appends share one disk write.
    Burst(u64),
    Truncate(u64),
    Purge(u64),
    /// Purges past the end of the log, as when a newer snapshot is installed.
    Jump(u64),
    Commit,
    Reopen,
    /// Enables compression until the log is reopened.
    Compress,
}

fn script() -> Vec<Step> {
    let mut steps = vec![Step::Vote(1)];
    for round in 0..22 {
        steps.extend([Step::Append(1 + round % 5), Step::Burst(3), Step::Commit, Step::Append(2)]);
        match round % 6 {
            1 => steps.extend([Step::Vote(2 + round), Step::Truncate(3), Step::Append(4)]),
            2 | 4 => steps.push(Step::Purge(12)),
            3 => steps.push(Step::Reopen),
            5 => steps.extend([Step::Truncate(1), Step::Truncate(1), Step::Burst(2)]),
            _ => steps.push(Step::Append(9)),
        }
        if round == 15 {
            steps.push(Step::Jump(50));
        }
    }
    steps
}

/// The script with compression, except for a few entries after each start.
fn compressed_script() -> Vec<Step> {
    let with_compression = |step| match step {
        Step::Burst(_) => vec![Step::Compress, step],
        _ => vec![step],
    };
    script().into_iter().flat_map(with_compression).collect()
}

/// The expected contents of the log at one point in the script.
#[derive(Clone, Debug, Default, PartialEq)]
struct Model {
    vote: u64,
    purged: Option<LogId>,
    /// The term of every entry that was not truncated, including purged ones.
    terms: Vec<u64>,
}

impl Model {
    fn next(&self) -> u64 {
        self.terms.len() as u64
    }

    fn last(&self) -> Option<LogId> {
        let index = self.next().checked_sub(1)?;
        Some(LogId { term: self.terms[index as usize], index })
    }

    fn first(&self) -> u64 {
        self.purged.map_or(0, |id| id.index + 1)
    }
}

/// The log states that are valid after a crash: the state after the last acknowledged write, followed by the
/// state after each write still in flight.
struct CrashStates {
    states: Vec<Model>,
    now: Model,
}

impl CrashStates {
    fn changed(&mut self) {
        self.states.push(self.now.clone());
    }

    fn acknowledged(&mut self) {
        self.states = vec![self.now.clone()];
    }
}

async fn append(log: &Log, life: &mut CrashStates, count: u64) -> Result<Pending, Error> {
    let term = life.now.vote;
    let mut entries = Vec::new();
    for _ in 0..count {
        entries.push(entry(term, life.now.next()));
        life.now.terms.push(term);
        life.changed();
    }
    enqueue(log, entries).await
}

async fn wait_all(appends: Vec<Pending>) -> Result<(), Error> {
    for pending in appends {
        wait(pending).await?;
    }
    Ok(())
}

async fn perform(log: &mut Log, setup: &Setup, life: &mut CrashStates, step: Step) -> Result<(), Error> {
    match step {
        Step::Vote(term) => {
            life.now.vote = term;
            life.changed();
            log.save_vote(Vote { term, member: 1, committed: true }).await?;
        }
        Step::Append(count) => wait(append(log, life, count).await?).await?,
        Step::Burst(count) => {
            let mut all = Vec::new();
            for _ in 0..count {
                all.push(append(log, life, 2).await?);
            }
            wait_all(all).await?;
        }
        Step::Truncate(count) => {
            let length = life.now.next().saturating_sub(count).max(life.now.first());
            life.now.terms.truncate(length as usize);
            life.changed();
            log.truncate(life.now.last()).await?;
        }
        Step::Purge(count) => {
            let index = (life.now.first() + count).min(life.now.next()) - 1;
            let upto = LogId { term: life.now.terms[index as usize], index };
            life.now.purged = Some(upto);
            life.changed();
            log.purge(upto);
            // Purges are not acknowledged, so wait for a later append instead.
            return wait(append(log, life, 1).await?).await.map(|()| life.acknowledged());
        }
        Step::Jump(count) => {
            let term = life.now.vote;
            life.now.terms.extend(vec![term; count as usize]);
            life.now.purged = life.now.last();
            life.changed();
            log.purge(LogId { term, index: life.now.next() - 1 });
            return wait(append(log, life, 1).await?).await.map(|()| life.acknowledged());
        }
        Step::Commit => {
            log.save_committed(life.now.last());
            return Ok(());
        }
        Step::Compress => {
            log.enable_compression();
            return Ok(());
        }
        Step::Reopen => {
            log.close().await?;
            *log = Log::open(setup, StorageFailure::new())?;
        }
    }
    life.acknowledged();
    Ok(())
}

/// Runs the script until it completes or the disk fails, and returns the valid recovery states.
async fn run(disk: &SimDisk, steps: &[Step]) -> CrashStates {
    let mut life = CrashStates { states: vec![Model::default()], now: Model::default() };
    let setup = setup(disk);
    let Ok(mut log) = Log::open(&setup, StorageFailure::new()) else { return life };
    for step in steps {
        if perform(&mut log, &setup, &mut life, *step).await.is_err() {
            break;
        }
    }
    life
}

async fn found(log: &Log) -> Model {
    let ends = log.ends();
    let first = ends.purged.map_or(0, |id| id.index + 1);
    let entries = log.read(0, u64::MAX, usize::MAX).await.unwrap();
    let mut terms = Vec::new();
    for (number, found) in entries.iter().enumerate() {
        assert_eq!(found.id.index, first + number as u64, "a hole");
        assert_eq!(*found, entry(found.id.term, found.id.index), "an entry that was never appended");
        terms.push(found.id.term);
    }
    assert_eq!(ends.last.map_or(0, |id| id.index + 1), first + terms.len() as u64);
    Model { vote: log.vote().map_or(0, |vote| vote.term), purged: ends.purged, terms }
}

/// Whether the recovered state matches `model`.
fn matches(model: &Model, found: &Model) -> bool {
    let first = model.first() as usize;
    model.vote == found.vote && model.purged == found.purged && model.terms[first..] == found.terms[..]
}

async fn check(disk: &SimDisk, life: &CrashStates, what: &str) {
    let setup = setup(disk);
    let log = Log::open(&setup, StorageFailure::new()).unwrap_or_else(|error| panic!("{what}: {error}"));
    let first = found(&log).await;
    assert!(
        life.states.iter().any(|state| matches(state, &first)),
        "{what}: found {first:?}, expected one of {:?}",
        life.states
    );
    // The recovered log must accept new writes and survive another crash.
    if first.terms.len().is_multiple_of(2) {
        log.enable_compression();
    }
    let term = first.vote.max(1);
    let next = first.purged.map_or(0, |id| id.index + 1) + first.terms.len() as u64;
    log.save_vote(Vote { term, member: 1, committed: true }).await.unwrap();
    append_durably(&log, vec![entry(term, next)]).await.unwrap();
    drop(log);
    disk.crash(Crash::Nothing);
    let log =
        Log::open(&setup, StorageFailure::new()).unwrap_or_else(|error| panic!("{what}, again: {error}"));
    let again = found(&log).await;
    assert_eq!(again.terms.len(), first.terms.len() + 1, "{what}");
}

#[tokio::test]
async fn acknowledged_writes_survive_every_crash_point() {
    crash_at_every_point(&script()).await;
}

#[tokio::test]
async fn compressed_writes_survive_every_crash_point() {
    crash_at_every_point(&compressed_script()).await;
}

async fn crash_at_every_point(steps: &[Step]) {
    let whole = SimDisk::default();
    let life = run(&whole, steps).await;
    assert_eq!(life.states.len(), 1, "the script runs to its end");
    let operations = whole.operations();
    assert!(operations > 200, "{operations} operations");
    for operation in 0..operations {
        let disk = SimDisk::default();
        disk.crash_after(operation);
        let life = run(&disk, steps).await;
        // Crash a copy of the disk, so that lingering log tasks cannot write to it afterward.
        let torn = (0..4).map(|seed| Crash::Torn(operation * 4 + seed));
        for crash in [Crash::Nothing, Crash::Everything].into_iter().chain(torn) {
            let disk = disk.duplicate();
            disk.crash(crash);
            check(&disk, &life, &format!("operation {operation}, {crash:?}")).await;
        }
    }
}

#[tokio::test]
async fn the_commit_index_never_exceeds_the_log_after_a_crash() {
    let start =
        |disk: &SimDisk| Log::open(&Setup { segment_bytes: 16 << 20, ..setup(disk) }, StorageFailure::new());
    // Simulate a lagging disk: these entries need separate writes, but other members have already committed
    // them.
    let run = async |disk: &SimDisk| -> Result<(), Error> {
        let log = start(disk)?;
        log.save_vote(Vote { term: 1, member: 1, committed: true }).await?;
        let mut waiting = Vec::new();
        for index in 0..5 {
            let payload = Payload::Command(Bytes::from(vec![7; limits::WRITE_BYTES_MAX * 3 / 4]));
            waiting.push(enqueue(&log, vec![Entry { id: LogId { term: 1, index }, payload }]).await?);
            log.save_committed(Some(LogId { term: 1, index }));
        }
        wait_all(waiting).await
    };
    let whole = SimDisk::default();
    run(&whole).await.unwrap();
    let mut most = None;
    for operation in 0..whole.operations() {
        let disk = SimDisk::default();
        disk.crash_after(operation);
        // Ignore the result. The run can succeed despite the injected crash if the crash hits one of the last
        // disk operations, which happen during shutdown.
        let _crashed = run(&disk).await;
        disk.crash(Crash::Everything);
        let log = start(&disk).unwrap();
        let (committed, last) = (log.committed(), log.ends().last);
        assert!(
            committed <= last,
            "operation {operation}: {committed:?} is committed and the log ends with {last:?}"
        );
        most = most.max(committed);
    }
    assert!(most.is_some(), "no commit index was ever recovered");
}

#[tokio::test]
async fn a_second_crash_over_a_torn_tail_resurrects_nothing() {
    for seed in 0..200 {
        let disk = SimDisk::default();
        let steps = [Step::Vote(1), Step::Append(5), Step::Burst(9), Step::Burst(9)];
        disk.crash_after(12 + seed % 8);
        run(&disk, &steps).await;
        disk.crash(Crash::Torn(seed));
        let setup = setup(&disk);
        let log = Log::open(&setup, StorageFailure::new()).unwrap();
        let before = found(&log).await;
        // Write an entry with the same size as the torn one, but a different term.
        log.save_vote(Vote { term: 2, member: 1, committed: true }).await.unwrap();
        append_durably(&log, vec![entry(2, before.terms.len() as u64)]).await.unwrap();
        drop(log);
        disk.crash(Crash::Torn(seed + 1000));
        let after = found(&Log::open(&setup, StorageFailure::new()).unwrap()).await;
        assert_eq!((after.vote, after.terms.len()), (2, before.terms.len() + 1), "seed {seed}");
    }
}

#[tokio::test]
async fn every_bit_flip_in_synced_data_is_detected_or_harmless() {
    flip_bits(&script()[..20]).await;
    flip_bits(&compressed_script()[..24]).await;
}

async fn flip_bits(steps: &[Step]) {
    let disk = SimDisk::default();
    let life = run(&disk, steps).await;
    // Let unsynced data survive the crash. The superblock, which records the log's minimum length, is not
    // synced. If it were lost, a bit flip in the last write would look like an incomplete write and go
    // undetected.
    disk.crash(Crash::Everything);
    let expected = &life.states[0];
    let mut refused = 0;
    for (path, size) in disk.files() {
        for bit in (0..size * 8).step_by(331) {
            let disk = disk.duplicate();
            disk.flip_bit(&path, bit).unwrap();
            match Log::open(&setup(&disk), StorageFailure::new()) {
                Ok(log) => assert!(matches(expected, &found(&log).await), "{} bit {bit}", path.display()),
                Err(_) => refused += 1,
            }
        }
    }
    assert!(refused > 50, "{refused}");
}

#[tokio::test]
async fn the_first_error_stops_the_log_and_nothing_unsynced_is_acknowledged() {
    for operation in 0..60 {
        let disk = SimDisk::default();
        let setup = setup(&disk);
        let failure = StorageFailure::new();
        let log = Log::open(&setup, failure.clone()).unwrap();
        log.save_vote(Vote { term: 1, member: 1, committed: true }).await.unwrap();
        disk.fail_after(operation, io::ErrorKind::Other);
        let mut acknowledged = 0;
        for index in 0..60 {
            if append_durably(&log, vec![entry(1, index)]).await.is_err() {
                break;
            }
            acknowledged = index + 1;
        }
        // The disk has recovered, but a log that failed once must keep rejecting writes (invariant S7).
        assert!(failure.check().is_err());
        assert!(log.save_vote(Vote { term: 2, member: 1, committed: true }).await.is_err());
        drop(log);
        disk.crash(Crash::Nothing);
        let log = Log::open(&setup, StorageFailure::new()).unwrap();
        assert!(found(&log).await.terms.len() as u64 >= acknowledged);
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_preserves_data_and_writes_resume_when_space_is_freed() {
    let disk = SimDisk::default();
    let setup = setup(&disk);
    let failure = StorageFailure::new();
    let log = Log::open(&setup, failure.clone()).unwrap();
    let mut full = log.full();
    log.save_vote(Vote { term: 1, member: 1, committed: true }).await.unwrap();
    disk.set_capacity(Some(disk.used() + 2000));
    let mut waiting = Vec::new();
    for index in 0..100 {
        waiting.push(enqueue(&log, vec![entry(1, index)]).await.unwrap());
    }
    full.wait_for(|full| *full).await.unwrap();
    assert!(failure.check().is_ok(), "a full disk is not a storage failure");
    let kept = log.read(0, 100, usize::MAX).await.unwrap();
    assert_eq!(kept.len(), 100, "reads still work");
    disk.set_capacity(None);
    wait_all(waiting).await.unwrap();
    full.wait_for(|full| !*full).await.unwrap();
    drop(log);
    disk.crash(Crash::Nothing);
    assert_eq!(found(&Log::open(&setup, StorageFailure::new()).unwrap()).await.terms.len(), 100);
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_leaves_room_for_votes() {
    vote_on_a_full_disk(false).await;
    vote_on_a_full_disk(true).await;
}

async fn vote_on_a_full_disk(compress: bool) {
    let disk = SimDisk::default();
    let log = Log::open(&Setup { segment_bytes: 256 << 10, ..setup(&disk) }, StorageFailure::new()).unwrap();
    if compress {
        log.enable_compression();
    }
    let mut full = log.full();
    log.save_vote(Vote { term: 1, member: 1, committed: true }).await.unwrap();
    disk.set_capacity(Some(disk.used()));
    let mut index = 0;
    while !*full.borrow_and_update() {
        append_durably(&log, vec![entry(1, index)]).await.unwrap();
        index += 1;
        tokio::task::yield_now().await;
    }
    log.save_vote(Vote { term: 2, member: 1, committed: true }).await.unwrap();
    log.close().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_compressed_segment_ends_at_its_uncompressed_size_unless_the_disk_is_full() {
    let disk = SimDisk::default();
    let setup = Setup { segment_bytes: 256 << 10, ..setup(&disk) };
    let large = |index| Entry { payload: Payload::Command(vec![7; 4000].into()), ..entry(0, index) };
    // Each part reopens the log, and holds 40% of a segment.
    for (part, is_full, segments) in [(0, false, 1), (1, false, 1), (2, true, 1), (3, false, 2)] {
        let log = Log::open(&setup, StorageFailure::new()).unwrap();
        log.enable_compression();
        disk.set_capacity(is_full.then(|| disk.used()));
        for index in part * 26..(part + 1) * 26 {
            append_durably(&log, vec![large(index)]).await.unwrap();
        }
        assert_eq!(log.shared.index.lock().segments(), segments, "part {part}");
        for index in 0..(part + 1) * 26 {
            assert_eq!(log.read(index, index + 1, usize::MAX).await.unwrap(), [large(index)]);
        }
        log.close().await.unwrap();
    }
    assert!(disk.used() < 100_000, "{} bytes hold 400 kB of entries", disk.used());
}

/// Durably appends `count` entries, one at a time.
async fn write(log: &Log, count: u64) {
    for index in 0..count {
        append_durably(log, vec![entry(1, index)]).await.unwrap();
    }
}

/// Appends entries from `index` onward until the disk is full, and returns the pending appends.
async fn fill(log: &Log, disk: &SimDisk, mut index: u64) -> Vec<Pending> {
    let mut full = log.full();
    disk.set_capacity(Some(disk.used()));
    let mut waiting = Vec::new();
    while !*full.borrow_and_update() || waiting.len() < 100 {
        waiting.push(enqueue(log, vec![entry(1, index)]).await.unwrap());
        index += 1;
        tokio::time::sleep(limits::SPACE_RETRY).await;
    }
    waiting
}

#[tokio::test(start_paused = true)]
async fn on_a_full_disk_the_log_keeps_no_spares() {
    let disk = SimDisk::default();
    let log = Log::open(&setup(&disk), StorageFailure::new()).unwrap();
    log.save_vote(Vote { term: 1, member: 1, committed: true }).await.unwrap();
    write(&log, 400).await;
    log.purge(LogId { term: 1, index: 300 });
    log.save_vote(Vote { term: 2, member: 1, committed: true }).await.unwrap();
    let spares = || {
        let is_spare = |path: &Path| path.to_string_lossy().contains("/spare-");
        disk.files().iter().filter(|(path, bytes)| is_spare(path) && **bytes > 0).count()
    };
    assert!(spares() > 0, "{:?}", disk.files());
    let waiting = fill(&log, &disk, 400).await;
    assert_eq!(spares(), 0);
    disk.set_capacity(None);
    wait_all(waiting).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn purges_skip_the_queue_on_a_full_disk() {
    let disk = SimDisk::default();
    let setup = setup(&disk);
    let log = Log::open(&setup, StorageFailure::new()).unwrap();
    log.save_vote(Vote { term: 1, member: 1, committed: true }).await.unwrap();
    write(&log, 400).await;
    let waiting = fill(&log, &disk, 400).await;
    let next = 400 + waiting.len() as u64;
    // A candidate's vote is queued behind the pending entries.
    let vote = Vote { term: 2, member: 1, committed: false };
    let (voted, ()) = tokio::join!(log.save_vote(vote), async { log.purge(LogId { term: 1, index: 300 }) });
    voted.unwrap();
    wait_all(waiting).await.unwrap();
    drop(log);
    disk.crash(Crash::Nothing);
    let log = Log::open(&setup, StorageFailure::new()).unwrap();
    assert_eq!(log.ends().purged, Some(LogId { term: 1, index: 300 }));
    let kept = log.read(301, next, usize::MAX).await.unwrap();
    assert_eq!(kept, (301..next).map(|index| entry(1, index)).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn the_log_leaves_the_reserve_free() {
    const RESERVE: u64 = 100_000;
    let disk = SimDisk::default();
    let log = Log::open(&Setup { reserve_bytes: RESERVE, ..setup(&disk) }, StorageFailure::new()).unwrap();
    let mut full = log.full();
    let capacity = disk.used() + RESERVE + 50_000;
    disk.set_capacity(Some(capacity));
    let mut waiting = Vec::new();
    for index in 0..2000 {
        waiting.push(enqueue(&log, vec![entry(1, index)]).await.unwrap());
    }
    full.wait_for(|full| *full).await.unwrap();
    assert!(disk.used() + RESERVE <= capacity, "{} of {capacity} bytes are used", disk.used());
    disk.set_capacity(Some(capacity + (1 << 20)));
    wait_all(waiting).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_stalled_disk_acknowledges_nothing_until_it_recovers() {
    let disk = SimDisk::default();
    let log = Log::open(&setup(&disk), StorageFailure::new()).unwrap();
    disk.hang(true);
    let mut flushed = enqueue(&log, vec![entry(0, 0)]).await.unwrap();
    let before = log.backlog();
    tokio::time::sleep(std::time::Duration::from_secs(60)).await;
    assert!(flushed.try_recv().is_err());
    assert_eq!(log.backlog(), before);
    assert!(before.queued > before.finished);
    disk.hang(false);
    wait(flushed).await.unwrap();
    assert!(disk.list(Path::new("/data/log")).unwrap().len() >= 2);
}
