//! Tests how clusters form and how members rejoin, above all with [`Replicas`].

#[path = "../../../tests/embedder/src/replicas/faults.rs"]
mod external;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use futures::future::{join, join_all};
use parking_lot::Mutex;
use store::{CancellationToken, ClusterState, Error, Handle, Options, Peer, Replicas, Restore, Server};
use store_client::testing::DEADLINE;
use tokio::time::timeout;

use crate::cluster::{put_with_retries, retry};

crate::engines::also_on_memory_engine! {
    a_wiped_majority_waits_until_the_survivor_is_restored,
    replicas_are_linearizable_through_leader_stops_restarts_a_wiped_disk_and_a_restore,
}

const SECRET: &str = "0123456789abcdef0123456789abcdef";
/// Long enough for several rounds of probes, and for a leader to notice that a member is silent.
const PATIENCE: Duration = Duration::from_secs(3);

/// Replicas that are named by their index.
struct Set {
    replicas: Replicas,
    in_memory: bool,
    servers: Mutex<BTreeMap<usize, Server>>,
    scratch: tempfile::TempDir,
}

/// Returns loopback addresses that no other test uses. A replica must keep its port while it restarts.
///
/// The IP addresses identify the process, and the port identifies the set. Random addresses would collide.
fn addresses(count: usize) -> Vec<String> {
    static NEXT_PORT: AtomicU16 = AtomicU16::new(12400);
    let ([.., x, y], port) = (std::process::id().to_be_bytes(), NEXT_PORT.fetch_add(1, Ordering::Relaxed));
    (1..=count).map(|z| format!("127.{x}.{y}.{z}:{port}")).collect()
}

async fn soon<F: Future>(future: F) -> F::Output {
    timeout(DEADLINE, future).await.unwrap()
}

impl Set {
    fn new(count: usize) -> Self {
        let peer = |(at, address): (usize, String)| Peer::new(at.to_string(), format!("https://{address}"));
        let replicas = Replicas::new(addresses(count).into_iter().enumerate().map(peer), SECRET);
        Self { replicas, in_memory: false, servers: Mutex::default(), scratch: tempfile::tempdir().unwrap() }
    }

    /// Starts all replicas, and writes the key that [`check`](Self::check) expects.
    async fn formed(self) -> Self {
        self.start(0..self.replicas.peers().len()).await;
        put_with_retries(&self.handle(0), "key", "value").await;
        self
    }

    fn path(&self, name: impl ToString) -> PathBuf {
        self.scratch.path().join(name.to_string())
    }

    fn options(&self, at: usize) -> Options {
        Options::replica(&at.to_string(), self.path(at)).configure(|it| {
            it.in_memory = self.in_memory;
            it.engine = crate::engines::ENGINE.get();
            it.free_bytes_min = 0;
        })
    }

    fn handle(&self, at: usize) -> Handle {
        self.servers.lock()[&at].handle()
    }

    async fn start(&self, all: impl IntoIterator<Item = usize>) {
        let start = async |at| {
            // A dropped server releases its port and directory asynchronously.
            let server = soon(retry(|| self.replicas.start(self.options(at)))).await;
            self.servers.lock().insert(at, server);
        };
        join_all(all.into_iter().map(start)).await;
    }

    async fn stop(&self, all: impl IntoIterator<Item = usize>) {
        for at in all {
            let server = self.servers.lock().remove(&at).unwrap();
            server.stop().await.unwrap();
        }
    }

    async fn wipe(&self, all: impl IntoIterator<Item = usize>) {
        for at in all {
            self.stop([at]).await;
            fs::remove_dir_all(self.path(at)).unwrap();
        }
    }

    /// Asserts that none of these replicas starts or creates a member.
    async fn assert_waiting(&self, all: &[(usize, &Replicas)]) {
        let start = |(at, replicas): &(usize, &Replicas)| {
            let (replicas, options) = ((*replicas).clone(), self.options(*at));
            async move { timeout(PATIENCE, replicas.start(options)).await }
        };
        for ((at, _), started) in all.iter().zip(join_all(all.iter().map(start)).await) {
            assert!(started.is_err() && !self.path(at).join("member.json").exists(), "{at}: {started:?}");
        }
    }

    /// Asserts that the running replicas are exactly the voters, and that each has the key.
    async fn check(&self) {
        let handles: Vec<Handle> = self.servers.lock().values().map(Server::handle).collect();
        let running: BTreeSet<_> = handles.iter().map(|handle| (handle.member_id(), true)).collect();
        for handle in &handles {
            assert_eq!(retry(|| handle.get("key")).await.unwrap().value, "value");
            let members = retry(|| handle.members().list()).await;
            assert_eq!(members.iter().map(|one| (one.id, one.is_voter)).collect::<BTreeSet<_>>(), running);
        }
    }
}

