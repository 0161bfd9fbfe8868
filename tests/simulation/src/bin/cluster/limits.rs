//! Limits of the cluster simulation. Times are simulated unless stated otherwise.

use std::ops::Range;

pub use kontiki::simulation::engine::limits::{BOOT_MS, CALL_MS, LONG_LOG, SAMPLE_MS};
use store::Sizes;

/// Number of seeds that share one booted cluster. Booting costs as much as a few seeds.
pub const BATCH_SEEDS: u64 = 32;
/// Number of nodes: enough to test the loss of most of them.
pub const NODES: usize = 5;
/// Idle time after boot. Neighbors report a node as failed only after it has been ready for 20 s.
pub const SETTLE_MS: u64 = 35_000;
/// Timeout for each of workload setup, convergence and teardown. Twice the longest controller backoff.
pub const WAIT_TIMEOUT_MS: u64 = 180_000;
/// Time between the start of the workloads and the first fault.
pub const WARM_UP_MS: Range<u64> = 500..3_000;
/// The window in which a run's overlapping faults start.
pub const FAULTS_MS: u64 = 12_000;
/// Mean pause between workload steps. At this rate, writes cost about as much CPU as advancing the simulated
/// time.
pub const WORKLOAD_PAUSE_MS: u64 = 7_000;
/// Log sizes so small that a server must catch up from a snapshot after a few seconds of downtime.
pub const SHORT_LOG: Sizes = Sizes {
    log_segment_bytes: 32 << 10,
    log_keep_bytes: 64 << 10,
    log_keep_absent_ms: 2_000,
    snapshot_bytes: 256 << 10,
};

/// Deadline for replacing a killed controller leader.
pub const TAKEOVER_MS: u64 = 2_000;
/// Additional time for replacing the controller leader if the store must also elect a Raft leader: two
/// election timeouts and one in-flight request.
pub const STORE_ELECTION_MS: u64 = 3_000;
/// Deadline for nodes to start a pod after their server is partitioned from its peers.
pub const FAILOVER_MS: u64 = 12_000;
/// Duration of a server partition. The workloads allow the server 20 s to close its watches.
pub const CUT_MS: u64 = 22_000;
/// Deadline for removing a dead node from the endpoints.
pub const DEAD_NODE_MS: u64 = 10_000;
/// Duration of a node's packet loss: twice the time that neighboring nodes need to report a node as failed.
pub const LOSS_MS: u64 = 20_000;
/// How long most nodes are unreachable: enough for their Leases to expire and for several taints.
pub const SILENT_NODES_MS: u64 = 65_000;

/// Number of controller leadership terms before memory is measured, so that one-time allocations are
/// excluded.
pub const WARM_TERMS: u64 = 3;
/// Leadership terms over which memory is measured.
pub const MEASURED_TERMS: u64 = 5;
/// Maximum combined memory growth of all servers per leadership term, in addition to
/// [`BYTES_PER_RENEWAL_MAX`]. For comparison, leaking one set of informers would add 1 MB.
pub const BYTES_PER_TERM_MAX: i64 = 256 << 10;
/// Maximum one-time memory growth of a server after it first leads the controllers. Each controller has its
/// own identity, and thus its own API connection.
pub const FIRST_TERM_BYTES_MAX: i64 = 5 << 20;
/// Maximum memory growth of a server per write. The log, state and watch cache history are all in memory, and
/// a run is too short to trim them. They take about 12 KiB per write, so only large leaks are detected.
pub const BYTES_PER_REVISION_MAX: i64 = 20 << 10;
/// Maximum memory growth of a server per Lease renewal, which is a small write.
pub const BYTES_PER_RENEWAL_MAX: i64 = 10 << 10;
/// Additional memory growth allowed per host and run, for lazily built tables and buffers that do not shrink.
pub const GROWTH_BYTES_MAX: i64 = 4 << 20;
/// Maximum increase in the task count during a run, for all servers together or for one node. Most of the
/// extra tasks serve connections to other servers.
pub const EXTRA_TASKS_MAX: usize = 24;
/// Maximum number of tasks that a server keeps after it stops leading the controllers. They serve both ends
/// of the controllers' API connections.
pub const LEADER_TASKS_MAX: usize = 180;
/// Deadline for leftover pods, tasks and memory to be released after a run.
pub const LEFTOVERS_MS: u64 = 45_000;
