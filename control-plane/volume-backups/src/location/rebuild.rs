//! Reads a catalog, and rebuilds a missing or invalid one from what the cluster knows.

use client::{clock, events::EventType, volume_tasks};

use super::{Repository, plan, record_placement, status};
use crate::{Backup, Catalog, Error, controller::Shared, objects, resources::VolumeBackup};

impl Repository {
    /// The caller holds `editing`.
    pub(super) async fn read_catalog(&self, shared: &Shared) -> Result<Catalog, Error> {
        let (repositories, name) = (&shared.location.repositories, self.volume.as_str());
        let is_invalid = match repositories.catalog(name).await {
            Ok(Some(catalog)) => return Ok(catalog),
            Ok(None) => false,
            Err(Error::InvalidCatalog(_)) => true,
            Err(error) => return Err(error),
        };
        let files = repositories.files(name).await?;
        // The share may have been unmounted since the caller identified it.
        status::identify(shared).await?;
        if !is_invalid && plan::snapshots(&files).next().is_none() {
            return Ok(Catalog { pruned: clock::now().as_second(), ..Catalog::default() });
        }
        let mut catalog = self.known_catalog(shared);
        // A restored cluster knows neither the newest backups nor the volume's node.
        let volume = shared
            .volumes
            .by_name(name)
            .filter(|volume| !objects::is_unconfirmed(volume) && !catalog.claim.is_empty())
            .ok_or_else(|| Error::LostCatalog(name.to_owned()))?;
        // An operation records its own switch, once that is final.
        let (operations, epoch) = (shared.operations.by_index("volume", name), volume_tasks::epoch(&volume));
        if !operations.iter().any(|one| one.is_running() && (1..=epoch).contains(&one.status.epoch)) {
            record_placement(&mut catalog, &volume);
        }
        // These would otherwise be deleted as leftovers (invariant D2).
        let is_unknown = |id: &&str| catalog.backups.iter().all(|backup| backup.snapshot != *id);
        catalog.unknown = plan::snapshots(&files).filter(is_unknown).map(str::to_owned).collect();
        if is_invalid {
            repositories.quarantine(name, Catalog::FILE).await?;
        }
        repositories.set_catalog(name, &catalog).await?;
        let message = format!("Rebuilt volumes/{name}/{}, which was missing or invalid", Catalog::FILE);
        shared.event(&volume, EventType::Warning, "VolumeCatalogRebuilt", message);
        Ok(catalog)
    }

    /// Returns the catalog that this leader last saw, or else the part of it that the VolumeBackups mirror.
    pub(super) fn known_catalog(&self, shared: &Shared) -> Catalog {
        let mut catalog = self.state.lock().catalog.clone();
        if catalog != Catalog::default() {
            return catalog;
        }
        for object in shared.backups.by_index("volume", &self.volume) {
            let VolumeBackup { spec, status, .. } = &*object;
            catalog.claim.clone_from(&spec.claim);
            catalog.backups.push(Backup {
                snapshot: spec.snapshot.clone(),
                time: spec.time.as_ref().map_or(0, |time| time.0.as_second()),
                bytes: spec.bytes,
                allocated: None,
                epoch: spec.epoch,
                damaged: status
                    .conditions
                    .get(VolumeBackup::RESTORABLE)
                    .is_some_and(|it| it.reason == "Damaged"),
                rejected: status.rejected,
            });
        }
        catalog.backups.sort_by_key(|backup| (backup.epoch, backup.time));
        Catalog { damage_found: clock::now().as_second(), ..catalog }
    }
}
