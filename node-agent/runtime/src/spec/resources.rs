//! Container resource limits.

use libcontainer::oci_spec::runtime::{LinuxCpu, LinuxMemory, LinuxPids, LinuxResources};
use proto::cri::{ContainerConfig, LinuxContainerResources};

/// cgroup v2 files that some kernels lack.
const OPTIONAL: [&str; 2] = ["memory.swap.max", "memory.oom.group"];

/// Returns the huge page and swap limits, and the settings listed in `OPTIONAL`. libcontainer fails if their
/// cgroup files are missing. Where the host supports them, they are applied separately before the container
/// starts.
pub fn optional(limits: &LinuxContainerResources) -> LinuxContainerResources {
    let mut unified = limits.unified.clone();
    unified.retain(|file, _| OPTIONAL.contains(&file.as_str()));
    let optional = LinuxContainerResources {
        hugepage_limits: limits.hugepage_limits.clone(),
        memory_limit_in_bytes: limits.memory_limit_in_bytes,
        memory_swap_limit_in_bytes: limits.memory_swap_limit_in_bytes,
        unified,
        ..LinuxContainerResources::default()
    };
    with_swap_limit(optional, limits)
}

/// Forbids swap if `update` has a memory limit but no swap limit, so that a container cannot exceed its
/// memory limit by swapping. A `memory.swap.max` among the `current` limits stays in effect.
pub fn with_swap_limit(
    mut update: LinuxContainerResources,
    current: &LinuxContainerResources,
) -> LinuxContainerResources {
    if update.memory_swap_limit_in_bytes == 0 {
        update.memory_swap_limit_in_bytes = update.memory_limit_in_bytes;
    }
    if let Some(bytes) = current.unified.get("memory.swap.max") {
        update.unified.entry("memory.swap.max".into()).or_insert_with(|| bytes.clone());
    }
    update
}

/// Merges an update into a container's limits. Zero or empty fields keep their previous values. The OOM
/// score cannot change.
pub fn updated(before: LinuxContainerResources, update: LinuxContainerResources) -> LinuxContainerResources {
    fn newer<T: Default + PartialEq>(before: T, update: T) -> T {
        if update == T::default() { before } else { update }
    }
    LinuxContainerResources {
        cpu_period: newer(before.cpu_period, update.cpu_period),
        cpu_quota: newer(before.cpu_quota, update.cpu_quota),
        cpu_shares: newer(before.cpu_shares, update.cpu_shares),
        memory_limit_in_bytes: newer(before.memory_limit_in_bytes, update.memory_limit_in_bytes),
        oom_score_adj: before.oom_score_adj,
        cpuset_cpus: newer(before.cpuset_cpus, update.cpuset_cpus),
        cpuset_mems: newer(before.cpuset_mems, update.cpuset_mems),
        hugepage_limits: newer(before.hugepage_limits, update.hugepage_limits),
        unified: before.unified.into_iter().chain(update.unified).collect(),
        memory_swap_limit_in_bytes: newer(
            before.memory_swap_limit_in_bytes,
            update.memory_swap_limit_in_bytes,
        ),
    }
}

/// Adds a RuntimeClass's overhead to the limits of a pod. An unlimited resource stays unlimited.
pub fn with_overhead(
    mut limits: LinuxContainerResources,
    overhead: Option<&LinuxContainerResources>,
) -> LinuxContainerResources {
    let Some(overhead) = overhead else { return limits };
    for (limit, more) in [
        (&mut limits.cpu_shares, overhead.cpu_shares),
        (&mut limits.cpu_quota, overhead.cpu_quota),
        (&mut limits.memory_limit_in_bytes, overhead.memory_limit_in_bytes),
    ] {
        if *limit > 0 {
            *limit = limit.saturating_add(more.max(0));
        }
    }
    limits
}

/// Returns the `resources` section of the OCI spec. The shim sets the OOM score separately, because
/// libcontainer fails on hosts that do not allow lowering it.
pub fn document(config: &ContainerConfig, privileged: bool) -> LinuxResources {
    let limits = config.linux.as_ref().and_then(|linux| linux.resources.as_ref());
    let mut all = limits.map(of_limits).unwrap_or_default();
    all.set_devices(Some(super::mounts::device_rules(config, privileged)));
    all
}

fn of_limits(limits: &LinuxContainerResources) -> LinuxResources {
    /// CRI uses zero or empty for a field that is not set.
    fn if_set<T: Default + PartialEq>(value: T) -> Option<T> {
        (value != T::default()).then_some(value)
    }
    let mut cpu = LinuxCpu::default();
    cpu.set_shares(limits.cpu_shares.try_into().ok().and_then(if_set))
        .set_quota(if_set(limits.cpu_quota))
        .set_period(limits.cpu_period.try_into().ok().and_then(if_set))
        .set_cpus(if_set(limits.cpuset_cpus.clone()))
        .set_mems(if_set(limits.cpuset_mems.clone()));
    let mut memory = LinuxMemory::default();
    if limits.memory_limit_in_bytes > 0 {
        memory.set_limit(Some(limits.memory_limit_in_bytes));
        memory.set_swap(if_set(limits.memory_swap_limit_in_bytes.max(0)));
    }
    let mut unified = limits.unified.clone();
    unified.retain(|file, _| !OPTIONAL.contains(&file.as_str()));
    let pids = unified.remove("pids.max").and_then(|text| text.parse().ok());
    let pids = pids.map(|limit| *LinuxPids::default().set_limit(limit));
    let mut all = LinuxResources::default();
    all.set_cpu(if_set(cpu)).set_memory(if_set(memory)).set_pids(pids);
    all.set_unified(if_set(unified.into_iter().collect()));
    all
}

#[cfg(test)]
mod tests {
    use proto::cri::HugepageLimit;

    use super::*;

    #[test]
    fn huge_pages_and_swap_are_not_left_to_the_library() {
        let limits = LinuxContainerResources {
            hugepage_limits: vec![HugepageLimit { page_size: "2MB".into(), limit: 0 }],
            unified: OPTIONAL.map(|file| (file.to_string(), "1".to_string())).into(),
            ..LinuxContainerResources::default()
        };
        assert_eq!((of_limits(&limits), optional(&limits)), (LinuxResources::default(), limits));
    }

    #[test]
    fn a_memory_limit_forbids_swap_unless_swap_has_its_own() {
        let limited = LinuxContainerResources { memory_limit_in_bytes: 4096, ..Default::default() };
        assert_eq!(optional(&limited).memory_swap_limit_in_bytes, 4096);
        let unified = [("memory.swap.max".to_string(), "9".to_string())].into();
        let swapping = LinuxContainerResources { unified, ..Default::default() };
        assert_eq!(with_swap_limit(limited, &swapping).unified, swapping.unified);
    }

    #[test]
    fn an_update_of_one_limit_keeps_the_others() {
        let on = |cpus: &str, memory_limit_in_bytes| LinuxContainerResources {
            cpuset_cpus: cpus.into(),
            memory_limit_in_bytes,
            ..LinuxContainerResources::default()
        };
        assert_eq!(updated(on("0-3", 4096), on("1", 0)), on("1", 4096));
    }

    #[test]
    fn overhead_raises_only_the_limits_that_exist() {
        let of = |cpu_quota, memory_limit_in_bytes| LinuxContainerResources {
            cpu_quota,
            memory_limit_in_bytes,
            ..LinuxContainerResources::default()
        };
        assert_eq!(with_overhead(of(0, 100), Some(&of(5, 20))), of(0, 120));
    }
}
