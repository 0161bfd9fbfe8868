//! The delivery state machine of one watch.
//!
//! A subscription reads history up to the revision at which it was registered, then takes changes from its
//! queue. If the queue overflows, it reads history again.

use std::collections::VecDeque;
use std::sync::Arc;

use store_client::{Change, Error as Refusal, KeyRange, KeyValue, Revision, Watch, WatchMessage};

use super::{History, Popped, Wakeups, Watcher};
use crate::limits::{INLINE_KEYS_MAX, WATCH_HISTORY_BYTES};
use crate::mvcc::{ChangeSet, Error, history::HistoryChunk};

/// An active watch. Dropping it cancels the watch.
pub struct Subscription {
    history: Arc<dyn History>,
    watcher: Arc<Watcher>,
    phase: Phase,
    /// Everything up to this revision has been delivered.
    delivered: i64,
}

/// The result of polling the queue.
enum QueuePoll {
    Deliver(Delivery),
    /// This poll produced no delivery; poll again.
    Again,
    Nothing,
}

#[derive(Debug)]
enum Phase {
    /// Nothing has been delivered yet. Changes up to `registered` must come from history.
    New { registered: i64 },
    /// Catching up from history. Boxed because most subscriptions never enter this phase.
    History(Box<Reading>),
    /// Taking changes from the queue.
    Live,
    /// An error was delivered.
    Ended,
}

#[derive(Debug)]
struct Reading {
    /// Change sets that have been read but not yet delivered.
    ready: VecDeque<Arc<ChangeSet>>,
    /// The first revision that was not read.
    next: i64,
    /// The last revision to read.
    end: i64,
}

impl Phase {
    fn history(next: i64, end: i64) -> Self {
        Self::History(Box::new(Reading { ready: VecDeque::new(), next, end }))
    }
}

/// Inspects a subscription or requests progress while another future holds the subscription.
pub struct SubscriptionHandle(Arc<Watcher>);

impl SubscriptionHandle {
    /// Requests one [`Delivery::Progress`], sent once all changes published so far have been delivered.
    pub fn request_progress(&self) {
        self.0.request_progress();
    }

    /// Returns the watched key range.
    pub fn keys(&self) -> KeyRange {
        self.0.keys.range()
    }

    /// Whether the changed key is in the watched range.
    pub fn concerns(&self, change: &Change) -> bool {
        self.0.keys.contains(&change.kv.key)
    }

    /// Whether this handle belongs to `subscription`.
    pub fn is_of(&self, subscription: &Subscription) -> bool {
        Arc::ptr_eq(&self.0, &subscription.watcher)
    }
}

/// The result of a non-blocking step of a subscription.
#[derive(Debug)]
pub enum Step {
    /// A delivery is ready.
    Deliver(Delivery),
    /// The caller must call [`Subscription::read_history`].
    ReadHistory,
    /// Nothing is ready until the task is woken.
    Wait,
    /// The subscription ended after delivering an error.
    Ended,
}

/// A message produced by a subscription.
#[derive(Debug)]
pub enum Delivery {
    /// The watch was registered at this revision.
    Created(Revision),
    /// The changes of one revision. May include keys outside the watched range.
    Changes(Arc<ChangeSet>),
    /// Everything up to this revision has been delivered.
    Progress(Revision),
}

impl Subscription {
    /// Registers a watch.
    pub fn new(history: Arc<dyn History>, watch: &Watch) -> Result<Self, Refusal> {
        let (watcher, registered) = history.hub().register(watch)?;
        let (start, phase) = (watcher.start, Phase::New { registered });
        let subscription = Self { history, watcher, phase, delivered: start - 1 };
        // A watch without a start revision must not be rejected as compacted: any revisions between its start
        // and the compacted revision are about to be published.
        if watch.start.0 > 0 && start < subscription.history.compacted() {
            return Err(subscription.compacted());
        }
        Ok(subscription)
    }

    /// Returns the watched key range.
    pub fn keys(&self) -> KeyRange {
        self.watcher.keys.range()
    }

    /// Whether a change's key is in the watched range.
    pub fn concerns(&self, change: &Change) -> bool {
        self.watcher.keys.contains(&change.kv.key)
    }

