//! Compacts old revisions, and removes compacted revisions from the disk; together this is etcd's
//! auto-compaction and defragmentation.
//!
//! The leader compacts revisions older than the history window, using [ages](crate::mvcc::ages) that do not
//! depend on wall-clock time. Compaction makes a revision unreadable for clients; each member then removes it
//! from its own disk. The leader also records the time of the newest revision, for point-in-time reads.
//!
//! Clients such as Kubernetes compact well within the window. Those revisions stay on disk until the window
//! expires and remain readable through [`history`](crate::history), unless the disk fills up or a client
//! requests physical compaction. Keys with a [retention](crate::mvcc::retention) rule stay longer.

use std::collections::BTreeMap;

use store_client::Revision;
use tokio::time::{Duration, Instant, timeout};

use super::super::Handle;
use super::{history_size, read, ticks};
use crate::Error;
use crate::limits::{
    CLOCK_BEHIND_MAX, COMPACTION_INTERVAL_MAX, HISTORY_SAMPLES, REPLAY_MAX, SPACE_CHECK_INTERVAL,
    TIME_RECORD_INTERVAL_MIN, TIME_RECORD_INTERVAL_UNBOUNDED, TIME_RECORDS_PER_WINDOW,
};
use crate::machine::{GcStep, command::Command};
use crate::mvcc::retention::Plan;

/// Returns the history window, or `None` if revisions are kept forever.
fn window(member: &Handle) -> Option<Duration> {
    let seconds = member.options().history_window_s;
    (seconds > 0).then(|| Duration::from_secs(seconds))
}

/// How often to look for revisions that are older than the window.
fn check_interval(window: Duration) -> Duration {
    (window / HISTORY_SAMPLES).clamp(TIME_RECORD_INTERVAL_MIN, COMPACTION_INTERVAL_MAX)
}

/// Tracks revision ages. On the leader, also records revision timestamps and compacts revisions older than
/// the history window.
pub async fn compact_by_age(member: Handle) -> Result<(), Error> {
    let window = window(&member);
    let record_interval = window.map_or(TIME_RECORD_INTERVAL_UNBOUNDED, |window| {
        (window / TIME_RECORDS_PER_WINDOW).max(TIME_RECORD_INTERVAL_MIN)
    });
    let mut ticks = ticks(record_interval);
    let mut next_check = Instant::now();
    let (mut last_tick, mut behind_for) = (Instant::now(), Duration::ZERO);
    loop {
        ticks.tick().await;
        let elapsed = last_tick.elapsed();
        last_tick += elapsed;
        let unix_ms = member.unix_ms();
        let is_behind = read(&member, move |machine| {
            machine.gc().advance_ages(elapsed)?;
            machine.is_clock_behind(unix_ms)
        })
        .await?;
        if !member.leadership_now().is_self {
            member.shared.time_permit.revoke();
            behind_for = Duration::ZERO;
            continue;
        }
        behind_for = if is_behind { behind_for + elapsed } else { Duration::ZERO };
        if !is_behind || behind_for >= CLOCK_BEHIND_MAX {
            // Read the clock again, because the clock check above may have blocked. Never record a time
            // earlier than the one that passed the check.
            record_time(&member, member.unix_ms().max(unix_ms)).await?;
        }
        let Some(window) = window.filter(|_| Instant::now() >= next_check) else { continue };
        next_check = Instant::now() + check_interval(window);
        let old = read(&member, move |machine| machine.gc().revision_aged(window)).await?;
        if old > member.machine().revisions().compacted {
            compact(&member, old).await;
        }
    }
}

/// Records the time of the current revision, unless it already has a time record.
async fn record_time(member: &Handle, unix_ms: u64) -> Result<(), Error> {
    let newest = member.revision();
    let last = read(member, move |machine| machine.last_revision_time(unix_ms)).await?;
    if last.is_some_and(|noted| noted.revision == newest.0) {
        member.shared.time_permit.grant(newest.0, unix_ms);
    } else {
        member.record_time(unix_ms).await;
    }
    Ok(())
}