fn copy(from: &Path, to: &Path) {
    assert!(std::process::Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_created_only_if_every_replica_agrees() {
    let case = async |name: &str| {
        let set = Set::new(3);
        let (usual, peers) = (&set.replicas, set.replicas.peers().to_vec());
        let odd = match name {
            "unreachable" => return set.assert_waiting(&[(0, usual), (1, usual)]).await,
            "secret" => Replicas::new(peers, SECRET.to_uppercase()),
            "order" => Replicas::new(peers.into_iter().rev(), SECRET),
            "shorter list" => Replicas::new(peers.into_iter().skip(1), SECRET),
            "forbidden" => usual.clone().allow_creation(false),
            _ => {
                fs::create_dir(set.path(2)).unwrap();
                fs::write(set.path(2).join(name), "[]").unwrap();
                usual.clone()
            }
        };
        set.assert_waiting(&[(0, usual), (1, usual), (2, &odd)]).await;
    };
    join_all(["unreachable", "secret", "order", "shorter list", "forbidden", "others.json"].map(case)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_creation_is_repeated() {
    let set = Set::new(3);
    // This address is bound after the member has written its IDs and its log.
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let failing = set.options(0).configure(|it| it.listen_client_plain = vec![taken.local_addr().unwrap()]);
    let first = async {
        assert!(matches!(soon(set.replicas.start(failing)).await, Err(Error::Listen { .. })));
        assert!(set.path(0).join("member.json").exists());
        set.start([0]).await;
    };
    join(first, set.start([1, 2])).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_first_replica_waits_for_a_quorum_and_rejoins() {
    let set = Set::new(3).formed().await;
    let old = set.handle(0).member_id();
    set.wipe([0]).await;
    let stranger = Replicas::new(set.replicas.peers().to_vec(), SECRET.to_uppercase());
    set.assert_waiting(&[(0, &stranger)]).await;
    assert!(retry(async || set.handle(1).members().list().await).await.iter().any(|one| one.id == old));
    set.stop([2]).await;
    set.assert_waiting(&[(0, &set.replicas)]).await;
    let with_data = timeout(PATIENCE, stranger.start(set.options(2))).await;
    assert!(with_data.is_err(), "Raft accepted another secret: {with_data:?}");
    set.start([0, 2]).await;
    assert_ne!(set.handle(0).member_id(), old);
    set.check().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_majority_waits_until_the_survivor_is_restored() {
    let set = Set::new(3).formed().await;
    set.check().await;
    let old = set.handle(2).cluster_id();
    set.wipe([0, 1]).await;
    set.assert_waiting(&[(0, &set.replicas), (1, &set.replicas)]).await;
    set.stop([2]).await;
    let restore = Restore::new(set.path("survivor"));
    copy(&set.path(2), &restore.source);
    set.replicas.restore(&restore, set.options(2)).await.expect_err("the directory is not empty");
    fs::remove_dir_all(set.path(2)).unwrap();
    set.replicas.restore(&restore, set.options(2)).await.unwrap();

    // A copy of the restored directory is a complete cluster, but not at this URL.
    copy(&set.path(2), &set.path(1));
    assert!(matches!(soon(set.replicas.start(set.options(1))).await, Err(Error::Directory { .. })));
    fs::remove_dir_all(set.path(1)).unwrap();
    set.start(0..3).await;
    assert_ne!(set.handle(2).cluster_id(), old);
    set.check().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_of_five_replicas_are_replaced_at_once() {
    let set = Set { in_memory: true, ..Set::new(5) }.formed().await;
    set.stop([0, 3]).await;
    set.start([0, 3]).await;
    set.check().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_replacement_is_completed() {
    let set = Set { in_memory: true, ..Set::new(3) }.formed().await;
    let store = set.handle(0);
    for has_added_learner in [false, true] {
        let old = set.handle(2).member_id();
        set.stop([2]).await;
        retry(|| store.raft().remove(old)).await;
        if has_added_learner {
            retry(|| store.members().add(set.replicas.peers()[2].url.clone(), true)).await;
        }
        set.start([2]).await;
        set.check().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cloned_disk_is_refused_and_a_lost_log_is_replaced() {
    let set = Set::new(3).formed().await;
    set.check().await;
    set.wipe([2]).await;
    set.stop([1]).await;
    copy(&set.path(1), &set.path(2));
    let before = test_support::directory_state(&set.path(2));
    let refused = soon(set.replicas.start(set.options(2))).await.unwrap_err().to_string();
    assert!(refused.contains(&set.replicas.peers()[1].url), "{refused}");
    assert_eq!(test_support::directory_state(&set.path(2)), before, "the clone has run");
    fs::remove_dir_all(set.path(2)).unwrap();
    set.start([1, 2]).await;

    let old = set.handle(1).member_id();
    set.stop([1]).await;
    fs::remove_dir_all(set.path(1).join("raft")).unwrap();
    let replaced = soon(set.replicas.start(set.options(1))).await.unwrap();
    set.servers.lock().insert(1, replaced);
    assert_ne!(set.handle(1).member_id(), old);
    set.check().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_does_not_set_aside_data_that_appeared_while_it_waited() {
    let set = Set::new(2);
    let sharing = set.options(1).configure(|it| it.data_dir = set.path(0));
    let refused = tokio::select! {
        started = soon(set.replicas.start(sharing)) => started.unwrap_err().to_string(),
        started = set.replicas.start(set.options(0)) => panic!("{started:?}"),
    };
    assert!(refused.contains(&set.replicas.peers()[0].url), "{refused}");
    assert!(!set.path(0).join("set-aside").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_is_created_again_has_a_new_id() {
    let set = Set { in_memory: true, ..Set::new(2) }.formed().await;
    let old = set.handle(0).cluster_id();
    set.stop(0..2).await;
    set.start(0..2).await;
    assert_ne!(set.handle(0).cluster_id(), old);
}

#[tokio::test(flavor = "multi_thread")]
async fn in_memory_replicas_survive_a_rolling_restart() {
    let set = Set { in_memory: true, ..Set::new(3) }.formed().await;
    for at in [2, 1, 0, 1] {
        set.stop([at]).await;
        set.start([at]).await;
    }
    set.check().await;
}

/// Returns the options of the in-memory initial member `at` of a cluster without [`Replicas`].
fn initial_member(addresses: &[String], at: usize) -> Options {
    let members =
        addresses.iter().enumerate().map(|(at, address)| (at.to_string(), format!("http://{address}")));
    Options::member(&at.to_string(), "", members.collect()).configure(|it| {
        it.in_memory = true;
        it.listen_peer = vec![addresses[at].parse().unwrap()];
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn in_memory_initial_members_survive_a_rolling_restart() {
    let (set, addresses) = (Set::new(0), addresses(3));
    let start = async |at| {
        let server = soon(Server::start(initial_member(&addresses, at))).await.unwrap();
        set.servers.lock().insert(at, server);
    };
    for at in 0..3 {
        start(at).await;
    }
    put_with_retries(&set.handle(0), "key", "value").await;
    set.check().await;
    for at in [2, 1, 0, 1] {
        set.stop([at]).await;
        start(at).await;
    }
    set.check().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_without_the_state_existing_joins_or_fails() {
    let (addresses, scratch) = (addresses(2), tempfile::tempdir().unwrap());
    let second = |directory: &str| {
        initial_member(&addresses, 1).configure(|it| {
            it.in_memory = false;
            it.data_dir = scratch.path().join(directory);
        })
    };
    let too_early = Server::start(second("early")).await.unwrap();
    let first = Server::start(initial_member(&addresses[..1], 0)).await.unwrap();
    let ended = soon(too_early.run(CancellationToken::new())).await;
    assert!(matches!(ended, Err(Error::Join { .. })), "{ended:?}");
    let not_added = Server::start(second("empty")).await;
    assert!(matches!(not_added, Err(Error::Join { .. })), "{not_added:?}");

    let (store, url) = (first.handle(), second("").peer_url);
    let (id, _) = retry(|| store.members().add(url.clone(), false)).await;
    let added = Server::start(second("empty")).await.unwrap();
    assert_eq!(added.handle().member_id(), id);
    soon(added.handle().ready()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_is_removed_before_the_leader_reaches_it_stops() {
    let addresses = addresses(2);
    let first = Server::start(initial_member(&addresses[..1], 0)).await.unwrap();
    let options = initial_member(&addresses, 1).configure(|it| it.cluster_state = ClusterState::Existing);
    let store = first.handle();
    let (id, _) = retry(|| store.members().add(options.peer_url.clone(), true)).await;
    let unreachable = Server::start_on(options, store::Listeners::default()).await.unwrap();
    retry(|| store.raft().remove(id)).await;
    assert!(matches!(soon(unreachable.run(CancellationToken::new())).await, Err(Error::Removed)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_directory_opens_with_the_defaults_of_the_library_and_of_the_command() {
    let scratch = tempfile::tempdir().unwrap();
    let original = Server::start(Options::in_memory()).await.unwrap();
    let (store, mut restore) = (original.handle(), Restore::new(scratch.path().join("backup")));
    restore.revision = Some(store.put("key", "old").await.unwrap());
    let newest = store.put("key", "new").await.unwrap();
    assert_eq!(store.backup(&restore.source).await.unwrap(), newest);
    let options = Options::single(scratch.path().join("data"));
    assert_eq!(restore.run(&options).await.unwrap().0, newest.0 + 1_000_000_000);
    for token in [&Options::default().cluster_token, "etcd-cluster"] {
        let server =
            Server::start(options.clone().configure(|it| it.cluster_token = token.into())).await.unwrap();
        assert_eq!(server.handle().get("key").await.unwrap().unwrap().value, "old");
        server.stop().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_are_linearizable_through_leader_stops_restarts_a_wiped_disk_and_a_restore() {
    let set = Set::new(3);
    let options = |at| set.options(at);
    external::survive_faults(&set.replicas, &options, &set.path("backup")).await;
}
