//! Injects and heals each type of fault.

use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};

use crate::store_faults::cluster::{self, Cluster, Layout};
use crate::store_faults::coverage::Coverage;
use crate::store_faults::damage::{self, Corruption, Target, When};
use crate::store_faults::exhaustion::LimitedResource;
use crate::store_faults::limits::{
    CALLS_DURING_MIN, FLUSH_AFTER, GAP, LEASE, POLL, READY, SUCCESSION, TRAFFIC,
};
use crate::store_faults::link_conditions::LinkConditions;
use crate::store_faults::network::Cut;
use crate::store_faults::quota::{self, Quota};
use crate::store_faults::{exhaustion, full, membership, power};
use harness::store_load::workload::Record;

/// A type of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Fault {
    /// Kills the leader with SIGKILL.
    KillLeader,
    /// Kills a follower with SIGKILL.
    KillFollower,
    /// kill -9 of two of the three members.
    KillMajority,
    /// kill -9 of all members.
    KillAll,
    /// All members lose power, and with it all data that was not fsynced.
    LosePower,
    /// Gracefully restarts each member in turn, the leader last.
    RollingRestart,
    /// Pauses the leader for half a second, less than an election timeout.
    PauseLeaderShortly,
    /// Pauses the leader for three seconds, so that it loses leadership.
    PauseLeader,
    /// Pauses the leader for ten election timeouts.
    PauseLeaderLong,
    /// Partitions the leader from its peers, but not from its clients.
    CutLeader,
    /// Partitions a follower from its peers.
    CutFollower,
    /// Drops the leader's outgoing peer traffic.
    MuteLeader,
    /// Drops the leader's incoming peer traffic.
    DeafenLeader,
    /// Partitions and reconnects the leader every 200 ms.
    FlapLeader,
    /// Delays each fsync on the leader by 100 ms.
    SlowDisk,
    /// Fails every fsync on the leader, which must exit and restart with its data intact.
    FailingDisk,
    /// Fails a single fsync on the leader, which must exit rather than retry (invariant S7).
    FailingDiskOnce,
    /// Delays each fsync on the leader by one second.
    VerySlowDisk,
    /// Kills the leader while each fsync on the other members takes 700 ms. They must still elect a leader.
    KillLeaderOnSlowDisks,
    /// A follower's fsyncs hang.
    HangingFollower,
    /// The leader's fsyncs hang. Another member must take over promptly.
    HangingLeader,
    /// The leader's wall clock jumps an hour forward, then back. This must not cause an election or expire
    /// leases.
    JumpingClock,
    /// A follower's disk fills up.
    FullFollower,
    /// The leader's disk fills up. It must transfer leadership.
    FullLeader,
    /// All disks fill up.
    FullDisks,
    /// Adds 75 ms of latency with 50 ms of jitter to the leader's links.
    DelayedLeader,
    /// Adds 75 ms of latency with 50 ms of jitter to all links.
    DelayedLinks,
    /// On the leader's links, 10% of segments are lost and delay later data, and 1% reset the connection.
    LossyLeader,
    /// On all links, 10% of segments are lost and delay later data, and 1% reset the connection.
    LossyLinks,
    /// Limits the leader's links to 8 KB/s.
    NarrowLeader,
    /// The leader runs out of file descriptors.
    FewFiles,
    /// The leader's memory allocations fail.
    LittleMemory,
    /// A cgroup CPU quota limits the leader to a few writes per second.
    CpuQuota,
    /// The leader reaches its cgroup memory limit.
    MemoryQuota,
    /// A follower's machine is lost; it is replaced by a new member.
    ReplaceFollower,
    /// The leader's machine is lost; it is replaced by a new member.
    ReplaceLeader,
    /// Changes a follower's peer address.
    MoveFollower,
    /// Resizes the cluster from one member to three, five, three and one, always removing the leader first.
    GrowAndShrink,
    /// Flips a bit in a full log segment of a running follower.
    FlipLogOfFollower,
    /// Flips a bit in a full log segment of the running leader.
    FlipLogOfLeader,
    /// Flips a bit in a full log segment of a stopped follower.
    FlipLogOfStopped,
    /// Truncates a full log segment of a stopped follower to half its size.
    TruncateLogOfStopped,
    /// Deletes a log segment of a stopped follower.
    RemoveLogOfStopped,
    /// Flips a bit in the log of a stopped follower, which must automatically rejoin as a new member.
    MendLogOfStopped,
    /// Flips a bit in a RocksDB table of a running follower.
    FlipTableOfFollower,
    /// Flips a bit in a RocksDB table of the running leader.
    FlipTableOfLeader,
    /// Truncates a RocksDB table of a stopped follower to half its size.
    TruncateTableOfStopped,
    /// Deletes a RocksDB table of a stopped follower.
    RemoveTableOfStopped,
    /// Deletes the RocksDB `MANIFEST` of a stopped follower.
    RemoveManifestOfStopped,
    /// Deletes the RocksDB `CURRENT` file of a stopped follower.
    RemoveCurrentOfStopped,
    /// Deletes the RocksDB `MANIFEST` of a running follower.
    RemoveManifestOfFollower,
}

