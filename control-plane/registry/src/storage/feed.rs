//! The single store watch that feeds every cache.
//!
//! The feed watches all keys and sees every revision, so "the cache has reached revision R" means the same
//! for every resource, and consistent reads need no polling. After a leader loss, the feed resumes from the
//! last revision it saw. If that revision was compacted, every cache is reloaded.

use std::{collections::HashMap, sync::Arc};

use bytes::Bytes;
use futures::StreamExt as _;
use parking_lot::RwLock;
use store_client::{Change, ChangeKind, Error, KeyRange, Kv, Revision, Watch, WatchMessage};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{cache::Cache, freshness::Freshness};
use crate::{catalog, limits};

/// Caches by key prefix.
#[derive(Default)]
pub(super) struct Caches {
    pub(super) by_prefix: RwLock<HashMap<Box<[u8]>, Arc<Cache>>>,
}

impl Caches {
    /// Periodically expires the watch history of every cache. Never returns.
    pub(super) async fn expire(self: Arc<Self>) {
        loop {
            tokio::time::sleep(limits::HISTORY_EXPIRY_PERIOD).await;
            let all: Vec<_> = self.by_prefix.read().values().cloned().collect();
            all.iter().for_each(|cache| cache.expire());
        }
    }

    /// The cache that a key belongs to.
    fn of(&self, key: &[u8]) -> Option<Arc<Cache>> {
        self.by_prefix.read().get(prefix(key)?).cloned()
    }
}

/// Returns the `/registry/<group>/<resource>/` prefix of a key.
fn prefix(key: &[u8]) -> Option<&[u8]> {
    let third = key.iter().enumerate().filter(|(_, byte)| **byte == b'/').nth(3)?.0;
    Some(&key[..=third])
}

/// Returns the name of the namespace that a change deletes, if any.
fn deleted_namespace(change: &Change) -> Option<String> {
    let ChangeKind::Delete = change.kind else { return None };
    let name = change.kv.key.strip_prefix(catalog::prefix("", "namespaces").as_bytes())?;
    Some(String::from_utf8_lossy(name).into_owned())
}

/// Watches the store and publishes its progress to readers.
pub(super) struct Feed {
    kv: Arc<dyn Kv>,
    caches: Arc<Caches>,
    /// The revision up to which all changes have been applied, or 0 before the first response from the store.
    reached: watch::Sender<i64>,
    /// Signaled when caches were reset and must be reloaded.
    refill: tokio::sync::mpsc::Sender<()>,
    freshness: Arc<Freshness>,
}

impl Feed {
    pub(super) fn new(
        kv: Arc<dyn Kv>,
        caches: Arc<Caches>,
        reached: watch::Sender<i64>,
        refill: tokio::sync::mpsc::Sender<()>,
        freshness: Arc<Freshness>,
    ) -> Self {
        Self { kv, caches, reached, refill, freshness }
    }

    /// Watches the store until shutdown.
    pub(super) async fn run(self, shutdown: CancellationToken) {
        let mut backoff = retry::BRIEF.backoff();
        loop {
            let before = *self.reached.borrow();
            let error = tokio::select! {
                () = shutdown.cancelled() => return,
                error = self.follow() => error,
                () = self.freshness.feed_stalled.notified() => Error::Timeout("the watch is stalled".into()),
            };
            match &error {
                Error::Compacted { .. } => {
                    tracing::info!(
                        reached = before,
                        "the store compacted revisions that the watch cache had not seen; refilling it"
                    );
                    self.start_over().await;
                }
                other => tracing::debug!(%other, "the watch of the store ended; resuming"),
            }
            if *self.reached.borrow() > before {
                backoff.reset();
            }
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = backoff.wait() => {}
            }
        }
    }

    async fn start_over(&self) {
        // Mark the registry as not ready before clearing the caches, so that admission and authorization do
        // not treat empty caches as authoritative.
        self.freshness.set_incomplete();
        for cache in self.caches.by_prefix.read().values() {
            cache.reset();
        }
        // Mark the caches incomplete again, in case they were marked complete during the reset.
        self.freshness.set_incomplete();
        self.reached.send_replace(0);
        // A full channel means that a reload is already pending.
        _ = self.refill.try_send(());
    }

    async fn follow(&self) -> Error {
        let reached = *self.reached.borrow();
        // Wait for a starting store member to replay its log. A watch opened earlier would receive all
        // replayed changes, which the initial load reads anyway.
        if reached == 0
            && let Err(error) = self.kv.read_revision().await
        {
            return error;
        }
        let start = if reached == 0 { Revision(0) } else { Revision(reached + 1) };
        let request = Watch::new(KeyRange::From(Bytes::new()), start).configure(|it| it.progress = true);
        let mut stream = match self.kv.watch(request).await {
            Ok(stream) => stream,
            Err(error) => return error,
        };
        while let Some(message) = stream.next().await {
            match message {
                Ok(WatchMessage::Created { revision }) if reached == 0 => self.advance_to(revision.0),
                Ok(WatchMessage::Created { .. }) => {}
                Ok(WatchMessage::Changes { revision, changes }) => {
                    self.apply(changes);
                    self.advance_to(revision.0);
                }
                Ok(WatchMessage::Progress { revision }) => self.advance_to(revision.0),
                Err(error) => return error,
            }
        }
        Error::Unavailable("the watch of the store ended".into())
    }

    fn advance_to(&self, revision: i64) {
        self.reached.send_if_modified(|reached| {
            let moved = revision > *reached;
            *reached = revision.max(*reached);
            moved
        });
    }

    /// Applies changes, and ends the watches of each deleted namespace at exactly that revision. They receive
    /// the deletion of its contents, but nothing from a later namespace with the same name (invariant C9).
    fn apply(&self, changes: Vec<Change>) {
        let mut pending = Vec::with_capacity(changes.len());
        for change in changes {
            let deleted = deleted_namespace(&change);
            pending.push(change);
            if let Some(namespace) = deleted {
                self.dispatch(std::mem::take(&mut pending));
                self.caches.by_prefix.read().values().for_each(|cache| cache.end_watches(&namespace));
            }
        }
        self.dispatch(pending);
    }

    /// Dispatches changes to their caches, in order. Most watch responses affect only one cache.
    fn dispatch(&self, changes: Vec<Change>) {
        let mut batches: Vec<(Arc<Cache>, Vec<Change>)> = Vec::new();
        for change in changes {
            let Some(cache) = self.caches.of(&change.kv.key) else { continue };
            match batches.iter_mut().find(|(known, _)| Arc::ptr_eq(known, &cache)) {
                Some((_, batch)) => batch.push(change),
                None => batches.push((cache, vec![change])),
            }
        }
        for (cache, batch) in batches {
            if !cache.apply(batch) {
                // A change in this batch cannot be decrypted yet, and skipping it would leave the cache
                // incorrect. Reload the cache instead; readers wait until that succeeds.
                cache.reset();
                _ = self.refill.try_send(());
            }
        }
    }
}
