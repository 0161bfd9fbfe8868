//! Tests the history API: diffs, undelete and lookups by time.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures::StreamExt;
use proto::store::{self as pb, history_client::HistoryClient};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use store::engine::{self, Batch, Blocking, Engine, Reader, memory::MemoryEngine, rocks::RocksEngine};
use store::history::{Error, PointInTime, Undelete};
use store::limits::GC_BYTES_PER_FLUSH;
use store::machine::{GcStep, command::Command};
use store::{Dependencies, Handle, Options, Server};
use store_client::testing::{DEADLINE, list, put};
use store_client::{KeyRange, Kv, Op, Range, Revision, Txn};

use crate::cluster::{Cluster, put_with_retries, wait_for, wait_until};
use crate::local::Local;
use crate::single::{listen, lone_member, quick, restart_with};

type Content = BTreeMap<Bytes, Bytes>;

const KEYS: [&str; 6] = ["a", "a/1", "a\0", "b", "b/1", "\u{7f}"];

/// A state machine and its expected contents at each revision.
struct Grown {
    local: Local,
    at: Vec<Content>,
    compacted: i64,
}

fn grow(engine: Arc<dyn Engine>, seed: u64) -> Grown {
    let mut chance = StdRng::seed_from_u64(seed);
    let local = Local::new(engine);
    let mut at = vec![Content::new(), Content::new()];
    let mut compacted = 0;
    while at.len() < 60 {
        let mut content = at.last().unwrap().clone();
        let key = Bytes::from_static(KEYS.choose(&mut chance).unwrap().as_bytes());
        let op = if chance.random_bool(0.4) {
            if content.remove(&key).is_none() {
                continue;
            }
            Op::delete(key)
        } else {
            let value = Bytes::from(chance.random_range(0..3).to_string());
            content.insert(key.clone(), value.clone());
            Op::put(key, value)
        };
        local.run(Command::Txn(Txn { success: vec![op], ..Txn::default() })).unwrap();
        at.push(content);
        if chance.random_bool(0.03) {
            compacted = chance.random_range(compacted + 1..at.len() as i64);
            local.run(Command::Compact(Revision(compacted))).unwrap();
        }
        if chance.random_bool(0.1) {
            while local.machine.gc().step(i64::MAX).unwrap() == GcStep::More {}
        }
    }
    Grown { local, at, compacted }
}

fn side(kv: Option<&store_client::KeyValue>) -> Option<(Bytes, Bytes)> {
    kv.map(|kv| (kv.key.clone(), kv.value.clone()))
}

fn compare_with_model(engine: Arc<dyn Engine>, seed: u64) {
    let context = format!("replay with seed {seed}");
    let Grown { local, at, compacted } = grow(engine, seed);
    let mut chance = StdRng::seed_from_u64(seed);
    let newest = at.len() as i64 - 1;
    for keys in [KeyRange::From(Bytes::new()), KeyRange::prefix("a"), KeyRange::Key("b".into())] {
        for _ in 0..10 {
            let [from, to] = [0; 2].map(|_| chance.random_range(compacted.max(1)..=newest));
            let mut found = Vec::new();
            local
                .machine
                .diff(&keys, Revision(from), Revision(to), &mut |difference| {
                    found.push((side(difference.before.as_ref()), side(difference.after.as_ref())));
                    ControlFlow::Continue(())
                })
                .unwrap_or_else(|failure| panic!("{context}: {failure:?}"));
            let (from, to) = (&at[from as usize], &at[to as usize]);
            let mut expected = Vec::new();
            let all: std::collections::BTreeSet<_> = from.keys().chain(to.keys()).collect();
            for key in all.into_iter().filter(|key| keys.contains(key)) {
                let of = |content: &Content| content.get(key).map(|value| (key.clone(), value.clone()));
                if of(from) != of(to) {
                    expected.push((of(from), of(to)));
                }
            }
            assert_eq!(found, expected, "{context}");
        }
        let mut found = Content::new();
        local
            .machine
            .deleted(&keys, &mut |kv| {
                found.insert(kv.key, kv.value);
                ControlFlow::Continue(())
            })
            .unwrap();
        let mut expected = Content::new();
        // Compacted revisions stay available until they are garbage collected.
        for content in &at[local.machine.oldest().max(1) as usize..] {
            expected.extend(content.clone());
        }
        expected.retain(|key, _| keys.contains(key) && !at[newest as usize].contains_key(key));
        assert_eq!(found, expected, "{context}: what can be brought back");
    }
}

