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
/// Health checks that one port answers at once; further ones wait in the kernel's backlog.
#[cfg(feature = "proxy")]
pub const HEALTH_CHECKS_MAX: usize = 64;
/// Time that one health check may take.
#[cfg(feature = "proxy")]
pub const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// Bytes that are read of its request.
#[cfg(feature = "proxy")]
pub const HEALTH_CHECK_BYTES_MAX: u64 = 8 * 1024;
/// Wait before a port that is taken, or has failed, is tried again.
#[cfg(feature = "proxy")]
pub const LISTEN_RETRY: Duration = Duration::from_secs(1);
/// How long the rules of services may be behind before the node counts as unhealthy; kube-proxy's default.
#[cfg(feature = "proxy")]
pub const RULES_BEHIND_MAX: Duration = Duration::from_secs(60);
