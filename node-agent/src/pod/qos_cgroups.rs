//! Manages the top-level pod cgroup and the QoS class cgroups, using the kubelet's layout and values.
//!
//! ```text
//! kubepods           the node's CPUs and memory, less what is reserved for the system
//! ├── podUID         a Guaranteed pod: its CPU request
//! ├── burstable      the sum of the CPU requests of its pods
//! └── besteffort     the minimum CPU share
//! ```

use std::sync::Arc;

use client::events::EventType;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::resources::{self, Qos};
use crate::{
    limits::CGROUP_RECONCILE,
    measurements,
    options::Options,
    shared::Shared,
    sys::{Facts, cgroup::Limits},
};

/// Updates the limits as pods are added, removed and resized, and periodically, until shutdown.
pub async fn run(shared: Arc<Shared>, shutdown: CancellationToken) {
    let mut changes = shared.allocations.freed();
    let work = async {
        let mut was_applied = false;
        loop {
            let is_applied = apply(&shared);
            if is_applied && !was_applied {
                let message = "Updated Node Allocatable limit across pods";
                shared.node_event(EventType::Normal, "NodeAllocatableEnforced", message);
            }
            was_applied = is_applied;
            tokio::select! {
                // `changed` cannot fail, because `shared` owns the sender.
                _ = changes.changed() => {}
                () = tokio::time::sleep(CGROUP_RECONCILE) => {}
            }
        }
    };
    shutdown.run_until_cancelled(work).await;
}

/// Applies the limits of the top-level pod cgroup and the QoS class cgroups. Must also be called before
/// a sandbox's first container starts, because the runtime removes these cgroups with their last pod and
/// recreates them with defaults. Returns true on success.
pub fn apply(shared: &Shared) -> bool {
    let mut is_applied = true;
    let started = tokio::time::Instant::now();
    for (group, limits) in plan(&shared.options, &shared.facts, shared.allocations.burstable_cpu_millis()) {
        if let Err(error) = shared.kernel.limit_cgroup(&group, limits) {
            warn!(group, %error, "the limits of a cgroup could not be set");
            let message = format!("Failed to update Node Allocatable Limits {group:?}: {error}");
            shared.node_event(EventType::Warning, "FailedNodeAllocatableEnforcement", message);
            is_applied = false;
        }
    }
    shared.measurements.observe(&measurements::CGROUPS, &["update"], started.elapsed());
    is_applied
}

fn plan(options: &Options, facts: &Facts, burstable_cpu_millis: i64) -> Vec<(String, Limits)> {
    let weighted = |millis| Limits { cpu_shares: resources::shares(millis), ..Limits::default() };
    let all = weighted(i64::try_from(options.pods_cpu_millis(facts)).unwrap_or(i64::MAX));
    let memory_bytes = Some(options.pods_memory_bytes(facts)).filter(|bytes| *bytes > 0);
    let classes = [
        (Qos::Guaranteed, Limits { memory_bytes, pids: options.pods_pids(facts), ..all.clone() }),
        (Qos::Burstable, weighted(burstable_cpu_millis)),
        (Qos::BestEffort, weighted(0)),
    ];
    let groups =
        classes.map(|(class, limits)| (resources::class_cgroup(&options.cgroup_root, class), limits));
    // Only the top-level cgroup competes with system services. Nodes that share a machine, and so have no
    // host root, must not each claim all of its CPUs.
    let top = options.cgroup_root.split('/').find(|part| !part.is_empty());
    let top = top.filter(|_| options.host_root.is_some()).map(|name| (format!("/{name}"), all));
    groups.into_iter().chain(top).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_system_keeps_its_part_and_best_effort_gets_least() {
        let options = Options { cgroup_root: "/node".into(), ..Options::default() };
        let facts = Facts { cpus: 2, memory_bytes: 4 << 30, ..Facts::default() };
        let planned = plan(&options, &facts, 500);
        assert_eq!(
            Vec::from_iter(planned.iter().map(|(group, of)| (
                group.as_str(),
                of.cpu_shares,
                of.memory_bytes
            ))),
            [
                ("/node/kubepods", 1945, Some(3840 << 20)),
                ("/node/kubepods/burstable", 512, None),
                ("/node/kubepods/besteffort", 2, None),
            ]
        );
        let small = Facts { cpus: 1, memory_bytes: 500 << 20, ..Facts::default() };
        assert_eq!(plan(&options, &small, 0)[0].1.memory_bytes, Some(450 << 20));
    }

    #[test]
    fn pods_cannot_use_the_reserved_pids() {
        let facts = Facts { pids: 32_768, ..Facts::default() };
        for (reserved, expected) in [("0", None), ("1000", Some(31_768)), ("40000", None)] {
            let system_reserved = [("pid".to_owned(), reserved.to_owned())].into();
            assert_eq!(
                plan(&Options { system_reserved, ..Options::default() }, &facts, 0)[0].1.pids,
                expected
            );
        }
    }

    #[test]
    fn pods_compete_with_system_services_by_the_number_of_cpus() {
        let options =
            Options { cgroup_root: "/node/pods".into(), host_root: Some("/".into()), ..Options::default() };
        let planned = plan(&options, &Facts { cpus: 16, memory_bytes: 4 << 30, ..Facts::default() }, 0);
        assert_eq!(planned[3], ("/node".to_owned(), Limits { cpu_shares: 16_281, ..Limits::default() }));
    }
}
