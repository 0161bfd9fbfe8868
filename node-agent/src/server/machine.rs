//! `/metrics/node`: basic machine metrics, with node_exporter's names and labels.

use std::{collections::BTreeSet, path::Path};

use jiff::Timestamp;
use prometheus_text::{Format, Kind, Page};

use crate::sys::counters::{self, INTERFACE_COLUMNS, numbers, text, value_for_key};

/// The CPU modes, in `/proc/stat` column order.
const MODES: [&str; 8] = ["user", "nice", "system", "idle", "iowait", "irq", "softirq", "steal"];
/// Ticks per second in `/proc/stat`, fixed by the Linux userspace ABI.
const TICKS_PER_S: f64 = 100.0;
/// The exported `/proc/diskstats` columns, as (index, metric name, scale factor).
const DISK_COLUMNS: [(usize, &str, f64); 8] = [
    (0, "reads_completed", 1.0),
    (2, "read_bytes", 512.0),
    (3, "read_time_seconds", 0.001),
    (4, "writes_completed", 1.0),
    (6, "written_bytes", 512.0),
    (7, "write_time_seconds", 0.001),
    (9, "io_time_seconds", 0.001),
    (10, "io_time_weighted_seconds", 0.001),
];
/// The subset of `snmp` and `netstat` counters that dashboards use.
const NETSTAT: [(&str, &[&str]); 3] = [
    (
        "Tcp",
        &[
            "ActiveOpens",
            "PassiveOpens",
            "CurrEstab",
            "InSegs",
            "OutSegs",
            "RetransSegs",
            "InErrs",
            "OutRsts",
        ],
    ),
    ("TcpExt", &["TCPSynRetrans", "TCPTimeouts", "ListenOverflows", "ListenDrops"]),
    ("Udp", &["InDatagrams", "OutDatagrams", "InErrors", "NoPorts", "RcvbufErrors", "SndbufErrors"]),
];
/// Single-value metrics: name, file and field index.
const SINGLE: [(&str, &str, usize); 7] = [
    ("node_load1", "loadavg", 0),
    ("node_load5", "loadavg", 1),
    ("node_load15", "loadavg", 2),
    ("node_filefd_allocated", "sys/fs/file-nr", 0),
    ("node_filefd_maximum", "sys/fs/file-nr", 2),
    ("node_nf_conntrack_entries", "sys/net/netfilter/nf_conntrack_count", 0),
    ("node_nf_conntrack_entries_limit", "sys/net/netfilter/nf_conntrack_max", 0),
];

/// Renders all metrics from the procfs mounted at `proc`. Performs blocking I/O.
pub fn read(proc: &Path, now: Timestamp) -> String {
    let mut page = Page::new(Format::Plain);
    processors(&mut page, proc);
    memory(&mut page, proc);
    network(&mut page, proc);
    disks(&mut page, proc);
    file_systems(&mut page, proc);
    for (name, file, at) in SINGLE {
        if let Some(number) = numbers(&text(proc.join(file))).get(at) {
            page.family(name, Kind::Gauge, &format!("From /proc/{file}.")).value(&[], *number);
        }
    }
    let uname = rustix::system::uname();
    let words = [uname.machine(), uname.nodename(), uname.release(), uname.sysname(), uname.version()];
    let words = words.map(|word| word.to_str().unwrap_or_default());
    let labels: Vec<_> =
        ["machine", "nodename", "release", "sysname", "version"].into_iter().zip(words).collect();
    page.family("node_uname_info", Kind::Gauge, "System information from uname.").value(&labels, 1.0);
    page.family("node_time_seconds", Kind::Gauge, "System time in seconds since the epoch.")
        .value(&[], now.as_millisecond() as f64 / 1e3);
    page.end()
}

