//! Whether each local volume would survive the loss of its machine (invariant D5).
//!
//! The CLI, `kontiki status`, `kontiki doctor`, the console and the metric all show the same [`Report`].

use std::{cmp::Reverse, collections::BTreeMap, fmt};

use async_recursion::async_recursion as boxed;
use client::{Client, Object, clock, refs, typed::resource_of, volumes::is_bound_to};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use registry::Registry;
use serde::Serialize;

use super::{
    admin::Connection,
    objects,
    operation::manual_confirmation,
    resources::{BackupLocation, OperationType, Phase, Trigger, VolumeBackup, VolumeOperation},
};

/// The protection of a cluster's local volumes.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Whether the backup location survives the loss of a machine, if that is known.
    pub is_remote: Option<bool>,
    /// What is wrong with the backup location, other than not being remote.
    pub location_faults: Vec<String>,
    /// Whether the location has backups of volumes that are not in the cluster.
    pub has_absent_volumes: bool,
    /// The volumes that are not ephemeral: first the unprotected ones, then by decreasing backup age.
    pub volumes: Vec<Summary>,
}

/// A local volume, as `kontiki status` and `kontiki volume list` show it.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Summary {
    /// The name of the PersistentVolume.
    pub name: String,
    /// The bound claim, as `namespace/name`.
    pub claim: Option<String>,
    /// The node that holds the valid copy of the volume's data.
    pub node: String,
    /// The age of the backup that protects the volume, if there is one.
    pub backup_age_seconds: Option<u64>,
    /// Otherwise, why the volume is not protected.
    pub unprotected: Option<String>,
    /// The age of the newest complete backup, even if its location does not protect the volume.
    pub last_backup_age_seconds: Option<u64>,
    /// The running operation and its step.
    pub activity: Option<String>,
    /// Why a restored cluster cannot use the volume, or else the error of the latest operation, if it failed.
    pub failure: Option<String>,
}

/// The inputs of a [`Report`].
#[derive(Clone, Default)]
pub(super) struct Objects {
    pub(super) volumes: Vec<PersistentVolume>,
    pub(super) claims: Vec<PersistentVolumeClaim>,
    pub(super) locations: Vec<BackupLocation>,
    pub(super) backups: Vec<VolumeBackup>,
    pub(super) operations: Vec<VolumeOperation>,
}

/// Returns the volumes of the cluster's [`Report`].
#[boxed]
pub async fn list(client: &Client) -> Result<Vec<Summary>, client::Error> {
    Ok(Report::read(client).await?.volumes)
}

impl Report {
    /// Computes the report from the API.
    #[boxed]
    pub async fn read(api: &dyn Connection) -> Result<Self, client::Error> {
        let objects = Objects {
            volumes: api.all("").await?,
            claims: api.all("").await?,
            locations: api.all("").await?,
            backups: api.all("").await?,
            operations: api.all("").await?,
        };
        Ok(Self::new(&objects, clock::now().as_second()))
    }

    /// Computes the report from a server's watch caches. Returns `None` while they are being filled.
    pub fn cached(registry: &Registry) -> Option<Self> {
        // A request starts filling a cache, so make all requests before returning.
        let (volumes, claims, locations, backups, operations) =
            (cached(registry), cached(registry), cached(registry), cached(registry), cached(registry));
        let objects = Objects {
            volumes: volumes?,
            claims: claims?,
            locations: locations?,
            backups: backups?,
            operations: operations?,
        };
        Some(Self::new(&objects, clock::now().as_second()))
    }

