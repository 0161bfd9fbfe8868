//! Tests a three-member cluster in one process.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use proto::etcd::{etcdserverpb as pb, v3electionpb as election};
use store::{Dependencies, Handle, Listeners, Options, Server};
use store_client::remote::{self, RemoteKv};
use store_client::testing::{DEADLINE, list, next_changes, watch_prefix};
use store_client::{Kv, LeaseId, Op, Revision, Txn};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::single::{quick, restart};

crate::engines::also_on_memory_engine! {
    every_member_reads_and_writes,
    a_watch_on_a_follower_outlives_the_leader_without_a_gap,
    leases_outlive_the_leader_and_then_expire,
}

/// Stores logs on a simulated disk, because a real one can stall beyond the election timeout and make members
/// appear failed.
pub fn simulated_disk() -> Dependencies {
    let raft =
        raft::Environment { disk: Arc::new(raft::disk::SimDisk::default()), ..raft::Environment::default() };
    Dependencies { raft, ..Dependencies::default() }
}

const NAMES: [&str; 3] = ["a", "b", "c"];

pub struct Cluster {
    pub options: BTreeMap<String, Options>,
    pub servers: BTreeMap<String, Server>,
    pub client_urls: Vec<String>,
    scratch: tempfile::TempDir,
}

pub fn bind() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    (listener, url)
}

/// [`quick`] with the production election timeout, so that a short stall of the machine does not depose the
/// leader.
fn clustered(options: Options) -> Options {
    let Options { heartbeat_interval_ms, election_timeout_ms, .. } = options;
    quick(options).configure(|it| {
        it.heartbeat_interval_ms = heartbeat_interval_ms;
        it.election_timeout_ms = election_timeout_ms;
    })
}

impl Cluster {
    pub async fn start() -> Self {
        Self::start_with(|options| options).await
    }

    pub async fn on_simulated_disk() -> Self {
        Self::start_on(|options| options, simulated_disk()).await
    }

    pub async fn start_with(adjust: impl Fn(Options) -> Options) -> Self {
        Self::start_on(adjust, Dependencies::default()).await
    }

    pub async fn start_on(adjust: impl Fn(Options) -> Options, dependencies: Dependencies) -> Self {
        let scratch = tempfile::tempdir().unwrap();
        let directory = scratch.path().to_owned();
        let mut members = BTreeMap::new();
        let mut sockets = Vec::new();
        for name in NAMES {
            let (peer, url) = bind();
            members.insert(name.to_owned(), url);
            sockets.push((name, peer, bind()));
        }
        let mut cluster = Self { options: [].into(), servers: [].into(), client_urls: Vec::new(), scratch };
        for (name, peer, (client, client_url)) in sockets {
            let options = adjust(clustered(Options::member(name, directory.join(name), members.clone())))
                .configure(|it| {
                    it.listen_peer = vec![peer.local_addr().unwrap()];
                    it.listen_client = vec![client.local_addr().unwrap()];
                    it.client_urls = vec![client_url.clone()];
                });
            let listeners = Listeners::new(vec![peer], vec![client]);
            let server = Server::start_with(options.clone(), listeners, dependencies.clone()).await.unwrap();
            cluster.options.insert(name.to_owned(), options);
            cluster.servers.insert(name.to_owned(), server);
            cluster.client_urls.push(client_url);
        }
        cluster
    }

    /// Returns the options of a fourth member.
    pub fn joining(&self, peer_url: String) -> Options {
        let mut members = self.options["a"].members.clone();
        members.insert("d".to_owned(), peer_url);
        let options = clustered(Options::member("d", self.scratch.path().join("d"), members));
        options.configure(|it| it.cluster_state = store::ClusterState::Existing)
    }

    pub async fn stop(&mut self, name: &str) {
        self.servers.remove(name).unwrap().stop().await.unwrap();
    }

    /// Starts a member again after it was stopped or dropped.
    pub async fn restart(&mut self, name: &str) {
        self.servers.insert(name.to_owned(), restart(self.options[name].clone()).await);
    }

    pub fn handle(&self, name: &str) -> Handle {
        self.servers[name].handle()
    }

    pub async fn leader(&self) -> String {
        wait_for("a leader", || {
            let leader = self.servers.iter().find(|(_, server)| server.handle().leadership_now().is_self);
            leader.map(|(name, _)| name.clone())
        })
        .await
    }