    /// Returns a handle for use while the subscription is held elsewhere.
    pub fn handle(&self) -> SubscriptionHandle {
        SubscriptionHandle(self.watcher.clone())
    }

    /// Routes future wakeups to `wakeups` under `id`, instead of to the task waiting in [`next`](Self::next).
    /// Earlier changes cause no wakeup.
    pub fn set_wakeups(&self, wakeups: Arc<Wakeups>, id: i64) {
        self.watcher.set_wakeups(wakeups, id);
    }

    /// Whether changes are delivered with the previous values.
    pub fn wants_prev_kv(&self) -> bool {
        self.watcher.prev_kv
    }

    /// The next delivery; `None` after an error. Cancel-safe.
    pub async fn next(&mut self) -> Option<Result<Delivery, Refusal>> {
        loop {
            match self.step() {
                Step::Deliver(delivery) => return Some(Ok(delivery)),
                Step::ReadHistory => {
                    if let Err(refusal) = self.read_history().await {
                        return Some(Err(refusal));
                    }
                }
                Step::Wait => match self.watcher.wakeups() {
                    Some(wakeups) => wakeups.any().await,
                    // Register for wakeups and then poll again, because changes queued before the
                    // registration cause no wakeup.
                    None => self.set_wakeups(Arc::default(), 0),
                },
                Step::Ended => return None,
            }
        }
    }

    /// Whether all changes up to `revision` have been delivered. `revision` must be fully published, as
    /// returned by [`settled`](super::Hub::settled).
    pub fn has_delivered(&self, revision: i64) -> bool {
        let is_live = match &self.phase {
            Phase::Live => true,
            // All historical changes have been delivered. Later changes are in the queue.
            Phase::History(reading) => reading.ready.is_empty() && reading.next > reading.end,
            Phase::New { .. } | Phase::Ended => false,
        };
        // A watch that starts in the future has not delivered the revisions before its start.
        is_live && self.watcher.start <= revision + 1 && self.watcher.is_past(revision)
    }

    /// Whether another [step](Self::step) may yield a delivery without a wakeup.
    pub fn may_have_more(&self) -> bool {
        !matches!(self.phase, Phase::Live) || self.watcher.may_have_more()
    }

    /// Returns the next step without blocking.
    pub fn step(&mut self) -> Step {
        loop {
            match &mut self.phase {
                Phase::Ended => return Step::Ended,
                Phase::New { registered } => {
                    let registered = *registered;
                    self.phase = if self.watcher.start <= registered {
                        Phase::history(self.watcher.start, registered)
                    } else {
                        Phase::Live
                    };
                    return Step::Deliver(Delivery::Created(Revision(registered)));
                }
                Phase::History(reading) => {
                    if let Some(change_set) = reading.ready.pop_front() {
                        return Step::Deliver(self.deliver(change_set));
                    }
                    if reading.next <= reading.end {
                        return Step::ReadHistory;
                    }
                    self.phase = Phase::Live;
                }
                Phase::Live => match self.live() {
                    QueuePoll::Deliver(delivery) => return Step::Deliver(delivery),
                    QueuePoll::Again => {}
                    QueuePoll::Nothing => return Step::Wait,
                },
            }
        }
    }

    /// Reads the next batch of history if the subscription is catching up. An error ends the subscription.
    pub async fn read_history(&mut self) -> Result<(), Refusal> {
        let Phase::History(reading) = &self.phase else { return Ok(()) };
        match self.read_chunk(reading.next, reading.end).await {
            Ok(piece) => {
                if let Phase::History(reading) = &mut self.phase {
                    reading.ready.extend(piece.change_sets);
                    reading.next = piece.next;
                }
                Ok(())
            }
            Err(refusal) => {
                self.phase = Phase::Ended;
                Err(refusal)
            }
        }
    }

    async fn read_chunk(&self, next: i64, end: i64) -> Result<HistoryChunk, Refusal> {
        let (history, keys) = (self.history.clone(), self.keys());
        let piece = self.outcome(self.history.work().run(move || history.changes(&keys, next, end)).await)?;
        // Revisions that were compacted during the read may be missing from the result, and a watch must
        // never skip changes (invariant S3).
        if next < self.history.compacted() {
            return Err(self.compacted());
        }
        assert!(piece.next > next, "S3: each history read makes progress");
        Ok(piece)
    }

