//! Tests members whose state is empty or outdated (invariant S11). See also [`states`](crate::states).

use std::net::SocketAddr;

use futures::FutureExt as _;
use futures::future::join_all;
use store::{Listeners, Options, Server};
use store_client::{Error, KeyRange, Kv, Op, Outage, Range, Txn};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::Code;

use crate::auth::calls::{calls, invoke};
use crate::auth::{NO_USER, enable, error_of, line};
use crate::cluster::{Cluster, bind, put_with_retries, simulated_disk, wait_for};
use crate::plain::{OK, http_request};
use crate::single::restart;

const STATUS: &str = "etcdserverpb.Maintenance/Status";
const LOGIN: &str = "etcdserverpb.Auth/Authenticate";
const WATCH: &str = "etcdserverpb.Watch/Watch";

/// The calls that use or change the cluster's latest state, and that the state machine does not authorize.
const BEYOND_LOCAL_STATE: [&str; 9] = [
    "etcdserverpb.Auth/AuthStatus",
    "etcdserverpb.Cluster/MemberAdd",
    "etcdserverpb.Cluster/MemberPromote",
    "etcdserverpb.Cluster/MemberRemove",
    "etcdserverpb.Cluster/MemberUpdate",
    "etcdserverpb.Lease/LeaseKeepAlive",
    "etcdserverpb.Maintenance/MoveLeader",
    "etcdserverpb.Maintenance/Snapshot",
    "kontiki.store.v1.History/RevisionAt",
];

/// A cluster with the key `old`, and a fourth member whose incoming peer traffic can be delayed.
pub struct Scene {
    pub cluster: Cluster,
    pub options: Options,
    pub is_connected: watch::Sender<bool>,
    _proxy: JoinSet<()>,
}

impl Scene {
    /// Starts the fourth member, which receives nothing until it is connected.
    pub async fn start(is_learner: bool) -> (Self, Server) {
        let cheap = |options: Options| options.configure(|it| it.bcrypt_cost = 4);
        let cluster = Cluster::start_on(cheap, simulated_disk()).await;
        put_with_retries(&cluster.handle("a"), "old", "value").await;
        let front = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let peer_url = format!("http://{}", front.local_addr().unwrap());
        // Only one membership change runs at a time, and the members publish their client URLs first.
        wait_for("all members to announce their client URLs", || {
            let members = cluster.handle("a").raft().status().members;
            members.values().all(|(member, _)| !member.client_urls.is_empty()).then_some(())
        })
        .await;
        cluster.handle("a").members().add(peer_url.clone(), is_learner).await.unwrap();
        let (peer, client) = (bind().0, bind().0);
        let options = cheap(cluster.joining(peer_url)).configure(|it| {
            it.listen_peer = vec![peer.local_addr().unwrap()];
            it.listen_client = vec![client.local_addr().unwrap()];
            it.listen_metrics = vec![bind().0.local_addr().unwrap()];
        });
        let (is_connected, mut tasks) = (watch::Sender::new(false), JoinSet::new());
        tasks.spawn(proxy(front, options.listen_peer[0], is_connected.subscribe()));
        let listeners = Listeners::new(vec![peer], vec![client]);
        let server = Server::start_on(options.clone(), listeners).await.unwrap();
        (Self { cluster, options, is_connected, _proxy: tasks }, server)
    }

    /// Lets the fourth member catch up and become a voter.
    pub async fn join(&self, server: &Server) {
        self.is_connected.send_replace(true);
        let member = server.handle();
        member.ready().await.unwrap();
        wait_for("the promotion", || {
            let (known, votes) = member.raft().status().members.remove(&member.member_id())?;
            (votes && !known.name.is_empty() && !member.raft().is_learner()).then_some(())
        })
        .await;
    }
}

