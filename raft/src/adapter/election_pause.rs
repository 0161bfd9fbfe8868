//! Slows down elections to the speed of the disk.
//!
//! An election needs three syncs in a row: the candidate's vote, a voter's vote, and the winner's result. If
//! they take longer than an election timeout, each election would be interrupted by the next one. A member
//! that has saved a vote therefore waits for as long as those syncs take before it campaigns again.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::limits;

/// A cheaply cloneable handle to the time until which this member starts no election.
#[derive(Clone, Default)]
pub(crate) struct ElectionPause {
    until: Arc<Mutex<Option<Instant>>>,
}

impl ElectionPause {
    /// Records that a vote has just been saved, which took `took`.
    pub(super) fn record_vote(&self, took: Duration) {
        let pause = (took * limits::ELECTION_SYNCS).min(limits::SLOW_ELECTION_MAX);
        *self.until.lock() = Some(Instant::now() + pause);
    }

    pub(super) fn is_active(&self) -> bool {
        self.until.lock().is_some_and(|until| Instant::now() < until)
    }
}