    pub(super) fn new(all: &Objects, now: i64) -> Self {
        let location = all.locations.iter().find(|location| refs::name(*location) == BackupLocation::NAME);
        let condition = |type_| location?.status.conditions.get(type_);
        let fault = |type_| condition(type_).filter(|it| it.status != "True").map(|it| it.message.clone());
        let checked = location.and_then(|location| location.status.check_time.as_ref());
        let is_checked = checked
            .is_some_and(|time| (now - time.0.as_second()).abs() <= BackupLocation::CHECK_AGE_MAX_S)
            && condition(BackupLocation::REMOTE).and(condition(BackupLocation::REACHABLE)).is_some();
        let outage = fault(BackupLocation::REACHABLE).or_else(|| {
            (!is_checked).then(|| "the backup location has not been checked recently".to_owned())
        });
        let mut volumes = summaries(all, outage.clone().or_else(|| fault(BackupLocation::REMOTE)), now);
        volumes.sort_by_key(|volume| volume.backup_age_seconds.map(Reverse));
        let is_configured = location.is_some_and(|location| !location.status.url.is_empty());
        let faults = [
            outage,
            fault(BackupLocation::WRITABLE),
            fault(BackupLocation::HAS_SPACE),
            fault(BackupLocation::INTACT),
        ];
        Self {
            is_remote: condition(BackupLocation::REMOTE).map(|remote| remote.status == "True"),
            location_faults: faults.into_iter().flatten().filter(|_| is_configured).collect(),
            has_absent_volumes: location.is_some_and(|location| !location.status.absent_volumes.is_empty()),
            volumes,
        }
    }
}

impl Summary {
    /// Returns the claim name, or the volume name if there is no claim.
    pub fn label(&self) -> &str {
        self.claim.as_deref().unwrap_or(&self.name)
    }

    /// The age of the last backup, such as `0h12m ago`, or `none`.
    pub fn backup_age(&self) -> String {
        let minutes = self.last_backup_age_seconds.map(|seconds| seconds / 60);
        minutes
            .map_or_else(|| "none".to_owned(), |minutes| format!("{}h{:02}m ago", minutes / 60, minutes % 60))
    }

    /// Describes what is wrong, in clauses that each start with a semicolon.
    pub fn problems(&self) -> String {
        let unprotected = self.unprotected.iter().map(|why| format!("; not protected: {why}"));
        let failure = self.failure.iter().filter(|why| Some(*why) != self.unprotected.as_ref());
        unprotected.chain(failure.map(|why| format!("; last error: {why}"))).collect()
    }

    /// The namespace and name of the claim, or empty strings.
    pub(super) fn claim_key(&self) -> (&str, &str) {
        self.claim.as_ref().and_then(|claim| claim.split_once('/')).unwrap_or_default()
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} on {}, last backup: {}{}", self.label(), self.node, self.backup_age(), self.problems())
    }
}

fn summaries(all: &Objects, location_problem: Option<String>, now: i64) -> Vec<Summary> {
    let claims: BTreeMap<_, _> =
        all.claims.iter().map(|claim| ((refs::namespace(claim), refs::name(claim)), claim)).collect();
    let (mut backups, mut operations) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::<_, Vec<_>>::new());
    for backup in all.backups.iter().filter(|backup| !backup.status.rejected) {
        backups.entry(backup.spec.volume.as_str()).or_default().push(backup);
    }
    for operation in all.operations.iter().filter(|operation| !operation.spec.dry_run) {
        operation.volumes().for_each(|name| operations.entry(name).or_default().push(operation));
    }
    let mut summaries = Vec::new();
    for volume in all.volumes.iter().filter(|volume| objects::is_local(volume)) {
        let (name, key) = (refs::name(volume), objects::claim_key(volume));
        let claim = claims.get(&key).filter(|claim| is_bound_to(volume, claim));
        if claim.is_some_and(|claim| objects::is_ephemeral(claim)) {
            continue;
        }
        let claim = claim.map(|_| format!("{}/{}", key.0, key.1));
        let (backups, operations) =
            (backups.remove(name).unwrap_or_default(), operations.remove(name).unwrap_or_default());
        let last_age = backup_age(&backups, now);
        let age = last_age.filter(|_| location_problem.is_none());
        let why = location_problem.as_deref().unwrap_or_else(|| backup_problem(&backups));
        let running = operations.iter().filter(|operation| !operation.is_finished());
        summaries.push(Summary {
            name: name.to_owned(),
            claim,
            node: objects::affinity(volume).unwrap_or_default().to_owned(),
            backup_age_seconds: age,
            unprotected: age.is_none().then(|| why.to_owned()),
            last_backup_age_seconds: last_age,
            activity: running.min_by_key(|it| it.status.phase == Phase::Pending).map(|it| activity(it)),
            failure: objects::is_unconfirmed(volume)
                .then(|| manual_confirmation(volume))
                .or_else(|| failure(&operations)),
        });
    }
    summaries
}

