//! A watch's parameters and its queue of undelivered changes.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use store_client::Watch;

use super::Wakeups;
use super::keys::Keys;
use crate::limits::{WATCH_QUEUE_BYTES_MAX, WATCH_QUEUE_REVISIONS_KEPT, WATCH_QUEUE_REVISIONS_MAX};
use crate::mvcc::ChangeSet;

/// Watch state shared between the hub, which pushes changes, and the subscription, which delivers them.
#[derive(Debug)]
pub(super) struct Watcher {
    pub keys: Keys,
    /// The start revision.
    pub start: i64,
    inbox: Mutex<Inbox>,
    /// Progress was requested.
    progress_requested: AtomicBool,
    /// Whether the task has been woken since the subscription last polled.
    woken: AtomicBool,
    /// Whether undelivered changes remained after the queue was last read. Initially true, because changes
    /// queued before a task was registered caused no wakeup.
    has_left: AtomicBool,
    /// Changes are delivered with the previous values.
    pub prev_kv: bool,
    /// Whether the watcher is woken for every revision, even those outside its range.
    pub progress: bool,
}

#[derive(Debug, Default)]
struct Inbox {
    /// Allocated on the first change, because most watchers never receive one.
    queue: Option<Box<Queue>>,
    /// The `Wakeups` of the task that serves this watcher, and the ID that the task assigned to the watcher.
    wakeups: Option<(Arc<Wakeups>, i64)>,
}

#[derive(Debug, Default)]
struct Queue {
    change_sets: VecDeque<(Arc<ChangeSet>, usize)>,
    bytes: usize,
    /// The newest revision that was pushed.
    newest: i64,
    /// The first revision that did not fit. Queuing stops until the watcher starts catching up from history.
    missed_from: Option<i64>,
}

impl Queue {
    /// Drops the queued changes, which the watcher will read from history instead.
    fn drop_queued(&mut self) {
        if let Some((oldest, _)) = self.change_sets.front() {
            self.missed_from = Some(oldest.revision.0);
            (self.change_sets, self.bytes) = (VecDeque::new(), 0);
        }
    }
}

/// The result of pushing a revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pushed {
    Queued,
    /// The watcher's queue is full, and this is the first revision that did not fit.
    Missed,
    /// Nothing was queued: the revision was already pushed, or the queue overflowed at an earlier one.
    Nothing,
}

pub(super) enum Popped {
    Changes(Arc<ChangeSet>),
    /// The queue is drained, and changes from this revision onward were missed.
    Missed(i64),
    Nothing,
}

impl Watcher {
    /// Creates a watcher that starts after `revision`, unless the watch has an explicit start revision.
    pub fn new(watch: &Watch, revision: i64) -> Self {
        let start = if watch.start.0 > 0 { watch.start.0 } else { revision + 1 };
        Self {
            keys: Keys::new(&watch.keys),
            start,
            inbox: Mutex::default(),
            progress_requested: false.into(),
            woken: false.into(),
            has_left: true.into(),
            prev_kv: watch.prev_kv,
            progress: watch.progress,
        }
    }

    /// Sets the wakeup target. Earlier changes cause no wakeup.
    pub fn set_wakeups(&self, wakeups: Arc<Wakeups>, id: i64) {
        self.inbox.lock().wakeups = Some((wakeups, id));
    }

    /// Returns the wakeup target.
    pub fn wakeups(&self) -> Option<Arc<Wakeups>> {
        self.inbox.lock().wakeups.as_ref().map(|(wakeups, _)| wakeups.clone())
    }

    /// Wakes the task, unless a wakeup is already pending.
    pub fn wake(&self) {
        if self.woken.swap(true, Ordering::AcqRel) {
            return;
        }
        if let Some((wakeups, id)) = &self.inbox.lock().wakeups {
            wakeups.wake(*id);
        }
    }

    /// Rearms the wakeup. Call before polling the queue, so that each change is either seen or causes a
    /// wakeup.
    pub fn begin_poll(&self) {
        // Use a swap, because a plain store could be reordered after the queue is read. A change queued in
        // between would then be neither seen nor signaled.
        self.woken.swap(false, Ordering::AcqRel);
    }

    /// Requests a single progress notification.
    pub fn request_progress(&self) {
        self.progress_requested.store(true, Ordering::Release);
        self.wake();
    }

    /// Whether the watcher should be polled again without waiting for a wakeup, because it may have more to
    /// deliver.
    pub fn may_have_more(&self) -> bool {
        self.progress
            || self.has_left.load(Ordering::Relaxed)
            || self.progress_requested.load(Ordering::Acquire)
    }

    /// Whether progress was requested since the last call.
    pub fn take_progress_request(&self) -> bool {
        self.progress_requested.swap(false, Ordering::AcqRel)
    }

