//! Cgroups, v1 and v2.
//!
//! Supports both the unified hierarchy (v2) and per-controller hierarchies (v1 and hybrid).
//!
//! libcontainer creates the container cgroups. This module manages the pod and shim cgroups, reads usage
//! statistics, and updates limits at run time.

use std::collections::BTreeMap;
use std::fs;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::path::{Path, PathBuf};

use libcontainer::oci_spec::runtime::LinuxResources;
use proto::cri::{LinuxContainerResources as Resources, PsiData, PsiStats};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use serde::{Deserialize, Serialize};

use super::files::subdirectories;
use crate::error::{Error, Result};
use crate::limits::{CGROUP_CREATE_ATTEMPTS_MAX, KILL_BATCH_PROCESSES_MAX};

/// The standard mount point.
const MOUNT: &str = "/sys/fs/cgroup";

/// How control groups are mounted on this machine.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Layout {
    /// cgroup v2: all controllers in one hierarchy.
    Unified(PathBuf),
    /// cgroup v1: the mount point of each controller (or `name=systemd`).
    PerController(BTreeMap<String, PathBuf>),
}

/// The resource usage of a cgroup.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Usage {
    /// CPU time, in nanoseconds.
    pub cpu_ns: u64,
    /// Memory charged to the cgroup, in bytes.
    pub memory_bytes: u64,
    /// Memory that cannot be reclaimed without swapping, in bytes: charged minus inactive file pages.
    pub working_set_bytes: u64,
    /// Anonymous memory, in bytes.
    pub rss_bytes: u64,
    /// The memory limit in bytes, or 0 if unlimited.
    pub memory_limit_bytes: u64,
    /// Page faults.
    pub page_faults: u64,
    /// Page faults that required disk I/O.
    pub major_page_faults: u64,
    /// Number of processes and threads.
    pub pids: u64,
    /// Pressure stall information for CPU, which needs cgroup v2.
    pub cpu_pressure: Option<PsiStats>,
    /// Pressure stall information for memory.
    pub memory_pressure: Option<PsiStats>,
    /// Pressure stall information for I/O.
    pub io_pressure: Option<PsiStats>,
}

impl Layout {
    /// Detects the layout from the mount table.
    pub fn detect() -> Result<Self> {
        let table = fs::read_to_string("/proc/self/mountinfo")
            .map_err(Error::file("reading", "/proc/self/mountinfo"))?;
        Self::parse(&table)
            .ok_or_else(|| Error::State("no cgroup file system is mounted below /sys/fs/cgroup".into()))
    }

    fn parse(mountinfo: &str) -> Option<Self> {
        let mut controllers = BTreeMap::new();
        let (mut unified, mut is_unified) = (None, false);
        for line in mountinfo.lines() {
            let Some((left, right)) = line.split_once(" - ") else { continue };
            let Some(point) = left.split(' ').nth(4) else { continue };
            let mut fields = right.split(' ');
            let kind = fields.next();
            if point == MOUNT {
                is_unified = kind == Some("cgroup2");
            }
            match (kind, fields.nth(1)) {
                (Some("cgroup2"), _) => unified = unified.or(Some(PathBuf::from(point))),
                (Some("cgroup"), Some(options)) => {
                    for option in options.split(',').filter(|option| *option != "rw" && *option != "ro") {
                        controllers.entry(option.to_string()).or_insert_with(|| PathBuf::from(point));
                    }
                }
                _ => {}
            }
        }
        // As in runc and libcontainer, the topmost mount at the standard path decides. A v2 host may have
        // v1 hierarchies elsewhere, such as `net_cls` for a VPN client.
        if is_unified {
            Some(Self::Unified(MOUNT.into()))
        } else if controllers.is_empty() {
            unified.map(Self::Unified)
        } else {
            Some(Self::PerController(controllers))
        }
    }

    /// Whether the host uses cgroup v2.
    pub fn is_unified(&self) -> bool {
        matches!(self, Self::Unified(_))
    }

