//! Tests a complete single member, including Raft, disk and background tasks.

use std::fs::Permissions;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use futures::StreamExt as _;
use store::{Dependencies, Error, Handle, Listeners, Options, Server};
use store_client::testing::{list, put};
use store_client::{KeyRange, Kv, LeaseId, Op, Range, Revision, Txn, Watch, WatchMessage};

use crate::cluster::{retry, wait_until};

crate::engines::also_on_memory_engine! {
    a_single_member_passes_the_suite,
    a_restart_preserves_unflushed_writes,
    the_configured_number_of_revisions_is_retained,
    the_data_directory_is_private,
}

/// Shortens timeouts and intervals for tests.
pub fn quick(options: Options) -> Options {
    options.configure(|it| {
        it.heartbeat_interval_ms = 30;
        it.election_timeout_ms = 150;
        it.progress_notify_interval_ms = 100;
        it.free_bytes_min = 0;
        it.replace_damaged = false;
        it.engine = it.engine.or(crate::engines::ENGINE.get());
    })
}

/// Starts a member in a temporary directory.
pub async fn lone_member() -> (tempfile::TempDir, Server, Handle) {
    let scratch = tempfile::tempdir().unwrap();
    let server = Server::start(quick(Options::single(scratch.path()))).await.unwrap();
    let handle = server.handle();
    (scratch, server, handle)
}

/// Starts a member and returns it with its client URL.
pub async fn serve(directory: &Path) -> (Server, String) {
    let (server, address) = advertise(quick(Options::single(directory)), Dependencies::default()).await;
    (server, format!("http://{address}"))
}

/// Starts a member that serves clients on a free port.
pub async fn listen(options: Options) -> (Server, SocketAddr) {
    listen_with(|_| options, Dependencies::default()).await
}

/// Like [`listen`], and advertises the port as the client URL.
pub async fn advertise(options: Options, dependencies: Dependencies) -> (Server, SocketAddr) {
    listen_with(
        |address| options.configure(|it| it.client_urls = vec![format!("http://{address}")]),
        dependencies,
    )
    .await
}

