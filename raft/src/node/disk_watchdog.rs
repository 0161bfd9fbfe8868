//! Notices when the disk of the log hangs. A leader with such a disk would send heartbeats for ever and
//! commit nothing. So it steps aside, and does not stand for election until the disk works again.
//!
//! A slow disk does not count as hanging: it finishes something within an election timeout.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior};

use crate::adapter::group::Group;
use crate::limits;
use crate::log::{Backlog, Log};

/// Decides from the progress of the log's writer whether the disk hangs.
struct Watchdog {
    /// A disk that has finished nothing for so long hangs.
    stall_max: Duration,
    finished: u64,
    /// Since when the writer has had work without finishing any.
    stalled_since: Option<Instant>,
}

impl Watchdog {
    /// Whether the disk hangs. The only voter waits longer, because nobody serves if it steps aside.
    fn observe(&mut self, now: Instant, backlog: Backlog, is_alone: bool) -> bool {
        if backlog.queued == backlog.finished {
            self.stalled_since = None;
        } else if self.stalled_since.is_none() || backlog.finished != self.finished {
            self.stalled_since = Some(now);
        }
        self.finished = backlog.finished;
        let stall_max =
            if is_alone { self.stall_max.max(limits::LONE_DISK_STALL_MAX) } else { self.stall_max };
        self.stalled_since.is_some_and(|since| now.duration_since(since) >= stall_max)
    }
}

/// Works until aborted. `stall_max` is an election timeout, `interval` a fraction of it.
pub(super) async fn watch(group: Arc<Group>, log: Log, stall_max: Duration, interval: Duration) {
    let mut watchdog = Watchdog { stall_max, finished: 0, stalled_since: None };
    let mut ticks = tokio::time::interval(interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut hanging = false;
    loop {
        let now = ticks.tick().await;
        // The only voter has nobody to hand over to. While it waits for space it can still answer reads.
        let is_alone = group.reads.index_as_only_voter().is_some();
        let waits_alone = *log.full().borrow() && is_alone;
        let hangs = watchdog.observe(now, log.backlog(), is_alone) && !waits_alone;
        let before = std::mem::replace(&mut hanging, hangs);
        match (before, hanging) {
            (false, true) => {
                tracing::error!(
                    ?stall_max,
                    "the disk of the log hangs; this member does not lead until it moves"
                );
                group.leadership.step_aside().await;
            }
            (true, false) => {
                tracing::info!("the disk of the log moves again");
                group.leadership.step_back_in();
            }
            (true, true) => group.core_stall.probe(),
            // A lone member tolerates a much longer stall, so it checks less often.
            (false, false) if group.reads.is_whole_group() => ticks.reset_after(stall_max),
            (false, false) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_is_not_hanging() {
        let start = Instant::now();
        let mut watchdog =
            Watchdog { stall_max: Duration::from_millis(1000), finished: 0, stalled_since: None };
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
        let mut watchdog = Watchdog { stall_max: Duration::from_secs(1), finished: 0, stalled_since: None };
        let mut observe = |at_s| {
            watchdog.observe(start + Duration::from_secs(at_s), Backlog { queued: 1, finished: 0 }, true)
        };
        assert_eq!([0, 5, 60].map(&mut observe), [false, false, true]);
    }
}
