//! Kernel counters for cgroups, network interfaces and disks. Unreadable counters are omitted.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use super::cgroup::directory;

/// Pressure stall information: the `some` and `full` lines, each with the averages over 10, 60 and 300
/// seconds and the total in microseconds.
pub type Stalls = [[f64; 4]; 2];

/// The statistics of a cgroup.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Group {
    /// The cgroup's path below the mount point.
    pub path: String,
    /// CPU time used, in nanoseconds.
    pub cpu_nanos: Option<f64>,
    /// CPU time used in user mode, in seconds.
    pub cpu_user_s: Option<f64>,
    /// CPU time used in kernel mode, in seconds.
    pub cpu_system_s: Option<f64>,
    /// The CPU weight, in cgroup v1 units.
    pub cpu_shares: Option<f64>,
    /// Memory usage including the page cache, in bytes.
    pub memory_bytes: Option<f64>,
    /// Memory usage without inactive file pages, in bytes.
    pub working_set_bytes: Option<f64>,
    /// Anonymous memory, in bytes.
    pub rss_bytes: Option<f64>,
    /// The number of page faults.
    pub page_faults: Option<f64>,
    /// The number of page faults that read from disk.
    pub major_page_faults: Option<f64>,
    /// How often memory usage has reached the limit.
    pub memory_limit_hits: Option<f64>,
    /// The swap limit in bytes. `None` without one.
    pub swap_limit_bytes: Option<f64>,
    /// The thread limit, or 0 without one.
    pub threads_max: Option<f64>,
    /// Stalls on CPU, memory and I/O. Only cgroup v2 has them.
    pub pressure: [Option<Stalls>; 3],
    /// Elapsed CFS periods, throttled periods and throttled seconds. `None` without a CPU quota.
    pub throttling: Option<[f64; 3]>,
    /// Page cache, in bytes.
    pub cache_bytes: Option<f64>,
    /// Page cache that processes have mapped, in bytes.
    pub mapped_file_bytes: Option<f64>,
    /// Page cache on the active list, in bytes.
    pub active_file_bytes: Option<f64>,
    /// Page cache on the inactive list, in bytes.
    pub inactive_file_bytes: Option<f64>,
    /// Kernel memory, in bytes.
    pub kernel_bytes: Option<f64>,
    /// Swap, in bytes.
    pub swap_bytes: Option<f64>,
    /// The memory limit in bytes, or 0 without one.
    pub memory_limit_bytes: Option<f64>,
    /// The highest memory usage so far, in bytes.
    pub memory_peak_bytes: Option<f64>,
    /// Processes that the OOM killer has killed.
    pub oom_kills: Option<f64>,
    /// CPU time allowed per period, in microseconds. `None` without a limit.
    pub cpu_quota_us: Option<f64>,
    /// The CFS period, in microseconds.
    pub cpu_period_us: Option<f64>,
    /// The number of processes. Only counted for containers.
    pub processes: Option<f64>,
    /// The number of threads.
    pub threads: Option<f64>,
    /// Reads, writes, bytes read and bytes written, by `major:minor` of the disk.
    pub disks: BTreeMap<String, [f64; 4]>,
    /// The PID of any process in the cgroup.
    pub process: Option<u32>,
}

impl Group {
    /// Finds and reads a container's cgroup under the cgroup `pod`. All runtimes include the container ID in
    /// the name.
    pub fn of_container(mount: &Path, pod: &str, id: &str) -> Option<Self> {
        let parent = directory(mount, "memory", pod).0;
        let entries = fs::read_dir(&parent).ok()?.flatten();
        let mut names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        let name = names.find(|name| name.contains(id) && !name.contains("conmon"))?;
        let processes = process_list(parent.join(&name));
        Some(Self {
            processes: Some(processes.lines().count() as f64),
            process: processes.lines().next().and_then(|pid| pid.parse().ok()),
            ..Self::read(mount, &format!("{pod}/{name}"))
        })
    }

