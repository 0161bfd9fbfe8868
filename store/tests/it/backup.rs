//! Tests saving snapshots of a member and restoring clusters from them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt;
use proto::etcd::etcdserverpb::{SnapshotRequest, maintenance_client::MaintenanceClient};
use rand::{RngCore as _, SeedableRng as _, rngs::StdRng};
use store::backup::directory::{Directory, Retention};
use store::backup::image::{self, Decoder, Encoder, Format, Trailer};
use store::backup::restore::{BUMP_DEFAULT, Plan, PointInTime, Restored, run_with};
use store::backup::{ACCEPTS_COMPRESSED, Error, Header, WANTS_IMAGE, etcd, file, stopped};
use store::engine::{Batch, rocks::RocksEngine};
use store::level::Level;
use store::limits::{IMAGE_BUFFER_BYTES_MAX, RECORD_BYTES_MAX};
use store::mvcc::{self, meta::FORMAT};
use store::{Handle, Listeners, Options, Server};
use store_client::testing::{delete, list, put, watch_prefix};
use store_client::{Error as Refusal, Kv, LeaseId, Revision};

use crate::cluster::{Cluster, assert_same_hash, bind, put_leased, put_with_retries, retry, wait_for};
use crate::engines::ENGINE;
use crate::local::Local;
use crate::single::{listen, quick};

crate::engines::also_on_memory_engine! {
    a_restored_member_serves_the_data_at_unused_revisions,
    any_revision_of_the_image_can_be_restored,
    three_members_restored_from_one_image_are_one_cluster_and_others_are_not,
    a_stopped_member_can_be_backed_up,
    a_backup_from_another_version_is_not_mistaken_for_ours,
    a_member_backs_itself_up_on_a_schedule,
}

/// Saves a member's snapshot image to `path`.
pub async fn save(handle: &Handle, path: &Path) -> Header {
    let mut pieces = handle.maintenance().image().await.unwrap();
    let mut draft = file::Draft::create(path).unwrap();
    let mut left = None;
    while let Some(piece) = pieces.recv().await {
        let (bytes, remaining) = piece.unwrap();
        assert!(
            left.is_none_or(|left| left == remaining + bytes.len() as u64),
            "the remaining bytes count down"
        );
        left = Some(remaining);
        draft.write(&bytes).unwrap();
    }
    assert_eq!(left, Some(0));
    draft.finish().unwrap();
    file::verify(path, |_, _| Ok(())).unwrap()
}

pub fn plan(image: &Path, data_dir: PathBuf) -> Plan {
    Plan {
        image: image.to_owned(),
        data_dir,
        name: "default".into(),
        members: BTreeMap::from([("default".into(), "http://127.0.0.1:0".into())]),
        cluster_token: "kontiki".into(),
        moment: PointInTime::Newest,
        bump: BUMP_DEFAULT,
        mark_compacted: false,
    }
}

fn run(plan: &Plan) -> Result<Restored, Error> {
    run_with(plan, ENGINE.get())
}

