//! Every bound of the simulator, with its reason. Times are simulated.

use std::ops::RangeInclusive;

use store::Sizes;

/// Longest time for which a host without input is not run. Its timers fire in order and at their own time, but what they send leaves up to
/// this much later. Small against Raft's heartbeat.
pub const IDLE_MS: u64 = 25;
/// How long a packet takes on a healthy link.
pub const LATENCY_MS: RangeInclusive<u64> = 1..=3;
/// How much later a lost packet arrives: TCP's shortest retransmission timeout.
pub const RETRANSMISSION_MS: u64 = 200;
/// Lines of the trace that a failure shows.
pub const TRACE_TAIL: usize = 60;
/// Longest for a new cluster to have all its nodes ready.
pub const BOOT_MS: u64 = 60_000;
/// Longest for a call of the driver to a cluster without faults.
pub const CALL_MS: u64 = 30_000;
/// Time between two flushes of the storage engines. Until then they keep every version that a crash may leave.
pub const FLUSH_MS: u64 = 5_000;
/// Sizes with which a server catches up from the log. Segments are small, so that the memory of a disk grows evenly.
pub const LONG_LOG: Sizes = Sizes {
    log_segment_bytes: 64 << 10,
    log_keep_bytes: 64 << 20,
    log_keep_absent_ms: 600_000,
    snapshot_bytes: 64 << 20,
};
/// Time between two looks at the findings of the workloads.
pub const SAMPLE_MS: u64 = 100;
/// Time between two reports of the containers that run, if none starts or ends.
pub const CONTAINERS_MS: u64 = 500;
/// Real seconds after which a seed is taken to hang. It needs a few.
pub const HANG_S: u32 = 300;
/// Bytes of the stack of the thread that runs all hosts.
pub const STACK_BYTES: usize = 64 << 20;
/// Bytes to which the cluster CA's certificate is padded. It is copied into objects, and its signature has no fixed length.
pub const CA_BYTES: usize = 800;
/// Free space that the directory of a simulation needs, because backups refuse to fill a disk.
pub const FREE_BYTES_MIN: u64 = 1 << 30;
/// The addresses of all nodes are in one /24.
pub const NODES_MAX: usize = 250;
