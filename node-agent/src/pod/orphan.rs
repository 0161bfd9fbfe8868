//! Orphaned pods.
//!
//! Pods that exist in the runtime but not in the API are stopped and removed once the pod list has synced.
//! Only their CRI labels and annotations are available.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

use client::error::chain;
use futures::future::join_all;
use tracing::{info, warn};

use super::effects;
use crate::{
    cri::{self, Selector, labels, v1},
    limits, log_archive,
    shared::Shared,
};

/// Removes an orphaned pod. Called again later if it fails.
pub async fn remove(shared: Arc<Shared>, uid: String) {
    match remove_all(&shared, &uid, i64::MAX).await {
        Ok(()) => info!(uid, "removed an orphaned pod"),
        Err(e) => warn!(uid, error = %e, "cannot remove an orphaned pod"),
    }
}

/// Stops a pod that has no worker within `grace_s_max` seconds, and removes its containers, sandboxes and
/// files.
pub async fn remove_all(shared: &Arc<Shared>, uid: &str, grace_s_max: i64) -> cri::Result<()> {
    let selector = || Selector::from([(labels::POD_UID.to_owned(), uid.to_owned())]);
    let containers = shared.runtime.list_containers(selector()).await?;
    let sandboxes = shared.runtime.list_sandboxes(selector()).await?;
    let running = containers.iter().filter(|c| c.state == v1::ContainerState::ContainerRunning as i32);
    let stops = running.map(|c| shared.runtime.stop_container(&c.id, grace_s(c).min(grace_s_max)));
    for outcome in join_all(stops).await {
        outcome?;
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

fn grace_s(container: &v1::Container) -> i64 {
    let noted = container.annotations.get(labels::GRACE).and_then(|text| text.parse().ok());
    noted.unwrap_or(limits::GRACE_S_DEFAULT).max(limits::GRACE_S_MIN)
}

/// A snapshot of all sandboxes and containers in the runtime, grouped by pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Inventory {
    /// Sandbox and container states, keyed by pod UID and then by runtime ID.
    pub pods: BTreeMap<String, BTreeMap<String, i32>>,
}

impl Inventory {
    /// Lists all sandboxes and containers.
    pub async fn take(runtime: &dyn cri::Runtime) -> cri::Result<Self> {
        let mut pods: BTreeMap<String, BTreeMap<String, i32>> = BTreeMap::new();
        let mut add = |labels_of: &std::collections::HashMap<String, String>, id: &str, state: i32| {
            if let Some(uid) = labels_of.get(labels::POD_UID) {
                pods.entry(uid.clone()).or_default().insert(id.to_owned(), state);
            }
        };
        for sandbox in runtime.list_sandboxes(Selector::new()).await? {
            add(&sandbox.labels, &sandbox.id, sandbox.state);
        }
        for container in runtime.list_containers(Selector::new()).await? {
            add(&container.labels, &container.id, container.state);
        }
        Ok(Self { pods })
    }

    /// The pods that differ from an earlier inventory.
    pub fn changed(&self, before: &Self) -> Vec<String> {
        let uids = self.pods.keys().chain(before.pods.keys().filter(|uid| !self.pods.contains_key(*uid)));
        uids.filter(|uid| self.pods.get(*uid) != before.pods.get(*uid)).cloned().collect()
    }
}
