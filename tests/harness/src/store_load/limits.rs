//! The bounds of the store workload.

use std::time::Duration;

/// How often a condition is looked at.
pub const POLL: Duration = Duration::from_millis(20);
/// Longest for one call of a client. Beyond it the outcome is unknown.
pub const CALL: Duration = Duration::from_secs(2);
/// Pause of a client between calls: some hundreds of calls a second from all of them.
pub const THINK: Duration = Duration::from_millis(8);
/// Pause after a call that failed: each leaves a call of unknown outcome, and many of those are hard to judge.
pub const AFTER_FAILURE: Duration = Duration::from_millis(100);
/// Longest for every watch to reach the head after the load has ended (W13).
pub const WATCHES: Duration = Duration::from_secs(10);
/// Keys they share: few, so that they meet.
pub const KEYS: usize = 4;
