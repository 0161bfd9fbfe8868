//! Takes an admitted VolumeOperation to its end.
//!
//! ```text
//!   Planning ──► Copying ──► Stopping ──► Switching ──► Finishing ──► Succeeded
//!      └────────────┴───────────┴────────────┴────────► Aborting ───► Failed, or Planning again
//! ```
//!
//! A backup ends after `Copying`. Each pass observes the cluster, [plans](plan) one action and
//! [applies](apply) it.
//!
//! 1. Mounts are blocked from `Stopping` until the status says `Finishing` or `Aborting`. That one write
//!    decides for all volumes of the operation, and no pod has used a new copy before it.
//! 2. Every operation ends. Work for an absent node is left in a cleanup task.

mod apply;
mod choose;
mod conclude;
mod lineage;
mod observed;
mod plan;
mod pods;
mod repair;
mod volume;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use async_trait::async_trait;
use client::{
    ObjectKey, clock,
    driver::{After, Reconcile},
    finalizer, refs,
    volume_backups::SOURCE,
    volumes::annotation,
};
use k8s_openapi::api::core::v1::PersistentVolume;
use tokio::{sync::Mutex, time::timeout};

use self::observed::{Action, Observed};
pub(super) use self::volume::manual_confirmation;
pub use self::volume::mark_restored;
use super::{
    Catalog, Error,
    controller::Shared,
    location, objects, placement,
    resources::{OperationType, Phase, Trigger, VolumeOperation},
    snapshots, tasks,
};

/// Keeps a deleted move or restore until it has cleaned up.
const FINALIZER: &str = "kontiki.io/volume-operation";
/// More than usual, because a pass may wait for the backup location while other operations have pods down.
const WORKERS: usize = 32;
/// How often a waiting operation is checked. A change to one of its tasks advances it immediately.
const POLL: Duration = Duration::from_secs(2);

pub(super) fn start(shared: &Arc<Shared>) {
    shared.tasks.add_index("volume", |task| vec![task.spec.volume.clone()]);
    let operations = shared.operations.clone();
    shared
        .context
        .controller("volume-operations")
        .workers(WORKERS)
        .watches(&shared.operations, |change| vec![change.key()])
        .watches(&shared.tasks, move |change| {
            let affected = operations.by_index("volume", &change.object().spec.volume);
            affected.iter().map(|operation| ObjectKey::of(&operation.metadata)).collect()
        })
        .run(Operator { shared: shared.clone(), choosing: Mutex::default() });
    repair::start(shared);
    tasks::start(shared);
}

struct Operator {
    shared: Arc<Shared>,
    /// Held while an operation chooses its target, so that two cannot claim the same free space.
    choosing: Mutex<()>,
}

#[async_trait]
impl Reconcile for Operator {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, client::Error> {
        let (shared, client) = (&self.shared, &self.shared.client);
        if !shared.operations.get(key).is_some_and(|cached| is_admitted(&cached) || has_finalizer(&cached)) {
            return Ok(After::Change);
        }
        // Stopping pods and switching volumes must not be based on a stale cache.
        let Some(operation) = client.all::<VolumeOperation>().get_opt(&key.name).await? else {
            return Ok(After::Change);
        };
        if !is_admitted(&operation) {
            return finalizer::remove(client, &operation, FINALIZER).await.map(|()| After::Change);
        }
        let replaces_data = operation.spec.type_ != OperationType::Backup && !operation.spec.dry_run;
        if replaces_data && !has_finalizer(&operation) && !refs::is_terminating(&operation) {
            return finalizer::add(client, &operation, FINALIZER).await.map(|()| After::Change);
        }
        let mut seen = Box::pin(observe(shared, operation)).await?;
        let mut action = plan::plan(&seen);
        let _choosing;
        if replaces_data && matches!(action, Action::Begin(_)) {
            _choosing = self.choosing.lock().await;
            seen.others = client.all().list().await?.into_iter().map(Arc::new).collect();
            action = plan::plan(&seen);
        }
        Box::pin(apply::apply(shared, &seen, action)).await.map(After::Delay)
    }
}

/// Unlike [`VolumeOperation::is_running`], this includes dry runs.
fn is_admitted(operation: &VolumeOperation) -> bool {
    operation.status.phase != Phase::Pending && !operation.is_finished()
}

fn has_finalizer(operation: &VolumeOperation) -> bool {
    operation.metadata.finalizers.iter().flatten().any(|name| name == FINALIZER)
}

