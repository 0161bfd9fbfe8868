//! Garbage collection: removing the versions that compaction has made unreadable. In etcd this is the second
//! half of a compaction.
//!
//! Compaction is replicated and takes effect immediately. Each member removes the versions later on its own,
//! and may deliberately retain them: compacted revisions stay readable as [history](crate::history) until the
//! window expires.
//!
//! The collector walks the change log. Each change points to the version that it replaced, which is removed,
//! as are tombstones. Changes at the compacted revision itself are kept, because a watch may start there. No
//! command reads the removed data, so the collector runs concurrently with commands. It never searches for
//! versions, which would compete with commands for disk I/O.
//!
//! The target revision differs per key group and is chosen by [`retention`](super::retention).

use std::collections::BTreeMap;

use bytes::Bytes;
use store_client::past::{Floors, Retention};

use super::Error;
use super::budget::{self, Usage};
use super::layout::{self, ChangeLogRecord, LoggedOperation};
use super::retention::{Collector, Plan};
use crate::engine::{Batch, Engine, Reader};
use crate::limits::{GC_REVISIONS_PER_BATCH, GC_WRITES_PER_BATCH, RETENTION_CHANGE_BYTES};

/// The result of one garbage collection step.
#[derive(Clone, Copy, Debug, Default)]
pub struct Step {
    /// Whether more work remains.
    pub more: bool,
    /// The number of versions removed.
    pub versions: u64,
    /// The approximate size of the removed versions in bytes.
    pub bytes: u64,
    /// Bytes written for the deletions.
    pub written: u64,
}

/// Removes one batch of the versions made unreadable by a compaction at `compacted`, without retention rules.
/// The last batch also removes older time records.
pub fn step(engine: &dyn Engine, compacted: i64) -> Result<Step, Error> {
    Collector::open(engine.reader().as_ref())?.step(engine, &Plan::uniform(compacted), compacted, &())
}

/// The garbage collection target for each key group that has its own floor (oldest retained revision).
pub(super) type Sweep = BTreeMap<Bytes, Target>;

/// How far garbage collection should advance a key group's oldest retained revision.
#[derive(Clone, Copy, Debug)]
pub(super) struct Target {
    /// The revision to collect up to. It is already compacted and is newer than the key group's oldest
    /// retained revision.
    pub revision: i64,
    /// Collection stops before `revision` once this many [bytes](kept_bytes) have been freed.
    pub bytes: u64,
}

/// One batch of a [`Sweep`], not written yet.
#[derive(Debug, Default)]
pub(super) struct SweepBatch {
    pub batch: Batch,
    /// After this batch, each group is collected up to this revision or its target, whichever is lower.
    pub reached: i64,
    /// The number of versions removed, as in [`Step`].
    pub versions: u64,
    pub bytes: u64,
    /// The [bytes](kept_bytes) freed, by group.
    pub freed: Usage,
}

/// Collects one batch of garbage, reading the change log from the position of the key group that is furthest
/// behind and collecting other groups along the way. Lowers the target revision of each group that has freed
/// enough bytes.
pub(super) fn sweep(
    reader: &dyn Reader,
    floors: &Floors,
    retention: &Retention,
    sweep: &mut Sweep,
) -> Result<SweepBatch, Error> {
    let spans = sweep.iter().map(|(group, target)| (floors.group_of(group).1, target.revision));
    let Some((from, until)) = spans.min() else { return Ok(SweepBatch::default()) };
    let (lower, upper) = (layout::log_start(from), layout::log_start(until + 1));
    let mut change_log = reader.scan_cursor(&lower, &upper);
    let mut swept = SweepBatch { reached: from, ..SweepBatch::default() };
    let mut revisions = 0;
    change_log.seek(&lower)?;
    while let Some((entry, record)) = change_log.entry() {
        let revision = layout::log_revision(entry)?;
        if revision != swept.reached {
            revisions += 1;
            let is_full =
                revisions > GC_REVISIONS_PER_BATCH || swept.batch.writes().len() >= GC_WRITES_PER_BATCH;
            if is_full {
                // The next batch processes revision `reached` again, which is harmless.
                return Ok(swept);
            }
            swept.reached = revision;
        }
        let logged = ChangeLogRecord::decode(record)?;
        let (group, floor) = floors.group_of(logged.key);
        if let Some(target) =
            sweep.get_mut(group).filter(|target| (floor..=target.revision).contains(&revision))
        {
            // An earlier batch already removed the versions that were replaced at `floor`, the oldest
            // retained revision.
            if revision > floor {
                swept.remove_replaced(&logged, revision)?;
                let bytes = retained_bytes(record, &logged);
                swept.freed.add(budget::group_of(retention, logged.key), bytes);
                target.bytes = target.bytes.saturating_sub(bytes);
                if target.bytes == 0 {
                    target.revision = revision;
                }
            }
            if revision < target.revision {
                swept.remove_change(entry, &logged, revision);
            }
        }
        change_log.next()?;
    }
    Ok(SweepBatch { reached: until, ..swept })
}

impl SweepBatch {
    /// Removes the version that a change replaced.
    fn remove_replaced(&mut self, logged: &ChangeLogRecord<'_>, revision: i64) -> Result<(), Error> {
        let Some(before) = logged.before else { return Ok(()) };
        let older = revision.checked_sub(before.ago).filter(|older| *older > 0);
        let older = older.ok_or_else(|| Error::corrupt("log record", format!("{} before", before.ago)))?;
        let version = layout::version_key(logged.key, older).freeze();
        self.versions += 1;
        self.bytes += version.len() as u64 + before.value_bytes;
        self.batch.delete_small(version, layout::record_bytes_max(before.value_bytes));
        Ok(())
    }

    /// Removes a change from the change log. For a deletion, also removes the tombstone.
    fn remove_change(&mut self, entry: &[u8], logged: &ChangeLogRecord<'_>, revision: i64) {
        self.batch.delete(Bytes::copy_from_slice(entry));
        if logged.done == LoggedOperation::Deleted {
            self.versions += 1;
            self.batch.delete_small(
                layout::version_key(logged.key, revision).freeze(),
                layout::record_bytes_max(0),
            );
        }
    }
}

/// Returns the storage cost in bytes of retaining a change and the version that it replaced.
pub(super) fn retained_bytes(record: &[u8], logged: &ChangeLogRecord<'_>) -> u64 {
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
    use crate::mvcc::layout::{PreviousVersion, Version};

    const VALUE: [u8; 100] = [7; 100];

    /// Creates an engine with two keys: one written at the first revision, the other at every later revision.
    fn written(revisions: i64) -> MemoryEngine {
        let engine = MemoryEngine::new();
        let mut batch = Batch::default();
        for revision in 1..=revisions {
            let key: &[u8] = if revision == 1 { b"cold" } else { b"hot" };
            let version = Version::Written { age: 0, version: 1, lease: 0, value: &VALUE };
            batch.put(layout::version_key(key, revision).freeze(), version.encode());
            let before = PreviousVersion { ago: 1, value_bytes: VALUE.len() as u64 };
            let before = Some(before).filter(|_| revision > 2);
            batch.put(
                layout::log_key(revision, 0).freeze(),
                ChangeLogRecord { done: LoggedOperation::Written, before, key }.encode(),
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
