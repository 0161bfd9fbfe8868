//! `/metrics/cadvisor`: the resource usage of cgroups, with the cAdvisor names and labels that common
//! dashboards and alerts expect.

use std::path::Path;

use prometheus_text::{Format, Kind, Page};

use super::usage::{Cgroup, Disk, Snapshot};
use crate::{
    shared::Shared,
    sys::counters::{self, Group, INTERFACE_COLUMNS, Row},
};

/// The labels of a cgroup's series. Queries use `image!=""` or `container!=""` to select containers, and
/// `id="/"` to select the node.
type Labels<'a> = [(&'static str, &'a str); 6];

/// A cgroup with its labels and filesystem.
type Series<'a> = (Labels<'a>, &'a Cgroup, Option<&'a Disk>);

/// A metric's name after `container_`, its help text and its value accessor.
type Metric<T> = (&'static str, &'static str, fn(&T) -> Option<f64>);

const COUNTERS: [Metric<Group>; 13] = [
    ("cpu_user_seconds_total", "CPU time in user mode.", |g| g.cpu_user_s),
    ("cpu_system_seconds_total", "CPU time in kernel mode.", |g| g.cpu_system_s),
    ("cpu_cfs_periods_total", "Number of elapsed CFS periods.", |g| Some(g.throttling?[0])),
    ("cpu_cfs_throttled_periods_total", "Number of throttled CFS periods.", |g| Some(g.throttling?[1])),
    ("cpu_cfs_throttled_seconds_total", "Total time throttled.", |g| Some(g.throttling?[2])),
    ("memory_failcnt", "Number of times that memory usage reached the limit.", |g| g.memory_limit_hits),
    // Only containers count their processes. Their parents would report the same kills again.
    ("oom_events_total", "Number of OOM-killed processes.", |g| g.processes.and(g.oom_kills)),
    ("pressure_cpu_waiting_seconds_total", "Time that a task waited for CPU.", |g| stalled_s(g, 0, 0)),
    ("pressure_cpu_stalled_seconds_total", "Time that all tasks waited for CPU.", |g| stalled_s(g, 0, 1)),
    ("pressure_memory_waiting_seconds_total", "Time that a task waited for memory.", |g| stalled_s(g, 1, 0)),
    ("pressure_memory_stalled_seconds_total", "Time that all tasks waited for memory.", |g| {
        stalled_s(g, 1, 1)
    }),
    ("pressure_io_waiting_seconds_total", "Time that a task waited for I/O.", |g| stalled_s(g, 2, 0)),
    ("pressure_io_stalled_seconds_total", "Time that all tasks waited for I/O.", |g| stalled_s(g, 2, 1)),
];

const GAUGES: [Metric<Group>; 18] = [
    ("memory_working_set_bytes", "Current working set.", |g| g.working_set_bytes),
    ("memory_usage_bytes", "Memory usage including the page cache.", |g| g.memory_bytes),
    ("memory_rss", "Anonymous memory, in bytes.", |g| g.rss_bytes),
    ("memory_cache", "Page cache, in bytes.", |g| g.cache_bytes),
    ("memory_mapped_file", "Mapped page cache, in bytes.", |g| g.mapped_file_bytes),
    ("memory_total_active_file_bytes", "Active page cache.", |g| g.active_file_bytes),
    ("memory_total_inactive_file_bytes", "Inactive page cache.", |g| g.inactive_file_bytes),
    ("memory_kernel_usage", "Kernel memory, in bytes.", |g| g.kernel_bytes),
    ("memory_swap", "Swap in use, in bytes.", |g| g.swap_bytes),
    ("memory_max_usage_bytes", "Peak memory usage.", |g| g.memory_peak_bytes),
    ("processes", "Number of processes.", |g| g.processes),
    ("threads", "Number of threads.", |g| g.threads),
    ("threads_max", "Thread limit, or 0.", |g| g.threads_max),
    ("spec_memory_limit_bytes", "Memory limit, or 0.", |g| g.memory_limit_bytes),
    ("spec_memory_swap_limit_bytes", "Swap limit, or 0.", |g| {
        g.swap_limit_bytes.or(g.swap_bytes.and(Some(0.0)))
    }),
    ("spec_cpu_quota", "CFS quota, in microseconds.", |g| g.cpu_quota_us),
    ("spec_cpu_period", "CFS period, in microseconds.", |g| g.cpu_period_us),
    ("spec_cpu_shares", "CPU shares.", |g| g.cpu_shares),
];

