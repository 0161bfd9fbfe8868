//! The recovery times that follow from the timers, and the relations that the timers must satisfy.
//!
//! Each bound counts from the failure of one machine of a small cluster. It assumes the worst moment, and that
//! the machine led both the store and the controllers. Requests to healthy machines are assumed to take no
//! time. Public bounds are rounded up to whole seconds.

use std::time::Duration;

#[cfg_attr(
    not(test),
    expect(clippy::wildcard_imports, reason = "the relations involve nearly all timers")
)]
use super::*;

/// The store randomizes its election timeout by up to a quarter.
const ELECTION: Duration = fraction(STORE_ELECTION_TIMEOUT, 5, 4);
/// One timeout to suspect the leader, one to elect a successor, and one for a split vote.
const STORE_FAILOVER: Duration = times(3, ELECTION);
/// Interval at which a plugin's leader renews its Lease, and standbys read it.
const LEADER_POLL: Duration = fraction(LEADER_LEASE, 1, RENEWALS_PER_LEASE);
/// A standby needs one read to see the last renewal of an unreachable leader, and then a missed renewal.
const UNREACHABLE_LEADER_FAILOVER: Duration =
    sum(&[STORE_FAILOVER, LEADER_POLL, fraction(LEADER_POLL, 3, 2)]);
/// A failed probe and all its retries.
const NEIGHBOR_REPORT: Duration = sum(&[
    NEIGHBOR_PROBE_INTERVAL,
    times(2, NEIGHBOR_PROBE_TIMEOUT),
    times(NEIGHBOR_RETRIES - 1, NEIGHBOR_RETRY_INTERVAL),
]);
/// Time without a heartbeat after which a node that is confirmed as down is tainted.
const NODE_DOWN_GRACE: Duration = fraction(NODE_GRACE, NODE_DOWN_GRACE_PERCENT, 100);
/// The longest time from the start of a failed renewal of a node's Lease to the start of the next.
const NODE_LEASE_ATTEMPT: Duration = max(NODE_LEASE_TIMEOUT, NODE_LEASE_RETRY.max());

/// Until a healthy server serves the virtual IP. A full disk takes the longest to notice.
pub const VIRTUAL_IP_FAILOVER: Duration = total(&[STORE_SPACE_CHECK, STORE_FAILOVER, VIRTUAL_IP_RENEWAL]);
/// Until a server that has lost the store rejects requests and closes its watches.
pub const STALE_SERVER: Duration = total(&[STALE_AFTER, STALE_CHECK]);
/// Until a server that cannot renew its Lease is no longer an endpoint of the `kubernetes` Service. The other
/// servers may first wait for a request to the failed leader.
pub const SERVER_ENDPOINT_REMOVAL: Duration =
    total(&[STORE_REQUEST_TIMEOUT, SERVER_LEASE, times(2, SERVER_PROBE)]);
/// Until another server runs the scheduler and the controllers. Standbys count again after an election, and
/// need one read to see the last renewal and one to see the expiry.
pub const PLUGIN_FAILOVER: Duration = total(&[STORE_FAILOVER, LEADER_LEASE, times(2, LEADER_POLL)]);
/// The longest time between two renewals of a healthy node's Lease.
pub const NODE_LEASE_GAP: Duration =
    total(&[NODE_LEASE_INTERVAL, times(NODE_LEASE_FAILURES, NODE_LEASE_ATTEMPT), CONNECT_TIMEOUT]);
