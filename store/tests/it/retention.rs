//! Tests per-prefix retention, authors and purges against a model that retains everything.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use raft::StateMachine;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use store::auth::Caller;
use store::backup::restore::{self, PointInTime};
use store::engine::{Engine, memory::MemoryEngine, rocks::RocksEngine};
use store::machine::{GcStep, command::Command};
use store::mvcc::retention::Plan;
use store::mvcc::{Failure, layout};
use store::{Handle, Options, Server};
use store_client::memory::MemoryKv;
use store_client::past::{Author, Changes, Past, Record, Retention, Rule};
use store_client::testing::{list, put};
use store_client::{Error, KeyRange, Kv, Op, Range, Revision, Txn};

use crate::cluster::wait_until;
use crate::history::skip;
use crate::local::Local;
use crate::single::quick;

const KEYS: [&str; 8] = ["a", "a/1", "a/x/1", "a/x/2", "a/y/1", "b/1", "b/x/1", "c"];
const PREFIXES: [&str; 6] = ["", "a", "a/", "a/x/", "b/", "c"];

fn retention(rules: &[(&str, u64)]) -> Retention {
    let rules = rules.iter().map(|&(prefix, seconds)| Rule { prefix: prefix.to_owned(), seconds });
    Retention::default().configure(|it| it.rules = rules.collect())
}

/// Builds a garbage collection plan that assumes one revision per second and an expired history window.
fn plan(local: &Local, retention: &Retention) -> Plan {
    let newest = local.machine.revisions().current;
    let ago = retention.rules.iter().map(|rule| (rule.seconds, (newest - rule.seconds as i64).max(0)));
    Plan { retention: retention.clone(), revisions_ago: ago.collect(), ..Plan::uniform(i64::MAX) }
}

fn of(success: Vec<Op>) -> Txn {
    Txn { success, ..Txn::default() }
}

/// Compacts all revisions and runs garbage collection to completion.
fn collect(local: &Local, retention: &Retention) {
    let revisions = local.machine.revisions();
    if revisions.compacted < revisions.current {
        local.run(Command::Compact(Revision(revisions.current))).unwrap();
    }
    while local.machine.gc().step_by(&plan(local, retention)).unwrap() == GcStep::More {}
}

async fn retaining(retention: Retention) -> Server {
    Server::start(quick(Options::in_memory()).configure(|it| it.history_retention = retention)).await.unwrap()
}

fn floor(local: &Local, prefix: &'static str) -> i64 {
    local.machine.oldest_of(&KeyRange::prefix(prefix)).all.0
}

fn at(keys: KeyRange, revision: i64) -> Range {
    Range::new(keys).configure(|it| {
        it.revision = Revision(revision);
        it.limit = usize::MAX;
    })
}

fn all_changes(local: &Local, keys: &KeyRange, limit: usize) -> Vec<Record> {
    let mut request = Changes { keys: keys.clone(), after: Revision(0), until: Revision(0), limit };
    let mut records = Vec::new();
    loop {
        let page = local.machine.past_changes(&Caller::Trusted, &request).unwrap();
        records.extend(page.records);
        let Some(next) = page.next else { return records };
        assert!(request.until.0 == 0 || next < request.until, "each page gets further");
        request.until = next;
    }
}

fn entries(engine: &dyn Engine, table: u8) -> usize {
    let (reader, (lower, upper)) = (engine.reader(), layout::table(table));
    let mut cursor = reader.cursor(&lower, &upper);
    cursor.seek(&lower).unwrap();
    let mut count = 0;
    while cursor.entry().is_some() {
        count += 1;
        cursor.next().unwrap();
    }
    count
}

fn random_retention(chance: &mut StdRng) -> Retention {
    let count = chance.random_range(0..4);
    let rules: Vec<_> = (0..count)
        .map(|_| (*PREFIXES.choose(chance).unwrap(), *[0, 5, 20, 1000].choose(chance).unwrap()))
        .collect();
    let bytes_max = *[300, 1500, u64::MAX, u64::MAX].choose(chance).unwrap();
    retention(&rules).configure(|it| {
        it.bytes_max = bytes_max;
        it.group_depth = chance.random_range(0..3);
        it.has_tenants = chance.random();
    })
}