/// The default duration of a fault, longer than an election.
const LASTING: Duration = Duration::from_secs(3);
/// A pause too short to trigger an election.
const SHORTLY: Duration = Duration::from_millis(500);
/// A pause of ten election timeouts.
const LONG: Duration = Duration::from_secs(10);
/// The successive wall clock offsets, in seconds.
const JUMPS: [i64; 3] = [3600, -3600, 0];
/// The half period of a flapping link, and the number of cycles.
const FLAP: (Duration, u32) = (Duration::from_millis(200), 6);

/// Link conditions with added latency and jitter.
const DELAY: LinkConditions = LinkConditions {
    delay: Duration::from_millis(75),
    jitter: Duration::from_millis(50),
    ..LinkConditions::HEALTHY
};
const LOSS: LinkConditions = LinkConditions { loss: 0.1, reset: 0.01, ..LinkConditions::HEALTHY };
const NARROW: LinkConditions = LinkConditions { rate: 8_000, ..LinkConditions::HEALTHY };

/// The cluster and the recorded state of one run.
pub struct RunState {
    /// The cluster under test.
    pub cluster: Cluster,
    /// The clients' history.
    pub record: Record,
    /// The run's event counters.
    pub seen: Coverage,
}

impl RunState {
    /// Waits until clients have completed enough new writes to show progress.
    pub async fn wait_for_writes(&self, when: &str) -> anyhow::Result<()> {
        let (before, deadline) = (self.record.changed(), Instant::now() + TRAFFIC);
        while self.record.changed() < before + CALLS_DURING_MIN {
            let changes = self.record.changed() - before;
            if Instant::now() > deadline {
                ensure!(changes > 0, "no changes within {TRAFFIC:?} {when}");
                bail!(
                    "invalid run: {changes} changes within {TRAFFIC:?} {when}, {CALLS_DURING_MIN} are needed"
                );
            }
            tokio::time::sleep(POLL).await;
        }
        Ok(())
    }

    /// Waits until a member accepts a write or exits, and restarts it if it exited. Returns whether it was
    /// restarted.
    ///
    /// Checking that the process is running is not enough, because a member that exhausted a resource may
    /// still be shutting down.
    pub async fn restart_if_exited(&mut self, at: usize) -> anyhow::Result<bool> {
        let deadline = Instant::now() + READY;
        while let Err(status) = self.cluster.try_write(at, 0).await {
            if self.cluster.has_ended(at)? {
                self.seen.add("members that exited for lack of a resource", 1);
                return self.cluster.spawn(at).map(|()| true);
            }
            ensure!(Instant::now() < deadline, "member {at} neither accepts writes nor exits: {status}");
            tokio::time::sleep(POLL).await;
        }
        self.seen.add("members that survived a shortage", 1);
        Ok(false)
    }

    /// Returns an error if the member has exited.
    pub fn ensure_runs(&mut self, at: usize) -> anyhow::Result<()> {
        if self.cluster.has_ended(at)? {
            bail!("member {at} has exited: {}", self.cluster.member_log_tail(at));
        }
        Ok(())
    }
}