const FILESYSTEM: [Metric<Disk>; 4] = [
    ("fs_usage_bytes", "Bytes used on the filesystem.", |disk| Some(disk.bytes[2] as f64)),
    ("fs_limit_bytes", "Size of the filesystem.", |disk| Some(disk.bytes[1] as f64)),
    ("fs_inodes_free", "Number of free inodes.", |disk| Some(disk.inodes[0] as f64)),
    ("fs_inodes_total", "Number of inodes.", |disk| Some(disk.inodes[1] as f64)),
];

/// Renders the metrics of the node, its pods and their running containers.
pub async fn of_containers(shared: &Shared) -> String {
    let snapshot = Box::pin(Snapshot::take(shared)).await;
    let machine = [shared.facts.cpus, shared.facts.memory_bytes];
    let write = move || write(&snapshot, Path::new("/proc"), machine);
    tokio::task::spawn_blocking(write).await.unwrap_or_default()
}

fn stalled_s(group: &Group, resource: usize, kind: usize) -> Option<f64> {
    Some(group.pressure[resource]?[kind][3] / 1e6)
}

fn labels<'a>(
    cgroup: &'a Cgroup,
    [namespace, pod]: [&'a str; 2],
    [container, image, name]: [&'a str; 3],
) -> Labels<'a> {
    let id = cgroup.counters.path.as_str();
    [
        ("container", container),
        ("id", id),
        ("image", image),
        ("name", name),
        ("namespace", namespace),
        ("pod", pod),
    ]
}

fn write(snapshot: &Snapshot, proc: &Path, [cpus, memory_bytes]: [u64; 2]) -> String {
    let node = labels(&snapshot.node, [""; 2], [""; 3]);
    let mut all: Vec<Series<'_>> = vec![(node, &snapshot.node, Some(&snapshot.disk))];
    let mut networks = vec![(node, snapshot.interfaces.as_slice())];
    all.extend(snapshot.system.iter().map(|(_, cgroup)| (labels(cgroup, [""; 2], [""; 3]), cgroup, None)));
    for pod in &snapshot.pods {
        let names = [pod.metadata.namespace.as_str(), pod.metadata.name.as_str()];
        all.push((labels(&pod.cgroup, names, [""; 3]), &pod.cgroup, None));
        // cAdvisor attributes traffic to the pause container, so queries expect an image and a name.
        let sandbox = labels(&pod.cgroup, names, ["", "pause", pod.sandbox_id.as_str()]);
        networks.push((sandbox, pod.interfaces.as_slice()));
        for one in &pod.containers {
            let container = [one.name.as_str(), one.image.as_str(), one.id.as_str()];
            all.push((labels(&one.cgroup, names, container), &one.cgroup, one.layer.as_ref()));
        }
    }
    let mut page = Page::new(Format::Plain);
    page.family("machine_cpu_cores", Kind::Gauge, "Number of logical CPUs.").value(&[], cpus as f64);
    page.family("machine_memory_bytes", Kind::Gauge, "Total memory, in bytes.")
        .value(&[], memory_bytes as f64);
    page.family("container_scrape_error", Kind::Gauge, "1 if the containers could not be listed.")
        .value(&[], f64::from(u8::from(snapshot.error.is_some())));
    cgroups(&mut page, &all, snapshot.at.as_second());
    page_faults(&mut page, &all);
    disks(&mut page, &all, proc);
    network(&mut page, &networks);
    page.end()
}

