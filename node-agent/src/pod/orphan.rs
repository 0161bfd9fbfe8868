//! Orphaned pods.
//!
//! Pods that exist in the runtime but not in the API are stopped and removed once the pod list has synced.
//! Only their CRI labels and annotations are available.

use std::{
    collections::{BTreeMap, HashMap},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use client::error::chain;
use futures::future::join_all;
use k8s_openapi::api::core::v1::{Container, LifecycleHandler};
use tracing::{info, warn};

use super::{effects, hook, kill};
use crate::{
    cri::{self, Selector, labels, v1},
    limits, log_archive,
    shared::Shared,
};

/// Removes an orphaned pod. Called again later if it fails.
///
/// The pod gets its whole grace period, because a cluster restore removes pods while the agent is stopped.
pub async fn remove(shared: Arc<Shared>, uid: String) {
    match remove_all(&shared, &uid, i64::MAX).await {
        Ok(()) => info!(uid, "removed an orphaned pod"),
        Err(e) => warn!(uid, error = %e, "cannot remove an orphaned pod"),
    }
}

/// Stops a pod that has no worker with a grace period of at most `grace_s_max` seconds, and removes its
/// containers, sandboxes and files.
pub async fn remove_all(shared: &Arc<Shared>, uid: &str, grace_s_max: i64) -> cri::Result<()> {
    let selector = || Selector::from([(labels::POD_UID.to_owned(), uid.to_owned())]);
    let containers = shared.runtime.list_containers(selector()).await?;
    let sandboxes = shared.runtime.list_sandboxes(selector()).await?;
    let running = containers.iter().filter(|c| c.state == v1::ContainerState::ContainerRunning as i32);
    let stops = running.map(|container| stop(shared, container, grace_s_max));
    // Stopping the sandbox kills the containers that remain.
    for error in join_all(stops).await.into_iter().filter_map(Result::err) {
        warn!(uid, %error, "cannot stop a container of an orphaned pod");
    }
    let mut logs: Vec<PathBuf> = Vec::new();
    for sandbox in &sandboxes {
        shared.runtime.stop_sandbox(&sandbox.id).await?;
        shared.runtime.remove_sandbox(&sandbox.id).await?;
        if let Some(m) = &sandbox.metadata {
            logs.push(shared.options.pod_log_dir(&m.namespace, &m.name, &m.uid));
        }
    }
    for container in &containers {
        shared.runtime.remove_container(&container.id).await?;
    }
    remove_files(shared, uid, logs).await;
    Ok(())
}

/// Stops a container according to its annotations, which a list may omit.
async fn stop(shared: &Shared, listed: &v1::Container, grace_s_max: i64) -> cri::Result<()> {
    let status = shared.runtime.container_status(&listed.id).await?;
    let grace_s = grace_s(&status.annotations).min(grace_s_max);
    let (_, left_s) = kill::within(grace_s, Box::pin(pre_stop(shared, listed, &status))).await;
    shared.runtime.stop_container(&listed.id, left_s.max(limits::SIGNAL_GRACE_S_MIN)).await
}

async fn pre_stop(shared: &Shared, listed: &v1::Container, status: &v1::ContainerStatus) -> Option<()> {
    let handler: LifecycleHandler = api::json::from_str(status.annotations.get(labels::PRE_STOP)?).ok()?;
    let sandbox = shared.runtime.sandbox_status(&listed.pod_sandbox_id).await.ok()?;
    let own_ip = sandbox.network.map(|network| network.ip).filter(|ip| !ip.is_empty());
    let pod_ip = own_ip.or_else(|| shared.host_ips().into_iter().next())?;
    let ports = status.annotations.get(labels::PORTS).and_then(|text| api::json::from_str(text).ok());
    let container = Container { ports, ..Container::default() };
    let target = hook::Target {
        runtime: &*shared.runtime,
        container: &container,
        container_id: &listed.id,
        pod_ip: &pod_ip,
        events: None,
    };
    shared.host.hook(&target, &handler).await.ok()
}

/// Unmounts and removes the directory of a pod that is no longer running, and archives and removes its `logs`.
pub async fn remove_files(shared: &Arc<Shared>, uid: &str, logs: Vec<PathBuf>) {
    for dir in &logs {
        log_archive::keep(shared, dir).await;
    }
    let mut dirs = logs;
    shared.release(uid);
    match effects::release_resources(shared, uid).await {
        Ok(()) => dirs.push(shared.options.pod_dir(uid)),
        Err(why) => {
            warn!(uid, why = chain(&why), "volumes or claims of an orphaned pod could not be released")
        }
    }
    shared.host.remove_dirs(dirs).await;
}

fn grace_s(annotations: &HashMap<String, String>) -> i64 {
    let noted = annotations.get(labels::GRACE).and_then(|text| text.parse().ok());
    noted.unwrap_or(limits::GRACE_S_DEFAULT).max(limits::GRACE_S_MIN)
}

/// A snapshot of all sandboxes and containers in the runtime, grouped by pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Inventory {
    /// Sandbox and container states, keyed by pod UID and then by runtime ID.
    pub pods: BTreeMap<String, BTreeMap<String, i32>>,
    /// The namespaces and grace periods of the pods that have a running container, by UID.
    pub running: BTreeMap<String, (String, Duration)>,
}

impl Inventory {
    /// Lists all sandboxes and containers.
    pub async fn take(runtime: &dyn cri::Runtime) -> cri::Result<Self> {
        let mut pods: BTreeMap<String, BTreeMap<String, i32>> = BTreeMap::new();
        let mut add = |labels_of: &HashMap<String, String>, id: &str, state: i32| {
            if let Some(uid) = labels_of.get(labels::POD_UID) {
                pods.entry(uid.clone()).or_default().insert(id.to_owned(), state);
            }
        };
        for sandbox in runtime.list_sandboxes(Selector::new()).await? {
            add(&sandbox.labels, &sandbox.id, sandbox.state);
        }
        let mut running = BTreeMap::new();
        for container in runtime.list_containers(Selector::new()).await? {
            add(&container.labels, &container.id, container.state);
            if container.state == v1::ContainerState::ContainerRunning as i32
                && let [Some(uid), Some(namespace)] =
                    [labels::POD_UID, labels::POD_NAMESPACE].map(|key| container.labels.get(key).cloned())
            {
                let grace = Duration::from_secs(grace_s(&container.annotations).unsigned_abs());
                running.insert(uid, (namespace, grace));
            }
        }
        Ok(Self { pods, running })
    }

    /// The pods that differ from an earlier inventory.
    pub fn changed(&self, before: &Self) -> Vec<String> {
        let uids = self.pods.keys().chain(before.pods.keys().filter(|uid| !self.pods.contains_key(*uid)));
        uids.filter(|uid| self.pods.get(*uid) != before.pods.get(*uid)).cloned().collect()
    }
}
