//! How much memory this process may use. Queues and answers are bounded by a part of it.

use std::fs;
use std::path::Path;

/// The control groups of the machine.
const GROUPS: &str = "/sys/fs/cgroup";

/// Bytes of memory that this process may use: those of the machine, or fewer if its control group has a limit, as that
/// of a container.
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

/// The lowest limit of the groups that `/proc/PID/cgroup` names, and of all groups above them; see cgroups(7). In a
/// container the paths may be those of the host: a group that is not found has no limit.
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
    fn the_lowest_limit_of_all_groups_above_counts() {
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
    fn a_process_may_have_something() {
        assert!(bytes_max() > 16 << 20);
    }
}