    /// Returns the mount points of the v1 hierarchies. Empty on v2.
    pub fn controller_trees(&self) -> Vec<PathBuf> {
        match self {
            Self::Unified(_) => Vec::new(),
            Self::PerController(_) => self.directories(""),
        }
    }

    /// Returns the cgroup's directory for a controller, or `None` if the controller is unavailable.
    fn directory(&self, controller: &str, group: &str) -> Option<PathBuf> {
        let relative = group.trim_start_matches('/');
        match self {
            Self::Unified(root) => Some(root.join(relative)),
            Self::PerController(roots) => roots.get(controller).map(|root| root.join(relative)),
        }
    }

    /// Returns the cgroup's directory in each hierarchy.
    fn directories(&self, group: &str) -> Vec<PathBuf> {
        let relative = group.trim_start_matches('/');
        match self {
            Self::Unified(root) => vec![root.join(relative)],
            Self::PerController(roots) => {
                let mut all: Vec<_> = roots.values().map(|root| root.join(relative)).collect();
                all.sort();
                all.dedup();
                all
            }
        }
    }

    /// Creates a cgroup and its parents. On v1, new cgroups inherit the parent's cpuset, which would
    /// otherwise be empty. On v2, each parent enables its controllers for its children.
    pub fn create(&self, group: &str) -> Result<()> {
        restart_if_parent_is_removed(|| self.create_once(group))
    }

    fn create_once(&self, group: &str) -> Result<()> {
        match self {
            Self::Unified(root) => create_unified(root, group),
            Self::PerController(roots) => {
                for directory in self.directories(group) {
                    fs::create_dir_all(&directory).map_err(Error::file("creating cgroup", &directory))?;
                }
                roots.get("cpuset").map_or(Ok(()), |root| inherit_cpuset(root, group))
            }
        }
    }

    /// Moves a process into a cgroup in every hierarchy where it exists. libcontainer creates container
    /// cgroups only for the controllers that it uses.
    pub fn join(&self, group: &str, pid: u32) -> Result<()> {
        let mut joined = false;
        for directory in self.directories(group).into_iter().filter(|directory| directory.is_dir()) {
            let file = directory.join("cgroup.procs");
            fs::write(&file, pid.to_string()).map_err(Error::file("moving a process into", file))?;
            joined = true;
        }
        if joined { Ok(()) } else { Err(Error::State(format!("there is no cgroup {group:?}"))) }
    }

    /// On v1, moves a process into a cgroup of each hierarchy that libcontainer ignores.
    pub fn join_named(&self, group: &str, pid: u32) -> Result<()> {
        for name in ["name=systemd", "rdma", "misc"] {
            let Some(directory) = self.directory(name, group).filter(|_| !self.is_unified()) else {
                continue;
            };
            fs::create_dir_all(&directory).map_err(Error::file("creating cgroup", &directory))?;
            let file = directory.join("cgroup.procs");
            fs::write(&file, pid.to_string()).map_err(Error::file("moving a process into", file))?;
        }
        Ok(())
    }

    /// Moves a process into a container's cgroup. `init` is a pidfd for the container's first process.
    ///
    /// On v2, a cgroup that delegates controllers to nested cgroups, as systemd and Docker arrange, cannot
    /// contain processes. The process then joins the cgroup of `init`, as in runc. It also does if the
    /// container has moved elsewhere and removed its cgroup.
    pub fn join_container(&self, group: &str, init: BorrowedFd<'_>, pid: u32) -> Result<()> {
        self.join(group, pid).or_else(|error| match unified_group_of(init) {
            Some(current) if self.is_unified() => self.join(&current, pid),
            _ => Err(error),
        })
    }

    /// On v2, creates a container's cgroup and applies its OCI device rules. On v1, libcontainer does this.
    pub fn create_with_devices(&self, group: &str, resources: &LinuxResources) -> Result<()> {
        let Self::Unified(root) = self else { return Ok(()) };
        self.create(group)?;
        let rules = resources.devices().as_deref().unwrap_or_default();
        super::devices::limit(&root.join(group.trim_start_matches('/')), rules)
    }

