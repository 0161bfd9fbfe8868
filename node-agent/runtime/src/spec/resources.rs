//! Container resource limits.

use proto::cri::{ContainerConfig, LinuxContainerResources};
use serde_json::{Map, Value, json};

/// cgroup v2 files that some kernels lack.
const OPTIONAL: [&str; 2] = ["memory.swap.max", "memory.oom.group"];

/// Returns the huge page limits and the settings listed in `OPTIONAL`. They are omitted from the OCI spec,
/// because libcontainer fails if their cgroup files are missing. Where the host supports them, they are
/// applied separately before the container starts.
pub fn optional(limits: &LinuxContainerResources) -> LinuxContainerResources {
    let mut unified = limits.unified.clone();
    unified.retain(|file, _| OPTIONAL.contains(&file.as_str()));
    LinuxContainerResources {
        hugepage_limits: limits.hugepage_limits.clone(),
        unified,
        ..LinuxContainerResources::default()
    }
}

/// Merges an update into a container's limits. Zero or empty fields keep their previous values.
pub fn updated(before: LinuxContainerResources, update: LinuxContainerResources) -> LinuxContainerResources {
    fn newer<T: Default + PartialEq>(before: T, update: T) -> T {
        if update == T::default() { before } else { update }
    }
    LinuxContainerResources {
        cpu_period: newer(before.cpu_period, update.cpu_period),
        cpu_quota: newer(before.cpu_quota, update.cpu_quota),
        cpu_shares: newer(before.cpu_shares, update.cpu_shares),
        memory_limit_in_bytes: newer(before.memory_limit_in_bytes, update.memory_limit_in_bytes),
        oom_score_adj: newer(before.oom_score_adj, update.oom_score_adj),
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

/// Returns the `resources` section of the OCI spec. The shim sets the OOM score separately, because
/// libcontainer fails on hosts that do not allow lowering it.
pub fn document(config: &ContainerConfig, privileged: bool) -> Value {
    let mut all = Map::new();
    all.insert("devices".into(), json!(super::mounts::device_rules(config, privileged)));
    if let Some(limits) = config.linux.as_ref().and_then(|linux| linux.resources.as_ref()) {
        add_limits(&mut all, limits);
    }
    Value::Object(all)
}

fn add_limits(all: &mut Map<String, Value>, limits: &LinuxContainerResources) {
    let mut cpu = Map::new();
    for (key, value) in
        [("shares", limits.cpu_shares), ("quota", limits.cpu_quota), ("period", limits.cpu_period)]
    {
        if value > 0 || (key == "quota" && value < 0) {
            cpu.insert(key.into(), json!(value));
        }
    }
    for (key, value) in [("cpus", &limits.cpuset_cpus), ("mems", &limits.cpuset_mems)] {
        if !value.is_empty() {
            cpu.insert(key.into(), json!(value));
        }
    }
    if !cpu.is_empty() {
        all.insert("cpu".into(), Value::Object(cpu));
    }
    if limits.memory_limit_in_bytes > 0 {
        let mut memory = json!({"limit": limits.memory_limit_in_bytes});
        if limits.memory_swap_limit_in_bytes > 0 {
            memory["swap"] = json!(limits.memory_swap_limit_in_bytes);
        }
        all.insert("memory".into(), memory);
    }
    let mut unified = limits.unified.clone();
    unified.retain(|file, _| !OPTIONAL.contains(&file.as_str()));
    if let Some(pids) = unified.remove("pids.max").and_then(|text| text.parse::<i64>().ok()) {
        all.insert("pids".into(), json!({"limit": pids}));
    }
    if !unified.is_empty() {
        all.insert("unified".into(), json!(unified));
    }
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
        let mut generated = Map::new();
        add_limits(&mut generated, &limits);
        assert_eq!((generated.len(), optional(&limits)), (0, limits));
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
}
