//! `/metrics` and `/metrics/resource`, in Prometheus text format.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
};

use client::Informer;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use prometheus_text::{Family, Format, Kind, Page};

use crate::{
    cri::{Selector, labels, v1},
    csi::maintenance::{Usage, Usages},
    shared::Shared,
    spec,
    sys::{clock::to_nanos, facts::Consumption},
    volume,
};

/// Renders the agent's own metrics.
pub async fn of_agent(shared: &Shared, pods: &Informer<Pod>) -> String {
    let containers = shared.runtime.list_containers(Selector::new()).await.unwrap_or_default();
    let mut sandboxes = shared.runtime.list_sandboxes(Selector::new()).await.unwrap_or_default();
    sandboxes.retain(|sandbox| sandbox.state == v1::PodSandboxState::SandboxReady as i32);
    let of = |state: v1::ContainerState| containers.iter().filter(|c| c.state == state as i32).count();
    let mut page = Page::new(Format::Plain);
    page.family("kubelet_node_name", Kind::Gauge, "The node's name. The count is always 1.")
        .value(&[("node", &shared.options.node_name)], 1.0);
    let statics = shared.statics.read().len();
    pod_counts(&mut page, &pods.list(), statics);
    page.family("kubelet_running_pods", Kind::Gauge, "Number of pods whose sandbox is ready.")
        .value(&[], count(sandboxes.len()));
    let help = "Always 0: the agent does not start with an invalid configuration.";
    page.family("kubelet_node_config_error", Kind::Gauge, help).value(&[], 0.0);
    let mut family =
        page.family("kubelet_running_containers", Kind::Gauge, "Number of containers currently in a state.");
    for (name, state) in [
        ("running", v1::ContainerState::ContainerRunning),
        ("exited", v1::ContainerState::ContainerExited),
        ("created", v1::ContainerState::ContainerCreated),
    ] {
        family.value(&[("container_state", name)], count(of(state)));
    }
    let help = "Cumulative number of container terminations.";
    let mut family = page.family("kubelet_terminated_containers_total", Kind::Counter, help);
    for ((kind, code, reason), total) in shared.terminations.all() {
        let code = code.to_string();
        family.value(&[("container_type", kind), ("exit_code", &code), ("reason", &reason)], total as f64);
    }
    page.family("kontiki_agent_references", Kind::Gauge, "Number of ConfigMaps and Secrets watched.")
        .value(&[], count(shared.references.len()));
    page.family(
        "kontiki_agent_events_dropped",
        Kind::Gauge,
        "Number of events dropped because the queue was full.",
    )
    .value(&[], shared.recorder.dropped() as f64);
    let names =
        pods.list().into_iter().map(|pod| (spec::uid(&pod).to_owned(), spec::namespace(&pod).to_owned()));
    volumes(&mut page, &shared.csi.usages(), &names.collect());
    volumes_by_plugin(&mut page, &pods.list(), &sandboxes);
    shared.measurements.write(&mut page);
    page.end() + &of_parts(shared, "")
}

/// Counts the node's pods. `pods` are those in the API, including mirror pods.
fn pod_counts(page: &mut Page, pods: &[Arc<Pod>], statics: usize) {
    let (mirrors, regular): (Vec<&Arc<Pod>>, Vec<&Arc<Pod>>) =
        pods.iter().partition(|pod| crate::manifest::mirror::hash(pod).is_some());
    let ended = regular.iter().filter(|pod| spec::is_terminal(pod)).count();
    let ending = regular.iter().filter(|pod| spec::is_deleting(pod) && !spec::is_terminal(pod)).count();
    for (name, help, total) in [
        ("kubelet_desired_pods", "Number of pods bound to this node.", regular.len()),
        ("kubelet_active_pods", "Number of pods that have not terminated.", regular.len() - ended),
    ] {
        let mut family = page.family(name, Kind::Gauge, help);
        family.value(&[("static", "")], count(total));
        family.value(&[("static", "true")], count(statics));
    }
    page.family("kubelet_mirror_pods", Kind::Gauge, "Number of mirror pods.")
        .value(&[], count(mirrors.len()));
    let mut family = page.family("kubelet_working_pods", Kind::Gauge, "Number of pods by lifecycle state.");
    for (lifecycle, is_static, total) in [
        ("sync", "", regular.len() - ended - ending),
        ("sync", "true", statics),
        ("terminating", "", ending),
        ("terminated", "", ended),
    ] {
        family.value(&[("config", "desired"), ("lifecycle", lifecycle), ("static", is_static)], count(total));
    }
}

