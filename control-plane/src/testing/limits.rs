//! Limits for test clusters.

use std::time::Duration;

/// Maximum number of simulated nodes. Each uses a /24 of the default /16 cluster CIDR.
pub(super) const NODES_MAX: u32 = 250;
/// Timeout for normally fast operations. Generous, because test machines are often busy.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(60);
/// Poll interval. Short, because it adds to every test's duration.
pub(super) const POLL: Duration = Duration::from_millis(5);
/// Timeout for one read that checks whether a server is serving. The read can hang if it is forwarded to an
/// unresponsive leader.
pub(super) const PROBE_MAX: Duration = Duration::from_secs(2);
/// Timeout for a killed server's threads to exit. Only a plugin that blocks its thread takes this long.
pub(super) const KILL_MAX: Duration = Duration::from_secs(10);
/// Number of worker threads per server. Large enough that a few busy controllers do not delay heartbeats.
pub(super) const WORKER_THREADS: usize = 4;
/// Maximum number of connections per proxy. Additional ones wait in the listen backlog.
pub(super) const CONNECTIONS_MAX: usize = 4096;
