//! Runs every call of sessions, locks and elections with each [`Fault`] at each of its requests.

use std::collections::BTreeSet;
use std::net::TcpListener;
use std::time::Duration;

use futures::future::{join, pending};
use futures::{StreamExt as _, stream};
use hyper_util::rt::TokioIo;
use proto::etcd::etcdserverpb::{self as pb, lease_client::LeaseClient};
use proto::etcd::v3electionpb::{self as election, election_client::ElectionClient};
use proto::etcd::v3lockpb::{self as lock, lock_client::LockClient};
use store_client::remote::{self, RemoteKv};
use store_client::{Error, Kv, LeaseId};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tonic::{Code, Response, Status};

use super::faults::Fault;
use super::faults::Request::{self, Grant, Read, Renew, Revoke, Txn, Watch};
use crate::{Dependencies, Handle, Listeners, Options, Server};

const TTL: Duration = Duration::from_secs(12);
/// Long enough for background tasks to repeat a request.
const SETTLE: Duration = Duration::from_secs(1);

/// One run of a scenario.
struct Run {
    server: Server,
    store: Handle,
    fault: Fault,
}

impl Run {
    async fn start(fault: Fault, listeners: Listeners) -> Self {
        // With a learner, renewals go through the log as in a cluster, but the quorum needs no network.
        let mut dependencies = Dependencies::default();
        dependencies.raft.dial = |endpoint| {
            let silence = tower::service_fn(|_| pending::<std::io::Result<TokioIo<TcpStream>>>());
            endpoint.connect_with_connector_lazy(silence)
        };
        let server = Server::start_with(Options::in_memory(), listeners, dependencies).await.unwrap();
        let store = server.handle();
        store.ready().await.unwrap();
        let learner = async {
            while store.members().add("http://127.0.0.1:1".into(), true).await.is_err() {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(TTL, learner).await.unwrap();
        assert!(!store.raft().is_whole_group());
        Self { server, store, fault }
    }

    async fn deliver_late(&self) {
        self.store.shared.faults.deliver_late(&self.store).await;
    }

    async fn keys(&self, prefix: &str) -> usize {
        let keys = store_client::KeyRange::prefix(prefix.to_owned());
        // A serializable read does not meet the fault.
        let range = store_client::Range::new(keys).configure(|it| it.serializable = true);
        self.store.range(range).await.unwrap().kvs.len()
    }

    /// Makes a call as an etcd client does. As in etcd, it may fail if the fault hits a request in `exposed`, and
    /// is then repeated.
    async fn call<T>(&self, exposed: &[Request], call: impl AsyncFn() -> Result<T, Status>) -> T {
        let status = match call().await {
            Ok(response) => return response,
            Err(status) => status,
        };
        let hit = self.store.shared.faults.hit().unwrap();
        assert!(status.code() == Code::Unavailable && exposed.contains(&hit), "{hit:?}: {status}");
        assert_eq!(status.message() == "etcdserver: no leader", self.fault == Fault::Refused, "{status}");
        call().await.unwrap()
    }

    /// Like [`call`](Self::call), for the remote client, which exposes only unknown outcomes.
    async fn write<T>(&self, call: impl AsyncFn() -> Result<T, Error>) -> Result<T, Error> {
        match call().await {
            Err(error) => assert!(error.is_outcome_unknown() && self.fault != Fault::Refused, "{error}"),
            done => return done,
        }
        call().await
    }
}

/// Runs a scenario once for each fault and each request, and checks that `requests` were hit.
async fn with_each_fault(
    requests: &[Request],
    listeners: impl Fn() -> Listeners,
    scenario: impl AsyncFn(&Run),
) {
    for fault in [Fault::Refused, Fault::Applied, Fault::Late] {
        let mut hits = BTreeSet::new();
        for after in 0.. {
            println!("{fault:?} after {after} requests");
            let run = Run::start(fault, listeners()).await;
            run.store.shared.faults.plan(fault, after);
            timeout(5 * TTL, Box::pin(scenario(&run))).await.unwrap();
            let Some(hit) = run.store.shared.faults.hit() else { break };
            hits.insert(hit);
        }
        assert_eq!(Vec::from_iter(hits), requests, "{fault:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn no_call_of_a_session_fails() {
    with_each_fault(&[Grant, Renew, Revoke, Txn, Read, Watch], Listeners::default, async |run| {
        let store = &run.store;
        let mut leaders = store.observe_election("e");
        let mut observed = async || leaders.next().await.unwrap().unwrap().value;
        let (session, rival) = (store.session(TTL).await.unwrap(), store.session(TTL).await.unwrap());
        let (value, first) = join(observed(), session.campaign("e", "a")).await;
        let first = first.unwrap();
        assert_eq!(value, "a");
        let token = first.fencing_token();

        let lead = async {
            assert!(timeout(SETTLE, session.lock("e")).await.is_err(), "the lock is held");
            for value in ["b", "c"] {
                first.proclaim(value).await.unwrap();
                run.deliver_late().await;
                assert_eq!(observed().await, value);
            }
            sleep(TTL + SETTLE).await;
            assert!(timeout(SETTLE, first.lost()).await.is_err());
            assert_eq!(store.election_leader("e").await.unwrap().unwrap().value, "c");
            assert_eq!(run.keys("e/").await, 2, "the canceled waiter has left");
            first.release().await.unwrap();
        };
        let second = join(rival.campaign("e", "d"), lead).await.0.unwrap();
        assert!(second.fencing_token() > token);
        assert_eq!(observed().await, "d");

        drop(second);
        let third = session.lock("e").await.unwrap();
        run.deliver_late().await;
        assert_eq!(run.keys("e/").await, 1);
        assert!(!session.is_lost() && !rival.is_lost());
        drop((third, rival));
        session.close().await.unwrap();
        sleep(SETTLE).await;
        run.deliver_late().await;
        assert_eq!(run.keys("").await, 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_session_survives_a_leader_that_refuses_its_renewal() {
    let run = Run::start(Fault::LeaderFull, Listeners::default()).await;
    let session = run.store.session(TTL).await.unwrap();
    run.store.shared.faults.plan(run.fault, 0);
    assert!(timeout(2 * TTL, session.lost()).await.is_err());
    assert_eq!(run.store.shared.faults.hit(), Some(Renew));
}

async fn grant(run: &Run) -> i64 {
    let request = pb::LeaseGrantRequest { id: 0, ttl: 600 };
    let grant = async || LeaseClient::new(run.server.client_routes()).lease_grant(request).await;
    run.call(&[Grant], grant).await.into_inner().id
}

#[tokio::test(start_paused = true)]
async fn a_grpc_lock_keeps_its_place_and_its_calls_can_be_repeated() {
    with_each_fault(&[Grant, Renew, Revoke, Txn, Read, Watch], Listeners::default, async |run| {
        let locks = || LockClient::new(run.server.client_routes());
        let leases = || LeaseClient::new(run.server.client_routes());
        let lock = async |lease| {
            let lock = async || locks().lock(lock::LockRequest { name: "l".into(), lease }).await;
            run.call(&[Txn], lock).await.into_inner().key
        };
        let (first, second) = (grant(run).await, grant(run).await);
        let key = lock(first).await;
        let hold = async {
            assert!(timeout(SETTLE, lock(grant(run).await)).await.is_err(), "the lock is held");
            sleep(SETTLE).await;
            assert_eq!(run.keys("l/").await, 2, "the canceled waiter has left");
            let renew = async || {
                let requests = stream::iter([pb::LeaseKeepAliveRequest { id: first }]);
                leases().lease_keep_alive(requests).await?.into_inner().message().await
            };
            let exposed: &[Request] = if run.fault == Fault::Refused { &[Renew, Read] } else { &[Read] };
            assert_eq!(run.call(exposed, renew).await.unwrap().ttl, 600);
            run.call(&[Txn], async || locks().unlock(lock::UnlockRequest { key: key.clone() }).await).await;
        };
        assert_ne!(join(lock(second), hold).await.0, key);
        assert_eq!(run.keys("l/").await, 1);
        let revoke = async || match leases().lease_revoke(pb::LeaseRevokeRequest { id: second }).await {
            Err(status) if status.code() == Code::NotFound && run.fault == Fault::Applied => Ok(()),
            other => other.map(drop),
        };
        run.call(&[Revoke], revoke).await;
        assert_eq!(run.keys("").await, 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_grpc_election_keeps_its_observers_and_its_calls_can_be_repeated() {
    with_each_fault(&[Grant, Txn, Read, Watch], Listeners::default, async |run| {
        let client = || ElectionClient::new(run.server.client_routes());
        let name = || election::LeaderRequest { name: "e".into() };
        let campaign = async |value: &'static str| {
            let request =
                election::CampaignRequest { name: "e".into(), lease: grant(run).await, value: value.into() };
            run.call(&[Txn], async || client().campaign(request.clone()).await).await.into_inner().leader
        };
        let first = campaign("a").await;
        let observe = async || {
            let mut leaders = client().observe(name()).await.map(Response::into_inner)?;
            assert_eq!(leaders.message().await?.unwrap().kv.unwrap().value, "a");
            Ok(leaders)
        };
        let mut leaders = run.call(&[Read], observe).await;
        let mut observed = async || leaders.message().await.unwrap().unwrap().kv.unwrap().value;
        let resign = election::ResignRequest { leader: first.clone() };
        let lead = async {
            sleep(SETTLE).await;
            let request = election::ProclaimRequest { leader: first.clone(), value: "b".into() };
            run.call(&[Txn], async || client().proclaim(request.clone()).await).await;
            assert_eq!(observed().await, "b");
            let leader = run.call(&[Read], async || client().leader(name()).await).await;
            assert_eq!(leader.into_inner().kv.unwrap().value, "b");
            run.call(&[Txn], async || client().resign(resign.clone()).await).await;
        };
        let second = join(campaign("c"), lead).await.0;
        assert!(second.unwrap().rev > first.unwrap().rev);
        assert_eq!(observed().await, "c");
        assert_eq!(run.keys("e/").await, 1);
    })
    .await;
}

#[tokio::test]
async fn the_remote_client_exposes_only_unknown_outcomes_of_grants_and_revocations() {
    let address = parking_lot::Mutex::new(String::new());
    let listeners = || {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        *address.lock() = format!("http://{}", listener.local_addr().unwrap());
        Listeners::new(Vec::new(), vec![listener])
    };
    with_each_fault(&[Grant, Renew, Revoke, Read], listeners, async |run| {
        let mut options = remote::Options::default();
        options.endpoints.push(address.lock().clone());
        let client = RemoteKv::new(options).unwrap();
        let lease = run.write(async || client.lease_grant(LeaseId(0), 600).await).await.unwrap().id;
        assert_eq!(client.lease_keep_alive(lease).await.unwrap().ttl_s, 600);
        assert_eq!(client.lease_time_to_live(lease, false).await.unwrap().granted_ttl_s, 600);
        if let Err(error) = run.write(async || client.lease_revoke(lease).await).await {
            assert!(matches!(error, Error::LeaseNotFound) && run.fault == Fault::Applied, "{error}");
        }
        assert!(matches!(client.lease_keep_alive(lease).await, Err(Error::LeaseNotFound)));
    })
    .await;
}
