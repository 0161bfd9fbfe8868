//! When a binary that has passed its trial has crashed too often.

use std::time::Duration;

use tokio::time::Instant;

/// It is given up at so many crashes within this time, however healthy it was in between.
const CRASHES_MAX: usize = 3;
const WINDOW: Duration = Duration::from_secs(3600);

/// The recent crashes of one binary.
#[derive(Default)]
pub(super) struct Crashes {
    /// The supervisor's count at the last look.
    exits: u32,
    times: Vec<Instant>,
}

impl Crashes {
    /// Takes note of the supervisor's count of exits, and says whether they are too many.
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
    fn a_binary_that_crashes_every_minute_is_given_up_and_one_that_does_so_daily_is_not() {
        let check = |looks: [(u32, u64); 4]| {
            let (start, mut crashes) = (Instant::now(), Crashes::default());
            looks.map(|(exits, at_s)| crashes.observe(exits, start + Duration::from_secs(at_s)))
        };
        assert_eq!(check([(1, 60), (2, 120), (2, 150), (3, 180)]), [false, false, false, true]);
        assert_eq!(check([(1, 0), (2, 86_400), (3, 172_800), (4, 259_200)]), [false; 4]);
        assert_eq!(check([(0, 0), (0, 3), (0, 6), (9, 9)]), [false, false, false, true]);
    }
}
