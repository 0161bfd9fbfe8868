//! When this member removes versions that compaction has made unreadable, and how far it is.
//!
//! What is removed, and how, is in [`mvcc::gc`]. A task of the [member](crate::member) calls [`GarbageCollector::step`]
//! again and again, and decides up to which revision: clients may still read compacted revisions as
//! [history](crate::history).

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

/// What came of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GcStep {
    /// There is more to remove.
    More,
    /// Nothing could be removed, because the disk has no space to write down what is deleted. Space must come from
    /// elsewhere, or from compactions of the engine that are under way.
    NoSpace,
    /// Nothing is left to remove.
    Done,
}

/// Removes versions that nobody can read.
pub struct GarbageCollector {
    storage: Arc<Storage>,
    metrics: Arc<Metrics>,
    unflushed: Mutex<Unflushed>,
    /// `None` until the first step on this state.
    collector: Mutex<Option<Collector>>,
    /// `None` until they are first needed for this state.
    ages: Mutex<Option<Ages>>,
    /// Time by which the ages advanced since they were written.
    unsaved: Mutex<Duration>,
    /// There may be more to remove.
    work: Notify,
    /// Up to which revision somebody waits for the removal.
    requested: AtomicI64,
    /// Up to which compacted revision versions were removed since the member started.
    collected: watch::Sender<i64>,
}

/// What was deleted since the last flush.
#[derive(Debug, Default)]
struct Unflushed {
    /// Bytes of the deleted versions.
    deleted_bytes: u64,
    /// Bytes that it took to write down the deletions.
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

    /// Removes one batch of the versions that only revisions before `until` need, as far as the store is compacted.
    /// Blocks.
    pub fn step(&self, until: i64) -> Result<GcStep, mvcc::Error> {
        self.step_by(&Plan::uniform(until))
    }

    /// The same with rules of retention.
    pub fn step_by(&self, plan: &Plan) -> Result<GcStep, mvcc::Error> {
        let _no_replacement = self.storage.lock_removal();
        let mut unflushed = self.unflushed.lock();
        // Deletions take space, too, until tables are compacted. On a full disk there may be more to delete than there
        // is space to write that down.
        if unflushed.written_bytes >= GC_BYTES_PER_FLUSH && !self.flush(&mut unflushed)? {
            return Ok(GcStep::NoSpace);
        }
        let begin = Instant::now();
        let (storage, mut kept) = (self.storage.as_ref(), self.collector.lock());
        // Taken, so that after an error nothing goes on from what was not written.
        let mut collector = match kept.take() {
            Some(collector) => collector,
            None => Collector::open(storage.reader().as_ref())?,
        };
        let step = collector.step(storage.engine().as_ref(), plan, storage.revisions().compacted, storage)?;
        let until = kept.insert(collector).collected();
        self.metrics.scrubbed(&step, begin.elapsed());
        unflushed.deleted_bytes += step.bytes;
        unflushed.written_bytes += step.written;
        if step.more {
            return Ok(GcStep::More);
        }
        // The engine frees the space of what is deleted only once the deletions are in a table. Where nobody writes, as
        // on a full disk, they would stay in memory.
        if unflushed.deleted_bytes >= GC_BYTES_PER_FLUSH && !self.flush(&mut unflushed)? {
            return Ok(GcStep::NoSpace);
        }
        self.collected.send_replace(until);
        Ok(GcStep::Done)
    }

    /// Records that the member has run for `elapsed` since the last call. Blocks.
    pub(crate) fn advance_ages(&self, elapsed: Duration) -> Result<(), mvcc::Error> {
        self.with_ages(|ages| ages.advance(elapsed, self.storage.revisions().current))?;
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

    /// The state was replaced: what was deleted from the old one does not matter any more.
    pub(super) fn reset(&self) {
        *self.unflushed.lock() = Unflushed::default();
        *self.collector.lock() = None;
        *self.ages.lock() = None;
    }

    /// There may be more to remove, or what was kept may be removed now.
    pub fn notify(&self) {
        self.work.notify_one();
    }

    /// Returns once there may be more to remove than at the last call. Cancel-safe.
    pub async fn work(&self) {
        self.work.notified().await;
    }

    /// Requests that versions up to a compacted revision are removed, although the history window has them; returns
    /// once they are.
    pub async fn collect(&self, revision: i64) {
        let mut collected = self.collected.subscribe();
        self.requested.fetch_max(revision, Ordering::AcqRel);
        self.notify();
        // It cannot fail, because the sender is in `self`.
        let _reached = collected.wait_for(|collected| *collected >= revision).await;
    }

    /// Up to which revision somebody [requested](Self::collect) the removal.
    pub fn requested(&self) -> i64 {
        self.requested.load(Ordering::Acquire)
    }
}
