//! A member's simulated wall clock.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use tokio::time::Instant;

/// The time that an accurate clock shows whenever a member starts. Each restart resets it.
pub const START_UNIX_MS: u64 = 1_700_000_000_000;

/// A wall clock with offset and drift.
#[derive(Debug, Default)]
pub struct Clock {
    /// The offset from the accurate time. Negative if the clock is behind.
    ahead_ms: AtomicI64,
    /// The drift in milliseconds per second.
    gain_ms: i64,
}

impl Clock {
    /// Creates a clock with an initial offset and a drift per second.
    pub fn new(ahead_ms: i64, gain_ms: i64) -> Self {
        Self { ahead_ms: AtomicI64::new(ahead_ms), gain_ms }
    }

    /// Steps the clock forward or back by `by_ms`.
    pub fn set(&self, by_ms: i64) {
        self.ahead_ms.fetch_add(by_ms, Ordering::Relaxed);
    }

    /// Returns the time source for a member that starts now.
    pub fn start(self: &Arc<Self>) -> store::clock::Clock {
        let (clock, started) = (self.clone(), Instant::now());
        Arc::new(move || {
            let elapsed = i64::try_from(started.elapsed().as_millis()).unwrap_or(i64::MAX / 4000);
            let wrong = clock.ahead_ms.load(Ordering::Relaxed) + elapsed * clock.gain_ms / 1000;
            START_UNIX_MS.saturating_add_signed(elapsed + wrong)
        })
    }
}
