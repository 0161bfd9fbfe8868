//! Fills disks in two stages: first almost completely, so that members reject writes proactively, and then
//! completely.
//!
//! A member must not exit, must keep serving reads, and must accept writes again once space is available. A
//! member that restarts meanwhile waits for space. If only some disks are full, clients of the other members
//! are barely affected.

use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use harness::retry;
use proto::etcd::etcdserverpb as pb;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use crate::store_faults::cluster::{Cluster, Layout};
use crate::store_faults::fault::RunState;
use crate::store_faults::limits::{DISK_MIB, POLL, SPACE};
use harness::store_load::workload::is_out_of_space;

/// How long the disks stay completely full: longer than an election and several state flushes.
const LASTING: Duration = Duration::from_secs(3);

/// How long the disk stays full after a member restarts: long enough for the member to detect the lack of
/// space.
const STARTING: Duration = Duration::from_secs(1);

/// Fills the disks of the given members, then frees the space.
pub async fn inject(scene: &mut RunState, full: &[usize]) -> anyhow::Result<()> {
    for &at in full {
        scene.cluster.small_disk(at)?.nearly_fill()?;
    }
    for &at in full {
        refuses(&scene.cluster, at).await?;
    }
    let others = scene.cluster.members().iter().any(|at| !full.contains(at));
    let before = scene.record.completed();
    for &at in full {
        scene.cluster.small_disk(at)?.fill()?;
    }
    let begin = Instant::now();
    while begin.elapsed() < LASTING {
        for &at in full {
            scene.ensure_runs(at)?;
            reads(scene, at).await?;
        }
        tokio::time::sleep(POLL).await;
    }
    if others {
        scene.wait_for_writes("while disks are full").await?;
    }
    scene.seen.add_required("calls during a full disk", (scene.record.completed() - before) as u64)?;
    for &at in full {
        scene.cluster.kill(at)?;
        scene.cluster.small_disk(at)?.fill()?;
        scene.cluster.spawn(at)?;
    }
    tokio::time::sleep(STARTING).await;
    for &at in full {
        scene.ensure_runs(at)?;
        scene.cluster.small_disk(at)?.clear()?;
    }
    for &at in full {
        recovers(&scene.cluster, at).await?;
        scene.ensure_runs(at)?;
    }
    scene.seen.add("full disks", full.len() as u64);
    scene.seen.add_required("refused writes", scene.record.refused().len() as u64)
}

/// Fills a disk with the history of four keys. Compaction must work while writes are rejected, and free
/// enough space to resume them.
pub async fn freed_by_compaction(seed: u64) -> anyhow::Result<()> {
    let layout = Layout { places: 1, founders: 1, small_disks: true, ..Layout::default() };
    let cluster = Cluster::start(layout).await?;
    let mut rng = StdRng::seed_from_u64(seed);
    let mut newest = None;
    for number in 0..DISK_MIB {
        let mut value = vec![0; 1 << 20];
        rng.fill(&mut value[..]);
        let key = format!("large/{}", number % 4);
        let request = pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() };
        match cluster.setup_kv(0).put(request).await {
            Ok(response) => newest = response.into_inner().header,
            Err(status) if is_out_of_space(&status) => break,
            Err(status) => bail!("writing the past: {status}"),
        }
    }
    refuses(&cluster, 0).await?;
    let revision = newest.context("nothing was written")?.revision;
    cluster.kv(0).compact(pb::CompactionRequest { revision, physical: false }).await?;
    recovers(&cluster, 0).await
}

/// Waits until a member rejects writes with etcd's out-of-space error, then checks that it reports its own
/// `NOSPACE` alarm.
async fn refuses(cluster: &Cluster, at: usize) -> anyhow::Result<()> {
    let refusal = async || match cluster.try_write(at, 0).await {
        Err(status) if is_out_of_space(&status) => anyhow::Ok(()),
        Err(status) => bail!("member {at} refuses for another reason: {status}"),
        Ok(()) => bail!("member {at} still takes writes on a full disk"),
    };
    retry(SPACE, POLL, refusal).await?;
    let id = cluster.id(at).await?;
    ensure!(cluster.short_of_space(at).await?.contains(&id), "member {at} has raised no alarm");
    Ok(())
}

/// Checks that serializable and linearizable reads succeed.
async fn reads(scene: &mut RunState, at: usize) -> anyhow::Result<()> {
    scene.cluster.read(at, true, 0).await.with_context(|| format!("reading what member {at} holds"))?;
    // Retry briefly, because a leadership transfer may be in progress.
    let read = retry(SPACE, POLL, async || scene.cluster.read(at, false, 0).await).await;
    read.with_context(|| format!("member {at} with a full disk does not answer a read"))?;
    scene.seen.add("reads on full disks", 2);
    Ok(())
}

/// Waits until a member accepts writes again and its alarm is cleared on all members.
async fn recovers(cluster: &Cluster, at: usize) -> anyhow::Result<()> {
    let deadline = Instant::now() + SPACE;
    while let Err(status) = cluster.try_write(at, 0).await {
        ensure!(Instant::now() < deadline, "member {at} still refuses writes: {status}");
        tokio::time::sleep(POLL).await;
    }
    let id = cluster.id(at).await?;
    for member in cluster.members() {
        while cluster.short_of_space(member).await?.contains(&id) {
            ensure!(Instant::now() < deadline, "member {member} still holds that {at} has no space");
            tokio::time::sleep(POLL).await;
        }
    }
    Ok(())
}
