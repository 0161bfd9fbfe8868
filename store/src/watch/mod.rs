//! Watch registration and the delivery of changes.
//!
//! ```text
//! apply -> Hub::publish(change sets) -> Index finds the watchers of each key -> a bounded queue per watcher
//!                                                                                   |            |
//!                                                                                   |            full: missed from here on
//!                                                                                   v            v
//!                                           Subscription::step  <---  the queue, or the history of the store
//! ```
//!
//! A slow watcher is not canceled. When its queue is full, the hub records the first revision that did not
//! fit. The subscription drains the queue, catches up from the store's [history](History), and then returns
//! to the queue. etcd calls such a watcher unsynced. It fails only if the missed revisions have been
//! compacted.
//!
//! All watchers share one allocation for a revision's changes. The queues have a combined memory budget. When
//! it is exceeded, unread queues are dropped and their watchers read from history (invariant S8).
//!
//! # Invariants
//!
//! - A watcher sees every change from its start revision exactly once and in order, or gets a compaction
//!   error (invariant S3). [`Hub::publish`] asserts that no revision is skipped, and a [`Subscription`]
//!   asserts that delivered revisions increase.
//!
//! This module deals with revisions and key ranges. It must not depend on engines, gRPC or Raft.

mod index;
mod keys;
mod subscription;
mod wakeups;
mod watcher;

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use raft::Work;
use store_client::{Error as Refusal, KeyRange, KeyValue, Watch};

use crate::limits::{WATCH_QUEUE_BYTES_MAX, WATCH_QUEUES_MEMORY_DIVISOR, WATCHES_MAX};
use crate::mvcc::{ChangeSet, Error, history::HistoryChunk};
use crate::process::memory;
use index::Index;
pub use subscription::{Delivery, Step, Subscription, SubscriptionHandle};
pub use wakeups::Wakeups;
use watcher::{Popped, Pushed, Watcher};

/// The store interface for watches: live changes and history.
pub trait History: Send + Sync + 'static {
    /// Returns the hub that publishes new changes.
    fn hub(&self) -> &Hub;

    /// Reads a key range's changes from revision `start` to `end`. May return only a prefix of them.
    fn changes(&self, keys: &KeyRange, start: i64, end: i64) -> Result<HistoryChunk, Error>;

    /// Returns a key's state immediately before `revision`.
    fn before(&self, key: &Bytes, revision: i64) -> Result<Option<KeyValue>, Error>;

    /// A non-blocking [`before`](Self::before). Returns `None` if it would wait for the disk.
    fn before_without_waiting(&self, key: &Bytes, revision: i64) -> Option<Option<KeyValue>>;

    /// The revision of the last compaction.
    fn compacted(&self) -> i64;

    /// Reports that history is unreadable, which stops the member. Returns the error for the watch.
    fn failed(&self, error: Error) -> Refusal;

    /// Returns the executor for blocking reads.
    fn work(&self) -> Work {
        Work::default()
    }
}

/// Dispatches changes to the watchers of their keys.
#[derive(Debug)]
pub struct Hub {
    registry: Mutex<Registry>,
    /// Every watcher has either queued the changes up to this revision or been marked to read them from
    /// history.
    published: AtomicI64,
    /// The number of watchers that must catch up from history.
    slow: AtomicUsize,
    /// Bytes of published changes that are still in some queue.
    queued_bytes: Arc<AtomicUsize>,
    queued_bytes_max: usize,
}

#[derive(Debug, Default)]
struct Registry {
    index: Index,
    watchers: usize,
    /// Watchers that are notified of every revision, even if their keys did not change. There are only a few,
    /// and all are in-process.
    progress: Vec<Arc<Watcher>>,
}

impl Hub {
    /// Creates a hub that treats all revisions up to `revision` as published.
    pub fn new(revision: i64) -> Self {
        Self {
            registry: Mutex::default(),
            published: AtomicI64::new(revision),
            slow: AtomicUsize::new(0),
            queued_bytes: Arc::default(),
            queued_bytes_max: (memory::bytes_max() / WATCH_QUEUES_MEMORY_DIVISOR).max(WATCH_QUEUE_BYTES_MAX),
        }
    }