/// Like [`listen`], with options that depend on the address.
pub async fn listen_with(
    options: impl FnOnce(SocketAddr) -> Options,
    dependencies: Dependencies,
) -> (Server, SocketAddr) {
    let client = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = client.local_addr().unwrap();
    let listeners = Listeners::new(Vec::new(), vec![client]);
    (Server::start_with(options(address), listeners, dependencies).await.unwrap(), address)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_member_passes_the_suite() {
    let scratch = tempfile::tempdir().unwrap();
    let mut servers = Vec::new();
    let count = std::sync::atomic::AtomicU32::new(0);
    let started = std::sync::Mutex::new(&mut servers);
    store_client::testing::suite(|| async {
        let number = count.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
        let server =
            Server::start(quick(Options::single(scratch.path().join(number.to_string())))).await.unwrap();
        let handle = server.handle();
        started.lock().unwrap().push(server);
        handle
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_preserves_unflushed_writes() {
    let scratch = tempfile::tempdir().unwrap();
    let options = quick(Options::single(scratch.path()));
    let server = Server::start(options.clone()).await.unwrap();
    let kv = server.handle();
    for number in 0..50 {
        put(&kv, &format!("k{}", number % 7), &number.to_string()).await;
    }
    kv.compact(Revision(20)).await.unwrap();
    kv.lease_grant(LeaseId(5), 500).await.unwrap();
    let before =
        (list(&kv, "", 0).await, list(&kv, "", 30).await, kv.maintenance().hash(Revision(0)).await.unwrap());
    drop(kv);
    drop(server);
    let server = restart(options).await;
    let kv = server.handle();
    assert_eq!(kv.read_revision().await.unwrap(), Revision(51));
    let after =
        (list(&kv, "", 0).await, list(&kv, "", 30).await, kv.maintenance().hash(Revision(0)).await.unwrap());
    assert_eq!(after, before);
    let lease = kv.lease_time_to_live(LeaseId(5), false).await.unwrap();
    assert!((490..=500).contains(&lease.ttl_s), "{lease:?}");
    assert_eq!(put(&kv, "next", "1").await, Revision(52));
    server.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compaction_by_count_waits_for_its_interval_and_is_exact() {
    let options = Options::in_memory().configure(|it| {
        (it.history_revisions, it.history_revisions_interval_s, it.history_window_s) = (50, 2, 0);
    });
    let started = tokio::time::Instant::now();
    let server = Server::start(quick(options)).await.unwrap();
    let kv = server.handle();
    for _ in 0..52 {
        put(&kv, "k", "v").await;
    }
    let compacted = async || kv.maintenance().hash(Revision(0)).await.unwrap().1;
    wait_until("the compaction", async || compacted().await == Revision(3)).await;
    assert!(started.elapsed().as_secs() >= 2);
    server.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_configured_number_of_revisions_is_retained() {
    let scratch = tempfile::tempdir().unwrap();
    let options = Options::single(scratch.path()).configure(|it| {
        it.history_revisions = 50;
        it.history_window_s = 0;
    });
    let server = Server::start(quick(options)).await.unwrap();
    let kv = server.handle();
    for number in 0..200 {
        put(&kv, "k", &number.to_string()).await;
    }
    let newest = kv.revision().0;
    let compacted = async || kv.maintenance().hash(Revision(0)).await.unwrap().1;
    // Up to 10% more revisions may be retained temporarily.
    wait_until("the compaction", async || compacted().await.0 >= newest - 55).await;
    let Revision(forgotten) = compacted().await;
    assert!(forgotten <= newest - 50, "{forgotten} of {newest}");
    server.stop().await.unwrap();
}

/// Starts a member, retrying until a dropped instance has released the data directory.
pub async fn restart(options: Options) -> Server {
    restart_with(options, Dependencies::default()).await
}

/// Like [`restart`], with injected dependencies such as a simulated clock.
pub async fn restart_with(options: Options, dependencies: Dependencies) -> Server {
    retry(|| async {
        Server::start_with(options.clone(), Listeners::bind(&options)?, dependencies.clone()).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_configurations_fail_at_startup() {
    let scratch = tempfile::tempdir().unwrap();
    let options = quick(Options::single(scratch.path()));
    let server = Server::start(options.clone()).await.unwrap();
    let second = Server::start(options.clone()).await;
    assert!(
        matches!(&second, Err(Error::Directory { detail, .. }) if detail.contains("another process")),
        "{second:?}"
    );
    server.stop().await.unwrap();
    let other = options.clone().configure(|it| it.cluster_token = "another".into());
    let foreign = Server::start(other).await;
    assert!(
        matches!(&foreign, Err(Error::Directory { detail, .. }) if detail.contains("another")),
        "{foreign:?}"
    );

    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let listening = options.configure(|it| it.listen_client = vec![taken.local_addr().unwrap()]);
    let refused = Server::start(listening).await;
    assert!(matches!(&refused, Err(Error::Listen { .. })), "{refused:?}");

    let members = ["a", "b", "c"].map(|name| (name.to_owned(), format!("http://{name}.example:2380")));
    let deaf = Server::start(Options::member("a", scratch.path().join("a"), members.into())).await;
    assert!(matches!(&deaf, Err(Error::Options { option: "listen_peer", .. })), "{deaf:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_data_of_etcd_is_refused_and_stays_as_it_is() {
    let scratch = tempfile::tempdir().unwrap();
    for part in ["member/snap", "member/wal"] {
        let directory = scratch.path().join(part.replace('/', "-"));
        std::fs::create_dir_all(directory.join(part)).unwrap();
        let refused = Server::start(quick(Options::single(&directory))).await;
        assert!(
            matches!(&refused, Err(Error::Directory { detail, .. }) if detail.contains("Moving from etcd")),
            "{refused:?}"
        );
        let left = std::fs::read_dir(&directory).unwrap().map(|entry| entry.unwrap().file_name());
        assert_eq!(left.collect::<Vec<_>>(), ["member"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_in_another_format_is_refused_and_left_untouched() {
    let scratch = tempfile::tempdir().unwrap();
    let options = quick(Options::single(scratch.path())).configure(|it| it.replace_damaged = true);
    Server::start(options.clone()).await.unwrap().stop().await.unwrap();
    for (member, found, age) in [
        (r#"{"id": 1, "cluster_id": 2, "cluster_token": ""}"#, 0, "an older version"),
        (r#"{"format": 200, "unknown": true}"#, 200, "a newer version"),
    ] {
        std::fs::write(scratch.path().join("member.json"), member).unwrap();
        let before = test_support::directory_state(scratch.path());
        let refused = Server::start(options.clone()).await.unwrap_err();
        assert!(matches!(&refused, Error::Format(error) if error.found == found), "{refused:?}");
        assert!(refused.to_string().contains(age), "{refused}");
        assert_eq!(test_support::directory_state(scratch.path()), before);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_data_directory_is_private() {
    let scratch = tempfile::tempdir().unwrap();
    let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
    let (made, given) = (scratch.path().join("made"), scratch.path().join("given"));
    std::fs::create_dir_all(given.join("state")).unwrap();
    std::fs::set_permissions(&given, Permissions::from_mode(0o755)).unwrap();
    for (directory, expected) in [(made, 0o700), (given, 0o755)] {
        let server = Server::start(quick(Options::single(&directory))).await.unwrap();
        put(&server.handle(), "a", "1").await;
        server.stop().await.unwrap();
        assert_eq!(mode(&directory), expected);
        for entry in std::fs::read_dir(&directory).unwrap() {
            let path = entry.unwrap().path();
            assert_eq!(mode(&path) & 0o077, 0, "{}", path.display());
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lone_member_renews_leases_without_writing() {
    let (_scratch, _server, kv) = lone_member().await;
    kv.lease_grant(LeaseId(5), 500).await.unwrap();
    let before = kv.raft().status().applied.0;
    for _ in 0..200 {
        assert_eq!(kv.lease_keep_alive(LeaseId(5)).await.unwrap().ttl_s, 500);
    }
    let written = kv.raft().status().applied.0 - before;
    assert!(written < 100, "{written} entries");
    kv.lease_revoke(LeaseId(5)).await.unwrap();
    let gone = kv.lease_keep_alive(LeaseId(5)).await.unwrap_err();
    assert!(matches!(gone, store_client::Error::LeaseNotFound), "{gone}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_with_many_keys_expire_in_separate_commands() {
    let (_scratch, _server, kv) = lone_member().await;
    let renew_all = async |ids: &[i64]| {
        for id in ids {
            kv.lease_keep_alive(LeaseId(*id)).await.unwrap();
        }
    };
    let (ids, hundreds_of_keys) = ([1, 2, 3], [6, 11, 6]);
    for (index, (id, hundreds)) in ids.into_iter().zip(hundreds_of_keys).enumerate() {
        kv.lease_grant(LeaseId(id), 5).await.unwrap();
        for hundred in 0..hundreds {
            let puts = (0..100).map(|n| Op::put_leased(format!("k/{id}/{hundred}/{n}"), "", LeaseId(id)));
            kv.txn(Txn { success: puts.collect(), ..Txn::default() }).await.unwrap();
            renew_all(&ids[..=index]).await;
        }
    }
    let before = kv.revision().0;
    wait_until("the expirations", async || list(&kv, "k/", 0).await.is_empty()).await;
    assert_eq!(kv.revision().0, before + 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_page_does_not_visit_the_keys_behind_it() {
    let (_scratch, _server, kv) = lone_member().await;
    for key in ["k1", "k2", "k3"] {
        put(&kv, key, "old").await;
    }
    let first = kv.page(Range::new(KeyRange::prefix("k")).configure(|it| it.limit = 2)).await.unwrap();
    assert_eq!((first.kvs.len(), first.count, first.more), (2, 2, true));
    put(&kv, "k3", "new").await;
    let rest = Range::new(KeyRange::From("k3".into())).configure(|it| it.revision = first.revision);
    let second = kv.page(rest).await.unwrap();
    assert_eq!((&second.kvs[0].value[..], second.more), (&b"old"[..], false));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_with_previous_values_comes_one_revision_at_a_time() {
    let (_scratch, _server, kv) = lone_member().await;
    put(&kv, "k", "0").await;
    let revisions = [put(&kv, "k", "1").await, put(&kv, "k", "2").await, put(&kv, "k", "3").await];
    let watch = Watch::new(KeyRange::prefix("k"), revisions[0]).configure(|it| it.prev_kv = true);
    let mut messages = kv.watch(watch).await.unwrap().skip(1);
    for (expected, before) in revisions.into_iter().zip(["0", "1", "2"]) {
        let Some(Ok(WatchMessage::Changes { revision, changes })) = messages.next().await else {
            panic!("no changes at {expected:?}");
        };
        assert_eq!((revision, changes.len()), (expected, 1));
        assert_eq!(changes[0].prev_kv.as_ref().unwrap().value, before);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_store_has_etcds_hash() {
    use proto::etcd::etcdserverpb::HashKvRequest;
    use proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;

    let store = crate::auth::Store::start().await;
    let mut maintenance = MaintenanceClient::new(store.anonymous().await);
    let response = maintenance.hash_kv(HashKvRequest { revision: 0 }).await.unwrap();
    assert_eq!(response.into_inner().hash, 1_084_519_789);
}
