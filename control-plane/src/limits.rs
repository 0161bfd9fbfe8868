//! Bounds and intervals of a server.

use std::time::Duration;

/// Wait between two tries of a step of the start that needs a leader of the store.
pub(crate) const START_RETRY: Duration = Duration::from_millis(50);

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
