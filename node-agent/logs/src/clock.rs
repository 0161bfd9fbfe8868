//! The clock used for log expiry.
//!
//! A machine that boots with its clock a year ahead must not delete its logs. So this clock is saved across
//! restarts, and follows the wall clock at a bounded speed.

use std::{fs, path::PathBuf, time::Duration};

use jiff::{SignedDuration, Timestamp};
use tracing::debug;

/// Maximum speed of the log expiry clock, relative to real time, while it catches up with the wall clock, for
/// example after the machine was off.
const CATCH_UP_FACTOR: u32 = 2;
/// Interval between writes of the clock's state file.
const SAVE_INTERVAL: SignedDuration = SignedDuration::from_mins(10);

pub(crate) struct RetentionClock {
    file: PathBuf,
    time: Option<Timestamp>,
    saved: Option<Timestamp>,
}

impl RetentionClock {
    pub(crate) fn load(file: PathBuf) -> Self {
        let time = fs::read_to_string(&file).ok().and_then(|text| text.parse().ok());
        Self { file, time, saved: time }
    }

    /// Advances the clock after `elapsed` real time. The returned time is never later than `wall`.
    pub(crate) fn advance(&mut self, wall: Timestamp, elapsed: Duration) -> Timestamp {
        let before = self.time.unwrap_or(wall);
        let time = wall.clamp(before, before.checked_add(elapsed * CATCH_UP_FACTOR).unwrap_or(before));
        self.time = Some(time);
        if self.saved.is_none_or(|saved| time.duration_since(saved) >= SAVE_INTERVAL) {
            match durable_file::write(&self.file, time.to_string()) {
                Ok(()) => self.saved = Some(time),
                Err(error) => debug!(%error, "cannot save the log retention clock"),
            }
        }
        time.min(wall)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_boot_with_a_wrong_clock_does_not_age_the_logs() {
        let dir = tempfile::tempdir().unwrap();
        let hour = |hour: i64| Timestamp::from_second(hour * 3600).unwrap();
        for (wall, expected) in
            [(100, 100), (101, 101), (9000, 103), (0, 0), (104, 104), (107, 106), (108, 108)]
        {
            let mut clock = RetentionClock::load(dir.path().join("clock"));
            assert_eq!(clock.advance(hour(wall), Duration::from_secs(3600)), hour(expected), "{wall}");
        }
    }
}
