//! Computes QoS classes and cgroup settings from resource requests and limits.

use std::collections::BTreeMap;

use api::quantity::Quantity;
use k8s_openapi::{
    api::core::v1::{Container, Pod, ResourceRequirements},
    apimachinery::pkg::api::resource::Quantity as Text,
};

use crate::{
    cri::v1::LinuxContainerResources,
    spec::{self, request},
};

/// The prefix of huge page resource names.
pub const HUGE_PAGES: &str = "hugepages-";
/// The CFS quota period in microseconds. Matches the kernel's default.
const CPU_PERIOD_US: i64 = 100_000;
/// The kernel's minimum CFS quota, in microseconds.
const CPU_QUOTA_US_MIN: i64 = 1_000;
/// Default maximum processes and threads per pod. Far above normal use and far below the machine's PID limit,
/// so a fork bomb affects only its own pod.
pub(crate) const POD_PROCESSES_MAX: u32 = 16_384;
/// The kernel's minimum CPU shares.
const CPU_SHARES_MIN: i64 = 2;
/// The kernel's maximum CPU shares.
const CPU_SHARES_MAX: i64 = 262_144;
/// OOM score adjustment for Guaranteed containers. Matches the kubelet.
const OOM_GUARANTEED: i64 = -997;
/// OOM score adjustment for BestEffort containers. Matches the kubelet.
const OOM_BEST_EFFORT: i64 = 1_000;

/// Quality of service class of a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Qos {
    /// Every container has CPU and memory limits, and requests equal to them.
    Guaranteed,
    /// At least one CPU or memory request or limit is set.
    Burstable,
    /// No CPU or memory requests or limits are set.
    BestEffort,
}

impl Qos {
    /// Returns the value for `status.qosClass`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Guaranteed => "Guaranteed",
            Self::Burstable => "Burstable",
            Self::BestEffort => "BestEffort",
        }
    }
}

/// Whether a pod sets pod-level resources in `spec.resources`.
pub fn has_pod_level(pod: &Pod) -> bool {
    let halves = spec::of(pod).resources.iter().flat_map(|own| [&own.requests, &own.limits]);
    halves.flatten().any(|amounts| !amounts.is_empty())
}

/// Returns a nonzero pod-level limit.
fn pod_level_limit(pod: &Pod, resource: &str) -> Option<Quantity> {
    spec::value(spec::of(pod).resources.as_ref()?.limits.as_ref(), resource).filter(|q| !q.is_zero())
}

fn pod_level_request(pod: &Pod, resource: &str) -> Option<Quantity> {
    spec::value(spec::of(pod).resources.as_ref()?.requests.as_ref(), resource)
}

/// Returns a container's effective limit: its own, or else the pod-level limit.
pub fn limit(pod: &Pod, container: &Container, resource: &str) -> Option<Quantity> {
    // Zero means no limit, except for huge pages.
    let is_set = |q: &Quantity| !q.is_zero() || resource.starts_with(HUGE_PAGES);
    spec::limit(container, resource).filter(is_set).or_else(|| pod_level_limit(pod, resource))
}

/// Returns the immutable class in `status.qosClass`, or computes one if the API server has not. Pod-level
/// resources take precedence over container resources.
pub fn qos(pod: &Pod) -> Qos {
    let is_stored = |class: &Qos| spec::status(pod).qos_class.as_deref() == Some(class.as_str());
    if let Some(class) = [Qos::Guaranteed, Qos::Burstable, Qos::BestEffort].into_iter().find(is_stored) {
        return class;
    }
    let set = |q: Option<Quantity>| q.filter(|q| !q.is_zero());
    let mut any = false;
    let mut guaranteed = true;
    let mut count = |limit: Option<Quantity>, request: Option<Quantity>| {
        any |= set(limit).is_some() || set(request).is_some();
        guaranteed &= set(limit).is_some() && limit == request;
    };
    for resource in ["cpu", "memory"] {
        if has_pod_level(pod) {
            let limit = pod_level_limit(pod, resource);
            count(limit, pod_level_request(pod, resource).or(limit));
        } else {
            spec::containers(pod).for_each(|(_, c)| count(spec::limit(c, resource), request(c, resource)));
        }
    }
    match (any, guaranteed) {
        (false, _) => Qos::BestEffort,
        (true, true) => Qos::Guaranteed,
        (true, false) => Qos::Burstable,
    }
}

