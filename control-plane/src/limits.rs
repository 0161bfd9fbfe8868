//! Bounds and intervals of a server.

use std::time::Duration;

/// Wait between two tries of a step of the start that needs a leader of the store.
pub(crate) const START_RETRY: Duration = Duration::from_millis(50);

/// Default start timeout. It exceeds [`CRD_TIMEOUT`], whose error is more specific.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(300);
/// Interval at which a starting server logs its stage. A normal start finishes sooner.
pub(crate) const START_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Time allowed for a graceful stop. Draining requests and flushing the audit log can take 20 seconds.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// Time allowed for aborted tasks to exit. Only a task that blocks its thread needs longer.
pub(crate) const ABORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Wait between two looks at a CustomResourceDefinition that is not established yet. Usually the second look finds that it is.
pub(crate) const CRD_POLL: Duration = Duration::from_millis(5);
/// Longest time to install one CustomResourceDefinition: enough for several elections and webhook timeouts.
pub(crate) const CRD_TIMEOUT: Duration = Duration::from_secs(120);
/// Most servers of a cluster in one process. More members of a Raft group only make it slower.
pub(crate) const CLUSTER_SERVERS_MAX: usize = 9;

/// Seconds for which the store keeps every revision, size permitting. Retention by resource goes on from there.
/// Lists are continued for five minutes.
pub(crate) const HISTORY_WINDOW_S: u64 = 600;

/// The shortest such window. Watches that were cut off resume within it.
pub(crate) const HISTORY_WINDOW_S_MIN: u64 = 60;
