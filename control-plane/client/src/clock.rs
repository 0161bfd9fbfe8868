//! The only place that reads the wall clock. Decisions take the time as an argument.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, Time};

use crate::limits;

/// The wall clock.
pub fn now() -> Timestamp {
    Timestamp::now()
}

/// The wall clock as objects write it, whole seconds.
pub fn time() -> Time {
    whole_seconds(now())
}

/// The wall clock as leases write it, microseconds.
pub fn micro_time() -> MicroTime {
    MicroTime(now())
}

/// The wall clock and the monotonic clock at one moment.
#[derive(Clone, Copy, Debug)]
pub struct Reading {
    wall: Timestamp,
    /// Not tokio's, which tests pause and advance.
    monotonic: std::time::Instant,
}

impl Reading {
    /// Reads both clocks.
    pub fn now() -> Self {
        Self { wall: now(), monotonic: std::time::Instant::now() }
    }

    /// Reads the clocks again, and returns whether the wall clock was set in between.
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

/// What the API stores of a timestamp.
pub fn whole_seconds(at: Timestamp) -> Time {
    Time(Timestamp::from_second(at.as_second()).expect("a timestamp without its fraction is in range"))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_clock_that_was_set_is_told_from_one_that_ran() {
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