    /// Takes the next revision from the queue.
    fn live(&mut self) -> QueuePoll {
        // Rearm the wakeup before reading the published revision, so that every change either wakes the task
        // or is already in the queue.
        self.watcher.begin_poll();
        let published = self.history.hub().published();
        match self.watcher.pop() {
            Popped::Changes(change_set) if change_set.revision.0 >= self.watcher.start => {
                QueuePoll::Deliver(self.deliver(change_set))
            }
            Popped::Changes(_) => QueuePoll::Again,
            Popped::Missed(from) => {
                let end = self.history.hub().resume(&self.watcher);
                let next = from.max(self.watcher.start);
                if next <= end {
                    self.phase = Phase::history(next, end);
                }
                QueuePoll::Again
            }
            Popped::Nothing => {
                // A watch with a future start revision reports no progress until that revision is next.
                let started = published >= self.watcher.start - 1;
                let due = self.watcher.progress && published > self.delivered;
                if started && (due || self.watcher.take_progress_request()) {
                    // A revision can be queued and delivered before the hub marks it as published.
                    self.delivered = self.delivered.max(published);
                    return QueuePoll::Deliver(Delivery::Progress(Revision(self.delivered)));
                }
                QueuePoll::Nothing
            }
        }
    }

    fn deliver(&mut self, change_set: Arc<ChangeSet>) -> Delivery {
        self.set_delivered(change_set.revision.0);
        Delivery::Changes(change_set)
    }

    fn set_delivered(&mut self, revision: i64) {
        assert!(revision > self.delivered, "S3: every change is delivered once and in order");
        self.delivered = revision;
    }

    /// Converts a delivery to a client message, with previous values if requested.
    ///
    /// During catch-up, all buffered history is merged into one message. That message carries the last
    /// revision to be read, while each change keeps its own. If previous values must be read from disk,
    /// returns the unchanged delivery as the error, to be passed to [`with_prev_kvs`](Self::with_prev_kvs).
    pub fn try_message(&mut self, change_set: Arc<ChangeSet>) -> Result<Arc<ChangeSet>, Arc<ChangeSet>> {
        match &mut self.phase {
            Phase::History(_) if self.watcher.prev_kv => Err(change_set),
            Phase::History(reading) => {
                let (end, ready) = (reading.end, std::mem::take(&mut reading.ready));
                let mut changes = change_set.changes.clone();
                for more in ready {
                    self.set_delivered(more.revision.0);
                    changes.extend(more.changes.iter().cloned());
                }
                Ok(Arc::new(ChangeSet::new(Revision(end), changes)))
            }
            _ if self.watcher.prev_kv => self.with_prev_kvs_without_waiting(&change_set).ok_or(change_set),
            _ => Ok(change_set),
        }
    }

    fn with_prev_kvs_without_waiting(&self, change_set: &ChangeSet) -> Option<Arc<ChangeSet>> {
        let mut changes = self.watched_changes(change_set);
        if changes.len() > INLINE_KEYS_MAX {
            return None;
        }
        for change in &mut changes {
            let before = self.history.before_without_waiting(&change.kv.key, change_set.revision.0)?;
            change.prev_kv = before.filter(|_| change_set.revision.0 > self.history.compacted());
        }
        Some(Arc::new(ChangeSet::new(change_set.revision, changes)))
    }

    /// Reads a delivery's previous values when [`try_message`](Self::try_message) could not. During catch-up,
    /// later revisions are merged into the message until the previous values reach a size limit.
    pub async fn with_prev_kvs(&mut self, change_set: Arc<ChangeSet>) -> Result<ChangeSet, Refusal> {
        let delivered = change_set.revision;
        let mut all = VecDeque::from([change_set]);
        if let Phase::History(reading) = &mut self.phase {
            all.append(&mut reading.ready);
        }
        let watched: Vec<_> = all.iter().map(|change_set| self.watched_changes(change_set)).collect();
        let history = self.history.clone();
        let reading = self.history.work().run(move || {
            let (mut changes, mut bytes, mut count) = (Vec::new(), 0, 0);
            for of_revision in watched {
                for mut change in of_revision {
                    change.prev_kv = prev_kv(history.as_ref(), &change)?;
                    bytes += change.prev_kv.as_ref().map_or(0, |before| before.value.len());
                    changes.push(change);
                }
                count += 1;
                if bytes >= WATCH_HISTORY_BYTES {
                    break;
                }
            }
            Ok((changes, count))
        });
        let (changes, count) = self.outcome(reading.await)?;
        let rest = all.split_off(count);
        let last = all.back().expect("at least one was read").revision;
        if let Phase::History(reading) = &mut self.phase {
            reading.ready = rest;
        }
        if last > delivered {
            self.set_delivered(last.0);
        }
        Ok(ChangeSet::new(last, changes))
    }

