//! What lets an informer outlive a term of leadership: handlers that end with the term, and a barrier at its start.
//!
//! A new leader must not act on a cache that lacks writes of the former one: it would create the same pods again. All those writes
//! precede the revision at which the election was won, so the leader waits until each informer has reached that revision. The
//! informer of a quiet resource learns this from a bookmark. The server sends one as soon as a resumed watch has caught up, so the
//! informer resumes its watch, and lists nothing. A plugin that is restarted within its term waits at the same barrier.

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

/// The revision that a new leader waits for.
#[derive(Default)]
pub(super) struct Barrier {
    /// Zero while nobody waits.
    awaited: watch::Sender<u64>,
    /// Interrupts the watch, or the back-off after a failure.
    raised: Notify,
}

impl Barrier {
    /// The store has reached this revision.
    pub(super) fn reached(&self, revision: u64) {
        let is_over = |awaited: u64| (1..=revision).contains(&awaited);
        // This runs for every change, and the read lock is the cheaper one.
        if is_over(self.awaited()) {
            self.awaited.send_if_modified(|awaited| is_over(*awaited) && std::mem::take(awaited) > 0);
        }
    }

    fn awaited(&self) -> u64 {
        *self.awaited.borrow()
    }
}

/// Whether an informer may be acted on.
pub(super) struct Progress {
    synced: watch::Receiver<bool>,
    awaited: watch::Receiver<u64>,
}

impl Progress {
    pub(super) async fn wait(mut self) {
        // An informer that is gone has nothing left to wait for.
        let _ = self.synced.wait_for(|synced| *synced).await;
        let _ = self.awaited.wait_for(|awaited| *awaited == 0).await;
    }
}

impl Shared {
    /// Tells whether the first list is there, and which revision is still awaited.
    pub(super) fn progress(&self) -> Progress {
        Progress { synced: self.synced.subscribe(), awaited: self.barrier.awaited.subscribe() }
    }

    /// Drops the handlers whose term has ended, or all. Handlers hold informers, so neither would be freed otherwise.
    pub(super) fn drop_handlers(&self, all: bool) {
        self.listeners.lock().retain(|listener: &Listener| !all && listener.is_alive());
    }

    /// The informer has to reach a revision, such as that of an election, before it counts as synced.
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

    /// The server does not have the resource, so there is nothing to wait for.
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

    /// Ends a watch whenever a leader waits and only a new watch would bring a bookmark soon.
    pub(super) fn until_behind(self: &Arc<Self>, events: WatchStream) -> WatchStream {
        let informer = self.clone();
        let raised = async move {
            informer.barrier_raised().await;
            // The back-off that follows is cut short too.
            informer.barrier.raised.notify_one();
        };
        let state = (events.take_until(raised).boxed(), self.clone(), false);
        let events = futures::stream::unfold(state, |(mut events, shared, was_bookmark)| async move {
            // That bookmark came from a server which had not seen the election yet.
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
