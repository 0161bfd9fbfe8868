//! Compacts old revisions, and removes compacted revisions from the disk; together this is etcd's auto-compaction and
//! defragmentation.
//!
//! The leader compacts what is older than the window of history, by [ages](crate::mvcc::ages) that do not depend on the
//! time of day. To compact means that clients can no longer read a revision; each member then removes it from its own
//! disk. The leader also records the time of the newest revision, for reads at a point in time.
//!
//! Clients like Kubernetes compact much sooner than the window says. Such revisions stay on the disk until the window
//! is over, and can be read through [`history`](crate::history), unless the disk becomes full or a client asks to have
//! them removed. Keys with a rule of [retention](crate::mvcc::retention) stay longer.

use std::collections::BTreeMap;
use std::sync::Arc;

use store_client::Revision;
use tokio::time::{Duration, Instant, timeout};

use super::super::{Handle, run_blocking};
use super::{history_size, ticks};
use crate::Error;
use crate::limits::{
    CLOCK_BEHIND_MAX, HISTORY_SAMPLES, NOTE_INTERVAL_MIN, NOTE_INTERVAL_UNBOUNDED, NOTES_PER_WINDOW,
    REPLAY_MAX, SPACE_CHECK_INTERVAL,
};
use crate::machine::{GcStep, Machine, command::Command};
use crate::mvcc::retention::Plan;

/// For how long revisions are kept; `None` for ever.
fn window(member: &Handle) -> Option<Duration> {
    let seconds = member.options().history_window_s;
    (seconds > 0).then(|| Duration::from_secs(seconds))
}

/// How often to look for revisions that are older than the window.
fn check_interval(window: Duration) -> Duration {
    (window / HISTORY_SAMPLES).max(NOTE_INTERVAL_MIN)
}

/// Measures the ages of revisions. As the leader, records their times, and compacts those that are older than the window.
pub async fn compact_by_age(member: Handle) -> Result<(), Error> {
    let window = window(&member);
    let record_interval =
        window.map_or(NOTE_INTERVAL_UNBOUNDED, |window| (window / NOTES_PER_WINDOW).max(NOTE_INTERVAL_MIN));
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
            behind_for = Duration::ZERO;
            continue;
        }
        behind_for = if is_behind { behind_for + elapsed } else { Duration::ZERO };
        if !is_behind || behind_for >= CLOCK_BEHIND_MAX {
            // Read again because the check may have waited, but never below the time that was checked.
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

/// Records that the newest revision is the newest at this time, unless the last record has the same revision.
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

/// As the leader, compacts all but the newest revisions, as many as the options say.
pub async fn compact_by_count(member: Handle) -> Result<(), Error> {
    let count = member.options().history_revisions;
    let mut ticks = ticks(NOTE_INTERVAL_MIN);
    loop {
        ticks.tick().await;
        let revisions = member.machine().revisions();
        let old = revisions.current - count;
        // A tenth more may be there, so that there is no compaction after each write.
        if member.leadership_now().is_self && old > revisions.compacted + count / 10 {
            compact(&member, old).await;
        }
    }
}

pub(super) async fn compact(member: &Handle, revision: i64) {
    match member.propose(&Command::Compact(Revision(revision))).await {
        Ok(_) => tracing::debug!(revision, "history was compacted"),
        Err(store_client::Error::Compacted { .. }) => {}
        Err(error) => tracing::info!(revision, %error, "history could not be compacted yet"),
    }
}

/// Removes compacted revisions from the disk of this member. It begins once the log is replayed: until then no client
/// is answered, and this would delay it.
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
                // What is compacted but kept can be removed as time passes, or as the disk fills.
                let has_rules = !member.options().history_retention.rules.is_empty();
                let interval = match window {
                    _ if has_rules && member.shared.disk_space.is_scarce() => Some(SPACE_CHECK_INTERVAL),
                    Some(window) if has_rules => Some(check_interval(window).min(NOTE_INTERVAL_UNBOUNDED)),
                    None => has_rules.then_some(NOTE_INTERVAL_UNBOUNDED),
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

/// What of the compacted revisions may be removed from the disk now. Blocks.
fn plan(member: &Handle, window: Option<Duration>) -> Result<Plan, crate::mvcc::Error> {
    let (machine, space) = (member.machine(), &member.shared.disk_space);
    let revision_ago = |ago: Duration| machine.gc().revision_aged(ago);
    let until = window.filter(|_| !space.is_scarce()).map_or(Ok(i64::MAX), revision_ago)?;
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

/// Runs something that waits for the disk.
async fn read<T: Send + 'static>(
    member: &Handle,
    run: impl FnOnce(&Machine) -> Result<T, crate::mvcc::Error> + Send + 'static,
) -> Result<T, Error> {
    let machine: Arc<Machine> = member.machine().clone();
    run_blocking(machine.work(), move || run(&machine)).await
}