/// A member with some history: compacted up to 10, newest revision 26.
async fn grown(directory: &Path) -> Server {
    let server = Server::start(quick(Options::single(directory))).await.unwrap();
    let kv = server.handle();
    kv.lease_grant(LeaseId(7), 500).await.unwrap();
    kv.lease_grant(LeaseId(8), 500).await.unwrap();
    for number in 0..20 {
        put(&kv, &format!("k{}", number % 5), &number.to_string()).await;
    }
    kv.compact(Revision(10)).await.unwrap();
    put_leased(&kv, "l7", 7).await;
    put_leased(&kv, "l8", 8).await;
    delete(&kv, "k1").await;
    put(&kv, "k2", "last").await;
    kv.lease_revoke(LeaseId(8)).await.unwrap();
    server
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_member_serves_the_data_at_unused_revisions() {
    let scratch = tempfile::tempdir().unwrap();
    let server = grown(&scratch.path().join("old")).await;
    let old = server.handle();
    let image = scratch.path().join("image");
    let header = save(&old, &image).await;
    let newest = old.revision();
    assert_eq!((header.revision, header.compacted), (newest.0, 10));
    assert_eq!(header.hash, old.maintenance().hash(Revision(0)).await.unwrap().0, "the hash is HashKV's");
    let before = list(&old, "", 0).await;
    assert_eq!(header.keys, before.len() as u64);

    let target = scratch.path().join("new");
    let restored = run(&plan(&image, target.clone())).unwrap();
    assert_eq!(restored.revision, newest.0 + BUMP_DEFAULT);
    assert_ne!((restored.cluster_id, restored.member_id), (old.cluster_id(), old.member_id().0));
    let again = run(&plan(&image, target.clone()));
    assert!(matches!(&again, Err(Error::Refused(detail)) if detail.contains("not empty")), "{again:?}");

    let server = Server::start(quick(Options::single(&target))).await.unwrap();
    let new = server.handle();
    assert_eq!(new.read_revision().await.unwrap(), Revision(restored.revision));
    assert_eq!(list(&new, "", 0).await, before);
    assert_eq!(new.maintenance().hash(Revision(0)).await.unwrap().0, restored.hash);
    let failure = match new.watch(watch_prefix("k", newest.0 + 1)).await {
        Err(error) => error,
        Ok(stream) => stream.try_collect::<Vec<_>>().await.unwrap_err(),
    };
    assert!(matches!(failure, Refusal::Compacted { .. }), "a watcher of the old cluster is told: {failure}");
    let lease = new.lease_time_to_live(LeaseId(7), true).await.unwrap();
    assert_eq!(lease.keys, ["l7"]);
    new.lease_revoke(LeaseId(7)).await.unwrap();
    assert!(list(&new, "l7", 0).await.is_empty(), "keys still hang on their leases");
    assert_eq!(put(&new, "next", "1").await, Revision(restored.revision + 2));
    server.stop().await.unwrap();
    // After garbage collection and a restart, the member returns the same data.
    drop(new);
    let server = crate::single::restart(quick(Options::single(&target))).await;
    assert_eq!(list(&server.handle(), "next", 0).await, ["next=1"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_revision_of_the_image_can_be_restored() {
    let scratch = tempfile::tempdir().unwrap();
    let server = grown(&scratch.path().join("old")).await;
    let old = server.handle();
    let image = scratch.path().join("image");
    let newest = save(&old, &image).await.revision;
    // Revisions that clients have compacted can be restored too.
    for revision in [6, 10, 15, 23, newest - 1] {
        let target = scratch.path().join(revision.to_string());
        let restored =
            run(&Plan { moment: PointInTime::Revision(revision), ..plan(&image, target.clone()) }).unwrap();
        assert_eq!((restored.restored, restored.revision), (revision, newest + BUMP_DEFAULT));
        let server = Server::start(quick(Options::single(&target))).await.unwrap();
        let new = server.handle();
        let all = store_client::Range::new(store_client::KeyRange::prefix(String::new()));
        let then = old.history().range(all, store::history::PointInTime::Revision(revision)).await.unwrap();
        let show = |kv: &store_client::KeyValue| String::from_utf8([&kv.key[..], b"=", &kv.value].concat());
        let then: Vec<_> = then.kvs.iter().map(|kv| show(kv).unwrap()).collect();
        assert_eq!(list(&new, "", 0).await, then, "at {revision}");
        let leased = list(&new, "l8", 0).await;
        if !leased.is_empty() {
            // The key's lease no longer exists, so it is restored without one.
            let found = new.range(store_client::Range::new(store_client::KeyRange::Key("l8".into()))).await;
            assert_eq!(found.unwrap().kvs[0].lease, LeaseId(0));
        }
    }
    old.maintenance().remove_compacted(Revision(10)).await.unwrap();
    save(&old, &image).await;
    for (moment, expect) in [
        (PointInTime::Revision(9), "10 to"),
        (PointInTime::Revision(newest + 1), "not"),
        (PointInTime::UnixMs(5), "does not reach back"),
    ] {
        let target = scratch.path().join("refused");
        let refused = run(&Plan { moment, ..plan(&image, target.clone()) });
        assert!(matches!(&refused, Err(Error::Refused(detail)) if detail.contains(expect)), "{refused:?}");
        assert!(!target.exists());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_image_is_rejected_without_leftovers() {
    let scratch = tempfile::tempdir().unwrap();
    let server = grown(&scratch.path().join("old")).await;
    let image = scratch.path().join("image");
    save(&server.handle(), &image).await;
    let good = std::fs::read(&image).unwrap();
    let target = scratch.path().join("new");
    // Leftovers from an interrupted restore must not interfere.
    std::fs::create_dir_all(scratch.path().join(".new.restoring/state/db-0")).unwrap();
    std::fs::write(scratch.path().join(".new.restoring/member.json"), "{").unwrap();
    for at in [3, 90, good.len() / 2, good.len() - 1] {
        let mut flipped = good.clone();
        flipped[at] ^= 4;
        for broken in [&flipped[..], &good[..at]] {
            std::fs::write(&image, broken).unwrap();
            let refused = run(&plan(&image, target.clone()));
            assert!(matches!(&refused, Err(Error::Damaged { .. })), "at {at}: {refused:?}");
            assert!(!target.exists());
        }
    }
    std::fs::write(&image, good).unwrap();
    run(&plan(&image, target.clone())).unwrap();
    let server = Server::start(quick(Options::single(&target))).await.unwrap();
    put(&server.handle(), "k", "1").await;
    assert!(!scratch.path().join(".new.restoring").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_members_restored_from_one_image_are_one_cluster_and_others_are_not() {
    let scratch = tempfile::tempdir().unwrap();
    let server = grown(&scratch.path().join("old")).await;
    let image = scratch.path().join("image");
    save(&server.handle(), &image).await;
    let before = list(&server.handle(), "", 0).await;
    server.stop().await.unwrap();

    let sockets: BTreeMap<&str, _> = ["a", "b", "c", "d"].map(|name| (name, bind())).into();
    let urls = |names: &[&str]| -> BTreeMap<String, String> {
        names.iter().map(|name| ((*name).to_owned(), sockets[name].1.clone())).collect()
    };
    let founders = urls(&["a", "b", "c"]);
    let mut restored: Vec<Restored> = Vec::new();
    for name in founders.keys() {
        let target = scratch.path().join(name);
        let plan = Plan { name: name.clone(), members: founders.clone(), ..plan(&image, target) };
        restored.push(run(&plan).unwrap());
    }
    assert!(restored.windows(2).all(|pair| pair[0].cluster_id == pair[1].cluster_id));
    assert!(restored.windows(2).all(|pair| pair[0].hash == pair[1].hash));

    let mut servers = BTreeMap::new();
    for name in ["a", "b", "c"] {
        let options = quick(Options::member(name, scratch.path().join(name), founders.clone()));
        let listeners = Listeners::new(vec![sockets[name].0.try_clone().unwrap()], Vec::new());
        servers.insert(name, Server::start_on(options, listeners).await.unwrap());
    }
    let kv = servers["b"].handle();
    assert_eq!(put_with_retries(&kv, "k9", "new").await.0, restored[0].revision + 1);
    assert_eq!(list(&kv, "k9", 0).await, ["k9=new"]);
    let mut expected = before;
    expected.push("k9=new".to_owned());
    expected.sort();

    // A joining member needs a snapshot even though the log is short, because the restored state is not in
    // the log.
    let id = raft::MemberId(99);
    let member = raft::Member { name: "d".into(), peer_url: sockets["d"].1.clone(), client_urls: Vec::new() };
    let leader =
        wait_for("a leader", || servers.values().map(Server::handle).find(|h| h.leadership_now().is_self));
    leader.await.raft().add_learner(id, member).await.unwrap();
    let joining = scratch.path().join("d");
    std::fs::create_dir(&joining).unwrap();
    let identity = serde_json::json!({
        "format": FORMAT, "id": id.0, "cluster_id": restored[0].cluster_id, "cluster_token": "kontiki"
    });
    std::fs::write(joining.join("member.json"), identity.to_string()).unwrap();
    let options = quick(Options::member("d", &joining, urls(&["a", "b", "c", "d"])))
        .configure(|it| it.cluster_state = store::ClusterState::Existing);
    let listeners = Listeners::new(vec![sockets["d"].0.try_clone().unwrap()], Vec::new());
    servers.insert("d", Server::start_on(options, listeners).await.unwrap());
    assert_same_hash(&servers, kv.read_revision().await.unwrap()).await;
    for server in servers.values() {
        let mut found = list(&server.handle(), "", 0).await;
        found.sort();
        assert_eq!(found, expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_clients_get_the_etcd_format_unless_they_request_an_image() {
    let scratch = tempfile::tempdir().unwrap();
    let (server, address) = listen(quick(Options::single(scratch.path().join("old")))).await;
    let kv = server.handle();
    for number in 0..300 {
        put(&kv, &format!("k{number}"), &"v".repeat(4000)).await;
    }
    let mut client = MaintenanceClient::connect(format!("http://{address}")).await.unwrap();
    let mut save = async |request: tonic::Request<SnapshotRequest>, name: &str| {
        let mut stream = client.snapshot(request).await.unwrap().into_inner();
        let (mut bytes, mut messages, mut remaining) = (Vec::new(), 0, 0);
        while let Some(message) = stream.message().await.unwrap() {
            assert_eq!(message.version, "3.6.0");
            messages += 1;
            remaining = message.remaining_bytes;
            bytes.extend(message.blob);
        }
        assert_eq!(remaining, 0);
        assert!(messages > 3, "it comes in pieces");
        let path = scratch.path().join(name);
        std::fs::write(&path, bytes).unwrap();
        path
    };
    let snapshot = save(tonic::Request::new(SnapshotRequest {}), "snapshot").await;
    etcd::verify(&snapshot).unwrap();
    let status = etcd::status(&snapshot).unwrap();
    assert_eq!((status.keys, status.revision), (300, 301));
    wait_for("the newest level", || (kv.level() == Level::KNOWN).then_some(())).await;
    for (accepted, expected) in [("true", Format::Plain), (ACCEPTS_COMPRESSED, Format::Compressed)] {
        let mut request = tonic::Request::new(SnapshotRequest {});
        request.metadata_mut().insert(WANTS_IMAGE, accepted.parse().unwrap());
        let image = save(request, "image").await;
        assert_eq!(file::verify(&image, |_, _| Ok(())).unwrap().keys, 300);
        assert_format(&image, expected);
    }
}

fn assert_format(image: &Path, expected: Format) {
    assert_eq!(std::fs::read(image).unwrap()[image::MAGIC.len()], expected as u8);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_image_is_compressed_only_if_no_rollback_needs_it() {
    let previous = Level(Level::COMPRESSION.0 - 1);
    for (level, format, bytes) in
        [(previous, Format::Plain, 200_000..300_000), (Level::COMPRESSION, Format::Compressed, 0..20_000)]
    {
        let scratch = tempfile::tempdir().unwrap();
        let [data_dir, image, work] = ["old", "image", "work"].map(|name| scratch.path().join(name));
        let dependencies = store::Dependencies { level: Some(level), ..Default::default() };
        let options = quick(Options::single(&data_dir));
        let server = Server::start_with(options, Listeners::default(), dependencies).await.unwrap();
        let kv = server.handle();
        wait_for("the level", || (kv.level() == level).then_some(())).await;
        let value = random(10_000);
        for _ in 0..20 {
            kv.put("key", value.clone()).await.unwrap();
        }
        let header = save(&kv, &image).await;
        assert!(bytes.contains(&header.bytes), "{header:?}");
        assert_format(&image, format);
        assert_eq!(run(&plan(&image, scratch.path().join("new"))).unwrap().keys, 1);
        server.stop().await.unwrap();
        stopped::image(&data_dir, &image, &work).await.unwrap();
        assert_format(&image, format);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_image_that_is_too_large_to_buffer_has_its_declared_size() {
    let scratch = tempfile::tempdir().unwrap();
    let server = Server::start(quick(Options::single(scratch.path().join("old")))).await.unwrap();
    let kv = server.handle();
    wait_for("the newest level", || (kv.level() == Level::KNOWN).then_some(())).await;
    let value = [random(1 << 20), vec![0; 1000]].concat();
    for key in 0..=IMAGE_BUFFER_BYTES_MAX >> 20 {
        kv.put(key.to_string(), value.clone()).await.unwrap();
    }
    assert!(save(&kv, &scratch.path().join("image")).await.bytes > IMAGE_BUFFER_BYTES_MAX);
}

fn random(bytes: usize) -> Vec<u8> {
    let mut value = vec![0; bytes];
    StdRng::seed_from_u64(1).fill_bytes(&mut value);
    value
}

/// Two of three members are permanently lost. The third has every acknowledged write in its state or its log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_member_can_be_backed_up() {
    let scratch = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let kv = cluster.handle(&leader);
    for number in 0..50 {
        put_with_retries(&kv, &format!("k{number}"), &"v".repeat(number * 40)).await;
    }
    let (newest, before) = (kv.revision(), list(&kv, "", 0).await);
    drop(kv);
    let directory = cluster.options[&leader].data_dir.clone();
    let path = scratch.path().join("image");
    let scratched = scratch.path().join("scratch");
    let running = stopped::image(&directory, &path, &scratched).await.unwrap_err();
    assert!(running.to_string().contains("another process uses it"), "{running}");
    // Dropping the servers leaves their files as a crash would.
    cluster.servers.clear();
    let saved = retry(|| stopped::image(&directory, &path, &scratched)).await;
    assert!(saved.revision >= newest.0 && saved.keys == 50, "{saved:?}");
    assert!(!scratched.exists());
    let target = scratch.path().join("new");
    run(&plan(&path, target.clone())).unwrap();
    let server = Server::start(quick(Options::single(&target))).await.unwrap();
    assert_eq!(list(&server.handle(), "", 0).await, before);
    let elsewhere = stopped::image(scratch.path(), &path, &scratched).await.unwrap_err();
    assert!(elsewhere.to_string().contains("is not a member's data directory"), "{elsewhere}");
}

fn origin(made_unix_ms: u64) -> store::backup::export::Origin {
    store::backup::export::Origin { cluster_id: 1, member_id: 2, made_unix_ms }
}

fn put_bulk(local: &Local, prefix: &str) {
    for number in 0..200 {
        // Use values that do not compress away, so that the files have a meaningful size.
        let value: String =
            (0..50).map(|at| format!("{:x}", (number * 7919 + at * 104_729) % 65_536)).collect();
        local.put(&format!("{prefix}{number}"), value);
    }
}

#[test]
fn directory_backups_are_incremental_and_each_restores() {
    let scratch = tempfile::tempdir().unwrap();
    let engine = Arc::new(RocksEngine::open(&scratch.path().join("state")).unwrap());
    let local = Local::new(engine);
    let root = scratch.path().join("backups");
    let checkpoint = scratch.path().join("checkpoint");
    let directory = Directory::open(&root).unwrap();
    assert!(Directory::open(&root).is_err(), "one at a time");
    let add = |made: u64| directory.back_up(&local.machine, origin(made), &checkpoint, |_| Ok(())).unwrap();
    put_bulk(&local, "a");
    let first = add(1_000_000);
    assert_eq!(first.bytes, first.bytes_new);
    put_bulk(&local, "b");
    let second = add(2_000_000);
    assert!(second.bytes_new < second.bytes && second.bytes > first.bytes, "{second:?} after {first:?}");
    assert!(!checkpoint.exists());
    assert_eq!(directory.names().unwrap(), [first.name.clone(), second.name.clone()]);
    assert_eq!(directory.verify(|name, detail| panic!("{name}: {detail}")).unwrap(), 2);

    let image = scratch.path().join("image");
    for (made, keys) in [(&first, 200), (&second, 400)] {
        let header = directory.image(&made.name, &image, &scratch.path().join("assembled")).unwrap();
        assert_eq!((header.revision, header.keys), (made.revision, keys));
        assert_eq!(file::verify(&image, |_, _| Ok(())).unwrap(), header);
        let target = scratch.path().join(&made.name);
        assert_eq!(run(&plan(&image, target)).unwrap().keys, keys);
    }
    let refused = directory.back_up(&local.machine, origin(3_000_000), &checkpoint, |_| {
        Err(Error::Refused("no room".to_owned()))
    });
    assert!(matches!(refused, Err(Error::Refused(_))));
    assert_eq!(directory.names().unwrap().len(), 2, "a backup is there or not");
    assert!(!checkpoint.exists());

    // Retention removes the old backup and the files that only it uses.
    let count = || std::fs::read_dir(root.join("files")).unwrap().count();
    let before = count();
    assert_eq!(directory.retain(Retention::Seconds(500), 2_000_000).unwrap(), 1);
    assert_eq!(directory.names().unwrap(), std::slice::from_ref(&second.name));
    assert!(count() < before);
    assert_eq!(directory.verify(|name, detail| panic!("{name}: {detail}")).unwrap(), 1);
    assert_eq!(directory.retain(Retention::Seconds(1), u64::MAX).unwrap(), 0, "the newest stays");

    let manifest = directory.manifest(&second.name).unwrap();
    let table = manifest.files.iter().find(|part| part.name.ends_with(".sst")).unwrap();
    crate::damage::flip_bit(&root.join("files").join(&table.sha256), 10);
    let refused = directory.image(&second.name, &image, &scratch.path().join("assembled"));
    assert!(matches!(&refused, Err(Error::Refused(detail)) if detail.contains("damaged")), "{refused:?}");
    let mut wrong = Vec::new();
    assert_eq!(directory.verify(|_, detail| wrong.push(detail)).unwrap(), 0);
    assert!(wrong.len() == 1 && wrong[0].contains(&table.name), "{wrong:?}");
    // The member still has an intact copy of the SST file, so the next backup replaces the corrupted copy.
    assert!(add(3_000_000).bytes_new >= table.size);
    assert_eq!(directory.verify(|name, detail| panic!("{name}: {detail}")).unwrap(), 2);
}

#[test]
fn a_backup_from_another_version_is_not_mistaken_for_ours() {
    let scratch = tempfile::tempdir().unwrap();
    let engine = store::engine::open(&scratch.path().join("state"), ENGINE.get()).unwrap();
    let local = Local::new(engine.clone());
    put_bulk(&local, "a");
    let mut batch = Batch::default();
    batch.put(&b"mformat"[..], vec![FORMAT - 1]);
    engine.write(&batch).unwrap();
    let directory = Directory::open(&scratch.path().join("backups")).unwrap();
    let made =
        directory.back_up(&local.machine, origin(1), &scratch.path().join("checkpoint"), |_| Ok(())).unwrap();
    let image = scratch.path().join("image");
    let refused = directory.image(&made.name, &image, &scratch.path().join("assembled"));
    let expected = Error::State(mvcc::Error::Format { found: FORMAT - 1 });
    assert_eq!(refused.unwrap_err().to_string(), expected.to_string());
    assert!(!image.exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_backs_itself_up_on_a_schedule() {
    let scratch = tempfile::tempdir().unwrap();
    let root = scratch.path().join("backups");
    let options = quick(Options::single(scratch.path().join("member"))).configure(|it| {
        it.backup_dir = Some(root.clone());
        it.backup_interval_s = 1;
        it.backup_retention = Retention::Count(1);
    });
    let server = Server::start(options).await.unwrap();
    put(&server.handle(), "k", "v").await;
    let newest = || {
        let directory = Directory::open(&root).ok()?;
        directory.names().ok()?.pop()
    };
    let first = wait_for("a backup", newest).await;
    wait_for("the next", || newest().filter(|name| *name != first)).await;
    server.stop().await.unwrap();
    let directory = Directory::open(&root).unwrap();
    assert_eq!(directory.verify(|name, detail| panic!("{name}: {detail}")).unwrap(), 1);
    let (name, image) = (directory.names().unwrap().remove(0), scratch.path().join("image"));
    assert_eq!(directory.image(&name, &image, &scratch.path().join("assembled")).unwrap().keys, 1);
}

/// Encodes an image, and fills in its length and its number of entries.
fn encode(header: Header, entries: &[(Bytes, Bytes)]) -> Vec<u8> {
    let mut encoder = Encoder::new(Format::Compressed);
    let mut chunks: Vec<_> = entries.iter().filter_map(|(key, value)| encoder.entry(key, value)).collect();
    chunks.push(encoder.finish());
    let chunks = chunks.concat();
    let header =
        Header { entries: entries.len() as u64, bytes: image::total_bytes(chunks.len() as u64), ..header };
    let (mut image, mut trailer) =
        ([&header.encode(Format::Compressed)[..], &chunks].concat(), Trailer::default());
    trailer.update(&image);
    image.extend(trailer.finish());
    image
}

fn decode(image: &[u8]) -> Vec<(Bytes, Bytes)> {
    let mut decoder = Decoder::new(image).unwrap();
    std::iter::from_fn(|| decoder.chunk().unwrap()).flatten().collect()
}

#[test]
fn an_image_holds_empty_entries_and_entries_larger_than_a_command() {
    for (key_bytes, value_bytes) in [(0, 0), (1, 0), (1000, RECORD_BYTES_MAX)] {
        let entries = [(Bytes::from(vec![1; key_bytes]), Bytes::from(vec![2; value_bytes]))];
        assert!(decode(&encode(Header::default(), &entries)) == entries, "{key_bytes} + {value_bytes} bytes");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_time_restores_the_revision_that_was_current_then() {
    let scratch = tempfile::tempdir().unwrap();
    let server = grown(&scratch.path().join("old")).await;
    let image = scratch.path().join("image");
    let header = Header { made_unix_ms: 3000, ..save(&server.handle(), &image).await };
    // Replace the time index, which depends on when the leader read its clock.
    let mut entries = decode(&std::fs::read(&image).unwrap());
    entries.retain(|(key, _)| key[0] != mvcc::layout::TIMES);
    for (unix_ms, revision) in [(1000, 12_i64), (2000, 15)] {
        entries.push((mvcc::times::time_key(unix_ms), revision.to_le_bytes().to_vec().into()));
    }
    entries.sort();
    std::fs::write(&image, encode(header, &entries)).unwrap();
    for (unix_ms, revision) in [(1999, 12), (2000, 15), (2999, 15), (3000, header.revision)] {
        let target = scratch.path().join(unix_ms.to_string());
        let restored = run(&Plan { moment: PointInTime::UnixMs(unix_ms), ..plan(&image, target) }).unwrap();
        assert_eq!(restored.restored, revision, "at {unix_ms}");
    }
}
