//! Checks that three replicas stay linearizable through leader kills, a rolling restart, a wiped disk and a
//! restore. Uses only the public API. The store's own tests also run this file, with each engine.

#[path = "../../../harness/src/check/linear.rs"]
mod linear;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use futures::future::{join, join_all};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout_at};

use self::linear::{Model, Timed, Verdict};
use crate::store::client::{Kv as _, Op, Txn};
use crate::store::{Handle, Options, Replicas, Restore, Server};

/// Timeout per step, generous enough for an unoptimized build on a busy machine.
const STEP_MAX: Duration = Duration::from_secs(60);

/// Panics if the replicas with the indexes 0 to 2 lose a write or serve a stale read. `backup` is a scratch file.
pub async fn survive_faults(replicas: &Replicas, options: &dyn Fn(usize) -> Options, backup: &Path) {
    let (set, load) = (Set { replicas, options, servers: Mutex::default() }, Load::default());
    set.start(0..3).await;
    let faults = async {
        for _ in 0..2 {
            let leader = set.leader().await;
            // Dropping a server stops it without a flush or a transfer of leadership.
            drop(set.servers.lock().remove(&leader));
            set.leader().await;
            load.progress().await;
            set.start([leader]).await;
        }
        for at in 0..3 {
            set.stop(at).await;
            set.start([at]).await;
        }
        let leader = set.leader().await;
        set.wipe(leader).await;
        set.start([leader]).await;
    };
    load.during(&set, faults).await;

    // A restore discards later writes, so there is no load from the backup until the restore.
    set.handle(0).backup(backup).await.unwrap();
    for at in 0..3 {
        set.wipe(at).await;
    }
    replicas.restore(&Restore::new(backup), options(1)).await.unwrap();
    set.start(0..3).await;
    load.during(&set, async {
        set.stop(1).await;
        set.start([1]).await;
    })
    .await;

    let store = set.handle(2);
    let members = retry(|| store.members().list()).await;
    let voters: BTreeMap<_, _> = members.iter().map(|member| (member.id, member.is_voter)).collect();
    assert_eq!(voters, (0..3).map(|at| (set.handle(at).member_id(), true)).collect());
    load.check(&store).await;
    for at in 0..3 {
        set.stop(at).await;
    }
}

async fn retry<T, E: Display, F: Future<Output = Result<T, E>>>(mut attempt: impl FnMut() -> F) -> T {
    let until = Instant::now() + STEP_MAX;
    loop {
        match timeout_at(until, attempt()).await.unwrap() {
            Ok(done) => return done,
            Err(error) => assert!(Instant::now() < until, "{error}"),
        }
        sleep(Duration::from_millis(20)).await;
    }
}

/// The running replicas, by index.
struct Set<'a> {
    replicas: &'a Replicas,
    options: &'a dyn Fn(usize) -> Options,
    servers: Mutex<BTreeMap<usize, Server>>,
}

impl Set<'_> {
    fn handle(&self, at: usize) -> Handle {
        self.servers.lock()[&at].handle()
    }

    async fn start(&self, all: impl IntoIterator<Item = usize>) {
        let start = async |at| {
            // A dropped server releases its port and directory asynchronously.
            let server = retry(|| self.replicas.start((self.options)(at))).await;
            self.servers.lock().insert(at, server);
        };
        join_all(all.into_iter().map(start)).await;
    }

    async fn stop(&self, at: usize) {
        let server = self.servers.lock().remove(&at).unwrap();
        server.stop().await.unwrap();
    }

    async fn wipe(&self, at: usize) {
        self.stop(at).await;
        fs::remove_dir_all((self.options)(at).data_dir).unwrap();
    }

    async fn leader(&self) -> usize {
        let leads = |(at, server): (&usize, &Server)| server.handle().leadership_now().is_self.then_some(*at);
        retry(async || self.servers.lock().iter().find_map(leads).ok_or("no leader")).await
    }
}