/// Returns the age of the newest restorable backup.
fn backup_age(backups: &[&VolumeBackup], now: i64) -> Option<u64> {
    let restorable = backups.iter().filter(|it| it.status.conditions.is_true(VolumeBackup::RESTORABLE));
    restorable.filter_map(|backup| Some(now.abs_diff(backup.spec.time.as_ref()?.0.as_second()))).min()
}

fn backup_problem<'a>(backups: &[&'a VolumeBackup]) -> &'a str {
    let newest = backups.iter().copied().max_by_key(|backup| &backup.spec.time);
    let verdict = newest.and_then(|backup| backup.status.conditions.get(VolumeBackup::RESTORABLE));
    verdict.map_or("it has no backup", |verdict| &verdict.message)
}

fn failure(operations: &[&VolumeOperation]) -> Option<String> {
    // A request that was canceled, or refused before it had a target, says nothing about the volume.
    let was_attempted = |VolumeOperation { spec, status, .. }: &VolumeOperation| {
        let is_refusable = spec.trigger == Trigger::Request && spec.type_ != OperationType::Backup;
        !(spec.cancel || is_refusable && status.node.is_empty())
    };
    let finished = operations.iter().filter(|it| it.is_finished() && was_attempted(it));
    let latest = finished.max_by_key(|it| (&it.status.progress_time, &it.metadata.creation_timestamp));
    latest.filter(|latest| latest.status.phase == Phase::Failed).map(|failed| message(failed).to_owned())
}

/// Describes what an unfinished operation is doing.
pub(super) fn activity(operation: &VolumeOperation) -> String {
    let step = Some(message(operation)).filter(|step| !step.is_empty()).unwrap_or("waiting to start");
    let text = format!("{:?}: ", operation.spec.type_).to_lowercase() + step;
    let volumes = || operation.status.volumes.iter();
    let done = volumes().map(|volume| volume.bytes_done.div_ceil(1 << 20)).sum::<u64>();
    let total = volumes().map(|volume| volume.bytes_total.div_ceil(1 << 20)).sum::<u64>();
    match done {
        0 => text,
        // A move's total is the disk space that it needs, whereas the transfer also counts the holes in sparse
        // files, and data that was written since.
        _ if done > total => format!("{text}, {done} MiB"),
        _ => format!("{text}, {done} of {total} MiB"),
    }
}

pub(super) fn message(operation: &VolumeOperation) -> &str {
    operation.status.conditions.get(VolumeOperation::COMPLETE).map_or("", |complete| &complete.message)
}

pub(super) fn cached<K: Object>(registry: &Registry) -> Option<Vec<K>> {
    let resource = resource_of::<K>();
    if registry.catalog().get(&resource).is_none() {
        return Some(Vec::new());
    }
    let stored = registry.cached(&resource)?;
    Some(stored.iter().filter_map(|stored| client::typed::decode(&stored.json.bytes()).ok()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_omits_a_total_that_it_has_exceeded() {
        for (done_mib, ending) in [(0_u64, "start"), (2, ", 2 of 3 MiB"), (4, ", 4 MiB")] {
            let volume = serde_json::json!({"bytesDone": done_mib << 20, "bytesTotal": 3 << 20});
            let operation = serde_json::json!({"status": {"volumes": [volume]}});
            let text = activity(&serde_json::from_value(operation).unwrap());
            assert!(text.ends_with(ending), "{text}");
        }
    }
}
