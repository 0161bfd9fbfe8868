//! The API for services that embed the store: keys, sessions, locks, elections, membership and stopping.

use std::fmt::Debug;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::{join, join_all};
use futures::{FutureExt as _, StreamExt as _};
use proto::etcd::v3lockpb::{LockRequest, lock_client::LockClient};
use store::{ChangeKind, Handle, LockError, MembershipError, Options, Server};
use store_client::testing::DEADLINE;
use store_client::{Compare, Error, KeyRange, Kv, Op, Outage, Range, Revision, Txn};
use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, retry, wait_for};
use crate::single::{quick, serve};

/// The session TTL. It exceeds [`DEADLINE`], so that lease expiry cannot mask a lock that was never released.
const TTL: Duration = Duration::from_secs(60);

async fn in_memory() -> (Server, Handle) {
    let server = Server::start(Options::in_memory()).await.unwrap();
    let store = server.handle();
    (server, store)
}

async fn soon<F: Future>(future: F) -> F::Output {
    timeout(DEADLINE, future).await.unwrap()
}

#[track_caller]
fn assert_stopped<T: Debug>(result: Result<T, Error>) {
    assert!(matches!(result, Err(Error::Outage(Outage::Stopped))), "{result:?}");
}

#[tokio::test]
async fn a_watch_continues_exactly_after_a_list() {
    let (_server, store) = in_memory().await;
    store.put("a/1", "old").await.unwrap();
    let listed = store.get_prefix("a/").await.unwrap();
    assert_eq!(listed.kvs, [store.get("a/1").await.unwrap().unwrap()]);
    store.put("a/1", "new").await.unwrap();
    store.put("b", "other").await.unwrap();
    assert!(store.delete("a/1").await.unwrap());
    assert!(!store.delete("a/1").await.unwrap());
    assert_eq!(store.get("a/1").await.unwrap(), None);

    let mut changes = store.watch_prefix("a/", Some(listed.revision)).await.unwrap();
    assert_eq!(soon(changes.next()).await.unwrap().unwrap().kv.value, "new");
    assert_eq!(soon(changes.next()).await.unwrap().unwrap().kind, ChangeKind::Delete);
}

#[tokio::test(start_paused = true)]
async fn a_former_lock_holder_is_notified_and_fenced() {
    let (_server, store) = in_memory().await;
    let session = store.session(TTL).await.unwrap();
    let old = session.lock("lock").await.unwrap();
    sleep(2 * TTL).await;
    let compare = vec![Compare::mod_revision("data", Revision(1))];
    let txn = Txn { compare, success: vec![], failure: vec![Op::put("data", "old")] };
    assert!(!old.txn(txn.clone()).await.expect("the lease was renewed").succeeded);

    store.lease_revoke(session.lease()).await.unwrap();
    let new = store.session(TTL).await.unwrap().lock("lock").await.unwrap();
    assert!(new.fencing_token() > old.fencing_token());
    soon(old.lost()).await;
    soon(session.lost()).await;
    new.put("data", "new").await.expect("a lock keeps its session alive");
    assert!(matches!(old.put("data", "old").await, Err(LockError::Lost)));
    assert!(matches!(old.delete("data").await, Err(LockError::Lost)));
    assert!(matches!(old.txn(txn).await, Err(LockError::Lost)));
    assert!(matches!(session.lock("other").await, Err(LockError::Lost)));
    assert_eq!(store.get("data").await.unwrap().unwrap().value, "new");
}

#[tokio::test(start_paused = true)]
async fn cancelled_waiters_leave_the_queue_and_do_not_release_the_holder() {
    let (_server, store) = in_memory().await;
    let session = store.session(TTL).await.unwrap();
    let held = session.lock("lock").await.unwrap();
    assert!(session.lock("lock").now_or_never().is_none());
    assert!(timeout(Duration::from_secs(1), session.lock("lock")).await.is_err());
    held.put("data", "value").await.unwrap();
    drop(held);
    let _next = soon(session.lock("lock")).await.unwrap();
    assert_eq!(store.get_prefix("lock/").await.unwrap().count, 1);
}

