//! Bounds the log size: flushes the state machine after enough command bytes or when disk space is low, and
//! then purges unneeded entries.
//!
//! openraft separately triggers a flush based on the entry count.

use std::sync::Arc;

use tokio::sync::watch;

use crate::adapter::group::Group;
use crate::adapter::machine::Machine;
use crate::error::Error;
use crate::limits;
use crate::log::Log;
use crate::log::retention::Retention;

/// Runs until the group stops. `short_of_space` signals low disk space.
pub(super) async fn run(
    group: Arc<Group>,
    machine: Machine,
    log: Log,
    mut retention: Retention,
    mut short_of_space: watch::Receiver<bool>,
) {
    let compaction = &group.compaction;
    loop {
        let flushed = tokio::select! {
            () = machine.flush_due() => compaction.snapshot(limits::SNAPSHOT_BY_BYTES_MAX).await,
            () = wait_until_true(&mut short_of_space) => {
                // Purge already flushed entries first. There may be no space to flush, and openraft's core
                // may be waiting for log space.
                retention.short_of_space = true;
                match compaction.purge(&log, &retention).await {
                    Ok(()) => compaction.snapshot(limits::SNAPSHOT_BY_BYTES_MAX).await,
                    Err(error) => Err(error),
                }
            }
            next = machine.flushed() => compaction.wait_snapshot(next, limits::SNAPSHOT_BY_BYTES_MAX).await,
        };
        retention.short_of_space = *short_of_space.borrow();
        // Purge even if the flush failed, because previously flushed entries can still be removed.
        match flushed.and(compaction.purge(&log, &retention).await) {
            Ok(()) => {}
            Err(Error::Stopped) => return,
            // The flush is retried after more commands are applied.
            Err(error) => tracing::debug!(%error, "could not flush the state machine yet"),
        }
    }
}

/// Returns when the value has changed to `true`. Cancel-safe.
async fn wait_until_true(value: &mut watch::Receiver<bool>) {
    loop {
        if value.changed().await.is_err() {
            // The sender was dropped, so the value can never change.
            return std::future::pending().await;
        }
        if *value.borrow_and_update() {
            return;
        }
    }
}