fn random_txn(chance: &mut StdRng) -> Txn {
    let keys: Vec<&'static str> = KEYS.choose_multiple(chance, 2).copied().collect();
    let value = chance.random_range(0..1000).to_string();
    of(match chance.random_range(0..10) {
        0 | 1 => vec![Op::delete(keys[0])],
        2 => vec![Op::Delete { keys: KeyRange::prefix(*PREFIXES.choose(chance).unwrap()), prev_kv: false }],
        3 => vec![Op::put(keys[0], value), Op::delete(keys[1])],
        4 => vec![Op::put(keys[0], value.clone()), Op::put(keys[1], value)],
        _ => vec![Op::put(keys[0], value)],
    })
}

/// Checks that every read and change listing either matches the model or is rejected.
async fn compare(local: &Local, model: &MemoryKv, context: &str) {
    let ranges = PREFIXES.map(KeyRange::prefix).into_iter().chain(KEYS.map(|key| KeyRange::Key(key.into())));
    for keys in ranges {
        let oldest = local.machine.oldest_of(&keys).all;
        for revision in 1..=model.revision().0 {
            let range = at(keys.clone(), revision);
            match local.machine.past_page(&Caller::Trusted, &range) {
                Ok(found) => {
                    assert_eq!(
                        found.kvs,
                        model.range(range).await.unwrap().kvs,
                        "{context}: {keys:?} at {revision}"
                    );
                }
                Err(Failure::Refused(Error::Compacted { oldest: named })) => {
                    assert!(revision < oldest.0 && named == oldest, "{context}: {keys:?} at {revision}");
                }
                Err(other) => panic!("{context}: {other:?}"),
            }
        }
        let request = Changes { keys: keys.clone(), after: Revision(0), until: Revision(0), limit: 0 };
        let mut expected = model.changes(request).await.unwrap().records;
        expected.retain(|record| {
            record.revision > local.machine.oldest_of(&KeyRange::Key(record.key.clone())).all
        });
        assert_eq!(all_changes(local, &keys, 3), expected, "{context}: changes of {keys:?}");
    }
}

async fn run_against_the_model(seed: u64) {
    let context = format!("replay with seed {seed}");
    let mut chance = StdRng::seed_from_u64(seed);
    let scratch = tempfile::tempdir().unwrap();
    let (engine, model) = (Arc::new(MemoryEngine::new()), MemoryKv::new());
    let (mut local, twin) = (Local::new(engine.clone()), Local::in_memory());
    let mut retention = random_retention(&mut chance);
    for round in 0..12_u64 {
        for number in 0..chance.random_range(1..12) {
            let (txn, author) =
                (random_txn(&mut chance), Author { unix_us: round * 100 + number, name: "ann".into() });
            let command = if chance.random_bool(0.7) {
                model.txn_by(txn.clone(), author.clone()).await.unwrap();
                Command::TxnBy(txn, author)
            } else {
                model.txn(txn.clone()).await.unwrap();
                Command::Txn(txn)
            };
            local.run(command.clone()).unwrap();
            twin.run(command).unwrap();
        }
        let revisions = local.machine.revisions();
        if revisions.compacted < revisions.current {
            let compact =
                Command::Compact(Revision(chance.random_range(revisions.compacted + 1..=revisions.current)));
            local.run(compact.clone()).unwrap();
            twin.run(compact).unwrap();
        }
        assert!(engine.flush().unwrap());
        let floors =
            |local: &Local| KEYS.map(|key| local.machine.oldest_of(&KeyRange::Key(key.into())).all.0);
        let before = floors(&local);
        let steps = chance.random_range(0..8);
        let is_done = (0..steps)
            .any(|_| local.machine.gc().step_by(&plan(&local, &retention)).unwrap() == GcStep::Done);
        for ((key, before), after) in KEYS.iter().zip(before).zip(floors(&local)) {
            let seconds = retention.rule_of(key.as_bytes()).map_or(0, |rule| rule.seconds as i64);
            let due = (revisions.current - seconds).min(local.machine.revisions().compacted).max(before);
            assert!(after >= before && (!is_done || after >= due), "{context}: {key} is kept too long");
            assert!(retention.bytes_max < u64::MAX || after <= due, "{context}: {key} is removed too early");
        }
        match chance.random_range(0..6) {
            0 => {
                engine.crash_after(|batches| chance.random_range(0..=batches));
                (local, retention) = (local.reopen(), random_retention(&mut chance));
            }
            1 => {
                let (image, kept) = (scratch.path().join(round.to_string()), floors(&local));
                local.machine.checkpoint(&image).unwrap();
                while local.machine.gc().step(i64::MAX).unwrap() == GcStep::More {}
                local.machine.restore(&image).unwrap();
                assert_eq!(floors(&local), kept, "{context}: an image has the floors");
            }
            _ => {}
        }
        compare(&local, &model, &context).await;
        let hash = |local: &Local| local.machine.hash(Revision(0)).unwrap();
        assert_eq!(hash(&local), hash(&twin), "{context}: S5");
    }
    local.put("last", "");
    collect(&local, &Retention::default());
    let left = (entries(engine.as_ref(), layout::VERSIONS), entries(engine.as_ref(), layout::LOG));
    assert_eq!(
        left,
        (list(&model, "", 0).await.len() + 1, 1),
        "{context}: without rules nothing stays behind"
    );
}

