//! The process's memory limit. Queues and responses are bounded by fractions of it.

use std::fs;
use std::path::Path;

/// The cgroup mount point.
const GROUPS: &str = "/sys/fs/cgroup";

/// Returns the process's memory limit in bytes: physical memory or the cgroup limit, whichever is lower.
pub fn bytes_max() -> usize {
    let machine = machine_bytes();
    let own = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    limit(Path::new(GROUPS), &own).map_or(machine, |limit| limit.min(machine))
}

#[cfg(target_os = "linux")]
fn machine_bytes() -> usize {
    let machine = rustix::system::sysinfo();
    (machine.totalram as usize).saturating_mul(machine.mem_unit as usize)
}

#[cfg(not(target_os = "linux"))]
fn machine_bytes() -> usize {
    crate::limits::MACHINE_MEMORY_BYTES
}

/// Returns the lowest limit of the cgroups in `/proc/PID/cgroup` and their ancestors; see cgroups(7). In a
/// container the paths may refer to the host, so missing cgroups are ignored.
fn limit(groups: &Path, own: &str) -> Option<usize> {
    let limits = own.lines().filter_map(|line| {
        let (_, rest) = line.split_once(':')?;
        let (controllers, path) = rest.split_once(':')?;
        let (root, file) = match controllers {
            "" => (groups.to_owned(), "memory.max"),
            some if some.split(',').any(|one| one == "memory") => {
                (groups.join("memory"), "memory.limit_in_bytes")
            }
            _ => return None,
        };
        let group = Path::new(path.trim_start_matches('/'));
        let read = |group: &Path| fs::read_to_string(root.join(group).join(file)).ok()?.trim().parse().ok();
        group.ancestors().filter_map(read).min()
    });
    limits.min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_ancestor_cgroup_limit_applies() {
        let groups = tempfile::tempdir().unwrap();
        let write = |file: &str, text: &str| {
            let file = groups.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
        };
        let limit = |own| limit(groups.path(), own);
        assert_eq!(limit("0::/\n"), None);
        write("pods/memory.max", "300\n");
        write("pods/one/memory.max", "max\n");
        write("pods/two/memory.max", "200\n");
        assert_eq!(limit("0::/pods/one\n"), Some(300));
        assert_eq!(limit("0::/pods/two\n"), Some(200));
        write("memory/memory.limit_in_bytes", "100\n");
        write("memory/one/memory.limit_in_bytes", "9223372036854771712\n");
        assert_eq!(limit("5:cpu,memory:/one\n1:name=systemd:/pods\n"), Some(100));
        assert_eq!(limit("5:memory:/on/the/host\n0::/\n"), Some(100), "seen from a container");
    }

    #[test]
    fn the_memory_limit_is_plausible() {
        assert!(bytes_max() > 16 << 20);
    }
}