    /// Revokes access to the host's console, which libcontainer always grants on v1, unless the rules allow
    /// it.
    pub fn deny_console(&self, group: &str, resources: &LinuxResources) -> Result<()> {
        let is_allowed = resources.devices().iter().flatten().any(|rule| {
            rule.allow() && (rule.typ().is_none() || (rule.major(), rule.minor()) == (Some(5), Some(1)))
        });
        match self.directory("devices", group).map(|directory| directory.join("devices.deny")) {
            Some(file) if !is_allowed && file.exists() => {
                fs::write(&file, "c 5:1 rwm").map_err(Error::file("writing", &file))
            }
            _ => Ok(()),
        }
    }

    /// Removes a cgroup and its descendants, which must have no processes. Succeeds if it does not exist.
    pub fn remove(&self, group: &str) -> Result<()> {
        if group.trim_matches('/').is_empty() {
            // The path is empty if pod creation was interrupted early. Never remove the root cgroup.
            return Ok(());
        }
        self.directories(group).iter().try_for_each(|directory| remove_tree(directory))
    }

    /// Removes a cgroup's empty ancestors, up to but not including `top`.
    pub fn remove_empty_parents(&self, group: &str, top: &str) {
        let mut current = Path::new(group).parent();
        while let Some(parent) = current.filter(|parent| parent.starts_with(top) && *parent != Path::new(top))
        {
            for directory in self.directories(&parent.to_string_lossy()) {
                // Fails with `EBUSY` if another pod uses the parent.
                let _ = fs::remove_dir(directory);
            }
            current = parent.parent();
        }
    }

    /// Removes a cgroup's children that have no processes.
    pub fn remove_empty_children(&self, group: &str) {
        for child in self.directories(group).iter().flat_map(|directory| subdirectories(directory)) {
            // Fails with `EBUSY` if the child has processes.
            let _ = fs::remove_dir(child);
        }
    }

    /// Returns the sorted PIDs in a cgroup and its descendants.
    pub fn processes(&self, group: &str) -> Vec<u32> {
        let mut pids = Vec::new();
        for directory in self.directories(group) {
            collect_processes(&directory, &mut pids);
        }
        pids.sort_unstable();
        pids.dedup();
        pids
    }

    /// Thaws a cgroup and its descendants. On v1, a frozen process does not exit even on SIGKILL.
    fn thaw(&self, group: &str) {
        if let (Self::PerController(_), Some(directory)) = (self, self.directory("freezer", group)) {
            thaw_tree(&directory);
        }
    }

    /// Sends SIGKILL to all processes in a cgroup.
    pub fn kill(&self, group: &str) {
        if let Self::Unified(root) = self
            && fs::write(root.join(group.trim_start_matches('/')).join("cgroup.kill"), "1").is_ok()
        {
            return;
        }
        let open = |pid: &u32| {
            let process = pidfd_open(Pid::from_raw(i32::try_from(*pid).ok()?)?, PidfdFlags::empty());
            Some((*pid, process.ok()?))
        };
        for batch in self.processes(group).chunks(KILL_BATCH_PROCESSES_MAX) {
            // A PID may have been reused since it was listed. Open the process first, and then check that it
            // is still a member.
            let opened: Vec<_> = batch.iter().filter_map(open).collect();
            let members = self.processes(group);
            for (_, process) in opened.iter().filter(|(pid, _)| members.binary_search(pid).is_ok()) {
                // The process may have exited already.
                let _ = pidfd_send_signal(process, Signal::KILL);
            }
        }
        self.thaw(group);
    }

    /// Whether a process in this cgroup was OOM-killed.
    pub fn was_oom_killed(&self, group: &str) -> bool {
        let file = if self.is_unified() { "memory.events" } else { "memory.oom_control" };
        self.directory("memory", group)
            .map(|directory| flat_keyed(&directory.join(file)))
            .is_some_and(|keys| keys.get("oom_kill").is_some_and(|count| *count > 0))
    }

