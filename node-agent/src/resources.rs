//! Requests and limits: the quality of service class, and what the kernel is told.

use std::collections::BTreeMap;

use api::quantity::Quantity;
use k8s_openapi::api::core::v1::{Container, Pod};

use crate::{
    cri::v1::LinuxContainerResources,
    pod::allocation::Amount,
    spec::{self, request},
};

/// How the names of the resources of huge pages begin.
pub const HUGE_PAGES: &str = "hugepages-";
/// Period of the processor quota in microseconds: the kernel's default.
const CPU_PERIOD_US: i64 = 100_000;
/// Smallest quota the kernel takes, microseconds.
const CPU_QUOTA_US_MIN: i64 = 1_000;
/// Processes and threads of one pod. Far more than programs need, and far less than the machine has numbers for: a pod that forks without
/// end harms itself only.
const POD_PROCESSES_MAX: u32 = 16_384;
/// Fewest processor shares the kernel takes.
const CPU_SHARES_MIN: i64 = 2;
/// Most processor shares the kernel takes.
const CPU_SHARES_MAX: i64 = 262_144;
/// OOM score of guaranteed containers, as upstream.
const OOM_GUARANTEED: i64 = -997;
/// OOM score of containers without requests, as upstream.
const OOM_BEST_EFFORT: i64 = 1_000;

/// Quality of service class of a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Qos {
    /// Every container has limits for processor and memory, and requests equal to them.
    Guaranteed,
    /// Some container asks for something.
    Burstable,
    /// Nothing is asked for.
    BestEffort,
}

impl Qos {
    /// As the API spells it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Guaranteed => "Guaranteed",
            Self::Burstable => "Burstable",
            Self::BestEffort => "BestEffort",
        }
    }
}

/// Whether a pod says what it needs as a whole, in `spec.resources`.
pub fn has_pod_level(pod: &Pod) -> bool {
    let halves = spec::of(pod).resources.iter().flat_map(|own| [&own.requests, &own.limits]);
    halves.flatten().any(|amounts| !amounts.is_empty())
}

/// A limit of the pod as a whole.
fn pod_level_limit(pod: &Pod, resource: &str) -> Option<Quantity> {
    spec::value(spec::of(pod).resources.as_ref()?.limits.as_ref(), resource).filter(|q| !q.is_zero())
}

/// A request of the pod as a whole.
fn pod_level_request(pod: &Pod, resource: &str) -> Option<Quantity> {
    spec::value(spec::of(pod).resources.as_ref()?.requests.as_ref(), resource)
}

/// The limit that holds for a container: its own, or else that of its pod.
pub fn limit(pod: &Pod, container: &Container, resource: &str) -> Option<Quantity> {
    spec::limit(container, resource).filter(|q| !q.is_zero()).or_else(|| pod_level_limit(pod, resource))
}

