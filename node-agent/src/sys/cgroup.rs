//! Sets limits on the cgroups of pods and on their parents. The runtime creates these cgroups. CRI cannot limit
//! the parents, and an external runtime neither limits nor removes a pod's cgroup.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use rustix::process::{Pid, Signal, kill_process};

/// Where cgroups are mounted.
pub const MOUNT: &str = "/sys/fs/cgroup";

/// The resource limits of a cgroup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// CPU shares in cgroup v1 units (1024 per CPU).
    pub cpu_shares: i64,
    /// The CPU time per 100 ms, in microseconds. Negative means unlimited, and `None` leaves it unchanged.
    pub cpu_quota_us: Option<i64>,
    /// The memory limit. `None` leaves it unchanged.
    pub memory_bytes: Option<u64>,
    /// The limit on processes and threads. `None` removes it.
    pub pids: Option<u64>,
    /// Huge page limits in bytes, by the kernel's name for the page size, such as `2MB`.
    pub huge_pages: Vec<(String, u64)>,
}

/// Returns a cgroup's directory for a controller, and whether the hierarchy is cgroup v2.
pub(super) fn directory(mount: &Path, controller: &str, group: &str) -> (PathBuf, bool) {
    let is_v2 = mount.join("cgroup.controllers").exists();
    let tree = if is_v2 { mount.to_owned() } else { mount.join(controller) };
    (tree.join(group.trim_start_matches('/')), is_v2)
}

/// Sets a cgroup's limits. Ignores a missing cgroup or controller.
pub fn limit(mount: &Path, group: &str, limits: &Limits) -> io::Result<()> {
    let write = |controller: &str, v1: (&str, String), v2: (&str, String)| {
        let (directory, is_v2) = directory(mount, controller, group);
        let (file, value) = if is_v2 { v2 } else { v1 };
        let path = directory.join(file);
        // The runtime may remove the cgroup at any time.
        if path.exists()
            && let Err(error) = fs::write(&path, value)
            && path.exists()
        {
            return Err(error);
        }
        Ok(())
    };
    // Convert shares to weight as the kubelet does, and as the built-in runtime does for sibling pod cgroups.
    let weight = 1 + (limits.cpu_shares - 2) * 9_999 / 262_142;
    write("cpu", ("cpu.shares", limits.cpu_shares.to_string()), ("cpu.weight", weight.to_string()))?;
    if let Some(quota) = limits.cpu_quota_us {
        let max = if quota < 0 { "max".to_owned() } else { quota.to_string() };
        write("cpu", ("cpu.cfs_quota_us", quota.to_string()), ("cpu.max", max))?;
    }
    let pids = ("pids.max", limits.pids.map_or_else(|| "max".to_owned(), |count| count.to_string()));
    write("pids", pids.clone(), pids)?;
    for (size, bytes) in &limits.huge_pages {
        for prefix in [format!("hugetlb.{size}"), format!("hugetlb.{size}.rsvd")] {
            let (v1, v2) = (format!("{prefix}.limit_in_bytes"), format!("{prefix}.max"));
            write("hugetlb", (v1.as_str(), bytes.to_string()), (v2.as_str(), bytes.to_string()))?;
        }
    }
    let Some(bytes) = limits.memory_bytes else { return Ok(()) };
    write("memory", ("memory.limit_in_bytes", bytes.to_string()), ("memory.max", bytes.to_string()))
}

/// Removes a cgroup and its descendants from all hierarchies, and kills the processes that remain in them.
/// Returns whether it killed any. Their cgroups can be removed only after they have exited.
pub fn remove(mount: &Path, group: &str) -> bool {
    let (unified, is_v2) = directory(mount, "", group);
    if is_v2 {
        return remove_tree(&unified);
    }
    let mut has_killed = false;
    for tree in fs::read_dir(mount).into_iter().flatten().flatten() {
        has_killed |= remove_tree(&tree.path().join(group.trim_start_matches('/')));
    }
    has_killed
}

fn remove_tree(directory: &Path) -> bool {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut has_killed = false;
    for child in entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())) {
        has_killed |= remove_tree(&child.path());
    }
    (fs::remove_dir(directory).is_err() && kill_processes(directory)) || has_killed
}