/// Renders the metrics that other node components registered for the path `/metrics/{page}`.
pub fn of_parts(shared: &Shared, page: &str) -> String {
    let mut text = String::new();
    shared.metrics.iter().filter(|(known, _)| *known == page).for_each(|(_, write)| write(&mut text));
    text
}

/// Counts desired and actual volumes by plugin. A pod with a sandbox has all its volumes set up.
fn volumes_by_plugin(page: &mut Page, pods: &[Arc<Pod>], sandboxes: &[v1::PodSandbox]) {
    let running: HashSet<&str> =
        sandboxes.iter().filter_map(|s| Some(s.metadata.as_ref()?.uid.as_str())).collect();
    let mut counts = BTreeMap::<&str, [usize; 2]>::new();
    for pod in pods.iter().filter(|pod| !spec::is_terminal(pod)) {
        for volume in spec::of(pod).volumes.iter().flatten() {
            let [actual, desired] = counts.entry(volume::plugin_name(volume)).or_default();
            *actual += usize::from(running.contains(spec::uid(pod)));
            *desired += 1;
        }
    }
    let help = "Number of desired and mounted pod volumes.";
    let mut family = page.family("volume_manager_total_volumes", Kind::Gauge, help);
    for (plugin, [actual, desired]) in counts {
        family.value(&[("plugin_name", plugin), ("state", "actual_state_of_world")], count(actual));
        family.value(&[("plugin_name", plugin), ("state", "desired_state_of_world")], count(desired));
    }
}

/// A volume metric's name, help text and value accessor.
type VolumeMetric = (&'static str, &'static str, fn(&Usage) -> i64);

/// Writes usage metrics for PersistentVolumeClaims. `namespaces` maps pod UIDs to namespaces.
fn volumes(page: &mut Page, usages: &Usages, namespaces: &BTreeMap<String, String>) {
    // Deduplicate claims that several pods share.
    let mut claims = BTreeMap::new();
    for (uid, usages) in usages {
        let Some(namespace) = namespaces.get(uid) else { continue };
        let of_claims = usages.iter().filter_map(|usage| Some(((namespace, usage.claim.as_ref()?), usage)));
        claims.extend(of_claims);
    }
    let table: [VolumeMetric; 6] = [
        ("kubelet_volume_stats_available_bytes", "Number of available bytes in the volume", |u| u.bytes[0]),
        ("kubelet_volume_stats_capacity_bytes", "Capacity in bytes of the volume", |u| u.bytes[1]),
        ("kubelet_volume_stats_used_bytes", "Number of used bytes in the volume", |u| u.bytes[2]),
        ("kubelet_volume_stats_inodes_free", "Number of free inodes in the volume", |u| u.inodes[0]),
        ("kubelet_volume_stats_inodes", "Maximum number of inodes in the volume", |u| u.inodes[1]),
        ("kubelet_volume_stats_inodes_used", "Number of used inodes in the volume", |u| u.inodes[2]),
    ];
    for (name, help, number) in table {
        let mut family = page.family(name, Kind::Gauge, help);
        for ((namespace, claim), usage) in &claims {
            let labels = [("namespace", namespace.as_str()), ("persistentvolumeclaim", claim.as_str())];
            family.value(&labels, number(usage) as f64);
        }
    }
}