/// On the leader, compacts all but the configured number of newest revisions.
pub async fn compact_by_count(member: Handle) -> Result<(), Error> {
    let count = member.options().history_revisions;
    let (interval, slack) = match member.options().history_revisions_interval_s {
        // The slack avoids compacting after every write.
        0 => (TIME_RECORD_INTERVAL_MIN, count / 10),
        seconds => (Duration::from_secs(seconds), 0),
    };
    loop {
        tokio::time::sleep(interval).await;
        let revisions = member.machine().revisions();
        let old = revisions.current - count;
        if member.leadership_now().is_self && old > revisions.compacted + slack {
            compact(&member, old).await;
        }
    }
}

pub(super) async fn compact(member: &Handle, revision: i64) {
    match member.propose(&Command::Compact(Revision(revision))).await {
        Ok(_) => tracing::debug!(revision, "history was compacted"),
        Err(store_client::Error::Compacted { .. }) => {}
        Err(error) => tracing::info!(revision, %error, "failed to compact history; will retry"),
    }
}

/// Removes compacted revisions from this member's disk. Starts after log replay, so that it does not delay
/// serving clients.
pub async fn remove_compacted(member: Handle) -> Result<(), Error> {
    member.raft().replayed(REPLAY_MAX).await;
    read(&member, |machine| Ok(machine.engine().resume_compactions()?)).await?;
    let window = window(&member);
    loop {
        let planning = member.clone();
        match read(&member, move |machine| machine.gc().step_by(&plan(&planning, window)?)).await? {
            GcStep::More => {}
            GcStep::NoSpace => tokio::time::sleep(SPACE_CHECK_INTERVAL).await,
            GcStep::Done => {
                let more = member.machine().gc().work();
                // Retained compacted revisions become removable as time passes or the disk fills.
                let has_rules = !member.options().history_retention.rules.is_empty();
                let interval = match window {
                    _ if has_rules && member.shared.disk_space.is_low_on_space() => {
                        Some(SPACE_CHECK_INTERVAL)
                    }
                    Some(window) if has_rules => {
                        Some(check_interval(window).min(TIME_RECORD_INTERVAL_UNBOUNDED))
                    }
                    None => has_rules.then_some(TIME_RECORD_INTERVAL_UNBOUNDED),
                    Some(window) => {
                        let machine = member.machine();
                        (machine.oldest() < machine.revisions().compacted).then(|| check_interval(window))
                    }
                };
                match interval {
                    Some(interval) => drop(timeout(interval, more).await),
                    None => more.await,
                }
            }
        }
    }
}

/// Computes which compacted revisions may be removed now. Blocks.
fn plan(member: &Handle, window: Option<Duration>) -> Result<Plan, crate::mvcc::Error> {
    let (machine, space) = (member.machine(), &member.shared.disk_space);
    let revision_ago = |ago: Duration| machine.gc().revision_aged(ago);
    let until = window.filter(|_| !space.is_low_on_space()).map_or(Ok(i64::MAX), revision_ago)?;
    let mut retention = member.options().history_retention.clone();
    retention.bytes_max = history_size::budget(member);
    let mut revisions_ago: BTreeMap<u64, i64> =
        retention.rules.iter().map(|rule| (rule.seconds, 0)).collect();
    for (seconds, revision) in &mut revisions_ago {
        *revision = revision_ago(Duration::from_secs(*seconds))?;
    }
    let longest = revisions_ago.keys().next_back().copied().unwrap_or(0);
    let kept_since_ms = member.unix_ms().saturating_sub(longest.saturating_mul(1000));
    Ok(Plan { until, least: machine.gc().requested(), retention, revisions_ago, kept_since_ms })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_is_compacted_at_most_every_second_and_at_least_every_hour() {
        for (window_s, expected_s) in [(5, 1), (3600, 300), (720 * 3600, 3600)] {
            assert_eq!(check_interval(Duration::from_secs(window_s)).as_secs(), expected_s);
        }
    }
}
