//! Integration tests of a Raft group. Each member has its own directory and a real server on loopback.

#![expect(clippy::unwrap_used, reason = "these are tests")]

mod support;

use std::collections::BTreeMap;
use std::iter::repeat_n;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::FutureExt;
use kontiki_raft::disk::SimDisk;
use kontiki_raft::{Environment, Error, LogIndex, MemberId, Node, Options, PeerTls, Status, Work};
use support::Fault::{Fails, Panics};
use support::{Cluster, Running, command, wait_for};
use tokio::io::AsyncReadExt;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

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
async fn a_write_through_a_follower_is_visible_on_it() {
    let cluster = Cluster::on_simulated_disks(3).await;
    let follower = cluster.leader().await % 3 + 1;
    let mut late = 0;
    for number in 0..200 {
        cluster.handle(follower).propose(command(number)).await.unwrap();
        late += usize::from(cluster.commands(follower).last() != Some(&command(number)));
    }
    // Tolerate a few commands that are not yet applied on the follower when `propose` returns. The wait for
    // the local apply has a timeout, which a busy machine can hit.
    assert!(late < 10, "{late} of 200 were not there yet");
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
async fn members_come_and_go() {
    let mut cluster = Cluster::new(1).await;
    cluster.write(1, (0..10).map(command)).await;
    for id in 2..=3 {
        cluster.add_voter(1, id).await;
        cluster.handle(1).promote(MemberId(id)).await.unwrap();
    }
    assert_eq!(cluster.read(3).await.len(), 10);
    let status = cluster.handle(1).status();
    assert!(status.members.values().all(|(_, voter)| *voter), "{status:?}");

    cluster.handle(1).transfer_leadership(MemberId(2)).await.unwrap();
    assert_eq!(cluster.leader().await, 2);
    cluster.handle(2).remove(MemberId(1)).await.unwrap();
    cluster.kill(1).await;
    cluster.handle(3).propose(command(10)).await.unwrap();
    assert_eq!(cluster.handle(2).status().members.len(), 2);
    let unknown = cluster.handle(2).promote(MemberId(9)).await;
    assert!(matches!(unknown, Err(Error::Membership(_))), "{unknown:?}");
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
async fn a_member_can_move() {
    let mut cluster = Cluster::new(3).await;
    let leader = cluster.leader().await;
    let moving = leader % 3 + 1;
    cluster.kill(moving).await;
    let member = cluster.relocate(moving).await;
    cluster.handle(leader).update(MemberId(moving), member).await.unwrap();
    let proposed = cluster.handle(leader).propose(command(0)).await.unwrap();
    wait_for("the member that moved", || cluster.handle(moving).status().applied >= proposed.index).await;
    assert_eq!(cluster.commands(moving), [command(0)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_accepts_no_connections_is_replaced() {
    let cluster = Cluster::on_simulated_disks(3).await;
    // The followers connect to a socket that never responds, while the leader's own connections still work.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    // The second leader fails during its grace period.
    for _ in 0..2 {
        let old = cluster.leader().await;
        let member = cluster.members(3).remove(&MemberId(old)).unwrap();
        let mut unreachable = member.clone();
        unreachable.peer_url = format!("http://{}", silent.local_addr().unwrap());
        cluster.handle(old).update(MemberId(old), unreachable).await.unwrap();
        let others = [old % 3 + 1, (old + 1) % 3 + 1];
        let new = cluster.leader_among(&others).await;
        for id in others {
            cluster.handle(id).propose(command(id)).await.unwrap();
        }
        cluster.handle(new).update(MemberId(old), member).await.unwrap();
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
async fn hang_the_leaders_disk() -> (Duration, Duration) {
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

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_lost_its_disk_cannot_rejoin_under_its_old_id() {
    let mut cluster = Cluster::new(3).await;
    let leader = cluster.leader().await;
    cluster.handle(leader).propose(command(0)).await.unwrap();
    let wiped = leader % 3 + 1;
    cluster.kill(wiped).await;
    cluster.wipe(wiped);
    cluster.start(wiped).await;
    // Without the check for lost data, the wiped member would start from scratch under its old ID and could
    // vote twice in a term.
    let members = cluster.members(3);
    drop(cluster.handle(wiped).initialize(members).await);
    let ended = cluster.wait_end(wiped).await.unwrap_err().to_string();
    assert!(ended.contains("add it as a new member"), "{ended}");
    cluster.kill(wiped).await;

    let proposed = cluster.handle(leader).propose(command(1)).await.unwrap();
    cluster.handle(leader).remove(MemberId(wiped)).await.unwrap();
    let member = cluster.prepare(4).await;
    let again = cluster.handle(leader).add_learner(MemberId(wiped), member.clone()).await;
    assert!(matches!(&again, Err(Error::Membership(text)) if text.contains("cannot be reused")), "{again:?}");
    cluster.handle(leader).add_learner(MemberId(4), member).await.unwrap();
    cluster.handle(leader).promote(MemberId(4)).await.unwrap();
    cluster.handle(4).read_index().await.unwrap();
    assert!(cluster.handle(4).status().applied >= proposed.index);
    assert_eq!(cluster.commands(4), [command(0), command(1)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_founder_that_was_reverted_to_before_others_joined_stops() {
    let mut cluster = Cluster::new(1).await;
    let (data, image) = (cluster.data_dir(1), cluster.data_dir(1).with_extension("image"));
    cluster.handle(1).propose(command(0)).await.unwrap();
    cluster.kill(1).await;
    assert!(std::process::Command::new("cp").arg("-a").args([&data, &image]).status().unwrap().success());
    cluster.start(1).await;
    cluster.handle(1).propose(command(1)).await.unwrap();
    for id in 2..=3 {
        cluster.add_voter(1, id).await;
    }
    cluster.kill(1).await;
    let leader = cluster.leader().await;
    cluster.wipe(1);
    std::fs::rename(image, data).unwrap();
    cluster.start(1).await;
    let ended = cluster.wait_end(1).await.unwrap_err().to_string();
    assert!(ended.contains("reverted"), "{ended}");
    cluster.handle(leader).propose(command(2)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_candidate_that_never_took_part_does_not_stop_a_sole_voter() {
    let mut cluster = Cluster::new(1).await;
    cluster.prepare(2).await;
    cluster.handle(2).initialize(cluster.members(2)).await.unwrap();
    let met = cluster.data_dir(1).join("log/incarnations");
    wait_for("its ballot", || std::fs::read_to_string(&met).is_ok_and(|met| met.starts_with("2 "))).await;
    cluster.handle(1).propose(command(0)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn groups_grow_and_shrink_under_load() {
    let mut cluster = Cluster::new(1).await;
    let numbers = Arc::new(parking_lot::Mutex::new(Vec::new()));
    let ended = CancellationToken::new();
    // Propose each number once, sequentially, through a current member.
    let through = Arc::new(parking_lot::Mutex::new(cluster.handle(1)));
    let load = tokio::spawn({
        let (numbers, ended, through) = (Arc::clone(&numbers), ended.clone(), Arc::clone(&through));
        async move {
            for number in 0.. {
                if ended.is_cancelled() {
                    break;
                }
                let handle = through.lock().clone();
                match handle.propose(command(number)).await {
                    Ok(_) => numbers.lock().push(number),
                    // The leader was removed mid-request, so the command may or may not be applied.
                    Err(Error::Unknown { .. }) => {}
                    Err(error) => panic!("proposal {number}: {error}"),
                }
            }
        }
    });
    for id in 2..=5 {
        cluster.add_voter(id - 1, id).await;
    }
    let voters = |status: Status| status.members.values().filter(|(_, voter)| *voter).count();
    wait_for("five voters", || voters(cluster.handle(5).status()) == 5).await;
    // Always remove the current leader.
    let mut left: Vec<u64> = (1..=5).collect();
    while left.len() > 1 {
        let leader = cluster.leader_among(&left).await;
        let stays = *left.iter().find(|id| **id != leader).unwrap();
        *through.lock() = cluster.handle(stays);
        let before = numbers.lock().len();
        cluster.handle(stays).remove(MemberId(leader)).await.unwrap();
        left.retain(|id| *id != leader);
        wait_for("writes after a removal", || numbers.lock().len() > before + 5).await;
        wait_for("the removal to be known", || {
            let members = cluster.handle(stays).status().members;
            members.keys().map(|id| id.0).eq(left.iter().copied())
        })
        .await;
    }
    ended.cancel();
    load.await.unwrap();
    let last = left[0];
    cluster.handle(last).read_index().await.unwrap();
    let mut found = cluster.commands(last).into_iter();
    for number in numbers.lock().iter() {
        assert!(
            found.any(|command| command == support::command(*number)),
            "{number} is lost or out of order (S2)"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_of_another_cluster_is_refused() {
    let cluster = Cluster::new(1).await;
    let foreign = Running::foreign(99).await;
    let mut member = cluster.members(1)[&MemberId(1)].clone();
    member.peer_url = foreign.url();
    cluster.handle(1).add_learner(MemberId(7), member).await.unwrap();
    // The member from the other cluster never receives the log, so its promotion fails without affecting the
    // group.
    let promoted =
        tokio::time::timeout(Duration::from_millis(500), cluster.handle(1).promote(MemberId(7))).await;
    assert!(!matches!(promoted, Ok(Ok(()))));
    cluster.handle(1).propose(command(0)).await.unwrap();
    assert!(!foreign.handle().is_initialized());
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
        use crate::{hang_the_leaders_disk, use_slow_links};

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