fn processors(page: &mut Page, proc: &Path) {
    let stat = text(proc.join("stat"));
    let mut family = page.family("node_cpu_seconds_total", Kind::Counter, "Time of each CPU in each mode.");
    let cpus = stat.lines().filter_map(|line| line.strip_prefix("cpu")?.split_once(' '));
    for (cpu, ticks) in cpus.filter(|(cpu, _)| !cpu.is_empty()) {
        for (mode, ticks) in MODES.into_iter().zip(numbers(ticks)) {
            family.value(&[("cpu", cpu), ("mode", mode)], ticks / TICKS_PER_S);
        }
    }
    for (name, kind, key) in [
        ("node_boot_time_seconds", Kind::Gauge, "btime"),
        ("node_context_switches_total", Kind::Counter, "ctxt"),
        ("node_procs_running", Kind::Gauge, "procs_running"),
        ("node_procs_blocked", Kind::Gauge, "procs_blocked"),
    ] {
        if let Some(number) = value_for_key(&stat, key) {
            page.family(name, kind, "From /proc/stat.").value(&[], number);
        }
    }
}

fn memory(page: &mut Page, proc: &Path) {
    for (field, rest) in text(proc.join("meminfo")).lines().filter_map(|line| line.split_once(':')) {
        let Some(Ok(kib)) = rest.trim().strip_suffix(" kB").map(str::parse::<f64>) else { continue };
        let name = format!("node_memory_{}_bytes", field.replace('(', "_").replace(')', ""));
        page.family(&name, Kind::Gauge, "From /proc/meminfo.").value(&[], kib * 1024.0);
    }
    let vmstat = text(proc.join("vmstat"));
    for key in ["pgfault", "pgmajfault", "pswpin", "pswpout", "oom_kill"] {
        if let Some(number) = value_for_key(&vmstat, key) {
            page.family(&format!("node_vmstat_{key}"), Kind::Counter, "From /proc/vmstat.")
                .value(&[], number);
        }
    }
}

fn network(page: &mut Page, proc: &Path) {
    let own = proc.join("thread-self");
    // Skip host-side pod interfaces. They would double-count traffic, and add a short-lived time series for
    // every pod.
    let mut interfaces = counters::interfaces(&own);
    interfaces.retain(|(name, _)| !counters::is_pod_interface(name));
    for (at, name, _) in INTERFACE_COLUMNS {
        let name = format!("node_network_{name}_total");
        let mut family = page.family(&name, Kind::Counter, "From /proc/net/dev.");
        for (device, row) in &interfaces {
            family.value(&[("device", device)], row.get(at).copied().unwrap_or(0.0));
        }
    }
    let tables = text(own.join("net/snmp")) + &text(own.join("net/netstat"));
    for (protocol, wanted) in NETSTAT {
        // Each protocol has a header line followed by a line of values.
        let mut rows = tables.lines().filter_map(|line| line.strip_prefix(protocol)?.strip_prefix(':'));
        let Some((names, row)) = rows.next().zip(rows.next()) else { continue };
        for (name, number) in names.split_whitespace().zip(numbers(row)) {
            if wanted.contains(&name) {
                let kind = if name == "CurrEstab" { Kind::Gauge } else { Kind::Counter };
                page.family(&format!("node_netstat_{protocol}_{name}"), kind, "From /proc/net.")
                    .value(&[], number);
            }
        }
    }
}

fn disks(page: &mut Page, proc: &Path) {
    let mut disks = counters::disks(proc);
    disks.retain(|_, (name, _)| is_whole_disk(name));
    for (at, name, unit) in DISK_COLUMNS {
        let name = format!("node_disk_{name}_total");
        let mut family = page.family(&name, Kind::Counter, "From /proc/diskstats.");
        for (device, row) in disks.values() {
            family.value(&[("device", device)], row.get(at).copied().unwrap_or(0.0) * unit);
        }
    }
}

/// Whether `name` is a whole disk. Virtual devices and partitions are excluded, because a sum over all
/// devices would count their I/O twice.
fn is_whole_disk(name: &str) -> bool {
    let stem = name.trim_end_matches(|letter: char| letter.is_ascii_digit());
    let begins = |prefixes: &[&str]| prefixes.iter().any(|prefix| name.starts_with(prefix));
    let is_partition = stem != name && (begins(&["sd", "vd", "xvd", "hd"]) || stem.ends_with('p'));
    !is_partition && !begins(&["loop", "ram", "zram", "fd"])
}