#[tokio::test]
async fn retention_agrees_with_the_model_across_crashes_images_and_rule_changes() {
    for seed in store_client::testing::seeds(60) {
        run_against_the_model(seed).await;
    }
}

#[test]
fn a_flood_shortens_the_history_of_its_own_group() {
    let engine = Arc::new(MemoryEngine::new());
    let mut local = Local::new(engine.clone());
    let retention = retention(&[("r/", 1_000_000)]).configure(|it| {
        it.bytes_max = 200_000;
        it.group_depth = 2;
    });
    for round in 0..4 {
        for _ in 0..10 {
            local.put("r/quiet/k", vec![7; 1000]);
        }
        for _ in 0..1500 {
            local.put("r/loud/k", vec![7; 1000]);
        }
        collect(&local, &retention);
        let kept = local.machine.revisions().current - floor(&local, "r/loud/");
        assert_eq!(floor(&local, "r/quiet/"), 1);
        assert!((140..190).contains(&kept), "what the budget leaves: {kept}");
        assert!(entries(engine.as_ref(), layout::VERSIONS) < 195);
        if round == 1 {
            local = local.reopen();
        }
    }
    assert_eq!(all_changes(&local, &KeyRange::prefix("r/quiet/"), 7).len(), 40);
    collect(&local, &retention.configure(|it| it.bytes_max = 20_000));
    let changes =
        ["r/quiet/", "r/loud/"].map(|prefix| all_changes(&local, &KeyRange::prefix(prefix), 0).len());
    assert!(changes.iter().all(|count| (7..=11).contains(count)), "a small budget is shared: {changes:?}");
}

#[test]
fn a_tenant_that_floods_many_groups_shortens_only_its_own_history() {
    let local = Local::in_memory();
    let retention = retention(&[("", 1_000_000)]).configure(|it| {
        it.bytes_max = 600_000;
        it.group_depth = 1;
        it.has_tenants = true;
    });
    // Create more tenants than the limit on retention groups.
    for batch in 0..50 {
        let puts = (0..100).map(|tenant| Op::put(format!("0/t{batch}-{tenant}/k"), ""));
        local.run(Command::Txn(of(puts.collect()))).unwrap();
    }
    // The quiet tenant writes more history to its one key group than the flooding tenant writes to any single
    // group.
    for _ in 0..100 {
        local.put("0/quiet/k", vec![7; 1000]);
    }
    for number in 0..1000 {
        local.put(&format!("{}/loud/{}", number % 20, number % 3), vec![7; 1000]);
    }
    collect(&local, &retention);
    let local = local.reopen();
    assert_eq!((floor(&local, "0/quiet/"), floor(&local, "0/t")), (1, 1));
    let kept = all_changes(&local, &KeyRange::prefix("0/loud/"), 0).len();
    assert!((5..15).contains(&kept), "{kept} of 50 changes");
}

