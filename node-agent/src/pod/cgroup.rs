//! Computes pod and container cgroup settings from their [`resources`] and the node's CPUs, huge pages and
//! swap.

use std::io;

use api::quantity::Quantity;
use k8s_openapi::api::core::v1::{Container, Pod};

use super::resources::{self, Qos};
use crate::{
    cri::v1::{HugepageLimit, LinuxContainerResources},
    limits::{CGROUP_KILL_ATTEMPTS, CGROUP_KILL_PAUSE},
    options::SwapBehavior,
    shared::Shared,
    spec,
    sys::{Facts, cgroup::Limits},
};

/// Disables the CPU quota. With exclusive CPUs, a quota would only cause needless throttling.
const UNLIMITED: i64 = -1;

/// Returns a container's cgroup settings.
pub fn of_container(shared: &Shared, pod: &Pod, container: &Container) -> LinuxContainerResources {
    let (uid, facts) = (spec::uid(pod), &shared.facts);
    let mut limits = resources::of_container(pod, container, facts.memory_bytes);
    limits.cpuset_cpus = shared.cpus.of_container(uid, &container.name);
    if !shared.options.cpu_cfs_quota || shared.cpus.exclusive(uid, &container.name).is_some() {
        limits.cpu_quota = UNLIMITED;
    }
    limits.hugepage_limits = huge_pages(facts, |name| resources::limit(pod, container, name));
    if let Some(bytes) = swap_bytes(pod, container, facts, shared.options.memory_swap.swap_behavior) {
        limits.unified.insert("memory.swap.max".into(), bytes.to_string());
    }
    if facts.cgroup_v2 && !shared.options.single_process_oom_kill {
        // Kill the whole container on OOM. If only one process were killed, the container could keep running
        // in a broken state and never restart.
        limits.unified.insert("memory.oom.group".into(), "1".into());
    }
    limits
}

/// Returns a pod's cgroup settings.
pub fn of_pod(shared: &Shared, pod: &Pod) -> LinuxContainerResources {
    let mut limits = resources::of_pod(pod);
    if let Some(limit) = shared.options.pod_pids_limit {
        limits
            .unified
            .insert("pids.max".into(), if limit > 0 { limit.to_string() } else { "max".to_owned() });
    }
    if !shared.options.cpu_cfs_quota || shared.cpus.holds(spec::uid(pod)) {
        limits.cpu_quota = UNLIMITED;
    }
    limits.hugepage_limits = huge_pages(&shared.facts, |name| Some(resources::pod_request(pod, name)));
    limits
}

/// Writes `limits` to the pod's cgroup. The built-in runtime also does, but containerd leaves it to the kubelet.
pub fn limit_pod(shared: &Shared, pod: &Pod, limits: &LinuxContainerResources) -> io::Result<()> {
    let group = resources::cgroup_parent(&shared.options.cgroup_root, pod);
    let limits = Limits {
        cpu_shares: limits.cpu_shares,
        cpu_quota_us: Some(limits.cpu_quota).filter(|quota| *quota != 0),
        memory_bytes: u64::try_from(limits.memory_limit_in_bytes).ok().filter(|bytes| *bytes > 0),
        pids: limits.unified.get("pids.max").and_then(|count| count.parse().ok()),
        huge_pages: limits.hugepage_limits.iter().map(|of| (of.page_size.clone(), of.limit)).collect(),
    };
    shared.kernel.limit_cgroup(&group, limits)
}

/// Removes the cgroup that an external runtime leaves behind after a pod has stopped, and kills its processes.
pub async fn remove_pod(shared: &Shared, uid: &str) {
    for class in [Qos::Guaranteed, Qos::Burstable, Qos::BestEffort] {
        let group = format!("{}/pod{uid}", resources::class_cgroup(&shared.options.cgroup_root, class));
        // A killed process needs time to exit, and may have forked before the signal.
        for _ in 0..CGROUP_KILL_ATTEMPTS {
            if !shared.kernel.remove_cgroup(&group) {
                break;
            }
            tokio::time::sleep(CGROUP_KILL_PAUSE).await;
        }
    }
}