/// Renders node, pod and container usage for metrics-server, with upstream's names and labels.
pub async fn of_resources(shared: &Shared) -> String {
    let (stats, listed) =
        tokio::join!(shared.runtime.container_stats(), shared.runtime.list_containers(Selector::new()));
    let failed = stats.is_err();
    let started = listed.unwrap_or_default().into_iter().map(|c| (c.id, c.created_at)).collect();
    let mut page = resources(Consumption::read(), shared.clock.now(), &stats.unwrap_or_default(), &started);
    let help = "1 if there was an error while getting container metrics, 0 otherwise";
    page.family("resource_scrape_error", Kind::Gauge, help).value(&[], f64::from(u8::from(failed)));
    page.end()
}

/// Namespace, pod and container labels. Pod-level series have no container.
type SeriesLabels = (String, String, Option<String>);
/// A sample: labels, value, and timestamp in nanoseconds since the epoch.
type Row = (SeriesLabels, f64, i64);

fn resources(
    node: Consumption,
    now: Timestamp,
    stats: &[v1::ContainerStats],
    started: &HashMap<String, i64>,
) -> Page {
    let now = to_nanos(now);
    let place = |stat: &v1::ContainerStats| -> Option<SeriesLabels> {
        let label = |key: &str| stat.attributes.as_ref()?.labels.get(key).cloned();
        Some((label(labels::POD_NAMESPACE)?, label(labels::POD_NAME)?, label(labels::CONTAINER_NAME)))
    };
    let rows = |of: &dyn Fn(&v1::ContainerStats) -> Option<(f64, i64)>| -> Vec<Row> {
        stats.iter().filter_map(|stat| of(stat).and_then(|(n, at)| Some((place(stat)?, n, at)))).collect()
    };
    let cpu = rows(&|stat| {
        let cpu = stat.cpu.as_ref()?;
        Some((seconds(cpu.usage_core_nano_seconds.as_ref()?.value), cpu.timestamp))
    });
    let memory = rows(&|stat| {
        let memory = stat.memory.as_ref()?;
        Some((memory.working_set_bytes.as_ref()?.value as f64, memory.timestamp))
    });
    let starts = rows(&|stat| {
        let created = *started.get(&stat.attributes.as_ref()?.id)?;
        Some((created as f64 / 1e9, 0))
    });
    let of_node = |number: f64| vec![(SeriesLabels::default(), number, now)];
    let (cpu_of_pods, memory_of_pods) = (by_pod(&cpu), by_pod(&memory));
    let mut page = Page::new(Format::Plain);
    let mut write = |name: &'static str, kind: Kind, help: &'static str, rows: Vec<Row>| {
        let mut family = page.family(name, kind, help);
        rows.iter().for_each(|row| timestamped_sample(&mut family, row));
    };
    let help = "Cumulative cpu time consumed by the node in core-seconds";
    write("node_cpu_usage_seconds_total", Kind::Counter, help, of_node(seconds(node.cpu_nanos)));
    let help = "Current working set of the node in bytes";
    write("node_memory_working_set_bytes", Kind::Gauge, help, of_node(node.working_set_bytes as f64));
    let help = "Current swap usage of the node in bytes";
    write("node_swap_usage_bytes", Kind::Gauge, help, of_node(node.swap_bytes as f64));
    let help = "Start time of the container since unix epoch in seconds";
    write("container_start_time_seconds", Kind::Gauge, help, starts);
    let help = "Cumulative cpu time consumed by the container in core-seconds";
    write("container_cpu_usage_seconds_total", Kind::Counter, help, cpu);
    let help = "Current working set of the container in bytes";
    write("container_memory_working_set_bytes", Kind::Gauge, help, memory);
    let help = "Cumulative cpu time consumed by the pod in core-seconds";
    write("pod_cpu_usage_seconds_total", Kind::Counter, help, cpu_of_pods);
    let help = "Current working set of the pod in bytes";
    write("pod_memory_working_set_bytes", Kind::Gauge, help, memory_of_pods);
    page
}

/// Sums container samples by pod, using the latest timestamp.
fn by_pod(rows: &[Row]) -> Vec<Row> {
    let mut pods: BTreeMap<SeriesLabels, (f64, i64)> = BTreeMap::new();
    for ((namespace, pod, _), number, at) in rows {
        let sum = pods.entry((namespace.clone(), pod.clone(), None)).or_default();
        *sum = (sum.0 + number, sum.1.max(*at));
    }
    pods.into_iter().map(|(place, (sum, at))| (place, sum, at)).collect()
}