    /// Reads a cgroup if it exists.
    pub fn find(mount: &Path, group: &str) -> Option<Self> {
        directory(mount, "memory", group).0.is_dir().then(|| Self::read(mount, group))
    }

    /// Reads a cgroup, except for its processes.
    pub fn read(mount: &Path, group: &str) -> Self {
        let file = |controller: &str, name: &str| text(directory(mount, controller, group).0.join(name));
        let (cpu, memory) = (file("cpu", "cpu.stat"), file("memory", "memory.stat"));
        let waited = value_for_key(&cpu, "throttled_usec").map(|micros| micros / 1e6);
        let waited = waited.or(value_for_key(&cpu, "throttled_time").map(|nanos| nanos / 1e9));
        let periods = value_for_key(&cpu, "nr_periods").filter(|periods| *periods > 0.0);
        let mut disks = BTreeMap::<String, [f64; 4]>::new();
        for row in file("io", "io.stat").lines() {
            let Some((disk, pairs)) = row.split_once(' ') else { continue };
            let of = |key: &str| pairs.split(' ').find_map(|pair| pair.strip_prefix(key)?.parse().ok());
            let numbers = ["rios=", "wios=", "rbytes=", "wbytes="].map(|key| of(key).unwrap_or(0.0));
            disks.insert(disk.to_owned(), numbers);
        }
        for (first, name) in [(0, "blkio.throttle.io_serviced"), (2, "blkio.throttle.io_service_bytes")] {
            for row in file("blkio", name).lines() {
                let (disk, at, number) = match row.split(' ').collect::<Vec<_>>()[..] {
                    [disk, "Read", number] => (disk, first, number),
                    [disk, "Write", number] => (disk, first + 1, number),
                    _ => continue,
                };
                disks.entry(disk.to_owned()).or_default()[at] = number.parse().unwrap_or(0.0);
            }
        }
        let number = |text: &str| text.trim().parse::<f64>().ok();
        let swap = number(&file("memory", "memory.swap.current"));
        // Only the files of one cgroup version exist.
        let either = |v1: &str, v2: &str| file("memory", v1) + &file("memory", v2);
        let limit = either("memory.limit_in_bytes", "memory.max").replace("max", "0");
        let bandwidth =
            ["cpu.cfs_quota_us", "cpu.cfs_period_us", "cpu.max"].map(|name| file("cpu", name)).concat();
        let bandwidth = numbers(&bandwidth);
        let stat = |v1: &str, v2: &str| value_for_key(&memory, v1).or(value_for_key(&memory, v2));
        let usage = number(&either("memory.usage_in_bytes", "memory.current"));
        let (ticks, events) =
            (file("cpuacct", "cpuacct.stat"), either("memory.oom_control", "memory.events"));
        let seconds = |mode: &str| {
            let micros = value_for_key(&cpu, &format!("{mode}_usec"));
            micros.map(|micros| micros / 1e6).or(value_for_key(&ticks, mode).map(|ticks| ticks / 100.0))
        };
        let cpu_nanos = value_for_key(&cpu, "usage_usec").map(|micros| micros * 1e3);
        // The inverse of the kubelet's conversion from shares to a weight.
        let shares =
            number(&file("cpu", "cpu.weight")).map(|n| (2.0 + (n - 1.0) * 262_142.0 / 9_999.0).floor());
        Self {
            path: group.to_owned(),
            cpu_nanos: cpu_nanos.or_else(|| number(&file("cpuacct", "cpuacct.usage"))),
            cpu_user_s: seconds("user"),
            cpu_system_s: seconds("system"),
            cpu_shares: shares.or_else(|| number(&file("cpu", "cpu.shares"))),
            memory_bytes: usage,
            working_set_bytes: usage
                .map(|all| (all - stat("total_inactive_file", "inactive_file").unwrap_or(0.0)).max(0.0)),
            rss_bytes: stat("total_rss", "anon"),
            page_faults: stat("total_pgfault", "pgfault"),
            major_page_faults: stat("total_pgmajfault", "pgmajfault"),
            memory_limit_hits: value_for_key(&events, "max")
                .or_else(|| number(&file("memory", "memory.failcnt"))),
            swap_limit_bytes: number(&file("memory", "memory.swap.max")),
            threads_max: number(&file("pids", "pids.max").replace("max", "0")),
            pressure: ["cpu", "memory", "io"].map(|name| stalls(&file(name, &format!("{name}.pressure")))),
            throttling: periods.map(|periods| {
                [periods, value_for_key(&cpu, "nr_throttled").unwrap_or(0.0), waited.unwrap_or(0.0)]
            }),
            cache_bytes: stat("total_cache", "file"),
            mapped_file_bytes: stat("total_mapped_file", "file_mapped"),
            active_file_bytes: stat("total_active_file", "active_file"),
            inactive_file_bytes: stat("total_inactive_file", "inactive_file"),
            kernel_bytes: value_for_key(&memory, "kernel")
                .or_else(|| number(&file("memory", "memory.kmem.usage_in_bytes"))),
            // Kernels without swap accounting report no swap usage at all. Use 0 in that case, provided that
            // the memory statistics were readable.
            swap_bytes: swap.or(value_for_key(&memory, "total_swap")).or((!memory.is_empty()).then_some(0.0)),
            disks,
            // cgroup v1 reports no limit as a value close to `i64::MAX`.
            memory_limit_bytes: number(&limit).map(|bytes| if bytes > 2_f64.powi(62) { 0.0 } else { bytes }),
            memory_peak_bytes: number(&either("memory.max_usage_in_bytes", "memory.peak")),
            oom_kills: value_for_key(&events, "oom_kill"),
            cpu_quota_us: bandwidth.first().copied().filter(|quota| *quota > 0.0),
            cpu_period_us: bandwidth.get(1).copied(),
            threads: number(&file("pids", "pids.current")),
            processes: None,
            process: None,
        }
    }
}

