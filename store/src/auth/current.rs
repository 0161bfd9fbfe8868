//! Publishes this member's current auth state to readers.
//!
//! A batch of commands may change users and keys atomically, but a reader accesses them in two steps. A
//! sequence lock keeps the two consistent: the reader takes a ticket with the auth state, reads the keys, and
//! then validates the ticket. If a batch that changes users was being applied in between, the ticket is
//! invalid, and the reader discards its result and retries.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::ArcSwap;
use tokio::sync::watch;

use super::State;

/// The auth state (users, roles and tokens) currently applied on this member.
#[derive(Debug)]
pub struct Current {
    /// A copy of `State::enabled`, for the fast path when auth is disabled.
    enabled: AtomicBool,
    /// A sequence counter that is odd while a batch with auth changes is being written.
    sequence: AtomicU64,
    state: ArcSwap<State>,
    changed: watch::Sender<u64>,
}

/// A snapshot of the auth state, valid until the next change starts.
#[derive(Clone, Debug)]
pub struct Ticket {
    /// The auth state when the ticket was taken.
    pub state: Arc<State>,
    sequence: u64,
}

impl Current {
    /// Publishes the initial state.
    pub fn new(state: State) -> Self {
        Self {
            enabled: AtomicBool::new(state.enabled),
            sequence: AtomicU64::new(0),
            state: ArcSwap::from_pointee(state),
            changed: watch::Sender::new(0),
        }
    }

    /// Whether auth is enabled on this member. Costs one atomic load.
    pub fn enabled(&self) -> bool {
        self.enabled.load(Ordering::Relaxed)
    }

    /// Returns the most recently published state.
    pub fn state(&self) -> Arc<State> {
        self.state.load_full()
    }

    /// Returns a snapshot of the auth state, or `None` while that state is being changed.
    pub fn ticket(&self) -> Option<Ticket> {
        let sequence = self.sequence.load(Ordering::SeqCst);
        let ticket = Ticket { state: self.state.load_full(), sequence };
        (sequence.is_multiple_of(2) && self.is_current(&ticket)).then_some(ticket)
    }

    /// Whether the auth state has not started to change since the ticket was taken.
    pub fn is_current(&self, ticket: &Ticket) -> bool {
        self.sequence.load(Ordering::SeqCst) == ticket.sequence
    }

    /// Marks the start of an auth state change. Must be followed by [`Current::put`], unless the member
    /// stops.
    pub fn begin(&self) {
        self.sequence.fetch_add(1, Ordering::SeqCst);
    }

    /// Requires authentication immediately, before the state that enables auth is published.
    pub fn close(&self) {
        self.enabled.store(true, Ordering::Relaxed);
    }

    /// Publishes the new auth state after it has been written to the database.
    pub fn put(&self, state: Arc<State>) {
        self.enabled.store(state.enabled, Ordering::Relaxed);
        self.state.store(state);
        let sequence = self.sequence.fetch_add(1, Ordering::SeqCst) + 1;
        debug_assert!(sequence.is_multiple_of(2), "begin() precedes put()");
        self.changed.send_replace(sequence);
    }

    /// Returns the sequence number, which increases with each change.
    pub fn sequence(&self) -> u64 {
        self.sequence.load(Ordering::SeqCst)
    }

    /// Subscribes to state changes.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ticket_is_valid_until_a_change_starts() {
        let published = Current::new(State::default());
        let ticket = published.ticket().unwrap();
        assert!(published.is_current(&ticket));
        published.begin();
        assert!(!published.is_current(&ticket));
        assert!(published.ticket().is_none(), "keys may be newer than users now");
        let changed = published.changes();
        published.put(Arc::new(State { enabled: true, revision: 2, ..State::default() }));
        assert!(changed.has_changed().unwrap());
        assert!(published.enabled() && !published.is_current(&ticket));
        assert_eq!(published.ticket().unwrap().state.revision, 2);
    }
}
