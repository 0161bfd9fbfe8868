//! Detects a stalled log disk. A leader with a stalled disk would keep sending heartbeats without committing
//! anything, so it gives up leadership and does not campaign until the disk recovers.
//!
//! A slow disk is not considered stalled as long as it completes a write within each election timeout. The
//! leader tolerates longer stalls while the other disks are no faster, as on shared storage: a successor
//! would do no better, and an election on such disks is slow.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior};

use crate::adapter::group::Group;
use crate::limits;
use crate::log::{Backlog, Log};

/// Detects a disk stall from the log writer's progress.
struct Watchdog {
    /// How long the disk may make no progress before it is considered stalled.
    stall_max: Duration,
    finished: u64,
    /// The start of the current period with pending jobs but no progress.
    stalled_since: Option<Instant>,
    /// When this member was last seen without a better leader to replace it.
    needed_at: Option<Instant>,
}

impl Watchdog {
    fn new(stall_max: Duration) -> Self {
        Self { stall_max, finished: 0, stalled_since: None, needed_at: None }
    }

    /// Returns whether the disk is stalled. Longer stalls are tolerated while this member `is_needed`, because
    /// no other would be a better leader.
    fn observe(&mut self, now: Instant, backlog: Backlog, is_needed: bool) -> bool {
        if backlog.queued == backlog.finished {
            self.stalled_since = None;
        } else if self.stalled_since.is_none() || backlog.finished != self.finished {
            self.stalled_since = Some(now);
        }
        self.finished = backlog.finished;
        if is_needed {
            self.needed_at = Some(now);
        }
        let was_needed = self.needed_at.is_some_and(|at| now.duration_since(at) < self.stall_max);
        let stall_max =
            if was_needed { self.stall_max.max(limits::LONE_DISK_STALL_MAX) } else { self.stall_max };
        self.stalled_since.is_some_and(|since| now.duration_since(since) >= stall_max)
    }
}

/// Runs the watchdog until aborted. `stall_max` is an election timeout, and `interval` is a fraction of it.
pub(super) async fn watch(group: Arc<Group>, log: Log, stall_max: Duration, interval: Duration) {
    let mut watchdog = Watchdog::new(stall_max);
    let mut ticks = tokio::time::interval(interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut hanging = false;
    loop {
        let now = ticks.tick().await;
        // Do not treat a full disk as a stall on a sole voter. No other member can take over, and it can
        // still serve reads while it waits for disk space.
        let is_alone = group.reads.index_as_only_voter().is_some();
        let is_full = *log.full().borrow();
        let waits_alone = is_full && is_alone;
        let is_needed = is_alone || !hanging && !is_full && group.leadership.leads_and_keeps_up();
        let hangs = watchdog.observe(now, log.backlog(), is_needed) && !waits_alone;
        let before = std::mem::replace(&mut hanging, hangs);
        match (before, hanging) {
            (false, true) => {
                tracing::error!(
                    ?stall_max,
                    "the log disk is stalled; this member will not lead until it recovers"
                );
                group.leadership.step_down().await;
            }
            (true, false) => {
                tracing::info!("the log disk has recovered");
                group.leadership.resume_elections();
            }
            (true, true) => group.core_stall.probe(),
            // A single-member group tolerates a much longer stall, so check less often.
            (false, false) if group.reads.is_whole_group() => ticks.reset_after(stall_max),
            (false, false) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_disk_is_not_treated_as_hung() {
        let start = Instant::now();
        let mut watchdog = Watchdog::new(Duration::from_secs(1));
        let mut observe = |at_ms, queued, finished| {
            watchdog.observe(start + Duration::from_millis(at_ms), Backlog { queued, finished }, false)
        };
        assert!(!observe(0, 0, 0));
        assert!(!observe(5000, 1, 0), "it has just been asked");
        assert!(!observe(5900, 2, 0));
        assert!(!observe(5950, 9, 1), "it finished something");
        assert!(!observe(6900, 9, 1));
        assert!(observe(6950, 9, 1));
        assert!(observe(60_000, 10, 1));
        assert!(!observe(60_100, 10, 2), "it works again");
        assert!(!observe(60_200, 10, 10));
        assert!(!observe(90_000, 10, 10), "nothing is owed");
    }

    #[test]
    fn the_only_voter_serves_through_a_stall_of_some_seconds() {
        let start = Instant::now();
        let mut watchdog = Watchdog::new(Duration::from_secs(1));
        let mut observe = |at_s| {
            watchdog.observe(start + Duration::from_secs(at_s), Backlog { queued: 1, finished: 0 }, true)
        };
        assert_eq!([0, 5, 60].map(&mut observe), [false, false, true]);
    }
}
