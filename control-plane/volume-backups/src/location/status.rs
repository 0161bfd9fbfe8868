//! Publishes the results of the checks in the BackupLocation and the VolumeBackups.

use std::{collections::BTreeMap, time::Duration};

use client::{clock, error::chain, refs, typed::DeleteParams};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use tokio::time::timeout;

use super::{Repository, State, is_referenced, plan::Space};
use crate::{
    Catalog, Error, Probe,
    controller::Shared,
    resources::{BackupLocation, BackupSpec, Conditions, LocationStatus, VolumeBackup},
};

/// A location that takes longer to return its identity is unreachable.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// How often an unchanged status is written, to show that the checks still run.
const HEARTBEAT_S: i64 = BackupLocation::CHECK_AGE_MAX_S / 3;
/// Bounds the BackupLocation's size, because the repositories of deleted volumes accumulate.
const ABSENT_VOLUMES_MAX: usize = 100;
const DAMAGED: &str = "some of the backup's data is missing or corrupt; create a new backup";
const NOT_CONFIGURED: &str = "no backup location is configured, so backups are lost with the server's disk; on installed servers, run \
     `kontiki config set backup-location=LOCATION`";
const NOT_REMOTE: &str = "the backup location is on a server's own disk; on installed servers, run \
     `kontiki config set backup-location=LOCATION` with an S3 bucket or a network share";

pub(super) fn is_reachable(shared: &Shared) -> bool {
    let location = shared.locations.by_name(BackupLocation::NAME);
    location.is_some_and(|location| location.status.conditions.is_true(BackupLocation::REACHABLE))
}

/// Fails unless the location has the recorded identity.
pub(super) async fn identify(shared: &Shared) -> Result<(), Error> {
    let found = read_id(shared).await;
    let recorded = shared.locations.by_name(BackupLocation::NAME);
    match (&found, recorded) {
        (Ok(Some(id)), Some(location)) if *id == location.status.id => Ok(()),
        _ => Box::pin(report(shared, found)).await.map(drop),
    }
}

/// Examines the location and updates the BackupLocation.
pub(super) async fn refresh(shared: &Shared) -> Result<Probe, Error> {
    report(shared, read_id(shared).await).await
}

async fn read_id(shared: &Shared) -> Result<Option<String>, Error> {
    timeout(RESPONSE_TIMEOUT, shared.location.repositories.id()).await.map_err(|_| Error::Unresponsive)?
}

async fn report(shared: &Shared, found: Result<Option<String>, Error>) -> Result<Probe, Error> {
    let _reporting = shared.location.reporting.lock().await;
    let mut location = match shared.client.all().get_opt(BackupLocation::NAME).await? {
        Some(location) => location,
        None => {
            let mut new = BackupLocation::default();
            new.metadata.name = Some(BackupLocation::NAME.to_owned());
            shared.client.create(&new).await?
        }
    };
    let (before, status) = (location.status.clone(), &mut location.status);
    // Without a configured location, each server has its own directory, so no identity is expected.
    if status.url.is_empty() || status.id.is_empty() {
        (status.url, status.id) = (shared.location.repositories.url().to_owned(), String::new());
    }
    let probe = async { examine(shared, status, found?).await }.await;
    let unreachable = probe.as_ref().err().map(|error| chain(error));
    set(&mut status.conditions, BackupLocation::REACHABLE, "Unreachable", unreachable.as_deref());
    if let Ok(probe) = &probe {
        describe(shared, status, probe);
    }
    let age_s = |time: &Time| (clock::now().as_second() - time.0.as_second()).abs();
    if *status != before || status.check_time.as_ref().is_none_or(|time| age_s(time) >= HEARTBEAT_S) {
        status.check_time = Some(clock::time());
        status.available_bytes = probe.as_ref().ok().and_then(|probe| probe.available_bytes);
        shared.client.update_status(&location).await?;
    }
    probe
}

async fn examine(
    shared: &Shared,
    status: &mut LocationStatus,
    found: Option<String>,
) -> Result<Probe, Error> {
    let repositories = &shared.location.repositories;
    // A concurrent caller may have just created the identity.
    let found = if found.is_some() { found } else { read_id(shared).await? };
    status.id = match found {
        Some(id) if status.id.is_empty() || id == status.id => id,
        None if status.id.is_empty() => repositories.create_id().await?,
        _ => return Err(Error::WrongLocation(status.url.clone())),
    };
    status.url = repositories.url().to_owned();
    let probe = repositories.probe().await?;
    Ok(Probe { is_remote: probe.is_remote && !status.url.is_empty(), ..probe })
}