    /// Reads a cgroup's usage. Missing files count as zero, because a controller may be disabled.
    pub fn usage(&self, group: &str) -> Usage {
        match self {
            Self::Unified(root) => usage_unified(&root.join(group.trim_start_matches('/'))),
            Self::PerController(_) => self.usage_per_controller(group),
        }
    }

    fn usage_per_controller(&self, group: &str) -> Usage {
        let number = |controller: &str, file: &str| {
            self.directory(controller, group).map_or(0, |directory| read_number(&directory.join(file)))
        };
        let stat = self
            .directory("memory", group)
            .map(|directory| flat_keyed(&directory.join("memory.stat")))
            .unwrap_or_default();
        let key = |name: &str| stat.get(name).copied().unwrap_or(0);
        let memory = number("memory", "memory.usage_in_bytes");
        Usage {
            cpu_ns: number("cpuacct", "cpuacct.usage"),
            memory_bytes: memory,
            working_set_bytes: memory.saturating_sub(key("total_inactive_file")),
            rss_bytes: key("total_rss"),
            memory_limit_bytes: bounded(number("memory", "memory.limit_in_bytes")),
            page_faults: key("total_pgfault"),
            major_page_faults: key("total_pgmajfault"),
            pids: number("pids", "pids.current"),
            ..Usage::default()
        }
    }

    /// Removes the CPU quota from an exited container's cgroup. On v1, a pod's quota cannot be set below that
    /// of any child.
    pub fn lift_quota(&self, group: &str) -> Result<()> {
        self.update(group, &Resources { cpu_quota: -1, ..Resources::default() })
    }

    /// Like [`update`](Self::update), but converts CPU shares to a weight with the formula that libcontainer
    /// uses for containers, so that the weight stays comparable to those of the pod's other containers.
    ///
    /// Fails without writing if a limit's file is missing, unless it is for swap, huge pages or the OOM group,
    /// which a container also starts without.
    pub fn update_container(&self, group: &str, resources: &Resources) -> Result<()> {
        let mut resources = resources.clone();
        if self.is_unified() && resources.cpu_shares > 0 {
            let weight = container_weight(std::mem::take(&mut resources.cpu_shares));
            resources.unified.entry("cpu.weight".into()).or_insert_with(|| weight.to_string());
        }
        for (controller, file, _) in self.settings(&resources) {
            let is_optional = OPTIONAL_PREFIXES.iter().any(|prefix| file.starts_with(prefix));
            if !is_optional && !self.directory(controller, group).is_some_and(|at| at.join(&file).exists()) {
                return Err(Error::State(format!(
                    "cannot set {file}: the container's cgroup has no such file"
                )));
            }
        }
        self.update(group, &resources)
    }

    /// Updates a cgroup's limits. Zero or empty fields in `resources` are left unchanged.
    pub fn update(&self, group: &str, resources: &Resources) -> Result<()> {
        for (controller, file, value) in self.settings(resources) {
            let Some(directory) = self.directory(controller, group) else { continue };
            let path = directory.join(&file);
            if path.exists() {
                fs::write(&path, &value).map_err(Error::file("setting", path))?;
            }
        }
        Ok(())
    }

    fn settings(&self, resources: &Resources) -> Vec<Setting> {
        if self.is_unified() { settings_unified(resources) } else { settings_per_controller(resources) }
    }
}

/// The prefixes of the cgroup files that some kernels lack.
const OPTIONAL_PREFIXES: [&str; 4] = ["hugetlb.", "memory.swap.", "memory.memsw.", "memory.oom.group"];

/// The cgroup file that limits the number of processes and threads.
pub const PROCESSES_MAX: &str = "pids.max";

