//! Enables new formats once all members run a version that supports them.
//!
//! The leader polls each member's supported level. The [level](crate::level) module decides when to raise the
//! cluster level.

use async_recursion::async_recursion as boxed;
use futures::future::join_all;
use proto::store::LevelRequest;
use tokio::time::{Duration, Instant, interval, timeout};

use super::super::{Handle, run_blocking};
use crate::Error;
use crate::level::{Level, UpgradeTracker};
use crate::limits::{LEVEL_CHECK_INTERVAL, LEVEL_CHECK_TIMEOUT};
use crate::machine::command::Command;
use crate::mvcc;

/// On the leader, raises the cluster level once all members have supported a higher level for
/// [`upgrade_delay_s`](crate::Options::upgrade_delay_s). A newly bootstrapped cluster skips the delay, unless
/// a member runs an older version. Removing the upgrade hold file also skips the delay, because it signals
/// that rollback is no longer needed.
#[boxed]
pub async fn run(member: Handle, mut has_bootstrapped: bool) -> Result<(), Error> {
    let (machine, mut tracker) = (member.machine().clone(), UpgradeTracker::default());
    let mut ticks = interval(LEVEL_CHECK_INTERVAL);
    let (mut leadership, mut was_held) = (member.leadership(), false);
    while machine.level() < machine.known_level() {
        // Upgrade a new cluster right after its first election. If the cluster restarted before the upgrade,
        // it would no longer count as new and would have to wait for the full upgrade delay.
        tokio::select! {
            biased;
            _ = ticks.tick() => {}
            Ok(()) = leadership.changed(), if has_bootstrapped => {}
        }
        let hold = member.options().upgrade_hold_file.as_deref();
        let is_held = hold.is_some_and(|file| file.try_exists().unwrap_or(true));
        was_held |= is_held;
        if is_held || !member.leadership_now().is_self {
            tracker = UpgradeTracker::default();
            continue;
        }
        let (known, awaited) = (known_levels(&member).await, tracker.awaited());
        has_bootstrapped &= known.iter().flatten().all(|known| *known >= machine.known_level());
        let delay = match has_bootstrapped || was_held {
            true => Duration::ZERO,
            false => Duration::from_secs(member.options().upgrade_delay_s),
        };
        let upgrade = tracker.consider(machine.level(), &known, delay, Instant::now());
        if let (Some(level), None) = (tracker.awaited().filter(|level| Some(*level) != awaited), upgrade) {
            tracing::info!(%level, after = ?delay, "all members support a higher level; rollback is possible until it is enabled");
        }
        if let Some(level) = upgrade
            && let Err(error) = member.propose(&Command::RaiseLevel(level)).await
        {
            tracing::debug!(%level, %error, "failed to raise the cluster level; will retry");
        }
    }
    std::future::pending().await
}

/// Enables log compression once the level that allows it is on this member's disk. An older version then refuses
/// the state for its level. If the level were only in the log, that version would report a damaged log instead.
#[boxed]
pub async fn compress_log(member: Handle) -> Result<(), Error> {
    let machine = member.machine();
    let mut is_durable = machine.level_at_open() >= Level::COMPRESSION;
    while !is_durable {
        tokio::time::sleep(LEVEL_CHECK_INTERVAL).await;
        if machine.level() >= Level::COMPRESSION {
            let engine = machine.engine().clone();
            is_durable =
                run_blocking(machine.work(), move || engine.flush().map_err(mvcc::Error::from)).await?;
        }
    }
    member.raft().enable_log_compression();
    std::future::pending().await
}

/// Returns each member's highest supported level, or `None` if it does not respond.
async fn known_levels(member: &Handle) -> Vec<Option<Level>> {
    let members = member.raft().status().members;
    let requested = members.iter().map(|(id, (other, _))| async move {
        match *id == member.member_id() {
            true => Some(member.machine().known_level()),
            false => fetch_level(member, &other.peer_url).await,
        }
    });
    join_all(requested).await
}

async fn fetch_level(member: &Handle, url: &str) -> Option<Level> {
    let mut other = member.peers().members_client(url, LEVEL_CHECK_TIMEOUT).ok()?;
    let response = other.level(LevelRequest { cluster_id: member.cluster_id() });
    let response = timeout(LEVEL_CHECK_TIMEOUT, response).await.ok()?.ok()?;
    Some(Level(response.into_inner().known))
}
