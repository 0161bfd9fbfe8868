//! `/metrics` and `/metrics/resource`, in Prometheus text format.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
};

use client::Informer;
use k8s_openapi::api::core::v1::Pod;
use prometheus_text::{Format, Kind, Page};

use super::usage::{Cgroup, Snapshot};
use crate::{
    cri::{Selector, v1},
    csi::maintenance::{Usage, Usages},
    shared::Shared,
    spec,
    sys::counters::Group,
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
    let last = crate::node::last_shutdown::LastShutdown::load(&shared.options);
    for (name, help, at_s) in [
        ("kubelet_graceful_shutdown_start_time_seconds", "When the last node shutdown began.", last.start_s),
        ("kubelet_graceful_shutdown_end_time_seconds", "When the last node shutdown ended.", last.end_s),
    ] {
        page.family(name, Kind::Gauge, help).value(&[], at_s as f64);
    }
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
    let ephemeral = regular.iter().flat_map(|pod| spec::of(pod).ephemeral_containers.iter().flatten());
    page.family("kubelet_managed_ephemeral_containers", Kind::Gauge, "Number of ephemeral containers.")
        .value(&[], count(ephemeral.count()));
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
    // Some components write OpenMetrics.
    prometheus_text::to_plain(&text)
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
    resources(&Box::pin(Snapshot::take(shared)).await)
}

/// A resource metric's name after its scope, its type, its help text and its value accessor.
type ResourceMetric = (&'static str, Kind, &'static str, fn(&Group) -> Option<f64>);

/// Cgroups with the labels of their series.
type Scope<'a> = Vec<(Vec<(&'static str, &'a str)>, &'a Cgroup)>;

/// The last metric exists only for containers.
const RESOURCE_METRICS: [ResourceMetric; 4] = [
    ("cpu_usage_seconds_total", Kind::Counter, "CPU time consumed.", |group| Some(group.cpu_nanos? / 1e9)),
    ("memory_working_set_bytes", Kind::Gauge, "Current working set.", |group| group.working_set_bytes),
    ("swap_usage_bytes", Kind::Gauge, "Swap in use.", |group| group.swap_bytes),
    ("swap_limit_bytes", Kind::Gauge, "Swap limit.", |group| group.swap_limit_bytes),
];

fn resources(snapshot: &Snapshot) -> String {
    let node: Scope<'_> = vec![(Vec::new(), &snapshot.node)];
    let (mut pods, mut containers) = (Scope::new(), Scope::new());
    for pod in &snapshot.pods {
        let names = [("namespace", pod.metadata.namespace.as_str()), ("pod", pod.metadata.name.as_str())];
        pods.push((names.to_vec(), &pod.cgroup));
        for container in &pod.containers {
            containers
                .push((vec![("container", container.name.as_str()), names[0], names[1]], &container.cgroup));
        }
    }
    let mut page = Page::new(Format::Plain);
    let mut family = page.family("container_start_time_seconds", Kind::Gauge, "Unix time of creation.");
    for (labels, cgroup) in &containers {
        family.value(labels, cgroup.created_at.as_duration().as_secs_f64());
    }
    for (prefix, scope, metrics) in [("node", node, 3), ("container", containers, 4), ("pod", pods, 3)] {
        for (name, kind, help, of) in RESOURCE_METRICS.into_iter().take(metrics) {
            let name = format!("{prefix}_{name}");
            let mut family = page.family(&name, kind, help);
            for (labels, cgroup) in &scope {
                if let Some(value) = of(&cgroup.counters) {
                    family.value_at(labels, value, snapshot.at.as_millisecond());
                }
            }
        }
    }
    page.family("resource_scrape_error", Kind::Gauge, "1 if the containers could not be listed.")
        .value(&[], f64::from(u8::from(snapshot.error.is_some())));
    page.end()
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
            is_ephemeral_storage: false,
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
        let text = resources(&crate::server::usage::tests::snapshot());
        for line in [
            "node_cpu_usage_seconds_total 20 9000",
            r#"container_start_time_seconds{container="a",namespace="ns",pod="p"} 5"#,
            r#"container_cpu_usage_seconds_total{container="a",namespace="ns",pod="p"} 2 9000"#,
            r#"container_memory_working_set_bytes{container="b",namespace="ns",pod="p"} 4096 9000"#,
            r#"container_swap_limit_bytes{container="a",namespace="ns",pod="p"} 10 9000"#,
            r#"pod_cpu_usage_seconds_total{namespace="ns",pod="p"} 9 9000"#,
            r#"pod_memory_working_set_bytes{namespace="ns",pod="p"} 8000 9000"#,
        ] {
            assert!(text.lines().any(|known| known == line), "{line}\n{text}");
        }
    }

    #[test]
    fn static_pods_are_counted_separately() {
        let mut page = Page::new(Format::Plain);
        pod_counts(&mut page, &[Arc::default()], 2);
        let text = page.end();
        assert!(text.contains("kubelet_active_pods{static=\"true\"} 2\n"));
        assert!(text.contains("kubelet_managed_ephemeral_containers 0\n"));
    }
}
