//! The bounds and times of membership. Each part has its own beside its code.

use std::time::Duration;

/// Members of one set. Each watches what all others publish, so the hub's work grows with the square of this.
pub const MEMBERS_MAX: usize = 32;

/// Characters of a member's name. It is a part of the names of namespaces, Leases and EndpointSlices.
pub const NAME_LENGTH_MAX: usize = 40;

/// Shortest prefix of a member's CIDRs, for IPv4 and IPv6. A wider one would draw traffic that is not for pods into the tunnel.
pub const PREFIX_LENGTH_MIN: (u8, u8) = (8, 32);

/// Characters of a URL or a version that a member reports.
pub const CLAIM_LENGTH_MAX: usize = 256;

/// Time between two renewals of a member's Lease.
pub const RENEW_PERIOD: Duration = Duration::from_secs(3);

/// Time for one renewal. The next must not wait behind one that is lost.
pub const RENEW_TIMEOUT: Duration = Duration::from_secs(5);

/// Silence after which a member is unhealthy: five renewals, and longer than a member needs to leave a dead server of the hub.
pub const HEALTH_GRACE: Duration = Duration::from_secs(15);

/// Silence from which a member counts as quiet. Members that are lost together are all quiet before the first is unhealthy.
pub const HEALTH_QUIET: Duration = Duration::from_secs(9);

/// Time that members have to reconnect after the hub has started, stalled or been cut off.
pub const HEALTH_RECOVERY: Duration = Duration::from_secs(20);

/// How long the hub suspects itself when most members are quiet. After that it reports what it sees.
pub const HEALTH_HOLD_MAX: Duration = Duration::from_secs(300);

/// Time between two looks of the hub at the Leases.
pub const HEALTH_PERIOD: Duration = Duration::from_secs(1);

/// Time after which the hub checks a member's namespace, rights and quota again.
pub const RESYNC_PERIOD: Duration = Duration::from_secs(300);

/// Wait after a failure to start, and before a join under a name whose namespace is still being deleted.
pub const RETRY_PERIOD: Duration = Duration::from_secs(2);

/// Time between two looks of a command, or at a CRD that is not established yet.
pub const POLL_PERIOD: Duration = Duration::from_millis(200);

/// How long a command waits for one step, and how long a CRD may take.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(90);

/// How long `leave` and `status` wait for the hub, without which they work too.
pub const HUB_TIMEOUT: Duration = Duration::from_secs(10);

/// Lifetime of a member's credential, by the hub's clock.
pub const CREDENTIAL_LIFETIME: Duration = Duration::from_secs(90 * 24 * 3600);

/// Age at which a credential is replaced. A member can be offline for the rest of the lifetime.
pub const CREDENTIAL_RENEWAL_AGE: Duration = Duration::from_secs(30 * 24 * 3600);

/// Replaced credentials that a member keeps for a hub that is restored from a backup. Older ones have expired.
pub const PREVIOUS_CREDENTIALS_MAX: usize = 2;

/// Time between two attempts with those credentials, each of which the hub's audit log records.
pub const CREDENTIAL_RETRY_PERIOD: Duration = Duration::from_secs(30);
