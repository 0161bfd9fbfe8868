//! The agent's source of wall-clock time.

use jiff::Timestamp;
use tokio::time::Instant;

/// A source of wall-clock time.
#[derive(Clone, Debug)]
pub enum Clock {
    /// The system clock.
    System,
    /// Advances with tokio's clock, so it works with paused time.
    Tokio {
        /// The wall-clock time at `start`.
        base: Timestamp,
        /// The instant that corresponds to `base`.
        start: Instant,
    },
    /// Another clock minus an offset that a test controls.
    #[cfg(test)]
    SetBack(Box<Clock>, std::sync::Arc<parking_lot::Mutex<std::time::Duration>>),
}

impl Clock {
    /// A clock that follows tokio's, for tests with paused time.
    pub fn tokio() -> Self {
        Self::Tokio { base: Timestamp::now(), start: Instant::now() }
    }

    /// Returns a monotonic clock for measuring durations. Do not display its timestamps.
    pub fn monotonic(&self) -> Self {
        Self::Tokio { base: self.now(), start: Instant::now() }
    }

    /// Returns the current time.
    pub fn now(&self) -> Timestamp {
        match self {
            Self::System => Timestamp::now(),
            Self::Tokio { base, start } => base.saturating_add(start.elapsed()).unwrap_or(*base),
            #[cfg(test)]
            Self::SetBack(clock, step) => clock.now() - *step.lock(),
        }
    }

    /// Sleeps until `at`. Returns immediately if `at` is in the past.
    pub async fn sleep_until(&self, at: Timestamp) {
        tokio::time::sleep(remaining(self.now(), at)).await;
    }
}

/// Returns the duration from `now` to `at`, or zero if `at` is in the past.
pub fn remaining(now: Timestamp, at: Timestamp) -> std::time::Duration {
    std::time::Duration::try_from(at.duration_since(now)).unwrap_or_default()
}

/// `at + delay`, saturating.
pub fn after(at: Timestamp, delay: std::time::Duration) -> Timestamp {
    at.saturating_add(delay).unwrap_or(Timestamp::MAX)
}

/// Converts a CRI timestamp in nanoseconds since the epoch. Returns `None` for 0, which means unset.
pub fn from_nanos(nanos: i64) -> Option<Timestamp> {
    if nanos <= 0 { None } else { Timestamp::from_nanosecond(i128::from(nanos)).ok() }
}

/// Nanoseconds since 1970, as CRI represents time.
pub fn to_nanos(at: Timestamp) -> i64 {
    i64::try_from(at.as_nanosecond()).unwrap_or(i64::MAX)
}