#[test]
fn a_page_of_changes_limits_scanning_of_other_keys() {
    let local = Local::in_memory();
    let rare = local.put("rare", "");
    let long = "k".repeat(60_000);
    for _ in 0..500 {
        local.put(&long, "");
    }
    let first = |keys| {
        let request = Changes { keys, after: Revision(0), until: Revision(0), limit: 10 };
        let page = local.machine.past_changes(&Caller::Trusted, &request).unwrap();
        (page.records.len(), page.next.is_some())
    };
    assert_eq!(first(KeyRange::prefix("r")), (0, true), "S8");
    assert_eq!(first(KeyRange::Key("rare".into())), (1, false), "one key is found by its versions");
    assert_eq!(all_changes(&local, &KeyRange::prefix("r"), 10)[0].revision.0, rare);
}

#[test]
fn a_time_resolves_to_a_revision_between_leader_timestamps() {
    let local = Local::in_memory();
    let mut times = BTreeMap::new();
    for second in 100..110 {
        for micros in [100, 200, 500_000] {
            let author = Author { unix_us: second * 1_000_000 + micros, name: Bytes::new() };
            local.run(Command::TxnBy(of(vec![Op::put("k", "")]), author.clone())).unwrap();
            times.insert(author.unix_us, Revision(local.machine.revisions().current));
        }
        // Simulate a leader that read its clock before the last write was applied.
        local.run(Command::RecordTime { unix_ms: second * 1000 + 499 }).unwrap();
    }
    let mut before = None;
    for (time, revision) in times {
        assert_eq!(local.machine.exact_revision_at(time - 1).unwrap(), before);
        assert_eq!(local.machine.exact_revision_at(time).unwrap(), Some(revision));
        assert_eq!(local.machine.time_of(revision).unwrap(), Some(time));
        before = Some(revision);
    }
    let nameless = Revision(local.put("k", ""));
    assert_eq!(local.machine.time_of(nameless).unwrap(), None);
    local.run(Command::RecordTime { unix_ms: 200_000 }).unwrap();
    assert_eq!(local.machine.time_of(nameless).unwrap(), Some(200_000_000));
    assert_eq!(local.machine.exact_revision_at(199_000_000).unwrap(), before);
    assert_eq!(local.machine.exact_revision_at(200_000_000).unwrap(), Some(nameless));
}

#[test]
fn a_delayed_write_does_not_pull_later_writes_into_the_past() {
    let local = Local::in_memory();
    // The first author's clock is ahead, and the last write was delayed.
    let [_, before, _, delayed] = [9_000_000, 100_100, 100_900, 100_200].map(|unix_ms| {
        let author = Author { unix_us: unix_ms * 1000, name: Bytes::new() };
        local.run(Command::TxnBy(of(vec![Op::put("k", "")]), author)).unwrap();
        Revision(local.machine.revisions().current)
    });
    local.run(Command::RecordTime { unix_ms: 101_000 }).unwrap();
    assert_eq!(local.machine.exact_revision_at(100_500_000).unwrap(), Some(before));
    assert_eq!(local.machine.exact_revision_at(100_900_000).unwrap(), Some(delayed));
}

#[test]
fn a_lagging_clock_is_distinguished_from_a_corrected_one() {
    let local = Local::in_memory();
    // The last five timestamps come from a clock that is ahead.
    for second in (100..110).chain(9000..9005) {
        local.put("k", "");
        local.run(Command::RecordTime { unix_ms: second * 1000 }).unwrap();
    }
    for (second, is_behind) in [(5, true), (103, true), (115, false), (9001, true), (9005, false)] {
        assert_eq!(local.machine.is_clock_behind(second * 1000).unwrap(), is_behind, "{second}");
    }
    let before = Revision(local.machine.revisions().current);
    let author = Author { unix_us: 5_000_000, name: Bytes::new() };
    local.run(Command::TxnBy(of(vec![Op::delete("k")]), author)).unwrap();
    assert_eq!(local.machine.exact_revision_at(9_004_500_000).unwrap(), Some(before));
}