/// Computes the class; the API server sets the same in `status.qosClass`. What a pod says of itself counts instead of what its containers say.
pub fn qos(pod: &Pod) -> Qos {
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

/// The cgroup all of a pod's containers are below.
pub fn cgroup_parent(root: &str, pod: &Pod) -> String {
    format!("{}/pod{}", class_cgroup(root, qos(pod)), spec::uid(pod))
}

/// The cgroup that the pods of a class are in. That of Guaranteed pods holds the others too.
pub fn class_cgroup(root: &str, class: Qos) -> String {
    let class = match class {
        Qos::Guaranteed => "",
        Qos::Burstable => "/burstable",
        Qos::BestEffort => "/besteffort",
    };
    format!("{}/kubepods{class}", root.trim_end_matches('/'))
}

/// Whether a resource is none of Kubernetes' own: its name has a domain, such as `example.com/gpu`.
pub fn is_extended(name: &str) -> bool {
    let is_native = !name.contains('/') || name.contains("kubernetes.io/");
    // Quotas name it with this prefix.
    !is_native && !name.starts_with("requests.") && api::names::is_qualified_name(&format!("requests.{name}"))
}

/// The resource of huge pages of a size, such as `hugepages-2Mi`.
pub fn huge_pages_name(page_bytes: u64) -> String {
    format!("{HUGE_PAGES}{}", Quantity::from_bytes(i64::try_from(page_bytes).unwrap_or(i64::MAX)))
}

/// The bytes of huge pages that a pod asks for, by resource.
pub fn huge_pages(pod: &Pod) -> BTreeMap<String, i64> {
    let all = spec::containers(pod).map(|(_, c)| &c.resources).chain([&spec::of(pod).resources]).flatten();
    let names = all.flat_map(|asked| asked.limits.iter().chain(&asked.requests)).flat_map(BTreeMap::keys);
    let asked = names
        .filter(|name| name.starts_with(HUGE_PAGES))
        .map(|name| (name.clone(), pod_request(pod, name).units()));
    asked.filter(|(_, bytes)| *bytes > 0).collect()
}

/// What a pod asks of the node.
pub fn requested(pod: &Pod) -> Amount {
    Amount {
        cpu_millis: pod_request(pod, "cpu").millis(),
        memory_bytes: pod_request(pod, "memory").units(),
        pods: 1,
    }
}

/// What it asks of one resource: as a whole or for its containers, and for its RuntimeClass.
pub fn pod_request(pod: &Pod, resource: &str) -> Quantity {
    let of_containers = || together(pod, |c| Some(request(c, resource).unwrap_or_default()));
    pod_level_request(pod, resource).or_else(of_containers).unwrap_or_default().plus(overhead(pod, resource))
}

fn overhead(pod: &Pod, resource: &str) -> Quantity {
    spec::value(spec::of(pod).overhead.as_ref(), resource).unwrap_or_default()
}

/// What a container's cgroup gets.
pub fn of_container(pod: &Pod, container: &Container, node_memory_bytes: u64) -> LinuxContainerResources {
    let cpu = limit(pod, container, "cpu");
    let mut resources = limits(request(container, "cpu").or(cpu), cpu, limit(pod, container, "memory"));
    resources.oom_score_adj = oom_score_adj(pod, container, node_memory_bytes);
    resources
}

/// What a pod's cgroup gets: what the pod says, or what its containers may need together, with limits only where every container has one.
pub fn of_pod(pod: &Pod) -> LinuxContainerResources {
    let most = |resource: &str| {
        let most = pod_level_limit(pod, resource).or_else(|| together(pod, |c| limit(pod, c, resource)))?;
        Some(most.plus(overhead(pod, resource)))
    };
    let mut limits = limits(Some(pod_request(pod, "cpu")), most("cpu"), most("memory"));
    limits.unified.insert("pids.max".into(), POD_PROCESSES_MAX.to_string());
    limits
}

/// The most that the containers of a pod have at a time: each init container runs beside the sidecars that came before it, and the rest beside all sidecars.
pub fn together(pod: &Pod, of: impl Fn(&Container) -> Option<Quantity>) -> Option<Quantity> {
    let (mut sidecars, mut most) = (Quantity::default(), Quantity::default());
    for container in spec::init(pod) {
        let with = sidecars.plus(of(container)?);
        if spec::is_sidecar(container) {
            sidecars = with;
        }
        most = most.max(with);
    }
    let all = spec::regular(pod).iter().try_fold(sidecars, |sum, c| Some(sum.plus(of(c)?)))?;
    Some(all.max(most))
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

/// The CPU shares for a request.
pub fn shares(millis: i64) -> i64 {
    (millis.saturating_mul(1024) / 1000).clamp(CPU_SHARES_MIN, CPU_SHARES_MAX)
}

fn quota(millis: i64) -> i64 {
    if millis == 0 { 0 } else { (millis.saturating_mul(CPU_PERIOD_US) / 1000).max(CPU_QUOTA_US_MIN) }
}

/// Upstream's formula: the more of the node's memory a container asks for, the later it is killed.
fn oom_score_adj(pod: &Pod, container: &Container, node_memory_bytes: u64) -> i64 {
    if spec::of(pod).priority_class_name.as_deref() == Some("system-node-critical") {
        return OOM_GUARANTEED;
    }
    match qos(pod) {
        Qos::Guaranteed => OOM_GUARANTEED,
        Qos::BestEffort => OOM_BEST_EFFORT,
        Qos::Burstable => {
            let of = |c: &Container| i128::from(request(c, "memory").map_or(0, Quantity::units));
            // What the pod asks beyond its containers counts for all of them alike.
            let (count, sum) =
                spec::containers(pod).fold((0, 0), |(count, sum), (_, c)| (count + 1, sum + of(c)));
            let beyond = i128::from(pod_level_request(pod, "memory").map_or(0, Quantity::units)) - sum;
            let asked = of(container) + beyond.max(0) / i128::max(count, 1);
            let share = 1000 * asked / i128::from(node_memory_bytes.max(1));
            let score = i64::try_from(1000 - share).unwrap_or(0);
            // Worse off than a guaranteed one, better off than a best-effort one.
            if score < 1000 + OOM_GUARANTEED { 1000 + OOM_GUARANTEED } else { score.min(OOM_BEST_EFFORT - 1) }
        }
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::{Value, json};

    use super::{Qos, cgroup_parent, of_container, of_pod, qos, requested, spec};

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
        assert_eq!(qos(&pod(more)), Qos::Burstable);
    }

    #[test]
    fn a_pod_gets_what_its_containers_need_at_a_time() {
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
        assert_eq!((requested(&pod).cpu_millis, requested(&pod).memory_bytes), (2_000, 1_040 << 20));
        assert_eq!((of_pod(&pod).cpu_quota, of_pod(&pod).memory_limit_in_bytes), (200_000, 1_040 << 20));
        let memory = |at: usize| of_container(&pod, &spec::regular(&pod)[at], 8 << 30).memory_limit_in_bytes;
        assert_eq!([memory(0), memory(1)], [1 << 30, 64 << 20]);
    }
}
