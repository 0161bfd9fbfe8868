//! Limits for a simulation run. All durations are in simulated time.

use std::time::Duration;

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
/// Default convergence timeout. The kube-rs template controller retries after five minutes.
pub(super) const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(330);
/// How long a fault-free run continues after the workload, to include work that controllers do on a timer.
pub(super) const LINGER_MS: u64 = 20_000;
/// Each fault-free run starts this much later than the previous one, so that values derived
/// from the clock differ and are masked.
pub(super) const STAGGER_MS: u64 = 1_300;
/// Connect timeout, ping interval and ping timeout of a simulated client's API proxy. Short enough to fail
/// over to another server during a fault.
pub(super) const FAILOVER: Duration = Duration::from_secs(2);
/// Size of the buffer between a simulated client and its API proxy. Writers wait while it is full.
pub(super) const PIPE_BYTES: usize = 64 << 10;
/// Every Nth passing seed runs twice, to detect nondeterminism in error handling.
pub(super) const REPEAT_EVERY: u64 = 16;
