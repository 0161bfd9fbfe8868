//! Machine information from `/proc`, `/sys` and the filesystem.

use std::{collections::BTreeMap, fs, path::Path};

/// The sources of the system UUID, in order of preference. Many ARM boards have only the last.
const SYSTEM_UUID_FILES: [&str; 4] = [
    "/sys/class/dmi/id/product_uuid",
    "/proc/device-tree/system-id",
    "/proc/device-tree/vm,uuid",
    "/etc/machine-id",
];

/// The machine's capacity and system information, as reported in Node status.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Facts {
    /// Number of CPUs available to pods.
    pub cpus: u64,
    /// Total memory in bytes, capped by the enclosing cgroup's limit.
    pub memory_bytes: u64,
    /// Preallocated huge page counts, by page size in bytes. Included in `memory_bytes`.
    pub huge_pages: BTreeMap<u64, u64>,
    /// The maximum number of processes and threads.
    pub pids: u64,
    /// Total swap, in bytes.
    pub swap_bytes: u64,
    /// Whether the machine uses the cgroup v2 unified hierarchy.
    pub cgroup_v2: bool,
    /// Whether a top-level cgroup has `memory.swap.max`. The root cgroup never has it.
    pub swap_controller: bool,
    /// Size of the filesystem that holds the agent's root directory, in bytes.
    pub disk_bytes: u64,
    /// `/etc/machine-id`.
    pub machine_id: String,
    /// The firmware's UUID, or else the machine ID.
    pub system_uuid: String,
    /// The kernel's boot ID, which changes on every boot.
    pub boot_id: String,
    /// `uname -r`.
    pub kernel: String,
    /// `PRETTY_NAME` of os-release.
    pub os_image: String,
    /// The CPU architecture in Go's notation, such as `amd64`.
    pub architecture: String,
    /// Whether the kernel enforces AppArmor profiles.
    pub apparmor: bool,
}

/// Node-wide CPU and memory usage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Consumption {
    /// CPU time used since boot, in nanoseconds.
    pub cpu_nanos: u64,
    /// Memory in use, including reclaimable memory, in bytes.
    pub memory_usage_bytes: u64,
    /// The memory working set, in bytes.
    pub working_set_bytes: u64,
    /// Anonymous memory, bytes.
    pub rss_bytes: u64,
    /// Memory available, bytes.
    pub available_bytes: u64,
    /// Swap usage in bytes.
    pub swap_bytes: u64,
}

impl Facts {
    /// Reads the machine's information. Unreadable values are empty or zero, so that the node can still run.
    pub fn read(root_dir: &Path) -> Self {
        Self {
            cpus: crate::cpu::topology::count(Path::new("/sys")),
            memory_bytes: memory_total(),
            huge_pages: huge_pages(),
            pids: processes().1,
            swap_bytes: meminfo(&line("/proc/meminfo"), "SwapTotal"),
            cgroup_v2: Path::new("/sys/fs/cgroup/cgroup.controllers").exists(),
            swap_controller: fs::read_dir("/sys/fs/cgroup").is_ok_and(|groups| {
                groups.flatten().any(|group| group.path().join("memory.swap.max").exists())
            }),
            disk_bytes: disk(root_dir).map_or(0, |(total, _)| total),
            machine_id: first_text(&["/etc/machine-id", "/var/lib/dbus/machine-id"]),
            system_uuid: first_text(&SYSTEM_UUID_FILES),
            boot_id: line("/proc/sys/kernel/random/boot_id"),
            kernel: rustix::system::uname().release().to_string_lossy().into_owned(),
            os_image: os_image(),
            architecture: api::architecture().to_owned(),
            apparmor: line("/sys/module/apparmor/parameters/enabled") == "Y",
        }
    }

    /// Returns the memory capacity in bytes, excluding huge pages.
    pub fn ordinary_memory_bytes(&self) -> u64 {
        self.memory_bytes.saturating_sub(self.huge_pages.iter().map(|(size, count)| size * count).sum())
    }
}

impl Consumption {
    /// Reads the current usage from `/proc`.
    pub fn read() -> Self {
        let memory = fs::read_to_string("/proc/meminfo").unwrap_or_default();
        let field = |name: &str| meminfo(&memory, name);
        let total = field("MemTotal");
        let available = field("MemAvailable");
        Self {
            cpu_nanos: cpu_nanos(&fs::read_to_string("/proc/stat").unwrap_or_default()),
            memory_usage_bytes: total.saturating_sub(field("MemFree")),
            working_set_bytes: total.saturating_sub(available),
            rss_bytes: field("AnonPages"),
            available_bytes: available,
            swap_bytes: field("SwapTotal").saturating_sub(field("SwapFree")),
        }
    }
}

