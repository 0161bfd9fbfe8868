//! Server limits, timeouts and intervals.

use std::time::Duration;

/// Default start timeout. It is longer than [`CRD_TIMEOUT`], so that a stuck CRD installation is reported
/// with its more specific error.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(300);
/// Interval at which a starting server logs its stage. A normal start finishes sooner.
pub(crate) const START_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Time allowed for a graceful stop. Draining requests and flushing the audit log can take 20 seconds.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// Poll interval while waiting for a CRD to become established. The second poll usually succeeds.
pub(crate) const CRD_POLL: Duration = Duration::from_millis(5);
/// Timeout for installing one CRD: enough for several elections and webhook timeouts.
pub(crate) const CRD_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum number of servers in an in-process cluster. More Raft members only slow it down.
pub(crate) const CLUSTER_SERVERS_MAX: usize = 9;

/// Default history window in seconds. The store retains every revision for this long, size permitting, and
/// per-resource retention applies after that. The window covers the five minutes for which a paginated list
/// can be continued.
pub(crate) const HISTORY_WINDOW_S: u64 = 600;

/// Minimum history window in seconds, long enough for disconnected watches to resume.
pub(crate) const HISTORY_WINDOW_S_MIN: u64 = 60;

/// Threads of a store member that can have peers. With two, applying a batch does not delay heartbeats.
pub(crate) const STORE_THREADS: usize = 2;
/// How long an idle thread of the blocking pool lives. The threads take turns, so with tokio's default of
/// 10 s, a few tasks per second keep dozens alive after a burst, each with its stack and allocator cache.
pub(crate) const BLOCKING_THREAD_KEEP_ALIVE: Duration = Duration::from_secs(2);
