//! Tests typed values, mostly over a store that fails on cue.

use std::collections::VecDeque;
use std::net::TcpListener;
use std::sync::Arc;

use async_trait::async_trait;
use futures::future::join_all;
use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use store::client::remote::{self, RemoteKv};
use store::limits::{TYPED_CONFLICTS_MAX, TYPED_PAGE_KEYS, TYPED_REQUEST_ATTEMPTS};
use store::typed::{Cache, Collection, Error, Snapshot};
use store::{CancellationToken, Listeners, Options, Server};
use store_client::memory::MemoryKv;
use store_client::testing::DEADLINE;
use store_client::{
    Error as StoreError, Kv, Lease, LeaseId, Op, Outage, Range, RangeResult, Revision, Txn, TxnResult, Watch,
    WatchStream,
};
use tokio::time::timeout;

/// What happens to one transaction or page.
#[derive(Clone, Copy, Debug)]
enum Fault {
    None,
    NoLeader,
    NoSpace,
    /// The transaction is applied, but its response is lost.
    LostResponse,
    /// The transaction times out, and is kept in [`Script::late`].
    Late,
    /// Another client first writes this value to `n/x`.
    Put(&'static str),
    /// Another client first deletes `n/x`.
    Delete,
    /// Another client first writes 7 to `n/x`, and compacts the history.
    Compact,
}

#[derive(Default)]
struct Script {
    faults: VecDeque<Fault>,
    late: Vec<Txn>,
    /// Ends the open watches.
    disconnect: CancellationToken,
}

#[derive(Clone, Default)]
struct Faulty {
    store: MemoryKv,
    script: Arc<Mutex<Script>>,
}

impl Faulty {
    fn numbers(&self, faults: &[Fault]) -> Collection<u64> {
        self.script.lock().faults = faults.iter().copied().collect();
        Collection::new(self.clone(), "n/")
    }

    async fn write(&self, success: Vec<Op>) -> Revision {
        self.store.txn(Txn { success, ..Txn::default() }).await.unwrap().revision
    }

    fn disconnect(&self) {
        std::mem::take(&mut self.script.lock().disconnect).cancel();
    }

    async fn next_fault(&self) -> Result<Fault, StoreError> {
        let fault = self.script.lock().faults.pop_front().unwrap_or(Fault::None);
        let other = match fault {
            Fault::None | Fault::LostResponse | Fault::Late => return Ok(fault),
            Fault::NoLeader => return Err(StoreError::Outage(Outage::NoLeader)),
            Fault::NoSpace => return Err(StoreError::NoSpace(String::new())),
            Fault::Put(value) => Op::put("n/x", value),
            Fault::Delete => Op::delete("n/x"),
            Fault::Compact => Op::put("n/x", "7"),
        };
        let revision = self.write(vec![other]).await;
        if matches!(fault, Fault::Compact) {
            self.store.compact(revision).await?;
        }
        Ok(fault)
    }
}

#[async_trait]
impl Kv for Faulty {
    async fn range(&self, range: Range) -> Result<RangeResult, StoreError> {
        self.store.range(range).await
    }

    async fn page(&self, range: Range) -> Result<RangeResult, StoreError> {
        self.next_fault().await?;
        self.store.page(range).await
    }

    async fn txn(&self, txn: Txn) -> Result<TxnResult, StoreError> {
        match self.next_fault().await? {
            Fault::LostResponse => drop(self.store.txn(txn).await),
            Fault::Late => self.script.lock().late.push(txn),
            _ => return self.store.txn(txn).await,
        }
        Err(StoreError::Timeout(String::new()))
    }

    async fn watch(&self, watch: Watch) -> Result<WatchStream, StoreError> {
        let disconnected = self.script.lock().disconnect.clone().cancelled_owned();
        let lost = stream::iter([Err(StoreError::Unavailable(String::new()))]);
        Ok(Box::pin(self.store.watch(watch).await?.take_until(disconnected).chain(lost)))
    }

    async fn read_revision(&self) -> Result<Revision, StoreError> {
        self.store.read_revision().await
    }

    async fn lease_grant(&self, id: LeaseId, ttl_s: i64) -> Result<Lease, StoreError> {
        self.store.lease_grant(id, ttl_s).await
    }

    async fn lease_revoke(&self, id: LeaseId) -> Result<Revision, StoreError> {
        self.store.lease_revoke(id).await
    }

    async fn lease_keep_alive(&self, id: LeaseId) -> Result<Lease, StoreError> {
        self.store.lease_keep_alive(id).await
    }

    async fn lease_time_to_live(&self, id: LeaseId, keys: bool) -> Result<Lease, StoreError> {
        self.store.lease_time_to_live(id, keys).await
    }

