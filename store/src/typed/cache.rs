//! Lists a collection at one revision, and keeps the result current with a watch.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt as _;
use imbl::OrdMap;
use serde::de::{DeserializeOwned, Error as _};
use store_client::{
    ChangeKind, Error as StoreError, KeyRange, KeyValue, Outage, Range, Revision, Watch, WatchMessage,
    WatchStream,
};
use tasks::Task;
use tokio::sync::watch;

use super::{Collection, Entry, Error, decode, with_retries};
use crate::limits::TYPED_PAGE_KEYS;

/// A copy of a [`Collection`] in memory, which a background task keeps current. Clones share the task, and
/// dropping the last one stops it. See the [module's example](super).
///
/// Every snapshot is a state that the collection had at some revision, so a transaction is never partly
/// visible. Intermediate states may be skipped. The cache resumes after a leader change or a lost connection,
/// and lists the collection again if the changes that it missed were compacted. **Meanwhile it serves stale
/// data,** as it does on a partitioned member, so make decisions with [`Collection::update`] or
/// [`Collection::compare_and_swap`].
///
/// The cache fails permanently if its embedded member stops, or if the store refuses it, for example for lack
/// of permission. All methods then return that error.
pub struct Cache<T> {
    latest: watch::Receiver<Result<Snapshot<T>, Error>>,
    task: Arc<Task>,
}

/// The content of a [`Collection`] at one revision. Immutable and cheap to clone.
///
/// One invalid value does not hide the others: it is left out, and reported by
/// [`undecodable`](Self::undecodable).
#[derive(Debug)]
pub struct Snapshot<T> {
    revision: Revision,
    entries: OrdMap<String, Arc<Entry<T>>>,
    undecodable: OrdMap<Bytes, Error>,
}

impl<T: DeserializeOwned + Send + Sync + 'static> Collection<T> {
    /// Reads the whole collection into memory, in pages that all have the same revision.
    pub async fn list(&self) -> Result<Snapshot<T>, Error> {
        // A compaction between two pages requires a new start.
        let may_repeat =
            |error: &StoreError| error.is_retryable() || matches!(error, StoreError::Compacted { .. });
        Ok(with_retries(may_repeat, || self.read_pages()).await?)
    }

    /// [Lists](Self::list) the collection, and starts a cache with the result.
    pub async fn cache(&self) -> Result<Cache<T>, Error> {
        let snapshot = self.list().await?;
        let (sender, latest) = watch::channel(Ok(snapshot.clone()));
        let collection = self.clone();
        let task = tasks::spawn("typed cache", async move {
            let error = collection.follow(snapshot, &sender).await;
            drop(sender.send_replace(Err(error.into())));
        });
        Ok(Cache { latest, task: Arc::new(task) })
    }

    async fn read_pages(&self) -> Result<Snapshot<T>, StoreError> {
        let mut snapshot =
            Snapshot { revision: Revision(0), entries: OrdMap::new(), undecodable: OrdMap::new() };
        let mut range = Range::new(self.keys()).configure(|it| it.limit = TYPED_PAGE_KEYS);
        loop {
            let page = self.kv.page(range.clone()).await?;
            if range.revision == Revision(0) {
                (range.revision, snapshot.revision) = (page.revision, page.revision);
            }
            for kv in &page.kvs {
                snapshot.apply(&self.prefix, ChangeKind::Put, kv);
            }
            let Some(last) = page.kvs.last().filter(|_| page.more) else { return Ok(snapshot) };
            let (KeyRange::Key(start) | KeyRange::From(start) | KeyRange::Interval { start, .. }) =
                &mut range.keys;
            *start = [&last.key[..], &[0]].concat().into();
        }
    }

    /// Publishes every change after `snapshot`, and returns the first permanent error.
    async fn follow(
        &self,
        mut snapshot: Snapshot<T>,
        sender: &watch::Sender<Result<Snapshot<T>, Error>>,
    ) -> StoreError {
        let mut backoff = retry::RECONNECT.backoff();
        loop {
            let start = Revision(snapshot.revision.0 + 1);
            let mut error = match self.kv.watch(Watch::new(self.keys(), start)).await {
                Ok(messages) => self.apply_changes(messages, &mut snapshot, sender).await,
                // An embedded member never restarts. A remote client connects lazily, so it reports a stopped
                // member in the stream instead.
                Err(error @ StoreError::Outage(Outage::Stopped)) => return error,
                Err(error) => error,
            };
            if snapshot.revision >= start {
                backoff.reset();
            }
            if matches!(error, StoreError::Compacted { .. }) {
                match self.read_pages().await {
                    Ok(listed) => {
                        snapshot = listed;
                        drop(sender.send_replace(Ok(snapshot.clone())));
                        // Watch at once, before this revision is compacted too.
                        continue;
                    }
                    Err(failed) => error = failed,
                }
            }
            if !error.is_retryable() && !matches!(error, StoreError::Compacted { .. }) {
                return error;
            }
            tracing::debug!(%error, prefix = &*self.prefix, "the watch of a cache was interrupted; resuming");
            backoff.wait().await;
        }
    }

    /// Applies and publishes the changes of one watch, and returns the error that ended it.
    async fn apply_changes(
        &self,
        mut messages: WatchStream,
        snapshot: &mut Snapshot<T>,
        sender: &watch::Sender<Result<Snapshot<T>, Error>>,
    ) -> StoreError {
        loop {
            match messages.next().await {
                Some(Ok(WatchMessage::Changes { revision, changes })) => {
                    for change in &changes {
                        snapshot.apply(&self.prefix, change.kind, &change.kv);
                    }
                    snapshot.revision = revision;
                    drop(sender.send_replace(Ok(snapshot.clone())));
                }
                Some(Ok(WatchMessage::Created { .. } | WatchMessage::Progress { .. })) => {}
                Some(Err(error)) => return error,
                None => return StoreError::Unavailable("the watch ended".to_owned()),
            }
        }
    }

    fn keys(&self) -> KeyRange {
        KeyRange::prefix(self.prefix.to_string())
    }
}

