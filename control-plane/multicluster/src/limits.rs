//! Membership limits and timeouts. Each cluster set feature defines its own limits next to its code.

use std::time::Duration;

/// Maximum members per cluster set. Each watches the objects of all others, so the hub's load grows
/// quadratically.
pub const MEMBERS_MAX: usize = 32;

/// Maximum length of a member name, which is embedded in the names of namespaces, Leases and EndpointSlices.
pub const NAME_LENGTH_MAX: usize = 40;

/// Minimum IPv4 and IPv6 prefix length of a member's CIDRs. A wider CIDR would route non-pod traffic into the
/// tunnel.
pub const PREFIX_LENGTH_MIN: (u8, u8) = (8, 32);

/// Maximum length of a URL or version that a member reports.
pub const CLAIM_LENGTH_MAX: usize = 256;

/// Interval between renewals of a member's Lease.
pub const RENEW_PERIOD: Duration = Duration::from_secs(3);

/// Timeout for one renewal, so that a lost request does not block the next.
pub const RENEW_TIMEOUT: Duration = Duration::from_secs(5);

/// Time without a Lease renewal after which a member is unhealthy. It spans five renewal periods, and exceeds
/// the time needed to fail over from a dead hub server.
pub const HEALTH_GRACE: Duration = Duration::from_secs(15);

/// Time without a Lease renewal after which a member counts toward the hub's check for mass failure. It is
/// shorter than [`HEALTH_GRACE`], so that the hub notices that several members were lost together before it
/// marks the first one unhealthy.
pub const HEALTH_QUIET: Duration = Duration::from_secs(9);

/// Grace period for members to reconnect after a hub start, stall or network partition.
pub const HEALTH_RECOVERY: Duration = Duration::from_secs(20);

/// Maximum time for which the hub assumes that it is isolated when most members stop renewing their Leases.
/// After that, it marks those members unhealthy.
pub const HEALTH_HOLD_MAX: Duration = Duration::from_secs(300);

/// Interval between the hub's checks of member Leases.
pub const HEALTH_PERIOD: Duration = Duration::from_secs(1);

/// Resync interval for a member's namespace, permissions and quota.
pub const RESYNC_PERIOD: Duration = Duration::from_secs(300);

/// Retry delay after a startup failure, and for a join whose namespace is still terminating.
pub const RETRY_PERIOD: Duration = Duration::from_secs(2);

/// Polling interval while a CLI command waits for its result, or for a CRD to become established.
pub const POLL_PERIOD: Duration = Duration::from_millis(200);

/// Timeout for one step of a command, and for a CRD to become established.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(90);

/// How long `leave` and `status` wait for the hub before continuing without it.
pub const HUB_TIMEOUT: Duration = Duration::from_secs(10);

/// Lifetime of a member's credential, by the hub's clock.
pub const CREDENTIAL_LIFETIME: Duration = Duration::from_secs(90 * 24 * 3600);

/// Age at which a member's credential is renewed. A member can be offline for the credential's remaining
/// lifetime without losing access.
pub const CREDENTIAL_RENEWAL_AGE: Duration = Duration::from_secs(30 * 24 * 3600);

/// Maximum number of previous credentials that a member retains in case the hub is restored from a backup.
/// Any older credential has expired.
pub const PREVIOUS_CREDENTIALS_MAX: usize = 2;

/// Interval between attempts with previous credentials. Each attempt appears in the hub's audit log.
pub const CREDENTIAL_RETRY_PERIOD: Duration = Duration::from_secs(30);