    fn outcome<T, E>(&self, read: Result<Result<T, Error>, E>) -> Result<T, Refusal> {
        read.map_err(|_| Refusal::Unavailable("shutting down".to_owned()))?
            .map_err(|error| self.history.failed(error))
    }

    fn compacted(&self) -> Refusal {
        Refusal::Compacted { oldest: Revision(self.history.compacted()) }
    }

    /// Returns the changes to watched keys in `change_set`, without previous values.
    fn watched_changes(&self, change_set: &ChangeSet) -> Vec<Change> {
        change_set.changes.iter().filter(|change| self.concerns(change)).cloned().collect()
    }

    /// Returns a revision's changes in the watched range, with previous values if requested.
    pub async fn changes(&self, change_set: &ChangeSet) -> Result<Vec<Change>, Refusal> {
        let mut changes = self.watched_changes(change_set);
        if !self.wants_prev_kv() || changes.is_empty() {
            return Ok(changes);
        }
        let history = self.history.clone();
        let reading = self.history.work().run(move || {
            for change in &mut changes {
                change.prev_kv = prev_kv(history.as_ref(), change)?;
            }
            Ok(changes)
        });
        self.outcome(reading.await)
    }

    /// Returns the next messages with previous values. During catch-up, many revisions are read together,
    /// because on a busy machine a thread switch costs more than a read.
    pub(crate) async fn messages_with_prev_kvs(&mut self) -> Option<Vec<Result<WatchMessage, Refusal>>> {
        let read = match self.next().await? {
            Ok(Delivery::Created(revision)) => return Some(vec![Ok(WatchMessage::Created { revision })]),
            Ok(Delivery::Progress(revision)) => return Some(vec![Ok(WatchMessage::Progress { revision })]),
            Ok(Delivery::Changes(change_set)) => self.with_prev_kvs(change_set).await,
            Err(refusal) => Err(refusal),
        };
        Some(match read {
            Ok(joined) => {
                let revisions = joined.changes.chunk_by(|a, b| a.kv.mod_revision == b.kv.mod_revision);
                let message = |changes: &[Change]| WatchMessage::Changes {
                    revision: changes[0].kv.mod_revision,
                    changes: changes.to_vec(),
                };
                revisions.map(message).map(Ok).collect()
            }
            Err(refusal) => {
                self.phase = Phase::Ended;
                vec![Err(refusal)]
            }
        })
    }

    /// Returns the next message in the form that [`Kv`](store_client::Kv) exposes.
    pub async fn message(&mut self) -> Option<Result<WatchMessage, Refusal>> {
        loop {
            let delivery = match self.next().await? {
                Ok(delivery) => delivery,
                Err(refusal) => return Some(Err(refusal)),
            };
            match delivery {
                Delivery::Created(revision) => return Some(Ok(WatchMessage::Created { revision })),
                Delivery::Progress(revision) => return Some(Ok(WatchMessage::Progress { revision })),
                Delivery::Changes(change_set) => match self.changes(&change_set).await {
                    Ok(changes) if changes.is_empty() => {}
                    Ok(changes) => {
                        return Some(Ok(WatchMessage::Changes { revision: change_set.revision, changes }));
                    }
                    Err(refusal) => return Some(Err(refusal)),
                },
            }
        }
    }
}

