//! Tests the plain HTTP endpoints (health, version and metrics) and request deadlines.

use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use proto::etcd::etcdserverpb as pb;
use store::{Dependencies, Options, Server};
use store_client::Kv;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::cluster::{Cluster, wait_for};
use crate::single::{advertise, listen, quick};

pub const OK: &str = "HTTP/1.1 200 OK";

/// Sends a raw HTTP request and returns the response head and body.
pub async fn exchange(address: std::net::SocketAddr, request: String) -> (String, String) {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head.to_owned(), body.to_owned())
}

/// Sends an HTTP/1.1 request and returns the status line and body.
pub async fn http_request(address: std::net::SocketAddr, request: &str) -> (String, String) {
    let request = format!("{request} HTTP/1.1\r\nhost: store\r\nconnection: close\r\n\r\n");
    let (head, body) = exchange(address, request).await;
    (head.lines().next().unwrap().to_owned(), body)
}

/// Starts only one member of a three-member cluster.
async fn without_quorum(directory: &std::path::Path) -> (Server, std::net::SocketAddr) {
    let members = [("a", "http://127.0.0.1:1"), ("b", "http://127.0.0.1:2"), ("c", "http://127.0.0.1:3")];
    let members = members.map(|(name, url)| (name.to_owned(), url.to_owned())).into();
    listen(quick(Options::member("a", directory, members))).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_reports_its_health() {
    let scratch = tempfile::tempdir().unwrap();
    let (server, address) = advertise(quick(Options::single(scratch.path())), Dependencies::default()).await;
    server.handle().txn(store_client::Txn::default()).await.unwrap();

    assert_eq!(
        http_request(address, "GET /health").await,
        (OK.to_owned(), r#"{"health":"true","reason":""}"#.to_owned())
    );
    assert_eq!(http_request(address, "GET /livez").await, (OK.to_owned(), "ok\n".to_owned()));
    let (status, body) = http_request(address, "GET /readyz?verbose").await;
    let all = ["data_corruption", "serializable_read", "linearizable_read", "non_learner"];
    let lines: String = all.iter().map(|check| format!("[+]{check} ok\n")).collect();
    assert_eq!((status.as_str(), body), (OK, lines + "ok\n"));
    assert_eq!(http_request(address, "GET /livez?verbose=1").await.1, "[+]serializable_read ok\nok\n");
    assert_eq!(http_request(address, "GET /readyz/data_corruption").await.0, OK);
    assert_eq!(http_request(address, "GET /health?exclude=NOSPACE").await.0, OK);
    for nowhere in ["GET /readyz/nonsense", "GET /v2/keys", "GET /nonsense"] {
        assert_eq!(http_request(address, nowhere).await.0, "HTTP/1.1 404 Not Found", "{nowhere}");
    }
    assert!(http_request(address, "GET /version").await.1.contains(r#""etcdserver":"3.6.0""#));
    let (_, metrics) = http_request(address, "GET /metrics").await;
    for line in [
        "etcd_server_has_leader 1\n",
        "etcd_server_is_leader 1\n",
        "etcd_server_healthcheck{name=\"non_learner\",type=\"readyz\"} 1\n",
        "etcd_server_healthchecks_total{name=\"serializable_read\",status=\"success\",type=\"livez\"} 2\n",
        "etcd_debugging_mvcc_current_revision 1\n",
    ] {
        assert!(metrics.contains(line), "{line} in {metrics}");
    }
    for check in ["OPTIONS /", "OPTIONS /health"] {
        assert_eq!(http_request(address, check).await.0, OK, "{check}");
    }
    assert_eq!(http_request(address, "POST /health").await.0, "HTTP/1.1 405 Method Not Allowed");
    server.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_without_a_quorum_is_unhealthy() {
    let mut cluster = Cluster::on_simulated_disk().await;
    let (server, address) = (cluster.servers.remove("a").unwrap(), cluster.options["a"].listen_client[0]);
    server.handle().ready().await.unwrap();
    cluster.servers.clear();
    wait_for("the loss of the leader", || server.handle().leadership_now().leader.is_none().then_some(()))
        .await;

    let (status, body) = http_request(address, "GET /health").await;
    assert_eq!(status, "HTTP/1.1 503 Service Unavailable");
    assert_eq!(body, r#"{"health":"false","reason":"RAFT NO LEADER"}"#);
    assert_eq!(http_request(address, "GET /health?serializable=true").await.0, OK, "it can still read");
    assert_ne!(http_request(address, "GET /health?serializable").await.0, OK);
    assert_eq!(http_request(address, "GET /livez").await.0, OK);
    let (status, body) = http_request(address, "GET /readyz").await;
    assert_eq!(status, "HTTP/1.1 503 Service Unavailable");
    assert!(body.contains("[-]linearizable_read failed"), "{body}");
    assert_eq!(http_request(address, "GET /readyz?exclude=linearizable_read").await.0, OK);
    server.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_ends_at_the_client_deadline() {
    let scratch = tempfile::tempdir().unwrap();
    let (server, address) = without_quorum(scratch.path()).await;
    let origin: http::Uri = format!("http://{address}").parse().unwrap();

    // Use a plain hyper client, because tonic's would time out before the server responds.
    let channel = Client::builder(TokioExecutor::new()).http2_only(true).build_http::<tonic::body::Body>();
    let mut keys = pb::kv_client::KvClient::with_origin(channel.clone(), origin.clone());
    let mut leases = pb::lease_client::LeaseClient::with_origin(channel, origin);
    let put = pb::PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
    let put = keys.put(within("100m", put)).await.unwrap_err();
    let grant =
        leases.lease_grant(within("100000u", pb::LeaseGrantRequest { ttl: 10, id: 0 })).await.unwrap_err();
    for late in [put, grant] {
        assert_eq!(late.code(), tonic::Code::DeadlineExceeded, "{late}");
        assert!(late.message().contains("the client's deadline was exceeded"), "{late}");
    }
    server.stop().await.unwrap();
}

fn within<T>(time: &'static str, message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert("grpc-timeout", tonic::metadata::MetadataValue::from_static(time));
    request
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_have_a_listener_of_their_own() {
    let scratch = tempfile::tempdir().unwrap();
    let address = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let options = quick(Options::single(scratch.path()).configure(|it| it.listen_metrics = vec![address]));
    let server = Server::start(options).await.unwrap();
    server.handle().read_revision().await.unwrap();
    assert_eq!(http_request(address, "GET /health").await.0, OK);
    assert!(http_request(address, "GET /metrics").await.1.contains("etcd_server_has_leader 1\n"));
    assert_eq!(
        http_request(address, "POST /v3/kv/range").await.0,
        "HTTP/1.1 404 Not Found",
        "and nothing else"
    );
    server.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_peer_port_reports_the_version_and_the_members() {
    let cluster = Cluster::on_simulated_disk().await;
    let (member, url) = (cluster.handle("a"), &cluster.options["a"].peer_url);
    member.ready().await.unwrap();
    let address = url.trim_start_matches("http://").parse().unwrap();
    assert!(http_request(address, "GET /version").await.1.contains(r#""etcdserver":"3.6.0""#));
    let members: Vec<serde_json::Value> =
        serde_json::from_str(&http_request(address, "GET /members").await.1).unwrap();
    let own = members.iter().find(|listed| listed["id"] == member.member_id().0).unwrap();
    assert_eq!((members.len(), own["peerURLs"][0].as_str()), (3, Some(url.as_str())));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_member_ends_streams_and_finishes_calls() {
    let (server, address) = listen(Options::in_memory()).await;
    server.handle().ready().await.unwrap();
    let channel = tonic::transport::Channel::from_shared(format!("http://{address}")).unwrap();
    let channel = channel.connect().await.unwrap();
    let (mut watches, mut leases) =
        (pb::watch_client::WatchClient::new(channel.clone()), pb::lease_client::LeaseClient::new(channel));
    let mut watch = watches.watch(futures::stream::pending()).await.unwrap().into_inner();
    let mut renewals = leases.lease_keep_alive(futures::stream::pending()).await.unwrap().into_inner();
    let (mut put, body) = (TcpStream::connect(address).await.unwrap(), r#"{"key":"aw=="}"#);
    let head = "POST /v3/kv/put HTTP/1.1\r\nhost: store\r\nexpect: 100-continue\r\ncontent-length";
    put.write_all(format!("{head}: {}\r\n\r\n", body.len()).as_bytes()).await.unwrap();
    // The interim response shows that the call has begun.
    put.read_u8().await.unwrap();

    let stopping = tokio::spawn(server.stop());
    assert_eq!(watch.message().await.unwrap_err().message(), "etcdserver: server stopped");
    assert_eq!(renewals.message().await.unwrap_err().message(), "etcdserver: server stopped");
    put.write_all(body.as_bytes()).await.unwrap();
    let mut response = String::new();
    put.read_to_string(&mut response).await.unwrap();
    assert!(response.contains(OK), "{response}");
    stopping.await.unwrap().unwrap();
}