/// Returns the parent cgroup of a pod's containers.
pub fn cgroup_parent(root: &str, pod: &Pod) -> String {
    format!("{}/pod{}", class_cgroup(root, qos(pod)), spec::uid(pod))
}

/// Returns the cgroup of a QoS class. The Guaranteed cgroup is the parent of the other two.
pub fn class_cgroup(root: &str, class: Qos) -> String {
    let class = match class {
        Qos::Guaranteed => "",
        Qos::Burstable => "/burstable",
        Qos::BestEffort => "/besteffort",
    };
    format!("{}/kubepods{class}", root.trim_end_matches('/'))
}

/// Whether `name` is an extended resource, such as `example.com/gpu`.
pub fn is_extended(name: &str) -> bool {
    let is_native = !name.contains('/') || name.contains("kubernetes.io/");
    // The name must remain valid with the `requests.` prefix used in quotas.
    !is_native && !name.starts_with("requests.") && api::names::is_qualified_name(&format!("requests.{name}"))
}

/// Returns the resource name for a huge page size, such as `hugepages-2Mi`.
pub fn huge_pages_name(page_bytes: u64) -> String {
    format!("{HUGE_PAGES}{}", Quantity::from_bytes(i64::try_from(page_bytes).unwrap_or(i64::MAX)))
}

/// Returns a pod's huge page requests in bytes, by resource.
pub fn huge_pages(pod: &Pod) -> BTreeMap<String, i64> {
    let all = spec::containers(pod).map(|(_, c)| &c.resources).chain([&spec::of(pod).resources]).flatten();
    let names =
        all.flat_map(|desired| desired.limits.iter().chain(&desired.requests)).flat_map(BTreeMap::keys);
    let desired = names
        .filter(|name| name.starts_with(HUGE_PAGES))
        .map(|name| (name.clone(), pod_request(pod, name).units()));
    desired.filter(|(_, bytes)| *bytes > 0).collect()
}

/// Returns a pod's effective requests and limits, including its overhead.
pub fn totals(pod: &Pod) -> ResourceRequirements {
    let all = || spec::containers(pod).map(|(_, c)| &c.resources).chain([&spec::of(pod).resources]).flatten();
    let requested =
        all().flat_map(|own| &own.requests).chain(&spec::of(pod).overhead).flat_map(BTreeMap::keys);
    let requests = requested.map(|name| (name.clone(), Text(pod_request(pod, name).to_string())));
    let limits = all().flat_map(|own| &own.limits).flat_map(BTreeMap::keys).filter_map(|name| {
        // A container without a CPU or memory limit can use any amount, but it gets none of other resources.
        let default = (!matches!(name.as_str(), "cpu" | "memory")).then(Quantity::default);
        let of_containers = || peak_total(pod, |c| spec::limit(c, name).or(default));
        let total = pod_level_limit(pod, name).or_else(of_containers)?.plus(overhead(pod, name));
        Some((name.clone(), Text(total.to_string())))
    });
    let unless_empty = |amounts: BTreeMap<String, Text>| (!amounts.is_empty()).then_some(amounts);
    ResourceRequirements {
        requests: unless_empty(requests.collect()),
        limits: unless_empty(limits.collect()),
        claims: None,
    }
}