/// Returns the previous value of a changed key. Returns `None` if the change is at or below the compacted
/// revision, because the stored previous version may then be missing or stale.
fn prev_kv(history: &dyn History, change: &Change) -> Result<Option<KeyValue>, Error> {
    let revision = change.kv.mod_revision.0;
    let before = history.before(&change.kv.key, revision)?;
    Ok(before.filter(|_| revision > history.compacted()))
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.history.hub().remove(&self.watcher);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicI64, Ordering};

    use bytes::Bytes;
    use parking_lot::Mutex;
    use raft::Work;
    use store_client::ChangeKind;

    use super::*;
    use crate::limits::WATCH_QUEUE_REVISIONS_MAX;
    use crate::watch::Hub;

    /// The size matters because a member may have 100,000 subscriptions, each stored in its watch stream's
    /// table.
    #[test]
    fn a_subscription_takes_48_bytes() {
        assert!(size_of::<Option<Subscription>>() <= 48, "{}", size_of::<Option<Subscription>>());
    }

    /// A store in which every revision changes the same key.
    struct Store {
        hub: Hub,
        newest: AtomicI64,
        compacted: AtomicI64,
    }

    impl Store {
        fn new() -> Arc<Self> {
            Arc::new(Self { hub: Hub::new(1), newest: 1.into(), compacted: 0.into() })
        }

        fn change_set(revision: i64) -> Arc<ChangeSet> {
            let kv = KeyValue { key: "k".into(), mod_revision: Revision(revision), ..KeyValue::default() };
            let change = Change { kind: ChangeKind::Put, kv, prev_kv: None };
            Arc::new(ChangeSet::new(Revision(revision), vec![change]))
        }

        fn put(&self, times: i64) {
            let first = self.newest.fetch_add(times, Ordering::Relaxed) + 1;
            self.hub.publish((first..first + times).map(Self::change_set).collect());
        }
    }

    impl History for Store {
        fn hub(&self) -> &Hub {
            &self.hub
        }

        /// Returns at most ten revisions per call.
        fn changes(&self, _keys: &KeyRange, start: i64, end: i64) -> Result<HistoryChunk, Error> {
            let next = (start + 10).min(end + 1);
            Ok(HistoryChunk { change_sets: (start..next).map(Self::change_set).collect(), next })
        }

        fn before(&self, _key: &Bytes, _revision: i64) -> Result<Option<KeyValue>, Error> {
            Ok(None)
        }

        fn before_without_waiting(&self, _key: &Bytes, _revision: i64) -> Option<Option<KeyValue>> {
            None
        }

        fn compacted(&self) -> i64 {
            self.compacted.load(Ordering::Relaxed)
        }

        fn failed(&self, error: Error) -> Refusal {
            Refusal::Internal(error.to_string())
        }

        fn work(&self) -> Work {
            Work::Inline
        }
    }

    fn subscribe(store: &Arc<Store>, start: i64) -> Subscription {
        let keys = KeyRange::Key("k".into());
        let watch = Watch::new(keys, Revision(start));
        Subscription::new(store.clone(), &watch).unwrap()
    }

    /// Drains the subscription and returns the delivered revisions.
    async fn read(subscription: &mut Subscription) -> Result<Vec<i64>, Refusal> {
        let seen = Mutex::new(Vec::new());
        loop {
            match subscription.step() {
                Step::Deliver(Delivery::Changes(change_set)) => seen.lock().push(change_set.revision.0),
                Step::Deliver(_) => {}
                Step::ReadHistory => subscription.read_history().await?,
                Step::Wait | Step::Ended => return Ok(seen.into_inner()),
            }
        }
    }

    #[tokio::test]
    async fn every_change_is_delivered_once_and_in_order_or_the_compaction_is_reported() {
        let store = Store::new();
        store.put(20);
        let (mut late, mut live) = (subscribe(&store, 2), subscribe(&store, 0));
        let mut overtaken = subscribe(&store, 0);
        let many = 2 * WATCH_QUEUE_REVISIONS_MAX as i64;
        for times in [1, many, 3, 0] {
            let before = store.newest.load(Ordering::Relaxed);
            store.put(times);
            let expected: Vec<_> = (before + 1..=before + times).collect();
            assert_eq!(read(&mut live).await.unwrap(), expected, "S3");
        }
        assert_eq!(read(&mut late).await.unwrap(), (2..=21 + many + 4).collect::<Vec<_>>(), "S3");
        store.compacted.store(21 + many, Ordering::Relaxed);
        let error = read(&mut overtaken).await.unwrap_err();
        assert!(matches!(error, Refusal::Compacted { oldest } if oldest.0 == 21 + many), "S3: {error:?}");
    }
}
