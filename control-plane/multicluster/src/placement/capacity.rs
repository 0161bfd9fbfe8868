//! Tracks the clusters that cannot run their share of a Deployment. Performs no I/O.
//!
//! Such a cluster keeps only the replicas that fit. Only an attempt shows whether it has room again, so it
//! regularly gets its full share on trial, while the other clusters keep covering for it. If it reports no
//! shortage during the trial, its limit ends.

use client::clock::whole_seconds;
use jiff::Timestamp;

use super::{
    health::Health,
    kinds::Capacity,
    limits::{CAPACITY_HOLD_SECONDS, CAPACITY_TRIAL_SECONDS},
    report,
};

/// Returns a cluster's next limit. `health` is its report about its current `share`, if it has sent one.
pub(super) fn step(
    known: Option<&Capacity>,
    cluster: &str,
    share: i32,
    health: Option<Health>,
    now: Timestamp,
) -> Option<Capacity> {
    let known =
        known.filter(|one| (0..CAPACITY_HOLD_SECONDS + CAPACITY_TRIAL_SECONDS).contains(&age(one, now)));
    let shortage =
        health.and_then(|one| Some((one.capacity.filter(|fit| (0..share).contains(fit))?, one.message)));
    match shortage {
        Some((replicas, message))
            if known.is_none_or(|one| one.replicas != replicas || is_on_trial(one, now)) =>
        {
            let message = report::printable(&message);
            Some(Capacity { cluster: cluster.to_owned(), replicas, message, since: whole_seconds(now) })
        }
        Some(_) | None => known.cloned(),
    }
}

pub(super) fn is_on_trial(limit: &Capacity, now: Timestamp) -> bool {
    age(limit, now) >= CAPACITY_HOLD_SECONDS
}

fn age(limit: &Capacity, now: Timestamp) -> i64 {
    now.duration_since(limit.since.0).as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_ends_only_after_a_trial_without_a_shortage() {
        let (hold, trial) = (CAPACITY_HOLD_SECONDS, CAPACITY_TRIAL_SECONDS);
        // Each step is (time in seconds, reported capacity for a share of two, expected limit and trial).
        let script = [
            (0, Some(2), None),
            (0, Some(-1), None),
            (0, Some(1), Some((1, false))),
            (9, Some(1), Some((1, false))),
            (hold, None, Some((1, true))),
            (hold + 9, Some(1), Some((1, false))),
            (hold + 10, Some(0), Some((0, false))),
            (2 * hold + 10, None, Some((0, true))),
            (2 * hold + 10 + trial, None, None),
        ];
        let mut limit: Option<Capacity> = None;
        for (second, capacity, expected) in script {
            let now = Timestamp::from_second(second).unwrap();
            limit = step(limit.as_ref(), "b", 2, Some(Health { capacity, ..Health::default() }), now);
            assert_eq!(limit.as_ref().map(|one| (one.replicas, is_on_trial(one, now))), expected, "{second}");
        }
    }
}
