//! Tracks the unanswered requests of an append stream, to distinguish an unresponsive peer from an idle stream.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::limits;

/// The in-flight requests of one stream. Clones share the same state.
#[derive(Clone)]
pub(super) struct InFlight {
    state: Arc<Mutex<State>>,
    /// The timeout for each response.
    pub(super) timeout: Duration,
}

#[derive(Default)]
struct State {
    requests: usize,
    /// Whether a large request was sent since the stream was last idle.
    is_bulk: bool,
    /// When the wait for the next response started.
    since: Option<Instant>,
}

impl InFlight {
    pub(super) fn new(timeout: Duration) -> Self {
        Self { state: Arc::default(), timeout }
    }

    pub(super) fn record_size(&self, bytes: usize) {
        if bytes >= limits::BULK_APPEND_BYTES_MIN {
            self.state.lock().is_bulk = true;
        }
    }

    pub(super) fn record_request(&self) {
        let mut state = self.state.lock();
        state.requests += 1;
        state.since.get_or_insert_with(Instant::now);
    }

    pub(super) fn record_response(&self) {
        let mut state = self.state.lock();
        state.requests = state.requests.saturating_sub(1);
        state.since = (state.requests > 0).then(Instant::now);
        state.is_bulk &= state.requests > 0;
    }

    /// Whether a slow link could explain a failure of the stream at this time.
    pub(super) fn is_bulk_overdue(&self) -> bool {
        self.is_overdue(limits::KEEPALIVE_INTERVAL) && self.state.lock().is_bulk
    }

    /// Whether a response has been pending for at least `after`.
    pub(super) fn is_overdue(&self, after: Duration) -> bool {
        self.state.lock().since.is_some_and(|since| since.elapsed() >= after)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_response_has_its_own_deadline() {
        const MAX: Duration = Duration::from_secs(10);
        let in_flight = InFlight::new(MAX);
        tokio::time::advance(MAX * 2).await;
        in_flight.record_request();
        assert!(!in_flight.is_overdue(MAX), "idle time does not count");
        tokio::time::advance(MAX / 2).await;
        in_flight.record_request();
        in_flight.record_response();
        tokio::time::advance(MAX / 2).await;
        assert!(!in_flight.is_overdue(MAX), "the first was answered meanwhile");
        tokio::time::advance(MAX / 2).await;
        assert!(in_flight.is_overdue(MAX));
        in_flight.record_response();
        assert!(!in_flight.is_overdue(Duration::ZERO));
    }
}
