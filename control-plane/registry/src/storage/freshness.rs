//! Whether the caches can be believed (invariant C7: a server that cannot be current ends its watches and is not ready).
//!
//! The store's watch is as silent when nothing changes as when this server is cut off. So the server asks for the newest revision
//! twice a second, by a linearizable read, and compares it with what the caches have reached. The cost does not depend on the
//! number of watches. Time is counted in ticks, and a process that was paused has missed only one: slow is not dead.

use std::sync::Arc;

use api::known_bugs::{self, Bug};
use futures::{StreamExt as _, stream::FuturesUnordered};
use parking_lot::Mutex;
use store_client::Kv;
use tokio::{
    sync::{Notify, watch},
    time::MissedTickBehavior,
};
use tokio_util::sync::CancellationToken;

use crate::limits;

/// Whether a registry may serve clients: only if it is complete and not stale.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Readiness {
    /// The definitions of custom resources, and what admission and authorization look at, have been read from the store.
    pub is_complete: bool,
    /// For several seconds the caches could not be confirmed to be current.
    pub is_stale: bool,
}

/// The verdict, shared by all who depend on it.
#[derive(Default)]
pub(crate) struct Freshness {
    pub(crate) readiness: watch::Sender<Readiness>,
    /// Cancelled while the server is stale.
    watches: Mutex<CancellationToken>,
    /// The store answers and its watch does not: that watch should begin again, perhaps at another member.
    pub(super) feed_stalled: Notify,
}

impl Freshness {
    /// A token that is cancelled when a watch that begins now has to end.
    pub(crate) fn end_of_watch(&self) -> CancellationToken {
        self.watches.lock().child_token()
    }

    pub(super) fn set_incomplete(&self) {
        self.readiness.send_modify(|readiness| readiness.is_complete = false);
    }

    fn set_stale(&self, is_stale: bool) {
        let mut watches = self.watches.lock();
        assert_eq!(
            watches.is_cancelled(),
            self.readiness.borrow().is_stale,
            "C7: no watch stays open at a stale server"
        );
        if is_stale == watches.is_cancelled() {
            return;
        }
        // First this, so that a client whose watch ends is refused when it comes back.
        self.readiness.send_modify(|readiness| readiness.is_stale = is_stale);
        if is_stale {
            tracing::warn!(
                "this server cannot keep up with the store; it ends its watches and refuses requests"
            );
            watches.cancel();
        } else {
            tracing::info!("this server is current again");
            *watches = CancellationToken::new();
        }
    }

    /// Checks for ever. `reached` is the revision of the caches.
    pub(super) async fn monitor(self: Arc<Self>, kv: Arc<dyn Kv>, reached: watch::Receiver<i64>) {
        let mut ticks = tokio::time::interval(limits::FRESHNESS_TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // Reads overlap, so that one which hangs at a lost member of a remote store does not hold up the next.
        let (mut reads, mut detector) = (FuturesUnordered::new(), Detector::default());
        loop {
            tokio::select! {
                biased;
                Some((asked, answer)) = reads.next() => {
                    if let Ok(Ok(store_client::Revision(revision))) = answer {
                        detector.answered(asked, revision);
                    }
                }
                _ = ticks.tick() => {
                    detector.tick(*reached.borrow());
                    self.set_stale(detector.is_stale && !known_bugs::is_on(Bug::K3));
                    if detector.should_restart_feed() {
                        self.feed_stalled.notify_waiters();
                    }
                    let (asked, read) = (detector.now, tokio::time::timeout(limits::STORE_REQUEST_MAX, kv.read_revision()));
                    reads.push(async move { (asked, read.await) });
                }
            }
        }
    }
}

/// The decision. Times are in ticks.
#[derive(Debug, Default)]
struct Detector {
    now: u64,
    /// When the latest read that was answered had been sent, and its answer.
    confirmed_at: u64,
    newest: i64,
    /// The revision of the caches, and when they last moved or had nothing to do.
    reached: i64,
    moved_at: u64,
    /// A revision that the caches have to reach, and since when it is known.
    target: i64,
    target_at: u64,
    is_stale: bool,
}

impl Detector {
    fn answered(&mut self, asked_at: u64, revision: i64) {
        if asked_at >= self.confirmed_at {
            (self.confirmed_at, self.newest) = (asked_at, revision);
        }
    }

    fn tick(&mut self, reached: i64) {
        self.now += 1;
        let has_caught_up = reached >= self.newest;
        if has_caught_up || reached != self.reached {
            (self.reached, self.moved_at) = (reached, self.now);
        }
        if has_caught_up || reached >= self.target {
            (self.target, self.target_at) = (self.newest, self.now);
        }
        let unconfirmed = self.now - self.confirmed_at;
        self.is_stale = if self.is_stale {
            !has_caught_up || unconfirmed > limits::CURRENT_AGAIN_TICKS
        } else {
            unconfirmed.max(self.now - self.moved_at) > limits::STALE_TICKS
                || self.now - self.target_at > limits::LAG_TICKS_MAX
        };
    }

    /// Ever more rarely, so that a watch which needs long for its first message gets the time.
    fn should_restart_feed(&self) -> bool {
        let stalled = self.now - self.moved_at;
        stalled >= limits::FEED_STALL_TICKS && stalled.is_power_of_two()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first tick after which the verdict is another. `world` gives the store's answer and the caches' revision at each tick.
    fn turns(detector: &mut Detector, world: impl Fn(i64) -> (Option<i64>, i64)) -> Option<i64> {
        let before = detector.is_stale;
        (1..1_000).find(|tick| {
            let (answer, reached) = world(*tick);
            if let Some(revision) = answer {
                detector.answered(detector.now, revision);
            }
            detector.tick(reached);
            detector.is_stale != before
        })
    }

    #[test]
    fn c7_a_server_is_stale_without_a_quorum_with_a_stalled_feed_or_far_behind() {
        let stale_at = |world: fn(i64) -> (Option<i64>, i64)| turns(&mut Detector::default(), world);
        assert_eq!(stale_at(|_| (None, 7)), Some(11));
        assert_eq!(stale_at(|tick| (Some(7 + tick), 7)), Some(12));
        assert!(stale_at(|tick| (Some(100 * tick), tick)).is_some_and(|tick| tick > 60));
    }

    #[test]
    fn elections_and_a_steady_lag_are_not_staleness() {
        let stale_at = |world: fn(i64) -> (Option<i64>, i64)| turns(&mut Detector::default(), world);
        assert_eq!(stale_at(|tick| ((tick % 8 == 0).then_some(7), 7)), None);
        assert_eq!(stale_at(|tick| (Some(tick + 20), tick)), None);
    }

    #[test]
    fn a_stale_server_returns_only_when_it_has_caught_up() {
        let mut detector = Detector::default();
        turns(&mut detector, |_| (None, 7));
        assert_eq!(turns(&mut detector, |tick| (Some(50), tick)), Some(50));
    }
}
