//! `/metrics/cadvisor`: container resource usage, with the cAdvisor names and labels that common dashboards
//! and alerts expect.
//!
//! CPU and memory usage come from the runtime. Values that CRI lacks are read from container cgroups and
//! `/proc`.

use std::{
    collections::{BTreeMap, HashMap},
    fs,
    path::Path,
};

use prometheus_text::{Format, Kind, Page};

use crate::{
    cri::{self, Selector, labels, v1},
    resources::{self, Qos},
    shared::Shared,
    sys::{
        cgroup,
        counters::{self, Group, INTERFACE_COLUMNS},
    },
};

/// The statistics of one container.
struct Container {
    stats: v1::ContainerStats,
    /// The `image` label. Prometheus queries use `image!=""` to distinguish container series from pod series.
    image: String,
    created_at_s: i64,
    seen_at_s: i64,
    group: Group,
}

/// A container metric's name, type, help text and value accessor.
type ContainerMetric = (&'static str, Kind, &'static str, fn(&Container) -> Option<f64>);

const CONTAINER_METRICS: [ContainerMetric; 19] = [
    ("container_cpu_usage_seconds_total", Kind::Counter, "Cumulative CPU time consumed, in seconds.", |c| {
        Some(c.stats.cpu.as_ref()?.usage_core_nano_seconds.as_ref()?.value as f64 / 1e9)
    }),
    ("container_cpu_cfs_periods_total", Kind::Counter, "Number of elapsed CFS periods.", |c| {
        Some(c.group.throttling?[0])
    }),
    ("container_cpu_cfs_throttled_periods_total", Kind::Counter, "Number of throttled CFS periods.", |c| {
        Some(c.group.throttling?[1])
    }),
    ("container_cpu_cfs_throttled_seconds_total", Kind::Counter, "Total time throttled, in seconds.", |c| {
        Some(c.group.throttling?[2])
    }),
    ("container_memory_working_set_bytes", Kind::Gauge, "Current working set, in bytes.", |c| {
        Some(c.stats.memory.as_ref()?.working_set_bytes.as_ref()?.value as f64)
    }),
    ("container_memory_usage_bytes", Kind::Gauge, "Memory usage including the page cache.", |c| {
        Some(c.stats.memory.as_ref()?.usage_bytes.as_ref()?.value as f64)
    }),
    ("container_memory_rss", Kind::Gauge, "Anonymous memory, in bytes.", |c| {
        Some(c.stats.memory.as_ref()?.rss_bytes.as_ref()?.value as f64)
    }),
    ("container_memory_cache", Kind::Gauge, "Page cache, in bytes.", |c| c.group.cache_bytes),
    ("container_memory_swap", Kind::Gauge, "Swap in use, in bytes.", |c| c.group.swap_bytes),
    ("container_fs_usage_bytes", Kind::Gauge, "Bytes used by the container's writable layer.", |c| {
        Some(c.stats.writable_layer.as_ref()?.used_bytes.as_ref()?.value as f64)
    }),
    ("container_memory_max_usage_bytes", Kind::Gauge, "Peak memory usage.", |c| c.group.memory_peak_bytes),
    ("container_oom_events_total", Kind::Counter, "Number of OOM-killed processes.", |c| c.group.oom_kills),
    ("container_processes", Kind::Gauge, "Number of processes.", |c| c.group.processes),
    ("container_threads", Kind::Gauge, "Number of threads.", |c| c.group.threads),
    ("container_spec_memory_limit_bytes", Kind::Gauge, "Memory limit, or 0.", |c| c.group.memory_limit_bytes),
    ("container_spec_cpu_quota", Kind::Gauge, "CFS quota, in microseconds.", |c| c.group.cpu_quota_us),
    ("container_spec_cpu_period", Kind::Gauge, "CFS period, in microseconds.", |c| c.group.cpu_period_us),
    ("container_start_time_seconds", Kind::Gauge, "Unix time of creation.", |c| Some(c.created_at_s as f64)),
    ("container_last_seen", Kind::Gauge, "Unix time when last seen running.", |c| Some(c.seen_at_s as f64)),
];

