//! Bounds of the network, with unit, value and reason.

use std::time::Duration;

/// Pods that may wait for their rules at once; a node has a few hundred at most, and more only wait longer.
#[cfg(feature = "proxy")]
pub const ARRIVALS_MAX: usize = 256;
/// How long a pod waits for its rules. A transaction takes some milliseconds; a node that cannot load rules, or has not
/// reached a server yet, must still start its pods.
#[cfg(feature = "proxy")]
pub const ISOLATION_TIMEOUT: Duration = Duration::from_secs(5);
/// First wait after rules could not be loaded.
#[cfg(feature = "proxy")]
pub const LOAD_RETRY_MIN: Duration = Duration::from_millis(200);
/// Longest such wait.
#[cfg(feature = "proxy")]
pub const LOAD_RETRY_MAX: Duration = Duration::from_secs(30);
/// How long connection tracking may take for one answer. It takes microseconds, so this is a kernel that hangs.
pub const CONNTRACK_TIMEOUT: Duration = Duration::from_secs(10);
/// Largest datagram that netlink sends in a list; the kernel stops at this size.
pub const NETLINK_DATAGRAM_BYTES_MAX: usize = 32 * 1024;