/// Parses a `*.pressure` file. Old kernels have no `full` line for CPU.
fn stalls(table: &str) -> Option<Stalls> {
    let line = |kind: &str| {
        let pairs = table.lines().find_map(|line| line.strip_prefix(kind))?;
        let of = |key: &str| pairs.split(' ').find_map(|pair| pair.strip_prefix(key)?.parse::<f64>().ok());
        Some(["avg10=", "avg60=", "avg300=", "total="].map(|key| of(key).unwrap_or(0.0)))
    };
    Some([line("some")?, line("full").unwrap_or_default()])
}

/// Returns the PIDs in a cgroup and its descendants, one per line. A container that runs systemd or Docker
/// has all its processes in nested cgroups.
fn process_list(group: PathBuf) -> String {
    let (mut pending, mut list) = (vec![group], String::new());
    while let Some(group) = pending.pop() {
        list.push_str(&text(group.join("cgroup.procs")));
        let entries = fs::read_dir(group).into_iter().flatten().flatten();
        pending.extend(
            entries
                .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
                .map(|entry| entry.path()),
        );
    }
    list
}

/// A device name and its counters.
pub type Row = (String, Vec<f64>);

/// The exported `net/dev` columns, as (index, node_exporter name, cAdvisor name).
pub const INTERFACE_COLUMNS: [(usize, &str, &str); 8] = [
    (0, "receive_bytes", "receive_bytes"),
    (1, "receive_packets", "receive_packets"),
    (2, "receive_errs", "receive_errors"),
    (3, "receive_drop", "receive_packets_dropped"),
    (8, "transmit_bytes", "transmit_bytes"),
    (9, "transmit_packets", "transmit_packets"),
    (10, "transmit_errs", "transmit_errors"),
    (11, "transmit_drop", "transmit_packets_dropped"),
];