/// Renders the metrics of the running containers on the node.
pub async fn of_containers(shared: &Shared) -> String {
    let (stats, listed) =
        tokio::join!(shared.runtime.container_stats(), shared.runtime.list_containers(Selector::new()));
    let running =
        listed.unwrap_or_default().into_iter().filter(|c| c.state() == v1::ContainerState::ContainerRunning);
    let mut running: HashMap<String, v1::Container> = running.map(|c| (c.id.clone(), c)).collect();
    let seen_at_s = shared.clock.now().as_second();
    let root = shared.options.cgroup_root.clone();
    let machine = [shared.facts.cpus, shared.facts.memory_bytes];
    let read = move || {
        let container = |stats: v1::ContainerStats| {
            let of = stats.attributes.as_ref()?;
            let listed = running.remove(&of.id)?;
            let uid = of.labels.get(labels::POD_UID)?;
            let pods = [Qos::Burstable, Qos::BestEffort, Qos::Guaranteed]
                .map(|class| format!("{}/pod{uid}", resources::class_cgroup(&root, class)));
            let group = Group::of_container(Path::new(cgroup::MOUNT), &pods, &of.id).unwrap_or_default();
            let image = listed.image.map(cri::image_name).unwrap_or_default();
            Some(Container {
                image,
                created_at_s: listed.created_at / 1_000_000_000,
                seen_at_s,
                group,
                stats,
            })
        };
        let all: Vec<Container> = stats.unwrap_or_default().into_iter().filter_map(container).collect();
        write(&all, Path::new("/proc"), machine)
    };
    tokio::task::spawn_blocking(read).await.unwrap_or_default()
}

