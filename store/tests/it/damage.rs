//! Tests that a corrupted member is detected and does not serve.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use proto::etcd::etcdserverpb::{AlarmType, alarm_request::AlarmAction};
use proto::store::{ReplaceRequest, VerdictRequest, members_client::MembersClient};
use raft::{Member, MemberId};
use store::engine::{self, Batch};
use store::mvcc::layout::{self, Version};
use store::mvcc::meta::FORMAT;
use store::{Error, Options, Server, StorageEngine};
use store_client::testing::{DEADLINE, put};
use store_client::{Error as Refusal, KeyRange, Kv, Op, Range, Txn};
use tokio_util::sync::CancellationToken;

use crate::alarms::{alarm, connect};
use crate::cluster::{Cluster, put_with_retries, retry, wait_for};
use crate::single::{quick, restart};

crate::engines::also_on_memory_engine! {
    a_corrupt_identity_blocks_startup_and_a_missing_one_is_rebuilt,
    a_directory_of_another_version_is_refused_and_stays_as_it_is,
    a_member_with_another_state_is_found_by_its_hash_and_stops,
    a_corrupt_member_rejoins_under_a_new_id_if_allowed,
    a_member_whose_disk_was_reverted_catches_up,
}

fn files(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    entries.filter(|path| path.extension().is_some_and(|found| found == extension)).collect()
}

pub fn flip_bit(path: &Path, at: usize) {
    let mut bytes = std::fs::read(path).unwrap();
    bytes[at] ^= 1;
    std::fs::write(path, bytes).unwrap();
}

