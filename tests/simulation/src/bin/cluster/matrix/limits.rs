//! Limits of the fault matrix. Times are simulated.

use std::ops::Range;

/// Number of machines. Each runs a server, a node and a replica of the application.
pub const MACHINES: usize = 3;
/// Maximum interval between polls of an idle host, unless it has Raft peers.
pub const IDLE_MS: u64 = 100;
/// How long a machine is off when it restarts before the fault.
pub const RESTART_MS: u64 = 2_000;
/// Time for agents to reconnect after they were moved to another server.
pub const MOVE_MS: u64 = 1_000;
/// Further delay before the fault, except just after a start. It spans a node's Lease interval.
pub const PHASE_MS: Range<u64> = 0..10_000;
/// Minimum duration of a fault. A node that stops renewing its Lease expires within this time.
pub const FAULT_MS_MIN: u64 = 50_000;
/// Maximum duration of a fault from which the cluster does not recover.
pub const FAULT_MS_MAX: u64 = 120_000;
/// Deadline for the machine to be back in service after the repair.
pub const REPAIR_MS: u64 = 30_000;
/// Replaces the default toleration of a pod whose eviction would otherwise take most of the run.
pub const TOLERATION_S: u64 = 5;

/// Pause between the outside client's writes.
pub const CLIENT_PAUSE_MS: u64 = 1_000;
/// How long the outside client waits for a response before it tries the next server.
pub const CLIENT_TIMEOUT_MS: u64 = 2_000;
/// Pause before the outside client repeats a failed write.
pub const CLIENT_RETRY_MS: u64 = 200;

/// Additional latency in each direction of a slow link: an intercontinental connection.
pub const DELAY_MS: u64 = 150;
/// Packet loss of a bad link.
pub const LOSS_PERCENT: u32 = 20;
/// Latency of a slow disk. Below the election timeout, so that the disk does not count as hung.
pub const SLOW_DISK_MS: u64 = 500;
/// Offset of a wrong clock.
pub const CLOCK_MS: i64 = 3_600_000;
