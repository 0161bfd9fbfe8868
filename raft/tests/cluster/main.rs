//! Integration tests of a Raft group. Each member has its own directory and a real server on loopback.

#![expect(clippy::unwrap_used, reason = "these are tests")]

mod disks;
mod membership;
mod support;

use std::collections::BTreeMap;
use std::iter::repeat_n;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::FutureExt;
use kontiki_raft::{Error, LogIndex, MemberId, Node, Options, PeerTls, Urgency};
use support::Fault::{Fails, Panics};
use support::{Cluster, command, wait_for};
use tokio::io::AsyncReadExt;
use tokio::sync::watch;

#[tokio::test(flavor = "multi_thread")]
async fn a_single_member_commits_and_persists() {
    let mut cluster = Cluster::new(1).await;
    for number in 0..20 {
        let proposed = cluster.handle(1).propose(command(number)).await.unwrap();
        assert_eq!(proposed.response, Bytes::from(format!("{}", number + 1)));
    }
    assert!(matches!(cluster.handle(1).initialize(cluster.members(1)).await, Err(Error::AlreadyInitialized)));
    cluster.stop(1).await;
    cluster.start(1).await;
    cluster.leader().await;
    assert_eq!(cluster.read(1).await.len(), 20);
}

#[tokio::test(flavor = "multi_thread")]
async fn any_member_takes_proposals_and_any_member_reads_them() {
    let cluster = Cluster::new(3).await;
    for number in 0..30 {
        let proposer = number % 3 + 1;
        let proposed = cluster.handle(proposer).propose(command(number)).await.unwrap();
        assert_eq!(proposed.response, Bytes::from(format!("{}", number + 1)));
        let reader = (number + 1) % 3 + 1;
        let index = cluster.handle(reader).read_index().await.unwrap();
        assert!(index >= proposed.index);
        assert!(
            cluster.commands(reader).contains(&command(number)),
            "a read misses an acknowledged write (S4)"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deferrable_command_waits_on_the_leader_and_its_batch_ends_with_the_trailer() {
    let cluster = Cluster::on_simulated_disks(3).await;
    let leader = cluster.leader().await;
    cluster.handle(leader).set_batch_trailer(|| Some(command(0)));
    let mut longest = Duration::ZERO;
    for number in 1..=3 {
        let begin = Instant::now();
        cluster.handle(leader % 3 + 1).propose_with(command(number), Urgency::Deferrable).await.unwrap();
        longest = longest.max(begin.elapsed());
    }
    assert!(longest >= Duration::from_millis(50), "{longest:?}");
    assert_eq!(cluster.read(leader).await[..5], [1, 0, 2, 0, 3].map(command));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_through_a_follower_is_visible_on_it() {
    let cluster = Cluster::on_simulated_disks(3).await;
    let follower = cluster.leader().await % 3 + 1;
    for number in 0..200 {
        cluster.handle(follower).propose(command(number)).await.unwrap();
        assert_eq!(cluster.commands(follower).last(), Some(&command(number)));
    }
    let (handle, paused) = (cluster.handle(follower), cluster.machine(follower).pause());
    let mut proposal = Box::pin(handle.propose(command(200)));
    let early = tokio::time::timeout(Duration::from_millis(600), &mut proposal).await;
    assert!(early.is_err(), "the follower responded before it applied the command: {early:?}");
    drop(paused);
    proposal.await.unwrap();
    assert_eq!(cluster.commands(follower).last(), Some(&command(200)));
}

#[tokio::test(flavor = "multi_thread")]
async fn proposals_are_refused_while_applying_is_far_behind() {
    let cluster = Cluster::on_simulated_disks(1).await;
    let handle = cluster.handle(cluster.leader().await);
    let first = handle.propose(command(0)).await.unwrap().index.0;
    let paused = cluster.machine(1).pause();
    let mut clients = tokio::task::JoinSet::new();
    for _ in 0..5001 {
        let handle = handle.clone();
        clients.spawn(async move { handle.propose(command(1)).await });
    }
    wait_for("the backlog", || handle.status().committed.0 > first + 5000).await;
    let refused = handle.propose(command(2)).await;
    assert!(matches!(refused, Err(Error::Overloaded { .. })), "{refused:?}");
    drop(paused);
    wait_for("the backlog to be applied", || cluster.commands(1).len() == 5002).await;
    handle.propose(command(3)).await.unwrap();
    assert!(!cluster.commands(1).contains(&command(2)));
}

#[tokio::test(flavor = "multi_thread")]
async fn many_clients_share_syncs() {
    let cluster = Cluster::new(3).await;
    let mut clients = tokio::task::JoinSet::new();
    for client in 0..100_u64 {
        let handle = cluster.handle(client % 3 + 1);
        clients.spawn(async move {
            for number in 0..10 {
                handle.propose(command(client * 10 + number)).await.unwrap();
            }
        });
    }
    clients.join_all().await;
    let expected = cluster.read(1).await;
    assert_eq!(expected.len(), 1000);
    assert_eq!(cluster.read(2).await, expected, "members disagree (S5)");
    assert_eq!(cluster.read(3).await, expected, "members disagree (S5)");
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_are_confirmed_over_links_slower_than_the_heartbeats() {
    use_slow_links().await;
}

/// Returns the latency of the slowest read, and of a write after an idle period.
async fn use_slow_links() -> (Duration, Duration) {
    let cluster = Cluster::far_apart(3, Duration::from_millis(80)).await;
    let leader = cluster.leader().await;
    let mut read = Duration::ZERO;
    for reader in 1..=3 {
        let proposed = cluster.handle(leader).propose(command(reader)).await.unwrap();
        let started = Instant::now();
        let index = cluster.handle(reader).read_index().await.unwrap();
        assert!(index >= proposed.index);
        read = read.max(started.elapsed());
    }
    let term = cluster.handle(leader).leadership().borrow().term;
    // Stay idle for longer than the election timeout, so that only heartbeats maintain the leadership.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let started = Instant::now();
    assert_eq!(cluster.handle(leader).propose(command(4)).await.unwrap().term, term, "there was no election");
    let write = started.elapsed();
    assert_eq!(cluster.leader().await, leader);
    (read, write)
}

#[tokio::test(flavor = "multi_thread")]
async fn entries_written_during_a_snapshot_transfer_are_replicated() {
    let mut cluster = Cluster::far_apart(1, Duration::from_millis(40)).await;
    let leader = cluster.handle(1);
    cluster.write(1, repeat_n(vec![7; 256 << 10].into(), 100)).await;
    wait_for("the log to be purged", || leader.status().purged_index > LogIndex(50)).await;
    let member = cluster.prepare(2).await;
    leader.add_learner(MemberId(2), member).await.unwrap();
    let machine = cluster.machine(2);
    // Write more than the log normally retains.
    cluster.write(1, repeat_n(vec![8; 64 << 10].into(), 100)).await;
    assert_eq!(machine.restored(), 0, "it is still on its way");
    let last = leader.propose(command(0)).await.unwrap().index;
    wait_for("the new member to catch up", || cluster.handle(2).status().applied >= last).await;
    assert_eq!(machine.restored(), 1, "one image was enough");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_leader_is_replaced_and_nothing_acknowledged_is_lost() {
    let mut cluster = Cluster::new(3).await;
    cluster.write(1, (0..50).map(command)).await;
    let lost = cluster.leader().await;
    cluster.kill(lost).await;
    let survivor = if lost == 1 { 2 } else { 1 };
    let again = cluster.handle(survivor).propose(command(50)).await.unwrap();
    assert_eq!(again.response, Bytes::from("51"));
    assert_eq!(cluster.read(survivor).await, (0..=50).map(command).collect::<Vec<_>>());
    assert_ne!(cluster.leader().await, lost);

    cluster.start(lost).await;
    assert_eq!(cluster.read(lost).await, cluster.commands(survivor));
}

#[tokio::test(flavor = "multi_thread")]
async fn everything_acknowledged_survives_the_loss_of_all_members_at_once() {
    let mut cluster = Cluster::new(3).await;
    for number in 0..50 {
        cluster.handle(number % 3 + 1).propose(command(number)).await.unwrap();
    }
    for id in 1..=3 {
        cluster.kill(id).await;
    }
    for id in 1..=3 {
        cluster.start(id).await;
    }
    for id in 1..=3 {
        assert_eq!(cluster.read(id).await, (0..50).map(command).collect::<Vec<_>>(), "member {id} (S2)");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_fell_far_behind_gets_an_image() {
    let mut cluster = Cluster::new(3).await;
    let leader = cluster.leader().await;
    let behind = leader % 3 + 1;
    cluster.handle(leader).propose(command(0)).await.unwrap();
    cluster.kill(behind).await;
    cluster.write(leader, (1..200).map(command)).await;
    // Report low disk space. Otherwise the leader would retain log entries for the lagging member, which
    // responded recently.
    cluster.handle(leader).set_low_disk_space(true);
    cluster.handle(leader).snapshot().await.unwrap();
    wait_for("the log to be purged", || cluster.handle(leader).status().purged_index > LogIndex(150)).await;
    wait_for("the leader to notice", || {
        !cluster.handle(leader).status().responsive.contains(&MemberId(behind))
    })
    .await;
    assert_eq!(cluster.machine(leader).imaged(), 0, "nobody is there to take one");
    cluster.start(behind).await;
    assert_eq!(cluster.read(behind).await, (0..200).map(command).collect::<Vec<_>>());
    // Allow more than one snapshot, because the leader creates another if the connection breaks during the
    // first transfer.
    assert!(cluster.machine(leader).imaged() >= 1);
    assert_eq!(cluster.machine(behind).restored(), 1);

    // The restored snapshot must survive a crash.
    cluster.handle(leader).propose(command(200)).await.unwrap();
    cluster.handle(behind).read_index().await.unwrap();
    cluster.kill(behind).await;
    cluster.start(behind).await;
    assert_eq!(cluster.read(behind).await.len(), 201);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_state_is_made_durable_after_few_large_commands() {
    let cluster = Cluster::new(3).await;
    let leader = cluster.leader().await;
    cluster.write(leader, repeat_n(vec![7; 16 << 10].into(), 60)).await;
    for id in 1..=3 {
        wait_for("the log to be purged", || {
            let status = cluster.handle(id).status();
            status.snapshot_index > LogIndex(0) && status.purged_index > LogIndex(0)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_retains_fewer_large_commands() {
    let cluster = Cluster::on_simulated_disks(3).await;
    let leader = cluster.leader().await;
    // The size limit retains two log segments, which hold three commands each. Without it, ten commands would
    // be retained.
    cluster.write(leader, repeat_n(vec![7; 4 << 20].into(), 16)).await;
    for id in 1..=3 {
        wait_for("the log to be purged by its size", || {
            let status = cluster.handle(id).status();
            status.purged_index > LogIndex(0) && status.snapshot_index.0 - status.purged_index.0 < 10
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_low_on_space_retains_a_short_log() {
    let cluster = Cluster::new(1).await;
    cluster.write(1, repeat_n(vec![7; 4 << 20].into(), 5)).await;
    // Nothing is purged yet: the log spans two segments, but has fewer entries than `log_keep_entries`.
    assert_eq!(cluster.handle(1).status().purged_index, LogIndex(0));
    cluster.handle(1).set_low_disk_space(true);
    wait_for("the log to be purged", || cluster.handle(1).status().purged_index > LogIndex(1)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_sole_member_reads_locally() {
    let delay = Duration::from_millis(40);
    let mut cluster = Cluster::far_apart(1, delay).await;
    let handle = cluster.handle(1);
    let proposed = handle.propose(command(0)).await.unwrap();
    wait_for("its metrics", || handle.status().applied >= proposed.index).await;
    let read = handle.read_index().now_or_never().expect("nobody has to be asked");
    assert!(read.unwrap() >= proposed.index);

    for id in 2..=3 {
        cluster.add_voter(1, id).await;
    }
    let begin = std::time::Instant::now();
    assert!(handle.read_index().await.unwrap() >= proposed.index);
    assert!(begin.elapsed() >= delay, "the others have to be asked");
    cluster.kill(2).await;
    cluster.kill(3).await;
    let read = handle.read_index().await;
    assert!(read.is_err(), "{read:?}");
    // Check that the heartbeat task woke up. It sleeps while the group has a single member, and no other task
    // detects quorum loss.
    wait_for("the loss of the quorum", || handle.leadership().borrow().leader.is_none()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_stops_hands_over_first() {
    let mut cluster = Cluster::new(3).await;
    let leader = cluster.leader().await;
    cluster.handle(leader).propose(command(0)).await.unwrap();
    let other = cluster.handle(leader % 3 + 1);
    let mut leadership = other.leadership();
    let term = leadership.borrow().term;
    cluster.stop(leader).await;
    // The old leader waited for the transfer, so the new term is known before the one-second election
    // timeout.
    let heir = leadership.wait_for(|now| now.term > term);
    tokio::time::timeout(Duration::from_millis(900), heir).await.unwrap().unwrap();
    cluster.leader().await;
    other.propose(command(1)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_follower_waits_for_forwarded_requests() {
    let mut cluster = Cluster::far_apart(3, Duration::from_millis(40)).await;
    let leader = cluster.leader().await;
    let follower = leader % 3 + 1;
    let (handle, leading) = (cluster.handle(follower), cluster.handle(leader));
    let LogIndex(before) = handle.propose(command(99)).await.unwrap().index;
    let mut proposals = tokio::task::JoinSet::new();
    for number in 0..50 {
        let handle = handle.clone();
        proposals.spawn(async move { handle.propose(command(number)).await });
    }
    // Wait until the leader has the proposals, while its responses are still in transit.
    wait_for("fifty entries", || leading.status().last_index.0 >= before + 50).await;
    cluster.stop(follower).await;
    while let Some(proposed) = proposals.join_next().await {
        proposed.unwrap().expect("what was sent is answered");
    }
    assert!(matches!(handle.propose(command(50)).await, Err(Error::Stopped)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_accepts_no_connections_is_replaced() {
    let cluster = Cluster::far_apart(3, Duration::ZERO).await;
    // The second leader fails during its grace period.
    for _ in 0..2 {
        let old = cluster.leader().await;
        cluster.silence(old, true);
        let others = [old % 3 + 1, (old + 1) % 3 + 1];
        cluster.leader_among(&others).await;
        for id in others {
            cluster.handle(id).propose(command(id)).await.unwrap();
        }
        cluster.silence(old, false);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_quorum_of_followers_replaces_an_unreachable_leader() {
    let cluster = Cluster::on_simulated_disks(3).await;
    let old = cluster.leader().await;
    let others = [old % 3 + 1, (old + 1) % 3 + 1];
    let first = cluster.handle(others[0]);
    first.set_leader_unreachable(true);
    // The second follower abstains while it is short of space.
    cluster.handle(others[1]).set_low_disk_space(true);
    cluster.handle(others[1]).set_leader_unreachable(true);
    // Allow enough time for a suspicion and an election, neither of which may interrupt replication.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let proposed = first.propose(command(0)).await.unwrap();
    assert!(first.read_index().await.unwrap() >= proposed.index);
    assert_eq!(cluster.leader().await, old);
    cluster.handle(others[1]).set_low_disk_space(false);
    cluster.leader_among(&others).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_quorum_nothing_is_acknowledged_and_nothing_is_read() {
    let mut cluster = Cluster::new(3).await;
    let leader = cluster.leader().await;
    cluster.handle(leader).propose(command(0)).await.unwrap();
    for id in (1..=3).filter(|id| *id != leader) {
        cluster.kill(id).await;
    }
    let handle = cluster.handle(leader);
    let (proposed, read) = tokio::join!(handle.propose(command(1)), handle.read_index());
    assert!(matches!(proposed, Err(Error::Unknown { .. } | Error::NoLeader)), "{proposed:?}");
    assert!(read.is_err(), "{read:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_reports_no_leader_while_its_leader_has_no_quorum() {
    let mut cluster = Cluster::new(4).await;
    let leader = cluster.leader().await;
    let [follower, second, third] = [0, 1, 2].map(|offset| (leader + offset) % 4 + 1);
    cluster.kill(second).await;
    cluster.kill(third).await;
    let handle = cluster.handle(follower);
    wait_for("the follower to lose its leader", || handle.status().leader.is_none()).await;
    cluster.start(second).await;
    wait_for("the follower to find a leader", || handle.status().leader.is_some()).await;
    cluster.write(follower, [command(0)].into_iter()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_is_too_large_is_refused() {
    let cluster = Cluster::new(1).await;
    let large = Bytes::from(vec![0; (8 << 20) + 1]);
    assert!(matches!(cluster.handle(1).propose(large).await, Err(Error::TooLarge { .. })));
    cluster.handle(1).propose(Bytes::from(vec![0; 4 << 20])).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failing_state_machine_stops_the_member() {
    // The test state machine alternates between applying batches on the calling thread and on a blocking
    // thread. Varying `before` injects the fault into each of the two paths.
    for (fault, before) in [(Fails, 0), (Fails, 1), (Panics, 0), (Panics, 1)] {
        let mut cluster = Cluster::new(1).await;
        cluster.write(1, (0..before).map(command)).await;
        cluster.machine(1).fault(fault);
        assert!(cluster.handle(1).propose(command(9)).await.is_err());
        let ended = cluster.wait_end(1).await;
        assert!(matches!(ended, Err(Error::Storage { .. })), "{fault:?} after {before}: {ended:?}");
        assert!(matches!(cluster.handle(1).propose(command(10)).await, Err(Error::Stopped)));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_members_with_the_same_ca_can_communicate() {
    let (ours, theirs) = (support::our_keys(), support::foreign_keys());
    let keys = BTreeMap::from([(1, ours.clone()), (2, ours.clone()), (3, theirs)]);
    let cluster = Cluster::with_tls_quorum(3, keys, &[1, 2]).await;
    for number in 0..10 {
        cluster.handle(number % 2 + 1).propose(command(number)).await.unwrap();
    }
    assert_eq!(cluster.read(2).await.len(), 10);
    assert!(cluster.commands(3).is_empty());
    assert!(!cluster.handle(3).is_initialized());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stalled_tls_handshake_is_abandoned() {
    let keys = (1..=3).map(|id| (id, support::our_keys())).collect();
    let mut cluster = Cluster::with_tls_quorum(3, keys, &[1, 2, 3]).await;
    let follower = cluster.leader().await % 3 + 1;
    cluster.kill(follower).await;
    let (mut silent, _) = cluster.listen_as(follower).await.accept().await.unwrap();
    let mut hello = Vec::new();
    let closed = tokio::time::timeout(Duration::from_secs(30), silent.read_to_end(&mut hello));
    closed.await.expect("the leader closes the connection").unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn unusable_keys_are_refused_at_start() {
    let directory = tempfile::tempdir().unwrap();
    let options = Options { id: MemberId(1), data_dir: directory.path().into(), ..Options::default() };
    let tls = PeerTls { cert_pem: b"no certificate".to_vec(), ..support::our_keys() };
    let started = Node::start(options, support::journal(), Some(watch::channel(tls).1)).await;
    assert!(matches!(started.err(), Some(Error::Tls { .. })));
}

mod nightly {
    mod timing {
        use std::time::Duration;

        use crate::{Cluster, command, disks::hang_the_leaders_disk, use_slow_links};

        #[tokio::test(flavor = "multi_thread")]
        async fn a_longer_election_timeout_allows_a_longer_round_trip() {
            let cluster = Cluster::far_apart(2, Duration::from_millis(425)).await;
            cluster.handle(cluster.leader().await).propose(command(1)).await.unwrap();
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn how_long_a_slow_link_or_a_hung_disk_takes() {
            let (read, write) = use_slow_links().await;
            println!("slow links: a read takes {read:?}, a write {write:?}");
            assert!(read.as_millis() < 2000 && write.as_millis() < 1000);
            // Allow one election timeout to detect the stall, one for the transfer, and an election if that fails.
            let (stepped_down, replaced) = hang_the_leaders_disk().await;
            println!(
                "hung disk: the leader steps down after {stepped_down:?}, is replaced after {replaced:?}"
            );
            assert!(stepped_down.as_millis() < 2500 && replaced.as_millis() < 3500);
        }
    }
}