impl Fault {
    /// Returns the cluster layout that this fault requires.
    pub fn layout(self) -> Layout {
        let usual = Layout::default();
        match self {
            Self::FullFollower | Self::FullLeader | Self::FullDisks => {
                Layout { small_disks: true, flush_after: FLUSH_AFTER, ..usual }
            }
            Self::DelayedLeader
            | Self::DelayedLinks
            | Self::LossyLeader
            | Self::LossyLinks
            | Self::NarrowLeader => Layout { proxied: true, ..usual },
            Self::LosePower => Layout { powered_disks: true, flush_after: FLUSH_AFTER, ..usual },
            Self::MendLogOfStopped => Layout { auto_rejoin: true, ..usual },
            Self::GrowAndShrink => Layout { places: 5, founders: 1, ..usual },
            Self::FewFiles
            | Self::LittleMemory
            | Self::MemoryQuota
            | Self::FlipTableOfFollower
            | Self::FlipTableOfLeader
            | Self::TruncateTableOfStopped
            | Self::RemoveTableOfStopped
            | Self::RemoveManifestOfStopped
            | Self::RemoveManifestOfFollower
            | Self::RemoveCurrentOfStopped => Layout { flush_after: FLUSH_AFTER, ..usual },
            Self::KillLeader
            | Self::KillFollower
            | Self::KillMajority
            | Self::KillAll
            | Self::RollingRestart
            | Self::PauseLeaderShortly
            | Self::PauseLeader
            | Self::PauseLeaderLong
            | Self::CutLeader
            | Self::CutFollower
            | Self::MuteLeader
            | Self::DeafenLeader
            | Self::FlapLeader
            | Self::SlowDisk
            | Self::FailingDisk
            | Self::FailingDiskOnce
            | Self::VerySlowDisk
            | Self::KillLeaderOnSlowDisks
            | Self::HangingFollower
            | Self::HangingLeader
            | Self::JumpingClock
            | Self::CpuQuota
            | Self::ReplaceFollower
            | Self::ReplaceLeader
            | Self::MoveFollower
            | Self::FlipLogOfFollower
            | Self::FlipLogOfLeader
            | Self::FlipLogOfStopped
            | Self::TruncateLogOfStopped
            | Self::RemoveLogOfStopped => usual,
        }
    }

    /// Returns a missing prerequisite of this fault, if any.
    pub fn missing_requirement(self) -> Option<&'static str> {
        let quotas = [(Self::CpuQuota, Quota::Cpu), (Self::MemoryQuota, Quota::Memory)];
        let quota = quotas.into_iter().find(|(fault, _)| *fault == self);
        let power = || (self == Self::LosePower).then(power::missing).flatten();
        cluster::missing().or_else(power).or_else(|| quota.and_then(|(_, quota)| quota::missing(quota)))
    }

    /// Returns the maximum allowed write unavailability, if this fault has a bound.
    pub fn gap_max(self) -> Option<Duration> {
        matches!(self, Self::KillLeader | Self::RollingRestart).then_some(GAP)
    }

    /// Whether the lock and bank workloads support this fault. They do not handle out-of-space errors.
    pub fn suits_all(self) -> bool {
        !self.layout().small_disks
    }

    /// Injects and heals the fault, then waits until all members serve again.
    pub async fn inject(self, scene: &mut RunState) -> anyhow::Result<()> {
        let leader = scene.cluster.leader().await?;
        let follower = scene.cluster.other(leader).unwrap_or(leader);
        self.make(scene, leader, follower).await?;
        for at in scene.cluster.members() {
            scene.cluster.ready(at).await?;
        }
        Ok(())
    }

    async fn make(self, scene: &mut RunState, leader: usize, follower: usize) -> anyhow::Result<()> {
        use Corruption::{Flip, Remove, Truncate};
        use Target::{Current, Log, Manifest, Table};
        use When::{Running, Stopped};
        let all = scene.cluster.members();
        let cluster = &mut scene.cluster;
        match self {
            Self::KillLeader => kill(cluster, &[leader]).await,
            Self::KillFollower => kill(cluster, &[follower]).await,
            Self::KillMajority => kill(cluster, &[leader, follower]).await,
            Self::KillAll => kill(cluster, &all).await,
            Self::LosePower => lose_power(scene).await,
            Self::RollingRestart => roll(scene, leader).await,
            Self::PauseLeaderShortly => pause(cluster, leader, SHORTLY).await,
            Self::PauseLeader => pause(cluster, leader, LASTING).await,
            Self::PauseLeaderLong => pause(cluster, leader, LONG).await,
            Self::CutLeader => cut(cluster, leader, Cut::Both).await,
            Self::CutFollower => cut(cluster, follower, Cut::Both).await,
            Self::MuteLeader => cut(cluster, leader, Cut::Outgoing).await,
            Self::DeafenLeader => cut(cluster, leader, Cut::Incoming).await,
            Self::FlapLeader => flap(cluster, leader).await,
            Self::SlowDisk => disturb(cluster, leader, "slow 100").await,
            Self::HangingFollower => disturb(cluster, follower, "hang").await,
            Self::VerySlowDisk => disturb(cluster, leader, "slow 1000").await,
            Self::KillLeaderOnSlowDisks => elect_on_slow_disks(cluster, leader).await,
            Self::HangingLeader => hang_leader(cluster, leader).await,
            Self::FailingDisk => fail_disk(cluster, leader, "eio").await,
            Self::FailingDiskOnce => fail_disk(cluster, leader, "eio once").await,
            Self::JumpingClock => jump_clock(cluster, leader).await,
            Self::FullFollower => full::inject(scene, &[follower]).await,
            Self::FullLeader => full::inject(scene, &[leader]).await,
            Self::FullDisks => full::inject(scene, &all).await,
            Self::DelayedLeader => storm(scene, Some(leader), DELAY).await,
            Self::DelayedLinks => storm(scene, None, DELAY).await,
            Self::LossyLeader => storm(scene, Some(leader), LOSS).await,
            Self::LossyLinks => storm(scene, None, LOSS).await,
            Self::NarrowLeader => storm(scene, Some(leader), NARROW).await,
            Self::FewFiles => exhaustion::inject(scene, leader, LimitedResource::Files).await,
            Self::LittleMemory => exhaustion::inject(scene, leader, LimitedResource::Memory).await,
            Self::CpuQuota => quota::inject(scene, leader, Quota::Cpu).await,
            Self::MemoryQuota => quota::inject(scene, leader, Quota::Memory).await,
            Self::ReplaceFollower => membership::replace(scene, follower).await,
            Self::ReplaceLeader => membership::replace(scene, leader).await,
            Self::MoveFollower => membership::relocate(scene, follower).await,
            Self::GrowAndShrink => membership::grow_and_shrink(scene).await,
            Self::FlipLogOfFollower => damage::inject(scene, follower, (Log, Flip, Running)).await,
            Self::FlipLogOfLeader => damage::inject(scene, leader, (Log, Flip, Running)).await,
            Self::FlipLogOfStopped => damage::inject(scene, follower, (Log, Flip, Stopped)).await,
            Self::TruncateLogOfStopped => damage::inject(scene, follower, (Log, Truncate, Stopped)).await,
            Self::RemoveLogOfStopped => damage::inject(scene, follower, (Log, Remove, Stopped)).await,
            Self::MendLogOfStopped => damage::corrupt_and_rejoin(scene, follower, Log).await,
            Self::FlipTableOfFollower => damage::inject(scene, follower, (Table, Flip, Running)).await,
            Self::FlipTableOfLeader => damage::inject(scene, leader, (Table, Flip, Running)).await,
            Self::TruncateTableOfStopped => damage::inject(scene, follower, (Table, Truncate, Stopped)).await,
            Self::RemoveTableOfStopped => damage::inject(scene, follower, (Table, Remove, Stopped)).await,
            Self::RemoveManifestOfStopped => {
                damage::inject(scene, follower, (Manifest, Remove, Stopped)).await
            }
            Self::RemoveManifestOfFollower => {
                damage::inject(scene, follower, (Manifest, Remove, Running)).await
            }
            Self::RemoveCurrentOfStopped => damage::inject(scene, follower, (Current, Remove, Stopped)).await,
        }
    }
}

