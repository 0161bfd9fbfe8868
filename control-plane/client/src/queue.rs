//! A work queue that deduplicates keys, gives each key to one worker at a time, and retries failures with
//! backoff.
//!
//! Keys are opaque to the queue. A key added while it is being processed is requeued afterward, so the last
//! change is never missed.
//!
//! At startup, a controller reconciles every object once, although almost none need work. These keys form a
//! backlog, and keys that change in the meantime take priority.

use std::{
    collections::{BTreeMap, HashMap, HashSet, VecDeque},
    hash::Hash,
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use retry::Policy;
use tokio::{sync::Notify, time::Instant};

use crate::{
    limits,
    metrics::{Durations, QueueSample},
};

/// A work queue key.
pub trait Key: Clone + Eq + Hash + Ord + Send + Sync + std::fmt::Debug + 'static {}

impl<K: Clone + Eq + Hash + Ord + Send + Sync + std::fmt::Debug + 'static> Key for K {}

/// A deduplicating work queue. Cheap to clone.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let queue = kontiki_client::Queue::default();
/// for key in ["web", "web", "db"] {
///     queue.add(key);
/// }
/// assert_eq!(queue.next().await, Some("web"));
/// queue.done(&"web");
/// assert_eq!(queue.next().await, Some("db"));
/// # Ok(()) }
/// ```
pub struct Queue<K> {
    shared: Arc<Shared<K>>,
}

impl<K> Clone for Queue<K> {
    fn clone(&self) -> Self {
        Self { shared: self.shared.clone() }
    }
}

struct Shared<K> {
    state: Mutex<State<K>>,
    changed: Notify,
    backoff: Policy,
}

struct State<K> {
    ready: VecDeque<K>,
    /// Low-priority keys, processed from the end. Keys that are no longer in `deferred` are skipped.
    backlog: Vec<K>,
    deferred: HashSet<K>,
    /// Keys that need processing, with their enqueue times. Each is in `ready` or `deferred`, or is requeued
    /// when its worker finishes.
    dirty: HashMap<K, Instant>,
    working: HashMap<K, Instant>,
    failures: HashMap<K, u32>,
    due: HashMap<K, Instant>,
    by_time: BTreeMap<(Instant, K), ()>,
    metrics: Metrics,
    waited: Durations,
    worked: Durations,
    closed: bool,
}

/// Work queue counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[doc(hidden)]
pub struct Metrics {
    /// Number of queued keys, excluding delayed ones.
    pub depth: usize,
    /// Keys accepted.
    pub added: u64,
    /// Keys handed to a worker.
    pub started: u64,
    /// Keys requeued after a failure.
    pub retried: u64,
}

impl<K: Key> Default for Queue<K> {
    fn default() -> Self {
        Self::new(limits::QUEUE_RETRY)
    }
}

impl<K: Key> Queue<K> {
    /// Creates an empty queue with the given per-key backoff.
    #[doc(hidden)]
    pub fn new(backoff: Policy) -> Self {
        let state = State {
            ready: VecDeque::new(),
            backlog: Vec::new(),
            deferred: HashSet::new(),
            dirty: HashMap::new(),
            working: HashMap::new(),
            failures: HashMap::new(),
            due: HashMap::new(),
            by_time: BTreeMap::new(),
            metrics: Metrics::default(),
            waited: Durations::default(),
            worked: Durations::default(),
            closed: false,
        };
        Self { shared: Arc::new(Shared { state: Mutex::new(state), changed: Notify::new(), backoff }) }
    }

    /// Enqueues a key. If a worker is processing it, it is requeued when that worker is done.
    pub fn add(&self, key: K) {
        self.shared.state.lock().add(key);
        self.shared.changed.notify_one();
    }

    /// Enqueues a key after `delay`. If it is already scheduled, the earlier time wins.
    pub fn add_after(&self, key: K, delay: Duration) {
        if delay.is_zero() {
            return self.add(key);
        }
        if self.shared.state.lock().add_at(key, Instant::now() + delay.min(limits::QUEUE_DELAY_MAX)) {
            self.shared.changed.notify_one();
        }
    }

    /// If many keys are queued, moves them to the low-priority backlog. The backlog is processed by
    /// descending `rank`, then newest first. `rank` must not access the queue.
    #[doc(hidden)]
    pub fn defer_waiting(&self, rank: impl Fn(&K) -> u64) {
        let state = &mut *self.shared.state.lock();
        if state.ready.len() >= limits::QUEUE_BACKLOG_MIN {
            state.deferred.extend(state.ready.iter().cloned());
            state.backlog.extend(std::mem::take(&mut state.ready));
            state.backlog.sort_by_cached_key(rank);
        }
    }

    /// Requeues the key after a backoff delay, which grows with each call until [`Self::forget`] resets it.
    pub fn retry(&self, key: K) {
        let delay = {
            let mut state = self.shared.state.lock();
            state.metrics.retried += 1;
            let failures = state.failures.entry(key.clone()).or_insert(0);
            *failures = failures.saturating_add(1);
            self.shared.backoff.delay(*failures)
        };
        self.add_after(key, delay);
    }

    /// Immediately enqueues all keys that are in backoff. Call this when the cause of their failures may have
    /// been resolved.
    #[doc(hidden)]
    pub fn retry_now(&self) {
        let state = &mut *self.shared.state.lock();
        let failed: Vec<K> = state.failures.keys().cloned().collect();
        failed.into_iter().for_each(|key| state.add(key));
        self.shared.changed.notify_one();
    }

    /// Immediately enqueues all delayed keys.
    pub(crate) fn end_delays(&self) {
        self.shared.state.lock().promote(Instant::now() + limits::QUEUE_DELAY_MAX);
        self.shared.changed.notify_one();
    }

    /// Resets the key's backoff.
    pub fn forget(&self, key: &K) {
        self.shared.state.lock().failures.remove(key);
    }

    /// Returns the key's number of consecutive failures.
    pub fn failures(&self, key: &K) -> u32 {
        self.shared.state.lock().failures.get(key).copied().unwrap_or(0)
    }

    /// Waits for the next key, which the caller holds until [`Self::done`]. Returns `None` once the queue is
    /// closed. Cancel-safe.
    pub async fn next(&self) -> Option<K> {
        loop {
            let changed = self.shared.changed.notified();
            let wake = {
                let mut state = self.shared.state.lock();
                if state.closed {
                    self.shared.changed.notify_one();
                    return None;
                }
                state.promote(Instant::now());
                if let Some(key) = state.take() {
                    if state.depth() > 0 {
                        self.shared.changed.notify_one();
                    }
                    return Some(key);
                }
                state.by_time.first_key_value().map(|((at, _), ())| *at)
            };
            match wake {
                Some(at) => {
                    tokio::select! { () = changed => {}, () = tokio::time::sleep_until(at) => {} }
                }
                None => changed.await,
            }
        }
    }

    /// Marks the key as processed.
    pub fn done(&self, key: &K) {
        self.shared.state.lock().done(key);
        self.shared.changed.notify_one();
    }

    /// Closes the queue, so that [`Self::next`] returns `None`.
    pub fn close(&self) {
        self.shared.state.lock().closed = true;
        self.shared.changed.notify_waiters();
        self.shared.changed.notify_one();
    }

    /// Returns the queue's counters.
    #[doc(hidden)]
    pub fn metrics(&self) -> Metrics {
        let state = self.shared.state.lock();
        Metrics { depth: state.depth(), ..state.metrics }
    }

    /// Returns the counters and durations for the `workqueue_*` metrics.
    pub(crate) fn sample(&self) -> QueueSample {
        let counts = self.metrics();
        let state = self.shared.state.lock();
        let longest_work = state.working.values().min().map(Instant::elapsed).unwrap_or_default();
        QueueSample { counts, waited: state.waited, worked: state.worked, longest_work }
    }
}

impl<K: Key> State<K> {
    fn add(&mut self, key: K) {
        if self.dirty.contains_key(&key) {
            if self.deferred.remove(&key) {
                self.ready.push_back(key);
            }
            return;
        }
        self.metrics.added += 1;
        if !self.working.contains_key(&key) {
            self.ready.push_back(key.clone());
        }
        self.dirty.insert(key, Instant::now());
    }

    /// Schedules a key and returns whether it is now due earlier than before.
    fn add_at(&mut self, key: K, at: Instant) -> bool {
        if self.due.get(&key).is_some_and(|earlier| *earlier <= at) {
            return false;
        }
        if let Some(later) = self.due.insert(key.clone(), at) {
            self.by_time.remove(&(later, key.clone()));
        }
        self.by_time.insert((at, key), ());
        true
    }

    fn depth(&self) -> usize {
        self.ready.len() + self.deferred.len()
    }

    fn promote(&mut self, now: Instant) {
        while let Some(entry) = self.by_time.first_entry()
            && entry.key().0 <= now
        {
            let ((_, key), ()) = entry.remove_entry();
            self.due.remove(&key);
            self.add(key);
        }
    }

    fn take(&mut self) -> Option<K> {
        let is_turn = (self.metrics.started + 1).is_multiple_of(limits::QUEUE_BACKLOG_TURN);
        let deferred = if is_turn || self.ready.is_empty() { self.take_deferred() } else { None };
        let key = deferred.or_else(|| self.ready.pop_front())?;
        let now = Instant::now();
        if let Some(since) = self.dirty.remove(&key) {
            self.waited.observe(now - since);
        }
        self.working.insert(key.clone(), now);
        self.metrics.started += 1;
        Some(key)
    }

    fn take_deferred(&mut self) -> Option<K> {
        if self.backlog.is_empty() {
            return None;
        }
        let key = std::iter::from_fn(|| self.backlog.pop()).find(|key| self.deferred.remove(key));
        if self.deferred.is_empty() {
            // The startup backlog is empty, so release the capacity that it needed to hold a key for every
            // object.
            (self.backlog, self.deferred) = Default::default();
            self.dirty.shrink_to_fit();
        }
        key
    }

    fn done(&mut self, key: &K) {
        if let Some(since) = self.working.remove(key) {
            self.worked.observe(since.elapsed());
        }
        if self.dirty.contains_key(key) {
            self.ready.push_back(key.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queue() -> Queue<&'static str> {
        Queue::default()
    }

    #[tokio::test(start_paused = true)]
    async fn a_key_is_queued_once_and_never_processed_concurrently() {
        let queue = queue();
        queue.add("a");
        queue.add("a");
        assert_eq!(queue.next().await, Some("a"));
        queue.add("a");
        assert_eq!(queue.metrics().depth, 0);
        queue.done(&"a");
        assert_eq!(queue.next().await, Some("a"));
        queue.done(&"a");
        assert_eq!(queue.metrics(), Metrics { depth: 0, added: 2, started: 2, retried: 0 });
    }

    #[tokio::test(start_paused = true)]
    async fn the_shorter_delay_wins() {
        let queue = queue();
        let start = Instant::now();
        queue.add_after("a", Duration::from_secs(10));
        queue.add_after("a", Duration::from_secs(3));
        queue.add_after("a", Duration::from_secs(7));
        assert_eq!(queue.next().await, Some("a"));
        assert_eq!(start.elapsed().as_secs(), 3);
        queue.done(&"a");
        assert!(tokio::time::timeout(Duration::from_secs(60), queue.next()).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn backoff_grows_until_the_key_is_forgotten() {
        let queue = queue();
        let mut waits = Vec::new();
        for _ in 0..4 {
            let start = Instant::now();
            queue.retry("a");
            queue.next().await;
            queue.done(&"a");
            waits.push(start.elapsed().as_millis());
        }
        assert_eq!(waits, [5, 10, 20, 40]);
        queue.forget(&"a");
        assert_eq!(queue.failures(&"a"), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn closing_wakes_every_worker() {
        let queue = queue();
        let workers: Vec<_> = (0..3)
            .map(|_| {
                let queue = queue.clone();
                tokio::spawn(async move { queue.next().await })
            })
            .collect();
        tokio::task::yield_now().await;
        queue.close();
        for worker in workers {
            assert_eq!(worker.await.unwrap(), None);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_overflowing_delay_is_capped() {
        let (queue, start) = (queue(), Instant::now());
        queue.add_after("a", Duration::MAX);
        assert_eq!(queue.next().await, Some("a"));
        assert!(start.elapsed() >= limits::QUEUE_DELAY_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn changes_go_before_the_backlog_which_still_gets_its_turns() {
        let queue = Queue::default();
        (0..200).for_each(|key| queue.add(key));
        queue.defer_waiting(|_| 0);
        [1_000, 7, 1_001, 1_002].into_iter().for_each(|key| queue.add(key));
        let mut order = Vec::new();
        while queue.metrics().depth > 0 {
            order.extend(queue.next().await);
        }
        assert_eq!(order[..6], [1_000, 7, 1_001, 199, 1_002, 198]);
        assert_eq!(order.len(), 203, "each key is handed out once");
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_back_off_can_be_cut_short() {
        let (queue, started) =
            (Queue::new(Policy::exact(Duration::from_secs(60), Duration::MAX)), Instant::now());
        queue.retry(1);
        queue.add_after(2, Duration::from_secs(30));
        queue.retry_now();
        assert_eq!((queue.next().await, started.elapsed().as_secs()), (Some(1), 0));
        assert_eq!((queue.next().await, started.elapsed().as_secs()), (Some(2), 30));
    }
}
