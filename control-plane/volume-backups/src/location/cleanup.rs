//! Deletes expired backups, and the leftovers of first passes and failed backups. No other module deletes
//! backups.

use client::{
    clock,
    error::chain,
    events::EventType,
    refs,
    volume_tasks::{Action, VolumeTask},
};
use futures::FutureExt as _;
use tracing::warn;

use super::{Repository, plan, update};
use crate::{
    Catalog, Error,
    controller::Shared,
    resources::{Phase, VolumeOperation},
    snapshots, tasks,
};

impl Repository {
    /// Deletes the snapshots that are not in the catalog, unless an operation uses the repository. `expiry` has
    /// the UID of the operation that is being planned, and the retention. The caller holds `working`.
    pub(super) async fn clean(
        &self,
        shared: &Shared,
        expiry: Option<(&str, i64)>,
        cleanup: plan::Cleanup,
    ) -> Result<(), Error> {
        let (repositories, volume) = (&shared.location.repositories, self.volume.as_str());
        // The location has no fencing, so the order matters: a listed snapshot belongs to an operation that is
        // found below, or is already in the catalog. A former leader thus cannot delete its successor's backups.
        let files = self.list(shared).await?;
        let operations = shared.client.all::<VolumeOperation>().list().await?;
        let is_caller = |operation: &VolumeOperation| {
            operation.status.phase == Phase::Planning
                && expiry.is_some_and(|(uid, _)| uid == refs::uid(operation))
        };
        if operations.iter().any(|operation| plan::uses(operation, volume) && !is_caller(operation)) {
            return Ok(());
        }
        let mut kept = snapshots::pinned_backups(&shared.client, volume).await?;
        let expire = |catalog: &mut Catalog| {
            if let Some((_, retention)) = expiry {
                plan::expire(&mut catalog.backups, &kept, retention);
            }
            if cleanup.drops_damaged {
                for backup in plan::drop_damaged(&mut catalog.backups, cleanup.drops_newest) {
                    kept.remove(&backup.snapshot);
                }
            }
        };
        let catalog = update(shared, volume, expire).await?;
        kept.extend(catalog.backups.iter().map(|backup| backup.snapshot.clone()));
        kept.extend(catalog.unknown.iter().cloned());
        self.unlock(shared).await?;
        let unwanted: Vec<&str> = plan::snapshots(&files).filter(|id| !kept.contains(*id)).collect();
        for id in unwanted {
            if let Some(checked) = &mut self.state.lock().checked {
                checked.remove(&format!("snapshots/{id}"));
            }
            repositories.forget(volume, id).await?;
        }
        if cleanup.prunes && files.contains_key("config") && !catalog.has_damage() {
            self.prune(shared).boxed().await?;
        }
        Ok(())
    }

    async fn prune(&self, shared: &Shared) -> Result<(), Error> {
        // A node can reopen a finished task until that is deleted, and add a false copy after the verification.
        if !self.uploads(shared).await?.is_empty() {
            return Ok(());
        }
        self.state.lock().checked = None;
        let result = shared.location.repositories.prune(&self.volume).await;
        // Another verification would read the whole repository again, so it waits for the next daily prune.
        if matches!(result, Ok(()) | Err(Error::UnverifiedDuplicates(_))) {
            let now = clock::now().as_second();
            update(shared, &self.volume, |catalog| (catalog.pruned, catalog.has_leftovers) = (now, false))
                .await?;
        }
        // Backups can continue while there is space.
        if let Err(error) = result {
            self.warn(shared, "VolumePruneFailed", &error);
        }
        self.check(shared, None).await.map(drop)
    }

    /// Removes the locks that interrupted processes left behind, unless a node is writing.
    pub(super) async fn unlock(&self, shared: &Shared) -> Result<(), Error> {
        let is_writing = self.uploads(shared).await?.iter().any(|task| !task.is_finished());
        if is_writing { Ok(()) } else { shared.location.repositories.unlock(&self.volume).await }
    }

    /// Reads the tasks that let a node write to the repository, including the finished ones.
    async fn uploads(&self, shared: &Shared) -> Result<Vec<VolumeTask>, Error> {
        let mut tasks = tasks::list(&shared.client, &self.volume).await?;
        tasks.retain(|task| matches!(task.spec.action, Action::Backup { .. } | Action::SendDelta { .. }));
        Ok(tasks)
    }

    pub(super) fn warn(&self, shared: &Shared, reason: &str, error: &Error) {
        warn!(volume = self.volume, error = chain(error), "cannot maintain a volume's repository");
        if let Some(volume) = shared.volumes.by_name(&self.volume) {
            shared.event(&volume, EventType::Warning, reason, chain(error));
        }
    }
}