/// Degrades the links and checks that the cluster still makes progress.
async fn storm(
    scene: &mut RunState,
    member: Option<usize>,
    conditions: LinkConditions,
) -> anyhow::Result<()> {
    let proxies = scene.cluster.proxies.as_ref().context("there are no proxies")?;
    let before = proxies.counts();
    proxies.set(member, conditions);
    tokio::time::sleep(LASTING).await;
    scene.wait_for_writes("on degraded links").await?;
    proxies.set(None, LinkConditions::HEALTHY);
    let counts = proxies.counts();
    scene.seen.add_required("pieces late", counts.late - before.late)?;
    if conditions.loss > 0.0 {
        scene.seen.add_required("pieces lost", counts.lost - before.lost)?;
        scene.seen.add("connections reset", counts.reset - before.reset);
    }
    Ok(())
}

async fn kill(cluster: &mut Cluster, members: &[usize]) -> anyhow::Result<()> {
    members.iter().try_for_each(|&at| cluster.kill(at))?;
    tokio::time::sleep(LASTING / 2).await;
    members.iter().try_for_each(|&at| cluster.spawn(at))
}

async fn lose_power(scene: &mut RunState) -> anyhow::Result<()> {
    let all = scene.cluster.members();
    all.iter().try_for_each(|&at| scene.cluster.kill(at))?;
    for &at in &all {
        scene.cluster.powered_disk(at)?.lose_power()?;
        scene.seen.add("powers lost", 1);
    }
    all.iter().try_for_each(|&at| scene.cluster.spawn(at))
}

