//! The `Retry-After` delay of rejected requests, which grows while an overload lasts.

use std::time::Instant;

use crate::limits;

/// Counts rejections in windows that are as long as the current delay.
#[derive(Debug, Default)]
pub(super) struct RetryDelay {
    window_start: Option<Instant>,
    rejections: u32,
    delay_s: u32,
}

impl RetryDelay {
    /// Records a rejection and returns its delay in seconds. The delay doubles after a window with three
    /// rejections per second, and shrinks with time while there is less than one per second.
    pub(super) fn record_rejection(&mut self, now: Instant) -> u32 {
        let elapsed_s = now.duration_since(*self.window_start.get_or_insert(now)).as_secs();
        let elapsed_s = u32::try_from(elapsed_s).unwrap_or(u32::MAX);
        if elapsed_s >= self.delay_s.max(1) {
            self.delay_s = match self.rejections / elapsed_s {
                0 => self.delay_s.saturating_sub(elapsed_s),
                1 | 2 => self.delay_s,
                _ => self.delay_s * 2,
            };
            (self.window_start, self.rejections) = (Some(now), 0);
        }
        self.rejections = self.rejections.saturating_add(1);
        self.delay_s = self.delay_s.clamp(limits::RETRY_AFTER_S, limits::RETRY_AFTER_S_MAX);
        self.delay_s
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_delay_grows_during_an_overload_and_shrinks_after_it() {
        let (mut delay, start) = (RetryDelay::default(), Instant::now());
        let mut reject = |ms: u64| delay.record_rejection(start + Duration::from_millis(ms));
        let mut delays: Vec<u32> = (0..1000).map(|step| reject(step * 100)).collect();
        delays.dedup();
        assert_eq!(delays, [1, 2, 4, 8, 16, 32]);
        assert_eq!(reject(1_000_000), 1);
    }
}
