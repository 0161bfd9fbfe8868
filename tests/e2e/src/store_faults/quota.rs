//! Limits a member's CPU or memory with a cgroup, as in a container.
//!
//! The cgroup accounts for usage from the time the member joins it. Its throttling counters prove that the
//! fault took effect. Both cgroup v1 and v2 are supported.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use harness::process::cpu;
use rustix::process::Pid;

use crate::store_faults::fault::RunState;
use crate::store_faults::limits::{
    POLL, QUOTA_CHANGES_PER_SECOND, QUOTA_CPU_MIN_US, QUOTA_MEMORY, QUOTA_PERIOD_US, READY,
};

const ROOT: &str = "/sys/fs/cgroup";

/// Duration of the fault: longer than an election and several state flushes.
const LASTING: Duration = Duration::from_secs(3);

/// The resource that a cgroup limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quota {
    /// CPU time.
    Cpu,
    /// Memory, including the page cache.
    Memory,
}

impl Quota {
    fn controller(self) -> &'static str {
        match self {
            Self::Cpu => "cpu",
            Self::Memory => "memory",
        }
    }

    fn effect(self) -> &'static str {
        match self {
            Self::Cpu => "periods without a core",
            Self::Memory => "times that memory was refused",
        }
    }
}

/// A cgroup for one process, which returns to its original cgroup on drop.
pub(super) struct Group {
    quota: Quota,
    /// Whether this is cgroup v2.
    unified: bool,
    path: PathBuf,
    process: Option<(Pid, PathBuf)>,
}

impl Group {
    /// Creates a group limited to `amount`: microseconds of CPU time per period, or bytes of memory.
    pub(super) fn new(quota: Quota, amount: u64) -> anyhow::Result<Self> {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let unified = Path::new(ROOT).join("cgroup.controllers").exists();
        let tree = tree(quota, unified);
        if unified {
            fs::write(tree.join("cgroup.subtree_control"), format!("+{}", quota.controller()))?;
        }
        let number = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let path = tree.join(format!("kontiki-faults-{}-{number}", std::process::id()));
        fs::create_dir(&path)?;
        let group = Self { quota, unified, path, process: None };
        group.limit(amount)?;
        Ok(group)
    }

    fn limit(&self, amount: u64) -> anyhow::Result<()> {
        let orders = match (self.quota, self.unified) {
            (Quota::Cpu, true) => vec![("cpu.max", format!("{amount} {QUOTA_PERIOD_US}"))],
            (Quota::Cpu, false) => vec![
                ("cpu.cfs_period_us", QUOTA_PERIOD_US.to_string()),
                ("cpu.cfs_quota_us", amount.to_string()),
            ],
            (Quota::Memory, true) => vec![("memory.max", amount.to_string())],
            (Quota::Memory, false) => vec![("memory.limit_in_bytes", amount.to_string())],
        };
        orders.into_iter().try_for_each(|(file, order)| self.tell(file, &order))
    }

    fn tell(&self, file: &str, order: &str) -> anyhow::Result<()> {
        let file = self.path.join(file);
        fs::write(&file, order).with_context(|| format!("writing {order:?} into {}", file.display()))
    }

    /// Moves a process into this cgroup.
    pub(super) fn take(&mut self, process: Pid) -> anyhow::Result<()> {
        let number = process.as_raw_nonzero();
        let groups = fs::read_to_string(format!("/proc/{number}/cgroup"))?;
        let before = groups.lines().find_map(|line| self.names(line)).context("the group of a process")?;
        let before = tree(self.quota, self.unified).join(before.trim_start_matches('/'));
        self.tell("cgroup.procs", &number.to_string())?;
        self.process = Some((process, before));
        Ok(())
    }

