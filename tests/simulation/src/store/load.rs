//! The simulated clients: those of the fault tests, plus clients that read ranges, hold leases, compact and
//! change the membership. All run on one host that never fails, and switch between members.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use harness::check::kv::{Action, Call, Cell, Reply};
use harness::check::linear::Timed;
use harness::check::watch::Kinds;
use harness::store_load::limits::{CALL, KEYS};
use harness::store_load::requests;
use harness::store_load::watcher::{self, Plan, WatchLog};
use harness::store_load::workload::{self, Client, PREFIX, Reads, Record, value_number};
use parking_lot::Mutex;
use proto::etcd::etcdserverpb as pb;
use proto::etcd::etcdserverpb::cluster_client::ClusterClient;
use proto::etcd::etcdserverpb::kv_client::KvClient;
use proto::etcd::etcdserverpb::lease_client::LeaseClient;
use proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use store::limits::LEASE_TICK_MS;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::store::invariants::leases::Lease;
use crate::store::invariants::reads::Read;
use crate::store::ledger::{LEASED, Ledger};
use crate::store::limits::{CLIENTS, HAND_OVER_PAUSE, HAND_OVER_READS, LESSEES, ORDER, ORDER_PAUSE};
use crate::store::site::{client_url, peer_url};
use crate::store::wire;

/// A command for the simulated operator.
#[derive(Clone, Debug)]
pub enum OperatorCommand {
    /// Adds the named member.
    Add(String),
    /// Removes the named member.
    Remove(String),
    /// Transfers leadership to the named member.
    Lead {
        /// The name of the new leader.
        name: String,
        /// Whether to drop the old leader's incoming peer traffic during the transfer.
        deaf: bool,
    },
}

/// State that the clients share with the driver.
pub struct ClientState {
    /// Records events and checks invariants.
    pub ledger: Ledger,
    /// The members' names.
    pub members: Mutex<Vec<String>>,
    /// The history of single-key operations.
    pub record: Record,
    /// Reads of all keys.
    pub reads: Mutex<Vec<Read>>,
    /// Leases, by id.
    pub leases: Mutex<HashMap<i64, Lease>>,
    /// The watches that last for the whole run.
    pub watches: Vec<(Plan, WatchLog)>,
    /// Short watches that start at a compaction revision.
    pub late: Mutex<Vec<(Plan, WatchLog)>>,
    /// Pending operator commands.
    pub orders: Mutex<VecDeque<OperatorCommand>>,
    /// Completed operator commands.
    pub done: Mutex<Vec<OperatorCommand>>,
    /// Leaders that are transferring leadership, and whose incoming peer traffic the simulation must now
    /// drop.
    pub deafened: Mutex<Vec<String>>,
    /// Stops the clients.
    pub stop: CancellationToken,
    /// Canceled once all client requests have finished.
    pub quiet: CancellationToken,
    /// Whether a client runs compactions.
    pub compacts: bool,
    /// The seed for the clients' random choices.
    pub seed: u64,
}

impl ClientState {
    fn rng(&self, of: u64) -> StdRng {
        StdRng::seed_from_u64(self.seed ^ (of << 40))
    }

    fn any_name(&self, rng: &mut StdRng) -> String {
        let members = self.members.lock();
        members[rng.random_range(0..members.len())].clone()
    }

    fn any(&self, rng: &mut StdRng) -> Channel {
        channel(&self.any_name(rng))
    }
}

fn channel(member: &str) -> Channel {
    let endpoint = Endpoint::from_shared(client_url(member)).expect("a name makes a URL");
    wire::dial(endpoint.connect_timeout(CALL / 4).timeout(CALL))
}

/// Awaits a call's response with a timeout of [`CALL`].
async fn response<T>(call: impl Future<Output = Result<tonic::Response<T>, Status>>) -> Result<T, Status> {
    Ok(timeout(CALL, call).await.map_err(|_| Status::deadline_exceeded("request timed out"))??.into_inner())
}

/// The main task of the clients' host.
pub async fn run(desk: Arc<ClientState>) {
    let begin = Instant::now();
    let (mut calls, mut tasks) = (JoinSet::new(), JoinSet::new());
    for number in 0..CLIENTS as u64 {
        calls.spawn(client(desk.clone(), number + 1, begin));
    }
    for number in 0..LESSEES {
        calls.spawn(lessee(desk.clone(), number, begin));
    }
    calls.spawn(historian(desk.clone(), begin));
    calls.spawn(reader(desk.clone(), begin));
    if desk.compacts {
        calls.spawn(compactor(desk.clone()));
    }
    tasks.spawn(operator(desk.clone(), begin));
    for (at, (plan, delivered)) in desk.watches.iter().enumerate() {
        let members: Vec<Channel> = desk
            .members
            .lock()
            .iter()
            .map(|member| wire::dial(watcher::endpoint(client_url(member))))
            .collect();
        tasks.spawn(watcher::run(*plan, members, at, delivered.clone(), CancellationToken::new()));
    }
    while calls.join_next().await.is_some() {}
    desk.quiet.cancel();
    while tasks.join_next().await.is_some() {}
    std::future::pending().await
}

