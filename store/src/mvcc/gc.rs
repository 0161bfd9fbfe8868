//! Garbage collection: removing the versions that compaction has made unreadable. In etcd this is the second half of a
//! compaction.
//!
//! Compaction is replicated and takes effect at once. Each member removes versions by itself, later, and may keep them
//! on purpose: what clients have compacted can still be read as [history](crate::history) until its window is over.
//!
//! The collector walks the change log. Each change names the version before it, which nobody can read any more; and a
//! deletion is itself not needed any more. Changes of the compacted revision itself stay, because a watch may start
//! there. No command reads what is removed, so the collector runs beside them. It never searches for versions: most of
//! them are only on disk, and the disk is for commands.
//!
//! It goes to another revision for each group of keys, which [`retention`](super::retention) decides.

use std::collections::BTreeMap;

use bytes::Bytes;
use store_client::past::{Floors, Retention};

use super::Error;
use super::budget::{self, Usage};
use super::layout::{self, Done, Logged};
use super::retention::{Collector, Plan};
use crate::engine::{Batch, Engine, Reader};
use crate::limits::{GC_REVISIONS_PER_BATCH, GC_WRITES_PER_BATCH, RETENTION_CHANGE_BYTES};

/// What one step removed.
#[derive(Clone, Copy, Debug, Default)]
pub struct Step {
    /// Whether there is more.
    pub more: bool,
    /// Versions that were removed.
    pub versions: u64,
    /// Bytes of those versions, about.
    pub bytes: u64,
    /// Bytes written to remove them.
    pub written: u64,
}

/// Removes one batch of what nobody can read since the store was compacted at `compacted`, of all keys alike. With the
/// last batch it also removes the times of revisions before that.
pub fn step(engine: &dyn Engine, compacted: i64) -> Result<Step, Error> {
    Collector::open(engine.reader().as_ref())?.step(engine, &Plan::uniform(compacted), compacted, &())
}

/// What is to be removed, for each group that has a floor.
pub(super) type Sweep = BTreeMap<Bytes, Target>;

/// How far the floor of a group is to rise.
#[derive(Clone, Copy, Debug)]
pub(super) struct Target {
    /// A compacted revision above the floor.
    pub revision: i64,
    /// The floor stops earlier, at the revision that frees this many [bytes](kept_bytes).
    pub bytes: u64,
}

/// One batch of a [`Sweep`], not written yet.
#[derive(Debug, Default)]
pub(super) struct Swept {
    pub batch: Batch,
    /// With the batch, each group of the sweep is collected up to here or to its target, whichever is less.
    pub reached: i64,
    /// As in [`Step`].
    pub versions: u64,
    pub bytes: u64,
    /// The [bytes](kept_bytes) that it frees, by group.
    pub freed: Usage,
}

/// Walks the change log for the group that is furthest behind, and for the others that it meets on the way.
/// Lowers the target revision of each group that has freed its bytes.
pub(super) fn sweep(
    reader: &dyn Reader,
    floors: &Floors,
    retention: &Retention,
    sweep: &mut Sweep,
) -> Result<Swept, Error> {
    let spans = sweep.iter().map(|(group, target)| (floors.group_of(group).1, target.revision));
    let Some((from, until)) = spans.min() else { return Ok(Swept::default()) };
    let (lower, upper) = (layout::log_start(from), layout::log_start(until + 1));
    let mut change_log = reader.scan_cursor(&lower, &upper);
    let mut swept = Swept { reached: from, ..Swept::default() };
    let mut revisions = 0;
    change_log.seek(&lower)?;
    while let Some((entry, record)) = change_log.entry() {
        let revision = layout::log_revision(entry)?;
        if revision != swept.reached {
            revisions += 1;
            let is_full =
                revisions > GC_REVISIONS_PER_BATCH || swept.batch.writes().len() >= GC_WRITES_PER_BATCH;
            if is_full {
                // The next batch begins with `reached` once more, which is harmless.
                return Ok(swept);
            }
            swept.reached = revision;
        }
        let logged = Logged::decode(record)?;
        let (group, floor) = floors.group_of(logged.key);
        if let Some(target) =
            sweep.get_mut(group).filter(|target| (floor..=target.revision).contains(&revision))
        {
            // The versions before the changes of the floor were removed by the batch that ended there.
            if revision > floor {
                swept.remove_replaced(&logged, revision)?;
                let bytes = kept_bytes(record, &logged);
                swept.freed.add(budget::group_of(retention, logged.key), bytes);
                target.bytes = target.bytes.saturating_sub(bytes);
                if target.bytes == 0 {
                    target.revision = revision;
                }
            }
            if revision < target.revision || removes_last_deletion(&logged) {
                swept.remove_change(entry, &logged, revision);
            }
        }
        change_log.next()?;
    }
    Ok(Swept { reached: until, ..swept })
}

