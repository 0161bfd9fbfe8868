//! Tracks whether this member is in contact with a quorum: through its followers if it is the leader, or else
//! through the leader.
//!
//! openraft reports the last known leader until a new one is elected, even if that leader is unreachable.
//! Clients need to know that there is no leader so that they can move their watches to another member.
//!
//! An openraft leader also keeps sending heartbeats after it has lost its quorum. It marks them, and its
//! followers do not count them as contact.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::limits::STABLE_CONTACT_MIN;

pub(in crate::adapter) struct QuorumContact {
    start: Instant,
    /// Milliseconds from `start` to the last message from a leader.
    last_contact_ms: AtomicU64,
    /// When the last marked heartbeat arrived.
    last_without_quorum: Mutex<Option<Instant>>,
    /// The last term in which this member was the leader.
    led_term: AtomicU64,
    in_contact: watch::Sender<bool>,
    /// When this member, as the leader, last found each voter unresponsive.
    silent_at: Mutex<BTreeMap<u64, Instant>>,
}

impl QuorumContact {
    pub(in crate::adapter) fn new() -> Self {
        Self {
            start: Instant::now(),
            last_contact_ms: AtomicU64::new(0),
            last_without_quorum: Mutex::default(),
            led_term: AtomicU64::new(0),
            in_contact: watch::Sender::new(true),
            silent_at: Mutex::default(),
        }
    }

    /// Records a message from a leader.
    pub(in crate::adapter) fn record_leader_contact(&self) {
        self.last_contact_ms.store(self.now_ms(), Ordering::Relaxed);
    }

    /// Records a heartbeat from a leader that has lost its quorum.
    pub(in crate::adapter) fn record_leader_without_quorum(&self) {
        *self.last_without_quorum.lock() = Some(Instant::now());
    }

    /// Whether this member heard from a leader within `time`, but only from one that has lost its quorum.
    pub(in crate::adapter) fn heard_only_without_quorum(&self, time: Duration) -> bool {
        !self.had_contact_within(time)
            && self.last_without_quorum.lock().is_some_and(|at| at.elapsed() < time)
    }

    /// Records that this member is the leader in `term`. Winning the election counts as contact until
    /// followers respond.
    pub(in crate::adapter) fn elected(&self, term: u64) {
        if self.led_term.swap(term, Ordering::Relaxed) != term {
            self.record_leader_contact();
        }
    }

    /// Whether this member heard from a leader, or was elected, within `time`.
    pub(in crate::adapter) fn had_contact_within(&self, time: Duration) -> bool {
        let silence_ms = self.now_ms().saturating_sub(self.last_contact_ms.load(Ordering::Relaxed));
        u128::from(silence_ms) < time.as_millis()
    }

    /// Records the voters that are unresponsive now.
    pub(super) fn record_silent(&self, voters: impl Iterator<Item = u64>) {
        let mut silent_at = self.silent_at.lock();
        silent_at.retain(|_, at| at.elapsed() < STABLE_CONTACT_MIN);
        silent_at.extend(voters.map(|id| (id, Instant::now())));
    }

    /// Whether a voter was unresponsive within [`STABLE_CONTACT_MIN`].
    pub(super) fn was_silent(&self, id: u64) -> bool {
        self.silent_at.lock().get(&id).is_some_and(|at| at.elapsed() < STABLE_CONTACT_MIN)
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    pub(in crate::adapter) fn set_in_contact(&self, now: bool) {
        self.in_contact.send_if_modified(|known| std::mem::replace(known, now) != now);
    }

    pub(in crate::adapter) fn is_in_contact(&self) -> bool {
        *self.in_contact.borrow()
    }

    pub(in crate::adapter) fn subscribe(&self) -> watch::Receiver<bool> {
        self.in_contact.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_leader_without_a_quorum_is_reported_while_it_is_the_only_one_heard() {
        let (contact, limit) = (QuorumContact::new(), Duration::from_secs(1));
        contact.record_leader_contact();
        contact.record_leader_without_quorum();
        assert!(!contact.heard_only_without_quorum(limit));
        tokio::time::advance(limit).await;
        assert!(!contact.heard_only_without_quorum(limit));
        contact.record_leader_without_quorum();
        assert!(contact.heard_only_without_quorum(limit));
    }

    #[tokio::test(start_paused = true)]
    async fn contact_expires_unless_a_leader_or_a_new_term_renews_it() {
        let (contact, limit) = (QuorumContact::new(), Duration::from_secs(1));
        tokio::time::advance(limit).await;
        assert!(!contact.had_contact_within(limit));
        contact.record_leader_contact();
        assert!(contact.had_contact_within(limit));
        for (term, renewed) in [(1, true), (1, false), (2, true)] {
            tokio::time::advance(limit).await;
            contact.elected(term);
            assert_eq!(contact.had_contact_within(limit), renewed, "term {term}");
        }
    }
}
