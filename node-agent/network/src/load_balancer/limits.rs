//! Load balancer limits and intervals, with units and rationale.

use std::time::Duration;

/// Debounce delay before planning, because object changes arrive in bursts.
pub const PLAN_DELAY: Duration = Duration::from_millis(100);
/// Interval and timeout for probing the nodes that have a higher priority than this one for a load balancer
/// address.
pub const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// Consecutive missed probes after which a node is considered dead. A single lost packet causes no failover,
/// and a dead node loses its addresses within three seconds.
pub const PROBES_MISSED_MAX: u32 = 3;
/// Address lifetime. The kernel removes an address that is not renewed within this time, for example after
/// the agent is killed.
pub const ADDRESS_LIFETIME: Duration = Duration::from_secs(3);
/// Number of probe intervals for which a newly acquired load balancer address is announced. Announcements are
/// repeated because packets can be lost, and continue until the address has expired on the previous node.
pub const ANNOUNCEMENTS: u32 = 8;
/// Number of probe intervals between periodic announcements of a load balancer address. They correct neighbor
/// caches after two nodes have held the same address.
pub const ANNOUNCEMENT_ROUNDS: u32 = 20;