impl Swept {
    /// Removes the version that a change replaced.
    fn remove_replaced(&mut self, logged: &Logged<'_>, revision: i64) -> Result<(), Error> {
        let Some(before) = logged.before else { return Ok(()) };
        let older = revision.checked_sub(before.ago).filter(|older| *older > 0);
        let older = older.ok_or_else(|| Error::corrupt("log record", format!("{} before", before.ago)))?;
        let version = layout::version_key(logged.key, older).freeze();
        self.versions += 1;
        self.bytes += version.len() as u64 + before.value_bytes;
        self.batch.delete_small(version, layout::record_bytes_max(before.value_bytes));
        Ok(())
    }

    /// Removes a change from the log, and its version if that is a deletion.
    fn remove_change(&mut self, entry: &[u8], logged: &Logged<'_>, revision: i64) {
        self.batch.delete(Bytes::copy_from_slice(entry));
        if logged.done == Done::Deleted {
            self.versions += 1;
            self.batch.delete_small(
                layout::version_key(logged.key, revision).freeze(),
                layout::record_bytes_max(0),
            );
        }
    }
}

/// Bug M11, where it is switched on.
fn removes_last_deletion(_logged: &Logged<'_>) -> bool {
    #[cfg(feature = "known-bugs")]
    return _logged.done == Done::Deleted && raft::bugs::is_on(raft::bugs::Bug::M11);
    #[cfg(not(feature = "known-bugs"))]
    false
}

/// Bytes that it takes to keep a change and the version that it replaced.
pub(super) fn kept_bytes(record: &[u8], logged: &Logged<'_>) -> u64 {
    let replaced = logged.before.map_or(0, |before| before.value_bytes);
    replaced.saturating_add((record.len() + logged.key.len()) as u64 + RETENTION_CHANGE_BYTES)
}

pub(super) fn bytes_of(batch: &Batch) -> u64 {
    batch.writes().iter().map(|(key, _)| key.len() as u64).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::memory::MemoryEngine;
    use crate::mvcc::layout::{Before, Version};

    const VALUE: [u8; 100] = [7; 100];

    /// Two keys, of which one is written at all revisions but the first.
    fn written(revisions: i64) -> MemoryEngine {
        let engine = MemoryEngine::new();
        let mut batch = Batch::default();
        for revision in 1..=revisions {
            let key: &[u8] = if revision == 1 { b"cold" } else { b"hot" };
            let version = Version::Written { age: 0, version: 1, lease: 0, value: &VALUE };
            batch.put(layout::version_key(key, revision).freeze(), version.encode());
            let before = Before { ago: 1, value_bytes: VALUE.len() as u64 };
            let before = Some(before).filter(|_| revision > 2);
            batch.put(
                layout::log_key(revision, 0).freeze(),
                Logged { done: Done::Written, before, key }.encode(),
            );
        }
        engine.write(&batch).unwrap();
        engine
    }

    fn versions(engine: &MemoryEngine) -> usize {
        let (first, last) = layout::table(layout::VERSIONS);
        let reader = engine.reader();
        let mut versions = reader.cursor(&first, &last);
        versions.seek(&first).unwrap();
        let mut count = 0;
        while versions.entry().is_some() {
            count += 1;
            versions.next().unwrap();
        }
        count
    }

    #[test]
    fn each_version_is_removed_and_counted_once() {
        for revisions in [3, 50, 2500] {
            let engine = written(revisions);
            let mut bytes = 0;
            for compacted in [revisions / 2, revisions] {
                loop {
                    let step = step(&engine, compacted).unwrap();
                    bytes += step.bytes;
                    if !step.more {
                        break;
                    }
                }
            }
            assert_eq!(versions(&engine), 2, "the newest of each key");
            let each = (layout::version_key(b"hot", 2).len() + VALUE.len()) as u64;
            assert_eq!(bytes, (revisions - 2) as u64 * each);
        }
    }
}