/// Writes filesystem metrics. Only local filesystems are included, because querying an unreachable network
/// filesystem would hang. Each is reported once, even if pods mount it many times.
fn file_systems(page: &mut Page, proc: &Path) {
    let (mounts, mut devices, mut points) =
        (text(proc.join("self/mounts")), BTreeSet::new(), BTreeSet::new());
    let mut found = Vec::new();
    for line in mounts.lines() {
        let [device, point, kind, ..] = line.split(' ').collect::<Vec<_>>()[..] else { continue };
        let point = point.replace("\\040", " ");
        let is_local = device.starts_with("/dev/") || kind == "zfs" || (point == "/" && kind != "rootfs");
        let is_ignored = ["squashfs", "iso9660", "erofs"].contains(&kind) || point.contains("kubernetes.io");
        if is_local
            && !is_ignored
            && devices.insert(device)
            && points.insert(point.clone())
            && let Ok(stat) = rustix::fs::statvfs(point.as_str())
        {
            let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
            let is_read_only = stat.f_flag.contains(rustix::fs::StatVfsMountFlags::RDONLY);
            let (size, free, available) = (bytes(stat.f_blocks), bytes(stat.f_bfree), bytes(stat.f_bavail));
            found.push((
                device,
                kind,
                point,
                [size, free, available, stat.f_files, stat.f_ffree, is_read_only.into()],
            ));
        }
    }
    for (at, name) in
        ["size_bytes", "free_bytes", "avail_bytes", "files", "files_free", "readonly"].iter().enumerate()
    {
        let name = format!("node_filesystem_{name}");
        let mut family = page.family(&name, Kind::Gauge, "From statvfs.");
        for (device, kind, point, row) in &found {
            family.value(&[("device", device), ("fstype", kind), ("mountpoint", point)], row[at] as f64);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::counters::tests::tree;

    #[test]
    fn metrics_use_node_exporter_names() {
        let proc = tree(&[
            ("stat", "cpu  300 0 0 0\ncpu0 150 0 25 1000 0 0 0 0 0 0\nbtime 17\n"),
            ("meminfo", "MemTotal:  16 kB\nActive(anon): 1 kB\nHugePages_Total: 0\n"),
            ("loadavg", "0.5 1.5 2.5 1/100 7\n"),
            ("diskstats", " 8 0 sda 1 0 4 0 2 0 8 0 0 1500 0\n 8 1 sda1 1 0 4 0 2 0 8 0 0 1500 0\n"),
            ("thread-self/net/dev", "eth0: 9 1 0 0 0 0 0 0 7 1 0 3\nveth12: 1 1\n"),
            ("thread-self/net/snmp", "Tcp: MaxConn OutSegs RetransSegs\nTcp: -1 50 2\n"),
            ("thread-self/net/netstat", "TcpExt: TCPSynRetrans\nTcpExt: 1\n"),
            ("self/mounts", "/dev/sda1 / ext4 rw 0 0\n/dev/sda1 /tmp ext4 rw 0 0\nfar:/a /tmp nfs rw 0 0\n"),
        ]);
        let text = read(proc.path(), Timestamp::UNIX_EPOCH);
        for line in [
            r#"node_cpu_seconds_total{cpu="0",mode="user"} 1.5"#,
            r#"node_cpu_seconds_total{cpu="0",mode="idle"} 10"#,
            "node_boot_time_seconds 17",
            "node_memory_MemTotal_bytes 16384",
            "node_memory_Active_anon_bytes 1024",
            "node_load5 1.5",
            r#"node_disk_written_bytes_total{device="sda"} 4096"#,
            r#"node_network_transmit_drop_total{device="eth0"} 3"#,
            "node_netstat_Tcp_RetransSegs 2",
            "node_netstat_TcpExt_TCPSynRetrans 1",
        ] {
            assert!(text.lines().any(|known| known == line), "{line}\n{text}");
        }
        assert!(
            text.contains(r#"node_filesystem_avail_bytes{device="/dev/sda1",fstype="ext4",mountpoint="/"}"#)
        );
        for absent in [r#"cpu="""#, r#""sda1""#, "veth", "/tmp", "MaxConn"] {
            assert!(!text.contains(absent), "{absent}\n{text}");
        }
    }
}
