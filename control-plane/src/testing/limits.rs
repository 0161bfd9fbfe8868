//! The bounds of a test cluster.

use std::time::Duration;

/// Most simulated nodes. Each takes a /24 of the default cluster CIDR, which is a /16.
pub(super) const NODES_MAX: u32 = 250;
/// Longest wait for something that takes moments on an idle machine. Test machines are seldom idle.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(60);
/// Time between two checks of such a wait; short, because each test pays it.
pub(super) const POLL: Duration = Duration::from_millis(5);
/// Longest wait for one probing read, which may have been forwarded to an unresponsive leader.
pub(super) const PROBE_MAX: Duration = Duration::from_secs(2);
/// Longest wait for the threads of a killed server. Only a plugin that blocks its thread takes this long.
pub(super) const KILL_MAX: Duration = Duration::from_secs(10);
/// Worker threads of each server, enough that a few busy controllers do not delay heartbeats.
pub(super) const WORKER_THREADS: usize = 4;
/// Most connections through one proxy. Further ones wait in the listen backlog.
pub(super) const CONNECTIONS_MAX: usize = 4096;
