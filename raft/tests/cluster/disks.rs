//! Tests of slow, stalled and full disks.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kontiki_raft::disk::SimDisk;
use kontiki_raft::{Environment, Error, MemberId, Node, Options, Work};
use tokio_util::sync::CancellationToken;

use crate::support::{self, Cluster, command, wait_for};

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_with_a_stalled_disk_steps_down_and_rejoins_as_follower() {
    hang_the_leaders_disk().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stall_of_all_disks_causes_no_election() {
    let cluster = Cluster::on_simulated_disks(3).await;
    let leader = cluster.handle(cluster.leader().await);
    leader.propose(command(0)).await.unwrap();
    let term = leader.status().term;
    (1..=3).for_each(|id| cluster.disk(id).hang(true));
    let (outcome, ()) = tokio::join!(leader.propose(command(1)), async {
        tokio::time::sleep(Duration::from_millis(1500)).await;
        (1..=3).for_each(|id| cluster.disk(id).hang(false));
    });
    outcome.unwrap();
    leader.propose(command(2)).await.unwrap();
    assert_eq!(leader.status().term, term);
}

#[tokio::test(flavor = "multi_thread")]
async fn members_with_slow_disks_elect_a_leader() {
    let mut cluster = Cluster::working_on(3, Work::Inline).await;
    let first = cluster.leader().await;
    cluster.handle(first).propose(command(0)).await.unwrap();
    for id in (1..=3).filter(|id| *id != first) {
        cluster.disk(id).set_latency(Duration::from_millis(700));
    }
    cluster.kill(first).await;
    cluster.handle(cluster.leader().await).propose(command(1)).await.unwrap();
}

/// Hangs the leader's disk. Returns the time until the leader stepped down and the time until a new leader
/// was known.
pub async fn hang_the_leaders_disk() -> (Duration, Duration) {
    let cluster = Cluster::on_simulated_disks(3).await;
    let hung = cluster.leader().await;
    cluster.handle(hung).propose(command(0)).await.unwrap();
    cluster.disk(hung).hang(true);
    let since = Instant::now();
    // This proposal's outcome does not matter. It only gives the disk a pending write.
    let lost = cluster.handle(hung);
    let lost = tokio::spawn(async move { lost.propose(command(1)).await });
    let own = cluster.handle(hung);
    wait_for("it to lead no longer", || !own.leadership().borrow().is_self).await;
    let stepped_down = since.elapsed();
    let other = cluster.handle(hung % 3 + 1);
    wait_for("another leader", || {
        let now = *other.leadership().borrow();
        now.leader.is_some_and(|leader| leader != MemberId(hung))
    })
    .await;
    let replaced = since.elapsed();
    other.propose(command(2)).await.unwrap();
    cluster.disk(hung).hang(false);
    drop(lost.await.unwrap());
    let last = other.propose(command(3)).await.unwrap();
    wait_for("the member to catch up", || cluster.handle(hung).status().applied >= last.index).await;
    other.read_index().await.unwrap();
    assert_eq!(cluster.commands(hung).last(), Some(&command(3)));
    (stepped_down, replaced)
}

#[tokio::test]
async fn a_member_without_threads_does_not_start_on_its_runtime_while_its_disk_hangs() {
    let directory = tempfile::tempdir().unwrap();
    let options = Options { id: MemberId(1), data_dir: directory.path().into(), ..Options::default() };
    let disk = SimDisk::default();
    disk.hang(true);
    let environment =
        Environment { disk: Arc::new(disk.clone()), work: Work::Inline, ..Environment::default() };
    let mut started = std::pin::pin!(Node::start_on(options, support::journal(), None, environment));
    assert!(futures::poll!(&mut started).is_pending(), "startup does not block the thread");
    disk.hang(false);
    let shutdown = CancellationToken::new();
    shutdown.cancel();
    started.await.unwrap().run(shutdown).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn full_disks_refuse_writes_keep_reading_and_recover_by_themselves() {
    let cluster = Cluster::on_simulated_disks(3).await;
    let leader = cluster.leader().await;
    cluster.handle(leader).propose(command(0)).await.unwrap();
    for id in 1..=3 {
        cluster.disk(id).set_capacity(Some(cluster.disk(id).used()));
    }
    let large = || Bytes::from(vec![7; 100 << 10]);
    let mut refused = None;
    for _ in 0..20 {
        if let Err(error) = cluster.handle(leader % 3 + 1).propose(large()).await {
            refused = Some(error);
            break;
        }
    }
    assert!(matches!(refused, Some(Error::NoSpace)), "{refused:?}");
    cluster.handle(leader % 3 + 1).read_index().await.unwrap();
    for id in 1..=3 {
        cluster.disk(id).set_capacity(None);
    }
    let recovered = tokio::time::timeout(Duration::from_secs(10), async {
        while let Err(error) = cluster.handle(1).propose(command(1)).await {
            assert!(matches!(error, Error::NoSpace), "{error}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
    recovered.await.unwrap();
}
