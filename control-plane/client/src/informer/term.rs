//! Lets informers outlive leadership terms, with per-term handlers and a sync barrier at the start of each
//! term.
//!
//! A new leader must not act on a cache that lacks the previous leader's writes, or it would create duplicate
//! pods. Those writes all precede the revision at which the leader was elected, so the leader waits until
//! each informer has reached that revision. If a resource has no recent changes, only a bookmark can advance
//! its informer. The server sends a bookmark as soon as a resumed watch has caught up, so the informer
//! restarts its watch instead of relisting. A plugin that restarts within a term waits at the same barrier.

use std::sync::Arc;

use api::objects::{WatchEvent, WatchStream};
use futures::StreamExt;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use super::{Listener, Shared};

/// One term of leadership.
#[derive(Clone)]
pub(super) struct Term {
    /// The revision at which the election was won.
    pub(super) revision: u64,
    pub(super) ended: CancellationToken,
}

/// The revision that an informer must reach before a newly elected leader may use its cache.
#[derive(Default)]
pub(super) struct Barrier {
    /// The awaited revision, or zero if there is none.
    awaited: watch::Sender<u64>,
    /// Notified when a leader starts waiting for a revision. Interrupts the informer's watch, or its backoff
    /// after a failure.
    raised: Notify,
}

impl Barrier {
    /// Stops waiting if the informer's `revision` has reached the revision that the leader is waiting for.
    pub(super) fn reached(&self, revision: u64) {
        let is_over = |awaited: u64| (1..=revision).contains(&awaited);
        // This runs for every change, so check under the cheaper read lock first.
        if is_over(self.awaited()) {
            self.awaited.send_if_modified(|awaited| is_over(*awaited) && std::mem::take(awaited) > 0);
        }
    }

    fn awaited(&self) -> u64 {
        *self.awaited.borrow()
    }
}

/// Tracks whether an informer has completed its initial sync and reached the revision that the leader is
/// waiting for.
pub(super) struct Progress {
    synced: watch::Receiver<bool>,
    awaited: watch::Receiver<u64>,
}

impl Progress {
    pub(super) async fn wait(mut self) {
        // Ignore errors: there is nothing to wait for once the informer is dropped.
        let _ = self.synced.wait_for(|synced| *synced).await;
        let _ = self.awaited.wait_for(|awaited| *awaited == 0).await;
    }
}

impl Shared {
    /// Subscribes to the informer's sync state.
    pub(super) fn progress(&self) -> Progress {
        Progress { synced: self.synced.subscribe(), awaited: self.barrier.awaited.subscribe() }
    }

    /// Drops expired handlers, or all handlers if `all` is set. This breaks the reference cycle between
    /// handlers and informers.
    pub(super) fn drop_handlers(&self, all: bool) {
        self.listeners.lock().retain(|listener: &Listener| !all && listener.is_alive());
    }

    /// Marks the informer as unsynced until its cache reaches `revision`, such as the revision at which a
    /// leader was elected.
    pub(super) fn await_revision(&self, revision: u64) {
        let Self { store, barrier, .. } = self;
        let raise = |awaited: &mut u64| {
            let is_behind = store.read().revision().max(*awaited) < revision;
            if is_behind {
                *awaited = revision;
            }
            is_behind
        };
        if barrier.awaited.send_if_modified(raise) {
            barrier.raised.notify_one();
        }
    }

    /// Marks the informer as synced because the resource is not served.
    pub(super) fn mark_absent(&self) {
        self.barrier.reached(u64::MAX);
        self.synced.send_replace(true);
    }

    /// Returns when a new leader has begun to wait for this informer.
    pub(super) async fn barrier_raised(&self) {
        let barrier = &self.barrier;
        loop {
            barrier.raised.notified().await;
            if barrier.awaited() > 0 {
                return;
            }
        }
    }

    /// Wraps a watch so that it ends when the informer is waiting to reach a newer revision. The watch is
    /// then restarted, because only a new watch gets an immediate bookmark from the server.
    pub(super) fn until_behind(self: &Arc<Self>, events: WatchStream) -> WatchStream {
        let informer = self.clone();
        let raised = async move {
            informer.barrier_raised().await;
            // Notify again, so that the watch restarts without a backoff delay.
            informer.barrier.raised.notify_one();
        };
        let state = (events.take_until(raised).boxed(), self.clone(), false);
        let events = futures::stream::unfold(state, |(mut events, shared, was_bookmark)| async move {
            // If a bookmark is older than the revision at which the leader was elected, the API server had
            // not yet caught up to that revision. End the watch, so that it restarts and gets a new bookmark.
            if was_bookmark && shared.barrier.awaited() > 0 {
                return None;
            }
            let event = events.next().await?;
            let is_bookmark = matches!(event, Ok(WatchEvent::Bookmark { .. }));
            Some((event, (events, shared, is_bookmark)))
        });
        events.boxed()
    }
}
