//! Timeouts and limits of the store workload.

use std::time::Duration;

/// The polling interval for conditions.
pub const POLL: Duration = Duration::from_millis(20);
/// Timeout for a client request, after which its outcome is unknown.
pub const CALL: Duration = Duration::from_secs(2);
/// A client's pause between requests, which gives a few hundred requests per second in total.
pub const THINK: Duration = Duration::from_millis(8);
/// Pause after a failed request. Each failure has an unknown outcome, and many of those make a history
/// expensive to check.
pub const AFTER_FAILURE: Duration = Duration::from_millis(100);
/// Timeout for all watches to catch up after the load has stopped (invariant S3).
pub const WATCHES: Duration = Duration::from_secs(10);
/// Number of keys, small so that clients conflict.
pub const KEYS: usize = 4;
