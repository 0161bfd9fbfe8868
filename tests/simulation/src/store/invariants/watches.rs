//! Watches deliver every change once and in order, or report a compaction (invariant S3).

use harness::check::log::ChangeLog;
use harness::check::watch::{self, Fault};
use harness::store_load::limits::KEYS;
use harness::store_load::watcher::{Plan, WatchLog};

/// Checks a watch. Returns `Ok(false)` if it has not yet reached the latest revision.
pub fn check(plan: Plan, delivered: &WatchLog, log: &ChangeLog, complete: bool) -> Result<bool, String> {
    let mut watcher = delivered.watcher(plan);
    // Check only the key-value workload's keys, because client watches do not cover the keys attached to
    // leases.
    watcher.keys.get_or_insert_with(|| (0..KEYS).collect());
    match watch::check(&watcher, log, complete && plan.from <= log.newest()) {
        Ok(()) => Ok(true),
        Err(Fault::Missing { revision }) if delivered.reached() < revision => Ok(false),
        Err(fault) => Err(format!("S3: {fault}, {plan:?}")),
    }
}
