//! Manages the top-level pod cgroup and the QoS class cgroups, using the kubelet's layout and values.
//!
//! ```text
//! kubepods           the node's CPUs and memory, less what is reserved for the system
//! ├── podUID         a Guaranteed pod: its CPU request
//! ├── burstable      the sum of the CPU requests of its pods
//! └── besteffort     the minimum CPU share
//! ```

use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::resources::{self, Qos};
use crate::{
    measurements,
    options::Options,
    shared::Shared,
    sys::{Facts, cgroup::Limits},
};

/// Updates the limits as pods are added, removed and resized, until shutdown.
pub async fn run(shared: Arc<Shared>, shutdown: CancellationToken) {
    let mut changes = shared.allocations.freed();
    let work = async {
        apply(&shared);
        while changes.changed().await.is_ok() {
            apply(&shared);
        }
    };
    shutdown.run_until_cancelled(work).await;
}

/// Applies the limits of the top-level pod cgroup and the QoS class cgroups. Must also be called after
/// creating a sandbox, because the runtime removes these cgroups with their last pod and recreates them with
/// defaults.
pub fn apply(shared: &Shared) {
    let started = tokio::time::Instant::now();
    for (group, limits) in plan(&shared.options, &shared.facts, shared.allocations.burstable_cpu_millis()) {
        if let Err(error) = shared.kernel.limit_cgroup(&group, limits) {
            warn!(group, %error, "the limits of a cgroup could not be set");
        }
    }
    shared.measurements.observe(&measurements::CGROUPS, &["update"], started.elapsed());
}

fn plan(options: &Options, facts: &Facts, burstable_cpu_millis: i64) -> [(String, Limits); 3] {
    let cpu_millis = i64::try_from(options.pods_cpu_millis(facts)).unwrap_or(i64::MAX);
    let memory_bytes = Some(options.pods_memory_bytes(facts)).filter(|bytes| *bytes > 0);
    [
        (Qos::Guaranteed, cpu_millis, memory_bytes),
        (Qos::Burstable, burstable_cpu_millis, None),
        (Qos::BestEffort, 0, None),
    ]
    .map(|(class, millis, memory_bytes)| {
        (
            resources::class_cgroup(&options.cgroup_root, class),
            Limits { cpu_shares: resources::shares(millis), memory_bytes },
        )
    })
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
            planned.each_ref().map(|(group, limits)| (
                group.as_str(),
                limits.cpu_shares,
                limits.memory_bytes
            )),
            [
                ("/node/kubepods", 1945, Some(3840 << 20)),
                ("/node/kubepods/burstable", 512, None),
                ("/node/kubepods/besteffort", 2, None),
            ]
        );
        let small = Facts { cpus: 1, memory_bytes: 500 << 20, ..Facts::default() };
        assert_eq!(plan(&options, &small, 0)[0].1.memory_bytes, Some(450 << 20));
    }
}