/// Performs a rolling restart, as in an upgrade.
async fn roll(scene: &mut RunState, leader: usize) -> anyhow::Result<()> {
    let followers = scene.cluster.members().into_iter().filter(|at| *at != leader);
    for at in followers.chain([leader]).collect::<Vec<_>>() {
        scene.cluster.end(at).await?;
        scene.cluster.spawn(at)?;
        scene.cluster.ready(at).await?;
        scene.wait_for_writes("after a restart").await?;
    }
    Ok(())
}

async fn pause(cluster: &Cluster, member: usize, lasting: Duration) -> anyhow::Result<()> {
    cluster.pause(member, true)?;
    tokio::time::sleep(lasting).await;
    cluster.pause(member, false)
}

async fn cut(cluster: &Cluster, member: usize, cut: Cut) -> anyhow::Result<()> {
    cluster.network.cut(member, cut)?;
    tokio::time::sleep(LASTING).await;
    cluster.network.heal(member)
}

async fn flap(cluster: &Cluster, member: usize) -> anyhow::Result<()> {
    for _ in 0..FLAP.1 {
        cluster.network.cut(member, Cut::Both)?;
        tokio::time::sleep(FLAP.0).await;
        cluster.network.heal(member)?;
        tokio::time::sleep(FLAP.0).await;
    }
    Ok(())
}

async fn disturb(cluster: &Cluster, member: usize, order: &str) -> anyhow::Result<()> {
    cluster.disturb_disk(member, order)?;
    tokio::time::sleep(LASTING).await;
    cluster.disturb_disk(member, "")
}

/// Checks that a member exits instead of retrying a failed fsync (invariant S7).
async fn fail_disk(cluster: &mut Cluster, member: usize, order: &str) -> anyhow::Result<()> {
    cluster.disturb_disk(member, order)?;
    cluster.wait_for_exit(member, READY).await.context("the member keeps running after an fsync failure")?;
    cluster.disturb_disk(member, "")?;
    let words = cluster.member_log_tail(member);
    ensure!(words.contains("rror"), "the member exited without logging an error: {words}");
    cluster.spawn(member)
}

/// A leader whose disk hangs must step down, or its heartbeats would prevent an election forever.
async fn hang_leader(cluster: &Cluster, leader: usize) -> anyhow::Result<()> {
    let term = cluster.status(leader).await?.raft_term;
    let begin = Instant::now();
    cluster.disturb_disk(leader, "hang")?;
    let judged = loop {
        if cluster.leads_since(term, leader).await {
            break Ok(());
        }
        if begin.elapsed() > SUCCESSION {
            break Err(anyhow::anyhow!("a leader whose disk hangs is still there after {SUCCESSION:?}"));
        }
        tokio::time::sleep(POLL).await;
    };
    tokio::time::sleep(LASTING.saturating_sub(begin.elapsed())).await;
    cluster.disturb_disk(leader, "")?;
    judged
}

/// An election on these disks takes longer than an election timeout, so the next one must not interrupt it.
async fn elect_on_slow_disks(cluster: &mut Cluster, leader: usize) -> anyhow::Result<()> {
    let term = cluster.status(leader).await?.raft_term;
    let others: Vec<_> = cluster.members().into_iter().filter(|at| *at != leader).collect();
    others.iter().try_for_each(|&at| cluster.disturb_disk(at, "slow 700"))?;
    cluster.kill(leader)?;
    let deadline = Instant::now() + READY;
    while !cluster.leads_since(term, leader).await {
        ensure!(Instant::now() < deadline, "members with slow disks have no leader after {READY:?}");
        tokio::time::sleep(POLL).await;
    }
    others.iter().try_for_each(|&at| cluster.disturb_disk(at, ""))?;
    cluster.spawn(leader)
}

/// Checks that wall-clock jumps do not affect lease TTLs, which are measured with a monotonic clock
/// (invariant S9).
async fn jump_clock(cluster: &Cluster, leader: usize) -> anyhow::Result<()> {
    let term = cluster.status(leader).await?.raft_term;
    let begin = Instant::now();
    let lease = cluster.grant(leader, LEASE).await?;
    for seconds in JUMPS {
        cluster.set_clock(leader, seconds)?;
        tokio::time::sleep(LASTING / 3).await;
        let left = cluster.time_to_live(leader, lease).await?;
        let passed = begin.elapsed().as_secs();
        ensure!(
            left + 2 + passed.cast_signed() >= LEASE,
            "S9: {left} of {LEASE} s are left after {passed} s"
        );
        ensure!(left <= LEASE, "a lease of {LEASE} s has {left} s left");
    }
    let now = cluster.status(leader).await?.raft_term;
    ensure!(now == term, "a clock jump caused an election: term {term} became {now}");
    Ok(())
}
