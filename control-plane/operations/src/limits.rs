//! Bounds and intervals.

use std::time::Duration;

/// Time between two looks at the store's level while a server emulates an earlier version. Servers differ for no longer than this.
pub(crate) const VERSION_POLL: Duration = Duration::from_millis(250);
/// How often certificates are checked for renewal. This bounds the outage after a wrong clock is corrected.
pub(crate) const RENEWAL_CHECK: Duration = Duration::from_secs(10);
/// Cross certificates that servers present: a pod that has read `ca.crt` once survives so many rotations of the CA. rustls follows
/// chains of six at most.
pub(crate) const CROSS_CERTIFICATES_MAX: usize = 4;
/// Time between two checks of whether the local member has caught up with the leader.
pub(crate) const CATCH_UP_POLL: Duration = Duration::from_millis(50);
