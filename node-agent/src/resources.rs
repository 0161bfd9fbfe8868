//! Requests and limits: the quality of service class, and what the kernel is told.

use api::quantity::Quantity;
use k8s_openapi::api::core::v1::{Container, Pod};

use crate::{
    cri::v1::LinuxContainerResources,
    pod::allocation::Amount,
    spec::{self, limit, request},
};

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

/// Computes the class; the API server sets the same in `status.qosClass`.
pub fn qos(pod: &Pod) -> Qos {
    let set = |q: Option<Quantity>| q.filter(|q| !q.is_zero());
    let mut any = false;
    let mut guaranteed = true;
    for (_, container) in spec::containers(pod) {
        for resource in ["cpu", "memory"] {
            let (limit, request) = (set(limit(container, resource)), set(request(container, resource)));
            any |= limit.is_some() || request.is_some();
            guaranteed &= limit.is_some() && limit == request;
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
    let class = match qos(pod) {
        Qos::Guaranteed => "",
        Qos::Burstable => "/burstable",
        Qos::BestEffort => "/besteffort",
    };
    format!("{}/kubepods{class}/pod{}", root.trim_end_matches('/'), spec::uid(pod))
}

/// Whether a resource is none of Kubernetes' own: its name has a domain, such as `example.com/gpu`.
pub fn is_extended(name: &str) -> bool {
    let is_native = !name.contains('/') || name.contains("kubernetes.io/");
    // Quotas name it with this prefix.
    !is_native
        && !name.starts_with("requests.")
        && api::selector::is_qualified_name(&format!("requests.{name}"))
}

/// What a pod asks of the node.
pub fn requested(pod: &Pod) -> Amount {
    let of = |resource: &str| {
        let all = together(pod, |c| Some(request(c, resource).unwrap_or_default())).unwrap_or_default();
        all.plus(spec::value(spec::of(pod).overhead.as_ref(), resource).unwrap_or_default())
    };
    Amount { cpu_millis: of("cpu").millis(), memory_bytes: of("memory").units(), pods: 1 }
}

/// What a container's cgroup gets.
pub fn of_container(pod: &Pod, container: &Container, node_memory_bytes: u64) -> LinuxContainerResources {
    let mut resources =
        limits(request(container, "cpu"), limit(container, "cpu"), limit(container, "memory"));
    resources.oom_score_adj = oom_score_adj(pod, container, node_memory_bytes);
    resources
}

/// What a pod's cgroup gets: what its containers may need together, with limits only where every container has one.
pub fn of_pod(pod: &Pod) -> LinuxContainerResources {
    let requested = together(pod, |c| Some(request(c, "cpu").unwrap_or_default()));
    let mut limits =
        limits(requested, together(pod, |c| limit(c, "cpu")), together(pod, |c| limit(c, "memory")));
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

fn shares(millis: i64) -> i64 {
    (millis.saturating_mul(1024) / 1000).clamp(CPU_SHARES_MIN, CPU_SHARES_MAX)
}

fn quota(millis: i64) -> i64 {
    if millis == 0 { 0 } else { (millis.saturating_mul(CPU_PERIOD_US) / 1000).max(CPU_QUOTA_US_MIN) }
}

/// Upstream's formula: the more of the node's memory a container asks for, the later it is killed.
fn oom_score_adj(pod: &Pod, container: &Container, node_memory_bytes: u64) -> i64 {
    match qos(pod) {
        Qos::Guaranteed => OOM_GUARANTEED,
        Qos::BestEffort => OOM_BEST_EFFORT,
        Qos::Burstable => {
            let asked = i128::from(request(container, "memory").map_or(0, Quantity::units));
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

    use super::{Qos, cgroup_parent, of_container, of_pod, qos, spec};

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
    fn the_kernel_gets_shares_quota_and_memory() {
        let pod = pod(json!({"requests": {"cpu": "250m"}, "limits": {"cpu": "500m", "memory": "128Mi"}}));
        let resources = of_container(&pod, &spec::regular(&pod)[0], 1 << 30);
        assert_eq!(resources.cpu_shares, 256);
        assert_eq!((resources.cpu_quota, resources.cpu_period), (50_000, 100_000));
        assert_eq!(resources.memory_limit_in_bytes, 128 << 20);
        assert_eq!(resources.oom_score_adj, 875);
        assert_eq!(cgroup_parent("/a/", &pod), "/a/kubepods/burstable/podu");
    }
}