/// Returns a pod's effective request for a resource: the pod-level or aggregated container request, plus
/// RuntimeClass overhead.
pub fn pod_request(pod: &Pod, resource: &str) -> Quantity {
    let of_containers = || peak_total(pod, |c| Some(request(c, resource).unwrap_or_default()));
    pod_level_request(pod, resource).or_else(of_containers).unwrap_or_default().plus(overhead(pod, resource))
}

fn overhead(pod: &Pod, resource: &str) -> Quantity {
    spec::value(spec::of(pod).overhead.as_ref(), resource).unwrap_or_default()
}

/// Returns a pod without its CPU and memory overhead, and the cgroup settings of that overhead.
pub(crate) fn split_overhead(pod: &Pod) -> (Pod, Option<LinuxContainerResources>) {
    let mut own = pod.clone();
    let overhead = own.spec.as_mut().and_then(|spec| spec.overhead.as_mut()).map(|amounts| {
        let [cpu, memory] = ["cpu", "memory"].map(|name| amounts.remove(name)?.0.parse::<Quantity>().ok());
        limits(cpu, cpu, memory)
    });
    (own, overhead)
}

/// Returns a container's cgroup settings.
pub fn of_container(pod: &Pod, container: &Container, node_memory_bytes: u64) -> LinuxContainerResources {
    let cpu = limit(pod, container, "cpu");
    let mut resources = limits(request(container, "cpu").or(cpu), cpu, limit(pod, container, "memory"));
    resources.oom_score_adj = oom_score_adj(pod, container, node_memory_bytes);
    resources
}

/// Returns a pod's cgroup settings from its pod-level or aggregated container resources. An aggregated limit
/// applies only if every container has one.
pub fn of_pod(pod: &Pod) -> LinuxContainerResources {
    let max = |resource: &str| {
        let max = pod_level_limit(pod, resource).or_else(|| peak_total(pod, |c| limit(pod, c, resource)))?;
        Some(max.plus(overhead(pod, resource)))
    };
    // Overhead does not raise the weight of a BestEffort pod.
    let cpu_request = (qos(pod) != Qos::BestEffort).then(|| pod_request(pod, "cpu"));
    let mut limits = limits(cpu_request, max("cpu"), max("memory"));
    limits.unified.insert("pids.max".into(), POD_PROCESSES_MAX.to_string());
    limits
}

/// Returns the peak concurrent total of a per-container quantity. Each init container runs alongside earlier
/// sidecars, and regular containers run alongside all sidecars.
pub fn peak_total(pod: &Pod, of: impl Fn(&Container) -> Option<Quantity>) -> Option<Quantity> {
    let (mut sidecars, mut peak) = (Quantity::default(), Quantity::default());
    for container in spec::init(pod) {
        let with = sidecars.plus(of(container)?);
        if spec::is_sidecar(container) {
            sidecars = with;
        }
        peak = peak.max(with);
    }
    let all = spec::regular(pod).iter().try_fold(sidecars, |sum, c| Some(sum.plus(of(c)?)))?;
    Some(all.max(peak))
}

fn limits(
    cpu_request: Option<Quantity>,
    cpu: Option<Quantity>,
    memory: Option<Quantity>,
) -> LinuxContainerResources {
    LinuxContainerResources {
        cpu_shares: shares(cpu_request.map_or(0, Quantity::millis)),
        cpu_period: if cpu.is_some() { CPU_PERIOD_US } else { 0 },
        cpu_quota: cpu.map_or(0, |q| quota(q.millis())),
        memory_limit_in_bytes: memory.map_or(0, Quantity::units),
        ..LinuxContainerResources::default()
    }
}

/// Converts a CPU request in millicores to CPU shares.
pub fn shares(millis: i64) -> i64 {
    (millis.saturating_mul(1024) / 1000).clamp(CPU_SHARES_MIN, CPU_SHARES_MAX)
}

fn quota(millis: i64) -> i64 {
    if millis == 0 { 0 } else { (millis.saturating_mul(CPU_PERIOD_US) / 1000).max(CPU_QUOTA_US_MIN) }
}

