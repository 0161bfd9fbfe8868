//! Wall clock access. Other modules read the time only from here, and decision logic takes it as an argument.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, Time};

use crate::limits;

/// Returns the current time.
pub fn now() -> Timestamp {
    Timestamp::now()
}

/// Returns the current time in whole seconds, as stored in API objects.
pub fn time() -> Time {
    whole_seconds(now())
}

/// Returns the current time as a `MicroTime`, as used in Leases.
pub fn micro_time() -> MicroTime {
    MicroTime(now())
}

/// Returns the time from `now` until the wall clock next shows a multiple of `period`. Periodic writes that wait
/// for it share a commit across machines.
///
/// The result is between an eighth of `period` and `period`, so a wrong clock causes neither a late write nor
/// a busy loop.
#[doc(hidden)]
pub fn until_tick(now: Timestamp, period: Duration) -> Duration {
    let passed_ns = now.as_duration().unsigned_abs().as_nanos().checked_rem(period.as_nanos()).unwrap_or(0);
    let left = period.saturating_sub(Duration::from_nanos(u64::try_from(passed_ns).unwrap_or(0)));
    if left < period / 8 { period / 2 } else { left }
}

/// A simultaneous reading of the wall clock and the monotonic clock.
#[derive(Clone, Copy, Debug)]
pub struct Reading {
    wall: Timestamp,
    /// Uses `std::time::Instant`, because tests pause and advance tokio's clock.
    monotonic: std::time::Instant,
}

impl Reading {
    /// Reads both clocks.
    pub fn now() -> Self {
        Self { wall: now(), monotonic: std::time::Instant::now() }
    }

    /// Takes a new reading, and returns whether the wall clock has jumped since the previous one.
    pub fn detect_step(&mut self) -> bool {
        let earlier = std::mem::replace(self, Self::now());
        self.was_set_since(&earlier)
    }

    /// Whether the wall clock was set, or the machine was suspended, since the earlier reading.
    fn was_set_since(&self, earlier: &Self) -> bool {
        let wall = self.wall.duration_since(earlier.wall).as_secs_f64();
        let monotonic = self.monotonic.duration_since(earlier.monotonic).as_secs_f64();
        (wall - monotonic).abs() > limits::CLOCK_STEP_MIN.as_secs_f64()
    }
}

/// Truncates a timestamp to whole seconds, the precision that the API stores.
pub fn whole_seconds(at: Timestamp) -> Time {
    Time(Timestamp::from_second(at.as_second()).expect("a timestamp without its fraction is in range"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tick_is_never_late_or_immediate() {
        for (now_ms, expected_ms) in [(10_000, 2000), (10_060, 1940), (11_700, 300), (11_999, 1000)] {
            let left = until_tick(Timestamp::from_millisecond(now_ms).unwrap(), Duration::from_secs(2));
            assert_eq!(left.as_millis(), expected_ms);
        }
    }

    #[test]
    fn a_clock_step_is_detected() {
        let earlier = Reading::now();
        for (wall_s, was_set) in [(5, false), (6, false), (3605, true), (-3595, true)] {
            let later = Reading {
                wall: earlier.wall + jiff::SignedDuration::from_secs(wall_s),
                monotonic: earlier.monotonic + Duration::from_secs(5),
            };
            assert_eq!(later.was_set_since(&earlier), was_set, "{wall_s}");
        }
    }
}