/// Returns the machine's boot time.
pub fn boot_time() -> jiff::Timestamp {
    let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
    let seconds = stat.lines().find_map(|line| line.strip_prefix("btime ")?.trim().parse().ok());
    jiff::Timestamp::from_second(seconds.unwrap_or(0)).unwrap_or_default()
}

/// Returns the total and available bytes on the filesystem that contains `path`.
pub fn disk(path: &Path) -> Option<(u64, u64)> {
    let stat = rustix::fs::statvfs(path).ok()?;
    Some((stat.f_blocks.saturating_mul(stat.f_frsize), stat.f_bavail.saturating_mul(stat.f_frsize)))
}

/// Returns the total and free inodes of the filesystem that contains `path`.
pub fn inodes(path: &Path) -> Option<(u64, u64)> {
    let stat = rustix::fs::statvfs(path).ok()?;
    Some((stat.f_files, stat.f_ffree))
}

fn memory_total() -> u64 {
    let machine = meminfo(&fs::read_to_string("/proc/meminfo").unwrap_or_default(), "MemTotal");
    let cgroup = ["/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes"]
        .iter()
        .find_map(|path| fs::read_to_string(path).ok()?.trim().parse::<u64>().ok());
    cgroup.map_or(machine, |limit| limit.min(machine))
}

fn huge_pages() -> BTreeMap<u64, u64> {
    let pool = |entry: fs::DirEntry| {
        let name = entry.file_name().into_string().ok()?;
        let kib: u64 = name.strip_prefix("hugepages-")?.strip_suffix("kB")?.parse().ok()?;
        Some((kib * 1024, fs::read_to_string(entry.path().join("nr_hugepages")).ok()?.trim().parse().ok()?))
    };
    fs::read_dir("/sys/kernel/mm/hugepages").into_iter().flatten().flatten().filter_map(pool).collect()
}

fn meminfo(table: &str, name: &str) -> u64 {
    let found = table.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    let kib = found.and_then(|rest| rest.split_whitespace().next()?.parse::<u64>().ok());
    kib.unwrap_or(0).saturating_mul(1024)
}

/// Returns busy CPU time in nanoseconds: the sum of user, nice, system, irq, softirq and steal in the first
/// line of `/proc/stat`. One tick is 10 ms.
fn cpu_nanos(stat: &str) -> u64 {
    let fields: Vec<u64> =
        stat.lines().next().unwrap_or("").split_whitespace().skip(1).filter_map(|f| f.parse().ok()).collect();
    let busy = [0, 1, 2, 5, 6, 7].iter().filter_map(|i| fields.get(*i)).sum::<u64>();
    busy.saturating_mul(10_000_000)
}

/// Returns the number of PIDs in use and the PID limit.
pub fn processes() -> (u64, u64) {
    let load = line("/proc/loadavg");
    let total = load.split_whitespace().nth(3).and_then(|f| f.split('/').nth(1)?.parse().ok());
    let limit = |name: &&str| line(&format!("/proc/sys/kernel/{name}")).parse::<u64>().ok();
    (total.unwrap_or(0), ["pid_max", "threads-max"].iter().filter_map(limit).min().unwrap_or(0))
}

fn line(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default().trim().to_owned()
}

/// Returns the text of the first file that has any. Device tree strings end with a NUL byte.
fn first_text(paths: &[&str]) -> String {
    let mut texts = paths.iter().map(|path| line(path).trim_end_matches('\0').to_owned());
    texts.find(|text| !text.is_empty()).unwrap_or_default()
}

fn os_image() -> String {
    let text = first_text(&["/etc/os-release", "/usr/lib/os-release"]);
    let value = text.lines().find_map(|line| line.strip_prefix("PRETTY_NAME="));
    value.map_or_else(|| "Linux".to_owned(), |v| v.trim_matches('"').to_owned())
}

#[cfg(test)]
mod tests {
    use super::{cpu_nanos, meminfo};

    #[test]
    fn an_identifier_comes_from_the_first_file_that_exists() {
        let dir = crate::sys::counters::tests::tree(&[("b", "id\0"), ("c", "other\n")]);
        let paths = ["a", "b", "c"].map(|name| dir.path().join(name).display().to_string());
        assert_eq!(super::first_text(&paths.each_ref().map(String::as_str)), "id");
    }

    #[test]
    fn meminfo_is_kibibytes() {
        let table = "MemTotal:       16 kB\nMemFree:  4 kB\n";
        assert_eq!(meminfo(table, "MemTotal"), 16 * 1024);
        assert_eq!(meminfo(table, "MemAvailable"), 0);
    }

    #[test]
    fn processor_time_leaves_out_idle_and_wait() {
        assert_eq!(cpu_nanos("cpu  1 2 3 100 100 4 5 6 0 0\n"), 21 * 10_000_000);
    }
}
