//! Tests a member's metrics and slow request logging.

use std::collections::BTreeMap;
use std::io::Write;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock, Mutex};

use proto::etcd::etcdserverpb as pb;
use store::{Options, Server};
use store_client::{KeyRange, Kv, Op, Range, Txn};
use tonic::transport::Channel;
use tracing::level_filters::LevelFilter;
use tracing::subscriber::DefaultGuard;
use tracing::{Dispatch, Subscriber};
use tracing_subscriber::fmt::format::FmtSpan;

use crate::cluster::{Cluster, put_with_retries, wait_for, wait_until};
use crate::plain::exchange;
use crate::single::{listen, quick};

async fn start(adjust: impl FnOnce(Options) -> Options) -> (Server, SocketAddr, tempfile::TempDir) {
    let scratch = tempfile::tempdir().unwrap();
    let (server, address) = listen(adjust(quick(Options::single(scratch.path())))).await;
    server.handle().raft().read_index().await.unwrap();
    (server, address, scratch)
}

/// Fetches `/metrics` with the given `Accept` header line, and returns the response head and body.
async fn fetch(address: SocketAddr, accept: &'static str) -> (String, String) {
    exchange(address, format!("GET /metrics HTTP/1.0\r\n{accept}\r\n")).await
}

/// Returns all series and their values, asserting that there are no duplicates.
async fn metrics(address: SocketAddr) -> BTreeMap<String, f64> {
    let (head, body) = fetch(address, "").await;
    assert!(head.contains("content-type: text/plain; version=0.0.4; charset=utf-8"), "{head}");
    assert!(!body.contains("# EOF"));
    let mut found = BTreeMap::new();
    for line in body.lines().filter(|line| !line.starts_with('#')) {
        let (name, value) = line.rsplit_once(' ').unwrap();
        assert_eq!(found.insert(name.to_owned(), value.parse().unwrap()), None, "{name} twice");
    }
    found
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_physical_compaction_is_over_when_versions_are_removed() {
    let (server, address, _scratch) = start(|options| options).await;
    let kv = server.handle();
    for _ in 0..100 {
        put_with_retries(&kv, "k", "v").await;
    }
    let mut client = pb::kv_client::KvClient::connect(format!("http://{address}")).await.unwrap();
    let request = pb::CompactionRequest { revision: kv.revision().0, physical: true };
    client.compact(request).await.unwrap();
    assert_eq!(metrics(address).await["etcd_debugging_mvcc_db_compaction_keys_total"], 99.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcds_dashboards_find_their_metrics() {
    let (server, address, _scratch) =
        start(|options| options.configure(|it| it.warning_apply_duration_ms = 0)).await;
    let channel = Channel::from_shared(format!("http://{address}")).unwrap().connect().await.unwrap();
    let mut kv = pb::kv_client::KvClient::new(channel.clone());
    let put = || pb::PutRequest { key: "k".into(), value: vec![7; 1000].into(), ..Default::default() };
    let mut watch = pb::watch_client::WatchClient::new(channel.clone());
    let create = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
    let create = pb::watch_request::RequestUnion::CreateRequest(create);
    let (requests, incoming) = tokio::sync::mpsc::channel(1);
    requests.send(pb::WatchRequest { request_union: Some(create) }).await.unwrap();
    let incoming = tokio_stream::wrappers::ReceiverStream::new(incoming);
    let mut changes = watch.watch(incoming).await.unwrap().into_inner();
    assert!(changes.message().await.unwrap().unwrap().created);
    for _ in 0..3 {
        kv.put(put()).await.unwrap();
        changes.message().await.unwrap().unwrap();
    }
    kv.delete_range(pb::DeleteRangeRequest { key: "k".into(), ..Default::default() }).await.unwrap();
    kv.range(pb::RangeRequest { key: "k".into(), revision: 99, ..Default::default() }).await.unwrap_err();
    kv.put(pb::PutRequest { lease: 77, ..put() }).await.unwrap_err();
    let nonsense = "/etcdserverpb.KV/Nonsense".parse().unwrap();
    let mut raw = tonic::client::Grpc::new(channel);
    raw.ready().await.unwrap();
    let codec = tonic_prost::ProstCodec::<pb::PutRequest, pb::PutResponse>::default();
    raw.unary(tonic::Request::new(put()), nonsense, codec).await.unwrap_err();

    // Wait for the member's internal proposals to complete.
    let found = loop {
        let found = metrics(address).await;
        if found["etcd_server_proposals_pending"] == 0.0 {
            break found;
        }
    };
    let grpc = |name: &str, method: &str, kind: &str| {
        format!(r#"{name}{{grpc_method="{method}",grpc_service="etcdserverpb.{}",grpc_type="{kind}"}}"#, "KV")
    };
    let handled = |code: &str, method: &str| {
        format!(
            r#"grpc_server_handled_total{{grpc_code="{code}",grpc_method="{method}",grpc_service="etcdserverpb.KV",grpc_type="unary"}}"#
        )
    };
    let watched = r#"{grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream"}"#;
    let exact = [
        ("etcd_server_has_leader".to_owned(), 1.0),
        ("etcd_server_leader_changes_seen_total".to_owned(), 1.0),
        ("etcd_server_proposals_pending".to_owned(), 0.0),
        ("etcd_debugging_mvcc_current_revision".to_owned(), 5.0),
        ("etcd_debugging_mvcc_watcher_total".to_owned(), 1.0),
        ("etcd_debugging_mvcc_slow_watcher_total".to_owned(), 0.0),
        ("etcd_debugging_mvcc_watch_stream_total".to_owned(), 1.0),
        ("etcd_debugging_mvcc_total_put_size_in_bytes".to_owned(), 3003.0),
        (r#"etcd_server_apply_duration_seconds_count{op="Put",success="true",version="v3"}"#.to_owned(), 3.0),
        (
            r#"etcd_server_apply_duration_seconds_count{op="Put",success="false",version="v3"}"#.to_owned(),
            1.0,
        ),
        (grpc("grpc_server_handling_seconds_count", "Put", "unary"), 4.0),
        ("etcd_mvcc_put_total".to_owned(), 3.0),
        ("etcd_mvcc_delete_total".to_owned(), 1.0),
        (grpc("grpc_server_started_total", "Put", "unary"), 4.0),
        (grpc("grpc_server_msg_received_total", "Put", "unary"), 4.0),
        (grpc("grpc_server_msg_sent_total", "Put", "unary"), 3.0),
        (handled("OK", "Put"), 3.0),
        (handled("NotFound", "Put"), 1.0),
        (handled("OutOfRange", "Range"), 1.0),
        (format!("grpc_server_started_total{watched}"), 1.0),
        (format!("grpc_server_msg_received_total{watched}"), 1.0),
    ];
    for (name, value) in exact {
        assert_eq!(found.get(&name), Some(&value), "{name} in {found:#?}");
    }
    let at_least = [
        ("etcd_server_proposals_committed_total", 5.0),
        ("etcd_server_proposals_applied_total", 5.0),
        ("etcd_server_slow_apply_total", 4.0),
        ("etcd_debugging_mvcc_events_total", 3.0),
        ("etcd_disk_wal_fsync_duration_seconds_count", 4.0),
        ("etcd_disk_wal_fsync_duration_seconds_sum", 0.000_001),
        (r#"etcd_disk_backend_commit_duration_seconds_bucket{le="+Inf"}"#, 4.0),
        ("etcd_disk_wal_write_duration_seconds_count", 4.0),
        ("etcd_disk_wal_write_bytes_total", 3000.0),
        ("etcd_mvcc_db_total_size_in_bytes", 0.0),
        ("etcd_network_client_grpc_received_bytes_total", 4000.0),
        ("etcd_network_client_grpc_sent_bytes_total", 3000.0),
        ("process_resident_memory_bytes", 1e6),
        ("process_cpu_seconds_total", 0.0),
    ];
    for (name, least) in at_least {
        assert!(found.get(name).is_some_and(|value| *value >= least), "{name} in {found:#?}");
    }
    assert!(!found.keys().any(|name| name.contains("Nonsense")), "no series for what clients make up");
    server.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn openmetrics_is_served_on_request() {
    let (server, address, _scratch) = start(|options| options).await;
    let accept = "accept: application/openmetrics-text;version=1.0.0;q=0.5,text/plain;q=0.4\r\n";
    let (head, body) = fetch(address, accept).await;
    assert!(head.contains("content-type: application/openmetrics-text; version=1.0.0"), "{head}");
    assert!(
        body.contains("# TYPE etcd_mvcc_put counter\netcd_mvcc_put_total 0\n") && body.ends_with("# EOF\n")
    );
    server.stop().await.unwrap();
}

/// The metrics and labels used by etcd 3.6's alerts and dashboard (contrib/mixin).
const MIXIN: &[(&str, &[&str])] = &[
    ("etcd_disk_backend_commit_duration_seconds_bucket", &["le"]),
    ("etcd_disk_wal_fsync_duration_seconds_bucket", &["le"]),
    ("etcd_mvcc_db_total_size_in_bytes", &[]),
    ("etcd_mvcc_db_total_size_in_use_in_bytes", &[]),
    ("etcd_network_client_grpc_received_bytes_total", &[]),
    ("etcd_network_client_grpc_sent_bytes_total", &[]),
    ("etcd_network_peer_received_bytes_total", &["From"]),
    ("etcd_network_peer_round_trip_time_seconds_bucket", &["To", "le"]),
    ("etcd_network_peer_sent_bytes_total", &["To"]),
    ("etcd_network_peer_sent_failures_total", &["To"]),
    ("etcd_server_has_leader", &[]),
    ("etcd_server_leader_changes_seen_total", &[]),
    ("etcd_server_proposals_applied_total", &[]),
    ("etcd_server_proposals_committed_total", &[]),
    ("etcd_server_proposals_failed_total", &[]),
    ("etcd_server_proposals_pending", &[]),
    ("etcd_server_quota_backend_bytes", &[]),
    ("grpc_server_handled_total", &["grpc_code", "grpc_method", "grpc_service", "grpc_type"]),
    ("grpc_server_handling_seconds_bucket", &["grpc_method", "grpc_service", "grpc_type", "le"]),
    ("grpc_server_started_total", &["grpc_method", "grpc_service", "grpc_type"]),
    ("process_resident_memory_bytes", &[]),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_alert_and_dashboard_metrics_exist_and_report_a_lost_member() {
    // Use a simulated disk, so that a stall on a busy machine does not make a peer appear unreachable.
    let mut cluster = Cluster::on_simulated_disk().await;
    let leader = cluster.leader().await;
    let address = cluster.options[&leader].listen_client[0];
    let mut kv = pb::kv_client::KvClient::connect(format!("http://{address}")).await.unwrap();
    kv.put(pb::PutRequest { key: "k".into(), ..Default::default() }).await.unwrap();
    let found = metrics(address).await;
    for (name, labels) in MIXIN {
        let is_it = |series: &&String| {
            let (of, rest) = series.split_once('{').unwrap_or((series, ""));
            of == *name && labels.iter().all(|label| rest.contains(&format!("{label}=\"")))
        };
        assert!(found.keys().any(|series| is_it(&series)), "{name} {labels:?} in {found:#?}");
    }
    let follower = cluster.follower(&leader);
    let (own, other) = (cluster.handle(&leader).member_id(), cluster.handle(&follower).member_id());
    let active = format!(r#"etcd_network_active_peers{{Local="{own}",Remote="{other}"}}"#);
    let is_active = async |value: f64| metrics(address).await.get(&active) == Some(&value);
    wait_until("the peer to answer", async || is_active(1.0).await).await;
    assert!(metrics(address).await[&format!(r#"etcd_network_peer_sent_bytes_total{{To="{other}"}}"#)] > 0.0);
    assert!(
        metrics(address).await[&format!(r#"etcd_network_peer_received_bytes_total{{From="{other}"}}"#)] > 0.0
    );
    cluster.stop(&follower).await;
    wait_until("the peer to be lost", async || is_active(0.0).await).await;
    let found = metrics(address).await;
    let lost = format!(r#"etcd_network_disconnected_peers_total{{Local="{own}",Remote="{other}"}}"#);
    assert!(found[&lost] >= 1.0);
    assert!(found[&format!(r#"etcd_network_peer_sent_failures_total{{To="{other}"}}"#)] > 0.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_measures_peer_round_trip_time() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    put_with_retries(&cluster.handle(&leader), "k", "1").await;
    let metrics = cluster.handle(&leader).raft().metrics().clone();
    let timed = || metrics.peers().iter().filter(|(_, seen)| seen.round_trips.count > 0).count();
    wait_for("round trips", || (timed() == 2).then_some(())).await;
}

/// An in-memory log sink.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl Write for Log {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Sends the spans and events of this thread to `subscriber`.
fn subscribe(subscriber: impl Subscriber + Send + Sync) -> DefaultGuard {
    // `tracing` caches for the whole process whether a span or event is enabled. While only one subscriber
    // exists, it asks the thread that gets there first, which may run another test and have no subscriber.
    static SECOND: LazyLock<Dispatch> =
        LazyLock::new(|| Dispatch::new(tracing_subscriber::fmt().with_max_level(LevelFilter::OFF).finish()));
    LazyLock::force(&SECOND);
    tracing::subscriber::set_default(subscriber)
}

#[tokio::test]
async fn a_slow_request_is_logged_without_its_payload() {
    let log = Log::default();
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt().with_ansi(false).with_writer(move || writer.clone()).finish();
    let _here = subscribe(subscriber);
    let (server, address, _scratch) =
        start(|options| options.configure(|it| it.warning_unary_request_duration_ms = 0)).await;
    let mut kv = pb::kv_client::KvClient::connect(format!("http://{address}")).await.unwrap();
    for _ in 0..5 {
        let put = pb::PutRequest { key: "whose".into(), value: "secret".into(), ..Default::default() };
        kv.put(put).await.unwrap();
    }
    server.stop().await.unwrap();
    let log = String::from_utf8(log.0.lock().unwrap().clone()).unwrap();
    let warnings: Vec<_> = log.lines().filter(|line| line.contains("request took too long")).collect();
    assert_eq!(warnings.len(), 1, "one for all within the interval: {log}");
    for part in ["method=\"Put\"", "code=Ok", "request_bytes=20", "revision=2", "sync_ms=", "apply_ms="] {
        assert!(warnings[0].contains(part), "{part} in {}", warnings[0]);
    }
    assert!(!log.contains("whose") && !log.contains("secret"), "{log}");
}

#[tokio::test]
async fn spans_break_down_call_latency() {
    let log = Log::default();
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt().with_ansi(false).with_max_level(tracing::Level::DEBUG);
    let subscriber = subscriber.with_span_events(FmtSpan::CLOSE).with_writer(move || writer.clone()).finish();
    let _here = subscribe(subscriber);
    let (server, address, _scratch) = start(|options| options).await;
    let mut kv = pb::kv_client::KvClient::connect(format!("http://{address}")).await.unwrap();
    kv.put(pb::PutRequest { key: "k".into(), ..Default::default() }).await.unwrap();
    server.stop().await.unwrap();
    let log = String::from_utf8(log.0.lock().unwrap().clone()).unwrap();
    for span in ["method=\"Put\"}:wait{stage=Propose}: ", "method=\"Put\"}: "] {
        let ends = |line: &&str| line.contains(span) && line.contains("close time.busy=");
        assert!(log.lines().any(|line| ends(&line)), "{span} in {log}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_range_in_a_transaction_is_counted() {
    let (server, address, _scratch) = start(|options| options).await;
    let txn = |success| Txn { success, ..Txn::default() };
    let range = || Op::Range(Range::new(KeyRange::Key("k".into())));
    for (ops, expected) in [
        (vec![Op::put("k", "v")], 0.0),
        (vec![range(), range()], 2.0),
        (vec![Op::put("k", "v"), range(), Op::Txn(txn(vec![range(), range()]))], 3.0),
    ] {
        let before = metrics(address).await["etcd_mvcc_range_total"];
        server.handle().txn(txn(ops)).await.unwrap();
        assert_eq!(metrics(address).await["etcd_mvcc_range_total"] - before, expected);
    }
}
