//! The timers that decide how the failure of one machine is detected and recovered from.
//!
//! The store, the API servers, the controllers and the agents each wait for one another, so a timer is only
//! right in relation to the others. This module has the values, from the store upward. [`bounds`] derives the
//! recovery times from them, and asserts each relation at compile time. The table in the book's "Failure
//! behavior" section is generated from those bounds.
//!
//! Where a timer is a setting, this is its default. The store and the registry cannot depend on this crate, so
//! the server passes them these values or asserts that theirs are equal.

pub mod bounds;
#[cfg(test)]
mod tests;

use std::time::Duration;

use retry::Policy;

// The store.

/// Interval between the store leader's heartbeats, as in etcd.
pub const STORE_HEARTBEAT: Duration = Duration::from_millis(100);
/// Minimum election timeout, as in etcd. A leader whose disk stalls for this long steps down.
pub const STORE_ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout of a store read or write. The store derives it from the election timeout.
pub const STORE_REQUEST_TIMEOUT: Duration = Duration::from_secs(7);
/// Interval between a member's checks of its free disk space. A full leader then transfers its leadership.
pub const STORE_SPACE_CHECK: Duration = Duration::from_secs(2);

// API servers.

/// Interval at which a server compares its caches with the store.
pub const STALE_CHECK: Duration = Duration::from_millis(500);
/// Time without a response from the store after which a server rejects requests and closes its watches.
pub const STALE_AFTER: Duration = Duration::from_secs(5);
/// Interval at which the holder of the virtual IP checks its own readiness, then renews and announces it.
pub const VIRTUAL_IP_RENEWAL: Duration = Duration::from_millis(500);
/// A server that cannot serve a read within this time releases the virtual IP.
pub const VIRTUAL_IP_READY_TIMEOUT: Duration = Duration::from_secs(2);
/// The kernel removes the virtual IP this long after its last renewal, in case the holder was killed or hangs.
/// Until then, both the old and the new holder respond on the address, and the new holder's announcements
/// correct the neighbor caches.
pub const VIRTUAL_IP_LIFETIME: Duration = Duration::from_secs(4);
/// Interval and timeout of the other servers' probes of the virtual IP. They share a link with its holder.
pub const VIRTUAL_IP_PROBE: Duration = Duration::from_millis(250);
/// Duration of a server's Lease, after which it is removed from the `kubernetes` Service.
pub const SERVER_LEASE: Duration = Duration::from_secs(10);
/// Interval and timeout of the servers' probes of each other's API port.
pub const SERVER_PROBE: Duration = Duration::from_secs(1);
/// How many times a server or a plugin renews its Lease within the Lease's duration.
pub const RENEWALS_PER_LEASE: u32 = 5;

// Leader election of the scheduler, the controllers and other plugins.

/// Duration of a leader election Lease.
pub const LEADER_LEASE: Duration = Duration::from_secs(10);
/// Minimum timeout for acquiring or renewing a leader election Lease.
pub const LEADER_CALL_TIMEOUT_MIN: Duration = Duration::from_secs(3);
/// Interval between a standby's TCP probes of the leader's process.
pub const LEADER_PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout of one TCP probe of the leader.
pub const LEADER_PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Consecutive failed probes after which the leader's machine counts as unreachable. A single failure may be
/// packet loss.
pub const LEADER_PROBE_FAILURES: u32 = 2;

// A client's choice of server.

/// Connection timeout. Short, so that a dead server does not delay failover.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Idle time before an active connection is pinged. The client fails over from a frozen server within this
/// interval plus [`KEEP_ALIVE_TIMEOUT`]. It exceeds half of [`NODE_LEASE_INTERVAL`], so that a node sends only
/// one ping between two renewals.
pub const KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(5_250);
/// Timeout for a ping response or a TLS handshake.
pub const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_millis(4_750);
/// A stall of a cluster's only server must last longer than this before its nodes reconnect. Each reconnect
/// costs the server a TLS handshake and the node's watches.
pub const LONE_STALL_MAX: Duration = Duration::from_secs(20);
/// Replaces [`KEEP_ALIVE_INTERVAL`] for a client with a single server address.
pub const LONE_KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(12);
/// Replaces [`KEEP_ALIVE_TIMEOUT`] for a client with a single server address.
pub const LONE_KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(28);
/// Minimum interval between reconnects to a client's only address, which may be a load balancer.
pub const REDIAL_PAUSE: Duration = Duration::from_secs(10);
/// How long a client does not try other servers after a timeout or a 503 made it fail over, if its calls keep
/// failing. It does not apply to a node's Lease.
pub const TRIAL_PAUSE: Duration = Duration::from_secs(5);
/// Replaces [`TRIAL_PAUSE`] while only some calls fail, as with an overloaded store or a slow aggregated API
/// server. Any server then passes a trial, so failing over only restarts watches.
pub const SPORADIC_TRIAL_PAUSE: Duration = Duration::from_secs(60);
/// Consecutive failed reads or writes after which [`TRIAL_PAUSE`] applies.
pub const PERSISTENT_FAILURES_MIN: u32 = 3;

