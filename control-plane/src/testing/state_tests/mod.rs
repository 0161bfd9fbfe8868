//! Sends every class of request, with and without credentials, to a server in each state (invariant C7). Each
//! gets the answer that kube-apiserver would give on such a store, or is refused.

mod table;

use std::{collections::BTreeSet, future::ready, net::SocketAddr, time::Duration};

use apiserver::{endpoint::Action, pki::Issued};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use futures::future::join_all;
use http::{HeaderMap, Method, Request};
use http_body_util::BodyExt as _;
use prost_reflect::{DescriptorPool, DynamicMessage, ServiceDescriptor, prost::Message as _};
use serde_json::{Value, json};
use tokio::{
    net::TcpStream,
    time::{Instant, sleep, timeout},
};
use tonic::Code;

use self::table::{CLOSED, Caller, Needs, REFUSALS, ROWS, Row, State};
use super::{
    Cluster,
    connection::{Connection, grpc_frame},
    limits, wait_for,
};
use crate::ControlPlane;

/// The server that is called, and its index.
const TARGET: (&str, usize) = ("server-3", 2);
const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

#[test]
fn the_table_has_every_rpc() {
    let listed: BTreeSet<_> = ROWS.iter().filter(|row| row.is_grpc()).map(|row| row.0.to_owned()).collect();
    assert_eq!(listed, objects().methods().map(|method| method.name().to_owned()).collect());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_current_server_that_then_stops() {
    let (mut cluster, mut table) = Table::start().await;
    table.revoke(&cluster).await;
    until_ann_is_admin(&cluster, false).await;
    table.check(State::Current).await;
    let server = cluster.servers.remove(TARGET.1);
    tokio::join!(server.stop(), table.check(State::Stopping)).0.unwrap();
    table.check(State::Stopped).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partitioned_server() {
    let (mut cluster, mut table) = Table::start().await;
    cluster.partition(&[TARGET.0]).await.unwrap();
    table.revoke(&cluster).await;
    table.check(State::CutOff).await;
    let server = &cluster.servers[TARGET.1];
    let (access, store, dir) = (server.api().access(), server.store().unwrap(), tempfile::tempdir().unwrap());
    wait_for("a stale server", || ready(access.registry().readiness().is_stale.then_some(()))).await.unwrap();
    let (saved, ()) = tokio::join!(store.backup(dir.path().join("snapshot")), table.check(State::Stale));
    assert!((table.old..table.new).contains(&saved.unwrap().0), "a snapshot needs no quorum");
    tokio::join!(cluster.heal(), table.check(State::Recovering)).0.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_server() {
    let (mut cluster, mut table) = Table::start().await;
    cluster.kill(TARGET.0).await.unwrap();
    table.revoke(&cluster).await;
    cluster.partition(&[TARGET.0]).await.unwrap();
    cluster.restart(TARGET.0).await.unwrap();
    table.check(State::Starting).await;
    tokio::join!(cluster.heal(), table.check(State::Recovering)).0.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_server_that_joins_again_as_an_empty_learner() {
    let (mut cluster, mut table) = Table::start().await;
    let other = &cluster.servers[0].store().unwrap();
    let id = cluster.servers[TARGET.1].store().unwrap().member_id();
    wait_for("the removal", || async move { other.raft().remove(id).await.ok() }).await.unwrap();
    table.revoke(&cluster).await;
    table.check(State::Removed).await;
    timeout(limits::WAIT_MAX, cluster.failed()).await.unwrap();

    let builder = &mut cluster.slots[TARGET.1].builder;
    builder.options.has_joined = true;
    builder.sandbox.as_mut().unwrap().memory = Some(store::Memory::default());
    let url = &builder.options.peers[TARGET.1].url.clone();
    wait_for("the learner", || async move {
        let added = other.members().add(url.clone(), true).await;
        matches!(added, Ok(_) | Err(store::MembershipError::UrlExists)).then_some(())
    })
    .await
    .unwrap();
    tokio::join!(cluster.restart(TARGET.0), table.check(State::Recovering)).0.unwrap();
    assert!(cluster.servers[TARGET.1].store().unwrap().raft().is_learner());
}

fn objects() -> ServiceDescriptor {
    let pool = DescriptorPool::decode(proto::objects::DESCRIPTORS).unwrap();
    pool.get_service_by_name("kontiki.objects.v1.Objects").unwrap()
}

/// Sends a request through a server other than the target. Repeats it during an election, and returns `None`
/// if an earlier attempt turns out to have taken effect.
async fn send(cluster: &Cluster, method: Method, path: &str, body: Option<Value>) -> Option<Value> {
    let (access, admin) =
        (cluster.servers[0].api().access(), registry::Caller::new("a", &["system:masters"]));
    let attempt = || async {
        match access.json(&admin, method.clone(), path, body.as_ref()).await {
            Ok(response) => Some(Some(response)),
            Err(status) if matches!(status.code, 404 | 409) => Some(None),
            Err(status) if matches!(status.code, 429 | 503 | 504) => None,
            Err(status) => panic!("{method} {path}: {status:?}"),
        }
    };
    wait_for("a write", attempt).await.unwrap()
}

/// Creates a ConfigMap, and returns its revision.
async fn create_map(cluster: &Cluster, name: &str) -> i64 {
    send(cluster, Method::POST, MAPS, Some(json!({"metadata": {"name": name}}))).await;
    let map = send(cluster, Method::GET, &format!("{MAPS}/{name}"), None).await.unwrap();
    api::meta::resource_version(&map).parse().unwrap()
}

/// Creates a service account, and returns a token.
async fn create_account(cluster: &Cluster, name: &str) -> String {
    send(cluster, Method::POST, ACCOUNTS, Some(json!({"metadata": {"name": name}}))).await;
    let issued =
        send(cluster, Method::POST, &format!("{ACCOUNTS}/{name}/token"), Some(json!({"spec": {}}))).await;
    issued.unwrap()["status"]["token"].as_str().unwrap().to_owned()
}

async fn until_ann_is_admin(cluster: &Cluster, expected: bool) {
    let access = cluster.servers[TARGET.1].api().access();
    let ann = registry::Caller::new("system:serviceaccount:default:ann", &[]);
    let action = Action { verb: "get", resource: "secrets", ..Action::default() };
    let is_applied = || async { (access.may(&ann, action).await == expected).then_some(()) };
    wait_for("the binding", is_applied).await.unwrap();
}

/// The address of the target, the credentials, and the values of the table's variables.
struct Table {
    address: SocketAddr,
    ca: String,
    admin: Issued,
    ann_token: String,
    bob_token: String,
    old: i64,
    new: i64,
}

impl Table {
    async fn start() -> (Cluster, Self) {
        let bare = ControlPlane::builder().without_controllers().without_scheduler();
        let cluster = Cluster::builder().control_plane(bare).servers(3).start().await.unwrap();
        let old = create_map(&cluster, "old").await;
        let (ann_token, bob_token) =
            (create_account(&cluster, "ann").await, create_account(&cluster, "bob").await);
        let binding = json!({
            "metadata": {"name": "ann"}, "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"},
            "subjects": [{"kind": "ServiceAccount", "namespace": "default", "name": "ann"}],
        });
        send(&cluster, Method::POST, BINDINGS, Some(binding)).await;
        until_ann_is_admin(&cluster, true).await;
        let (address, ca) = (cluster.servers[TARGET.1].address(), cluster.keys.ca().to_owned());
        let admin = cluster.keys.client("admin", &["system:masters"]).unwrap();
        (cluster, Self { address, ca, admin, ann_token, bob_token, old, new: 0 })
    }

    /// Makes the changes that the target must not contradict once it is current.
    async fn revoke(&mut self, cluster: &Cluster) {
        self.new = create_map(cluster, "new").await;
        send(cluster, Method::DELETE, &format!("{ACCOUNTS}/bob"), None).await;
        send(cluster, Method::DELETE, &format!("{BINDINGS}/ann"), None).await;
    }

    /// Checks all cells of a state concurrently.
    async fn check(&self, state: State) {
        let callers = [Caller::Anonymous, Caller::Admin, Caller::Revoked];
        let cells = ROWS.iter().flat_map(|row| callers.map(|caller| Box::pin(self.cell(state, row, caller))));
        let wrong: Vec<String> = join_all(cells).await.into_iter().flatten().collect();
        assert!(wrong.is_empty(), "{state:?}: {} wrong outcomes\n{}", wrong.len(), wrong.join("\n"));
    }

    /// Sends a request, and describes its outcome if that is not allowed. Like a client, repeats a request
    /// that was refused. A wrong answer is never repeated.
    async fn cell(&self, state: State, row: &Row, caller: Caller) -> Option<String> {
        let (allowed, until) = (row.allowed(state, caller), Instant::now() + limits::WAIT_MAX);
        loop {
            let outcome = timeout(limits::WAIT_MAX, self.outcome(row, caller)).await;
            let outcome =
                outcome.map_or("no response".to_owned(), |sent| sent.unwrap_or_else(|_| CLOSED.to_owned()));
            let outcome = outcome.as_str();
            if allowed.contains(&outcome) {
                return None;
            }
            let is_refusal = REFUSALS.contains(&outcome)
                || outcome == CLOSED
                || (outcome, row.2) == ("500", Needs::Health);
            if !is_refusal || Instant::now() > until {
                return Some(format!("{caller:?} {} {}: {outcome}; allowed: {allowed:?}", row.0, row.1));
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns the HTTP status or its equivalent, followed by the verdict of a review. Uses a new connection,
    /// because a server closes the connection of a request that it refuses.
    async fn outcome(&self, row: &Row, caller: Caller) -> anyhow::Result<String> {
        let certificate = (caller == Caller::Admin).then_some(&self.admin);
        let mut connection =
            Connection::over(TcpStream::connect(self.address).await?, &self.ca, certificate).await?;
        let mut request = self.request(row);
        if caller == Caller::Revoked {
            request
                .headers_mut()
                .insert("authorization", format!("Bearer {}", self.ann_token).parse().unwrap());
        }
        let (head, mut body) = connection.send(request).await?.into_parts();
        if !head.status.is_success() {
            return Ok(head.status.as_str().to_owned());
        }
        let first = body.frame().await.transpose()?;
        let trailers = first.as_ref().and_then(|frame| frame.trailers_ref());
        if let Some(failure) = grpc_failure(trailers.unwrap_or(&head.headers)) {
            return Ok(failure);
        }
        let first = first.and_then(|frame| frame.into_data().ok()).unwrap_or_default();
        let (text, status) = (String::from_utf8_lossy(&first), head.status.as_str());
        // Watches and batches report a failure as a `Status` in a successful response.
        Ok(match text.split_once(r#""code":"#).filter(|_| text.contains(r#""status":"Failure""#)) {
            Some((_, code)) => code[..3].to_owned(),
            None if row.0.ends_with("reviews") => {
                let review: Value = serde_json::from_str(&text)?;
                format!(
                    "{status} {}",
                    review["status"]["authenticated"] == true || review["status"]["allowed"] == true
                )
            }
            None => status.to_owned(),
        })
    }

    fn request(&self, row: &Row) -> Request<Bytes> {
        let scope = r#""resource":{"version":"v1","resource":"configmaps"},"namespace":"default""#;
        let fill = |text: &str| {
            text.replace("$MAPS", MAPS)
                .replace("$SCOPE", scope)
                .replace("$OLD", &self.old.to_string())
                .replace("$NEW", &self.new.to_string())
                .replace("$TOKEN", &self.bob_token)
                .replace("$BODY", &STANDARD.encode(r#"{"metadata":{"name":"old"}}"#))
        };
        let (line, body) = (fill(row.0), fill(row.1));
        let (request, media, body) = match line.split_once(' ') {
            Some((method, uri)) => {
                let media =
                    if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
                (Request::builder().method(method).uri(uri), media, Bytes::from(body))
            }
            None => {
                let service = objects();
                let input = service.methods().find(|method| method.name() == line).unwrap().input();
                let message =
                    DynamicMessage::deserialize(input, serde_json::from_str::<Value>(&body).unwrap());
                let body = grpc_frame(&message.unwrap().encode_to_vec());
                (Request::post(format!("/{}/{line}", service.full_name())), "application/grpc", body)
            }
        };
        request.header("content-type", media).body(body).unwrap()
    }
}

/// Returns the HTTP status that corresponds to a gRPC error in headers or trailers.
fn grpc_failure(headers: &HeaderMap) -> Option<String> {
    let status = match tonic::Status::from_header_map(headers)?.code() {
        Code::Ok => return None,
        Code::InvalidArgument => "400",
        Code::Unauthenticated => "401",
        Code::PermissionDenied => "403",
        Code::NotFound => "404",
        Code::AlreadyExists => "409",
        Code::ResourceExhausted => "429",
        Code::Unavailable => "503",
        Code::DeadlineExceeded => "504",
        other => return Some(format!("{other:?}")),
    };
    Some(status.to_owned())
}