impl Container {
    fn labels(&self) -> [(&'static str, &str); 5] {
        let of = self.stats.attributes.as_ref();
        let label = |key: &str| of.and_then(|of| of.labels.get(key)).map_or("", String::as_str);
        [
            ("container", label(labels::CONTAINER_NAME)),
            ("image", self.image.as_str()),
            ("name", of.map_or("", |of| of.id.as_str())),
            ("namespace", label(labels::POD_NAMESPACE)),
            ("pod", label(labels::POD_NAME)),
        ]
    }
}

fn write(all: &[Container], proc: &Path, [cpus, memory_bytes]: [u64; 2]) -> String {
    let mut page = Page::new(Format::Plain);
    page.family("machine_cpu_cores", Kind::Gauge, "Number of logical CPUs.").value(&[], cpus as f64);
    page.family("machine_memory_bytes", Kind::Gauge, "Total memory, in bytes.")
        .value(&[], memory_bytes as f64);
    for (name, kind, help, value) in CONTAINER_METRICS {
        let mut family = page.family(name, kind, help);
        for container in all {
            if let Some(value) = value(container) {
                family.value(&container.labels(), value);
            }
        }
    }
    disks(&mut page, all, proc);
    network(&mut page, all, proc);
    page.end()
}

fn disks(page: &mut Page, all: &[Container], proc: &Path) {
    let disks = counters::disks(proc);
    for (at, name) in ["reads", "writes", "reads_bytes", "writes_bytes"].iter().enumerate() {
        let name = format!("container_fs_{name}_total");
        let mut family = page.family(&name, Kind::Counter, "Cumulative container disk I/O, by device.");
        for container in all {
            for (number, counts) in &container.group.disks {
                let device = disks.get(number).map_or(number.clone(), |(name, _)| format!("/dev/{name}"));
                let labels = [&container.labels()[..], &[("device", device.as_str())]].concat();
                family.value(&labels, counts[at]);
            }
        }
    }
}

/// Writes network metrics once per pod, because containers share their interfaces. Skips host network pods.
fn network(page: &mut Page, all: &[Container], proc: &Path) {
    let node = fs::read_link(proc.join("thread-self/ns/net")).ok();
    let mut pods = BTreeMap::new();
    for container in all {
        let [.., namespace, pod] = container.labels();
        let Some(process) = container.group.process.map(|pid| proc.join(pid.to_string())) else { continue };
        if !pods.contains_key(&(namespace, pod))
            && fs::read_link(process.join("ns/net")).is_ok_and(|its| Some(its) != node)
        {
            pods.insert((namespace, pod), counters::interfaces(&process));
        }
    }
    for (at, _, name) in INTERFACE_COLUMNS {
        let name = format!("container_network_{name}_total");
        let mut family = page.family(&name, Kind::Counter, "Cumulative pod network traffic, by interface.");
        for ((namespace, pod), interfaces) in &pods {
            for (interface, row) in interfaces.iter().filter(|(name, _)| name != "lo") {
                let labels = [("interface", interface.as_str()), *namespace, *pod];
                family.value(&labels, row.get(at).copied().unwrap_or(0.0));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::counters::tests::tree;

    fn container(pod: &str, id: &str, group: Group) -> Container {
        let labels =
            [(labels::POD_NAMESPACE, "ns"), (labels::POD_NAME, pod), (labels::CONTAINER_NAME, "web")];
        let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        let stats = v1::ContainerStats {
            attributes: Some(v1::ContainerAttributes { id: id.into(), labels, ..Default::default() }),
            memory: Some(v1::MemoryUsage {
                rss_bytes: Some(v1::UInt64Value { value: 9 }),
                ..Default::default()
            }),
            ..Default::default()
        };
        Container { stats, image: "web:1".into(), created_at_s: 5, seen_at_s: 7, group }
    }

    #[test]
    fn a_container_has_the_labels_that_dashboards_select_by() {
        let proc = tree(&[("diskstats", " 8 0 sda 0\n")]);
        let disks = [("8:0".to_owned(), [1.0, 2.0, 512.0, 1024.0])].into();
        let group = Group { throttling: Some([10.0, 4.0, 0.5]), disks, ..Group::default() };
        let text = write(&[container("p", "1", group)], proc.path(), [2, 4096]);
        let labels = r#"container="web",image="web:1",name="1",namespace="ns",pod="p""#;
        for line in [
            format!("container_start_time_seconds{{{labels}}} 5"),
            format!("container_last_seen{{{labels}}} 7"),
            format!("container_memory_rss{{{labels}}} 9"),
            format!("container_cpu_cfs_throttled_periods_total{{{labels}}} 4"),
            format!("container_fs_writes_bytes_total{{{labels},device=\"/dev/sda\"}} 1024"),
        ] {
            assert!(text.lines().any(|known| known == line), "{line}\n{text}");
        }
        assert!(!text.contains("container_memory_cache{"), "what is not known is left out");
    }

    #[test]
    fn traffic_is_reported_once_per_pod_except_on_the_host_network() {
        let (proc, table) = (tree(&[]), "lo: 1\neth0: 900 9\n");
        for (process, namespace) in [("thread-self", "node"), ("1", "pod"), ("2", "pod"), ("3", "node")] {
            let process = proc.path().join(process);
            ["ns", "net"].iter().for_each(|name| fs::create_dir_all(process.join(name)).unwrap());
            std::os::unix::fs::symlink(namespace, process.join("ns/net")).unwrap();
            fs::write(process.join("net/dev"), table).unwrap();
        }
        let all = [("p", 1), ("p", 2), ("host", 3)].map(|(pod, pid)| {
            container(pod, &pid.to_string(), Group { process: Some(pid), ..Group::default() })
        });
        let text = write(&all, proc.path(), [2, 4096]);
        let received = text.lines().filter(|line| line.starts_with("container_network_receive_bytes_total"));
        assert_eq!(
            received.collect::<Vec<_>>(),
            [r#"container_network_receive_bytes_total{interface="eth0",namespace="ns",pod="p"} 900"#]
        );
    }
}
