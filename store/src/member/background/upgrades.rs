//! Lets the cluster use new formats once all members run a program that knows them.
//!
//! The leader asks the members which [level](crate::level) their programs know. When to raise the level of the cluster
//! is decided there.

use async_recursion::async_recursion as boxed;
use futures::future::join_all;
use proto::store::LevelRequest;
use tokio::time::{Duration, Instant, interval, timeout};

use super::super::Handle;
use crate::Error;
use crate::level::{Level, Rise};
use crate::limits::{LEVEL_CHECK_INTERVAL, LEVEL_CHECK_TIMEOUT};
use crate::machine::command::Command;

/// As the leader, raises the level of the cluster when all members have known a higher one for
/// [`upgrade_delay_s`](crate::Options::upgrade_delay_s). A cluster that this member has just founded does not wait,
/// unless another member runs an older program. Nor does one whose hold file was removed: that ends the way back on purpose.
#[boxed]
pub async fn run(member: Handle, mut has_founded: bool) -> Result<(), Error> {
    let (machine, mut rise) = (member.machine().clone(), Rise::default());
    let mut ticks = interval(LEVEL_CHECK_INTERVAL);
    let (mut leadership, mut was_held) = (member.leadership(), false);
    while machine.level() < machine.known_level() {
        // A new cluster rises with its first election. If it were stopped before, it would have to wait for the delay.
        tokio::select! {
            biased;
            _ = ticks.tick() => {}
            Ok(()) = leadership.changed(), if has_founded => {}
        }
        let hold = member.options().upgrade_hold_file.as_deref();
        let is_held = hold.is_some_and(|file| file.try_exists().unwrap_or(true));
        was_held |= is_held;
        if is_held || !member.leadership_now().is_self {
            rise = Rise::default();
            continue;
        }
        let (known, awaited) = (known_levels(&member).await, rise.awaited());
        has_founded &= known.iter().flatten().all(|known| *known >= machine.known_level());
        let delay = match has_founded || was_held {
            true => Duration::ZERO,
            false => Duration::from_secs(member.options().upgrade_delay_s),
        };
        let risen = rise.consider(machine.level(), &known, delay, Instant::now());
        if let (Some(level), None) = (rise.awaited().filter(|level| Some(*level) != awaited), risen) {
            tracing::info!(%level, after = ?delay, "all members know a higher level: until it is used each can go back to the version before");
        }
        if let Some(level) = risen
            && let Err(error) = member.propose(&Command::RaiseLevel(level)).await
        {
            tracing::debug!(%level, %error, "the cluster could not rise yet");
        }
    }
    std::future::pending().await
}

/// The highest level that each member knows; `None` for a member that does not answer.
async fn known_levels(member: &Handle) -> Vec<Option<Level>> {
    let members = member.raft().status().members;
    let asked = members.iter().map(|(id, (other, _))| async move {
        match *id == member.member_id() {
            true => Some(member.machine().known_level()),
            false => ask(member, &other.peer_url).await,
        }
    });
    join_all(asked).await
}

async fn ask(member: &Handle, url: &str) -> Option<Level> {
    let mut other = member.peers().members_client(url, LEVEL_CHECK_TIMEOUT).ok()?;
    let answer = other.level(LevelRequest { cluster_id: member.cluster_id() });
    let answer = timeout(LEVEL_CHECK_TIMEOUT, answer).await.ok()?.ok()?;
    Some(Level(answer.into_inner().known))
}