    /// Returns the path in a line of `/proc/PID/cgroup`, if the line is for this hierarchy.
    fn names<'a>(&self, line: &'a str) -> Option<&'a str> {
        let (_, rest) = line.split_once(':')?;
        let (controllers, path) = rest.split_once(':')?;
        let same = match self.unified {
            true => controllers.is_empty(),
            false => controllers.split(',').any(|controller| controller == self.quota.controller()),
        };
        same.then_some(path)
    }

    /// Returns how often the process hit the limit.
    fn limit_hits(&self) -> anyhow::Result<u64> {
        let (file, key) = match (self.quota, self.unified) {
            (Quota::Cpu, _) => ("cpu.stat", "nr_throttled "),
            (Quota::Memory, true) => ("memory.events", "max "),
            (Quota::Memory, false) => ("memory.failcnt", ""),
        };
        let reported = fs::read_to_string(self.path.join(file))?;
        let times = reported.lines().find_map(|line| line.strip_prefix(key));
        Ok(times.with_context(|| format!("{key}in {file}"))?.trim().parse()?)
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        if let Some((process, before)) = &self.process {
            // The process may have exited.
            drop(fs::write(before.join("cgroup.procs"), process.as_raw_nonzero().to_string()));
        }
        if let Err(error) = fs::remove_dir(&self.path) {
            eprintln!("{} is left: {error}", self.path.display());
        }
    }
}

fn tree(quota: Quota, unified: bool) -> PathBuf {
    if unified { PathBuf::from(ROOT) } else { Path::new(ROOT).join(quota.controller()) }
}

/// Returns the cgroup controller that a quota needs, if it is unavailable.
pub fn missing(quota: Quota) -> Option<&'static str> {
    let amount = if quota == Quota::Cpu { QUOTA_CPU_MIN_US } else { QUOTA_MEMORY };
    match (Group::new(quota, amount), quota) {
        (Ok(_), _) => None,
        (Err(_), Quota::Cpu) => Some("the cpu cgroup controller"),
        (Err(_), Quota::Memory) => Some("the memory cgroup controller"),
    }
}

/// Measures the CPU time per period that a member needs for [`QUOTA_CHANGES_PER_SECOND`].
///
/// The quota is measured rather than fixed, because a fixed quota would make every call time out on a slow
/// machine or build.
async fn cpu_quota_us(scene: &RunState, at: usize) -> anyhow::Result<u64> {
    let pid = scene.cluster.pid(at)?.as_raw_nonzero().get().try_into()?;
    let (cpu_before, changes_before) = (cpu(pid)?, scene.record.changed());
    scene.wait_for_writes("before the quota").await?;
    let changes = u32::try_from(scene.record.changed() - changes_before)?;
    let per_second = cpu(pid)?.saturating_sub(cpu_before) / changes * QUOTA_CHANGES_PER_SECOND;
    let per_period = Duration::from_micros(QUOTA_PERIOD_US).mul_f64(per_second.as_secs_f64());
    Ok(u64::try_from(per_period.as_micros())?.max(QUOTA_CPU_MIN_US))
}

/// Limits a member temporarily. If it is OOM-killed, it is restarted. The cluster must keep serving and lose
/// no acknowledged writes.
pub async fn inject(scene: &mut RunState, at: usize, quota: Quota) -> anyhow::Result<()> {
    let amount = match quota {
        Quota::Cpu => cpu_quota_us(scene, at).await?,
        Quota::Memory => QUOTA_MEMORY,
    };
    let mut group = Group::new(quota, amount)?;
    group.take(scene.cluster.pid(at)?)?;
    let begin = Instant::now();
    while begin.elapsed() < READY && !scene.cluster.has_ended(at)? {
        // On a slow machine the member takes longer to reach its memory limit.
        if begin.elapsed() >= LASTING && group.limit_hits()? > 0 {
            break;
        }
        tokio::time::sleep(POLL).await;
    }
    scene.wait_for_writes("while a member is held back").await?;
    scene.seen.add_required(quota.effect(), group.limit_hits()?)?;
    drop(group);
    let restarted = scene.restart_if_exited(at).await?;
    ensure!(
        !restarted || quota == Quota::Memory,
        "member {at} has exited: {}",
        scene.cluster.member_log_tail(at)
    );
    Ok(())
}