#[test]
fn a_purge_erases_the_old_values_of_one_key_once_it_is_compacted() {
    let scratch = tempfile::tempdir().unwrap();
    let engine = Arc::new(RocksEngine::open(scratch.path()).unwrap());
    let local = Local::new(engine.clone());
    let retention = retention(&[("", 1000)]).configure(|it| it.purge_prefix = Some("purged:".to_owned()));
    let written = [("s", 5000), ("s2", 3), ("s", 4), ("s2", 5), ("s", 6), ("purged:s", 0), ("s", 7)];
    let revisions = written.map(|(key, bytes)| local.put(key, vec![7; bytes]));
    let values = |local: &Local| {
        let found = written.iter().zip(revisions).map(|((key, _), revision)| {
            let page = local.machine.past_page(&Caller::Trusted, &at(KeyRange::Key((*key).into()), revision));
            page.map(|page| (page.kvs[0].version, page.kvs[0].value.len())).unwrap()
        });
        found.collect::<Vec<_>>()
    };
    let before = values(&local);
    local.run(Command::Compact(Revision(revisions[4]))).unwrap();
    while local.machine.gc().step_by(&plan(&local, &retention)).unwrap() == GcStep::More {}
    assert_eq!(values(&local), before, "not while a watch may need them");
    local.run(Command::Compact(Revision(revisions[5]))).unwrap();
    let hash = local.machine.hash(Revision(0)).unwrap();
    while local.machine.gc().step_by(&plan(&local, &retention)).unwrap() == GcStep::More {}
    assert_eq!(local.machine.hash(Revision(0)).unwrap(), hash, "S5");
    let local = local.reopen();
    collect(&local, &retention);
    assert_eq!(values(&local), [(0, 0), (1, 3), (0, 0), (2, 5), (3, 6), (1, 0), (4, 7)]);
    assert_eq!(all_changes(&local, &KeyRange::Key("s".into()), 0).len(), 4);
    assert_eq!(engine.reader().verify(b"", 0).unwrap(), None, "no long value is left");
    collect(&local, &Retention::default());
    assert_eq!(entries(engine.as_ref(), layout::VERSIONS), 3);
}

#[tokio::test]
async fn a_fast_writer_loses_its_own_history_within_the_window() {
    let history_retention = retention(&[("", 86_400)]).configure(|it| {
        it.bytes_max = 4 << 20;
        it.has_tenants = true;
    });
    let server = retaining(history_retention).await;
    let kv = server.handle();
    let old = put(&kv, "quiet/k", "old").await;
    put(&kv, "quiet/k", "new").await;
    while kv.oldest(KeyRange::prefix("loud/")).await.unwrap().all <= old {
        assert!(kv.revision().0 < 200, "the window grows without a bound");
        kv.txn(of(vec![Op::put("loud/k", vec![7; 1 << 20])])).await.unwrap();
        skip(1).await;
    }
    assert_eq!(kv.page_at(at(KeyRange::prefix("quiet/"), old.0)).await.unwrap().kvs[0].value, "old");
    server.stop().await.unwrap();
}

