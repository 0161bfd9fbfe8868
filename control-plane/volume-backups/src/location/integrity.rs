//! Finds missing and corrupt data, and the backups that need it.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use client::{
    clock,
    error::chain,
    volume_tasks::{Action, VolumeTask},
};
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::{Repository, SAMPLE_PERIOD_S, catalog, plan, status, update};
use crate::{Catalog, Error, Files, controller::Shared};

/// How long a restore is given to load the index.
const RESTORE_START: Duration = Duration::from_secs(30);

impl Repository {
    /// Updates the catalog's damage marks, and repairs the index if necessary. Returns the damaged snapshots,
    /// which can include `new`. The caller holds `working`.
    pub(super) async fn check(&self, shared: &Shared, new: Option<&str>) -> Result<BTreeSet<String>, Error> {
        let result = self.mark_damage(shared, new).await;
        if let Err(error) = &result
            && !matches!(error, Error::Api(_))
        {
            self.set_failure(shared, error).await?;
        }
        result
    }

    pub(super) async fn set_failure(&self, shared: &Shared, error: &Error) -> Result<(), Error> {
        let _editing = self.editing.lock().await;
        self.state.lock().failure = Some(chain(error));
        self.mirror(shared).await
    }

    async fn mark_damage(&self, shared: &Shared, new: Option<&str>) -> Result<BTreeSet<String>, Error> {
        let (repositories, volume) = (&shared.location.repositories, self.volume.as_str());
        let unread = self.state.lock().unread.clone();
        self.read(shared, unread).await?;
        let mut files = self.list(shared).await?;
        let backups = catalog(shared, volume).await?.backups;
        let is_readable = plan::is_readable(&files);
        let is_consistent = is_readable && repositories.check(volume).await?;
        // Pods may be waiting for a new backup, so the others keep their marks if those explain the failure.
        let keeps_marks = new.is_some() && {
            let state = self.state.lock();
            state.catalog.has_damage() && state.checked.is_some() && state.recheck_reason().is_none()
        };
        if is_readable && !is_consistent {
            self.wait_for_restores(shared).await;
            self.unlock(shared).await?;
            repositories.repair_index(volume).await?;
            // Take only the index from the new listing, so that a pack that is lost meanwhile is noticed.
            files.retain(|name, _| !name.starts_with("index/"));
            files.extend(self.list(shared).await?.into_iter().filter(|(name, _)| name.starts_with("index/")));
        }
        let mut damaged = BTreeSet::new();
        let marks = backups.into_iter().map(|backup| (backup.snapshot, backup.damaged));
        let marks: Vec<(String, bool)> = marks.chain(new.map(|id| (id.to_owned(), false))).collect();
        for (id, was_damaged) in marks {
            let is_damaged = if !is_readable || !files.contains_key(&format!("snapshots/{id}")) {
                true
            } else if is_consistent {
                false
            } else if keeps_marks && new != Some(&id) {
                was_damaged
            } else {
                !repositories.is_indexed(volume, &id).await?
            };
            if is_damaged && !was_damaged {
                warn!(volume, snapshot = id, "a volume backup is damaged");
                self.state.lock().is_suspect = true;
            }
            damaged.extend(is_damaged.then_some(id));
        }
        let mark = |catalog: &mut Catalog| {
            for backup in &mut catalog.backups {
                if !backup.damaged && damaged.contains(&backup.snapshot) {
                    catalog.damage_found = clock::now().as_second();
                }
                backup.damaged = damaged.contains(&backup.snapshot);
            }
            let mut state = self.state.lock();
            (state.checked, state.failure) = (Some(files), None);
        };
        update(shared, volume, mark).await?;
        Ok(damaged)
    }

    /// A restore takes no lock, and fails if the index is replaced while it starts.
    async fn wait_for_restores(&self, shared: &Shared) {
        let is_reading = |task: &Arc<VolumeTask>| {
            !task.is_finished()
                && matches!(&task.spec.action, Action::Restore { repository, .. } if *repository == self.volume)
        };
        let started = Instant::now();
        while started.elapsed() < RESTORE_START && shared.tasks.list().iter().any(is_reading) {
            sleep(RESTORE_START / 60).await;
        }
    }

    pub(super) async fn check_fully(self: Arc<Self>, shared: Arc<Shared>) -> Result<(), Error> {
        self.read(&shared, shared.location.repositories.files(&self.volume).await?).await?;
        let _working = self.working.lock().await;
        self.check(&shared, None).await?;
        self.state.lock().is_suspect = false;
        Ok(())
    }

    pub(super) async fn read_sample(&self, shared: &Shared) -> Result<(), Error> {
        let now = clock::now().as_second();
        let files = shared.location.repositories.files(&self.volume).await?;
        self.read(shared, plan::sample(files, (now / SAMPLE_PERIOD_S).unsigned_abs())).await
    }

    /// Reads files back and quarantines the corrupt ones, which the next check then treats as missing.
    async fn read(&self, shared: &Shared, mut files: Files) -> Result<(), Error> {
        files.remove("config");
        for (file, bytes) in files {
            if let Err(error) = self.read_file(shared, &file).await {
                self.state.lock().unread.insert(file, bytes);
                self.set_failure(shared, &error).await?;
                return Err(error);
            }
            self.state.lock().unread.remove(&file);
        }
        Ok(())
    }

    async fn read_file(&self, shared: &Shared, file: &str) -> Result<(), Error> {
        let (repositories, volume) = (&shared.location.repositories, self.volume.as_str());
        // The second read rules out a transfer error.
        if repositories.is_corrupt(volume, file).await? && repositories.is_corrupt(volume, file).await? {
            warn!(volume, file, "a file in the backup location is corrupt");
            status::identify(shared).await?;
            repositories.quarantine(volume, file).await?;
            self.set_failure(shared, &Error::Corrupt(file.to_owned())).await?;
        }
        Ok(())
    }
}
