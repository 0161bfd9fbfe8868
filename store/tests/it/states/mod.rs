//! Calls every RPC and HTTP endpoint, with and without credentials, on a member in each state (invariant S11).

mod calls;
mod table;

use std::collections::BTreeSet;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::join_all;
use parking_lot::Mutex;
use raft::{LogIndex, ObservedEntry, ObservedVote};
use store::{Dependencies, Routes, Server};
use store_client::testing::DEADLINE;
use store_client::{Kv as _, LeaseId};
use tokio::time::{Instant, sleep, timeout};

use crate::auth::{enable, grant_role, line, login, revoke_role};
use crate::cluster::{put_with_retries, retry, wait_for};
use crate::plain::http_request;
use crate::readiness::Scene;
use crate::single::{restart, restart_with};
use calls::{Client, METHODS};
use table::{Caller, HTTP_UNAVAILABLE, OK, PATHS, RPCS, Rpc, State, UNAVAILABLE, statuses};

#[test]
fn the_table_has_every_rpc() {
    let listed: BTreeSet<&str> = RPCS.iter().map(|rpc| rpc.0).collect();
    assert_eq!(listed, METHODS.keys().map(String::as_str).collect());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_member() {
    let (table, _server) = Table::start(false).await;
    table.check(State::Empty).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_current_member_that_then_stops() {
    let (table, server) = Table::with_voter().await;
    table.demote().await;
    retry(|| async { server.handle().read_revision().await }).await;
    table.check(State::Current).await;
    let mut stopping = Box::pin(server.stop());
    assert!(stopping.as_mut().now_or_never().is_none());
    table.check(State::Stopping).await;
    stopping.await.unwrap();
    table.check(State::Stopping).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner() {
    let (table, server) = Table::start(true).await;
    table.demote().await;
    table.scene.is_connected.send_replace(true);
    server.handle().ready().await.unwrap();
    table.check(State::Learner).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_member() {
    let (mut table, server) = Table::with_voter().await;
    server.stop().await.unwrap();
    table.demote().await;
    // Dropped servers stop in the background, so they could still reach the member.
    table.scene.is_connected.send_replace(false);
    table.scene.cluster.servers.clear();
    let server = restart(table.scene.options.clone()).await;
    table.routes = server.client_routes();
    table.check(State::Restarted).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_is_catching_up() {
    let (mut table, server) = Table::with_voter().await;
    let member = server.handle();
    server.stop().await.unwrap();
    table.demote().await;
    let (resume, resumed) = mpsc::channel();
    let mut dependencies = Dependencies::default();
    let stall = Stall { after: member.raft().status().last_index, resumed: Mutex::new(resumed) };
    dependencies.raft.observer = Some(Arc::new(stall));
    let server = restart_with(table.scene.options.clone(), dependencies).await;
    table.routes = server.client_routes();
    wait_for("a leader", || server.handle().leadership_now().leader).await;
    table.check(State::CatchingUp).await;
    drop(resume);
    server.handle().ready().await.unwrap();
    table.check(State::Current).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_lags_still_renews_leases() {
    let (mut table, server) = Table::with_voter().await;
    let (member, other) = (server.handle(), table.scene.cluster.handle("a"));
    server.stop().await.unwrap();
    let lease = retry(|| other.lease_grant(LeaseId(0), 60)).await.id;
    let (resume, resumed) = mpsc::channel();
    let after = LogIndex(member.raft().status().last_index.0 + 30);
    let mut dependencies = Dependencies::default();
    dependencies.raft.observer = Some(Arc::new(Stall { after, resumed: Mutex::new(resumed) }));
    let server = restart_with(table.scene.options.clone(), dependencies).await;
    table.routes = server.client_routes();
    server.handle().ready().await.unwrap();
    while other.raft().status().applied.0 <= after.0 + 1 {
        put_with_retries(&other, "k", "value").await;
    }
    let request = format!(r#"{{"ID":"{}"}}"#, lease.0);
    let outcome = table.client(Caller::Root).grpc(&METHODS["Lease/LeaseKeepAlive"], &request).await;
    drop(resume);
    assert!(outcome.contains(OK), "{outcome}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partitioned_member() {
    let (mut table, server) = Table::with_voter().await;
    table.scene.is_connected.send_replace(false);
    table.demote().await;
    // The proxy blocks only incoming requests.
    table.scene.cluster.servers.clear();
    let member = server.handle();
    wait_for("the loss of the leader", || member.leadership_now().leader.is_none().then_some(())).await;
    table.check(State::Partitioned).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_member() {
    let (table, server) = Table::with_voter().await;
    let (member, other) = (server.handle(), table.scene.cluster.handle("a"));
    retry(|| other.raft().remove(member.member_id())).await;
    table.check(State::Removed).await;
    timeout(DEADLINE, member.stopped()).await.unwrap();
    table.check(State::Stopping).await;
}

/// Keeps a member from applying the entries after an index, until the channel's sender is dropped.
struct Stall {
    after: LogIndex,
    resumed: Mutex<mpsc::Receiver<()>>,
}

impl raft::Observer for Stall {
    fn voted(&self, _: ObservedVote) {}
    fn appended(&self, _: ObservedEntry) {}
    fn truncated(&self, _: LogIndex) {}

    fn applied(&self, command: ObservedEntry) {
        if command.index > self.after {
            tokio::task::block_in_place(|| self.resumed.lock().recv().unwrap_err());
        }
    }
}

/// A cluster with authentication enabled, and the member that is called.
struct Table {
    scene: Scene,
    /// Unlike the member's listeners, its routes outlive it, as they do in an embedder's listener.
    routes: Routes,
    root_token: String,
    ann_token: String,
}

impl Table {
    async fn start(is_learner: bool) -> (Self, Server) {
        let (scene, server) = Scene::start(is_learner).await;
        // The key makes `old` an election with a leader.
        put_with_retries(&scene.cluster.handle("a"), "old/1", "value").await;
        let url = &scene.cluster.client_urls[0];
        let anonymous = line(url, None).await;
        enable(&anonymous, &[("ann", &[])]).await;
        let root_token = retry(|| login(anonymous.clone(), "root", "root")).await;
        let ann_token = retry(|| login(anonymous.clone(), "ann", "ann")).await;
        let root = line(url, Some(root_token.clone())).await;
        retry(|| grant_role(&root, "ann", "root")).await;
        (Self { scene, routes: server.client_routes(), root_token, ann_token }, server)
    }

    async fn with_voter() -> (Self, Server) {
        let (table, server) = Self::start(false).await;
        table.scene.join(&server).await;
        (table, server)
    }

    async fn demote(&self) {
        let root = line(&self.scene.cluster.client_urls[0], Some(self.root_token.clone())).await;
        revoke_role(&root, "ann", "root").await.unwrap();
    }

    fn client(&self, caller: Caller) -> Client {
        let metadata = match caller {
            Caller::Anonymous => vec![],
            Caller::Root => vec![("token", self.root_token.clone())],
            Caller::RootNeedingLeader => {
                vec![("token", self.root_token.clone()), ("hasleader", "true".into())]
            }
            Caller::Demoted => vec![("token", self.ann_token.clone())],
        };
        Client { routes: self.routes.clone(), metadata }
    }

    /// Checks all cells of a state concurrently.
    async fn check(&self, state: State) {
        let callers = [Caller::Anonymous, Caller::Root, Caller::RootNeedingLeader, Caller::Demoted];
        let clients = callers.map(|caller| (caller, self.client(caller)));
        let mut cells = Vec::new();
        for (caller, client) in &clients {
            for rpc @ Rpc(name, json, ..) in RPCS {
                let (method, allowed) = (&METHODS[*name], rpc.allowed(state, *caller));
                if *name == "Auth/AuthDisable" && allowed == [OK] {
                    continue;
                }
                let label = |path: &str| format!("{caller:?} {path} {json}");
                cells.push(cell(label(name), allowed.clone(), || client.grpc(method, json)).boxed_local());
                for path in json_paths(method) {
                    let label = label(&path);
                    let call = move || {
                        let path = path.clone();
                        async move { client.json(&path, json).await }
                    };
                    cells.push(cell(label, allowed.clone(), call).boxed_local());
                }
            }
            for (path, passing, _) in PATHS {
                let label = format!("{caller:?} {path}");
                cells.push(cell(label, statuses(state, passing), || client.get(path)).boxed_local());
            }
        }
        // The metrics port closes when the member stops.
        for (path, _, passing) in PATHS.iter().filter(|_| ![State::Removed, State::Stopping].contains(&state))
        {
            let address = self.scene.options.listen_metrics[0];
            let call = move || async move { http_request(address, &format!("GET {path}")).await.0 };
            cells.push(cell(format!("metrics port {path}"), statuses(state, passing), call).boxed_local());
        }
        let wrong: Vec<String> = join_all(cells).await.into_iter().flatten().collect();
        assert!(wrong.is_empty(), "{state:?}: {} wrong outcomes\n{}", wrong.len(), wrong.join("\n"));
    }
}

/// Returns the gateway's paths for a method.
fn json_paths(method: &prost_reflect::MethodDescriptor) -> impl Iterator<Item = String> {
    let rows = store::fuzzing::json_paths().iter();
    rows.filter(move |(_, service, name)| format!("{service}.{name}") == method.full_name())
        .flat_map(|(path, ..)| [(*path).to_owned(), path.replace("/v3/", "/v3beta/")])
}

/// Makes a call, and describes its outcome if that is not allowed. Like etcd's client, repeats a call that was
/// refused for a temporary reason, such as an election on a busy machine. A wrong answer is never repeated.
async fn cell<F: Future<Output = String>>(
    label: String,
    allowed: Vec<&str>,
    call: impl Fn() -> F,
) -> Option<String> {
    const TEMPORARY: [&str; 4] =
        [UNAVAILABLE, HTTP_UNAVAILABLE, "too many requests", "revision of auth store is old"];
    let until = Instant::now() + DEADLINE;
    loop {
        let outcome = timeout(DEADLINE, call()).await.unwrap_or_else(|_| "no response".to_owned());
        let is_any_of = |texts: &[&str]| texts.iter().any(|text| outcome.contains(text));
        if is_any_of(&allowed) {
            return None;
        }
        if !is_any_of(&TEMPORARY) || Instant::now() > until {
            return Some(format!("{label}: {outcome}; allowed: {allowed:?}"));
        }
        sleep(Duration::from_millis(50)).await;
    }
}
