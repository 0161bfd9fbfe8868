//! Limits of the cluster set simulation. Times are simulated.

use std::ops::Range;

/// Number of operations for each seed.
pub const STEPS: usize = 16;
/// Time between operations. The longest pauses exceed the timers of failover and capacity.
pub const PAUSE_MS: Range<u64> = 0..20_000;
/// Interval at which pods change their status, and at which the driver polls.
pub const POLL_MS: u64 = 1_000;
/// Time for a server to start, and to serve its custom resources and admission policies.
pub const START_MS: u64 = 10_000;
/// How long a rollout is watched for a premature success.
pub const ROLLOUT_MS: u64 = 10_000;
/// Timeout for convergence. It is twice the time for which a cluster without capacity stays limited.
pub const CONVERGENCE_MS: u64 = 300_000;
/// Interval between runs of an idle host. No timer of a single server needs more precision.
pub const IDLE_MS: u64 = 100;
/// Replicas of the Deployment. From five on, its budget of 80% allows a disruption.
pub const REPLICAS: Range<i64> = 5..10;
