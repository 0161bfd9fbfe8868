//! Corrects the state of a volume that no operation is responsible for: its placement after a cluster restore,
//! a hold without an operation, and pods on its former node.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use async_trait::async_trait;
use client::{
    ObjectKey, clock,
    driver::{After, Reconcile},
    error::chain,
    events::EventType,
    local_volumes::CREATED_ON,
    refs,
    volume_backups::RESTORED,
    volume_tasks::{self, Action, HOLD, Spec},
    volumes::annotation,
};
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{
    POLL, is_admitted, pods,
    volume::{self, HOLD_REASON},
};
use crate::{
    Error,
    controller::Shared,
    location, objects,
    resources::{OperationType, Phase, VolumeOperation},
    tasks,
};

/// How long after a switch a scheduler with a stale cache may still bind pods to the old node.
const SETTLE: Duration = Duration::from_secs(60);

pub(super) fn start(shared: &Arc<Shared>) {
    let repairer = Repairer { shared: shared.clone(), switches: Mutex::default() };
    shared
        .context
        .controller("volume-repair")
        .watches(&shared.volumes, |change| vec![change.key()])
        .run(repairer);
}

struct Repairer {
    shared: Arc<Shared>,
    /// The epoch of each volume that has ever switched, and when this leader first saw it.
    switches: Mutex<BTreeMap<String, (u64, Instant)>>,
}

#[async_trait]
impl Reconcile for Repairer {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, client::Error> {
        let shared = &self.shared;
        let Some(cached) = shared.volumes.get(key).filter(|volume| objects::is_local(volume)) else {
            self.switches.lock().remove(&key.name);
            return Ok(After::Change);
        };
        if objects::is_unconfirmed(&cached) {
            Box::pin(confirm(shared, &key.name)).await?;
            return Ok(After::Delay(POLL));
        }
        let is_held = volume_tasks::hold(&cached) == Some(HOLD_REASON) && volume::is_releasable(&cached);
        if is_held && !shared.operations.by_index("volume", &key.name).iter().any(|one| may_hold(one)) {
            Box::pin(release(shared, &cached)).await?;
        }
        let is_settling = self.is_settling(&cached);
        if is_settling && shared.users(&cached).iter().any(|pod| is_misplaced(pod, &cached)) {
            Box::pin(delete_misplaced_pods(shared, &key.name)).await?;
        }
        Ok(if is_held || is_settling { After::Delay(POLL) } else { After::Change })
    }
}

impl Repairer {
    fn is_settling(&self, volume: &PersistentVolume) -> bool {
        if annotation(&volume.metadata, volume_tasks::EPOCH).is_none() {
            return false;
        }
        let (mut switches, current) = (self.switches.lock(), (volume_tasks::epoch(volume), Instant::now()));
        let latest = switches.entry(refs::name(volume).to_owned()).or_insert(current);
        if latest.0 != current.0 {
            *latest = current;
        }
        latest.1.elapsed() < SETTLE
    }
}

/// Ends the operations in a restored cluster's data, which may already have run, and then updates the volume
/// from its catalog.
async fn confirm(shared: &Arc<Shared>, name: &str) -> Result<(), client::Error> {
    let found = shared.client.all::<PersistentVolume>().get_opt(name).await?;
    let Some(current) = found.filter(objects::is_unconfirmed).map(Box::new) else { return Ok(()) };
    for mut operation in unfinished_operations(shared, name).await? {
        if is_admitted(&operation) {
            // Its plan sees that the volume is unconfirmed.
            return Ok(());
        }
        // The restore wrote the volume, so a request with a later revision is new.
        if refs::revision(&operation.metadata) < refs::revision(&current.metadata) {
            let status = &mut operation.status;
            (status.phase, status.progress_time) = (Phase::Failed, Some(clock::time()));
            status.conditions.set(
                VolumeOperation::COMPLETE,
                false,
                "Failed",
                &Error::ClusterRestored.to_string(),
            );
            shared.client.send_status(&operation).await?;
        }
    }
    let error = match Box::pin(adopt_catalog(shared, &current)).await {
        Ok(()) => return Ok(()),
        Err(Error::Api(error)) => return Err(error),
        Err(error) => chain(&error),
    };
    let message = format!("{error}; {}", volume::manual_confirmation(&current));
    shared.event(&current, EventType::Warning, "VolumeUnconfirmed", message);
    Ok(())
}