#[test]
fn differences_and_deletions_agree_with_the_model() {
    for seed in store_client::testing::seeds(300) {
        compare_with_model(Arc::new(MemoryEngine::new()), seed);
    }
    let scratch = tempfile::tempdir().unwrap();
    for seed in 300..303 {
        let engine = RocksEngine::open(&scratch.path().join(seed.to_string())).unwrap();
        compare_with_model(Arc::new(engine), seed);
    }
}

async fn delete(kv: &impl Kv, keys: KeyRange) {
    kv.txn(Txn { success: vec![Op::Delete { keys, prev_kv: false }], ..Txn::default() }).await.unwrap();
}

fn undelete(keys: KeyRange, at: Option<PointInTime>, force: bool) -> Undelete {
    Undelete { keys, at, force }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undelete_restores_keys_without_overwriting_newer_ones() {
    let (_scratch, _server, kv) = lone_member().await;
    for key in ["p/1", "p/2", "p/3", "q"] {
        put(&kv, key, "old").await;
    }
    let before = put(&kv, "p/3", "older").await;
    delete(&kv, KeyRange::prefix("p/")).await;
    put(&kv, "p/2", "new").await;

    let prefix = KeyRange::prefix("p/");
    let done = kv.history().undelete(undelete(prefix.clone(), None, false)).await.unwrap();
    assert_eq!((done.keys, done.transactions, done.revision), (2, 1, Revision(before.0 + 3)));
    assert_eq!(list(&kv, "p/", 0).await, ["p/1=old", "p/2=new", "p/3=older"]);
    let again = kv.history().undelete(undelete(prefix.clone(), None, false)).await;
    assert!(matches!(again, Err(Error::NothingDeleted { .. })), "{again:?}");

    // Restoring to a revision fails for keys that were written after it.
    let at = Some(PointInTime::Revision(before.0));
    let refused = kv.history().undelete(undelete(prefix.clone(), at, false)).await;
    assert!(
        matches!(&refused, Err(Error::Newer { count: 1, examples }) if examples == &["p/2"]),
        "{refused:?}"
    );
    assert_eq!(list(&kv, "p/2", 0).await, ["p/2=new"]);
    assert_eq!(kv.history().undelete(undelete(prefix, at, true)).await.unwrap().keys, 1);
    assert_eq!(list(&kv, "p/", 0).await, ["p/1=old", "p/2=old", "p/3=older"]);

    delete(&kv, KeyRange::Key("q".into())).await;
    let gone = kv.revision();
    kv.compact(gone).await.unwrap();
    kv.maintenance().remove_compacted(gone).await.unwrap();
    let refused = kv.history().undelete(undelete(KeyRange::Key("q".into()), None, false)).await;
    assert!(matches!(refused, Err(Error::NothingDeleted { oldest }) if oldest == gone.0), "{refused:?}");
    let refused = kv.history().undelete(undelete(KeyRange::Key("q".into()), at, false)).await;
    assert!(matches!(refused, Err(Error::Store(store_client::Error::Compacted { .. }))), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_keys_are_restored_and_compared_in_batches() {
    let (_scratch, _server, kv) = lone_member().await;
    let empty = kv.revision();
    for batch in 0..5 {
        let puts = (0..500).map(|number| Op::put(format!("k{batch}{number:03}"), "v".repeat(200)));
        kv.txn(Txn { success: puts.collect(), ..Txn::default() }).await.unwrap();
    }
    let full = kv.revision();
    delete(&kv, KeyRange::prefix("k")).await;
    let done = kv.history().undelete(undelete(KeyRange::prefix("k"), None, false)).await.unwrap();
    assert_eq!((done.keys, done.transactions), (2500, 3));

    let diff = async |from: Revision, to: Revision| {
        let (from, to) = (PointInTime::Revision(from.0), PointInTime::Revision(to.0));
        let mut diff = kv.history().diff(KeyRange::From(Bytes::new()), from, to).await.unwrap();
        let (mut count, mut pieces) = (0, 0);
        while let Some(piece) = diff.pieces.recv().await {
            count += piece.unwrap().len();
            pieces += 1;
        }
        (count, pieces)
    };
    assert_eq!(diff(full, done.revision).await, (0, 0), "everything is as it was");
    let (count, pieces) = diff(empty, full).await;
    assert_eq!(count, 2500);
    assert!(pieces > 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn time_lookups_work_on_every_member_across_leaders() {
    let mut cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let first = put_with_retries(&cluster.handle(&leader), "k", "first").await;
    let noted = noted(&cluster.handle(&leader), first).await;
    drop(cluster.servers.remove(&leader));
    let other = cluster.leader().await;
    let second = put_with_retries(&cluster.handle(&other), "k", "second").await;
    let later = self::noted(&cluster.handle(&other), second).await;
    assert!(later > noted);
    cluster.restart(&leader).await;
    for server in cluster.servers.values() {
        let handle = server.handle();
        for (time, expect) in [(noted, first), (later - 1, first), (later, second)] {
            let found = handle.history().revision_at(time).await.unwrap();
            assert!(found.revision == expect.0 && found.unix_ms <= time, "{found:?} at {time}");
        }
        let range = Range::new(KeyRange::Key("k".into()));
        let then = handle.history().range(range, PointInTime::UnixMs(noted)).await.unwrap();
        assert_eq!(then.kvs[0].value, "first");
        let before = handle.history().revision_at(5).await.unwrap_err();
        assert!(before.to_string().contains("the oldest readable time is 20"), "{before}");
    }
}

/// Waits until a time is recorded for `revision`, and returns the earliest such time.
async fn noted(handle: &Handle, revision: Revision) -> u64 {
    let until = tokio::time::Instant::now() + store_client::testing::DEADLINE;
    loop {
        // Query a time just before now, because a query for the current time succeeds even if no revision
        // timestamp has been recorded.
        let now = store::clock::now_unix_ms() - 1;
        if let Ok(found) = handle.history().revision_at(now).await
            && found.revision == revision.0
        {
            // A revision can have two records: one from its batch, and one from the periodic task.
            match handle.history().revision_at(found.unix_ms - 1).await {
                Ok(earlier) if earlier.revision == revision.0 => return earlier.unix_ms,
                Ok(_) | Err(Error::Before { .. }) => return found.unix_ms,
                Err(_) => {}
            }
        }
        assert!(tokio::time::Instant::now() < until, "revision {} is not noted", revision.0);
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
}

#[tokio::test]
async fn the_window_holds_after_a_restart() {
    let scratch = tempfile::tempdir().unwrap();
    let options = quick(Options::single(scratch.path())).configure(|it| it.history_window_s = 3600);
    let start_unix_ms = 1_700_000_000_000;
    let at = async |start_unix_ms| restart_with(options.clone(), clock_from(start_unix_ms)).await;
    let server = at(start_unix_ms).await;
    let kv = server.handle();
    let old = put(&kv, "k", "old").await;
    wait_until_noted(&kv, start_unix_ms, old).await;
    let new = put(&kv, "k", "new").await;
    server.stop().await.unwrap();
    drop(kv);
    // After half an hour all revisions are available. An hour later, only the newest is.
    let server = at(start_unix_ms + 1_800_000).await;
    let kv = server.handle();
    assert_eq!(kv.history().revision_at(start_unix_ms + 600_000).await.unwrap().revision, old.0);
    assert_eq!(list(&kv, "k", old.0).await, ["k=old"]);
    wait_until_noted(&kv, start_unix_ms + 1_800_000, new).await;
    // History ages only while the member is running. The uptime before and after the next restart must add
    // up, because neither alone covers the history window.
    skip(2400).await;
    wait_until_noted(&kv, start_unix_ms + 4_200_000, put(&kv, "other", "1").await).await;
    server.stop().await.unwrap();
    drop(kv);
    let server = at(start_unix_ms + 3_600_000 + 2_400_000).await;
    let kv = server.handle();
    wait_until_noted(&kv, start_unix_ms + 6_000_000, put(&kv, "other", "2").await).await;
    assert_eq!(list(&kv, "k", old.0).await, ["k=old"], "the clock may be wrong");
    skip(1800).await;
    wait_for("the past to be forgotten", || {
        let range = Range::new(KeyRange::Key("k".into())).configure(|it| {
            it.revision = old;
            it.serializable = true;
        });
        let read = futures::FutureExt::now_or_never(kv.range(range))?;
        matches!(read, Err(store_client::Error::Compacted { .. })).then_some(())
    })
    .await;
    assert_eq!(list(&kv, "k", 0).await, ["k=new"]);
    kv.maintenance().remove_compacted(new).await.unwrap();
    let before = kv.history().revision_at(start_unix_ms + 600_000).await;
    assert!(
        matches!(before, Err(Error::Before { oldest: Some(oldest), .. }) if oldest.revision == new.0),
        "{before:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compacted_revisions_remain_until_expired_or_removed() {
    const MINUTE: u64 = 60_000;
    let scratch = tempfile::tempdir().unwrap();
    let options = quick(Options::single(scratch.path())).configure(|it| it.history_window_s = 3600);
    let start_unix_ms = 1_700_000_000_000;
    let at = async |minute| restart_with(options.clone(), clock_from(start_unix_ms + minute * MINUTE)).await;
    let one = || Range::new(KeyRange::Key("k".into()));
    let server = at(0).await;
    let old = put(&server.handle(), "k", "old").await;
    wait_until_noted(&server.handle(), start_unix_ms, old).await;
    server.stop().await.unwrap();

    let server = at(10).await;
    let kv = server.handle();
    delete(&kv, KeyRange::Key("k".into())).await;
    let new = put(&kv, "other", "new").await;
    kv.compact(new).await.unwrap();
    let refused = kv.range(one().configure(|it| it.revision = old)).await;
    assert!(
        matches!(refused, Err(store_client::Error::Compacted { oldest }) if oldest == new),
        "{refused:?}"
    );
    server.stop().await.unwrap();
    drop(kv);

    let server = at(20).await;
    let kv = server.handle();
    for moment in [PointInTime::Revision(old.0), PointInTime::UnixMs(start_unix_ms + 5 * MINUTE)] {
        assert_eq!(kv.history().range(one(), moment).await.unwrap().kvs[0].value, "old", "{moment:?}");
    }
    let deleted = undelete(KeyRange::Key("k".into()), None, false);
    assert_eq!(kv.history().undelete(deleted).await.unwrap().keys, 1);
    kv.compact(kv.revision()).await.unwrap();
    kv.maintenance().remove_compacted(kv.revision()).await.unwrap();
    let gone = kv.history().range(one(), PointInTime::Revision(old.0)).await;
    assert!(matches!(gone, Err(Error::Store(store_client::Error::Compacted { .. }))), "{gone:?}");
    server.stop().await.unwrap();
}

#[tokio::test]
async fn a_write_to_a_quiet_lone_member_records_its_own_time() {
    let scratch = tempfile::tempdir().unwrap();
    // With a history window this long, the periodic task records a revision's timestamp only once an hour.
    let options = quick(Options::single(scratch.path())).configure(|it| it.history_window_s = 3600 * 86_400);
    let started = tokio::time::Instant::now();
    let server = restart_with(options, clock_from(1_000_000)).await;
    let kv = server.handle();
    put(&kv, "k", "first").await;
    for attempt in 1..=20 {
        // Let the periodic timestamp task run twice: first to record the time of the earlier writes, then to
        // find the store idle.
        for _ in 0..2 {
            skip(3600).await;
            tokio::time::sleep(std::time::Duration::from_millis(50 * attempt)).await;
        }
        let revision = put(&kv, "k", "next").await;
        skip(600).await;
        let earlier = 1_000_000 + started.elapsed().as_millis() as u64 - 300_000;
        if kv.history().revision_at(earlier).await.is_ok_and(|found| found.revision == revision.0) {
            return;
        }
    }
    panic!("no write was accompanied by a record of its time");
}

/// Advances the monotonic clock of a single-threaded runtime.
pub async fn skip(seconds: u64) {
    tokio::time::pause();
    tokio::time::advance(std::time::Duration::from_secs(seconds)).await;
    tokio::time::resume();
}

/// Injects a clock that starts at `start_unix_ms`.
fn clock_from(start_unix_ms: u64) -> Dependencies {
    let started = tokio::time::Instant::now();
    let clock = move || start_unix_ms + started.elapsed().as_millis() as u64;
    Dependencies { clock: Some(Arc::new(clock)), ..Dependencies::default() }
}

/// Waits until a time is recorded for `revision`, on a member whose clock recently started at
/// `started_unix_ms`.
async fn wait_until_noted(kv: &Handle, started_unix_ms: u64, revision: Revision) {
    let started = tokio::time::Instant::now();
    let is_noted = async || {
        // Query a time slightly behind the member's clock, because a query for the current time succeeds even
        // if no revision timestamp has been recorded.
        let time = started_unix_ms + started.elapsed().as_millis() as u64;
        kv.history().revision_at(time).await.is_ok_and(|noted| noted.revision == revision.0)
    };
    wait_until(&format!("the time of revision {}", revision.0), is_noted).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_is_available_to_clients_in_other_languages() {
    let scratch = tempfile::tempdir().unwrap();
    let (server, address) = listen(quick(Options::single(scratch.path()))).await;
    let kv = server.handle();
    let first = put(&kv, "k", "1").await;
    let second = put(&kv, "k", "2").await;
    delete(&kv, KeyRange::Key("k".into())).await;
    let mut client = HistoryClient::connect(format!("http://{address}")).await.unwrap();
    let moment =
        |revision: Revision| Some(pb::Moment { moment: Some(pb::moment::Moment::Revision(revision.0)) });
    let request =
        pb::DiffRequest { key: "k".into(), range_end: Bytes::new(), from: moment(first), to: moment(second) };
    let stream = client.diff(request.clone()).await.unwrap().into_inner();
    let responses: Vec<_> = stream.map(Result::unwrap).collect().await;
    let differences: Vec<_> = responses.iter().flat_map(|response| &response.differences).collect();
    assert_eq!(differences.len(), 1);
    assert_eq!(differences[0].before.as_ref().unwrap().value, "1");
    assert_eq!(differences[0].after.as_ref().unwrap().value, "2");
    let request = pb::UndeleteRequest { key: "k".into(), ..pb::UndeleteRequest::default() };
    assert_eq!(client.undelete(request.clone()).await.unwrap().into_inner().keys, 1);
    assert_eq!(client.undelete(request).await.unwrap_err().code(), tonic::Code::NotFound);
    let before = client.revision_at(pb::RevisionAtRequest { unix_ms: 5 }).await.unwrap_err();
    assert_eq!(before.code(), tonic::Code::OutOfRange, "{before}");
    let future = u64::MAX / 4;
    let now = client.revision_at(pb::RevisionAtRequest { unix_ms: future }).await.unwrap().into_inner();
    assert_eq!(now.revision, second.0 + 2);
}

/// Keys are overwritten continuously with a one-second history window and no client compaction.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disk_use_is_bounded_by_live_data_and_the_window() {
    const VALUE_BYTES: usize = 1 << 20;
    let scratch = tempfile::tempdir().unwrap();
    let options = quick(Options::single(scratch.path())).configure(|it| it.history_window_s = 1);
    let server = Server::start(options).await.unwrap();
    let kv = server.handle();
    let mut chance = StdRng::seed_from_u64(1);
    let mut peak = 0;
    for number in 0..400 {
        let mut value = vec![0; VALUE_BYTES];
        chance.fill(&mut value[..]);
        kv.put(KEYS[number % 4], value).await.unwrap();
        // The peak grows with the write rate, so limit the rate to 20 MiB/s on any machine.
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        peak = peak.max(bytes_of(&scratch.path().join("state")));
    }
    // Allow for a few seconds of history, plus deleted data whose space is not yet reclaimed.
    assert!(peak < 250 << 20, "{peak}");
    // Check the oldest retained revision instead of the disk usage. The newest RocksDB tables mix values and
    // tombstones, and are not compacted out of level 0 until more tables accumulate.
    let (last, until) = (kv.revision().0, tokio::time::Instant::now() + DEADLINE);
    loop {
        match kv.history().revision_at(1).await {
            Err(Error::Before { oldest: Some(oldest), .. }) if oldest.revision == last => break,
            other => assert!(tokio::time::Instant::now() < until, "the last of the past stays: {other:?}"),
        }
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    server.stop().await.unwrap();
}

fn bytes_of(directory: &Path) -> u64 {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    // Files may be deleted during the scan.
    let bytes = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => bytes_of(&entry.path()),
        found => found.map_or(0, |found| found.len()),
    };
    entries.map(bytes).sum()
}

#[tokio::test]
async fn history_space_is_reclaimed_without_writes() {
    let scratch = tempfile::tempdir().unwrap();
    let engine = Arc::new(RocksEngine::open(scratch.path()).unwrap());
    let local = Local::new(engine.clone());
    let mut chance = StdRng::seed_from_u64(1);
    for number in 0..64 {
        let mut value = vec![0; 1 << 20];
        chance.fill(&mut value[..]);
        local.put(KEYS[number % 4], value);
        if number % 16 == 15 {
            assert!(engine.flush().unwrap(), "there is space");
        }
    }
    assert!(engine.size_bytes() > 60 << 20, "{}", engine.size_bytes());
    local.compact(Revision(65)).await.unwrap();
    wait_for("the space of the past", || (engine.size_bytes() < 8 << 20).then_some(())).await;
}

/// An engine that cannot flush while `full` is set.
struct SmallDisk {
    inner: MemoryEngine,
    full: AtomicBool,
}

impl Engine for SmallDisk {
    fn reader_at(&self, blocking: Blocking) -> Arc<dyn Reader> {
        self.inner.reader_at(blocking)
    }

    fn write_at(&self, blocking: Blocking, batch: &Batch) -> Result<(), engine::Error> {
        self.inner.write_at(blocking, batch)
    }

    fn flush(&self) -> Result<bool, engine::Error> {
        Ok(!self.full.load(Ordering::Relaxed) && self.inner.flush()?)
    }

    fn checkpoint(&self, into: &Path, key: &[u8]) -> Result<Option<Bytes>, engine::Error> {
        self.inner.checkpoint(into, key)
    }

    fn restore(&self, from: &Path) -> Result<(), engine::Error> {
        self.inner.restore(from)
    }

    fn size_bytes(&self) -> u64 {
        self.inner.size_bytes()
    }
}

#[test]
fn garbage_collection_pauses_while_its_tombstones_cannot_be_flushed() {
    let engine = Arc::new(SmallDisk { inner: MemoryEngine::new(), full: true.into() });
    let local = Local::new(engine.clone());
    let overwrite = |key: &str, times| {
        for _ in 0..=times {
            local.put(key, "v");
        }
        local.run(Command::Compact(Revision(local.machine.revisions().current))).unwrap();
    };
    let step = || local.machine.gc().step(i64::MAX).unwrap();
    let collect = || std::iter::repeat_with(step).find(|step| *step != GcStep::More).unwrap();
    // A tombstone is as large as its key.
    overwrite(&"k".repeat(1 << 20), (GC_BYTES_PER_FLUSH >> 20) + 1);
    assert_eq!(collect(), GcStep::NoSpace);

    overwrite("other", 100);
    let before = engine.size_bytes();
    assert_eq!((collect(), engine.size_bytes()), (GcStep::NoSpace, before));
    engine.full.store(false, Ordering::Relaxed);
    assert_eq!(collect(), GcStep::Done);
    assert!(engine.size_bytes() < before);
}
