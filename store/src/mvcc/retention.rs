//! Retention of compacted revisions: decides which key group is [collected](super::gc) next, and how far.
//!
//! ```text
//! change log   ----+-------------+--------------------+---------+---------> newest
//!                floor of A    floor of B           counted   compacted
//! ```
//!
//! Each key group has a floor, which is its oldest retained revision. The floor rises when changes exceed the
//! age limit of the group's retention rule, or when all history exceeds the byte budget and the group uses
//! more than its fair share.
//!
//! The garbage collector measures each change after it is compacted, so the accounting does not slow down
//! writes. Only the floors are persisted; sizes are recounted at startup. Groups under the same rule share
//! one floor until the budget shortens a group's history, so idle tenants need no floor of their own.

use std::collections::BTreeMap;

use bytes::Bytes;
use store_client::past::{Floors, Retention};

use super::budget::{self, Usage};
use super::gc::{self, Step, Sweep, Target};
use super::layout::{self, ChangeLogRecord, Version};
use super::{Error, entry::Entry, meta, times};
use crate::engine::{Batch, Engine, Reader};
use crate::limits::{GC_WRITES_PER_BATCH, RETENTION_FLOOD_DIVISOR, RETENTION_GROUPS_MAX};

/// The bounds for a garbage collection step.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The revision up to which keys without a retention rule are collected. A rule can only lower this
    /// revision for its keys.
    pub until: i64,
    /// The revision up to which all keys are collected, regardless of retention rules.
    pub least: i64,
    /// The retention rules, with the byte budget limited by disk space.
    pub retention: Retention,
    /// Maps each rule's duration in seconds to the newest revision of at least that age.
    pub revisions_ago: BTreeMap<u64, i64>,
    /// The start of the longest retention period, in Unix milliseconds. Later time records are not considered
    /// for removal.
    pub kept_since_ms: u64,
}

impl Plan {
    /// Creates a plan that collects all keys up to the same revision.
    pub fn uniform(until: i64) -> Self {
        let retention = Retention::default();
        Self { until, least: 0, retention, revisions_ago: BTreeMap::new(), kept_since_ms: u64::MAX }
    }

    /// Returns the oldest revision that a key group should retain, ignoring the byte budget.
    fn floor_of(&self, group: &[u8]) -> i64 {
        let rule = self.retention.rule_of(group).filter(|rule| rule.seconds > 0);
        let by_rule = rule.map(|rule| self.revisions_ago.get(&rule.seconds).copied().unwrap_or(0));
        by_rule.unwrap_or(i64::MAX).min(self.until).max(self.least)
    }
}

/// Notifies readers before the collector modifies the engine.
pub trait Readers {
    /// Called before removing the versions older than `floors`, the new oldest retained revision of each key
    /// group.
    fn begin_removal(&self, floors: &Floors);

    /// Called before values that were replaced before `revision` are purged.
    fn begin_purge(&self, revision: i64);
}

/// A no-op implementation for when there are no concurrent readers.
impl Readers for () {
    fn begin_removal(&self, _: &Floors) {}

    fn begin_purge(&self, _: i64) {}
}

/// The garbage collector's progress. Nothing else may remove versions while a collector is in use.
#[derive(Debug)]
pub struct Collector {
    /// The revision up to which each group has been collected.
    floors: Floors,
    /// Revisions below this one predate a restore.
    history_start: i64,
    /// The size in bytes of each key group's changes, from its oldest retained revision to revision
    /// `counted`.
    usage: Usage,
    counted: i64,
}

impl Collector {
    /// Resumes from the progress stored in the state.
    pub fn open(reader: &dyn Reader) -> Result<Self, Error> {
        let (floors, history_start) = (meta::read_floors(reader)?, meta::read_history_start(reader)?);
        Ok(Self { floors, history_start, usage: Usage::default(), counted: 0 })
    }

    /// The revision up to which all keys were collected.
    pub fn collected(&self) -> i64 {
        self.floors.lowest()
    }

    /// Runs one batch of size accounting or removal, without going past revision `compacted`.
    pub fn step(
        &mut self,
        engine: &dyn Engine,
        plan: &Plan,
        compacted: i64,
        readers: &dyn Readers,
    ) -> Result<Step, Error> {
        let reader = engine.reader();
        let has_rules = !plan.retention.rules.is_empty();
        let without_rules = Plan { least: plan.least, ..Plan::uniform(plan.until) };
        let plan = if has_rules { plan } else { &without_rules };
        self.floors.merge();
        plan.retention.rules.iter().for_each(|rule| self.floors.split(rule.prefix.as_bytes()));
        self.counted = self.counted.max(self.floors.lowest());
        // Run size accounting before removal, so that every removed change has been counted and no purge
        // request is missed.
        if has_rules && self.counted < compacted {
            let written = self.count(engine, &plan.retention, compacted, readers)?;
            if self.counted < compacted || written > 0 {
                return Ok(Step { more: true, versions: 0, bytes: 0, written });
            }
        }
        let Some(mut sweep) = self.next_sweep(plan, compacted) else { return Ok(Step::default()) };
        let gc::SweepBatch { mut batch, reached, versions, bytes, freed } =
            gc::sweep(reader.as_ref(), &self.floors, &plan.retention, &mut sweep)?;
        self.floors.raise(|group| sweep.get(group).map_or(0, |target| reached.min(target.revision)));
        self.usage.subtract(&freed);
        let more = self.next_sweep(plan, compacted).is_some();
        if !more {
            for time in times::before(reader.as_ref(), self.floors.lowest(), plan.kept_since_ms)? {
                batch.delete(time);
            }
        }
        meta::write_floors(&self.floors, &mut batch);
        readers.begin_removal(&self.floors);
        engine.write(&batch)?;
        Ok(Step { more, versions, bytes, written: gc::bytes_of(&batch) })
    }