/// Until another node announces the pool addresses of a dead node.
pub const POOL_ADDRESS_FAILOVER: Duration = total(&[times(POOL_PROBE_FAILURES + 2, POOL_PROBE)]);
/// Until the pods of a powered-off or disconnected node are marked not ready, and Services stop using them.
/// The controller needs one check each to probe the node, to request a heartbeat and to mark the node.
pub const NODE_UNREACHABLE: Duration = total(&[
    max(UNREACHABLE_LEADER_FAILOVER, sum(&[max(NEIGHBOR_REPORT, VIRTUAL_IP_FAILOVER), CONNECT_TIMEOUT])),
    NODE_PROBE_TIMEOUT,
    NODE_RESPONSE_TIMEOUT,
    times(3, NODE_CHECK_INTERVAL_MIN),
]);
/// Until the stateless replicas of such a node are rescheduled. A new controller starts counting from zero.
pub const FAST_REPLACEMENT: Duration =
    total(&[UNREACHABLE_LEADER_FAILOVER, NODE_DOWN_GRACE, NODE_CHECK_INTERVAL, NODE_CHECK_INTERVAL_MIN]);
/// Until a node is `NotReady` if its machine responds but its agent does not renew the Lease. The controller
/// needs one check to see the last renewal and one to see the expiry.
pub const NODE_NOT_READY: Duration = total(&[PLUGIN_FAILOVER, NODE_GRACE, times(2, NODE_CHECK_INTERVAL)]);
/// Until the pods of a failed node are evicted, if they have the default toleration.
pub const EVICTION: Duration = total(&[NODE_NOT_READY, DEFAULT_TOLERATION]);
/// From freeing a node's disk until it accepts pods again.
pub const DISK_PRESSURE_RECOVERY: Duration = total(&[PRESSURE_TRANSITION, PRESSURE_CHECK]);

/// Fails the build, with the reason as the message, unless each duration is shorter than its counterpart.
macro_rules! relations {
    ($($shorter:expr => $longer:expr, $reason:literal;)*) => {
        $(const _: () = assert!($shorter.as_nanos() < $longer.as_nanos(), $reason);)*
    };
}