impl<T> Cache<T> {
    /// Returns the latest snapshot, without a request to the store.
    pub fn snapshot(&self) -> Result<Snapshot<T>, Error> {
        let has_ended = self.latest.has_changed().is_err();
        let snapshot = self.latest.borrow().clone()?;
        if has_ended {
            return Err(
                StoreError::Internal("the task of a cache panicked or was canceled".to_owned()).into()
            );
        }
        Ok(snapshot)
    }

    /// Waits until the cache has changed since the last call of this method, or since it was started, and
    /// returns the latest snapshot. Cancel-safe.
    pub async fn changed(&mut self) -> Result<Snapshot<T>, Error> {
        // If the task has ended, `snapshot` reports why.
        let _ended = self.latest.changed().await;
        self.snapshot()
    }

    /// Returns the first snapshot that satisfies `condition`, starting with the latest one. Cancel-safe.
    pub async fn wait_for(
        &mut self,
        mut condition: impl FnMut(&Snapshot<T>) -> bool,
    ) -> Result<Snapshot<T>, Error> {
        let mut snapshot = self.snapshot()?;
        while !condition(&snapshot) {
            snapshot = self.changed().await?;
        }
        Ok(snapshot)
    }
}

impl<T> Snapshot<T> {
    /// The revision of this state. In a cache, writes outside the collection need not advance it.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the entry of a key, which is given without the prefix.
    pub fn get(&self, key: &str) -> Option<&Entry<T>> {
        self.entries.get(key).map(|entry| &**entry)
    }

    /// Iterates over the keys, without the prefix, and their entries, in key order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Entry<T>)> {
        self.entries.iter().map(|(key, entry)| (key.as_str(), &**entry))
    }

    /// The number of entries.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether there are no entries.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns an [`Error::Decode`] for each key that was left out.
    pub fn undecodable(&self) -> impl Iterator<Item = &Error> {
        self.undecodable.values()
    }
}

impl<T: DeserializeOwned> Snapshot<T> {
    fn apply(&mut self, prefix: &str, kind: ChangeKind, kv: &KeyValue) {
        let Some(key) = kv.key.strip_prefix(prefix.as_bytes()) else { return };
        let key = str::from_utf8(key).map_err(|why| Error::decode(kv, serde_json::Error::custom(why)));
        self.undecodable.remove(&kv.key);
        if let Ok(key) = &key {
            self.entries.remove(*key);
        }
        if kind == ChangeKind::Delete {
            return;
        }
        match key.and_then(|key| Ok((key.to_owned(), decode::<T>(kv)?))) {
            Ok((key, entry)) => drop(self.entries.insert(key, Arc::new(entry))),
            Err(error) => drop(self.undecodable.insert(kv.key.clone(), error)),
        }
    }
}

impl<T> Clone for Cache<T> {
    fn clone(&self) -> Self {
        Self { latest: self.latest.clone(), task: self.task.clone() }
    }
}

impl<T> Clone for Snapshot<T> {
    fn clone(&self) -> Self {
        Self { revision: self.revision, entries: self.entries.clone(), undecodable: self.undecodable.clone() }
    }
}

impl<T> fmt::Debug for Cache<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cache").finish_non_exhaustive()
    }
}