fn now_ns(begin: Instant) -> u64 {
    u64::try_from(begin.elapsed().as_nanos()).expect("a run takes less than centuries")
}

/// Runs a key-value client in short sessions, each on a random member.
async fn client(desk: Arc<ClientState>, number: u64, begin: Instant) {
    let mut rng = desk.rng(number);
    for session in 0.. {
        if desk.stop.is_cancelled() {
            return;
        }
        let over = desk.stop.child_token();
        let member = desk.any(&mut rng);
        let client = Client::new(number * 1000 + session, &[member], begin, desk.seed, Reads::Linearizable);
        let time = Duration::from_millis(rng.random_range(300..1500));
        let ends = async {
            pause(&desk, time).await;
            over.cancel();
        };
        tokio::join!(client.run(desk.record.clone(), over.clone()), ends);
    }
}

/// Repeatedly reads all keys, mixing linearizable and serializable reads.
async fn reader(desk: Arc<ClientState>, begin: Instant) {
    let mut rng = desk.rng(100);
    while !desk.stop.is_cancelled() {
        let mut kv = KvClient::new(desk.any(&mut rng));
        for _ in 0..6 {
            let agreed = rng.random_range(0..2) == 0;
            read_all(&desk, &mut kv, agreed, begin).await;
            sleep(Duration::from_millis(rng.random_range(20..90))).await;
        }
    }
}

async fn read_all(desk: &ClientState, kv: &mut KvClient<Channel>, agreed: bool, begin: Instant) {
    let request = pb::RangeRequest {
        key: PREFIX.into(),
        range_end: "w0".into(),
        serializable: !agreed,
        ..Default::default()
    };
    let invoked = now_ns(begin);
    if let Ok(reply) = response(kv.range(request)).await
        && let Some(read) = understood(&reply, invoked, agreed)
    {
        desk.ledger.note(format_args!("read of all at {}", read.revision));
        desk.reads.lock().push(read);
    }
}

/// Reads from a leader during a leadership transfer, when it may not yet know that it was replaced.
async fn read_on(desk: &ClientState, leader: Channel, begin: Instant) {
    for _ in 0..HAND_OVER_READS {
        let turn = sleep(HAND_OVER_PAUSE);
        let mut kv = KvClient::new(leader.clone());
        drop(timeout(HAND_OVER_PAUSE, read_all(desk, &mut kv, true, begin)).await);
        turn.await;
    }
}

fn understood(reply: &pb::RangeResponse, invoked: u64, agreed: bool) -> Option<Read> {
    let revision = reply.header.as_ref()?.revision;
    let mut cells = vec![None; KEYS];
    for kv in &reply.kvs {
        let cell = Cell { value: value_number(&kv.value)?, revision: kv.mod_revision };
        *cells.get_mut(workload::key_number(&kv.key)?)? = Some(cell);
    }
    Some(Read { invoked, agreed, revision, cells })
}

/// Periodically compacts to just before the current revision.
async fn compactor(desk: Arc<ClientState>) {
    let (mut rng, mut late) = (desk.rng(200), JoinSet::new());
    while !desk.stop.is_cancelled() {
        sleep(Duration::from_millis(rng.random_range(200..700))).await;
        let mut kv = KvClient::new(desk.any(&mut rng));
        let read = response(kv.range(pb::RangeRequest { key: "x".into(), ..Default::default() })).await;
        let Ok(reply) = read else { continue };
        let newest = reply.header.map_or(0, |header| header.revision);
        let revision = newest - rng.random_range(0..30);
        if revision > 1 {
            let request = pb::CompactionRequest { revision, physical: false };
            if response(kv.compact(request)).await.is_ok() {
                desk.ledger.note(format_args!("compacted {revision}"));
                desk.ledger.books().coverage.hit("compactions");
                late.spawn(watch_from(desk.clone(), revision, desk.any_name(&mut rng)));
            }
        }
    }
}

/// Runs a short watch that starts at revision `from`.
async fn watch_from(desk: Arc<ClientState>, from: i64, member: String) {
    let plan = Plan { from, key: None, kinds: Kinds::Both, previous: false };
    let delivered = WatchLog::default();
    desk.late.lock().push((plan, delivered.clone()));
    let stop = desk.stop.child_token();
    let member = wire::dial(watcher::endpoint(client_url(&member)));
    let watching = watcher::run(plan, vec![member], 0, delivered, stop.clone());
    drop(timeout(Duration::from_millis(400), watching).await);
}