// Each row is `shorter => longer, reason`.
relations! {
    times(3, STORE_HEARTBEAT) => STORE_ELECTION_TIMEOUT,
        "a few lost heartbeats must not cause an election";
    STORE_FAILOVER => STORE_REQUEST_TIMEOUT,
        "a request must be able to wait for a new store leader";
    sum(&[STORE_FAILOVER, STALE_CHECK]) => STALE_AFTER,
        "an election must not make the healthy servers close their watches";
    sum(&[STORE_FAILOVER, fraction(SERVER_LEASE, 1, RENEWALS_PER_LEASE), times(2, SERVER_PROBE)]) => SERVER_LEASE,
        "an election must not remove a healthy server from the kubernetes Service";

    sum(&[VIRTUAL_IP_RENEWAL, VIRTUAL_IP_READY_TIMEOUT]) => VIRTUAL_IP_LIFETIME,
        "the virtual IP must not expire on a holder that is slow but ready";
    VIRTUAL_IP_LIFETIME => VIRTUAL_IP_FAILOVER,
        "a hung holder must have lost the virtual IP when the failover is said to be complete";
    VIRTUAL_IP_PROBE => STORE_ELECTION_TIMEOUT,
        "one lost probe of the virtual IP must not cause an election";

    sum(&[STORE_FAILOVER, times(2, LEADER_POLL)]) => LEADER_LEASE,
        "an election in the store must not cost a healthy plugin its leadership";
    times(2, ELECTION) => LEADER_CALL_TIMEOUT_MIN,
        "a renewal must be able to wait for an election";
    times(LEADER_PROBE_FAILURES, sum(&[LEADER_PROBE_INTERVAL, LEADER_PROBE_TIMEOUT])) => fraction(LEADER_POLL, 3, 2),
        "a standby must know that the leader is unreachable by the time that it misses a renewal";

    NODE_LEASE_GAP => NODE_GRACE,
        "a node must find a server that writes its Lease before the Lease expires";
    STORE_REQUEST_TIMEOUT => NODE_LEASE_TIMEOUT,
        "a node must not abandon a renewal that a slow store can still complete";
    sum(&[CONNECT_TIMEOUT, KEEP_ALIVE_TIMEOUT]) => NODE_LEASE_TIMEOUT,
        "connecting to a frozen server must cost at most one renewal";
    STORE_FAILOVER => NODE_LEASE_TIMEOUT,
        "an election must cost at most one renewal";
    NODE_GRACE => SPORADIC_TRIAL_PAUSE,
        "other calls must not lead a node back to a server that failed its Lease within the same grace period";
    sum(&[KEEP_ALIVE_INTERVAL, times(2, KEEP_ALIVE_TIMEOUT), CONNECT_TIMEOUT, retry::RECONNECT.max()]) => NODE_GRACE,
        "a node's watches must get past both addresses of a frozen server while the node counts as ready";
    TRIAL_PAUSE => LEADER_LEASE,
        "a plugin in its own process must be able to leave a second failing server before its Lease expires";
    LONE_STALL_MAX => LONE_KEEP_ALIVE_TIMEOUT,
        "pings must not make all nodes reconnect to a stalled sole server";
    LONE_STALL_MAX => times(NODE_LEASE_FAILURES, NODE_LEASE_TIMEOUT),
        "renewals must not make all nodes reconnect to a stalled sole server";
    NODE_LEASE_INTERVAL => times(2, KEEP_ALIVE_INTERVAL),
        "a node must send only one ping between two renewals";
    NODE_LEASE_INTERVAL => LONE_KEEP_ALIVE_INTERVAL,
        "renewals must make pings of a sole server unnecessary";
    sum(&[NODE_LEASE_INTERVAL, REDIAL_PAUSE, times(2, NODE_LEASE_ATTEMPT)]) => NODE_GRACE,
        "a node must get a second connection through a load balancer before its Lease expires";
    sum(&[NODE_LEASE_INTERVAL, SUPERVISOR_POLL, SUPERVISOR_RESTART.max(), NODE_LEASE_ATTEMPT]) => NODE_GRACE,
        "an agent that crashed must be running again before its Lease expires";
    STORE_FAILOVER => SUPERVISOR_PROBE_TIMEOUT,
        "an election must not make a healthy machine fail its health probe";

    sum(&[NODE_LEASE_INTERVAL, STORE_FAILOVER]) => NODE_OVERDUE,
        "an election must not make healthy nodes suspect";
    STORE_FAILOVER => NODE_CHECK_OUTAGE,
        "an election must not restart the grace period of a failed node";
    CONNECT_TIMEOUT => NODE_RESPONSE_TIMEOUT,
        "a node that is asked for a heartbeat must have time to get past a dead server";
    NODE_UNREACHABLE => NODE_DOWN_GRACE,
        "a dead node's pods must be out of their Services before they are replaced";
    sum(&[NODE_OVERDUE, NODE_LEASE_INTERVAL]) => NODE_DOWN_GRACE,
        "all nodes that failed together must be overdue before the first is tainted";
    NODE_DOWN_GRACE => NODE_GRACE,
        "confirming that a node is down must speed up its replacement";

    times(2, POOL_PROBE) => POOL_ADDRESS_LIFETIME,
        "a pool address must survive one late renewal";
    POOL_ADDRESS_LIFETIME => times(POOL_ANNOUNCEMENTS, POOL_PROBE),
        "a pool address must be announced until it has expired on its previous holder";
}

const fn sum(parts: &[Duration]) -> Duration {
    match parts {
        [] => Duration::ZERO,
        [first, rest @ ..] => first.saturating_add(sum(rest)),
    }
}

/// The sum, rounded up to whole seconds.
const fn total(parts: &[Duration]) -> Duration {
    let exact = sum(parts);
    Duration::from_secs(exact.as_secs() + (exact.subsec_nanos() > 0) as u64)
}

const fn times(count: u32, each: Duration) -> Duration {
    each.saturating_mul(count)
}

const fn fraction(whole: Duration, numerator: u32, denominator: u32) -> Duration {
    times(numerator, whole).checked_div(denominator).expect("the denominator is not zero")
}

const fn max(a: Duration, b: Duration) -> Duration {
    if a.as_nanos() > b.as_nanos() { a } else { b }
}