async fn observe(shared: &Arc<Shared>, operation: VolumeOperation) -> Result<Observed, client::Error> {
    let mut volumes = BTreeMap::new();
    for member in &operation.status.volumes {
        let found = shared.client.all::<PersistentVolume>().get_opt(&member.name).await?;
        volumes.extend(found.map(|volume| (member.name.clone(), volume)));
    }
    let mut seen = Observed {
        is_ephemeral: volumes.values().any(|volume| is_ephemeral(shared, volume)),
        pods: Vec::new(),
        outsiders: Vec::new(),
        nodes: shared.nodes.list(),
        fitting: Ok(Vec::new()),
        tasks: volumes.keys().flat_map(|name| shared.tasks.by_index("volume", name)).collect(),
        catalogs: Ok(BTreeMap::new()),
        data_source: None,
        others: Vec::new(),
        cores: shared.limits().cores_per_slot,
        now: clock::now().as_second(),
        operation,
        volumes,
    };
    let is_ending = matches!(seen.status().phase, Phase::Finishing | Phase::Aborting);
    if seen.spec().type_ != OperationType::Backup && !is_ending {
        Box::pin(observe_for_relocation(shared, &mut seen)).await?;
    }
    Ok(seen)
}

/// Adds what only moves and restores depend on.
async fn observe_for_relocation(shared: &Arc<Shared>, seen: &mut Observed) -> Result<(), client::Error> {
    let (names, phase) = (Vec::from_iter(seen.volumes.keys().cloned()), seen.status().phase);
    seen.pods = pods::users(shared, seen.volumes.values().collect()).await?;
    let all = shared.volumes.list();
    let group = seen.volumes.values().flat_map(|volume| objects::group(volume, &all, &seen.pods));
    let outsiders =
        group.filter(|name| !names.contains(name)).filter_map(|name| shared.volumes.by_name(&name));
    seen.outsiders = outsiders.filter(|volume| !is_ephemeral(shared, volume)).collect();
    let type_ = seen.spec().type_;
    let unpinned: Vec<_> = names.iter().chain(&seen.status().left_behind).cloned().collect();
    if phase == Phase::Planning {
        seen.others = shared.operations.list();
        seen.fitting = placement::candidates(shared, &unpinned, seen.spec().node.as_deref(), type_).await;
    } else if phase == Phase::Copying && seen.own_tasks().all(|task| task.is_finished()) {
        seen.fitting = placement::candidates(shared, &unpinned, Some(&seen.status().node), type_).await;
    }
    let is_restore = type_ == OperationType::Restore;
    if phase == Phase::Planning
        || is_restore && phase == Phase::Copying
        || seen.volumes.values().any(objects::is_unconfirmed)
    {
        seen.catalogs = Box::pin(read_catalogs(shared, seen, names)).await;
    } else if is_restore && let Ok(read) = timeout(POLL, Box::pin(read_catalogs(shared, seen, names))).await {
        // The timeout keeps a hung location from prolonging the downtime.
        seen.catalogs = read;
    }
    // An API error says nothing about the operation, so the pass is repeated.
    let mut errors = seen.fitting.as_ref().err().into_iter().chain(seen.catalogs.as_ref().err());
    match errors.find(|error| matches!(error, Error::Api(_))) {
        Some(error) => Err(client::Error::internal("plan", refs::name(&seen.operation), error)),
        None => Ok(()),
    }
}

async fn read_catalogs(
    shared: &Arc<Shared>,
    seen: &mut Observed,
    mut repositories: Vec<String>,
) -> Result<BTreeMap<String, Catalog>, Error> {
    if seen.spec().trigger == Trigger::Source && seen.status().phase == Phase::Planning {
        let changed = || Error::VolumeChanged(seen.spec().volume.clone());
        let volume = seen.volumes.values().next().ok_or_else(changed)?;
        let name = annotation(&volume.metadata, SOURCE).ok_or_else(changed)?;
        let found = snapshots::resolve(&shared.client, objects::claim_key(volume).0, name).await?;
        let source = found.ok_or_else(|| Error::SnapshotNotReady(name.to_owned()))?;
        repositories.push(source.0.clone());
        seen.data_source = Some(source);
    }
    let mut catalogs = BTreeMap::new();
    for name in repositories {
        catalogs.insert(name.clone(), location::catalog(shared, &name).await?);
    }
    Ok(catalogs)
}

fn is_ephemeral(shared: &Shared, volume: &PersistentVolume) -> bool {
    shared.claim(volume).is_some_and(|claim| objects::is_ephemeral(&claim))
}
