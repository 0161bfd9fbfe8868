//! Creates automatic operations, admits pending ones and deletes old ones.
//!
//! One loop decides for all volumes, and waits until its cache has its own writes before it decides again.
//! Therefore a volume is in at most one running operation.

mod admission;
#[cfg(test)]
mod tests;
mod triggers;
mod view;

use std::{sync::Arc, time::Duration};

use client::{Error, Informer, clock, error::chain, events::EventType, refs};
use k8s_openapi::api::{core::v1::PersistentVolume, policy::v1::PodDisruptionBudget};
use serde_json::json;
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};
use tracing::{debug, warn};

use self::{
    admission::Decision,
    view::{View, Volume},
};
use super::{
    controller::Shared,
    objects,
    resources::{OperationSpec, Phase, VolumeOperation},
};

/// The longest time between passes. A pass with nothing to do reads only caches.
const PERIOD: Duration = Duration::from_secs(2);
/// The shortest time between passes.
const PAUSE: Duration = Duration::from_millis(50);
const WARNING_PERIOD: Duration = Duration::from_secs(30);

struct Schedule {
    shared: Arc<Shared>,
    budgets: Informer<PodDisruptionBudget>,
    /// The revision of the latest write to an operation.
    written: u64,
}

pub(super) fn start(shared: &Arc<Shared>) {
    let (context, changed) = (&shared.context, Arc::new(Notify::new()));
    let mut schedule = Schedule { shared: shared.clone(), budgets: context.informers.get(), written: 0 };
    let (notify, synced) = (changed.clone(), context.informers.wait_synced());
    shared.operations.on_change(move |change| {
        if !change.object().is_running() {
            notify.notify_one();
        }
    });
    context.spawn(async move {
        synced.await;
        loop {
            if schedule.shared.operations.revision() >= schedule.written {
                schedule.pass().await;
                _ = timeout(PERIOD, changed.notified()).await;
            }
            sleep(PAUSE).await;
        }
    });
    let shared = shared.clone();
    context.every(WARNING_PERIOD, move || {
        for volume in shared.volumes.list().iter().filter(|volume| objects::is_local(volume)) {
            if let Some(key) = shared.policy(volume).invalid {
                let message = format!("{key} must be a duration such as 15m or 168h");
                shared.event(volume, EventType::Warning, "InvalidBackupSetting", message);
            }
        }
        std::future::ready(())
    });
}

impl Schedule {
    async fn pass(&mut self) {
        let view = self.view();
        let mut decisions = admission::plan(&view);
        let expired = view.operations.iter().filter(|one| triggers::is_expired(&view, one));
        decisions.extend(expired.map(|one| (&**one, Decision::Delete)));
        for (operation, decision) in decisions {
            log_failure(&operation.spec.volume, Box::pin(self.apply(&view, operation, decision)).await);
        }
        for spec in triggers::due(&view) {
            log_failure(&spec.volume, Box::pin(self.create(&view, &spec)).await);
        }
    }

    fn view(&self) -> View {
        let shared = &*self.shared;
        let mut view = View {
            now: clock::now().as_second(),
            slots_per_namespace: usize::try_from(shared.limits().slots_per_namespace).unwrap_or(usize::MAX),
            budgets: self.budgets.list(),
            ..View::default()
        };
        for object in shared.volumes.list().into_iter().filter(|volume| objects::is_local(volume)) {
            let volume = Volume {
                claim: shared.claim(&object),
                node: objects::affinity(&object).and_then(|node| shared.nodes.by_name(node)),
                policy: shared.policy(&object),
                pods: shared.users(&object),
                backups: shared.backups.by_index("volume", refs::name(&*object)),
                object,
                snapshots: Vec::new(),
                operations: Vec::new(),
            };
            view.volumes.insert(volume.name().to_owned(), volume);
        }
        for content in shared.contents.list() {
            if let Some(volume) = content.volume().and_then(|name| view.volumes.get_mut(name)) {
                volume.snapshots.extend(content.pending().map(str::to_owned));
            }
        }
        view.set_operations(shared.operations.list());
        view
    }

    async fn create(&mut self, view: &View, spec: &OperationSpec) -> Result<(), Error> {
        let mut operation = VolumeOperation { spec: spec.clone(), ..VolumeOperation::default() };
        operation.metadata.name =
            Some(format!("{:?}-{}-{}", spec.type_, spec.volume, view.now).to_lowercase());
        if self.is_current(view, &operation).await? { self.write(&operation).await } else { Ok(()) }
    }

    async fn apply(&mut self, view: &View, old: &VolumeOperation, decision: Decision) -> Result<(), Error> {
        let (client, mut new) = (&self.shared.client, old.clone());
        match decision {
            Decision::Delete => {
                return client.delete_seen(old).await;
            }
            Decision::Cancel => {
                return client.merge_if_unchanged(old, json!({"spec": {"cancel": true}})).await.map(drop);
            }
            _ => decision.record(&mut new.status, clock::time()),
        }
        if new == *old || new.status.phase != Phase::Pending && !self.is_current(view, &new).await? {
            return Ok(());
        }
        self.write(&new).await?;
        if let (Decision::Fail(message), Some(volume)) = (decision, view.volumes.get(&new.spec.volume)) {
            self.shared.event(
                &volume.object,
                EventType::Warning,
                &format!("Volume{:?}Failed", new.spec.type_),
                message,
            );
        }
        Ok(())
    }

    /// Whether the view has the latest state of the operation's volumes. The caches are independent, so it can
    /// show that a move has finished, but not that the volume has switched nodes.
    async fn is_current(&self, view: &View, operation: &VolumeOperation) -> Result<bool, Error> {
        for name in operation.volumes() {
            let current =
                self.shared.client.all::<PersistentVolume>().get_opt(name).await?.filter(objects::is_local);
            let cached = view.volumes.get(name).map(|volume| refs::revision(&volume.object.metadata));
            if current.map(|volume| refs::revision(&volume.metadata)) != cached {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Creates the operation or updates its status. Retries until the outcome is known, because a request that
    /// timed out can still take effect.
    async fn write(&mut self, operation: &VolumeOperation) -> Result<(), Error> {
        let client = &self.shared.client;
        loop {
            let result = match operation.metadata.resource_version {
                Some(_) => client.update_status(operation).await,
                None => client.create(operation).await,
            };
            let stored = match result {
                Err(error) if error.is_conflict() || error.is_already_exists() => {
                    client.all().get(refs::name(operation)).await
                }
                result => result,
            };
            match stored {
                Ok(stored) => {
                    self.written = self.written.max(refs::revision(&stored.metadata));
                    return Ok(());
                }
                Err(error) if error.status().is_some_and(|it| matches!(it.code, 400 | 403 | 404 | 422)) => {
                    return Err(error);
                }
                Err(error) => log_failure(&operation.spec.volume, Err(error)),
            }
            sleep(PERIOD).await;
        }
    }
}

fn log_failure(volume: &str, result: Result<(), Error>) {
    let Err(error) = result else { return };
    if error.is_conflict() || error.is_not_found() {
        debug!(volume, error = chain(&error), "a volume operation has changed");
    } else {
        warn!(volume, error = chain(&error), "cannot schedule a volume operation; will try again");
    }
}
