//! Membership changes under load.

use std::collections::BTreeSet;
use std::time::Instant;

use anyhow::{Context, ensure};
use proto::etcd::etcdserverpb as pb;

use crate::store_faults::cluster::Cluster;
use crate::store_faults::fault::RunState;
use crate::store_faults::limits::{MEMBERSHIP, POLL};

/// Simulates the loss of a member's machine: removes the member and adds a replacement with a new ID.
pub async fn replace(scene: &mut RunState, at: usize) -> anyhow::Result<()> {
    let old = scene.cluster.id(at).await?;
    scene.cluster.kill(at)?;
    replace_lost(scene, at, old).await
}

/// Like [`replace`], for a member that has already stopped.
pub async fn replace_lost(scene: &mut RunState, at: usize, old: u64) -> anyhow::Result<()> {
    scene.wait_for_writes("while a member is gone").await?;
    scene.cluster.wipe(at)?;
    leave(&mut scene.cluster, at, old).await?;
    let new = enter(&mut scene.cluster, at).await?;
    ensure!(new != old, "the id {old:x} was given away a second time");
    scene.seen.add("members replaced", 1);
    Ok(())
}

/// Changes a member's peer URL, as when its machine gets a new address.
pub async fn relocate(scene: &mut RunState, at: usize) -> anyhow::Result<()> {
    let id = scene.cluster.id(at).await?;
    scene.cluster.end(at).await?;
    scene.cluster.relocate(at);
    let request = pb::MemberUpdateRequest { id, peer_ur_ls: vec![scene.cluster.peer_url(at)] };
    retry_on_others(&scene.cluster, at, "moving a member", async |cluster, via| {
        cluster.members_service(via).member_update(request.clone()).await.map(drop)
    })
    .await?;
    scene.wait_for_writes("while a member moves").await?;
    scene.cluster.spawn(at)?;
    scene.cluster.ready(at).await?;
    scene.seen.add("members moved", 1);
    Ok(())
}

/// Resizes the cluster 1 -> 3 -> 5 -> 3 -> 1, always removing the leader first.
pub async fn grow_and_shrink(scene: &mut RunState) -> anyhow::Result<()> {
    let mut ids = BTreeSet::new();
    for at in scene.cluster.places().skip(1) {
        let id = enter(&mut scene.cluster, at).await?;
        ensure!(ids.insert(id), "the id {id:x} was given away twice");
        scene.wait_for_writes("after a member has come").await?;
        scene.seen.add("members added", 1);
    }
    while scene.cluster.members().len() > 1 {
        let leader = scene.cluster.leader().await?;
        let id = scene.cluster.id(leader).await?;
        leave(&mut scene.cluster, leader, id).await?;
        scene.cluster.kill(leader)?;
        scene.wait_for_writes("after the leader has left").await?;
        scene.seen.add("leaders removed", 1);
    }
    Ok(())
}

/// Adds a member as a learner, starts it, and makes it a voter. Returns its id.
async fn enter(cluster: &mut Cluster, at: usize) -> anyhow::Result<u64> {
    let request = pb::MemberAddRequest { peer_ur_ls: vec![cluster.peer_url(at)], is_learner: true };
    let id = retry_on_others(cluster, at, "adding a member", async |cluster, via| {
        let added = cluster.members_service(via).member_add(request.clone()).await;
        if let Err(refusal) = &added {
            // An earlier attempt whose response was lost may have added the member.
            return listed(cluster, via, at).await.ok_or_else(|| refusal.clone());
        }
        let added = added?.into_inner().member.map(|member| member.id);
        added.ok_or_else(|| tonic::Status::internal("the response has no member"))
    })
    .await?;
    cluster.set_joined(at, true);
    cluster.spawn(at)?;
    retry_on_others(cluster, at, "promoting a member", async |cluster, via| {
        let promoted = cluster.members_service(via).member_promote(pb::MemberPromoteRequest { id }).await;
        match promoted {
            Err(refusal) if refusal.message().ends_with("can only promote a learner member") => Ok(()),
            other => other.map(drop),
        }
    })
    .await?;
    cluster.ready(at).await?;
    let reported = cluster.id(at).await?;
    ensure!(reported == id, "member {at} was added as {id:x} and calls itself {reported:x}");
    Ok(id)
}

/// Removes a member. The caller is responsible for stopping its process.
async fn leave(cluster: &mut Cluster, at: usize, id: u64) -> anyhow::Result<()> {
    retry_on_others(cluster, at, "removing a member", async |cluster, via| {
        match cluster.members_service(via).member_remove(pb::MemberRemoveRequest { id }).await {
            Err(refusal) if refusal.code() == tonic::Code::NotFound => Ok(()),
            other => other.map(drop),
        }
    })
    .await?;
    cluster.set_joined(at, false);
    Ok(())
}

/// Returns the ID of the member in slot `at`, if it is in the member list.
async fn listed(cluster: &Cluster, via: usize, at: usize) -> Option<u64> {
    let request = pb::MemberListRequest { linearizable: true };
    let members = cluster.members_service(via).member_list(request).await.ok()?.into_inner().members;
    let found = members.iter().find(|member| member.peer_ur_ls.contains(&cluster.peer_url(at)));
    found.map(|member| member.id)
}

/// Tries a request on each member except `besides` in turn, until it succeeds or times out.
async fn retry_on_others<T>(
    cluster: &Cluster,
    besides: usize,
    what: &str,
    attempt: impl AsyncFn(&Cluster, usize) -> Result<T, tonic::Status>,
) -> anyhow::Result<T> {
    let deadline = Instant::now() + MEMBERSHIP;
    let others: Vec<usize> = cluster.members().into_iter().filter(|at| *at != besides).collect();
    for via in others.iter().cycle() {
        match attempt(cluster, *via).await {
            Ok(done) => return Ok(done),
            Err(refusal) => ensure!(Instant::now() < deadline, "{what}: {refusal}"),
        }
        tokio::time::sleep(POLL).await;
    }
    None.with_context(|| format!("{what}: there is no other member"))
}