#[tokio::test]
async fn observers_see_each_leader_of_an_election() {
    let (_server, store) = in_memory().await;
    let session = store.session(TTL).await.unwrap();
    let mut leaders = store.observe_election("e");
    let first = session.campaign("e", "a").await.unwrap();
    assert_eq!(soon(leaders.next()).await.unwrap().unwrap().value, "a");
    for value in ["a", "b", "b", "a", "d"] {
        first.proclaim(value).await.unwrap();
    }
    for value in ["b", "a", "d"] {
        assert_eq!(soon(leaders.next()).await.unwrap().unwrap().value, value);
    }
    first.release().await.unwrap();
    assert_eq!(store.election_leader("e").await.unwrap(), None);

    let second = session.campaign("e", "c").await.unwrap();
    let leader = soon(leaders.next()).await.unwrap().unwrap();
    assert_eq!(leader.create_revision, second.fencing_token());
    store.delete(leader.key).await.unwrap();
    soon(second.lost()).await;
    assert!(!session.is_lost());
}

#[tokio::test]
async fn sessions_and_etcd_clients_share_a_lock() {
    let (server, store) = in_memory().await;
    let session = store.session(TTL).await.unwrap();
    let request = LockRequest { name: "lock".into(), lease: 0 };
    let held = LockClient::new(server.client_routes()).lock(request).await.unwrap().into_inner();
    let mut waiting = Box::pin(session.lock("lock"));
    assert!(timeout(Duration::from_millis(200), &mut waiting).await.is_err());
    store.delete(held.key).await.unwrap();
    soon(waiting).await.unwrap().release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_without_a_quorum_reports_its_loss() {
    let mut cluster = Cluster::on_simulated_disk().await;
    let leader = cluster.leader().await;
    let store = cluster.handle(&leader);
    let session = retry(|| store.session(Duration::from_secs(2))).await;
    let lock = store.session(TTL).await.unwrap().lock("lock").await.unwrap();
    cluster.servers.retain(|name, _| *name == leader);
    soon(session.lost()).await;
    let mut leadership = store.leadership();
    assert!(soon(leadership.wait_for(|now| !now.is_self)).await.is_ok());
    let checked = timeout(Duration::from_millis(200), lock.txn(Txn::default())).await;
    assert!(!matches!(checked, Ok(Ok(_))), "a lock was confirmed from stale state");
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_in_flight_survive_a_crash_of_the_raft_leader() {
    let mut cluster = Cluster::on_simulated_disk().await;
    let leader = cluster.leader().await;
    let store = cluster.handle(&cluster.follower(&leader));
    let session = store.session(TTL).await.unwrap();
    let primary = session.campaign("primary", "a").await.unwrap();
    let (start, has_failed_over) = (store.revision(), AtomicBool::new(false));
    let work = async |task: u8| {
        while !has_failed_over.load(Ordering::Relaxed) {
            match task {
                0 => _ = primary.proclaim("b").await.unwrap(),
                1 => store.session(TTL).await.unwrap().close().await.unwrap(),
                _ => session.lock(format!("jobs/{}", task / 2)).await.unwrap().release().await.unwrap(),
            }
        }
    };
    let crash = async {
        wait_for("load", || (store.revision().0 > start.0 + 50).then_some(())).await;
        cluster.servers.remove(&leader);
        cluster.leader().await;
        has_failed_over.store(true, Ordering::Relaxed);
    };
    soon(join(join_all((0..16).map(&work)), crash)).await;
    assert!(!session.is_lost());
    primary.put("data", "value").await.unwrap();
    assert_eq!(store.get_prefix("jobs/").await.unwrap().kvs, []);
}

#[tokio::test]
async fn members_are_added_listed_and_removed() {
    let (_server, store) = in_memory().await;
    let members = store.members();
    assert!(matches!(members.add("no-scheme:1".into(), true).await, Err(MembershipError::InvalidUrl)));
    // Retry, because the new server may still be publishing its URLs, which is a concurrent membership
    // change.
    let (id, _) = retry(|| members.add("http://127.0.0.1:1".into(), true)).await;
    assert!(members.list().await.unwrap().iter().any(|member| member.id == id && !member.is_voter));
    retry(|| members.remove(id)).await;
    assert_eq!(members.list().await.unwrap().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn stop_releases_the_directory_while_it_is_in_use() {
    let directory = tempfile::tempdir().unwrap();
    let (server, url) = serve(directory.path()).await;
    let store = server.handle();
    // Write more data than an unread snapshot stream can buffer.
    for key in 0..12 {
        store.put(key.to_string(), vec![7_u8; 1 << 20]).await.unwrap();
    }
    let _client = tonic::transport::Channel::from_shared(url).unwrap().connect().await.unwrap();
    let _routes = server.client_routes();
    let _watch = store.watch_prefix("", None).await.unwrap();
    let _lock = store.session(TTL).await.unwrap().lock("lock").await.unwrap();
    let mut snapshot = store.maintenance().image().await.unwrap();
    let mut last = soon(snapshot.recv()).await.unwrap();

    server.stop().await.unwrap();
    let restarted = Server::start(quick(Options::single(directory.path()))).await.unwrap();
    while let Some(piece) = soon(snapshot.recv()).await {
        last = piece;
    }
    assert_stopped(last.map(|(_, left)| left));
    assert_stopped(
        store.range(Range::new(KeyRange::Key("0".into())).configure(|it| it.serializable = true)).await,
    );
    assert_eq!(store.raft().status().leader, None);
    assert!(restarted.handle().get("0").await.unwrap().is_some());
    restarted.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn overlapping_snapshots_wait_for_their_turn() {
    let (server, store) = in_memory().await;
    // Write more data than an unread snapshot stream can buffer.
    for key in 0..12 {
        store.put(key.to_string(), vec![7_u8; 1 << 20]).await.unwrap();
    }
    let request = || store.maintenance().image_without_catching_up().ok();
    let mut running = Vec::new();
    for _ in 0..store::limits::IMAGES_MAX {
        let mut snapshot = request().unwrap();
        soon(snapshot.recv()).await.unwrap().unwrap();
        running.push(snapshot);
    }
    let mut waiting: Vec<_> = std::iter::from_fn(request).collect();
    assert_eq!(waiting.len(), store::limits::IMAGES_WAITING_MAX);
    waiting.truncate(1);
    let mut late = wait_for("canceled snapshots to leave the queue", request).await;
    assert!(waiting[0].is_empty() && late.is_empty());
    drop(late);

    running.pop();
    soon(waiting[0].recv()).await.unwrap().unwrap();
    late = wait_for("room in the queue", request).await;
    server.stop().await.unwrap();
    assert_stopped(soon(late.recv()).await.unwrap());
}

#[tokio::test]
async fn sessions_and_locks_outlive_the_runtime_that_created_them() {
    let (_server, store) = in_memory().await;
    let acquire = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let session = store.session(TTL).await.unwrap();
            (session.lock("lock").await.unwrap(), session)
        })
    };
    let (lock, session) = tokio::task::spawn_blocking(acquire).await.unwrap();
    drop(lock);
    let _lock = soon(session.lock("lock")).await.unwrap();
}

#[tokio::test]
async fn a_rejected_write_has_a_known_outcome_and_a_write_to_a_stopped_member_does_not() {
    let (server, store) = in_memory().await;
    assert!(!store.put("key", vec![0; 16 << 20]).await.unwrap_err().is_outcome_unknown());
    server.stop().await.unwrap();
    assert!(store.put("key", "value").await.unwrap_err().is_outcome_unknown());
}

#[tokio::test]
async fn a_handle_to_a_stopped_or_dropped_server_fails_and_does_not_lead() {
    for is_graceful in [true, false] {
        let (server, store) = in_memory().await;
        let session = store.session(TTL).await.unwrap();
        let mut changes = store.watch_prefix("", None).await.unwrap();
        let mut leadership = store.leadership();
        assert!(soon(leadership.wait_for(|now| now.is_self)).await.is_ok());
        if is_graceful {
            server.stop().await.unwrap();
        } else {
            drop(server);
        }
        assert!(!store.leadership_now().is_self);
        assert!(session.is_lost());
        assert_stopped(store.get("key").await);
        assert_stopped(store.put("key", "value").await);
        assert_stopped(
            store.range(Range::new(KeyRange::Key("key".into())).configure(|it| it.serializable = true)).await,
        );
        assert_stopped(store.lease_keep_alive(session.lease()).await);
        assert_stopped(store.watch_prefix("", None).await.map(drop));
        assert_stopped(soon(changes.next()).await.unwrap());
        assert!(changes.next().await.is_none());
        assert!(soon(leadership.wait_for(|now| !now.is_self && now.leader.is_none())).await.is_ok());
    }
}
