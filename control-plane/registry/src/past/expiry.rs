//! Removes from the archive what is older than its retention, or beyond the budget of bytes.
//!
//! The floors are raised first, so a reader never misses a version. Of each object the version stays that is in force at its floor.

use std::{collections::HashMap, time::Duration};

use api::Status;
use jiff::Timestamp;
use store_client::{Compare, KeyRange, Op};

use super::{
    Action, Options, archiver,
    layout::{self, Entry, PURGED, State, VERSIONS, Version},
    read,
};
use crate::{clock, limits, verbs::Core};

/// Sweeps if the last time is long ago, or much was added since.
pub(super) async fn sweep_if_due(core: &Core, options: &Options, mut state: State) -> Result<(), Status> {
    let now = clock::timestamp();
    let is_recent = now.duration_since(state.swept).unsigned_abs() < limits::ARCHIVE_SWEEP_INTERVAL;
    if is_recent && state.added_bytes < options.bytes_max / limits::ARCHIVE_SWEEP_DIVISOR {
        return Ok(());
    }
    let mut budget = Budget { options, now, total: 0, by_resource: HashMap::new() };
    let mut rest = Some(layout::log(i64::MAX));
    'log: while let Some(keys) = rest {
        let (batches, next) = read::page(core, keys, state.read_at, limits::ARCHIVE_LOG_CHUNK, false).await?;
        for batch in batches {
            let entries: Vec<Entry> = layout::decode(&batch.value)?;
            if !entries.iter().rev().all(|entry| budget.charge(&mut state, entry)) {
                break 'log;
            }
            tokio::task::yield_now().await;
        }
        rest = next;
    }
    let floor = state.floor.revision;
    state.floors.retain(|_, own| own.revision > floor);
    (state.swept, state.added_bytes) = (now, 0);
    archiver::save(core, &mut state, Vec::new()).await?;
    Box::pin(remove_versions(core, &state)).await?;
    Box::pin(remove_records(core, floor)).await
}

/// Counts the log from its newest entry back.
struct Budget<'a> {
    options: &'a Options,
    now: Timestamp,
    total: u64,
    by_resource: HashMap<String, u64>,
}

impl Budget<'_> {
    /// Raises a floor to the entry if that cannot stay. False once nothing older can.
    fn charge(&mut self, state: &mut State, entry: &Entry) -> bool {
        if entry.revision <= state.floor.revision {
            return false;
        }
        let age = Duration::try_from(self.now.duration_since(entry.point().time)).unwrap_or_default();
        let resource = layout::resource_of(&entry.name);
        self.total += entry.name.len() as u64 + limits::ARCHIVE_RECORD_BYTES;
        if entry.revision > state.floor_of(&resource).revision {
            let used = self.by_resource.entry(resource.clone()).or_default();
            *used += entry.bytes;
            if age > self.options.retention_of(&resource) || *used > self.options.bytes_max / 2 {
                state.floors.insert(resource, entry.point());
            } else {
                self.total += entry.bytes;
            }
        }
        let stays = age <= self.options.longest_retention() && self.total <= self.options.bytes_max;
        if !stays {
            state.floor = entry.point();
        }
        stays
    }
}

/// Finds, in the order of the archive, the version of each object from which on none is needed.
#[derive(Default)]
struct Cutter {
    name: String,
    /// The version in force at the floor has been seen.
    has_base: bool,
    is_cut: bool,
}

impl Cutter {
    fn cuts_at(&mut self, state: &State, version: &Version) -> bool {
        if self.name != version.name {
            *self = Self { name: version.name.clone(), ..Self::default() };
        }
        let resource = layout::resource_of(&version.name);
        let is_archived = !state.not_archived.contains(&resource);
        if self.is_cut || (is_archived && version.revision > state.floor_of(&resource).revision) {
            return false;
        }
        self.is_cut = self.has_base || !is_archived || version.action == Action::Deleted;
        self.has_base = true;
        self.is_cut
    }
}

