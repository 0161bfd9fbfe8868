//! Stale cache detection (invariant C7: a server that cannot stay current closes its watches and is not
//! ready).
//!
//! A silent store watch can mean either no changes or a network partition. The server therefore reads the
//! latest revision linearizably twice a second and compares it with the cache revision. The cost is
//! independent of the number of watches. Time is counted in timer ticks, and a process pause of any length
//! counts as one tick, so a pause alone does not make the server stale.

use std::sync::Arc;

use futures::{StreamExt as _, stream::FuturesUnordered};
use parking_lot::Mutex;
use store_client::Kv;
use tokio::{
    sync::{Notify, watch},
    time::MissedTickBehavior,
};
use tokio_util::sync::CancellationToken;

use crate::limits;

/// The readiness of a registry. It may serve clients only if it is fully loaded and not stale.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Readiness {
    /// Whether CRDs and the resources needed for admission and authorization have been loaded.
    pub is_complete: bool,
    /// Whether the server has been unable to confirm for several seconds that its caches are up to date.
    pub is_stale: bool,
}

/// The shared readiness state.
#[derive(Default)]
pub(crate) struct Freshness {
    pub(crate) readiness: watch::Sender<Readiness>,
    /// The parent cancellation token of all client watches. It stays canceled while the server is stale.
    watches: Mutex<CancellationToken>,
    /// Notified when reads succeed but the store watch makes no progress. The watch should restart, possibly
    /// on another member.
    pub(super) feed_stalled: Notify,
}

impl Freshness {
    /// Returns a token for a new watch, which is canceled when the server becomes stale.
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
        // Update readiness first, so that a client whose watch is closed is rejected when it reconnects.
        self.readiness.send_modify(|readiness| readiness.is_stale = is_stale);
        if is_stale {
            tracing::warn!(
                "this server cannot keep up with the store; closing watches and rejecting requests"
            );
            watches.cancel();
        } else {
            tracing::info!("this server has caught up with the store");
            *watches = CancellationToken::new();
        }
    }

    /// Monitors freshness forever. `reached` is the revision of the caches.
    pub(super) async fn monitor(self: Arc<Self>, kv: Arc<dyn Kv>, reached: watch::Receiver<i64>) {
        let mut ticks = tokio::time::interval(limits::FRESHNESS_TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // Reads run concurrently, so that one stuck on an unreachable member of a remote store does not delay
        // the next.
        let (mut reads, mut detector) = (FuturesUnordered::new(), Detector::default());
        loop {
            tokio::select! {
                biased;
                Some((sent_tick, response)) = reads.next() => {
                    if let Ok(Ok(store_client::Revision(revision))) = response {
                        detector.record_response(sent_tick, revision);
                    }
                }
                _ = ticks.tick() => {
                    detector.tick(*reached.borrow());
                    self.set_stale(detector.is_stale);
                    if detector.should_restart_feed() {
                        self.feed_stalled.notify_waiters();
                    }
                    let (sent_tick, read) = (detector.now, tokio::time::timeout(limits::STORE_REQUEST_MAX, kv.read_revision()));
                    reads.push(async move { (sent_tick, read.await) });
                }
            }
        }
    }
}

/// The state machine that decides whether this server's caches are stale. Times are counted in
/// `FRESHNESS_TICK` intervals.
#[derive(Debug, Default)]
struct Detector {
    now: u64,
    /// The tick at which the latest successful read of the store's revision was sent. `newest` is the
    /// revision that it returned.
    confirmed_at: u64,
    newest: i64,
    /// The revision that the caches have reached. `moved_at` is the last tick at which they advanced or were
    /// up to date.
    reached: i64,
    moved_at: u64,
    /// A revision that the caches must reach. `target_at` is when it was set.
    target: i64,
    target_at: u64,
    is_stale: bool,
}

impl Detector {
    fn record_response(&mut self, sent_at: u64, revision: i64) {
        if sent_at >= self.confirmed_at {
            (self.confirmed_at, self.newest) = (sent_at, revision);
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

    /// Whether to restart the stalled store watch. Backs off exponentially, so that a slow watch has time to
    /// deliver its first message.
    fn should_restart_feed(&self) -> bool {
        let stalled = self.now - self.moved_at;
        stalled >= limits::FEED_STALL_TICKS && stalled.is_power_of_two()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first tick at which `is_stale` changes. `world` gives the store's response and the cache
    /// revision at each tick.
    fn turns(detector: &mut Detector, world: impl Fn(i64) -> (Option<i64>, i64)) -> Option<i64> {
        let before = detector.is_stale;
        (1..1_000).find(|tick| {
            let (response, reached) = world(*tick);
            if let Some(revision) = response {
                detector.record_response(detector.now, revision);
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