/// Kills the processes of one cgroup, and returns whether it had any.
fn kill_processes(directory: &Path) -> bool {
    let listed = fs::read_to_string(directory.join("cgroup.procs")).unwrap_or_default();
    // A process in another PID namespace is listed as 0, which is not a valid `Pid`.
    let pids = listed.lines().filter_map(|line| Pid::from_raw(line.parse().ok()?));
    pids.filter(|pid| kill_process(*pid, Signal::KILL).is_ok()).count() > 0
}

/// Returns a cgroup's memory usage in bytes, excluding page cache.
pub fn unreclaimable_bytes(mount: &Path, group: &str) -> Option<u64> {
    let (directory, is_v2) = directory(mount, "memory", group);
    let (usage, prefix) = if is_v2 { ("memory.current", "") } else { ("memory.usage_in_bytes", "total_") };
    let usage: u64 = fs::read_to_string(directory.join(usage)).ok()?.trim().parse().ok()?;
    let stat = fs::read_to_string(directory.join("memory.stat")).ok()?;
    let rows = stat.lines().filter_map(|line| line.strip_prefix(prefix)?.split_once(' '));
    let cache = rows.filter(|(name, _)| ["active_file", "inactive_file", "slab_reclaimable"].contains(name));
    Some(usage.saturating_sub(cache.filter_map(|(_, bytes)| bytes.parse::<u64>().ok()).sum()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_versions_have_their_own_files() {
        let v1 = [
            ("cpu/a/cpu.shares", "", "1024"),
            ("pids/a/pids.max", "", "9"),
            ("hugetlb/a/hugetlb.2MB.limit_in_bytes", "", "7"),
            ("cpu/a/cpu.cfs_quota_us", "", "-1"),
            ("memory/a/memory.limit_in_bytes", "", "4096"),
            ("memory/a/memory.usage_in_bytes", "100", "100"),
            (
                "memory/a/memory.stat",
                "active_file 1\ntotal_active_file 30",
                "active_file 1\ntotal_active_file 30",
            ),
        ];
        let v2 = [
            ("cgroup.controllers", "", ""),
            ("a/cpu.weight", "", "39"),
            ("a/pids.max", "", "9"),
            ("a/hugetlb.2MB.rsvd.max", "", "7"),
            ("a/cpu.max", "", "max"),
            ("a/memory.max", "", "4096"),
            ("a/memory.current", "100", "100"),
            ("a/memory.stat", "anon 70\ninactive_file 30", "anon 70\ninactive_file 30"),
        ];
        for files in [&v1[..], &v2[..]] {
            let mount = tempfile::tempdir().unwrap();
            for (file, before, _) in files {
                let path = mount.path().join(file);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, before).unwrap();
            }
            for group in ["/a", "/missing"] {
                limit(
                    mount.path(),
                    group,
                    &Limits {
                        cpu_shares: 1024,
                        cpu_quota_us: Some(-1),
                        memory_bytes: Some(4096),
                        pids: Some(9),
                        huge_pages: vec![("2MB".into(), 7)],
                    },
                )
                .unwrap();
            }
            for (file, _, after) in files {
                assert_eq!(fs::read_to_string(mount.path().join(file)).unwrap(), *after, "{file}");
            }
            assert_eq!(unreclaimable_bytes(mount.path(), "/a"), Some(70));
            let (empty, _) = directory(mount.path(), "memory", "/a/pod");
            fs::create_dir_all(empty.join("container")).unwrap();
            assert!(!remove(mount.path(), "/a/pod"));
            assert!(!empty.exists());
        }
    }

    #[test]
    fn a_process_that_remains_in_a_removed_cgroup_is_killed() {
        let mount = tempfile::tempdir().unwrap();
        let mut child = std::process::Command::new("sleep").arg("5").spawn().unwrap();
        fs::create_dir_all(mount.path().join("pids/pod/left")).unwrap();
        fs::write(mount.path().join("pids/pod/left/cgroup.procs"), format!("0\n{}\n", child.id())).unwrap();
        assert!(remove(mount.path(), "/pod"));
        assert!(!child.wait().unwrap().success());
    }
}