type Setting = (&'static str, String, String);

/// Converts CPU shares (2..=262144) to a cgroup v2 weight (1..=10000), using the kubelet's formula for pods.
fn weight(shares: i64) -> i64 {
    1 + (shares.clamp(2, 262_144) - 2) * 9999 / 262_142
}

/// Converts CPU shares to a v2 weight as libcontainer, runc and crun do for containers: 1024 shares map to
/// the default weight of 100.
fn container_weight(shares: i64) -> i64 {
    if shares <= 2 {
        return 1;
    }
    let log = (shares as f64).log2();
    (10f64.powf((log * log + 125.0 * log) / 612.0 - 7.0 / 34.0).ceil() as i64).min(10_000)
}

fn settings_unified(resources: &Resources) -> Vec<Setting> {
    let mut all: Vec<Setting> = Vec::new();
    if resources.cpu_shares > 0 {
        all.push(("cpu", "cpu.weight".into(), weight(resources.cpu_shares).to_string()));
    }
    if resources.cpu_quota != 0 {
        let quota = if resources.cpu_quota < 0 { "max".into() } else { resources.cpu_quota.to_string() };
        let period = if resources.cpu_period > 0 { resources.cpu_period } else { 100_000 };
        all.push(("cpu", "cpu.max".into(), format!("{quota} {period}")));
    }
    if resources.memory_limit_in_bytes != 0 {
        let limit = resources.memory_limit_in_bytes;
        all.push(("memory", "memory.max".into(), if limit < 0 { "max".into() } else { limit.to_string() }));
    }
    // The CRI's swap limit includes memory, as in v1. An entry in `unified` takes precedence.
    let (memory, total) = (resources.memory_limit_in_bytes, resources.memory_swap_limit_in_bytes);
    if memory != 0 && total != 0 && !resources.unified.contains_key("memory.swap.max") {
        let swap = if total < 0 { "max".into() } else { total.saturating_sub(memory).max(0).to_string() };
        all.push(("memory", "memory.swap.max".into(), swap));
    }
    // Also limit huge page reservations, so that exceeding the limit makes `mmap` fail instead of killing the
    // process later.
    add_cpuset_and_hugetlb(&mut all, resources, ["max", "rsvd.max"]);
    for (file, value) in &resources.unified {
        if !file.contains('/') {
            all.push(("unified", file.clone(), value.clone()));
        }
    }
    all
}

fn settings_per_controller(resources: &Resources) -> Vec<Setting> {
    let mut all: Vec<Setting> = Vec::new();
    if resources.cpu_shares > 0 {
        all.push(("cpu", "cpu.shares".into(), resources.cpu_shares.to_string()));
    }
    if resources.cpu_period > 0 {
        all.push(("cpu", "cpu.cfs_period_us".into(), resources.cpu_period.to_string()));
    }
    if resources.cpu_quota != 0 {
        all.push(("cpu", "cpu.cfs_quota_us".into(), resources.cpu_quota.to_string()));
    }
    if resources.memory_limit_in_bytes != 0 {
        // The limit of memory plus swap may never be below the memory limit, so it is lifted for the change.
        let has_total = resources.memory_swap_limit_in_bytes != 0;
        let total = |bytes: i64| {
            has_total.then(|| ("memory", "memory.memsw.limit_in_bytes".to_string(), bytes.to_string()))
        };
        all.extend(total(-1));
        all.push(("memory", "memory.limit_in_bytes".into(), resources.memory_limit_in_bytes.to_string()));
        all.extend(total(resources.memory_swap_limit_in_bytes));
    }
    add_cpuset_and_hugetlb(&mut all, resources, ["limit_in_bytes", "rsvd.limit_in_bytes"]);
    // `pids.max` has the same name in v1 and v2, and no dedicated CRI field.
    if let Some(processes) = resources.unified.get(PROCESSES_MAX) {
        all.push(("pids", PROCESSES_MAX.into(), processes.clone()));
    }
    all
}

/// Adds the cpuset and hugetlb settings, which differ between v1 and v2 only in the hugetlb file suffixes.
fn add_cpuset_and_hugetlb(all: &mut Vec<Setting>, resources: &Resources, suffixes: [&str; 2]) {
    for (file, value) in [("cpuset.cpus", &resources.cpuset_cpus), ("cpuset.mems", &resources.cpuset_mems)] {
        if !value.is_empty() {
            all.push(("cpuset", file.into(), value.clone()));
        }
    }
    for limit in &resources.hugepage_limits {
        for suffix in suffixes {
            all.push(("hugetlb", format!("hugetlb.{}.{suffix}", limit.page_size), limit.limit.to_string()));
        }
    }
}

/// Retries cgroup creation, because a stopping pod can remove an empty parent between two `mkdir` calls. A
/// mutex would not help, because shims create cgroups from separate processes.
fn restart_if_parent_is_removed(mut create: impl FnMut() -> Result<()>) -> Result<()> {
    // The kernel returns ENODEV if the parent is removed during the call.
    let is_removed =
        |error: &std::io::Error| matches!(Errno::from_io_error(error), Some(Errno::NOENT | Errno::NODEV));
    for _ in 1..CGROUP_CREATE_ATTEMPTS_MAX {
        match create() {
            Err(Error::File { source, .. }) if is_removed(&source) => {}
            result => return result,
        }
    }
    create()
}

fn create_unified(root: &Path, group: &str) -> Result<()> {
    let mut directory = root.to_path_buf();
    for part in group.split('/').filter(|part| !part.is_empty()) {
        // Enabling controllers fails if the parent cgroup contains processes. The limits of its descendant
        // cgroups are then not enforced.
        let available = fs::read_to_string(directory.join("cgroup.controllers")).unwrap_or_default();
        for controller in available.split_whitespace() {
            let _ = fs::write(directory.join("cgroup.subtree_control"), format!("+{controller}"));
        }
        directory.push(part);
        match fs::create_dir(&directory) {
            Err(error) if error.kind() != std::io::ErrorKind::AlreadyExists => {
                return Err(Error::File { action: "creating cgroup", path: directory, source: error });
            }
            _ => {}
        }
    }
    Ok(())
}

/// Returns the v2 cgroup of the process that a pidfd refers to, or `None` if it has exited.
fn unified_group_of(process: BorrowedFd<'_>) -> Option<String> {
    let field = |path: String, key: &str| {
        fs::read_to_string(path).ok()?.lines().find_map(|line| line.strip_prefix(key)).map(str::to_owned)
    };
    let pid = field(format!("/proc/self/fdinfo/{}", process.as_raw_fd()), "Pid:\t")?;
    field(format!("/proc/{pid}/cgroup"), "0::")
}

fn inherit_cpuset(root: &Path, group: &str) -> Result<()> {
    let mut directory = root.to_path_buf();
    for part in group.split('/').filter(|part| !part.is_empty()) {
        let parent = directory.clone();
        directory.push(part);
        for file in ["cpuset.cpus", "cpuset.mems"] {
            let (from, to) = (parent.join(file), directory.join(file));
            let current = fs::read_to_string(&to).map_err(Error::file("reading", &to))?;
            if current.trim().is_empty() {
                let value = fs::read_to_string(&from).map_err(Error::file("reading", from))?;
                fs::write(&to, value.trim()).map_err(Error::file("setting", to))?;
            }
        }
    }
    Ok(())
}

fn remove_tree(directory: &Path) -> Result<()> {
    let Ok(entries) = fs::read_dir(directory) else { return Ok(()) };
    for entry in entries.flatten().filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())) {
        remove_tree(&entry.path())?;
    }
    match fs::remove_dir(directory) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(Error::File { action: "removing cgroup", path: directory.into(), source: error })
        }
        _ => Ok(()),
    }
}