fn cgroups(page: &mut Page, all: &[Series<'_>], now_s: i64) {
    let mut write =
        |name: &str, kind: Kind, help: &str, more: &[(&str, &str)], of: &dyn Fn(&Cgroup) -> Option<f64>| {
            let name = format!("container_{name}");
            let mut family = page.family(&name, kind, help);
            for (labels, cgroup, _) in all {
                if let Some(value) = of(cgroup) {
                    family.value(&[&labels[..], more].concat(), value);
                }
            }
        };
    let cpu = |cgroup: &Cgroup| cgroup.counters.cpu_nanos.map(|nanos| nanos / 1e9);
    write("cpu_usage_seconds_total", Kind::Counter, "CPU time consumed.", &[("cpu", "total")], &cpu);
    let created = |cgroup: &Cgroup| Some(cgroup.created_at.as_second() as f64);
    write("start_time_seconds", Kind::Gauge, "Unix time of creation.", &[], &created);
    write("last_seen", Kind::Gauge, "Unix time when last seen running.", &[], &|_| Some(now_s as f64));
    for (name, help, of) in COUNTERS {
        write(name, Kind::Counter, help, &[], &|cgroup| of(&cgroup.counters));
    }
    for (name, help, of) in GAUGES {
        write(name, Kind::Gauge, help, &[], &|cgroup| of(&cgroup.counters));
    }
}

/// Both scopes include nested cgroups, because cgroup v2 does not count them separately.
fn page_faults(page: &mut Page, all: &[Series<'_>]) {
    let mut family = page.family("container_memory_failures_total", Kind::Counter, "Number of page faults.");
    for (labels, cgroup, _) in all {
        let group = &cgroup.counters;
        for (kind, count) in [("pgfault", group.page_faults), ("pgmajfault", group.major_page_faults)] {
            let Some(count) = count else { continue };
            for scope in ["container", "hierarchy"] {
                family.value(&[&labels[..], &[("failure_type", kind), ("scope", scope)]].concat(), count);
            }
        }
    }
}

fn disks(page: &mut Page, all: &[Series<'_>], proc: &Path) {
    let disks = counters::disks(proc);
    let device =
        |number: &str| disks.get(number).map_or(number.to_owned(), |(name, _)| format!("/dev/{name}"));
    for (name, help, of) in FILESYSTEM {
        let name = format!("container_{name}");
        let mut family = page.family(&name, Kind::Gauge, help);
        for (labels, _, disk) in all {
            let Some(disk) = *disk else { continue };
            let device = device(&disk.device);
            family.value(&[&labels[..], &[("device", device.as_str())]].concat(), of(disk).unwrap_or(0.0));
        }
    }
    for (at, name) in ["reads", "writes", "reads_bytes", "writes_bytes"].iter().enumerate() {
        let name = format!("container_fs_{name}_total");
        let mut family = page.family(&name, Kind::Counter, "Cumulative disk I/O, by device.");
        for (labels, cgroup, _) in all {
            for (number, counts) in &cgroup.counters.disks {
                let device = device(number);
                family.value(&[&labels[..], &[("device", device.as_str())]].concat(), counts[at]);
            }
        }
    }
}

fn network(page: &mut Page, networks: &[(Labels<'_>, &[Row])]) {
    for (at, _, name) in INTERFACE_COLUMNS {
        let name = format!("container_network_{name}_total");
        let mut family = page.family(&name, Kind::Counter, "Cumulative network traffic, by interface.");
        for (labels, interfaces) in networks {
            for (interface, row) in *interfaces {
                let labels = [&labels[..], &[("interface", interface.as_str())]].concat();
                family.value(&labels, row.get(at).copied().unwrap_or(0.0));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{server::usage::tests::snapshot, sys::counters::tests::tree};

    #[test]
    fn series_have_the_labels_that_dashboards_select_by() {
        let proc = tree(&[("diskstats", " 8 0 sda 0\n")]);
        let text = write(&snapshot(), proc.path(), [2, 4096]);
        let (id, names) = ("/kubepods/burstable/podp", r#"namespace="ns",pod="p""#);
        let node = r#"container="",id="/",image="",name="",namespace="",pod="""#;
        let pod = format!(r#"container="",id="{id}",image="",name="",{names}"#);
        let sandbox = format!(r#"container="",id="{id}",image="pause",name="p",{names}"#);
        let labels = format!(r#"container="a",id="{id}/p-a",image="web:1",name="p-a",{names}"#);
        for line in [
            format!("container_cpu_usage_seconds_total{{{node},cpu=\"total\"}} 20"),
            format!("container_fs_limit_bytes{{{node},device=\"/dev/sda\"}} 100"),
            format!("container_memory_working_set_bytes{{{pod}}} 8000"),
            format!("container_network_receive_bytes_total{{{sandbox},interface=\"eth0\"}} 900"),
            format!("container_start_time_seconds{{{labels}}} 5"),
            format!("container_last_seen{{{labels}}} 9"),
            format!("container_spec_memory_swap_limit_bytes{{{labels}}} 10"),
            format!(
                "container_memory_failures_total{{{labels},failure_type=\"pgfault\",scope=\"container\"}} 3"
            ),
            format!("container_cpu_cfs_throttled_periods_total{{{labels}}} 4"),
            format!("container_pressure_cpu_stalled_seconds_total{{{labels}}} 0.5"),
            format!("container_fs_writes_bytes_total{{{labels},device=\"/dev/sda\"}} 1024"),
        ] {
            assert!(text.lines().any(|known| known == line), "{line}\n{text}");
        }
        assert_eq!(text.matches("container_oom_events_total{").count(), 1, "a kill is reported once");
        assert!(!text.contains(&format!("container_processes{{{pod}}}")), "a process is counted once");
        assert!(!text.contains("container_memory_cache{"), "what is not known is left out");
        assert_eq!(text.matches(r#"interface="eth0"} 900"#).count(), 1, "traffic is reported once per pod");
    }
}