// A node's heartbeat.

/// Interval between the renewals of a node's Lease, as in the kubelet.
pub const NODE_LEASE_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout of one renewal. The kubelet's 10 s would leave no time for [`NODE_LEASE_FAILURES`].
pub const NODE_LEASE_TIMEOUT: Duration = Duration::from_secs(8);
/// After a failed renewal, a node does not fail over to a server that takes longer than this. That server is
/// overloaded too, and the restarted watches of thousands of nodes would sustain the overload.
pub const NODE_LEASE_TRIAL_MAX: Duration = Duration::from_secs(2);
/// Time from the start of a failed renewal to the next attempt. The maximum is the kubelet's.
pub const NODE_LEASE_RETRY: Policy = retry::REQUEST.up_to(Duration::from_secs(7));
/// Renewals that one failed server can cost a node: one on a healthy server during the election, one at the
/// failed server's own address, and one at the virtual IP. A node with a single address reconnects after this
/// many.
pub const NODE_LEASE_FAILURES: u32 = 3;
/// Interval at which the supervisor checks whether the server or the agent has exited. An adopted process may
/// not be its child, so its exit raises no SIGCHLD.
pub const SUPERVISOR_POLL: Duration = Duration::from_millis(250);
/// Backoff for restarting a server or an agent that has exited.
pub const SUPERVISOR_RESTART: Policy = retry::RESTART.up_to(Duration::from_secs(10));
/// Timeout of the supervisor's health probe of a server or an agent.
pub const SUPERVISOR_PROBE_TIMEOUT: Duration = Duration::from_secs(5);

// The node lifecycle controller.

/// Time without a heartbeat after which a node is `NotReady`. It is also the duration of the node's Lease.
pub const NODE_GRACE: Duration = Duration::from_secs(40);
/// Interval between node health checks, as in Kubernetes.
pub const NODE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between node health checks while any node is suspected to have failed.
pub const NODE_CHECK_INTERVAL_MIN: Duration = Duration::from_millis(500);
/// A gap this long between health checks restarts every node's grace period, because nodes may have to
/// reconnect.
pub const NODE_CHECK_OUTAGE: Duration = Duration::from_secs(10);
/// Time without a heartbeat after which a node is suspect.
pub const NODE_OVERDUE: Duration = Duration::from_secs(15);
/// How long a node has to renew its Lease after the controller requests a renewal. This is long enough for
/// TCP to retransmit a lost segment three times.
pub const NODE_RESPONSE_TIMEOUT: Duration = Duration::from_millis(2500);
/// Timeout for the controller's direct node probe. Long enough for TCP to retransmit a lost SYN once.
pub const NODE_PROBE_TIMEOUT: Duration = Duration::from_millis(1200);
/// Percentage of the grace period that must elapse before a node confirmed as down may be tainted. The delay
/// prevents evictions during a short network outage.
pub const NODE_DOWN_GRACE_PERCENT: u32 = 70;
/// How long a pod tolerates a failed node, as set by the `DefaultTolerationSeconds` admission plugin.
pub const DEFAULT_TOLERATION: Duration = Duration::from_secs(300);

// Nodes that probe each other.

/// Interval between probes of a neighbor, which is another node that the controller assigns to a node.
pub const NEIGHBOR_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for one attempt to reach a neighbor. Longer than the round-trip time between any two places on
/// Earth.
pub const NEIGHBOR_PROBE_TIMEOUT: Duration = Duration::from_millis(700);
/// Retries after a failed neighbor probe. At 20% packet loss, only one probe in two million fails all nine
/// attempts.
pub const NEIGHBOR_RETRIES: u32 = 8;
/// Interval between the starts of those retries.
pub const NEIGHBOR_RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Interval and timeout for probing the nodes that have a higher priority for a pool address. The holder
/// renews the address at the same interval.
pub const POOL_PROBE: Duration = Duration::from_millis(500);
/// Consecutive missed probes after which a node loses its pool addresses. A single lost packet causes no
/// failover.
pub const POOL_PROBE_FAILURES: u32 = 3;
/// The kernel removes a pool address that is not renewed within this time, for example after the agent is
/// killed.
pub const POOL_ADDRESS_LIFETIME: Duration = Duration::from_secs(3);
/// Number of probe intervals for which a newly acquired pool address is announced.
pub const POOL_ANNOUNCEMENTS: u32 = 8;

// A node's resources.

/// Interval between checks of the eviction signals, such as free disk space.
pub const PRESSURE_CHECK: Duration = Duration::from_secs(10);
/// How long a pressure condition persists after it was last observed, to prevent flapping, as in the kubelet.
pub const PRESSURE_TRANSITION: Duration = Duration::from_secs(300);