fn thaw_tree(directory: &Path) {
    // The file does not exist in the root cgroup or without the freezer controller.
    let _ = fs::write(directory.join("freezer.state"), "THAWED");
    for child in subdirectories(directory) {
        thaw_tree(&child);
    }
}

fn collect_processes(directory: &Path, pids: &mut Vec<u32>) {
    let text = fs::read_to_string(directory.join("cgroup.procs")).unwrap_or_default();
    pids.extend(text.lines().filter_map(|line| line.parse::<u32>().ok()));
    for child in subdirectories(directory) {
        collect_processes(&child, pids);
    }
}

fn usage_unified(directory: &Path) -> Usage {
    let cpu = flat_keyed(&directory.join("cpu.stat"));
    let stat = flat_keyed(&directory.join("memory.stat"));
    let key = |name: &str| stat.get(name).copied().unwrap_or(0);
    let memory = read_number(&directory.join("memory.current"));
    Usage {
        cpu_ns: cpu.get("usage_usec").copied().unwrap_or(0).saturating_mul(1000),
        memory_bytes: memory,
        working_set_bytes: memory.saturating_sub(key("inactive_file")),
        rss_bytes: key("anon"),
        memory_limit_bytes: bounded(read_number(&directory.join("memory.max"))),
        page_faults: key("pgfault"),
        major_page_faults: key("pgmajfault"),
        pids: read_number(&directory.join("pids.current")),
        cpu_pressure: pressure(&directory.join("cpu.pressure")),
        memory_pressure: pressure(&directory.join("memory.pressure")),
        io_pressure: pressure(&directory.join("io.pressure")),
    }
}

