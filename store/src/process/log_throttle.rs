//! Rate limiting for repeated log messages.

use std::time::Instant;

use parking_lot::Mutex;

use crate::limits::REPORT_INTERVAL;

/// Allows one log message per [`REPORT_INTERVAL`] and counts the suppressed messages.
#[derive(Debug, Default)]
pub struct LogThrottle {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    last: Option<Instant>,
    left_out: u64,
}

impl LogThrottle {
    /// Creates a throttle that allows the next message.
    pub const fn new() -> Self {
        Self { state: Mutex::new(State { last: None, left_out: 0 }) }
    }

    /// Returns `None` if this message should be suppressed, or else the number suppressed since the last one
    /// logged.
    pub fn pass(&self) -> Option<u64> {
        self.pass_at(Instant::now())
    }

    fn pass_at(&self, now: Instant) -> Option<u64> {
        let mut state = self.state.lock();
        if state.last.is_some_and(|last| now.saturating_duration_since(last) < REPORT_INTERVAL) {
            state.left_out += 1;
            return None;
        }
        state.last = Some(now);
        Some(std::mem::take(&mut state.left_out))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_message_is_logged_per_interval() {
        let (throttle, begin) = (LogThrottle::default(), Instant::now());
        assert_eq!(throttle.pass_at(begin), Some(0));
        assert_eq!(throttle.pass_at(begin), None);
        assert_eq!(throttle.pass_at(begin + REPORT_INTERVAL / 2), None);
        assert_eq!(throttle.pass_at(begin + REPORT_INTERVAL), Some(2));
    }
}