    /// Selects the changes to remove next: the expired ones or, if there are none, those that exceed the
    /// retention budget.
    fn next_sweep(&mut self, plan: &Plan, compacted: i64) -> Option<Sweep> {
        let due = self.floors.groups().filter_map(|(group, floor)| {
            let revision = plan.floor_of(group).max(self.history_start).min(compacted);
            (revision > floor).then(|| (group.clone(), Target { revision, bytes: u64::MAX }))
        });
        let due: Sweep = due.collect();
        let sweep = if due.is_empty() { self.over_budget(&plan.retention) } else { due };
        (!sweep.is_empty()).then_some(sweep)
    }

    /// Plans the removal of the oldest changes in key groups that exceed their share of the retention budget.
    /// Each such group gets its own floor (oldest retained revision).
    fn over_budget(&mut self, retention: &Retention) -> Sweep {
        let mut excess: BTreeMap<Bytes, u64> = BTreeMap::new();
        for (group, bytes) in self.usage.excess(retention) {
            let is_flood = bytes > retention.bytes_max / RETENTION_FLOOD_DIVISOR;
            let groups_max = if is_flood { RETENTION_GROUPS_MAX } else { RETENTION_GROUPS_MAX / 2 };
            // Track the oldest retained revision of nested key groups separately, so that trimming this
            // group's history does not shorten theirs.
            for nested in self.usage.groups_within(&group) {
                if self.floors.groups().len() < groups_max {
                    self.floors.split(nested);
                }
            }
            *excess.entry(self.floors.group_of(&group).0.clone()).or_default() += bytes;
        }
        let movable = self.floors.groups().filter(|(_, floor)| *floor < self.counted);
        let targets = movable.filter_map(|(prefix, _)| {
            // Fall back to the enclosing key group, because earlier retention rules may have left prefixes
            // inside it that are tracked separately.
            let bytes = *excess.get(prefix).or_else(|| excess.get(budget::group_of(retention, prefix)))?;
            Some((prefix.clone(), Target { revision: self.counted, bytes }))
        });
        targets.collect()
    }

    /// Adds the sizes of one batch of changes to the retention usage, and executes the purge requests among
    /// them. Returns the bytes written.
    fn count(
        &mut self,
        engine: &dyn Engine,
        retention: &Retention,
        compacted: i64,
        readers: &dyn Readers,
    ) -> Result<u64, Error> {
        let reader = engine.reader();
        let (lower, upper) = (layout::log_start(self.counted + 1), layout::log_start(compacted + 1));
        let mut change_log = reader.scan_cursor(&lower, &upper);
        change_log.seek(&lower)?;
        let (mut records, mut written) = (0, 0);
        while let Some((entry, record)) = change_log.entry() {
            let revision = layout::log_revision(entry)?;
            if revision != self.counted && records >= GC_WRITES_PER_BATCH {
                return Ok(written);
            }
            (self.counted, records) = (revision, records + 1);
            let logged = ChangeLogRecord::decode(record)?;
            if revision > self.floors.group_of(logged.key).1 {
                self.usage.add(budget::group_of(retention, logged.key), gc::retained_bytes(record, &logged));
            }
            let purges = retention.purge_prefix.as_ref();
            if let Some(key) = purges.and_then(|prefix| logged.key.strip_prefix(prefix.as_bytes())) {
                readers.begin_purge(revision);
                written += purge(engine, key, revision)?;
            }
            change_log.next()?;
        }
        self.counted = compacted;
        Ok(written)
    }
}

/// Erases a key's values that were overwritten before a compacted revision. No command, watch or hash reads
/// these values. Returns the number of bytes written.
fn purge(engine: &dyn Engine, key: &[u8], revision: i64) -> Result<u64, Error> {
    let reader = engine.reader();
    let (lower, upper) = (layout::version_key(key, revision - 1), layout::key_end(key));
    let mut versions = reader.group_cursor(&lower, &upper);
    versions.seek(&lower)?;
    let (mut batch, mut written) = (Batch::default(), 0);
    while versions.entry().is_some() {
        // The first iteration skips the version that was still current.
        versions.next()?;
        if let Some(entry) = Entry::at(versions.as_ref())?
            && let Some(old) = entry.written()?
            && let kv = old.key_value(Bytes::new(), false)?
            && kv.version > 0
        {
            let age = entry.revision - kv.create_revision.0;
            let place = layout::version_key(key, entry.revision).freeze();
            // Delete the version first, because overwriting it would leave the separately stored blob of a
            // large value behind.
            batch.delete(place.clone());
            batch.put(place, Version::Written { age, version: 0, lease: 0, value: b"" }.encode());
        }
        if batch.writes().len() >= GC_WRITES_PER_BATCH || (versions.entry().is_none() && !batch.is_empty()) {
            written += gc::bytes_of(&batch);
            engine.write(&std::mem::take(&mut batch))?;
        }
    }
    Ok(written)
}