    async fn compact(&self, revision: Revision) -> Result<(), StoreError> {
        self.store.compact(revision).await
    }
}

fn increment(number: Option<u64>) -> Option<u64> {
    Some(number.unwrap_or(0) + 1)
}

async fn value(numbers: &Collection<u64>, key: &str) -> Option<u64> {
    numbers.get(key).await.unwrap().map(|entry| entry.value)
}

async fn reach(cache: &mut Cache<u64>, revision: Revision) -> Snapshot<u64> {
    timeout(DEADLINE, cache.wait_for(|snapshot| snapshot.revision() >= revision)).await.unwrap().unwrap()
}

fn content(snapshot: &Snapshot<u64>) -> Vec<(&str, u64)> {
    snapshot.iter().map(|(key, entry)| (key, entry.value)).collect()
}

#[tokio::test]
async fn collections_work_on_an_embedded_and_on_a_remote_store() {
    let socket = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoints = vec![format!("http://{}", socket.local_addr().unwrap())];
    let listeners = Listeners::new(Vec::new(), vec![socket]);
    let server = Server::start_on(Options::in_memory(), listeners).await.unwrap();
    let store = server.handle();
    let remote = RemoteKv::new(remote::Options::new(endpoints)).unwrap();

    for numbers in [Collection::<u64>::new(store.clone(), "embedded/"), Collection::new(remote, "remote/")] {
        let first = numbers.put("x", &1).await.unwrap();
        let mut cache = numbers.cache().await.unwrap();
        assert_eq!(numbers.create("x", &9).await.unwrap(), None);
        assert_eq!(numbers.update("x", |_| None).await.unwrap(), None);
        for updated in join_all((0..5).map(|_| numbers.update("x", increment))).await {
            assert!(updated.unwrap().is_some());
        }
        assert_eq!(numbers.compare_and_swap("x", first, None).await.unwrap(), None);
        assert_eq!(numbers.compare_and_swap("absent", first, Some(&9)).await.unwrap(), None);

        // An update through a view without a lease keeps the key's lease.
        let lease = store.lease_grant(LeaseId(0), 600).await.unwrap().id;
        numbers.clone().with_lease(lease).create("y", &1).await.unwrap().unwrap();
        let updated = numbers.update("y", increment).await.unwrap().unwrap();
        assert_eq!(content(&reach(&mut cache, updated.revision).await), [("x", 6), ("y", 2)]);
        let revoked = store.lease_revoke(lease).await.unwrap();
        assert_eq!(content(&reach(&mut cache, revoked).await), [("x", 6)]);

        assert!(numbers.delete("x").await.unwrap());
        assert!(!numbers.delete("x").await.unwrap());
    }

    let mut cache = Collection::<u64>::new(store, "embedded/").cache().await.unwrap();
    server.stop().await.unwrap();
    let stopped = timeout(DEADLINE, cache.changed()).await.unwrap();
    assert!(matches!(stopped, Err(Error::Store(StoreError::Outage(Outage::Stopped)))), "{stopped:?}");
    assert!(cache.snapshot().is_err());
}

#[tokio::test(start_paused = true)]
async fn an_update_is_applied_at_most_once() {
    use Fault::{Delete, Late, LostResponse, NoLeader, NoSpace, Put};
    let attempts = TYPED_REQUEST_ATTEMPTS as usize;
    // The initial value, the faults, the result, and the value after all late requests have arrived.
    let rows = [
        (Some(10), vec![NoLeader; attempts - 1], "written", 11),
        (Some(10), vec![NoLeader; attempts], "refused", 10),
        (Some(10), vec![Put("20")], "written", 21),
        (Some(10), vec![Delete], "written", 1),
        (Some(10), vec![Put("20"); TYPED_CONFLICTS_MAX as usize], "contended", 20),
        (Some(10), vec![Late, NoLeader, Late], "written", 11),
        (Some(10), vec![LostResponse], "unknown", 11),
        (Some(10), vec![Late, LostResponse], "unknown", 11),
        // The expected value is there, but another client wrote it.
        (Some(10), vec![Late, Put("11")], "unknown", 11),
        (Some(10), vec![Late, NoSpace], "unknown", 11),
        (None, vec![Put("20")], "written", 21),
        // A second attempt would find the key absent again, and succeed.
        (None, vec![LostResponse, Delete], "unknown", 1),
    ];
    for (initial, faults, expected, last) in rows {
        let kv = Faulty::default();
        if let Some(initial) = initial {
            kv.numbers(&[]).put("x", &initial).await.unwrap();
        }
        let numbers = kv.numbers(&faults);
        let outcome = match numbers.update("x", increment).await {
            Ok(_) => "written",
            Err(Error::Contended { .. }) => "contended",
            Err(error) if error.is_outcome_unknown() => "unknown",
            Err(_) => "refused",
        };
        let late = std::mem::take(&mut kv.script.lock().late);
        for txn in late {
            kv.store.txn(txn).await.unwrap();
        }
        assert_eq!((outcome, value(&numbers, "x").await), (expected, Some(last)), "{faults:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_put_with_an_unknown_outcome_is_not_repeated() {
    let numbers = Faulty::default().numbers(&[Fault::NoLeader, Fault::LostResponse]);
    assert!(numbers.put("x", &1).await.unwrap_err().is_outcome_unknown());
    assert_eq!(value(&numbers, "x").await, Some(1));
}

#[tokio::test(start_paused = true)]
async fn undecodable_values_are_reported_and_never_written() {
    let kv = Faulty::default();
    let numbers = kv.numbers(&[]);
    kv.write(vec![Op::put("n/x", "1"), Op::put("n/y", "2"), Op::put(&b"n/\xff"[..], "3")]).await;
    let mut cache = numbers.cache().await.unwrap();
    let broken = kv.write(vec![Op::put("n/x", "one")]).await;

    let error = numbers.update("x", increment).await.unwrap_err();
    assert!(matches!(error, Error::Decode { revision, .. } if revision == broken), "{error}");
    let snapshot = reach(&mut cache, broken).await;
    assert_eq!((content(&snapshot), snapshot.undecodable().count()), (vec![("y", 2)], 2));

    numbers.compare_and_swap("x", broken, Some(&4)).await.unwrap().unwrap();
    let repaired = kv.write(vec![Op::delete(&b"n/\xff"[..])]).await;
    let snapshot = reach(&mut cache, repaired).await;
    assert_eq!((content(&snapshot), snapshot.undecodable().count()), (vec![("x", 4), ("y", 2)], 0));

    let floats = Collection::<f64>::new(kv, "f/");
    assert!(matches!(floats.put("x", &f64::NAN).await, Err(Error::Encode { .. })));
    assert_eq!(floats.get("x").await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn all_pages_of_a_list_have_one_revision() {
    // `n/x` is on the second page. A compaction restarts the list, which then includes the new value.
    for (fault, expected) in [(Fault::Put("7"), 1), (Fault::Compact, 7), (Fault::NoLeader, 1)] {
        let kv = Faulty::default();
        kv.write((0..TYPED_PAGE_KEYS).map(|at| Op::put(format!("n/{at}"), "0")).collect()).await;
        kv.write(vec![Op::put("n/x", "1"), Op::put("n0", "outside")]).await;
        let mut cache = kv.numbers(&[Fault::None, fault]).cache().await.unwrap();
        let listed = cache.snapshot().unwrap();
        assert_eq!(
            (listed.len(), listed.get("x").unwrap().value),
            (TYPED_PAGE_KEYS + 1, expected),
            "{fault:?}"
        );
        let latest = reach(&mut cache, kv.store.revision()).await;
        assert_eq!(latest.get("x").map(|entry| entry.value), value(&kv.numbers(&[]), "x").await);
    }
}

#[tokio::test(start_paused = true)]
async fn a_cache_recovers_from_disconnection_and_compaction_until_it_is_dropped() {
    let kv = Faulty::default();
    // The first list succeeds. The one after the compaction fails once.
    let mut cache = kv.numbers(&[Fault::None, Fault::NoLeader]).cache().await.unwrap();
    let written = kv.write(vec![Op::put("n/a", "1"), Op::put("n/b", "2")]).await;
    let old = reach(&mut cache, written).await;

    kv.disconnect();
    let missed = kv.write(vec![Op::put("n/c", "3")]).await;
    assert_eq!(content(&reach(&mut cache, missed).await), [("a", 1), ("b", 2), ("c", 3)]);
    assert_eq!(kv.script.lock().faults.len(), 1, "resuming needs no list");

    kv.disconnect();
    kv.write(vec![Op::delete("n/a")]).await;
    let compacted = kv.write(vec![Op::put("n/b", "4")]).await;
    kv.store.compact(compacted).await.unwrap();
    assert_eq!(content(&reach(&mut cache, compacted).await), [("b", 4), ("c", 3)]);
    assert!(kv.script.lock().faults.is_empty());
    assert_eq!(content(&old), [("a", 1), ("b", 2)]);

    let mut clone = cache.clone();
    drop(cache);
    let written = kv.write(vec![Op::delete("n/b")]).await;
    assert_eq!(content(&reach(&mut clone, written).await), [("c", 3)]);
    drop(clone);
    // The task holds the only other reference to the store.
    crate::cluster::wait_for("the task to stop", || (Arc::strong_count(&kv.script) == 1).then_some(())).await;
}