/// Sends transactions that write and also read an old revision. If that revision is compacted, no member may
/// apply the write.
async fn historian(desk: Arc<ClientState>, begin: Instant) {
    let mut rng = desk.rng(500);
    for turn in 1_u64.. {
        pause(&desk, Duration::from_millis(rng.random_range(40..200))).await;
        if desk.stop.is_cancelled() {
            return;
        }
        let (key, value) = (rng.random_range(0..KEYS), 800_000_000_000 + turn);
        let newest = desk.ledger.books().revisions.newest();
        let revision = (newest - rng.random_range(0..60)).max(1);
        let mut kv = KvClient::new(desk.any(&mut rng));
        let invoked = now_ns(begin);
        let header = response(kv.txn(remember(key, value, revision))).await.ok().and_then(|txn| txn.header);
        let reply = header.map(|header| Reply::Changed { revision: header.revision });
        let call = Call { action: Action::Put { key, value }, reply };
        desk.record.note(Timed { invoked, returned: reply.map(|_| now_ns(begin)), call });
    }
}

fn remember(key: usize, value: u64, revision: i64) -> pb::TxnRequest {
    let put = requests::put(workload::key(key), value.to_string().into());
    let past = pb::RangeRequest { key: workload::key(key), revision, ..Default::default() };
    let success = vec![put, pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(past)) }];
    pb::TxnRequest { success, ..Default::default() }
}

/// Repeatedly grants a lease with one key, renews it for a while, and then revokes it or lets it expire.
async fn lessee(desk: Arc<ClientState>, number: usize, begin: Instant) {
    let mut rng = desk.rng(300 + number as u64);
    for turn in 1.. {
        if desk.stop.is_cancelled() {
            return;
        }
        let id = (number as i64 + 1) * 1_000_000 + turn;
        let ttl_s = rng.random_range(1..3);
        if tenancy(&desk, &mut rng, (id, number, ttl_s), begin).await.is_err() {
            pause(&desk, Duration::from_millis(200)).await;
        }
    }
}

/// Sleeps for `time`, or until the run stops.
async fn pause(desk: &ClientState, time: Duration) {
    drop(timeout(time, desk.stop.cancelled()).await);
}

async fn tenancy(
    desk: &ClientState,
    rng: &mut StdRng,
    (id, number, ttl_s): (i64, usize, i64),
    begin: Instant,
) -> Result<(), Status> {
    let mut leases = LeaseClient::new(desk.any(rng));
    let lease = Lease { key: KEYS + number, ttl_ms: ttl_s as u64 * 1000, ..Lease::default() };
    desk.leases.lock().insert(id, lease);
    let change = |change: &dyn Fn(&mut Lease)| {
        if let Some(lease) = desk.leases.lock().get_mut(&id) {
            change(lease);
        }
    };
    let requested = desk.ledger.now_ms();
    let grant = pb::LeaseGrantRequest { ttl: ttl_s, id };
    response(leases.lease_grant(grant)).await?;
    change(&|lease| lease.renewed_ms.push(requested));
    desk.ledger.note(format_args!("lease {id} granted"));
    let revision = attach(desk, rng, id, number, begin).await?;
    change(&|lease| lease.attached = Some(revision));
    for _ in 0..rng.random_range(0..12) {
        // Sometimes renew so late that the renewal races with the expiry.
        let ttl_ms = ttl_s as u64 * 1000;
        let is_late = rng.random_range(0..4) == 0;
        let wait_ms = if is_late { ttl_ms + rng.random_range(0..LEASE_TICK_MS) } else { ttl_ms / 3 };
        pause(desk, Duration::from_millis(wait_ms)).await;
        if desk.stop.is_cancelled() {
            break;
        }
        let requested = desk.ledger.now_ms();
        match timeout(CALL, renew(&mut leases, id)).await {
            Ok(Ok(0)) => {
                desk.ledger.note(format_args!("lease {id} was gone"));
                return Ok(());
            }
            Ok(Ok(_)) => {
                change(&|lease| lease.renewed_ms.push(requested));
                desk.ledger.books().coverage.hit("leases renewed");
            }
            Ok(Err(_)) | Err(_) => leases = LeaseClient::new(desk.any(rng)),
        }
    }
    if rng.random_range(0..3) == 0 {
        let now = desk.ledger.now_ms();
        change(&|lease| lease.given_up_ms = Some(now));
        response(leases.lease_revoke(pb::LeaseRevokeRequest { id })).await?;
        desk.ledger.books().coverage.hit("leases revoked");
        return Ok(());
    }
    pause(desk, Duration::from_millis(ttl_s as u64 * 1000 + 600)).await;
    Ok(())
}