async fn remove_versions(core: &Core, state: &State) -> Result<(), Status> {
    let (mut rest, mut cutter) = (Some(KeyRange::prefix(VERSIONS)), Cutter::default());
    while let Some(keys) = rest {
        let (kvs, next) = read::page(core, keys, state.read_at, limits::RANGE_CHUNK, true).await?;
        let mut deletions = Vec::new();
        for version in kvs.iter().filter_map(Version::decode) {
            if cutter.cuts_at(state, &version) {
                // One step for each object, or a deletion could go and leave the value before it.
                let keys = layout::versions(&version.name, version.revision);
                deletions.push(Op::Delete { keys, prev_kv: false });
            }
        }
        for part in deletions.chunks(limits::ARCHIVE_TXN_OPS) {
            archiver::write(core, Vec::new(), part.to_vec()).await?;
        }
        tokio::task::yield_now().await;
        rest = next;
    }
    Ok(())
}

/// Removes the log and the marks of purges from before the floor.
async fn remove_records(core: &Core, floor: i64) -> Result<(), Status> {
    // The first batch may reach beyond the floor.
    if let (_, Some(keys)) = read::page(core, layout::log(floor), 0, 1, true).await? {
        archiver::write(core, Vec::new(), vec![Op::Delete { keys, prev_kv: false }]).await?;
    }
    let mut rest = Some(KeyRange::prefix(PURGED));
    while let Some(keys) = rest {
        let (marks, next) = read::page(core, keys, 0, limits::RANGE_CHUNK, true).await?;
        for mark in marks {
            if mark.mod_revision.0 < floor {
                let unchanged = vec![Compare::mod_revision(mark.key.clone(), mark.mod_revision)];
                archiver::write(core, unchanged, vec![Op::delete(mark.key)]).await?;
            }
        }
        rest = next;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{super::Point, *};

    const HOUR_US: i64 = 3_600_000_000;

    /// The floors of all, of pods and of Secrets, after entries of a resource, an age in hours and a size, the newest first from revision 100.
    fn floors(entries: &[(&str, i64, u64)]) -> [i64; 3] {
        let options = Options { bytes_max: 100_000, ..Options::default() };
        let now = 1000 * HOUR_US;
        let mut budget =
            Budget { options: &options, now: layout::time(now), total: 0, by_resource: HashMap::new() };
        let mut state = State::default();
        for (revision, (resource, age, bytes)) in (0..=100).rev().zip(entries) {
            let name = format!("core/{resource}/d/a");
            if !budget.charge(&mut state, &Entry { revision, time: now - age * HOUR_US, name, bytes: *bytes })
            {
                break;
            }
        }
        [state.floor, state.floor_of("pods"), state.floor_of("secrets")].map(|point| point.revision)
    }

    #[test]
    fn each_resource_expires_by_its_own_age_and_size() {
        assert_eq!(floors(&[("pods", 1, 1), ("secrets", 70, 1)]), [0, 0, 0]);
        assert_eq!(floors(&[("pods", 5, 1), ("pods", 6, 1), ("secrets", 70, 1)]), [0, 100, 0]);
        assert_eq!(floors(&[("pods", 5, 1), ("secrets", 73, 1), ("secrets", 74, 1)]), [99, 100, 99]);
        let flood = ("pods", 0, 40_000);
        assert_eq!(floors(&[flood, flood, flood, flood, ("secrets", 1, 1)]), [0, 99, 0]);
        assert_eq!(floors(&[flood, ("secrets", 0, 40_000), ("configmaps", 0, 40_000)]), [98, 98, 98]);
    }

    #[test]
    fn the_version_in_force_at_the_floor_stays_unless_it_is_a_deletion() {
        let not_archived = Options::default().not_archived();
        let state =
            State { floor: Point { revision: 10, ..Point::default() }, not_archived, ..State::default() };
        let mut cutter = Cutter::default();
        for (name, revision, action, cuts) in [
            ("core/events/d/a", 12, Action::Created, true),
            ("core/pods/d/a", 12, Action::Deleted, false),
            ("core/pods/d/a", 8, Action::Updated, false),
            ("core/pods/d/a", 7, Action::Updated, true),
            ("core/pods/d/a", 6, Action::Created, false),
            ("core/pods/d/b", 10, Action::Deleted, true),
            ("core/pods/d/c", 2, Action::Created, false),
        ] {
            let (author, stored) = Default::default();
            let version = Version { name: name.to_owned(), revision, action, author, stored };
            assert_eq!(cutter.cuts_at(&state, &version), cuts, "{name} at {revision}");
        }
    }
}
