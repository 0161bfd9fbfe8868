//! Schedules and tracks the garbage collection of compacted versions.
//!
//! The removal itself is in [`mvcc::gc`]. A task of the [member](crate::member) calls
//! [`GarbageCollector::step`] repeatedly and chooses the target revision, because clients may still read
//! compacted revisions as [history](crate::history).

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::storage::Storage;
use crate::engine::Batch;
use crate::limits::{AGES_SAVE_INTERVAL, GC_BYTES_PER_FLUSH};
use crate::metrics::Metrics;
use crate::mvcc::retention::{Collector, Plan};
use crate::mvcc::{self, ages::Ages, meta};

/// The result of a garbage collection step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GcStep {
    /// More versions remain to be removed.
    More,
    /// There is not enough disk space to flush the deletions. Space must be freed externally or by running
    /// engine compactions.
    NoSpace,
    /// Nothing is left to remove.
    Done,
}

/// Removes versions that are no longer readable.
pub struct GarbageCollector {
    storage: Arc<Storage>,
    metrics: Arc<Metrics>,
    unflushed: Mutex<Unflushed>,
    /// `None` until the first garbage collection step on the current state.
    collector: Mutex<Option<Collector>>,
    /// The revision ages, loaded on first use.
    ages: Mutex<Option<Ages>>,
    /// The time added to the revision ages since they were last saved.
    unsaved: Mutex<Duration>,
    /// Notified when there may be more to remove.
    work: Notify,
    /// The highest revision for which physical removal was requested.
    requested: AtomicI64,
    /// The revision up to which versions have been removed since the member started.
    collected: watch::Sender<i64>,
}

/// Statistics on deletions since the last flush.
#[derive(Debug, Default)]
struct Unflushed {
    /// Bytes of the deleted versions.
    deleted_bytes: u64,
    /// Bytes written for the tombstones.
    written_bytes: u64,
}

impl GarbageCollector {
    pub(super) fn new(storage: Arc<Storage>, metrics: Arc<Metrics>) -> Self {
        Self {
            storage,
            metrics,
            unflushed: Mutex::default(),
            collector: Mutex::default(),
            ages: Mutex::default(),
            unsaved: Mutex::default(),
            work: Notify::new(),
            requested: AtomicI64::new(0),
            collected: watch::Sender::new(0),
        }
    }

    /// Removes one batch of versions that are not needed to read at or after the target revision, which is
    /// the lower of `until` and the compacted revision. Blocks.
    pub fn step(&self, until: i64) -> Result<GcStep, mvcc::Error> {
        self.step_by(&Plan::uniform(until))
    }

    /// Like [`step`](Self::step), with retention rules.
    pub fn step_by(&self, plan: &Plan) -> Result<GcStep, mvcc::Error> {
        let _no_replacement = self.storage.lock_removal();
        let mut unflushed = self.unflushed.lock();
        // Flush periodically and stop if there is no space. Tombstones take disk space until RocksDB compacts
        // them, and a full disk may not have room for all of them.
        if unflushed.written_bytes >= GC_BYTES_PER_FLUSH && !self.flush(&mut unflushed)? {
            return Ok(GcStep::NoSpace);
        }
        let begin = Instant::now();
        let (storage, mut kept) = (self.storage.as_ref(), self.collector.lock());
        // Move the collector out of its slot, so that an error drops it together with any progress that was
        // not written.
        let mut collector = match kept.take() {
            Some(collector) => collector,
            None => Collector::open(storage.reader().as_ref())?,
        };
        let step = collector.step(storage.engine().as_ref(), plan, storage.revisions().compacted, storage)?;
        let until = kept.insert(collector).collected();
        self.metrics.record_gc_step(&step, begin.elapsed());
        unflushed.deleted_bytes += step.bytes;
        unflushed.written_bytes += step.written;
        if step.more {
            return Ok(GcStep::More);
        }
        // The engine reclaims space only after the tombstones are flushed. Without other writes, as on a full
        // disk, they would stay in memory.
        if unflushed.deleted_bytes >= GC_BYTES_PER_FLUSH && !self.flush(&mut unflushed)? {
            return Ok(GcStep::NoSpace);
        }
        self.collected.send_replace(until);
        Ok(GcStep::Done)
    }

    /// Records that the member has run for `elapsed` since the last call. Blocks.
    pub(crate) fn advance_ages(&self, elapsed: Duration) -> Result<(), mvcc::Error> {
        self.with_ages(|ages| {
            let newest = self.storage.revisions().current;
            let sampled = ages.revision_aged(Duration::ZERO);
            ages.advance(elapsed, newest);
            ages.catch_up(self.storage.reader().as_ref(), sampled)
        })??;
        let mut unsaved = self.unsaved.lock();
        *unsaved += elapsed;
        if *unsaved >= AGES_SAVE_INTERVAL {
            let _no_replacement = self.storage.lock_removal();
            let mut batch = Batch::default();
            batch.put(meta::ages_key(), self.with_ages(|ages| ages.encode())?);
            self.storage.engine().write(&batch)?;
            *unsaved = Duration::ZERO;
        }
        Ok(())
    }

    /// See [`Ages::revision_aged`]. Blocks.
    pub(crate) fn revision_aged(&self, age_min: Duration) -> Result<i64, mvcc::Error> {
        self.with_ages(|ages| ages.revision_aged(age_min))
    }

    fn with_ages<T>(&self, run: impl FnOnce(&mut Ages) -> T) -> Result<T, mvcc::Error> {
        let mut kept = self.ages.lock();
        let ages = kept.take().map_or_else(|| Ages::read(self.storage.reader().as_ref()), Ok)?;
        Ok(run(kept.insert(ages)))
    }

    fn flush(&self, unflushed: &mut Unflushed) -> Result<bool, mvcc::Error> {
        let flushed = self.storage.engine().flush_deletions(unflushed.deleted_bytes)?;
        if flushed {
            *unflushed = Unflushed::default();
        }
        Ok(flushed)
    }

    /// Discards all garbage collection progress after a Raft snapshot has replaced the state.
    pub(super) fn reset(&self) {
        *self.unflushed.lock() = Unflushed::default();
        *self.collector.lock() = None;
        *self.ages.lock() = None;
    }

    /// Signals that more versions may have become removable.
    pub fn notify(&self) {
        self.work.notify_one();
    }

    /// Waits until more versions may have become removable since the last call. Cancel-safe.
    pub async fn work(&self) {
        self.work.notified().await;
    }

    /// Requests the removal of versions up to a compacted revision, even within the history window, and waits
    /// until they are removed.
    pub async fn collect(&self, revision: i64) {
        let mut collected = self.collected.subscribe();
        self.requested.fetch_max(revision, Ordering::AcqRel);
        self.notify();
        // Cannot fail, because `self` owns the sender.
        let _reached = collected.wait_for(|collected| *collected >= revision).await;
    }

    /// Returns the highest revision for which removal was [requested](Self::collect).
    pub fn requested(&self) -> i64 {
        self.requested.load(Ordering::Acquire)
    }
}