/// Reads a `*.pressure` file. Its totals are in microseconds, and those of CRI in nanoseconds.
fn pressure(path: &Path) -> Option<PsiStats> {
    let text = fs::read_to_string(path).ok()?;
    let line = |kind: &str| {
        let pairs = text.lines().find_map(|line| line.strip_prefix(kind))?;
        let field = |key: &str| pairs.split(' ').find_map(|pair| pair.strip_prefix(key));
        Some(PsiData {
            total: field("total=")?.parse::<u64>().ok()?.saturating_mul(1000),
            avg10: field("avg10=")?.parse().ok()?,
            avg60: field("avg60=")?.parse().ok()?,
            avg300: field("avg300=")?.parse().ok()?,
        })
    };
    Some(PsiStats { full: line("full"), some: line("some") })
}

/// Maps the kernel's "unlimited" value, a number close to the maximum, to 0.
fn bounded(limit: u64) -> u64 {
    if limit >= 1 << 60 { 0 } else { limit }
}

fn read_number(path: &Path) -> u64 {
    fs::read_to_string(path).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0)
}

fn flat_keyed(path: &Path) -> BTreeMap<String, u64> {
    let text = fs::read_to_string(path).unwrap_or_default();
    let pairs = text.lines().filter_map(|line| line.split_once(' '));
    pairs.filter_map(|(key, value)| Some((key.to_string(), value.trim().parse().ok()?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_layouts_are_recognised_from_the_mount_table() {
        let v2 = "30 24 0:26 / /sys/fs/cgroup rw,nosuid - cgroup2 cgroup2 rw,nsdelegate\n";
        assert!(
            matches!(Layout::parse(v2), Some(Layout::Unified(root)) if root == Path::new("/sys/fs/cgroup"))
        );
        let others = "28 24 0:26 / /run/cilium/cgroupv2 rw - cgroup2 none rw\n\
                      29 24 0:27 / /run/net_cls rw - cgroup net_cls rw,net_cls\n";
        let layout = Layout::parse(&format!("{others}{v2}"));
        assert!(matches!(layout, Some(Layout::Unified(root)) if root == Path::new(MOUNT)));
        let hybrid = "32 31 0:29 / /sys/fs/cgroup/cpu,cpuacct rw - cgroup cgroup rw,cpu,cpuacct\n\
                      41 31 0:38 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n";
        let Some(Layout::PerController(roots)) = Layout::parse(hybrid) else {
            panic!("hybrid is per controller")
        };
        assert_eq!(roots["cpuacct"], Path::new("/sys/fs/cgroup/cpu,cpuacct"));
        assert!(Layout::parse("").is_none());
    }

    #[test]
    fn creation_restarts_only_for_a_removed_parent_and_not_forever() {
        for (errors, is_created) in [
            (&[Errno::NOENT, Errno::NODEV][..], true),
            (&[Errno::ACCESS][..], false),
            (&[Errno::NOENT; CGROUP_CREATE_ATTEMPTS_MAX][..], false),
        ] {
            let mut failures =
                errors.iter().map(|errno| Error::file("creating cgroup", "/a/b")((*errno).into()));
            let result = restart_if_parent_is_removed(|| failures.next().map_or(Ok(()), Err));
            assert_eq!(result.is_ok(), is_created, "{errors:?}");
        }
    }

    #[test]
    fn pressure_is_reported_where_the_kernel_has_it() {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join("cpu.pressure"), "some avg10=1.50 avg60=2.00 avg300=3.00 total=4\n")
            .unwrap();
        let usage = Layout::Unified(root.path().into()).usage("/");
        let some = Some(PsiData { total: 4000, avg10: 1.5, avg60: 2.0, avg300: 3.0 });
        assert_eq!((usage.cpu_pressure, usage.io_pressure), (Some(PsiStats { full: None, some }), None));
    }

    #[test]
    fn shares_become_weights() {
        for (shares, expect) in [(2, 1), (1024, 39), (262_144, 10_000), (0, 1)] {
            assert_eq!(weight(shares), expect, "{shares} shares");
        }
    }

    #[test]
    fn only_given_limits_are_changed() {
        let resources = Resources { memory_limit_in_bytes: 1 << 20, ..Default::default() };
        assert_eq!(settings_unified(&resources), [("memory", "memory.max".into(), "1048576".into())]);
        assert_eq!(
            settings_per_controller(&resources),
            [("memory", "memory.limit_in_bytes".to_string(), "1048576".to_string())]
        );
    }

    #[test]
    fn a_resized_container_gets_the_weight_that_it_would_have_been_created_with() {
        let root = tempfile::tempdir().unwrap();
        let file = root.path().join("cpu.weight");
        fs::write(&file, "").unwrap();
        for (cpu_shares, expect) in [(2, "1"), (102, "17"), (1024, "100"), (262_144, "10000")] {
            let resources = Resources { cpu_shares, ..Default::default() };
            Layout::Unified(root.path().into()).update_container("/", &resources).unwrap();
            assert_eq!(fs::read_to_string(&file).unwrap(), expect);
        }
    }

    #[test]
    fn a_resize_fails_without_the_memory_controller_but_not_without_swap() {
        let root = tempfile::tempdir().unwrap();
        let resources =
            Resources { memory_limit_in_bytes: 8, memory_swap_limit_in_bytes: 8, ..Resources::default() };
        for (layout, file) in [
            (Layout::Unified(root.path().into()), "memory.max"),
            (Layout::PerController([("memory".into(), root.path().into())].into()), "memory.limit_in_bytes"),
        ] {
            assert!(layout.update_container("/", &resources).is_err(), "{file}");
            fs::write(root.path().join(file), "").unwrap();
            layout.update_container("/", &resources).unwrap();
        }
    }

    #[test]
    fn only_v1_has_a_named_hierarchy_to_join() {
        let root = tempfile::tempdir().unwrap();
        let members = || fs::read_to_string(root.path().join("pod/c/cgroup.procs")).ok();
        Layout::Unified(root.path().into()).join_named("/pod/c", 7).unwrap();
        assert_eq!(members(), None);
        for (name, pid) in [("name=systemd", 7), ("rdma", 8), ("misc", 9)] {
            let named = Layout::PerController([(name.to_string(), root.path().to_path_buf())].into());
            named.join_named("/pod/c", pid).unwrap();
            assert_eq!(members(), Some(pid.to_string()));
        }
    }

    #[test]
    fn the_swap_limit_follows_the_memory_limit() {
        let resources =
            Resources { memory_limit_in_bytes: 8, memory_swap_limit_in_bytes: 9, ..Resources::default() };
        let writes = |all: Vec<Setting>| {
            all.iter().map(|(_, file, value)| format!("{file}={value}")).collect::<Vec<_>>()
        };
        assert_eq!(writes(settings_unified(&resources)), ["memory.max=8", "memory.swap.max=1"]);
        assert_eq!(
            writes(settings_per_controller(&resources)),
            ["memory.memsw.limit_in_bytes=-1", "memory.limit_in_bytes=8", "memory.memsw.limit_in_bytes=9"]
        );
    }
}
