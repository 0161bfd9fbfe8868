//! Migration from etcd to our store and back. Afterward, both respond identically, including for old
//! revisions.

use std::path::Path;

use crate::etcd::accounts::{Action, opening};
use crate::etcd::calls::Source;
use crate::etcd::guarded::AuthPair;
use crate::etcd::normalized::{Call, EtcdClient, Reply};
use crate::etcd::pair::Pair;
use crate::etcd::server::{TestServer, directory};
use clap::Parser;
use test_support::{program, skip};

/// Number of requests that populate the source before the migration.
const CALLS: u64 = 1500;

#[derive(Parser)]
struct Arguments {
    #[command(subcommand)]
    command: store_ctl::Command,
}

/// Runs a store CLI command and returns its output.
async fn ours(line: &str) -> Result<String, String> {
    let words = ["kontiki"].into_iter().chain(line.split_whitespace());
    let arguments = Arguments::try_parse_from(words).map_err(|error| error.to_string())?;
    let mut out = Vec::new();
    store_ctl::run(arguments.command, &mut out).await.map_err(|error| error.to_string())?;
    Ok(String::from_utf8_lossy(&out).into_owned())
}

/// Restores a snapshot and starts a member with it.
async fn moved(snapshot: &Path, flags: &str) -> TestServer {
    let scratch = directory().expect("the temporary directory is writable");
    let flags =
        format!("{flags} --initial-cluster-token kontiki --initial-advertise-peer-urls http://127.0.0.1:0");
    let (snapshot, target) = (snapshot.display(), scratch.path().display());
    ours(&format!("snapshot restore {snapshot} --data-dir {target} {flags}"))
        .await
        .expect("it can be restored");
    TestServer::ours_on(scratch).await.expect("a member starts with it")
}

/// Compares our snapshot status with etcdctl's, if that version still has the command.
fn check_status(snapshot: &Path, ours: &str) {
    let Some(etcdctl) = program("etcdctl") else { return skip("etcdctl") };
    let attempt = std::process::Command::new(etcdctl)
        .env("ETCDCTL_API", "3")
        .args(["snapshot", "status"])
        .arg(snapshot)
        .output()
        .expect("etcdctl starts");
    let etcds = String::from_utf8_lossy(&attempt.stdout).into_owned();
    // etcd 3.4 omits the trailing storage version.
    let fields =
        |line: &str| line.trim().trim_end_matches(',').split(", ").map(str::to_owned).collect::<Vec<_>>();
    let (ours, etcds) = (fields(ours), fields(&etcds));
    if !attempt.status.success() || etcds.len() < 4 {
        return skip("etcdctl snapshot status");
    }
    // Skip the key count, because etcd up to 3.5 counts all database entries.
    assert_eq!((&ours[..2], &ours[3]), (&etcds[..2], &etcds[3]));
}

/// Populates one server with random requests. Returns the generator, to continue from there.
async fn filled(side: &TestServer, seed: u64) -> Source {
    let mut alone = EtcdClient::new(side.connect().await.expect("it answers"));
    let mut source = Source::new(seed);
    for number in 0..CALLS {
        let call = if number % 100 == 99 { Call::Compact(source.compaction()) } else { source.call() };
        let response = alone.execute(call.clone()).await;
        if let (Call::Compact(request), Reply::Compact(_)) = (&call, &response) {
            source.compacted = request.revision;
        }
        source.revision = response.revision().unwrap_or(source.revision);
    }
    source
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn migration_from_etcd_preserves_keys_leases_and_history() {
    let Some(etcd) = TestServer::etcd().await.expect("etcd starts") else { return skip("etcd") };
    let mut source = filled(&etcd, 3).await;
    let scratch = directory().expect("the temporary directory is writable");
    let snapshot = scratch.path().join("snapshot.db");
    let save = format!("snapshot save {} --endpoints {}", snapshot.display(), etcd.address);
    ours(&save).await.expect("it can be saved");
    let status = ours(&format!("snapshot status {}", snapshot.display())).await.expect("it is whole");
    check_status(&snapshot, &status);

    let restored = moved(&snapshot, "--bump-revision 0").await;
    let mut pair = Pair::of(restored, etcd).await.expect("both answer");
    let compared =
        pair.compare_from(&mut source, 1000).await.unwrap_or_else(|difference| panic!("{difference:#}"));
    assert!(compared.events > 200 && compared.refused > 50, "too little was compared: {compared:?}");

    // By default, a restore bumps the revision beyond any that etcd could reach.
    let bumped = moved(&snapshot, "").await;
    let mut etcd_client = EtcdClient::new(bumped.connect().await.expect("it answers"));
    let put = etcd_client.execute(Call::Put(Default::default())).await;
    assert!(matches!(put, Reply::Refused(..)), "a key is missing");
    let leases = etcd_client.execute(Call::Leases(Default::default())).await;
    assert!(leases.revision().is_some_and(|revision| revision > 1_000_000_000), "{leases:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_can_be_migrated_back_to_etcd() {
    let ours_first = TestServer::ours().await.expect("a member starts");
    let mut source = filled(&ours_first, 4).await;
    let scratch = directory().expect("the temporary directory is writable");
    let snapshot = scratch.path().join("snapshot.db");
    let save = format!("snapshot save {} --etcd --endpoints {}", snapshot.display(), ours_first.address);
    ours(&save).await.expect("it can be saved");
    let status = ours(&format!("snapshot status {}", snapshot.display())).await.expect("it is whole");
    check_status(&snapshot, &status);
    let restored = TestServer::etcd_with(Some(&snapshot)).await.expect("etcd starts with it");
    let Some(etcd) = restored else { return skip("etcd") };
    let mut pair = Pair::of(ours_first, etcd).await.expect("both answer");
    let compared =
        pair.compare_from(&mut source, 1000).await.unwrap_or_else(|difference| panic!("{difference:#}"));
    assert!(compared.events > 200 && compared.refused > 50, "too little was compared: {compared:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn migration_preserves_users_and_permissions() {
    let Some(etcd) = TestServer::etcd().await.expect("etcd starts") else { return skip("etcd") };
    let channel = etcd.connect().await.expect("it answers");
    let mut root = EtcdClient::new(channel.clone());
    let mut source = Source::forwards(5);
    let acts = opening().into_iter().chain((0..400).map(|_| source.act()));
    for act in acts.collect::<Vec<_>>() {
        match act {
            Action::Login { name: "root", password, .. } => {
                if let Ok(etcd_client) = EtcdClient::login(channel.clone(), "root", password).await {
                    root = etcd_client;
                }
            }
            Action::Login { .. } => {}
            // Send every request as root, ignoring the user that the generator chose.
            Action::Call { call, .. } => drop(root.execute(call).await),
        }
    }
    let scratch = directory().expect("the temporary directory is writable");
    let snapshot = scratch.path().join("snapshot.db");
    let save = format!("snapshot save {} --endpoints {}", snapshot.display(), etcd.address);
    let mut refused = Vec::new();
    for login in ["", " --user root:one", " --user root:two"] {
        refused.extend(ours(&format!("{save}{login}")).await.err());
    }
    assert!(snapshot.exists(), "{refused:?}");
    let restored = moved(&snapshot, "--bump-revision 0").await;
    let mut guarded = AuthPair::of(restored, etcd).await.expect("both answer");
    let compared = guarded.compare(6, 1500).await.unwrap_or_else(|difference| panic!("{difference:#}"));
    assert!(compared.logins > 10 && compared.denied > 50, "too little was compared: {compared:?}");
}