async fn proxy(front: TcpListener, back: SocketAddr, is_connected: watch::Receiver<bool>) {
    let mut connections = JoinSet::new();
    loop {
        let (mut from, mut is_connected) = (front.accept().await.unwrap().0, is_connected.clone());
        connections.spawn(async move {
            let mut to = TcpStream::connect(back).await?;
            let ((mut requests, mut to_sender), (mut responses, mut to_member)) = (from.split(), to.split());
            let delayed = async {
                let mut buffer = vec![0; 1 << 16];
                while let count @ 1.. = requests.read(&mut buffer).await?
                    && is_connected.wait_for(|is_connected| *is_connected).await.is_ok()
                {
                    to_member.write_all(&buffer[..count]).await?;
                }
                Ok(())
            };
            tokio::select! {
                ended = delayed => ended,
                ended = tokio::io::copy(&mut responses, &mut to_sender) => ended.map(drop),
            }
        });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_joining_member_refuses_embedded_reads() {
    let (scene, server) = Scene::start(false).await;
    let member = server.handle();
    let old = Range::new(KeyRange::Key("old".into())).configure(|it| it.serializable = true);
    let txn = Txn { success: vec![Op::Range(old.clone())], ..Txn::default() };
    let embedded = join_all([
        member.range(old.clone()).map(|result| ("range", result.map(drop))).boxed(),
        member.page(old.clone()).map(|result| ("page", result.map(drop))).boxed(),
        member.txn(txn).map(|result| ("txn", result.map(drop))).boxed(),
        member.watch_prefix("", None).map(|result| ("watch", result.map(drop))).boxed(),
        member.past().unwrap().oldest(old.keys.clone()).map(|result| ("oldest", result.map(drop))).boxed(),
    ]);
    for (call, result) in embedded.await {
        assert!(matches!(result, Err(Error::Outage(Outage::NotReady))), "{call}: {result:?}");
    }
    assert_eq!(member.maintenance().inspect("old".into()).await.unwrap(), None);

    scene.join(&server).await;
    assert_eq!(member.range(old).await.unwrap().count, 1);
    assert_eq!(http_request(scene.options.listen_client[0], "GET /health?serializable=true").await.0, OK);
    invoke(server.client_routes(), "grpc.health.v1.Health/Check").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_added_voter_serves_clients_as_soon_as_it_is_ready() {
    let (scene, server) = Scene::start(false).await;
    scene.is_connected.send_replace(true);
    server.handle().ready().await.unwrap();
    invoke(server.client_routes(), "etcdserverpb.Cluster/MemberList").await.unwrap();
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Absence {
    Joining,
    Down,
    Partitioned,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_missed_the_enabling_of_auth_admits_no_anonymous_call() {
    join_all([Absence::Joining, Absence::Down, Absence::Partitioned].map(call_while_catching_up)).await;
}

async fn call_while_catching_up(absence: Absence) {
    let (scene, mut server) = Scene::start(false).await;
    if absence != Absence::Joining {
        scene.join(&server).await;
        scene.is_connected.send_replace(false);
    }
    let anonymous = line(&scene.cluster.client_urls[0], None).await;
    if absence == Absence::Down {
        server.stop().await.unwrap();
        enable(&anonymous, &[]).await;
        server = restart(scene.options.clone()).await;
    } else {
        enable(&anonymous, &[]).await;
    }
    let mut calls = calls();
    calls.retain(|call| match absence {
        // An empty watch request is ignored, so it is never authorized.
        Absence::Joining | Absence::Down => ![STATUS, LOGIN, WATCH].contains(&call.as_str()),
        // A member that has been ready may answer from its local state, under the rules of that state.
        Absence::Partitioned => BEYOND_LOCAL_STATE.contains(&call.as_str()),
    });
    assert!(calls.len() >= BEYOND_LOCAL_STATE.len());
    let mut pending = Vec::new();
    for call in &calls {
        // The first poll takes the call into the member, which does not yet know that auth is enabled.
        let mut response = Box::pin(invoke(server.client_routes(), call));
        let early = tokio::task::unconstrained(response.as_mut()).now_or_never();
        assert!(early.is_none(), "{absence:?}: {call} did not wait: {early:?}");
        pending.push(response);
    }
    scene.is_connected.send_replace(true);
    for (call, result) in calls.iter().zip(join_all(pending).await) {
        let error = error_of(&result);
        let is_unable = error.0 == Code::Unavailable || error.1.ends_with("not supported for learner");
        assert!(error == NO_USER || is_unable, "{absence:?}: {call}: {result:?}");
    }
}
