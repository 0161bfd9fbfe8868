//! Creates and removes VolumeTasks.
//!
//! A task either belongs to one plan of an operation, or is a cleanup, which no operation waits for. Its name
//! tells which.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use client::{
    Client, Error, ObjectKey, clock,
    driver::{After, Reconcile},
    refs,
    volume_tasks::{self, Action, Phase, Spec, Status, VolumeTask},
};
use k8s_openapi::api::core::v1::PersistentVolume;

use super::{controller::Shared, objects::DAY, resources::VolumeOperation};

/// How long a cleanup task waits for its node. A node that returns later keeps its stale copy of the volume,
/// but cannot mount it.
const CLEANUP_SECONDS_MAX: i64 = 90 * DAY;
/// The interval between the attempts of a cleanup.
const SWEEP_PERIOD: Duration = Duration::from_secs(30);

/// Starts to delete the tasks that are no longer needed, and to retry failed cleanups.
pub(super) fn start(shared: &Arc<Shared>) {
    let tasks = shared.tasks.clone();
    shared
        .context
        .controller("volume-tasks")
        .watches(&shared.tasks, |change| {
            let is_retry = change.old.is_some() && change.object().status.phase != Phase::Succeeded;
            if is_retry { Vec::new() } else { vec![change.key()] }
        })
        .watches(&shared.operations, move |change| {
            let operation = change.object();
            let all = operation.volumes().flat_map(|volume| tasks.by_index("volume", volume));
            all.filter(|task| belongs_to(task, operation)).map(|task| ObjectKey::of(&task.metadata)).collect()
        })
        .run(Sweeper(shared.clone()));
}

/// The start of the names of the tasks of an operation's current plan.
pub(super) fn prefix(operation: &VolumeOperation) -> String {
    format!("{}-{}-", refs::uid(operation), operation.status.epoch)
}

pub(super) fn belongs_to(task: &VolumeTask, operation: &VolumeOperation) -> bool {
    refs::name(task).starts_with(&prefix(operation))
}

/// Reads a volume's tasks from the API server.
pub(super) async fn list(client: &Client, volume: &str) -> Result<Vec<VolumeTask>, Error> {
    let options = client::ListParams::default().fields(&format!("spec.volume={volume}"));
    client.all().list_with(&options).await
}

/// Creates a task unless it exists.
pub(super) async fn create(client: &Client, task: &VolumeTask) -> Result<(), Error> {
    match client.create(task).await {
        Err(error) if !error.is_already_exists() => Err(error),
        _ => Ok(()),
    }
}

pub(super) async fn clean_up(client: &Client, spec: Spec) -> Result<(), Error> {
    let name = cleanup_name(&spec).expect("the action is a cleanup");
    create(client, &VolumeTask::new(name, spec)).await
}

/// Deletes an operation's tasks, so that no download recreates a staged copy after its cleanup.
pub(super) async fn cancel(shared: &Shared, operation: &VolumeOperation) -> Result<(), Error> {
    for volume in operation.volumes() {
        let tasks = match list(&shared.client, volume).await {
            // A task with a malformed status cannot be decoded.
            Err(Error::Shape { .. }) => shared.tasks.by_index("volume", volume),
            listed => listed?.into_iter().map(Arc::new).collect(),
        };
        for task in tasks.iter().filter(|task| belongs_to(task, operation)) {
            delete(&shared.client, task).await?;
        }
    }
    Ok(())
}

pub(super) fn ignore_missing(result: Result<(), Error>) -> Result<(), Error> {
    result.or_else(|error| if error.is_not_found() { Ok(()) } else { Err(error) })
}

struct Sweeper(Arc<Shared>);

#[async_trait]
impl Reconcile for Sweeper {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        let shared = &*self.0;
        let Some(task) = shared.tasks.get(key) else { return Ok(After::Change) };
        let is_cleanup = cleanup_name(&task.spec) == task.metadata.name;
        let is_needed = if is_cleanup {
            is_outstanding(&shared.client, &task).await?
        } else {
            is_owned(shared, &task).await?
        };
        if !is_needed {
            delete(&shared.client, &task).await?;
        } else if is_cleanup && task.status.phase == Phase::Failed {
            let mut task = VolumeTask::clone(&task);
            task.status = Status::default();
            shared.client.send_status(&task).await?;
        }
        Ok(After::Delay(SWEEP_PERIOD))
    }
}

async fn is_outstanding(client: &Client, cleanup: &VolumeTask) -> Result<bool, Error> {
    let created = cleanup.metadata.creation_timestamp.as_ref().map_or(0, |time| time.0.as_second());
    if cleanup.status.phase == Phase::Succeeded || clock::now().as_second() - created > CLEANUP_SECONDS_MAX {
        return Ok(false);
    }
    let spec = &cleanup.spec;
    if matches!(spec.action, Action::Activate | Action::Reactivate { .. }) {
        let volume = client.all::<PersistentVolume>().get_opt(&spec.volume).await?;
        if volume.is_none_or(|volume| volume_tasks::epoch(&volume) != spec.epoch) {
            clean_up(client, Spec { action: Action::Abandon, ..spec.clone() }).await?;
            return Ok(false);
        }
    }
    Ok(true)
}

async fn is_owned(shared: &Shared, task: &VolumeTask) -> Result<bool, Error> {
    let cached = shared.operations.by_index("volume", &task.spec.volume);
    if let Some(owner) = cached.iter().find(|operation| belongs_to(task, operation)) {
        return Ok(!owner.is_finished());
    }
    let all = shared.client.all::<VolumeOperation>().list().await?;
    Ok(all.iter().any(|operation| belongs_to(task, operation) && !operation.is_finished()))
}

fn cleanup_name(spec: &Spec) -> Option<String> {
    let verb = match spec.action {
        Action::Abandon => "abandon",
        Action::Retire { .. } => "retire",
        Action::Activate | Action::Reactivate { .. } => "activate",
        Action::Backup { .. }
        | Action::Restore { .. }
        | Action::SendDelta { .. }
        | Action::ApplyDelta { .. }
        | Action::Inspect => return None,
    };
    Some(format!("{}-{}-{verb}", spec.volume, spec.epoch))
}

async fn delete(client: &Client, task: &VolumeTask) -> Result<(), Error> {
    ignore_missing(client.all::<VolumeTask>().delete(refs::name(task)).await)
}