fn describe(shared: &Shared, status: &mut LocationStatus, probe: &Probe) {
    status.absent_volumes = absent_volumes(shared);
    let LocationStatus { url, conditions, used_bytes, .. } = status;
    let (reason, message) =
        if url.is_empty() { ("NotConfigured", NOT_CONFIGURED) } else { ("LocalDisk", NOT_REMOTE) };
    set(conditions, BackupLocation::REMOTE, reason, (!probe.is_remote).then_some(message));
    set(conditions, BackupLocation::WRITABLE, "WriteFailed", probe.write_error.as_deref());

    *used_bytes = shared.location.used_bytes();
    let space = Space {
        limits: shared.limits(),
        available_bytes: probe.available_bytes,
        used_bytes: used_bytes.clone(),
    };
    set(
        conditions,
        BackupLocation::HAS_SPACE,
        "Full",
        space.is_full().then(|| chain(&Error::Full)).as_deref(),
    );

    let mut referenced = shared.location.all().into_iter().filter(|one| is_referenced(shared, &one.volume));
    let problem = referenced.find_map(|repository| {
        let state = repository.state.lock();
        let newest = state.catalog.backups.iter().rfind(|backup| !backup.rejected);
        let why = state.recheck_reason().or(newest.filter(|backup| backup.damaged).map(|_| DAMAGED))?;
        Some(format!("volume {}: {why}", repository.volume))
    });
    set(conditions, BackupLocation::INTACT, "Damaged", problem.as_deref());
}

/// Returns the claims of the repositories that have backups but no VolumeBackups to show them.
fn absent_volumes(shared: &Shared) -> BTreeMap<String, String> {
    let mut found = Vec::new();
    for repository in shared.location.all().iter().filter(|one| !is_referenced(shared, &one.volume)) {
        let state = repository.state.lock();
        if let Some(last) = state.catalog.backups.last() {
            found.push((last.time, repository.volume.clone(), state.catalog.claim.clone()));
        }
    }
    found.sort();
    found.into_iter().rev().take(ABSENT_VOLUMES_MAX).map(|(_, volume, claim)| (volume, claim)).collect()
}

impl Repository {
    /// Makes the volume's VolumeBackups match its state. The caller holds `editing`.
    pub(super) async fn mirror(&self, shared: &Shared) -> Result<(), Error> {
        let mut existing = BTreeMap::new();
        for object in shared.backups.by_index("volume", &self.volume) {
            existing.insert(object.spec.snapshot.clone(), (*object).clone());
        }
        let wanted = if is_referenced(shared, &self.volume) {
            objects(&self.volume, &self.known_catalog(shared), &self.state.lock(), &existing)
        } else {
            Vec::new()
        };
        for object in &wanted {
            let written = match existing.remove(&object.spec.snapshot) {
                Some(cached) if cached == *object => continue,
                Some(_) => {
                    let patch = serde_json::json!({"spec": object.spec, "status": object.status});
                    shared.client.all().merge(refs::name(object), &patch).await
                }
                None => shared.client.create(object).await,
            };
            ignore_stale_cache(written.map(drop))?;
        }
        for object in existing.values() {
            let deletion = DeleteParams::default();
            ignore_stale_cache(
                shared.client.all::<VolumeBackup>().delete_with(refs::name(object), &deletion).await,
            )?;
        }
        Ok(())
    }
}

fn objects(
    volume: &str,
    catalog: &Catalog,
    state: &State,
    existing: &BTreeMap<String, VolumeBackup>,
) -> Vec<VolumeBackup> {
    let doubt = state.recheck_reason();
    let objects = catalog.backups.iter().map(|backup| {
        let mut object = existing.get(&backup.snapshot).cloned().unwrap_or_default();
        object.metadata.name.get_or_insert_with(|| VolumeBackup::name_for(volume, &backup.snapshot));
        object.spec = BackupSpec {
            volume: volume.to_owned(),
            claim: catalog.claim.clone(),
            snapshot: backup.snapshot.clone(),
            epoch: backup.epoch,
            time: Timestamp::from_second(backup.time).ok().map(Time),
            bytes: backup.bytes,
        };
        object.status.rejected = backup.rejected;
        let (reason, problem) =
            if backup.damaged { ("Damaged", Some(DAMAGED)) } else { ("Unverified", doubt) };
        // A former leader's doubt stands until this leader has checked the repository.
        if problem.is_some() || state.checked.is_some() || !existing.contains_key(&backup.snapshot) {
            set(&mut object.status.conditions, VolumeBackup::RESTORABLE, reason, problem);
        }
        object
    });
    objects.collect()
}

/// Sets a condition that is true unless there is a problem.
fn set(conditions: &mut Conditions, type_: &str, reason: &str, problem: Option<&str>) {
    conditions.set(
        type_,
        problem.is_none(),
        problem.map_or("Checked", |_| reason),
        problem.unwrap_or_default(),
    );
}

/// The next survey corrects a write that was based on a stale cache.
fn ignore_stale_cache(result: Result<(), client::Error>) -> Result<(), client::Error> {
    result
        .or_else(|error| if error.is_already_exists() || error.is_not_found() { Ok(()) } else { Err(error) })
}
