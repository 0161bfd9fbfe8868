//! How long the cluster may take, and how much its processes may grow.

use std::time::Duration;

/// After a fault, all servers answer and all nodes are ready within this time, also on a busy machine.
pub const RECOVERY_MAX: Duration = Duration::from_secs(60);
/// After the recovery, proxies may still have old endpoints for this long.
pub const AFTERMATH: Duration = Duration::from_secs(15);
/// A node is found dead quickly only after it has been ready, and its neighbors have probed it, for this long.
pub const BEFORE_POWER_OFF: Duration = Duration::from_secs(30);
/// The pause between two requests of one kind from one node.
pub const REQUEST_PAUSE: Duration = Duration::from_millis(500);
/// A request is sent once, and fails after this time.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a deleted pod goes on serving.
pub const DRAIN_S: u32 = 8;
/// How long a step of a workload, and the convergence, may take without faults.
pub const PATIENCE: Duration = Duration::from_secs(180);
/// How long the nodes may take to clean up after the last pod.
pub const CLEAN_UP_MAX: Duration = Duration::from_secs(90);
/// Descriptors that a process may have beyond those it had under the same load at the start: connections move between servers, and
/// pods between nodes.
pub const DESCRIPTORS_GROWTH_MAX: u64 = 100;
/// The same when all pods are gone, compared with before the first.
pub const IDLE_DESCRIPTORS_GROWTH_MAX: u64 = 30;
/// How much a server's anonymous memory may grow while its bounded caches fill: 64 MiB of memtables, 80 of blocks and keys, and up to 32
/// of watch history for each of the five busiest resources.
pub const SERVER_GROWTH_MIB_MAX: u64 = 304;
/// How much an agent's anonymous memory may grow.
pub const AGENT_GROWTH_MIB_MAX: u64 = 50;
/// Lines of the connection tracking table that are printed after a failed request.
pub const LOG_LINES_SHOWN: usize = 15;
