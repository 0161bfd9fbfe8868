//! Tests of members that join, leave, move or lose their data.

use std::sync::Arc;
use std::time::Duration;

use kontiki_raft::{Error, Member, MemberId, Status};
use tokio_util::sync::CancellationToken;

use crate::support::{self, Cluster, Running, command, wait_for};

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
async fn concurrent_changes_neither_share_a_peer_url_nor_undo_each_other() {
    let cluster = Cluster::new(3).await;
    let leader = cluster.handle(cluster.leader().await);
    let follower = cluster.handle(leader.status().id.0 % 3 + 1);
    let at = |port: u16| Member { peer_url: format!("https://127.0.0.1:{port}"), ..Member::default() };
    let is_taken = |result| matches!(result, Err(Error::Membership(text)) if text == Error::PEER_URL_EXISTS);
    let (one, other) =
        tokio::join!(leader.add_learner(MemberId(4), at(1)), follower.add_learner(MemberId(5), at(1)));
    let id = MemberId(if one.is_ok() { 4 } else { 5 });
    assert!(one.is_ok() != other.is_ok() && is_taken(one.and(other)));
    assert!(is_taken(follower.set_peer_url(MemberId(1), at(1).peer_url).await));
    leader.add_replacement(MemberId(6), at(1), id).await.unwrap();

    tokio::try_join!(
        follower.set_peer_url(id, at(2).peer_url),
        follower.set_attributes(id, "d".into(), Vec::new())
    )
    .unwrap();
    assert_eq!(leader.status().members[&id].0, Member { name: "d".into(), ..at(2) });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removal_relies_only_on_voters_that_have_been_responsive_for_a_while() {
    let mut cluster = Cluster::new(3).await;
    let id = cluster.leader().await;
    let (leader, flapping, healthy) = (cluster.handle(id), id % 3 + 1, MemberId((id + 1) % 3 + 1));
    cluster.kill(flapping).await;
    wait_for("the leader to miss it", || !leader.status().responsive.contains(&MemberId(flapping))).await;
    let term = leader.status().term;
    let refused = leader.remove(MemberId(id)).await;
    assert!(matches!(refused, Err(Error::Unhealthy)), "{refused:?}");
    assert_eq!(leader.status().term, term, "a refused removal causes no election");

    let restarted = tokio::time::Instant::now();
    // The wait does not count against the caller's propose timeout.
    cluster.propose_timeout_ms = 1_000;
    cluster.start(flapping).await;
    wait_for("its return", || leader.status().responsive.contains(&MemberId(flapping))).await;
    cluster.handle(flapping).remove(healthy).await.unwrap();
    assert!(restarted.elapsed() > Duration::from_secs(4));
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
