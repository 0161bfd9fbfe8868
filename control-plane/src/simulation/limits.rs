//! Bounds of a run. Times are simulated.

use std::{ops::Range, time::Duration};

/// Instances of each plugin: a leader and a standby.
pub(super) const PLUGIN_REPLICAS: usize = 2;
/// The Lease duration of plugins. Many faults outlast it, so standbys take over.
pub(super) const LEASE: Duration = Duration::from_secs(3);
/// Time for controllers to win their election and fill their caches before the workload starts.
pub(super) const WARM_UP_MS: u64 = 1_500;
/// How long all checks must hold before a run passes. Longer than a takeover.
pub(super) const QUIET_MS: u64 = 5_000;
/// How long the servers must agree on a leader before the workload continues.
pub(super) const STABLE_MS: u64 = 1_000;
/// The default time to converge: twice the longest back-off of a work queue.
pub(super) const PATIENCE: Duration = Duration::from_secs(120);
/// The duration of a fault, from below Raft's election timeout to above [`LEASE`].
pub(super) const FAULT_MS: Range<u64> = 200..8_000;
/// Longest delays between a write and its fault: during the write, during the reactions to it, and later.
pub(super) const DELAYS_MS: [u64; 3] = [10, 100, 1_000];
/// The default number of faults in a run. Shrinking takes about one run for each.
pub(super) const FAULTS_PER_RUN: usize = 6;
/// How often a proxy checks whether a held request or event may pass.
pub(super) const POLL: Duration = Duration::from_millis(10);
/// Connect timeout, ping interval and ping timeout of a proxy. Short enough to fail over during a fault.
pub(super) const FAILOVER: Duration = Duration::from_secs(2);
/// The buffer between a client and its proxy. Writers wait while it is full.
pub(super) const PIPE_BYTES: usize = 64 << 10;
/// A run with more events fails, because something writes in a loop.
pub(super) const EVENTS_MAX: usize = 20_000;
/// Events that a report shows after each fault and before the failure.
pub(super) const CONTEXT_EVENTS: usize = 15;
/// One in so many passing seeds runs twice, to detect nondeterminism in error handling.
pub(super) const REPEAT_EVERY: u64 = 16;
