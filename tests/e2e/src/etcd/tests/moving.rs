//! What etcd holds is moved into our store, or back: from then on both answer the same calls in the same way, those about the past too.

use std::path::Path;

use crate::etcd::accounts::{Act, opening};
use crate::etcd::answers::{Answer, Asker, Call};
use crate::etcd::calls::Source;
use crate::etcd::guarded::Guarded;
use crate::etcd::pair::Pair;
use crate::etcd::server::{Running, directory};
use clap::Parser;
use test_support::{program, skip};

/// Calls that etcd answers alone before the move.
const CALLS: u64 = 1500;

#[derive(Parser)]
struct Arguments {
    #[command(subcommand)]
    command: store_ctl::Command,
}

/// Runs a command of ours and returns what it printed.
async fn ours(line: &str) -> Result<String, String> {
    let words = ["kontiki"].into_iter().chain(line.split_whitespace());
    let arguments = Arguments::try_parse_from(words).map_err(|error| error.to_string())?;
    let mut out = Vec::new();
    store_ctl::run(arguments.command, &mut out).await.map_err(|error| error.to_string())?;
    Ok(String::from_utf8_lossy(&out).into_owned())
}

/// Restores a snapshot and starts a member with it.
async fn moved(snapshot: &Path, flags: &str) -> Running {
    let scratch = directory().expect("a directory can be made");
    let flags =
        format!("{flags} --initial-cluster-token kontiki --initial-advertise-peer-urls http://127.0.0.1:0");
    let (snapshot, target) = (snapshot.display(), scratch.path().display());
    ours(&format!("snapshot restore {snapshot} --data-dir {target} {flags}"))
        .await
        .expect("it can be restored");
    Running::ours_on(scratch).await.expect("a member starts with it")
}

/// etcd's tool says the same of the file as ours, where it still has that command.
fn check_status(snapshot: &Path, ours: &str) {
    let Some(etcdctl) = program("etcdctl") else { return skip("etcdctl") };
    let asked = std::process::Command::new(etcdctl)
        .env("ETCDCTL_API", "3")
        .args(["snapshot", "status"])
        .arg(snapshot)
        .output()
        .expect("etcdctl starts");
    let etcds = String::from_utf8_lossy(&asked.stdout).into_owned();
    // Of 3.4 there is no version of the storage at the end.
    let fields =
        |line: &str| line.trim().trim_end_matches(',').split(", ").map(str::to_owned).collect::<Vec<_>>();
    let (ours, etcds) = (fields(ours), fields(&etcds));
    if !asked.status.success() || etcds.len() < 4 {
        return skip("etcdctl snapshot status");
    }
    // Up to 3.5 the number of keys was that of all entries.
    assert_eq!((&ours[..2], &ours[3]), (&etcds[..2], &etcds[3]));
}

/// Asks one side alone, so that it has something to move; returns what it would be asked next.
async fn filled(side: &Running, seed: u64) -> Source {
    let mut alone = Asker::new(side.connect().await.expect("it answers"));
    let mut source = Source::new(seed);
    for number in 0..CALLS {
        let call = if number % 100 == 99 { Call::Compact(source.compaction()) } else { source.call() };
        let answer = alone.ask(call.clone()).await;
        if let (Call::Compact(request), Answer::Compact(_)) = (&call, &answer) {
            source.compacted = request.revision;
        }
        source.revision = answer.revision().unwrap_or(source.revision);
    }
    source
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_leases_and_history_go_on_as_they_would_have_in_etcd() {
    let Some(etcd) = Running::etcd().await.expect("etcd starts") else { return skip("etcd") };
    let mut source = filled(&etcd, 3).await;
    let scratch = directory().expect("a directory can be made");
    let snapshot = scratch.path().join("snapshot.db");
    let save = format!("snapshot save {} --endpoints {}", snapshot.display(), etcd.address);
    ours(&save).await.expect("it can be saved");
    let status = ours(&format!("snapshot status {}", snapshot.display())).await.expect("it is whole");
    check_status(&snapshot, &status);

    let restored = moved(&snapshot, "--bump-revision 0").await;
    let mut pair = Pair::of(restored, etcd).await.expect("both answer");
    let compared = pair.go_on(&mut source, 1000).await.unwrap_or_else(|difference| panic!("{difference:#}"));
    assert!(compared.events > 200 && compared.refused > 50, "too little was compared: {compared:?}");

    // Unless told otherwise revisions go on where etcd's will never have been.
    let bumped = moved(&snapshot, "").await;
    let mut asker = Asker::new(bumped.connect().await.expect("it answers"));
    let put = asker.ask(Call::Put(Default::default())).await;
    assert!(matches!(put, Answer::Refused(..)), "a key is missing");
    let leases = asker.ask(Call::Leases(Default::default())).await;
    assert!(leases.revision().is_some_and(|revision| revision > 1_000_000_000), "{leases:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_way_back_to_etcd_is_open() {
    let ours_first = Running::ours().await.expect("a member starts");
    let mut source = filled(&ours_first, 4).await;
    let scratch = directory().expect("a directory can be made");
    let snapshot = scratch.path().join("snapshot.db");
    let save = format!("snapshot save {} --etcd --endpoints {}", snapshot.display(), ours_first.address);
    ours(&save).await.expect("it can be saved");
    let status = ours(&format!("snapshot status {}", snapshot.display())).await.expect("it is whole");
    check_status(&snapshot, &status);
    let restored = Running::etcd_with(Some(&snapshot)).await.expect("etcd starts with it");
    let Some(etcd) = restored else { return skip("etcd") };
    let mut pair = Pair::of(ours_first, etcd).await.expect("both answer");
    let compared = pair.go_on(&mut source, 1000).await.unwrap_or_else(|difference| panic!("{difference:#}"));
    assert!(compared.events > 200 && compared.refused > 50, "too little was compared: {compared:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_log_in_as_before_and_may_do_what_they_might() {
    let Some(etcd) = Running::etcd().await.expect("etcd starts") else { return skip("etcd") };
    let channel = etcd.connect().await.expect("it answers");
    let mut root = Asker::new(channel.clone());
    let mut source = Source::forwards(5);
    let acts = opening().into_iter().chain((0..400).map(|_| source.act()));
    for act in acts.collect::<Vec<_>>() {
        match act {
            Act::Login { name: "root", password, .. } => {
                if let Ok(asker) = Asker::login(channel.clone(), "root", password).await {
                    root = asker;
                }
            }
            Act::Login { .. } => {}
            // Whoever it was: root may do it.
            Act::Call { call, .. } => drop(root.ask(call).await),
        }
    }
    let scratch = directory().expect("a directory can be made");
    let snapshot = scratch.path().join("snapshot.db");
    let save = format!("snapshot save {} --endpoints {}", snapshot.display(), etcd.address);
    let mut refused = Vec::new();
    for login in ["", " --user root:one", " --user root:two"] {
        refused.extend(ours(&format!("{save}{login}")).await.err());
    }
    assert!(snapshot.exists(), "{refused:?}");
    let restored = moved(&snapshot, "--bump-revision 0").await;
    let mut guarded = Guarded::of(restored, etcd).await.expect("both answer");
    let compared = guarded.compare(6, 1500).await.unwrap_or_else(|difference| panic!("{difference:#}"));
    assert!(compared.logins > 10 && compared.denied > 50, "too little was compared: {compared:?}");
}
