//! Limits of the simulator. Times are simulated unless noted.

use std::ops::RangeInclusive;

use store::Sizes;

/// Maximum interval in milliseconds between runs of a host that has no network input. The host's timers fire
/// in order and at the correct virtual time, but the packets that they trigger may be delayed by up to this
/// interval. The interval is small compared to Raft's heartbeat interval.
pub const IDLE_MS: u64 = 25;
/// Packet latency on a healthy link.
pub const LATENCY_MS: RangeInclusive<u64> = 1..=3;
/// Extra delay of a lost packet: TCP's minimum retransmission timeout.
pub const RETRANSMISSION_MS: u64 = 200;
/// Number of trace lines shown on failure.
pub const TRACE_TAIL: usize = 60;
/// Timeout for all nodes of a new cluster to become ready.
pub const BOOT_MS: u64 = 60_000;
/// Timeout for an API call that the simulation driver makes while no fault is active.
pub const CALL_MS: u64 = 30_000;
/// Flush interval of the storage engines. Between flushes, they retain every version that could survive a
/// crash.
pub const FLUSH_MS: u64 = 5_000;
/// Size settings that retain enough of the Raft log for a lagging server to catch up from it. Segments are
/// small, so that a simulated disk's memory use grows smoothly.
pub const LONG_LOG: Sizes = Sizes {
    log_segment_bytes: 64 << 10,
    log_keep_bytes: 64 << 20,
    log_keep_absent_ms: 600_000,
    snapshot_bytes: 64 << 20,
};
/// Poll interval for failures reported by the workloads.
pub const SAMPLE_MS: u64 = 100;
/// Interval between reports of the running containers while no container starts or exits.
pub const CONTAINERS_MS: u64 = 500;
/// Real time in seconds after which a seed counts as hung. A normal run takes a few seconds.
pub const HANG_S: u32 = 300;
/// Stack size of the thread that runs all hosts.
pub const STACK_BYTES: usize = 64 << 20;
/// Size in bytes to which the cluster CA certificate is padded. The certificate is copied into objects and
/// its signature length varies, so object sizes would otherwise differ between runs.
pub const CA_BYTES: usize = 800;
/// Minimum free space in a simulation's directory. Backups fail if the disk is nearly full.
pub const FREE_BYTES_MIN: u64 = 1 << 30;
/// How often an agent on a server's machine reads the server list from its cache.
pub const SERVER_LIST_MS: u64 = 500;
/// Maximum number of nodes, whose addresses must fit in one /24.
pub const NODES_MAX: usize = 250;