/// Returns the interface counters for a process's network namespace. `process` is its `/proc` directory.
pub fn interfaces(process: &Path) -> Vec<Row> {
    let table = text(process.join("net/dev"));
    let rows = table.lines().filter_map(|line| line.split_once(':'));
    rows.map(|(name, rest)| (name.trim().to_owned(), numbers(rest))).collect()
}

/// Whether `name` is the host side of a pod's interface, for Kontiki and common CNI plugins.
pub fn is_pod_interface(name: &str) -> bool {
    ["kp", "veth", "cali", "lxc"].iter().any(|prefix| name.starts_with(prefix))
}

/// Returns the counters for the default route's interface, falling back to the first interface that has a
/// route.
pub fn main_interface(process: &Path) -> Option<Row> {
    let table = text(process.join("net/route"));
    let routes = table.lines().skip(1).filter_map(|line| line.split_once('\t'));
    let (name, _) = routes.min_by_key(|(_, rest)| !rest.starts_with("00000000"))?;
    interfaces(process).into_iter().find(|(known, _)| known == name)
}

/// Returns the `diskstats` counters for each disk, keyed by `major:minor`.
pub fn disks(proc: &Path) -> BTreeMap<String, Row> {
    let row = |line: &str| {
        let mut words = line.split_whitespace();
        let (major, minor, name) = (words.next()?, words.next()?, words.next()?);
        let numbers = words.map(|word| word.parse().unwrap_or(0.0)).collect();
        Some((format!("{major}:{minor}"), (name.to_owned(), numbers)))
    };
    text(proc.join("diskstats")).lines().filter_map(row).collect()
}

/// The text of a file; empty if it cannot be read.
pub fn text(path: PathBuf) -> String {
    fs::read(path).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default()
}

/// Parses whitespace-separated numbers. Invalid fields become 0.
pub fn numbers(text: &str) -> Vec<f64> {
    text.split_whitespace().map(|word| word.parse().unwrap_or(0.0)).collect()
}