fn timestamped_sample(family: &mut Family<'_>, ((namespace, pod, container), number, at): &Row) {
    let labels = [
        ("container", container.as_deref()),
        ("namespace", Some(namespace.as_str())),
        ("pod", Some(pod.as_str())),
    ];
    let labels = labels.into_iter().filter_map(|(key, value)| Some((key, value?)));
    let labels: Vec<(&str, &str)> = labels.filter(|(_, value)| !value.is_empty()).collect();
    if *at > 0 { family.value_at(&labels, *number, at / 1_000_000) } else { family.value(&labels, *number) }
}

fn seconds(nanos: u64) -> f64 {
    nanos as f64 / 1e9
}

fn count(n: usize) -> f64 {
    n as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_metrics_are_labeled_by_claim() {
        let usage = |claim: Option<&str>| Usage {
            volume: "v".into(),
            claim: claim.map(str::to_owned),
            bytes: [60, 100, 40],
            inodes: [6, 10, 4],
        };
        let usages = [("u".to_owned(), vec![usage(Some("data")), usage(None)])].into();
        let mut page = Page::new(Format::Plain);
        volumes(&mut page, &usages, &[("u".to_owned(), "ns".to_owned())].into());
        let text = page.end();
        let labels = r#"{namespace="ns",persistentvolumeclaim="data"}"#;
        assert!(text.contains(&format!("kubelet_volume_stats_used_bytes{labels} 40\n")), "{text}");
        assert!(text.contains(&format!("kubelet_volume_stats_inodes_free{labels} 6\n")), "{text}");
        assert_eq!(text.matches("persistentvolumeclaim").count(), 6);
    }

    #[test]
    fn metrics_required_by_metrics_server_are_exposed() {
        let stat = |container: &str, id: &str| {
            let labels =
                [(labels::POD_NAMESPACE, "ns"), (labels::POD_NAME, "p"), (labels::CONTAINER_NAME, container)];
            let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
            let value = |value| Some(v1::UInt64Value { value });
            v1::ContainerStats {
                attributes: Some(v1::ContainerAttributes { id: id.into(), labels, ..Default::default() }),
                cpu: Some(v1::CpuUsage {
                    timestamp: 7_000_000,
                    usage_core_nano_seconds: value(1_500_000_000),
                    usage_nano_cores: None,
                }),
                memory: Some(v1::MemoryUsage {
                    timestamp: 8_000_000,
                    working_set_bytes: value(4096),
                    ..Default::default()
                }),
                ..Default::default()
            }
        };
        let started = [("1".to_owned(), 2_000_000_000)].into();
        let now = Timestamp::from_second(9).unwrap();
        let text = resources(Consumption::default(), now, &[stat("a", "1"), stat("b", "2")], &started).end();
        for line in [
            "node_cpu_usage_seconds_total 0 9000",
            "node_memory_working_set_bytes 0 9000",
            r#"container_start_time_seconds{container="a",namespace="ns",pod="p"} 2"#,
            r#"container_cpu_usage_seconds_total{container="a",namespace="ns",pod="p"} 1.5 7"#,
            r#"container_memory_working_set_bytes{container="b",namespace="ns",pod="p"} 4096 8"#,
            r#"pod_cpu_usage_seconds_total{namespace="ns",pod="p"} 3 7"#,
            r#"pod_memory_working_set_bytes{namespace="ns",pod="p"} 8192 8"#,
        ] {
            assert!(text.lines().any(|known| known == line), "{line}\n{text}");
        }
    }

    #[test]
    fn static_pods_are_counted_separately() {
        let mut page = Page::new(Format::Plain);
        pod_counts(&mut page, &[Arc::default()], 2);
        assert!(page.end().contains("kubelet_active_pods{static=\"true\"} 2\n"));
    }
}