/// Returns the OOM score adjustment, using upstream's formula: the larger the share of node memory that a
/// container requests, the lower its score.
fn oom_score_adj(pod: &Pod, container: &Container, node_memory_bytes: u64) -> i64 {
    if spec::of(pod).priority_class_name.as_deref() == Some("system-node-critical") {
        return OOM_GUARANTEED;
    }
    match qos(pod) {
        Qos::Guaranteed => OOM_GUARANTEED,
        Qos::BestEffort => OOM_BEST_EFFORT,
        Qos::Burstable => {
            let of = |c: &Container| i128::from(request(c, "memory").map_or(0, Quantity::units));
            // Divide the pod-level request in excess of the container requests equally among the containers.
            let count = i128::try_from(spec::containers(pod).count()).unwrap_or(1).max(1);
            let sum = peak_total(pod, |c| Some(request(c, "memory").unwrap_or_default())).unwrap_or_default();
            let beyond = i128::from(pod_level_request(pod, "memory").map_or(0, Quantity::units))
                - i128::from(sum.units());
            // A sidecar must not be killed before every container that it serves.
            let floor = spec::regular(pod).iter().map(of).min().filter(|_| spec::is_sidecar(container));
            let desired = of(container).max(floor.unwrap_or(0)) + beyond.max(0) / count;
            let share = 1000 * desired / i128::from(node_memory_bytes.max(1));
            let score = i64::try_from(1000 - share).unwrap_or(0);
            // Keep the score strictly between those of Guaranteed and BestEffort containers.
            if score < 1000 + OOM_GUARANTEED { 1000 + OOM_GUARANTEED } else { score.min(OOM_BEST_EFFORT - 1) }
        }
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::{Value, json};

    use super::{Qos, cgroup_parent, of_container, of_pod, pod_request, qos, spec};

    fn pod(resources: Value) -> Pod {
        serde_json::from_value(json!({
            "metadata": {"uid": "u"},
            "spec": {"containers": [{"name": "web", "resources": resources}]},
        }))
        .unwrap()
    }

    #[test]
    fn classes_follow_requests_and_limits() {
        assert_eq!(qos(&pod(json!({}))), Qos::BestEffort);
        assert_eq!(qos(&pod(json!({"requests": {"cpu": "1"}}))), Qos::Burstable);
        assert_eq!(qos(&pod(json!({"limits": {"cpu": "1", "memory": "1Gi"}}))), Qos::Guaranteed);
        let more = json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "500m"}});
        assert_eq!(qos(&pod(more.clone())), Qos::Burstable);
        let status = serde_json::from_value(json!({"qosClass": "BestEffort"})).unwrap();
        assert_eq!(qos(&Pod { status, ..pod(more) }), Qos::BestEffort);
    }

    #[test]
    fn pod_resources_are_the_peak_of_concurrent_containers() {
        let container = |name: &str, memory: &str, policy: Value| json!({"name": name, "restartPolicy": policy, "resources": {"limits": {"memory": memory}}});
        let pod = |init: Value| -> Pod {
            let containers = json!([container("web", "128Mi", json!(null))]);
            serde_json::from_value(json!({"spec": {"containers": containers, "initContainers": init}}))
                .unwrap()
        };
        let mib = |init: Value| of_pod(&pod(init)).memory_limit_in_bytes >> 20;
        assert_eq!(mib(json!([])), 128);
        assert_eq!(mib(json!([container("migrate", "1Gi", json!(null))])), 1024);
        let sidecar = container("proxy", "64Mi", json!("Always"));
        assert_eq!(mib(json!([sidecar])), 192);
        assert_eq!(mib(json!([sidecar, container("migrate", "1Gi", json!(null))])), 1088);
        assert_eq!(mib(json!([{"name": "free"}])), 0, "one without a limit has none");
    }

    #[test]
    fn a_best_effort_pod_has_the_least_weight_even_with_overhead() {
        let spec = json!({"overhead": {"cpu": "250m"}, "containers": [{"name": "web"}]});
        assert_eq!(of_pod(&serde_json::from_value(json!({ "spec": spec })).unwrap()).cpu_shares, 2);
    }

    #[test]
    fn a_container_can_opt_out_of_the_huge_pages_of_its_pod() {
        for (own, bytes) in [(json!({}), 4 << 20), (json!({"hugepages-2Mi": "0"}), 0)] {
            let spec = json!({"resources": {"limits": {"hugepages-2Mi": "4Mi"}},
                "containers": [{"name": "web", "resources": {"limits": own}}]});
            let pod: Pod = serde_json::from_value(json!({ "spec": spec })).unwrap();
            assert_eq!(super::limit(&pod, &spec::regular(&pod)[0], "hugepages-2Mi").unwrap().units(), bytes);
        }
    }

    #[test]
    fn node_critical_pods_are_killed_last() {
        let mut pod = pod(json!({}));
        pod.spec.as_mut().unwrap().priority_class_name = Some("system-node-critical".into());
        assert_eq!(of_container(&pod, &spec::regular(&pod)[0], 1 << 30).oom_score_adj, -997);
    }

    #[test]
    fn the_kernel_gets_shares_quota_and_memory() {
        let pod = pod(json!({"requests": {"cpu": "250m"}, "limits": {"cpu": "500m", "memory": "128Mi"}}));
        let resources = of_container(&pod, &spec::regular(&pod)[0], 1 << 30);
        assert_eq!(resources.cpu_shares, 256);
        assert_eq!((resources.cpu_quota, resources.cpu_period), (50_000, 100_000));
        assert_eq!(resources.memory_limit_in_bytes, 128 << 20);
        assert_eq!(resources.oom_score_adj, 875);
        assert_eq!(cgroup_parent("/a/", &pod), "/a/kubepods/burstable/podu");
    }

    #[test]
    fn resources_of_a_whole_pod_hold_for_it_and_for_containers_without_their_own() {
        let whole = json!({"cpu": "2", "memory": "1Gi"});
        let pod: Pod = serde_json::from_value(json!({"spec": {
            "resources": {"limits": whole, "requests": whole}, "overhead": {"memory": "16Mi"},
            "containers": [{"name": "free"}, {"name": "own", "resources": {"limits": {"memory": "64Mi"}}}],
        }}))
        .unwrap();
        assert_eq!(qos(&pod), Qos::Guaranteed);
        assert_eq!(
            (pod_request(&pod, "cpu").millis(), pod_request(&pod, "memory").units()),
            (2_000, 1_040 << 20)
        );
        assert_eq!((of_pod(&pod).cpu_quota, of_pod(&pod).memory_limit_in_bytes), (200_000, 1_040 << 20));
        let (own, overhead) = super::split_overhead(&pod);
        assert_eq!(
            [of_pod(&own), overhead.unwrap()].map(|part| part.memory_limit_in_bytes),
            [1 << 30, 16 << 20]
        );
        let memory = |at: usize| of_container(&pod, &spec::regular(&pod)[at], 8 << 30).memory_limit_in_bytes;
        assert_eq!([memory(0), memory(1)], [1 << 30, 64 << 20]);
    }

    #[test]
    fn a_sidecar_is_not_killed_before_all_regular_containers() {
        let pod: Pod = serde_json::from_value(json!({"spec": {
            "initContainers": [{"name": "setup"}, {"name": "proxy", "restartPolicy": "Always"}],
            "containers": [{"name": "web", "resources": {"requests": {"memory": "512Mi"}}}],
        }}))
        .unwrap();
        let scores = spec::containers(&pod).map(|(_, c)| of_container(&pod, c, 1 << 30).oom_score_adj);
        assert_eq!(scores.collect::<Vec<_>>(), [999, 500, 500]);
    }
}
