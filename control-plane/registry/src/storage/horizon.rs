//! Tracks the oldest revision from which a paginated list can continue: the one that was current a few
//! minutes ago.
//!
//! The store may retain much more history, but a client paginating for that long would unknowingly read stale
//! data. As in upstream, such a client gets an error and can continue at the current revision.

use std::collections::VecDeque;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::limits;

/// Timestamped samples of the latest revision, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Horizon(Mutex<VecDeque<(Instant, i64)>>);

impl Horizon {
    /// Records `reached` as the latest revision. Returns the oldest unexpired revision, or 0 if unknown.
    pub(crate) fn record_revision(&self, reached: i64) -> i64 {
        let (mut notes, now) = (self.0.lock(), Instant::now());
        if notes.back().is_none_or(|(at, _)| now.duration_since(*at) >= limits::HORIZON_STEP) {
            notes.push_back((now, reached));
        }
        let is_past = |note: Option<&(Instant, i64)>| {
            note.is_some_and(|(at, _)| now.duration_since(*at) > limits::PAGES_AGE_MAX)
        };
        while is_past(notes.get(1)) {
            notes.pop_front();
        }
        if is_past(notes.front()) { notes[0].1 } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn revisions_expire_after_the_pagination_window() {
        let horizon = Horizon::default();
        assert_eq!(horizon.record_revision(10), 0);
        for revision in 11..1000 {
            tokio::time::advance(limits::HORIZON_STEP).await;
            let past = horizon.record_revision(revision);
            let steps = limits::PAGES_AGE_MAX.as_secs() / limits::HORIZON_STEP.as_secs();
            let expected = (revision - 1 - i64::try_from(steps).unwrap()).max(0);
            assert_eq!(past, if expected < 10 { 0 } else { expected });
        }
        assert!(horizon.0.lock().len() < 20);
    }
}