async fn refusal(options: &Options) -> Error {
    loop {
        match Server::start(options.clone()).await {
            Err(Error::Directory { detail, .. }) if detail.contains("another process") => {}
            Err(error) => return error,
            Ok(server) => drop(server),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn refuses_to_start(options: Options) {
    let refused = refusal(&options).await;
    assert!(refused.to_string().contains("found damaged"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_identity_blocks_startup_and_a_missing_one_is_rebuilt() {
    let scratch = tempfile::tempdir().unwrap();
    let options = quick(Options::single(scratch.path()));
    let server = Server::start(options.clone()).await.unwrap();
    let id = server.handle().member_id();
    put(&server.handle(), "k", "v").await;
    server.stop().await.unwrap();

    let file = scratch.path().join("member.json");
    let whole = std::fs::read_to_string(&file).unwrap();
    let other = whole.replace(&id.0.to_string(), &(id.0 ^ 1).to_string());
    assert_ne!(other, whole);
    for (damaged, named) in
        [("", "member.json"), (&whole[..whole.len() / 2], "member.json"), (&other, "belongs to")]
    {
        std::fs::write(&file, damaged).unwrap();
        let refused = refusal(&options).await;
        assert!(refused.to_string().contains(named), "{damaged:?}: {refused}");
    }

    // Without `member.json`, the member ID is derived from the cluster configuration and checked against the
    // member ID recorded in the Raft log.
    std::fs::remove_file(&file).unwrap();
    let server = restart(options).await;
    let kv = server.handle();
    assert_eq!(kv.member_id(), id);
    assert_eq!(kv.get("k").await.unwrap().unwrap().value, "v");
    assert_eq!(std::fs::read_to_string(&file).unwrap(), whole);
    drop(kv);
    server.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flipped_bit_is_never_served_and_stops_the_member_permanently() {
    let scratch = tempfile::tempdir().unwrap();
    let options = quick(Options::single(scratch.path()));
    let server = Server::start(options.clone()).await.unwrap();
    let kv = server.handle();
    for number in 0..200 {
        put(&kv, &format!("k{number:03}"), &format!("{number:01000}")).await;
    }
    drop(kv);
    server.stop().await.unwrap();
    let tables = files(&scratch.path().join("state/db-0"), "sst");
    let table = tables.iter().max_by_key(|path| path.metadata().unwrap().len()).unwrap();
    flip_bit(table, 2000);

    // Startup may already hit the corruption, in which case the member does not serve either.
    let server = match Server::start(options.clone()).await {
        Ok(server) => server,
        Err(Error::State(_)) => return,
        Err(other) => panic!("{other}"),
    };
    let kv = server.handle();
    let read = kv.range(Range::new(KeyRange::prefix("k"))).await;
    assert!(matches!(read, Err(Refusal::Internal(_))), "{read:?}");
    let ended = server.run(CancellationToken::new()).await;
    assert!(matches!(ended, Err(Error::State(_))), "{ended:?}");
    drop(kv);
    refuses_to_start(options).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_of_another_version_is_refused_and_stays_as_it_is() {
    let scratch = tempfile::tempdir().unwrap();
    let options = quick(Options::single(scratch.path()));
    let server = Server::start(options.clone()).await.unwrap();
    put(&server.handle(), "k", "v").await;
    server.stop().await.unwrap();
    let set_format = |format| {
        let engine = engine::open(&options.data_dir.join("state"), None).unwrap();
        let mut batch = Batch::default();
        batch.put([&[layout::META], &b"format"[..]].concat(), vec![format]);
        engine.write(&batch).unwrap();
        assert!(engine.flush().unwrap());
    };
    set_format(FORMAT - 1);
    for attempt in ["first", "second"] {
        let refused = refusal(&options).await.to_string();
        let expected =
            format!("the state is in format {}, this version reads and writes format {FORMAT}", FORMAT - 1);
        assert!(refused.contains(&expected), "{attempt}: {refused}");
    }
    set_format(FORMAT);
    let server = restart(options.clone()).await;
    assert_eq!(server.handle().get("k").await.unwrap().unwrap().value, "v");
    server.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_another_state_is_found_by_its_hash_and_stops() {
    let check = |options: Options| options.configure(|it| it.hash_check_interval_s = 1);
    let mut cluster = Cluster::start_with(check).await;
    let leader = cluster.leader().await;
    put_with_retries(&cluster.handle(&leader), "k", "right").await;
    cluster.agree().await;
    let victim = cluster.follower(&leader);
    let revision = cluster.handle(&victim).revision().0;
    cluster.stop(&victim).await;
    let options = cluster.options[&victim].clone();
    falsify(&options, revision).await;
    let server = restart(options.clone()).await;
    let id = server.handle().member_id();
    tokio::time::timeout(DEADLINE, server.handle().stopped()).await.expect("the damaged member is found");
    let ended = server.run(CancellationToken::new()).await.unwrap_err();
    assert!(ended.to_string().contains("a majority has"), "{ended}");
    refuses_to_start(options).await;
    let leader = cluster.leader().await;
    put_with_retries(&cluster.handle(&leader), "k", "goes on").await;
    let alarmed = cluster.servers.values().map(Server::handle).collect::<Vec<_>>();
    wait_for("the alarm on a member", || {
        alarmed.iter().any(|handle| handle.maintenance().corrupt_members() == [id]).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_of_three_corrupt_members_cause_no_acks_or_wrong_responses() {
    let mut cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    for number in 0..50 {
        put_with_retries(&cluster.handle(&leader), &format!("k{number:02}"), "right").await;
    }
    cluster.agree().await;
    let victims: Vec<_> = cluster.servers.keys().filter(|name| **name != leader).cloned().collect();
    for victim in &victims {
        cluster.stop(victim).await;
    }
    let directory = |name: &str| cluster.options[name].data_dir.clone();
    flip_bit(&files(&directory(&victims[0]).join("raft/log"), "log")[0], 100);
    let state = directory(&victims[1]).join("state/db-0");
    let entries = std::fs::read_dir(state).unwrap().map(|entry| entry.unwrap().path());
    for manifest in entries.filter(|path| path.to_string_lossy().contains("MANIFEST")) {
        std::fs::remove_file(manifest).unwrap();
    }
    for (victim, named) in victims.iter().zip(["amage", "MANIFEST"]) {
        let refused = format!("{:?}", refusal(&cluster.options[victim]).await);
        assert!(refused.contains(named), "{victim}: {refused}");
    }

    let kv = cluster.handle(&leader);
    let put = kv.txn(Txn { success: vec![Op::put("k00", "lost")], ..Txn::default() });
    let both = async { tokio::join!(put, kv.read_revision()) };
    let (put, read) = tokio::time::timeout(DEADLINE, both).await.unwrap();
    put.unwrap_err();
    read.unwrap_err();
    let all = Range::new(KeyRange::prefix("k")).configure(|it| it.serializable = true);
    let response = kv.range(all).await.unwrap();
    assert_eq!(response.kvs.len(), 50);
    assert!(response.kvs.iter().all(|kv| kv.value == "right"), "{response:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_member_rejoins_under_a_new_id_if_allowed() {
    let mut cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    put_with_retries(&cluster.handle(&leader), "k", "right").await;
    let victim = cluster.follower(&leader);
    let old = cluster.handle(&victim).member_id();
    let options = cluster.options[&victim].clone();
    let others = options.data_dir.join("others.json");
    wait_for("it to write down where the others are", || others.exists().then_some(())).await;
    cluster.stop(&victim).await;
    flip_bit(&files(&options.data_dir.join("raft/log"), "log")[0], 100);
    let refused = refusal(&options).await;
    assert!(matches!(refused, Error::Raft(raft::Error::Damaged { .. })), "{refused}");

    // List only this member as an initial member, as if it had bootstrapped the cluster alone.
    let founders = options.members.clone();
    let alone = founders.clone().into_iter().filter(|(name, _)| *name == victim).collect();
    let options = options.configure(|it| {
        it.replace_damaged = true;
        it.members = alone;
    });
    let new = begins_anew(&mut cluster, &victim, &options, old).await;
    assert!(options.data_dir.join("set-aside/1/raft/log").exists(), "what was damaged can be looked at");

    // Restart the member with a wiped disk and the flags of an initial member that has since been removed. In
    // the second iteration, it also starts with the removed member's ID, as it would if no peer responded
    // during its first start.
    let options = options.configure(|it| it.members = founders);
    let mut last = new;
    for takes_itself_for_the_founder in [false, true] {
        cluster.stop(&victim).await;
        let path = options.data_dir.join("member.json");
        let record = std::fs::read_to_string(&path).unwrap();
        std::fs::remove_dir_all(&options.data_dir).unwrap();
        if takes_itself_for_the_founder {
            let (last, old) = (last.0.to_string(), old.0.to_string());
            assert!(record.contains(&last), "{record}");
            std::fs::create_dir_all(&options.data_dir).unwrap();
            std::fs::write(&path, record.replace(&last, &old)).unwrap();
        }
        let server = restart(options.clone()).await;
        assert_eq!(server.handle().member_id(), last);
        let ended = tokio::time::timeout(DEADLINE, server.run(CancellationToken::new())).await;
        let ended = ended.expect("it is told that it lost its disk").unwrap_err();
        assert!(ended.to_string().contains("came back without the data it had"), "{ended}");
        last = begins_anew(&mut cluster, &victim, &options, last).await;
    }
    cluster.agree().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_a_damaged_or_lost_checkpoint_is_refused_and_can_be_replaced() {
    let mut cluster = Cluster::start_with(|options| {
        options.configure(|it| (it.engine, it.snapshot_entries) = (Some(StorageEngine::Memory), 5))
    })
    .await;
    let leader = cluster.leader().await;
    let victim = cluster.follower(&leader);
    let (old, options) = (cluster.handle(&victim).member_id(), cluster.options[&victim].clone());
    while cluster.handle(&victim).raft().status().purged_index.0 == 0 {
        put_with_retries(&cluster.handle(&leader), "k", "right").await;
    }
    cluster.stop(&victim).await;
    let (state, aside) = (options.data_dir.join("state"), options.data_dir.join("aside"));
    let check = async |expected: &str| {
        let refused = format!("{:?}", refusal(&options).await);
        assert!(refused.contains(expected), "{refused}");
    };
    std::fs::rename(&state, &aside).unwrap();
    check("the log is purged").await;
    std::fs::remove_file(state.join("content")).unwrap();
    check("the file is missing").await;
    std::fs::rename(aside.join("content"), state.join("content")).unwrap();
    flip_bit(&state.join("content"), 24);
    check("does not match its checksum").await;
    begins_anew(&mut cluster, &victim, &options.configure(|it| it.replace_damaged = true), old).await;
    cluster.agree().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn initial_members_that_lost_their_directories_do_not_form_a_cluster() {
    let mut cluster = Cluster::start().await;
    let (survivor, wiped) = (cluster.handle("a"), ["b", "c"]);
    for name in wiped {
        let id = cluster.handle(name).member_id();
        wait_for("the members to meet", || survivor.raft().has_met(id).then_some(())).await;
    }
    for name in wiped {
        cluster.stop(name).await;
    }
    let (b, c) = (cluster.options["b"].clone(), cluster.options["c"].clone());
    // `c` keeps `member.json`, as it would if the subdirectories were on another disk.
    for lost in [&b.data_dir, &c.data_dir.join("raft"), &c.data_dir.join("state")] {
        std::fs::remove_dir_all(lost).unwrap();
    }
    // As after a restore, these options do not yield the IDs of the running cluster.
    let other_ids = b.clone().configure(|it| {
        it.cluster_token = "other".into();
        it.data_dir.set_extension("other");
    });
    for (options, expected) in [
        (b, "came back without the data it had"),
        (c, "came back without the data it had"),
        (other_ids, "already runs cluster"),
    ] {
        // Without listeners, the survivor cannot tell the member of its loss.
        let refused = Server::start_on(options, store::Listeners::default()).await.unwrap_err().to_string();
        assert!(refused.contains(expected), "{refused}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_moved_keeps_its_log_when_its_first_url_is_reused() {
    let mut cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let (store, moved) = (cluster.handle(&leader), cluster.follower(&leader));
    let (id, options) = (cluster.handle(&moved).member_id(), cluster.options[&moved].clone());
    cluster.stop(&moved).await;
    retry(|| store.members().update(id, "http://127.0.0.1:1".into())).await;
    retry(|| store.members().add(options.peer_url.clone(), true)).await;
    // A crash before the first flush also leaves an empty state.
    std::fs::remove_dir_all(options.data_dir.join("state")).unwrap();
    assert_eq!(restart(options).await.handle().member_id(), id);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_is_replaced_only_from_its_own_address_in_any_spelling() {
    let mut cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let (store, victim) = (cluster.handle(&leader), cluster.follower(&leader));
    let (old, options) = (cluster.handle(&victim).member_id(), cluster.options[&victim].clone());
    cluster.stop(&victim).await;
    wait_for("the leader to miss it", || (!store.raft().status().responsive.contains(&old)).then_some(()))
        .await;

    // A new member was started with a damaged copy of the stopped member's disk.
    let peer_url = "http://127.0.0.1:1".to_owned();
    let (added, _) = retry(|| store.members().add(peer_url.clone(), true)).await;
    let mut peer = MembersClient::connect(cluster.options[&leader].peer_url.clone()).await.unwrap();
    let request = ReplaceRequest { cluster_id: store.cluster_id(), member: old.0, peer_url };
    assert_eq!(peer.replace(request).await.unwrap_err().code(), tonic::Code::NotFound);
    retry(|| store.raft().remove(added)).await;

    retry(|| store.members().update(old, options.peer_url.replace("127.0.0.1", "localhost"))).await;
    std::fs::write(options.data_dir.join("damaged"), "a checksum mismatch").unwrap();
    begins_anew(&mut cluster, &victim, &options.configure(|it| it.replace_damaged = true), old).await;
}

/// Starts a corrupted member and waits until its replacement is a voter.
async fn begins_anew(cluster: &mut Cluster, name: &str, options: &Options, old: MemberId) -> MemberId {
    let server = retry(|| Server::start(options.clone())).await;
    let new = server.handle().member_id();
    assert_ne!(new, old);
    cluster.servers.insert(name.to_owned(), server);
    wait_for("it to vote", || {
        let members = cluster.servers.values().map(|server| server.handle().raft().status().members);
        let has = |members: BTreeMap<MemberId, (Member, bool)>| {
            members.len() == 3 && members.get(&new).is_some_and(|(_, votes)| *votes)
        };
        members.into_iter().all(has).then_some(())
    })
    .await;
    new
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_whose_disk_was_reverted_catches_up() {
    let scratch = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let victim = cluster.follower(&leader);
    let (options, image) = (cluster.options[&victim].clone(), scratch.path().join("image"));
    for reverts in [false, true] {
        cluster.stop(&victim).await;
        if reverts {
            std::fs::remove_dir_all(&options.data_dir).unwrap();
            std::fs::rename(&image, &options.data_dir).unwrap();
        } else {
            let copied =
                std::process::Command::new("cp").arg("-a").args([&options.data_dir, &image]).status();
            assert!(copied.unwrap().success());
        }
        cluster.restart(&victim).await;
        for value in ["a", "b"] {
            put_with_retries(&cluster.handle(&leader), "k", value).await;
            let written = cluster.handle(&leader).revision();
            wait_for("it to catch up", || (cluster.handle(&victim).revision() >= written).then_some(()))
                .await;
        }
    }
    cluster.agree().await;
}

#[tokio::test(start_paused = true)]
async fn a_member_that_is_damaged_again_within_an_hour_is_not_replaced() {
    for (replaced_minutes_ago, damaged_minutes_ago, expected) in [
        (10, 5, "check its disk"),
        (70, 5, "its peers did not replace it"),
        // A marker that is not newer than the replacement shows that the replacement was interrupted.
        (10, 10, "its peers did not replace it"),
        (10, 15, "its peers did not replace it"),
    ] {
        let scratch = tempfile::tempdir().unwrap();
        let (aside, marker) = (scratch.path().join("set-aside"), scratch.path().join("damaged"));
        std::fs::create_dir(&aside).unwrap();
        std::fs::write(&marker, "a checksum mismatch").unwrap();
        let now = SystemTime::now();
        for (path, minutes) in [(aside, replaced_minutes_ago), (marker, damaged_minutes_ago)] {
            std::fs::File::open(path).unwrap().set_modified(now - Duration::from_secs(60 * minutes)).unwrap();
        }
        let members =
            [("a", 1), ("b", 2)].map(|(name, port)| (name.into(), format!("http://127.0.0.1:{port}")));
        let options = quick(Options::member("a", scratch.path(), members.into())).configure(|it| {
            it.replace_damaged = true;
            it.listen_peer = vec!["127.0.0.1:0".parse().unwrap()];
        });
        let refused = refusal(&options).await.to_string();
        assert!(refused.contains(expected), "{replaced_minutes_ago}, {damaged_minutes_ago}: {refused}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hashes_without_a_majority_stop_writes_until_there_is_one() {
    let check = |options: Options| options.configure(|it| it.hash_check_interval_s = 1);
    let mut cluster = Cluster::start_with(check).await;
    put_with_retries(&cluster.handle("a"), "k", "right").await;
    cluster.agree().await;
    let revision = cluster.handle("b").revision().0;
    cluster.stop("b").await;
    cluster.stop("c").await;
    falsify(&cluster.options["b"], revision).await;
    cluster.restart("b").await;
    for name in ["a", "b"] {
        let kv = cluster.handle(name);
        let is_refused = async || matches!(kv.put("other", "").await, Err(Refusal::Corrupt));
        crate::cluster::wait_until("the alarm", is_refused).await;
    }
    cluster.restart("c").await;
    let kv = cluster.handle("a");
    crate::cluster::wait_until("the alarm to end", async || kv.put("other", "").await.is_ok()).await;
}

/// Changes the value of `k` at `revision` in the database of a stopped member.
async fn falsify(options: &Options, revision: i64) {
    // Background work of the stopped member may still have the database open.
    let engine =
        wait_for("the state to be given back", || engine::open(&options.data_dir.join("state"), None).ok())
            .await;
    let mut batch = Batch::default();
    let wrong = Version::Written { age: 0, version: 1, lease: 0, value: b"wrong" };
    batch.put(layout::version_key(b"k", revision).freeze(), wrong.encode());
    engine.write(&batch).unwrap();
    assert!(engine.flush().unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_alarm_for_an_outvoted_member_is_disarmed_on_all_members() {
    let cluster = Cluster::start_with(|options| options.configure(|it| it.hash_check_interval_s = 0)).await;
    let (a, b) = (cluster.handle("a"), cluster.handle("b"));
    let id = cluster.handle("c").member_id();
    for name in ["a", "b"] {
        cluster.handle(name).ready().await.unwrap();
        let verdict =
            VerdictRequest { cluster_id: a.cluster_id(), corrupt: vec![id.0], ..Default::default() };
        MembersClient::new(connect(&cluster.options[name].peer_url).await).verdict(verdict).await.unwrap();
    }
    assert_eq!(b.maintenance().corrupt_members(), [id]);
    let channel = connect(&format!("http://{}", cluster.options["a"].listen_client[0])).await;
    alarm(&channel, AlarmAction::Deactivate, id.0, AlarmType::Corrupt.into()).await;
    assert!(a.maintenance().corrupt_members().is_empty() && b.maintenance().corrupt_members().is_empty());
}
