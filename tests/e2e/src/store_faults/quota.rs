//! Members in a control group of their own, as in a container: with little of a core, or with no more memory.
//!
//! A group counts what its members ask for from then on, and tells how often it held them back: so a run knows that the fault
//! struck. Both versions of control groups are understood.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use harness::process::cpu;
use rustix::process::Pid;

use crate::store_faults::fault::Scene;
use crate::store_faults::limits::{
    POLL, QUOTA_CHANGES_PER_SECOND, QUOTA_CPU_MIN_US, QUOTA_MEMORY, QUOTA_PERIOD_US, READY,
};

const ROOT: &str = "/sys/fs/cgroup";

/// How long it lasts: longer than an election, and some flushes of the state.
const LASTING: Duration = Duration::from_secs(3);

/// What a group is short of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quota {
    /// Time on a core.
    Cpu,
    /// Memory, that of cached files included.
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

/// A group of one process, which goes back to where it was when this is dropped.
struct Group {
    quota: Quota,
    /// Whether all controllers are in one tree.
    unified: bool,
    path: PathBuf,
    process: Option<(Pid, PathBuf)>,
}

impl Group {
    /// Creates a group limited to `amount`: microseconds of CPU time per period, or bytes of memory.
    fn new(quota: Quota, amount: u64) -> anyhow::Result<Self> {
        static MADE: AtomicU64 = AtomicU64::new(0);
        let unified = Path::new(ROOT).join("cgroup.controllers").exists();
        let tree = tree(quota, unified);
        if unified {
            fs::write(tree.join("cgroup.subtree_control"), format!("+{}", quota.controller()))?;
        }
        let number = MADE.fetch_add(1, Ordering::Relaxed);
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

    /// Takes a process in.
    fn take(&mut self, process: Pid) -> anyhow::Result<()> {
        let number = process.as_raw_nonzero();
        let groups = fs::read_to_string(format!("/proc/{number}/cgroup"))?;
        let before = groups.lines().find_map(|line| self.names(line)).context("the group of a process")?;
        let before = tree(self.quota, self.unified).join(before.trim_start_matches('/'));
        self.tell("cgroup.procs", &number.to_string())?;
        self.process = Some((process, before));
        Ok(())
    }

    /// The path in a line of `/proc/PID/cgroup`, if it is about the same tree.
    fn names<'a>(&self, line: &'a str) -> Option<&'a str> {
        let (_, rest) = line.split_once(':')?;
        let (controllers, path) = rest.split_once(':')?;
        let same = match self.unified {
            true => controllers.is_empty(),
            false => controllers.split(',').any(|controller| controller == self.quota.controller()),
        };
        same.then_some(path)
    }

    /// How often it held its process back.
    fn held_back(&self) -> anyhow::Result<u64> {
        let (file, key) = match (self.quota, self.unified) {
            (Quota::Cpu, _) => ("cpu.stat", "nr_throttled "),
            (Quota::Memory, true) => ("memory.events", "max "),
            (Quota::Memory, false) => ("memory.failcnt", ""),
        };
        let told = fs::read_to_string(self.path.join(file))?;
        let times = told.lines().find_map(|line| line.strip_prefix(key));
        Ok(times.with_context(|| format!("{key}in {file}"))?.trim().parse()?)
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        if let Some((process, before)) = &self.process {
            // It may have ended.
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

/// What the machine lacks for a quota, if anything.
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
/// A fixed quota would test the speed of the machine and the build: where they are slow, every call times out.
async fn cpu_quota_us(scene: &Scene, at: usize) -> anyhow::Result<u64> {
    let pid = scene.cluster.pid(at)?.as_raw_nonzero().get().try_into()?;
    let (cpu_before, changes_before) = (cpu(pid)?, scene.record.changed());
    scene.changes_go_on("before the quota").await?;
    let changes = u32::try_from(scene.record.changed() - changes_before)?;
    let per_second = cpu(pid)?.saturating_sub(cpu_before) / changes * QUOTA_CHANGES_PER_SECOND;
    let per_period = Duration::from_micros(QUOTA_PERIOD_US).mul_f64(per_second.as_secs_f64());
    Ok(u64::try_from(per_period.as_micros())?.max(QUOTA_CPU_MIN_US))
}

/// Holds a member back for a while. It may make do, or be ended and started again; the others go on, and what was acknowledged stands.
pub async fn strike(scene: &mut Scene, at: usize, quota: Quota) -> anyhow::Result<()> {
    let amount = match quota {
        Quota::Cpu => cpu_quota_us(scene, at).await?,
        Quota::Memory => QUOTA_MEMORY,
    };
    let mut group = Group::new(quota, amount)?;
    group.take(scene.cluster.pid(at)?)?;
    let begin = Instant::now();
    while begin.elapsed() < READY && !scene.cluster.has_ended(at)? {
        // On a slow machine the member takes longer to reach its memory limit.
        if begin.elapsed() >= LASTING && group.held_back()? > 0 {
            break;
        }
        tokio::time::sleep(POLL).await;
    }
    scene.changes_go_on("while a member is held back").await?;
    scene.seen.add_surely(quota.effect(), group.held_back()?)?;
    drop(group);
    let restarted = scene.restart_if_exited(at).await?;
    ensure!(!restarted || quota == Quota::Memory, "member {at} has ended: {}", scene.cluster.last_words(at));
    Ok(())
}
