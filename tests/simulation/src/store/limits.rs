//! Limits of the store simulation. Times are simulated.

use std::time::Duration;

use store::Sizes;

/// The simulation step, shorter than any interval that matters to Raft.
pub const TICK: Duration = Duration::from_millis(1);
/// Deadline for a new cluster to serve requests: one or two elections.
pub const BOOT_MS: u64 = 10_000;
/// Deadline for serving and converging after all faults are healed. Connections that lost a segment take
/// three seconds to time out, and a damaged member must be removed first.
pub const CONVERGE_MS: u64 = 40_000;
/// Interval between samples of the members' states.
pub const SAMPLE_MS: u64 = 250;
/// The Raft heartbeat interval: short compared with a run, and long compared with message latency.
pub const HEARTBEAT_MS: u64 = 50;
/// The Raft election timeout.
pub const ELECTION_MS: u64 = 300;
/// Maximum message latency on a healthy network.
pub const LATENCY_MS: u64 = 4;
/// Maximum duration of a power outage.
pub const POWER_BACK_MS: u64 = 200;
/// Maximum number of segments in flight per simulated connection.
pub const SEGMENTS: usize = 4096;
/// Size limits large enough that state flushes are triggered by the number of log entries.
pub const BY_ENTRIES: Sizes = Sizes {
    log_segment_bytes: 64 << 10,
    log_keep_bytes: 64 << 20,
    log_keep_absent_ms: ABSENT_MS,
    snapshot_bytes: 64 << 20,
};
/// Size limits small enough that state flushes are triggered by the number of bytes, and that the log retains
/// few entries.
pub const BY_BYTES: Sizes = Sizes {
    log_segment_bytes: 8 << 10,
    log_keep_bytes: 16 << 10,
    log_keep_absent_ms: ABSENT_MS,
    snapshot_bytes: 8 << 10,
};
/// How long the log retains entries for an absent member: short enough that some members need a snapshot.
const ABSENT_MS: u64 = 200;
/// Number of clients that put, delete, swap and get.
pub const CLIENTS: usize = 5;
/// Number of clients that hold leases. Only one, because leases that expire together share a revision, and
/// the checkers assume one change per revision.
pub const LESSEES: usize = 1;
/// Minimum number of successful requests for a valid run.
pub const CALLS_MIN: usize = 60;
/// Step limit of the linearizability search. The search rarely backtracks, because unknown request outcomes
/// are resolved from the change log first.
pub const STEPS: u64 = 3_000_000;
/// Timeout for an operator command, including retries.
pub const ORDER: Duration = Duration::from_secs(15);
/// Pause between attempts of an operator command.
pub const ORDER_PAUSE: Duration = Duration::from_millis(150);
/// Number of reads sent to the old leader during a leadership transfer. They span about the time that it
/// needs to learn of the new leader.
pub const HAND_OVER_READS: usize = 12;
/// Pause between reads during a leadership transfer, longer than a round trip.
pub const HAND_OVER_PAUSE: Duration = Duration::from_millis(20);
/// Real time without a step after which a simulation counts as hung. A whole run takes a few tenths of a
/// second, or ten times that without optimization.
pub const STEP_MAX: Duration = Duration::from_secs(60);