    /// Queues a revision's changes, ignoring duplicates. While memory is `scarce`, only an empty queue
    /// accepts them, and a non-empty queue is dropped.
    pub fn push(&self, change_set: &Arc<ChangeSet>, bytes: usize, scarce: bool) -> Pushed {
        let mut inbox = self.inbox.lock();
        let queue = inbox.queue.get_or_insert_default();
        if queue.newest == change_set.revision.0 {
            return Pushed::Nothing;
        }
        if queue.missed_from.is_some() {
            if scarce {
                queue.drop_queued();
            }
            return Pushed::Nothing;
        }
        queue.newest = change_set.revision.0;
        let full = queue.change_sets.len() >= WATCH_QUEUE_REVISIONS_MAX
            || queue.bytes + bytes > WATCH_QUEUE_BYTES_MAX;
        if (full || scarce) && !queue.change_sets.is_empty() {
            queue.missed_from = Some(change_set.revision.0);
            if scarce {
                queue.drop_queued();
            }
            return Pushed::Missed;
        }
        queue.bytes += bytes;
        queue.change_sets.push_back((change_set.clone(), bytes));
        Pushed::Queued
    }

    /// Marks all changes from `revision` onward as missed. Returns whether the watcher was in sync before.
    pub fn miss_from(&self, revision: i64) -> bool {
        let mut inbox = self.inbox.lock();
        let queue = inbox.queue.get_or_insert_default();
        let is_first = queue.missed_from.is_none();
        queue.missed_from.get_or_insert(revision);
        drop(inbox);
        self.wake();
        is_first
    }

    /// Clears the record of a queue overflow when catch-up starts or the watch is removed. Returns whether
    /// the queue had overflowed.
    pub fn clear_missed(&self) -> bool {
        self.inbox.lock().queue.as_mut().is_some_and(|queue| queue.missed_from.take().is_some())
    }

    /// Whether no change up to `revision` is still queued or missed.
    pub fn is_past(&self, revision: i64) -> bool {
        let inbox = self.inbox.lock();
        let Some(queue) = &inbox.queue else { return true };
        let first = queue.change_sets.front().map(|(change_set, _)| change_set.revision.0);
        first.or(queue.missed_from).is_none_or(|first| first > revision)
    }

    /// Takes the oldest revision from the queue.
    pub fn pop(&self) -> Popped {
        let mut inbox = self.inbox.lock();
        let Some(queue) = &mut inbox.queue else { return Popped::Nothing };
        if let Some((change_set, bytes)) = queue.change_sets.pop_front() {
            queue.bytes -= bytes;
            let has_left = !queue.change_sets.is_empty() || queue.missed_from.is_some();
            self.has_left.store(has_left, Ordering::Relaxed);
            return Popped::Changes(change_set);
        }
        if queue.change_sets.capacity() > WATCH_QUEUE_REVISIONS_KEPT {
            queue.change_sets = VecDeque::new();
        }
        queue.missed_from.map_or(Popped::Nothing, Popped::Missed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_that_is_not_read_is_dropped_when_memory_is_scarce() {
        let keys = store_client::KeyRange::Key("k".into());
        let watch = Watch::new(keys, store_client::Revision(0));
        let watcher = Watcher::new(&watch, 1);
        let total = Arc::default();
        let push = |revision, scarce| {
            let kv = store_client::KeyValue { key: "k".into(), value: "1234".into(), ..Default::default() };
            let change = store_client::Change { kind: store_client::ChangeKind::Put, kv, prev_kv: None };
            let change_set = ChangeSet::new(store_client::Revision(revision), vec![change]);
            watcher.push(&Arc::new(change_set.copy_counted(&total)), 5, scarce)
        };
        assert_eq!(push(2, true), Pushed::Queued, "there is nothing to drop");
        assert_eq!(push(3, false), Pushed::Queued);
        assert_eq!(total.load(Ordering::Relaxed), 10);
        assert_eq!(push(4, true), Pushed::Missed);
        assert_eq!(total.load(Ordering::Relaxed), 0);
        assert!(matches!(watcher.pop(), Popped::Missed(2)), "all of it is read from history");
        watcher.clear_missed();
        for revision in 5..5 + WATCH_QUEUE_REVISIONS_MAX as i64 {
            assert_eq!(push(revision, false), Pushed::Queued);
        }
        assert_eq!(push(5000, false), Pushed::Missed);
        assert_eq!(push(5001, true), Pushed::Nothing);
        assert_eq!(total.load(Ordering::Relaxed), 0, "a full queue is dropped, too");
        assert!(matches!(watcher.pop(), Popped::Missed(5)));
    }

    /// The size matters because a member may have 100,000 watches. The allocator rounds sizes up, so adding 8
    /// bytes would cost 16 per watcher.
    #[test]
    fn a_watcher_takes_96_bytes() {
        let counts = 2 * size_of::<usize>();
        assert!(counts + size_of::<Watcher>() <= 96, "{}", counts + size_of::<Watcher>());
    }
}