    /// Returns the newest published revision. A later one may be in progress and already in some queues.
    pub fn published(&self) -> i64 {
        self.published.load(Ordering::Acquire)
    }

    /// Returns the newest published revision, after waiting for any publish in progress.
    pub fn settled(&self) -> i64 {
        let _not_while_publishing = self.registry.lock();
        self.published()
    }

    /// Returns the number of watchers.
    pub fn watchers(&self) -> usize {
        self.registry.lock().watchers
    }

    /// Returns the number of watchers that must catch up from history.
    pub fn slow(&self) -> usize {
        self.slow.load(Ordering::Relaxed)
    }

    /// Publishes the changes of the next revisions.
    pub fn publish(&self, change_sets: Vec<Arc<ChangeSet>>) {
        if change_sets.is_empty() {
            return;
        }
        let registry = self.registry.lock();
        let mut notified = Vec::new();
        for change_set in &change_sets {
            let revision = change_set.revision.0;
            assert_eq!(revision, self.published() + 1, "S3: every revision is published, in order");
            let bytes = change_set.bytes();
            let scarce = self.queued_bytes.load(Ordering::Relaxed) > self.queued_bytes_max;
            let mut copy = None;
            for change in &change_set.changes {
                registry.index.for_each_watcher_of(&change.kv.key, |watcher| {
                    let shared =
                        copy.get_or_insert_with(|| Arc::new(change_set.copy_counted(&self.queued_bytes)));
                    match watcher.push(shared, bytes, scarce) {
                        Pushed::Queued => {}
                        Pushed::Missed => {
                            self.slow.fetch_add(1, Ordering::Relaxed);
                        }
                        Pushed::Nothing => return,
                    }
                    notified.push(watcher);
                });
            }
            self.published.store(revision, Ordering::Release);
        }
        notified.into_iter().chain(&registry.progress).for_each(|watcher| watcher.wake());
    }

    /// Advances to `revision` after a Raft snapshot has replaced the state. Every watcher reads the skipped
    /// revisions from history.
    pub fn skip_to(&self, revision: i64) {
        let registry = self.registry.lock();
        let from = self.published() + 1;
        registry.index.for_each(|watcher| {
            if watcher.miss_from(from) {
                self.slow.fetch_add(1, Ordering::Relaxed);
            }
        });
        self.published.store(revision, Ordering::Release);
    }

    /// Registers a watcher. Its queue receives all changes after the returned revision.
    fn register(&self, watch: &Watch) -> Result<(Arc<Watcher>, i64), Refusal> {
        let mut registry = self.registry.lock();
        if registry.watchers >= WATCHES_MAX {
            return Err(Refusal::Unavailable(format!("limit of {WATCHES_MAX} watches per member reached")));
        }
        let published = self.published();
        let watcher = Arc::new(Watcher::new(watch, published));
        registry.watchers += 1;
        registry.index.insert(watcher.clone());
        if watcher.progress {
            registry.progress.push(watcher.clone());
        }
        Ok((watcher, published))
    }

    /// Resumes queuing for a lagging watcher. Returns the last revision that it must read from history.
    fn resume(&self, watcher: &Watcher) -> i64 {
        let _not_while_publishing = self.registry.lock();
        self.clear_missed(watcher);
        self.published()
    }

    fn remove(&self, watcher: &Arc<Watcher>) {
        let mut registry = self.registry.lock();
        registry.index.remove(watcher);
        registry.watchers -= 1;
        if watcher.progress {
            registry.progress.retain(|other| !Arc::ptr_eq(other, watcher));
        }
        self.clear_missed(watcher);
    }

    fn clear_missed(&self, watcher: &Watcher) {
        if watcher.clear_missed() {
            self.slow.fetch_sub(1, Ordering::Relaxed);
        }
    }
}