async fn adopt_catalog(shared: &Arc<Shared>, current: &PersistentVolume) -> Result<(), Error> {
    let name = refs::name(current);
    let catalog = location::catalog(shared, name).await?;
    let has_switched = catalog.epoch > volume_tasks::epoch(current);
    let mut patch = json!({});
    if has_switched {
        tasks::clean_up(
            &shared.client,
            task_on_current_node(current, catalog.epoch, Action::Retire { keep: true }),
        )
        .await?;
        // Force the last path component to be the volume name, so that even an authentic catalog cannot make
        // pods mount an arbitrary host directory.
        let directory = catalog.path.rsplit_once('/').unwrap_or_default().0;
        patch = volume::switch(catalog.epoch, &catalog.node, &format!("{directory}/{name}"));
    }
    let annotations = &mut patch["metadata"]["annotations"];
    let may_recover = !catalog.backups.is_empty();
    annotations[RESTORED] = json!(may_recover.then(|| clock::now().as_second().to_string()));
    // The cluster backup predates the first mount. A node without the data must not create an empty directory,
    // whose backup would become the newest one.
    if may_recover && !has_switched && volume::is_new(current) {
        annotations[CREATED_ON] = json!(objects::affinity(current));
    }
    if has_switched || !volume::is_unfilled(current) {
        annotations[HOLD] = Value::Null;
    }
    shared.client.merge_if_unchanged(current, patch).await?;
    // A node that joined after the cluster backup has no Node object, but may be running (invariant D6).
    if has_switched && shared.nodes.by_name(&catalog.node).is_none() {
        let node = &catalog.node;
        let message = format!(
            "The volume is on node {node}, which the restored cluster does not know. Join that machine again. \
             If it is lost, run `kontiki volume restore --node {node}`, which loses the writes since the last backup"
        );
        shared.event(current, EventType::Warning, "VolumeNodeUnknown", message);
    }
    Ok(())
}

/// Removes the hold of an undeleted volume, or of an operation that was deleted by force.
async fn release(shared: &Shared, held: &PersistentVolume) -> Result<(), client::Error> {
    // Otherwise the hold may belong to an operation that has just finished.
    let is_orphaned = !unfinished_operations(shared, refs::name(held)).await?.iter().any(may_hold)
        && shared.client.all::<PersistentVolume>().get(refs::name(held)).await?.metadata.resource_version
            == held.metadata.resource_version;
    if !is_orphaned {
        return Ok(());
    }
    // The volume may point at a copy that is still staged. Activating the live copy changes nothing.
    if let epoch @ 1.. = volume_tasks::epoch(held) {
        tasks::clean_up(&shared.client, task_on_current_node(held, epoch, Action::Activate)).await?;
    }
    shared.client.merge_if_unchanged(held, volume::hold_patch(false)).await.map(drop)
}

fn may_hold(operation: &VolumeOperation) -> bool {
    operation.is_running() && operation.spec.type_ != OperationType::Backup
}

async fn unfinished_operations(shared: &Shared, volume: &str) -> Result<Vec<VolumeOperation>, client::Error> {
    let mut all = shared.client.all::<VolumeOperation>().list().await?;
    all.retain(|operation| !operation.is_finished() && operation.volumes().any(|name| name == volume));
    Ok(all)
}

fn task_on_current_node(volume: &PersistentVolume, epoch: u64, action: Action) -> Spec {
    let node_name = objects::affinity(volume).unwrap_or_default().to_owned();
    Spec { node_name, volume: refs::name(volume).to_owned(), epoch, action, cores: 0 }
}

/// Deletes the pods that are bound to a node without the volume's data, so that their controllers replace them.
async fn delete_misplaced_pods(shared: &Shared, name: &str) -> Result<(), client::Error> {
    let current = Box::new(shared.client.all::<PersistentVolume>().get(name).await?);
    for pod in pods::users(shared, vec![&current]).await? {
        if is_misplaced(&pod, &current) {
            pods::delete(shared, &pod, objects::phase(&pod) == "Pending").await?;
        }
    }
    Ok(())
}

fn is_misplaced(pod: &Pod, volume: &PersistentVolume) -> bool {
    objects::node_of(pod).is_some_and(|node| Some(node) != objects::affinity(volume))
}