/// A register whose state is its value and the revision that wrote it. 0 stands for no value.
struct Register;

#[derive(Clone, Copy, Debug)]
enum Call {
    Put { value: u64, revision: i64 },
    Get { value: u64, revision: i64 },
}

impl Model for Register {
    type State = (u64, i64);
    type Call = Call;

    fn initial(&self) -> (u64, i64) {
        (0, 0)
    }

    fn step(&self, state: &(u64, i64), call: &Call) -> Option<(u64, i64)> {
        match *call {
            Call::Put { value, revision } => (revision > state.1).then_some((value, revision)),
            Call::Get { value, revision } => ((value, revision) == *state).then_some(*state),
        }
    }
}

/// Clients that read and write the register through all running replicas.
#[derive(Default)]
struct Load {
    /// A logical clock. The time at which a write begins is also its value.
    clock: AtomicU64,
    history: Mutex<Vec<Timed<Call>>>,
    /// The values of the writes with an unknown outcome.
    unknown: Mutex<Vec<u64>>,
}

impl Load {
    /// Runs `fault` under load, and then waits for further responses.
    async fn during(&self, set: &Set<'_>, fault: impl Future<Output = ()>) {
        let is_done = AtomicBool::new(false);
        let client = async |number: usize| {
            // The pace bounds the history.
            let mut pace = tokio::time::interval(Duration::from_millis(20));
            pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
            while !is_done.load(SeqCst) {
                pace.tick().await;
                let store = set.servers.lock().get(&(number % 3)).map(Server::handle);
                if let Some(store) = store {
                    self.call(&store, number < 3).await;
                }
            }
        };
        let fault = async {
            self.progress().await;
            fault.await;
            self.progress().await;
            is_done.store(true, SeqCst);
        };
        join(join_all((0..6).map(client)), fault).await;
    }

    async fn progress(&self) {
        let enough = self.history.lock().len() + 30;
        retry(async || (self.history.lock().len() >= enough).then_some(()).ok_or("too few responses")).await;
    }

    async fn call(&self, store: &Handle, writes: bool) {
        let invoked = self.clock.fetch_add(1, SeqCst) + 1;
        let call = if writes {
            // The second key reveals a lost write even after the register was overwritten.
            let success =
                vec![Op::put("register", invoked.to_string()), Op::put(format!("put/{invoked}"), "")];
            match store.txn(Txn { success, ..Txn::default() }).await {
                Ok(done) => Call::Put { value: invoked, revision: done.revision.0 },
                Err(_) => return self.unknown.lock().push(invoked),
            }
        } else {
            match store.get("register").await {
                Ok(None) => Call::Get { value: 0, revision: 0 },
                Ok(Some(kv)) => Call::Get {
                    value: str::from_utf8(&kv.value).unwrap().parse().unwrap(),
                    revision: kv.mod_revision.0,
                },
                Err(_) => return,
            }
        };
        let returned = Some(self.clock.fetch_add(1, SeqCst) + 1);
        self.history.lock().push(Timed { invoked, returned, call });
    }

    async fn check(self, store: &Handle) {
        let kvs = retry(|| store.get_prefix("put/")).await.kvs;
        let applied: BTreeMap<_, _> = kvs.into_iter().map(|kv| (kv.key, kv.mod_revision.0)).collect();
        let revision_of = |value: u64| applied.get(format!("put/{value}").as_bytes()).copied();
        let mut history = self.history.into_inner();
        for timed in &history {
            if let Call::Put { value, revision } = timed.call {
                assert_eq!(revision_of(value), Some(revision), "an acknowledged write was lost");
            }
        }
        history.extend(self.unknown.into_inner().into_iter().filter_map(|value| {
            let call = Call::Put { value, revision: revision_of(value)? };
            Some(Timed { invoked: value, returned: None, call })
        }));
        assert_eq!(linear::check(&Register, &history, 10_000_000), Verdict::Linearizable);
    }
}
