//! Detects repeated crashes of a new binary after it has passed its initial health checks.

use std::time::Duration;

use tokio::time::Instant;

/// After this many crashes within [`WINDOW`], the new binary is considered failed, even if it was healthy
/// between them.
const CRASHES_MAX: usize = 3;
const WINDOW: Duration = Duration::from_secs(3600);

/// The recent crashes of one binary.
#[derive(Default)]
pub(super) struct Crashes {
    /// The number of unexpected process exits that the supervisor had counted at the last check.
    exits: u32,
    times: Vec<Instant>,
}

impl Crashes {
    /// Records how many unexpected process exits the supervisor has counted, and returns whether the crash
    /// limit has been reached.
    pub(super) fn observe(&mut self, exits: u32, now: Instant) -> bool {
        let new = exits.saturating_sub(self.exits) as usize;
        self.exits = exits;
        self.times.retain(|time| now.duration_since(*time) < WINDOW);
        self.times.extend(std::iter::repeat_n(now, new.min(CRASHES_MAX)));
        self.times.len() >= CRASHES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_binary_is_abandoned_for_crashing_every_minute_but_not_daily() {
        let check = |samples: [(u32, u64); 4]| {
            let (start, mut crashes) = (Instant::now(), Crashes::default());
            samples.map(|(exits, at_s)| crashes.observe(exits, start + Duration::from_secs(at_s)))
        };
        assert_eq!(check([(1, 60), (2, 120), (2, 150), (3, 180)]), [false, false, false, true]);
        assert_eq!(check([(1, 0), (2, 86_400), (3, 172_800), (4, 259_200)]), [false; 4]);
        assert_eq!(check([(0, 0), (0, 3), (0, 6), (9, 9)]), [false, false, false, true]);
    }
}