    pub fn follower(&self, leader: &str) -> String {
        self.servers.keys().find(|name| *name != leader).unwrap().clone()
    }

    pub async fn agree(&self) {
        let newest = self.servers.values().next().unwrap().handle().read_revision().await.unwrap();
        assert_same_hash(&self.servers, newest).await;
    }
}

/// Waits until all members reach revision `newest`, then asserts that their hashes at that revision match.
pub async fn assert_same_hash<K>(servers: &BTreeMap<K, Server>, newest: Revision) {
    let mut hashes = Vec::new();
    for server in servers.values() {
        let handle = server.handle();
        wait_for("the members to catch up", || (handle.revision() >= newest).then_some(())).await;
        hashes.push(handle.maintenance().hash(newest).await.unwrap());
    }
    assert!(hashes.windows(2).all(|pair| pair[0] == pair[1]), "S5: {hashes:?}");
}

pub async fn wait_for<T>(what: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    let until = Instant::now() + DEADLINE;
    loop {
        if let Some(found) = condition() {
            return found;
        }
        assert!(Instant::now() < until, "waited in vain for {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Like [`wait_for`], for an asynchronous condition.
pub async fn wait_until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let poll = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    assert!(tokio::time::timeout(DEADLINE, poll).await.is_ok(), "waited in vain for {what}");
}

/// Retries an idempotent operation until it succeeds. Retries are needed because a response can be lost
/// during an election, and a dropped server stops asynchronously.
pub async fn retry<T, E: Display, F: Future<Output = Result<T, E>>>(mut attempt: impl FnMut() -> F) -> T {
    let until = Instant::now() + DEADLINE;
    loop {
        match attempt().await {
            Ok(done) => return done,
            Err(error) => assert!(Instant::now() < until, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Retries a put until it is acknowledged. An attempt whose response was lost may also have been applied.
pub async fn put_with_retries(kv: &impl Kv, key: &str, value: &str) -> Revision {
    let until = Instant::now() + DEADLINE;
    loop {
        match kv.txn(Txn { success: vec![Op::put(key.to_owned(), value.to_owned())], ..Txn::default() }).await
        {
            Ok(done) => return done.revision,
            Err(error) => assert!(error.is_retryable() && Instant::now() < until, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

pub async fn put_leased(kv: &impl Kv, key: &str, lease: i64) {
    let op = Op::Put {
        key: key.to_owned().into(),
        value: "leased".into(),
        lease: LeaseId(lease),
        prev_kv: false,
        ignore_value: false,
        ignore_lease: false,
    };
    kv.txn(Txn { success: vec![op], ..Txn::default() }).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_member_reads_and_writes() {
    let cluster = Cluster::start().await;
    for round in 0..5 {
        for name in NAMES {
            put_with_retries(&cluster.handle(name), &format!("k/{name}"), &round.to_string()).await;
            for reader in NAMES {
                let seen = list(&cluster.handle(reader), &format!("k/{name}"), 0).await;
                assert_eq!(seen, [format!("k/{name}={round}")], "S4: {reader} after a write by {name}");
            }
        }
    }
    cluster.agree().await;
    let announced = wait_for("all members to announce their client URLs", || {
        let members = cluster.handle("a").raft().status().members;
        members.values().all(|(member, _)| !member.client_urls.is_empty()).then_some(members)
    })
    .await;
    assert_eq!(announced.len(), 3);
    let status = cluster.handle("b").raft().status();
    assert!(status.members.values().all(|(_, voter)| *voter));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_on_a_follower_outlives_the_leader_without_a_gap() {
    let mut cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let follower = cluster.handle(&cluster.follower(&leader));
    let mut stream = follower.watch(watch_prefix("k", 1)).await.unwrap();
    let mut acknowledged = Vec::new();
    for number in 0..100 {
        if number == 30 {
            drop(cluster.servers.remove(&leader));
        }
        let value = number.to_string();
        let revision = put_with_retries(&follower, "k", &value).await;
        acknowledged.push(format!("{}:k={value}", revision.0));
    }
    let mut seen = Vec::new();
    while seen.last() != acknowledged.last() {
        seen.extend(next_changes(&mut stream).await);
    }
    let revision = |change: &String| change.split(':').next().unwrap().parse::<i64>().unwrap();
    let revisions: Vec<i64> = seen.iter().map(revision).collect();
    assert_eq!(
        revisions,
        (2..2 + seen.len() as i64).collect::<Vec<_>>(),
        "S3: every revision once and in order"
    );
    assert!(acknowledged.iter().all(|change| seen.contains(change)), "S2: nothing acknowledged is lost");

    // The lost member comes back and catches up.
    cluster.restart(&leader).await;
    put_with_retries(&cluster.handle(&leader), "back", "1").await;
    cluster.agree().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_moved_does_not_put_its_old_address_back() {
    let dependencies = simulated_disk();
    let mut cluster = Cluster::start_on(|options| options, dependencies.clone()).await;
    put_with_retries(&cluster.handle("a"), "k", "1").await;
    wait_for("all members to announce their client URLs", || {
        let members = cluster.handle("a").raft().status().members;
        members.values().all(|(member, _)| !member.client_urls.is_empty()).then_some(())
    })
    .await;
    // Follow etcd's procedure: stop the member, update its peer URL, and restart it there. Its stored
    // membership still has the old URL.
    let id = cluster.handle("c").member_id();
    cluster.stop("c").await;
    let ((peer, peer_url), (client, client_url)) = (bind(), bind());
    let (mut moved, _) = cluster.handle("a").raft().status().members[&id].clone();
    moved.peer_url.clone_from(&peer_url);
    wait_for("the others to have a leader", || {
        ["a", "b"].iter().any(|name| cluster.handle(name).leadership_now().is_self).then_some(())
    })
    .await;
    let a = cluster.handle("a");
    retry(|| a.raft().update(id, moved.clone())).await;
    let options = cluster.options["c"].clone().configure(|it| {
        it.listen_peer = vec![peer.local_addr().unwrap()];
        it.listen_client = vec![client.local_addr().unwrap()];
        it.client_urls = vec![client_url.clone()];
    });
    let listeners = Listeners::new(vec![peer], vec![client]);
    let server = Server::start_with(options, listeners, dependencies).await.unwrap();
    cluster.servers.insert("c".to_owned(), server);
    let found = wait_for("it to say where it serves clients now", || {
        let (member, _) = cluster.handle("a").raft().status().members[&id].clone();
        (member.client_urls == [client_url.clone()]).then_some(member)
    })
    .await;
    assert_eq!(found.peer_url, peer_url);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_peer_urls_do_not_cost_the_quorum() {
    let cluster = Cluster::on_simulated_disk().await;
    let a = cluster.handle("a");
    for (port, name) in (1..).zip(NAMES) {
        let id = cluster.handle(name).member_id();
        retry(|| a.members().update(id, format!("http://127.0.0.1:{port}"))).await;
    }
    // A new leader has no open streams to rely on.
    let next = cluster.handle(&cluster.follower(&cluster.leader().await)).member_id();
    retry(|| a.raft().transfer_leadership(next)).await;
    put_with_retries(&a, "k", "1").await;
    cluster.agree().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_responds_to_a_membership_change_with_the_new_list() {
    let cluster = Cluster::on_simulated_disk().await;
    put_with_retries(&cluster.handle("a"), "k", "1").await;
    let url = cluster.options[&cluster.follower(&cluster.leader().await)].client_urls[0].clone();
    let mut members = pb::cluster_client::ClusterClient::connect(url).await.unwrap();
    // Wait until every member has published its URLs, which is a membership change too.
    wait_for("all members to announce their client URLs", || {
        let members = cluster.handle("a").raft().status().members;
        members.values().all(|(member, _)| !member.client_urls.is_empty()).then_some(())
    })
    .await;
    for port in 1..10 {
        let peer_ur_ls = vec![format!("http://127.0.0.1:{port}")];
        let added = members.member_add(pb::MemberAddRequest { peer_ur_ls, is_learner: true }).await;
        let added = added.unwrap().into_inner();
        let removed = members.member_remove(pb::MemberRemoveRequest { id: added.member.unwrap().id }).await;
        assert_eq!((added.members.len(), removed.unwrap().into_inner().members.len()), (4, 3));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_required_for_quorum_is_not_removed() {
    let mut cluster = Cluster::on_simulated_disk().await;
    put_with_retries(&cluster.handle("a"), "k", "1").await;
    let leader = cluster.leader().await;
    let gone = cluster.follower(&leader);
    let dead = cluster.handle(&gone).member_id();
    drop(cluster.servers.remove(&gone));
    let live = cluster.handle(&cluster.follower(&leader)).member_id();
    let handle = cluster.handle(&leader);
    wait_for("the leader to miss it", || {
        let leader = cluster.servers.values().find(|server| server.handle().leadership_now().is_self)?;
        let responsive = leader.handle().raft().status().responsive;
        (responsive.contains(&live) && !responsive.contains(&dead)).then_some(())
    })
    .await;
    let refused = handle.raft().remove(live).await.unwrap_err().to_string();
    assert!(refused.contains("unhealthy cluster"), "{refused}");
    put_with_retries(&handle, "k", "2").await;
    handle.raft().remove(dead).await.unwrap();
    put_with_retries(&handle, "k", "3").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_member_stops() {
    let mut cluster = Cluster::on_simulated_disk().await;
    put_with_retries(&cluster.handle("a"), "k", "1").await;
    let removed = cluster.servers.remove("c").unwrap();
    let id = removed.handle().member_id();
    let mut changes = removed.handle().watch_prefix("idle", None).await.unwrap();
    let a = cluster.handle("a");
    retry(|| a.raft().remove(id)).await;
    // The member stops by itself, before `run` is called.
    tokio::time::timeout(DEADLINE, changes.next()).await.unwrap().unwrap().unwrap_err();
    assert!(removed.handle().is_stopped());
    let ended = removed.run(CancellationToken::new()).await.unwrap_err();
    assert!(matches!(ended, store::Error::Removed), "{ended}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_without_a_quorum_reports_no_leader() {
    let mut cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let followers: Vec<String> = cluster.servers.keys().filter(|name| **name != leader).cloned().collect();
    let url = cluster.options[&leader].client_urls[0].clone();
    let mut elections = election::election_client::ElectionClient::connect(url.clone()).await.unwrap();
    let mut observe = tonic::Request::new(election::LeaderRequest { name: "e".into() });
    observe.metadata_mut().insert("hasleader", "true".parse().unwrap());
    let mut observer = elections.observe(observe).await.unwrap().into_inner();
    // A leader without a quorum also reports no leader, because another one may have been elected.
    followers.iter().for_each(|name| drop(cluster.servers.remove(name)));
    let left = cluster.handle(&leader);
    wait_for("it to say so", || left.leadership_now().leader.is_none().then_some(())).await;
    assert_eq!(left.raft().status().leader, None);
    // A request that requires a leader fails immediately.
    let mut kv = pb::kv_client::KvClient::connect(url).await.unwrap();
    let mut range = tonic::Request::new(pb::RangeRequest { key: "k".into(), ..Default::default() });
    range.metadata_mut().insert("hasleader", "true".parse().unwrap());
    let refused = kv.range(range).await.unwrap_err();
    assert_eq!((refused.code(), refused.message()), (tonic::Code::Unavailable, "etcdserver: no leader"));
    let ended = tokio::time::timeout(DEADLINE, observer.message()).await.unwrap().unwrap_err();
    assert_eq!(ended.message(), "etcdserver: no leader");
}

#[tokio::test(start_paused = true)]
async fn requests_wait_for_a_leader_according_to_the_election_timeout() {
    for (election_timeout_ms, waited_s) in [(1000, 6), (5000, 14)] {
        let scratch = tempfile::tempdir().unwrap();
        let (peer, url) = bind();
        let members = [("a".to_owned(), url), ("b".to_owned(), "http://127.0.0.1:1".to_owned())];
        let options = Options::member("a", scratch.path().join("a"), BTreeMap::from(members))
            .configure(|it| it.election_timeout_ms = election_timeout_ms);
        let listeners = Listeners::new(vec![peer], vec![bind().0]);
        let server = Server::start_with(options, listeners, simulated_disk()).await.unwrap();
        let (raft, since) = (server.handle().raft().clone(), Instant::now());
        let (read, write) = tokio::join!(raft.read_index(), raft.propose("command".into()));
        assert!(read.is_err() && matches!(write, Err(raft::Error::NoLeader)), "{read:?}, {write:?}");
        assert_eq!(since.elapsed().as_secs(), waited_s);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn promotion_survives_an_unstarted_member_and_loss_of_the_adding_member() {
    let mut cluster = Cluster::on_simulated_disk().await;
    let mut members =
        pb::cluster_client::ClusterClient::connect(cluster.client_urls[0].clone()).await.unwrap();
    let mut add = async |url: &str| {
        let request = pb::MemberAddRequest { peer_ur_ls: vec![url.to_owned()], is_learner: false };
        loop {
            match members.member_add(request.clone()).await {
                Ok(added) => return added.into_inner().member.unwrap().id,
                // An earlier attempt added the member, but its response and its pending promotion were lost.
                Err(status) if status.message().ends_with("already exists") => {
                    let listed = members.member_list(pb::MemberListRequest { linearizable: true }).await;
                    let listed = listed.map(|listed| listed.into_inner().members).unwrap_or_default();
                    if let Some(found) = listed.iter().find(|member| member.peer_ur_ls == [url]) {
                        drop(members.member_remove(pb::MemberRemoveRequest { id: found.id }).await);
                    }
                }
                Err(status) => assert_eq!(status.code(), tonic::Code::Unavailable, "{status}"),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    add("http://127.0.0.1:1").await;
    let (peer, peer_url) = bind();
    let id = raft::MemberId(add(&peer_url).await);
    drop(cluster.servers.remove("a"));
    let options = cluster.joining(peer_url).configure(|it| it.listen_peer = vec![peer.local_addr().unwrap()]);
    let _server = Server::start_on(options, Listeners::new(vec![peer], vec![])).await.unwrap();
    wait_for("the new member to vote", || {
        let members = cluster.handle("b").raft().status().members;
        members.get(&id).is_some_and(|(_, votes)| *votes).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_sends_clients_elsewhere() {
    let cluster = Cluster::on_simulated_disk().await;
    let ((peer, peer_url), (client, client_url)) = (bind(), bind());
    let url = cluster.client_urls[0].clone();
    let mut members = pb::cluster_client::ClusterClient::connect(url).await.unwrap();
    let request = pb::MemberAddRequest { peer_ur_ls: vec![peer_url.clone()], is_learner: true };
    members.member_add(request).await.unwrap();
    let options = cluster.joining(peer_url).configure(|it| it.client_urls = vec![client_url.clone()]);
    let listeners = Listeners::new(vec![peer], vec![client]);
    let server = Server::start_on(options, listeners).await.unwrap();
    wait_for("it to know what it is", || server.handle().raft().is_learner().then_some(())).await;
    request_snapshot(&client_url).await.unwrap();
    let channel = tonic::transport::Channel::from_shared(client_url).unwrap().connect().await.unwrap();
    let mut kv = pb::kv_client::KvClient::new(channel.clone());
    let range = |serializable| pb::RangeRequest { key: "k".into(), serializable, ..Default::default() };
    kv.range(range(true)).await.unwrap();
    let refused = kv.range(range(false)).await.unwrap_err();
    let expected = (tonic::Code::FailedPrecondition, "etcdserver: rpc not supported for learner");
    assert_eq!((refused.code(), refused.message()), expected);
    let mut health = tonic_health::pb::health_client::HealthClient::new(channel);
    let refused = health.check(tonic_health::pb::HealthCheckRequest::default()).await.unwrap_err();
    assert_eq!((refused.code(), refused.message()), expected);
}

async fn request_snapshot(url: &str) -> Result<(), tonic::Status> {
    let mut client = pb::maintenance_client::MaintenanceClient::connect(url.to_owned()).await.unwrap();
    client.snapshot(pb::SnapshotRequest {}).await?.into_inner().message().await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_needs_the_data_but_no_quorum() {
    let scratch = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::on_simulated_disk().await;
    put_with_retries(&cluster.handle("a"), "k", "v").await;
    // The new member does not serve its peer URL, so it never receives any data.
    let ((_unserved, peer_url), (client, client_url)) = (bind(), bind());
    let mut members =
        pb::cluster_client::ClusterClient::connect(cluster.client_urls[0].clone()).await.unwrap();
    let request = pb::MemberAddRequest { peer_ur_ls: vec![peer_url.clone()], is_learner: false };
    let added = members.member_add(request).await.unwrap().into_inner();
    // The etcd API reports the requested role, and the library the current one.
    assert!(!added.member.iter().chain(&added.members).any(|member| member.is_learner), "{added:?}");
    assert!(cluster.handle("a").members().list().await.unwrap().iter().any(|member| !member.is_voter));
    let backups = scratch.path().join("backups");
    let options = cluster.joining(peer_url).configure(|it| {
        it.backup_dir = Some(backups.clone());
        it.backup_interval_s = 1;
    });
    let listeners = Listeners::new(vec![bind().0], vec![client]);
    let server = Server::start_on(options, listeners).await.unwrap();
    let joining = server.handle();
    let (remote, embedded) = tokio::join!(request_snapshot(&client_url), joining.maintenance().image());
    for refused in [remote.unwrap_err().to_string(), embedded.unwrap_err().to_string()] {
        assert!(refused.contains("has not caught up"), "{refused}");
    }

    for name in ["b", "c"] {
        cluster.stop(name).await;
    }
    request_snapshot(&cluster.client_urls[0]).await.unwrap();
    assert_eq!(std::fs::read_dir(backups.join("backups")).unwrap().count(), 0, "scheduled backups");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_outlive_the_leader_and_then_expire() {
    let mut cluster = Cluster::on_simulated_disk().await;
    let leader = cluster.leader().await;
    let kv = cluster.handle(&cluster.follower(&leader));
    kv.lease_grant(LeaseId(3), 2).await.unwrap();
    put_leased(&kv, "l", 3).await;
    assert_eq!(kv.lease_keep_alive(LeaseId(3)).await.unwrap().ttl_s, 2);
    let mut stream = kv.watch(watch_prefix("l", 0)).await.unwrap();
    drop(cluster.servers.remove(&leader));
    assert_eq!(kv.lease_keep_alive(LeaseId(3)).await.unwrap().ttl_s, 2, "a renewal waits for the election");
    let ended = next_changes(&mut stream).await;
    assert!(ended[0].ends_with(":-l"), "{ended:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_leader_reports_the_extended_time_to_live() {
    let cluster = Cluster::on_simulated_disk().await;
    let next = cluster.handle(&cluster.follower(&cluster.leader().await));
    let lease = retry(|| next.lease_grant(LeaseId(0), 60)).await.id;
    let left_s = async || next.lease_time_to_live(lease, false).await.unwrap().ttl_s;
    wait_until("the lease to age", async || left_s().await <= 57).await;
    retry(|| next.raft().transfer_leadership(next.member_id())).await;
    assert!(left_s().await > 57);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_keeps_leases_alive_while_the_log_is_full() {
    let disk = raft::disk::SimDisk::default();
    let raft = raft::Environment { disk: Arc::new(disk.clone()), ..raft::Environment::default() };
    let cluster =
        Cluster::start_on(|options| options, Dependencies { raft, ..Dependencies::default() }).await;
    let leader = cluster.leader().await;
    let (follower, leader) = (cluster.handle(&cluster.follower(&leader)), cluster.handle(&leader));
    let (short, long) = (LeaseId(1), LeaseId(2));
    follower.lease_grant(short, 60).await.unwrap();
    follower.lease_grant(long, 600).await.unwrap();
    disk.set_capacity(Some(disk.used()));
    // Random bytes take their full size in the compressed log.
    let value = || rand::random_iter().take(100 << 10).collect::<Vec<u8>>();
    wait_until("the log to be full", async || leader.put("k", value()).await.is_err()).await;
    let left_s = async |id| follower.lease_time_to_live(id, false).await.unwrap().ttl_s;
    wait_until("the leases to age", async || left_s(long).await < 598).await;

    for member in [&follower, &leader] {
        assert_eq!(member.lease_keep_alive(short).await.unwrap().ttl_s, 60);
    }
    // The next leader would not restart a long lease, so its renewal is not confirmed.
    follower.lease_keep_alive(long).await.unwrap_err();
    // The follower's own timer has not restarted.
    assert!(left_s(long).await >= 598);
    disk.set_capacity(None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_remote_watch_resumes_on_another_member() {
    let mut cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let kv = RemoteKv::new(remote::Options::new(&cluster.client_urls)).unwrap();
    put_with_retries(&kv, "k", "first").await;
    let mut streams: Vec<_> = futures::stream::iter(0..3)
        .then(|_| async { kv.watch(watch_prefix("k", 1)).await.unwrap() })
        .collect()
        .await;
    for stream in &mut streams {
        assert_eq!(next_changes(stream).await, ["2:k=first"]);
    }
    drop(cluster.servers.remove(&leader));
    let revision = put_with_retries(&kv, "k", "second").await;
    for stream in &mut streams {
        let mut seen = next_changes(stream).await;
        // If the put was retried, an earlier attempt may also have been applied. The watch delivers that
        // change first.
        while !seen.last().unwrap().starts_with(&format!("{}:", revision.0)) {
            seen.extend(next_changes(stream).await);
        }
        assert!(seen.iter().all(|change| change.ends_with(":k=second")), "{seen:?}");
    }
}