/// Returns a limit for each huge page size on the node. Sizes that are not requested are limited to 0,
/// even if their pool is empty, because it can grow after the agent has started.
fn huge_pages(facts: &Facts, requested: impl Fn(&str) -> Option<Quantity>) -> Vec<HugepageLimit> {
    let limit = |size: &u64| {
        let name = resources::huge_pages_name(*size);
        HugepageLimit {
            // The kernel names the `hugepages-2Mi` page size `2MB`.
            page_size: name.trim_start_matches(resources::HUGE_PAGES).replace('i', "B"),
            limit: requested(&name).and_then(|bytes| u64::try_from(bytes.units()).ok()).unwrap_or(0),
        }
    };
    facts.huge_pages.keys().map(limit).collect()
}

/// Returns a container's swap limit, or `None` if the node cannot limit it. Only containers in
/// Burstable pods whose memory request differs from their limit get swap, in proportion to that request.
fn swap_bytes(pod: &Pod, container: &Container, facts: &Facts, behavior: SwapBehavior) -> Option<u64> {
    // A node without swap also sets the limit, because swap can be enabled after the agent has started.
    if !facts.cgroup_v2 || (facts.swap_bytes == 0 && !facts.swap_controller) {
        return None;
    }
    let request = spec::request(container, "memory");
    let may_swap = behavior == SwapBehavior::LimitedSwap
        && resources::qos(pod) == Qos::Burstable
        && !spec::is_critical(pod)
        && request != spec::limit(container, "memory");
    let requested =
        request.filter(|_| may_swap).and_then(|bytes| u128::try_from(bytes.units()).ok()).unwrap_or(0);
    let share = requested * u128::from(facts.swap_bytes) / u128::from(facts.memory_bytes.max(1));
    Some(u64::try_from(share).unwrap_or(u64::MAX).min(facts.swap_bytes))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_size_of_huge_pages_that_the_node_has_is_limited() {
        let facts =
            Facts { huge_pages: [(64 << 10, 0), (2 << 20, 8), (1 << 30, 1)].into(), ..Facts::default() };
        let limits =
            huge_pages(&facts, |name| (name == "hugepages-2Mi").then(|| Quantity::from_bytes(4 << 20)));
        let limits: Vec<_> = limits.iter().map(|limit| (limit.page_size.as_str(), limit.limit)).collect();
        assert_eq!(limits, [("64KB", 0), ("2MB", 4 << 20), ("1GB", 0)]);
    }

    #[test]
    fn only_burstable_containers_swap_and_only_where_the_node_allows_it() {
        let node = Facts { memory_bytes: 8 << 30, swap_bytes: 2 << 30, cgroup_v2: true, ..Facts::default() };
        let modest = json!({"requests": {"memory": "2Gi"}});
        for (resources, priority, behavior, expected) in [
            (&modest, 0, SwapBehavior::LimitedSwap, 512 << 20),
            (&modest, 0, SwapBehavior::NoSwap, 0),
            (&modest, 2_000_001_000, SwapBehavior::LimitedSwap, 0),
            (&json!({"limits": {"memory": "2Gi"}}), 0, SwapBehavior::LimitedSwap, 0),
            (&json!({}), 0, SwapBehavior::LimitedSwap, 0),
        ] {
            let spec = json!({"priority": priority, "containers": [{"name": "a", "resources": resources}]});
            let pod: Pod = serde_json::from_value(json!({ "spec": spec })).unwrap();
            let on = |facts: &Facts| swap_bytes(&pod, &spec::regular(&pod)[0], facts, behavior);
            assert_eq!(on(&node), Some(expected), "{spec} {behavior:?}");
            assert_eq!(on(&Facts { swap_bytes: 0, swap_controller: true, ..node.clone() }), Some(0));
            assert_eq!(on(&Facts { swap_bytes: 0, ..node.clone() }), None);
            assert_eq!(on(&Facts { cgroup_v2: false, ..node.clone() }), None);
        }
    }
}
