//! Finds the servers whose clock disagrees with a majority, from the times that they write to their Leases.
//! Performs no I/O.
//!
//! Such a server rejects valid tokens and certificates as expired or not yet valid.

use std::{collections::BTreeMap, time::Duration};

use jiff::Timestamp;
use tokio::time::Instant;

/// The largest difference between clocks that agree. Tokens are validated with the same leeway.
const SKEW_MAX: Duration = Duration::from_secs(60);
/// How long a reading is used, and the longest gap between observations that can date a renewal.
const READING_AGE_MAX: Duration = Duration::from_secs(10);
const _: () = assert!(2 * READING_AGE_MAX.as_secs() < SKEW_MAX.as_secs(), "an old reading is not skew");

/// The latest readings of the servers' clocks.
#[derive(Default)]
pub(crate) struct Clocks {
    /// Each server's renewal time, and when it was seen to change.
    readings: BTreeMap<String, (Timestamp, Option<Instant>)>,
    observed: Option<Instant>,
}

/// The servers on either side of a disagreement. Both lists are empty if no majority agrees.
#[derive(Debug, Default)]
pub(crate) struct Verdict {
    pub(crate) right: Vec<String>,
    pub(crate) wrong: Vec<String>,
}

impl Clocks {
    /// Records each server's current renewal time, and compares those that were written recently.
    pub(crate) fn observe(
        &mut self,
        renewals: impl Iterator<Item = (String, Timestamp)>,
        now: Instant,
    ) -> Verdict {
        let is_recent = |at: Option<Instant>| at.is_some_and(|at| now - at <= READING_AGE_MAX);
        let mut before = std::mem::take(&mut self.readings);
        if !is_recent(self.observed.replace(now)) {
            before.clear();
        }
        for (name, time) in renewals {
            let changed =
                before.get(&name).and_then(|(last, at)| if *last == time { *at } else { Some(now) });
            self.readings.insert(name, (time, changed));
        }
        let recent = self.readings.iter().filter(|(_, (_, changed))| is_recent(*changed));
        let mut verdict = Verdict::default();
        for (name, (time, _)) in recent.clone() {
            let agreeing = recent
                .clone()
                .filter(|(_, (other, _))| time.duration_since(*other).unsigned_abs() <= SKEW_MAX);
            let is_right = agreeing.count() > self.readings.len() / 2;
            if is_right { &mut verdict.right } else { &mut verdict.wrong }.push(name.clone());
        }
        if verdict.right.is_empty() { Verdict::default() } else { verdict }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_is_wrong_if_a_majority_recently_agreed_on_another_time() {
        // Each round has the seconds since the start, and the renewal times of the servers a, b and c.
        type Round = (u64, &'static [i64]);
        let cases: [(&[Round], &str, &str); 8] = [
            (&[(0, &[0, 0, 0]), (2, &[2, 2, 7200])], "c", "ahead"),
            (&[(0, &[0, 0, 0]), (2, &[-7200, 2, 1])], "a", "behind"),
            (&[(0, &[0, 0, 0]), (2, &[2, 2, 50])], "", "within the leeway"),
            (&[(0, &[0, 0, 0]), (2, &[2, 900, 7200])], "", "all disagree"),
            (&[(0, &[0, 0]), (2, &[2, 7200])], "", "two servers"),
            (&[(0, &[0, 0, 7200]), (2, &[0, 0, 7202])], "", "the others have not started yet"),
            (&[(0, &[0, 0, 0]), (300, &[1, 1, 300])], "", "the others last renewed before an outage"),
            (&[(0, &[0, 0, 0]), (2, &[2, 2, 7200]), (4, &[4, 4, 4])], "", "corrected"),
        ];
        for (rounds, expected, why) in cases {
            let (mut clocks, start, mut verdict) = (Clocks::default(), Instant::now(), Verdict::default());
            for (seconds, times) in rounds {
                let times = times.iter().map(|time| Timestamp::from_second(*time).unwrap());
                let renewals = ["a", "b", "c"].map(str::to_owned).into_iter().zip(times);
                verdict = clocks.observe(renewals, start + Duration::from_secs(*seconds));
            }
            assert_eq!(verdict.wrong.concat(), expected, "{why}");
        }
    }
}