/// Returns the value for `key` from text that consists of `key value` lines.
pub fn value_for_key(table: &str, key: &str) -> Option<f64> {
    table.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' ')?.trim().parse().ok())
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Creates a temporary directory with these files.
    pub(crate) fn tree(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (file, content) in files {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
        root
    }

    #[test]
    fn cgroup_v1_and_v2_report_the_same_values() {
        let v1 = [
            ("cpu/pod/c1/cpu.cfs_quota_us", "50000\n"),
            ("cpu/pod/c1/cpu.shares", "2\n"),
            ("cpuacct/pod/c1/cpuacct.usage", "3000000000\n"),
            ("cpuacct/pod/c1/cpuacct.stat", "user 200\nsystem 100\n"),
            ("memory/pod/c1/memory.usage_in_bytes", "90\n"),
            ("memory/pod/c1/memory.failcnt", "6\n"),
            ("cpu/pod/c1/cpu.cfs_period_us", "100000\n"),
            ("pids/pod/c1/pids.current", "5\n"),
            ("memory/pod/c1/memory.limit_in_bytes", "4096\n"),
            ("memory/pod/c1/memory.max_usage_in_bytes", "99\n"),
            ("memory/pod/c1/memory.oom_control", "oom_kill_disable 0\noom_kill 3\n"),
            ("cpu/pod/unlimited/cpu.cfs_quota_us", "-1\n"),
            ("memory/pod/unlimited/memory.limit_in_bytes", "9223372036854771712\n"),
            ("cpu/pod/c1/cpu.stat", "nr_periods 10\nnr_throttled 4\nthrottled_time 500000000\n"),
            ("memory/pod/c1/memory.kmem.usage_in_bytes", "8\n"),
            (
                "memory/pod/c1/memory.stat",
                "cache 1\ntotal_cache 30\ntotal_swap 7\ntotal_inactive_file 20\n\
                 total_active_file 10\ntotal_mapped_file 1\n",
            ),
            ("memory/pod/c1/cgroup.procs", "42\n43\n"),
            ("blkio/pod/c1/blkio.throttle.io_serviced", "8:0 Read 1\n8:0 Write 2\n8:0 Total 3\nTotal 3\n"),
            ("blkio/pod/c1/blkio.throttle.io_service_bytes", "8:0 Read 512\n8:0 Write 1024\n"),
        ];
        let v2 = [
            ("cgroup.controllers", ""),
            ("pod/crio-conmon-c1/cgroup.procs", "9\n"),
            (
                "pod/crio-c1/cpu.stat",
                "usage_usec 3000000\nuser_usec 2000000\nsystem_usec 1000000\n\
                 nr_periods 10\nnr_throttled 4\nthrottled_usec 500000\n",
            ),
            ("pod/crio-c1/cpu.weight", "1\n"),
            ("pod/crio-c1/memory.current", "90\n"),
            (
                "pod/crio-c1/memory.stat",
                "file_mapped 1\nfile 30\ninactive_file 20\nactive_file 10\nkernel 8\n",
            ),
            ("pod/crio-c1/memory.swap.current", "7\n"),
            ("pod/crio-c1/cgroup.procs", "42\n"),
            ("pod/crio-c1/nested/cgroup.procs", "43\n"),
            ("pod/crio-c1/cpu.max", "50000 100000\n"),
            ("pod/crio-c1/pids.current", "5\n"),
            ("pod/crio-c1/memory.max", "4096\n"),
            ("pod/crio-c1/memory.peak", "99\n"),
            ("pod/crio-c1/memory.events", "max 6\noom 4\noom_kill 3\n"),
            ("pod/unlimited/cpu.max", "max 100000\n"),
            ("pod/unlimited/memory.max", "max\n"),
            ("pod/crio-c1/io.stat", "8:0 rbytes=512 wbytes=1024 rios=1 wios=2 dbytes=0 dios=0\n"),
        ];
        let expect = Group {
            throttling: Some([10.0, 4.0, 0.5]),
            cache_bytes: Some(30.0),
            mapped_file_bytes: Some(1.0),
            active_file_bytes: Some(10.0),
            inactive_file_bytes: Some(20.0),
            kernel_bytes: Some(8.0),
            swap_bytes: Some(7.0),
            memory_limit_bytes: Some(4096.0),
            memory_peak_bytes: Some(99.0),
            oom_kills: Some(3.0),
            cpu_quota_us: Some(50_000.0),
            cpu_period_us: Some(100_000.0),
            processes: Some(2.0),
            threads: Some(5.0),
            disks: [("8:0".to_owned(), [1.0, 2.0, 512.0, 1024.0])].into(),
            process: Some(42),
            cpu_nanos: Some(3e9),
            cpu_user_s: Some(2.0),
            cpu_system_s: Some(1.0),
            cpu_shares: Some(2.0),
            memory_bytes: Some(90.0),
            working_set_bytes: Some(70.0),
            memory_limit_hits: Some(6.0),
            ..Group::default()
        };
        for files in [&v1[..], &v2[..]] {
            let mount = tree(files);
            let found = Group::of_container(mount.path(), "/pod", "c1").unwrap();
            assert_eq!(Group { path: String::new(), ..found }, expect);
            assert_eq!(Group::of_container(mount.path(), "/pod", "c2"), None);
            let unlimited = Group::of_container(mount.path(), "/pod", "unlimited").unwrap();
            assert_eq!((unlimited.memory_limit_bytes, unlimited.cpu_quota_us), (Some(0.0), None));
        }
    }

    #[test]
    fn the_main_interface_has_the_default_route() {
        let process = tree(&[
            ("net/route", "Iface\tDestination\nveth0\t0000F40A\t0\neth0\t00000000\t1\n"),
            ("net/dev", "Inter-| Receive\n veth0: 1 2\n  eth0: 3 4\n"),
        ]);
        assert_eq!(main_interface(process.path()), Some(("eth0".to_owned(), vec![3.0, 4.0])));
    }
}
