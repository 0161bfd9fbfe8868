//! Bounds and intervals.

use std::time::Duration;

/// Poll interval for the store's feature level while a server emulates an earlier Kubernetes version. This
/// bounds the time during which servers serve different versions.
pub(crate) const VERSION_POLL: Duration = Duration::from_millis(250);
/// How often certificates are checked for renewal. This bounds the outage after a wrong clock is corrected.
pub(crate) const RENEWAL_CHECK: Duration = Duration::from_secs(10);
/// Maximum number of cross certificates that servers present. A pod that reads `ca.crt` only once keeps
/// working for this many CA rotations. rustls limits chains to six.
pub(crate) const CROSS_CERTIFICATES_MAX: usize = 4;
/// Poll interval while the local member catches up with the leader.
#[cfg(feature = "backups")]
pub(crate) const CATCH_UP_POLL: Duration = Duration::from_millis(50);
