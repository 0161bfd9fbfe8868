//! Limits for a simulation run. All durations are in simulated time.

use std::{ops::Range, time::Duration};

/// Instances of each plugin: a leader and a standby.
pub(super) const PLUGIN_REPLICAS: usize = 2;
/// Leader election lease duration for plugins. Many faults last longer than this, so standbys take over.
pub(super) const LEASE: Duration = Duration::from_secs(3);
/// Time for controllers to win their election and fill their caches before the workload starts.
pub(super) const WARM_UP_MS: u64 = 1_500;
/// How long all checks must hold before a run passes. Longer than a leader failover.
pub(super) const QUIET_MS: u64 = 5_000;
/// How long the servers must agree on a leader before the workload continues.
pub(super) const STABLE_MS: u64 = 1_000;
/// Default convergence timeout: twice the maximum backoff of a work queue.
pub(super) const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(120);
/// The duration of a fault, from below Raft's election timeout to above [`LEASE`].
pub(super) const FAULT_MS: Range<u64> = 200..8_000;
/// Upper bounds in milliseconds for the delay between a write and the fault that it triggers. The three
/// values place the fault during the write, while controllers react to the write, or later.
pub(super) const DELAYS_MS: [u64; 3] = [10, 100, 1_000];
/// Default number of faults per run. Minimizing a failing run takes about one extra run per fault.
pub(super) const FAULTS_PER_RUN: usize = 6;
/// How often a simulated client's fault-injecting proxy checks whether a delayed request or watch event can
/// be released.
pub(super) const POLL: Duration = Duration::from_millis(10);
/// Connect timeout, ping interval and ping timeout of a simulated client's API proxy. Short enough to fail
/// over to another server during a fault.
pub(super) const FAILOVER: Duration = Duration::from_secs(2);
/// Size of the buffer between a simulated client and its API proxy. Writers wait while it is full.
pub(super) const PIPE_BYTES: usize = 64 << 10;
/// Maximum number of events per run. Exceeding it indicates a write loop and fails the run.
pub(super) const EVENTS_MAX: usize = 20_000;
/// Number of events that a report shows after each fault and before the failure.
pub(super) const CONTEXT_EVENTS: usize = 15;
/// Every Nth passing seed runs twice, to detect nondeterminism in error handling.
pub(super) const REPEAT_EVERY: u64 = 16;
