//! Updates the cpusets of running containers as exclusive CPUs leave and rejoin the shared pool.

use std::{collections::HashMap, sync::Arc};

use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::Policy;
use crate::{
    cri::{self, labels, v1},
    limits,
    shared::Shared,
};

/// Runs until shutdown. Reconciles after each change, and periodically to catch containers created during a
/// change.
pub async fn run(shared: Arc<Shared>, shutdown: CancellationToken) {
    if shared.cpus.policy == Policy::None {
        return shutdown.cancelled().await;
    }
    let work = async {
        let mut applied = HashMap::new();
        loop {
            if let Err(error) = reconcile(&shared, &mut applied).await {
                warn!(%error, "cannot update container cpusets");
            }
            // Reconcile on either a change or the timeout.
            drop(tokio::time::timeout(limits::CPU_RECONCILE, shared.cpus.changed.notified()).await);
        }
    };
    shutdown.run_until_cancelled(work).await;
}

/// Updates the cpusets of running containers. `applied` holds the cpuset last sent to the runtime, by
/// container ID.
async fn reconcile(shared: &Shared, applied: &mut HashMap<String, String>) -> cri::Result<()> {
    let mut running = shared.runtime.list_containers(cri::Selector::new()).await?;
    running.retain(|container| container.state == v1::ContainerState::ContainerRunning as i32);
    applied.retain(|id, _| running.iter().any(|container| container.id == *id));
    let mut outcome = Ok(());
    for container in running {
        let label = |key: &str| container.labels.get(key);
        let (Some(uid), Some(name)) = (label(labels::POD_UID), label(labels::CONTAINER_NAME)) else {
            continue;
        };
        let cpus = shared.cpus.of_container(uid, name);
        if applied.get(&container.id) == Some(&cpus) {
            continue;
        }
        let limits = v1::LinuxContainerResources { cpuset_cpus: cpus.clone(), ..Default::default() };
        match shared.runtime.update_container(&container.id, limits).await {
            Ok(()) => drop(applied.insert(container.id, cpus)),
            // Continue with the other containers.
            Err(error) => outcome = Err(error),
        }
    }
    outcome
}
