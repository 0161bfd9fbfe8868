//! Background tasks that run until the member stops.
//!
//! | task | purpose | active on |
//! |---|---|---|
//! | [`catch_up`] | makes the member ready | all, at startup |
//! | [`leases`] | expires leases | the leader |
//! | [`tokens`] | renews used tokens, and expires idle ones | all; the leader |
//! | [`compaction`] | compacts old history, and removes compacted revisions from disk | the leader; all |
//! | [`history_size`] | compacts early when the history window takes too much space | all |
//! | [`membership`] | promotes learners, and publishes this member's URLs | the leader; all |
//! | [`upgrades`] | enables new formats once all members support them | the leader |
//! | [`corruption_check`] | checks that all members have the same data | the leader |
//! | [`reverted_logs`] | lets members catch up that have lost acknowledged entries | the leader |
//! | [`disk_space`] | checks the free space of the disk, or of the memory quota | all |
//! | [`backups`] | writes backups on a schedule | all |
//!
//! Leader tasks run on all members but are idle on followers. Operations that fail for lack of a leader are
//! retried at the next tick. A task that returns an error stops the member.

mod backups;
mod compaction;
pub mod corruption_check;
pub mod disk_space;
mod history_size;
mod leases;
mod membership;
pub mod reverted_logs;
mod tokens;
mod upgrades;

use std::pin::Pin;
use std::time::Duration;

use tasks::TaskSet;
use tokio::time::{Interval, MissedTickBehavior, interval};

use super::{Handle, bootstrap, run_blocking};
use crate::Error;
use crate::data_dir::damage;
use crate::limits::ANNOUNCE_INTERVAL;
use crate::machine::Machine;
pub use backups::remove_unfinished as remove_unfinished_backup;

/// A member's background tasks.
pub type Tasks = TaskSet<Error>;

/// A background task.
pub type Task = Pin<Box<dyn Future<Output = Result<(), Error>> + Send>>;

/// Starts all background tasks except the one started by [`start_upgrades`]. They exit when the member
/// stops.
pub fn start(tasks: &Tasks, member: &Handle) {
    let options = member.options();
    let all = || member.clone();
    let start = |name, task: Task| spawn(tasks, member, name, task);
    start("catch-up", Box::pin(catch_up(all())));
    start("lease expiry", Box::pin(leases::expire(all())));
    start("auth tokens", Box::pin(tokens::run(all())));
    start("disk space monitor", Box::pin(disk_space::watch(all())));
    start("learner promotion", Box::pin(membership::promote(all())));
    start("member attributes", Box::pin(membership::publish_attributes(all())));
    if !options.in_memory {
        start("peer URLs", Box::pin(membership::remember_peers(all())));
    }
    start("compaction by age", Box::pin(compaction::compact_by_age(all())));
    start("removal of compacted revisions", Box::pin(compaction::remove_compacted(all())));
    if options.history_window_s > 0 && !options.history_retention.rules.is_empty() {
        start("compaction by size", Box::pin(history_size::compact_by_size(all())));
    }
    if options.history_revisions > 0 {
        start("compaction by count", Box::pin(compaction::compact_by_count(all())));
    }
    start("log compression", Box::pin(upgrades::compress_log(all())));
    start("read failure monitor", Box::pin(stop_if_unreadable(all())));
    start("removal monitor", Box::pin(stop_if_removed(all())));
    start("reverted log check", Box::pin(reverted_logs::run(all())));
    if options.backup_dir.is_some() {
        start("backups", Box::pin(backups::run(all())));
    }
    if options.hash_check_interval_s > 0 {
        start("corruption check", Box::pin(corruption_check::run(all())));
    }
}

/// Starts the task that raises the cluster level. `has_bootstrapped` is whether this member has just
/// bootstrapped the cluster.
pub fn start_upgrades(tasks: &Tasks, member: &Handle, has_bootstrapped: bool) {
    spawn(tasks, member, "upgrades", Box::pin(upgrades::run(member.clone(), has_bootstrapped)));
}

/// Spawns a task that runs until it finishes or the member stops.
pub fn spawn(tasks: &Tasks, member: &Handle, name: &'static str, task: Task) {
    let member = member.clone();
    tasks.spawn_essential(name, async move {
        tokio::select! {
            () = member.stopped() => Ok(()),
            result = task => result.inspect_err(|error| fail(&member, error)),
        }
    });
}

/// Stops the member because one of its tasks has failed. This cannot be left to
/// [`Server::run`](crate::Server::run), which an application may never call.
pub fn fail(member: &Handle, error: &Error) {
    // Record the damage first, because the application may exit as soon as the member stops.
    damage::record(&member.options().data_dir, error);
    member.begin_stop();
}

fn ticks(period: Duration) -> Interval {
    let mut ticks = interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// Runs a closure that may block on disk I/O.
async fn read<T: Send + 'static>(
    member: &Handle,
    run: impl FnOnce(&Machine) -> Result<T, crate::mvcc::Error> + Send + 'static,
) -> Result<T, Error> {
    let machine = member.machine().clone();
    run_blocking(machine.work(), move || run(&machine)).await
}

/// Repeats a linearizable read until one succeeds, which makes the member [ready](Handle::ready).
async fn catch_up(member: Handle) -> Result<(), Error> {
    let mut leadership = member.leadership();
    // Wait for a leader first, because a round without one would delay the reads that queue behind it.
    while leadership.wait_for(|now| now.leader.is_some()).await.is_ok() {
        match member.read_index().await {
            Ok(()) => break,
            Err(error) => tracing::debug!(%error, "this member has not caught up yet; will retry"),
        }
        tokio::time::sleep(ANNOUNCE_INTERVAL).await;
    }
    std::future::pending().await
}

/// Stops the member when its state is reported as unreadable.
async fn stop_if_unreadable(member: Handle) -> Result<(), Error> {
    Err(member.machine().fatal().wait().await.into())
}

/// Stops the member once a quorum confirms its removal. The member has to poll its peers, because the leader
/// sends nothing to removed members. Also stops an initial member whose peers run another cluster.
async fn stop_if_removed(member: Handle) -> Result<(), Error> {
    let mut leadership = member.leadership();
    loop {
        if leadership.wait_for(|now| now.leader.is_none()).await.is_err() {
            return std::future::pending().await;
        }
        tokio::time::sleep(member.leaderless_max()).await;
        if leadership.borrow().leader.is_none() && bootstrap::is_removed(&member).await {
            return Err(Error::Removed);
        }
        bootstrap::check_can_bootstrap(&member).await?;
    }
}
