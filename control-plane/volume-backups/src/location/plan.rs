//! Pure decisions about retention, space and samples.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use crate::{
    Backup, Catalog, Error, Files,
    objects::{DAY, HOUR},
    resources::{CopySource, LocationSpec, Phase, VolumeOperation},
};

/// The largest default reserve, which holds several backups of a large store.
const RESERVE_BYTES_MAX: u64 = 16 << 30;
/// The size of a sample, unless the repository would then need more than [`SAMPLES_MAX`] of them.
const SAMPLE_BYTES: u64 = 32 << 20;
/// With hourly samples, every file is read within about three weeks.
const SAMPLES_MAX: u64 = 512;
/// How long damaged backups may block pruning. Their data can return, and most of it can be salvaged.
const DAMAGED_KEPT_S: i64 = 7 * DAY;

/// What a cleanup does besides deleting expired and uncataloged snapshots.
#[derive(Clone, Copy, Default)]
pub(crate) struct Cleanup {
    pub(crate) prunes: bool,
    pub(crate) drops_damaged: bool,
    /// Whether that includes the damaged backups that no good one follows.
    pub(crate) drops_newest: bool,
}

/// The space in the backup location.
pub(crate) struct Space {
    pub(crate) limits: LocationSpec,
    pub(crate) available_bytes: Option<u64>,
    /// The size of the volume backups of each namespace.
    pub(crate) used_bytes: BTreeMap<String, u64>,
}

impl Space {
    /// Returns the space that only cluster backups can use: by default, a tenth.
    pub(super) fn reserve_bytes(&self) -> u64 {
        let total = self.available_bytes.unwrap_or(0).saturating_add(self.used_bytes.values().sum());
        bytes(self.limits.reserve.as_ref()).unwrap_or((total / 10).min(RESERVE_BYTES_MAX))
    }

    pub(super) fn is_full(&self) -> bool {
        self.free_bytes() == Some(0)
    }

    /// Returns how much a namespace can add, if there is a limit. By default, a namespace can use three quarters
    /// of the space that the others leave, so it cannot fill the location.
    pub(crate) fn room(&self, namespace: &str) -> Result<Option<u64>, Error> {
        let used = self.used_bytes.get(namespace).copied().unwrap_or(0);
        let default = self.free_bytes().map(|free| free.saturating_add(used) / 4 * 3);
        match bytes(self.limits.bytes_per_namespace.as_ref()).or(default) {
            _ if self.is_full() => Err(Error::Full),
            Some(limit) if limit <= used => Err(Error::OverQuota(namespace.to_owned())),
            limit => Ok(limit.map(|limit| limit - used)),
        }
    }

    fn free_bytes(&self) -> Option<u64> {
        Some(self.available_bytes?.saturating_sub(self.reserve_bytes()))
    }
}

/// Decides how to make room for a backup, given the `room` of its namespace and whether the volume is known
/// to have its data.
pub(crate) fn cleanup(catalog: &Catalog, room: Option<u64>, is_live: bool, now: i64) -> Cleanup {
    let is_tight = room.is_some_and(|room| room <= catalog.backups.last().map_or(0, |backup| backup.bytes));
    let is_blocked = room == Some(0) || is_tight && catalog.has_leftovers;
    Cleanup {
        prunes: is_tight || catalog.has_leftovers,
        drops_damaged: catalog.has_damage() && (is_blocked || now - catalog.damage_found > DAMAGED_KEPT_S),
        // Otherwise the damage would block the prune, and the leftovers would block the next good backup.
        drops_newest: is_live && is_tight && catalog.has_leftovers,
    }
}

/// Removes and returns the damaged backups that a good one follows, or all of them.
pub(crate) fn drop_damaged(backups: &mut Vec<Backup>, all: bool) -> Vec<Backup> {
    let newest = if all { backups.len() } else { backups.iter().rposition(is_good).unwrap_or(0) };
    backups.extract_if(..newest, |backup| backup.damaged).collect()
}

/// Removes expired backups from `backups`. Pinned backups and the two newest good ones are always kept. Within
/// `retention`, keeps every backup from the last hour, one per hour for a day, and then one per day.
///
/// Ages are measured from the second newest backup and exclude the latest gap longer than `retention`, so an
/// outage or a clock jump does not expire the history (invariant D1).
pub(crate) fn expire(backups: &mut Vec<Backup>, pinned: &BTreeSet<String>, retention: i64) {
    let times: Vec<i64> = backups.iter().filter(|backup| is_good(backup)).map(|backup| backup.time).collect();
    let [.., previous, newest] = times[..] else { return };
    let (reference, mut periods) = (previous.min(newest), BTreeSet::new());
    let (resumed, gap) = backups
        .windows(2)
        .map(|pair| (pair[1].time, pair[1].time.saturating_sub(pair[0].time)))
        .rfind(|&(resumed, gap)| resumed <= reference && gap > retention)
        .unwrap_or_default();
    backups.retain(|backup| {
        let skipped = if backup.time < resumed { gap } else { 0 };
        let age = reference.saturating_sub(backup.time).saturating_sub(skipped);
        let period = if age < DAY { HOUR } else { DAY };
        pinned.contains(&backup.snapshot)
            || age <= retention
                && (age < HOUR || periods.insert((is_good(backup), period, backup.time / period)))
    });
}

/// Selects the files to read in one round. The choice depends only on their names, so consecutive rounds cover
/// all files even if the leader changes.
pub(crate) fn sample(mut files: Files, round: u64) -> Files {
    let rounds = files.values().sum::<u64>().div_ceil(SAMPLE_BYTES).next_power_of_two().min(SAMPLES_MAX);
    let hash =
        |name: &str| name.bytes().fold(0_u64, |hash, byte| hash.wrapping_mul(31).wrapping_add(byte.into()));
    files.retain(|name, _| hash(name) % rounds == round % rounds);
    files
}

/// Whether a repository has the files that restic needs to open it.
pub(super) fn is_readable(files: &Files) -> bool {
    files.contains_key("config") && files.keys().any(|name| name.starts_with("keys/"))
}

pub(super) fn snapshots(files: &Files) -> impl Iterator<Item = &str> {
    files.keys().filter_map(|name| name.strip_prefix("snapshots/"))
}

/// Whether an operation may read or write the repository of `volume`.
pub(super) fn uses(operation: &VolumeOperation, volume: &str) -> bool {
    let is_running = !operation.is_finished() && operation.status.phase != Phase::Pending;
    is_running && !operation.spec.dry_run && operation.status.volumes.iter().any(|member| {
        member.name == volume
            || matches!(&member.source, Some(CopySource::Backup { repository, .. }) if repository == volume)
    })
}

fn is_good(backup: &Backup) -> bool {
    !backup.damaged && !backup.rejected
}

fn bytes(quantity: Option<&Quantity>) -> Option<u64> {
    quantity?.0.parse::<api::quantity::Quantity>().ok()?.units().try_into().ok()
}
