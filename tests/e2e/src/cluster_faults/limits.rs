//! Timeouts and resource growth limits of the chaos test.

use std::time::Duration;

/// Time after a fault within which all servers must respond and all nodes be ready, even on a busy machine.
pub const RECOVERY_MAX: Duration = Duration::from_secs(60);
/// How long service proxies may still use stale endpoints after the cluster has recovered from a fault.
pub const AFTERMATH: Duration = Duration::from_secs(15);
/// How long to wait before powering off a node. Fast node failure detection works only once the node has been
/// ready, and probed by its neighbors, for this long.
pub const BEFORE_POWER_OFF: Duration = Duration::from_secs(30);
/// The delay between requests, per node and request kind.
pub const REQUEST_PAUSE: Duration = Duration::from_millis(500);
/// Timeout for a request. Requests are not retried.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a deleted pod keeps serving, in seconds.
pub const DRAIN_S: u32 = 8;
/// Timeout for a workload step and for convergence, in the absence of faults.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(180);
/// How long the nodes may take to clean up after the last pod.
pub const CLEAN_UP_MAX: Duration = Duration::from_secs(90);
/// Maximum growth of a process's file descriptor count under constant load. Allows for connections that move
/// between servers, and pods that move between nodes.
pub const DESCRIPTORS_GROWTH_MAX: u64 = 100;
/// Maximum growth of the file descriptor count, measured before the first pod is created and after the last
/// pod is deleted.
pub const IDLE_DESCRIPTORS_GROWTH_MAX: u64 = 30;
/// Maximum growth of a server's anonymous memory while its bounded caches fill: 64 MiB of memtables, 80 MiB
/// of block and key caches, and up to 32 MiB of watch history for each of the five busiest resources.
pub const SERVER_GROWTH_MIB_MAX: u64 = 304;
/// How much an agent's anonymous memory may grow.
pub const AGENT_GROWTH_MIB_MAX: u64 = 50;
/// Lines of the connection tracking table that are printed after a failed request.
pub const LOG_LINES_SHOWN: usize = 15;
