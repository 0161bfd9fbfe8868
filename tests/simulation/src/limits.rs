//! Every bound of the simulator, with its reason. Times are simulated.

use std::ops::RangeInclusive;

/// Longest time for which a host without input is not run. Its timers fire in order and at their own time, but what they send leaves up to
/// this much later. Small against Raft's heartbeat.
pub const IDLE_MS: u64 = 25;
/// How long a packet takes on a healthy link.
pub const LATENCY_MS: RangeInclusive<u64> = 1..=3;
/// How much later a lost packet arrives: TCP's shortest retransmission timeout.
pub const RETRANSMISSION_MS: u64 = 200;
/// Lines of the trace that a failure shows.
pub const TRACE_TAIL: usize = 60;