#[tokio::test]
async fn a_retention_of_zero_ends_at_the_compaction_even_if_the_member_still_has_the_versions() {
    let history_retention = retention(&[("", 86_400), ("brief/", 0), ("brief/kept/", 86_400)]);
    let server = retaining(history_retention).await;
    let kv = server.handle();
    let old = put(&kv, "brief/k", "old").await;
    let new = put(&kv, "brief/k", "new").await;
    assert_eq!(kv.page_at(at(KeyRange::prefix("brief/"), old.0)).await.unwrap().kvs[0].value, "old");

    // According to this member's own revision ages, the history window has not expired yet. The same happens
    // on a follower that was offline while the leader kept running.
    kv.compact(new).await.unwrap();
    for (prefix, is_expired) in
        [("brief/k/", true), ("brief/", true), ("", true), ("brief/kept/", false), ("c", false)]
    {
        let keys = KeyRange::prefix(prefix);
        let floor = if is_expired { new } else { Revision(1) };
        assert_eq!(kv.oldest(keys.clone()).await.unwrap().all, floor, "{prefix}");
        match kv.page_at(at(keys, old.0)).await {
            Err(Error::Compacted { oldest }) => assert!(is_expired && oldest == new, "{prefix}"),
            other => assert!(!is_expired && other.is_ok(), "{prefix}: {other:?}"),
        }
    }
    assert_eq!(kv.oldest(KeyRange::prefix("")).await.unwrap().any, Revision(1));
    for revision in [new.0, 0] {
        assert_eq!(kv.page_at(at(KeyRange::prefix("brief/"), revision)).await.unwrap().kvs[0].value, "new");
    }
    server.stop().await.unwrap();
}

async fn put_by_ann(kv: &Handle, key: &'static str, value: &'static str) -> Revision {
    let author = Author { unix_us: 1, name: "ann".into() };
    kv.txn_by(of(vec![Op::put(key, value)]), author).await.unwrap().revision
}

async fn authors(kv: &Handle, key: &'static str) -> Vec<Option<Bytes>> {
    let request =
        Changes { keys: KeyRange::Key(key.into()), after: Revision(0), until: Revision(0), limit: 0 };
    let records = kv.past().unwrap().changes(request).await.unwrap().records;
    records.into_iter().map(|record| record.author.map(|author| author.name)).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_keeps_a_prefix_beyond_its_window_and_a_restore_goes_to_the_highest_floor() {
    let scratch = tempfile::tempdir().unwrap();
    let history_retention = retention(&[("kept/", 3600)]);
    let options = quick(Options::single(scratch.path().join("old")));
    let server = Server::start(options.configure(|it| {
        it.history_window_s = 1;
        it.history_retention = history_retention;
    }))
    .await
    .unwrap();
    let kv = server.handle();
    put(&kv, "brief", "1").await;
    let old = put_by_ann(&kv, "kept/k", "1").await;
    put_by_ann(&kv, "kept/k", "2").await;
    let newest = put(&kv, "brief", "2").await;
    let oldest = async || kv.oldest(KeyRange::prefix("")).await.unwrap().all;
    wait_until("the window to end", async || oldest().await >= newest).await;
    assert_eq!(kv.page_at(at(KeyRange::prefix("kept/"), old.0)).await.unwrap().kvs[0].value, "1");
    assert_eq!(authors(&kv, "kept/k").await, [Some("ann".into()), Some("ann".into())]);
    for refused in [
        kv.page_at(at(KeyRange::prefix(""), old.0)).await,
        kv.range(at(KeyRange::prefix("kept/"), old.0)).await,
    ] {
        assert!(matches!(refused, Err(Error::Compacted { oldest }) if oldest == newest), "{refused:?}");
    }

    let image = scratch.path().join("image");
    crate::backup::save(&kv, &image).await;
    server.stop().await.unwrap();
    let target = scratch.path().join("new");
    let plan = crate::backup::plan(&image, target.clone());
    let partial = restore::run(&restore::Plan { moment: PointInTime::Revision(old.0), ..plan.clone() });
    assert!(partial.is_err(), "the image has only some of the keys of then");
    restore::run(&restore::Plan { bump: 0, ..plan }).unwrap();
    let options =
        quick(Options::single(&target)).configure(|it| it.history_retention = retention(&[("kept/", 3600)]));
    let server = Server::start(options).await.unwrap();
    let kv = server.handle();
    assert_eq!(kv.page_at(at(KeyRange::prefix("kept/"), old.0)).await.unwrap().kvs[0].value, "1");
    assert_eq!(kv.oldest(KeyRange::prefix("brief")).await.unwrap().all, newest);
    server.stop().await.unwrap();
}