async fn renew(leases: &mut LeaseClient<Channel>, id: i64) -> Result<i64, Status> {
    let request = futures::stream::iter([pb::LeaseKeepAliveRequest { id }]);
    let mut responses = leases.lease_keep_alive(request).await?.into_inner();
    Ok(responses.message().await?.map_or(0, |reply| reply.ttl))
}

/// Writes a key that is attached to the lease.
async fn attach(
    desk: &ClientState,
    rng: &mut StdRng,
    id: i64,
    number: usize,
    begin: Instant,
) -> Result<i64, Status> {
    let mut kv = KvClient::new(desk.any(rng));
    let value = 900_000_000_000 + id as u64;
    let request = pb::PutRequest {
        key: format!("{LEASED}{number}").into(),
        value: value.to_string().into(),
        lease: id,
        ..Default::default()
    };
    let invoked = now_ns(begin);
    let reply = response(kv.put(request)).await;
    let revision = reply.as_ref().ok().and_then(|reply| Some(reply.header.as_ref()?.revision));
    let action = Action::Put { key: KEYS + number, value };
    let call = Call { action, reply: revision.map(|revision| Reply::Changed { revision }) };
    desk.record.note(Timed { invoked, returned: revision.map(|_| now_ns(begin)), call });
    revision.ok_or_else(|| reply.err().unwrap_or_else(|| Status::internal("no header")))
}

/// Executes operator commands in order, with retries.
async fn operator(desk: Arc<ClientState>, begin: Instant) {
    let mut rng = desk.rng(400);
    loop {
        let order = desk.orders.lock().pop_front();
        let Some(order) = order else {
            sleep(ORDER_PAUSE / 4).await;
            continue;
        };
        let tries = async {
            while let Err(status) = carry_out(&desk, &order, desk.any(&mut rng), begin).await {
                desk.ledger.note(format_args!("{order:?} is refused: {}", status.code()));
                sleep(ORDER_PAUSE).await;
            }
        };
        let outcome = timeout(ORDER, tries).await;
        desk.ledger.note(format_args!("{order:?}: {}", if outcome.is_ok() { "done" } else { "given up" }));
        if outcome.is_ok() {
            desk.done.lock().push(order);
        }
    }
}

async fn carry_out(
    desk: &ClientState,
    order: &OperatorCommand,
    member: Channel,
    begin: Instant,
) -> Result<(), Status> {
    let mut cluster = ClusterClient::new(member.clone());
    let list = cluster.member_list(pb::MemberListRequest { linearizable: true });
    let members = response(list).await?.members;
    let find = |name: &str| {
        let url = peer_url(name);
        members.iter().find(|member| member.peer_ur_ls.contains(&url)).map(|member| member.id)
    };
    match order {
        OperatorCommand::Add(name) if find(name).is_none() => {
            let request = pb::MemberAddRequest { peer_ur_ls: vec![peer_url(name)], is_learner: false };
            response(cluster.member_add(request)).await?;
        }
        OperatorCommand::Add(_) => {}
        OperatorCommand::Remove(name) => {
            if let Some(id) = find(name) {
                response(cluster.member_remove(pb::MemberRemoveRequest { id })).await?;
            }
        }
        OperatorCommand::Lead { name, deaf } => {
            if let Some(target_id) = find(name) {
                let mut maintenance = MaintenanceClient::new(member);
                let status = maintenance.status(pb::StatusRequest::default());
                let leads = response(status).await?.leader;
                let leads = members.iter().find(|member| member.id == leads).map(|member| &member.peer_ur_ls);
                let names = desk.members.lock().clone();
                let leader =
                    names.iter().find(|name| leads.is_some_and(|urls| urls.contains(&peer_url(name))));
                let leader = leader.ok_or_else(|| Status::unavailable("no leader"))?;
                hand_over(desk, leader, target_id, *deaf, begin).await;
            }
        }
    }
    Ok(())
}

/// Requests a leadership transfer. If `deaf`, the old leader receives no peer traffic during it.
async fn hand_over(desk: &ClientState, leader: &str, target_id: u64, deaf: bool, begin: Instant) {
    let mut maintenance = MaintenanceClient::new(channel(leader));
    let moved = timeout(CALL, maintenance.move_leader(pb::MoveLeaderRequest { target_id }));
    let moved = if deaf {
        desk.deafened.lock().push(leader.to_owned());
        tokio::join!(moved, read_on(desk, channel(leader), begin)).0
    } else {
        moved.await
    };
    // Do not retry, because the target may be down.
    if let Ok(Ok(_)) = moved {
        desk.ledger.books().coverage.hit("leaders that handed over when asked to");
    }
}
