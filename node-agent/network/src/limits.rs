//! Network limits and timeouts, with units and rationale.

use std::time::Duration;

/// Maximum pods queued for their policy rules. A node has a few hundred pods at most, and further pods just
/// wait longer.
#[cfg(feature = "proxy")]
pub const ARRIVALS_MAX: usize = 256;
/// Timeout for installing a new pod's policy rules. A transaction normally takes a few milliseconds.
#[cfg(feature = "proxy")]
pub const ISOLATION_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of nftables rules and sets that one namespace's policies may use on a node. Loading 1,000
/// of them takes 100 ms.
#[cfg(feature = "proxy")]
pub const POLICY_RULES_MAX: usize = 4096;
/// Maximum address and port ranges in one namespace's policy sets. Every run of nft 1.0.6 reads all ranges of
/// all tables, at 7 ms per thousand.
#[cfg(feature = "proxy")]
pub const POLICY_RANGES_MAX: usize = 8192;
/// Maximum pod addresses in one namespace's policy sets: ten selectors that each match 20,000 pods.
#[cfg(feature = "proxy")]
pub const POLICY_ADDRESSES_MAX: usize = 200_000;
/// Maximum label and port name comparisons per plan for one namespace's policies: about 100 ms of work.
#[cfg(feature = "proxy")]
pub const POLICY_STEPS_MAX: usize = 2_000_000;
/// Initial retry delay after a failure to load rules or routes.
pub const LOAD_RETRY_MIN: Duration = Duration::from_millis(200);
/// Maximum retry delay for loading rules or routes. Pods cannot start in the meantime.
pub const LOAD_RETRY_MAX: Duration = Duration::from_secs(3);
/// Timeout for an nftables transaction. 10,000 Services load in well under a second, so a minute indicates a
/// stuck kernel.
pub const LOAD_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum characters kept from nft's error output, which repeats the offending input.
pub const STDERR_CHARS_MAX: usize = 400;
/// Receive buffer for netlink notifications, enough for about 100,000 elements. An overflow counts as an
/// external change, unless our own tables caused it.
pub const NOTIFICATION_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Timeout for a conntrack response. Responses take microseconds, so a timeout indicates a stuck kernel.
pub const CONNTRACK_TIMEOUT: Duration = Duration::from_secs(10);
/// The kernel's maximum datagram size for a netlink dump.
pub const NETLINK_DATAGRAM_BYTES_MAX: usize = 32 * 1024;
/// Maximum concurrent health checks per port. Further connections wait in the kernel's backlog.
#[cfg(feature = "proxy")]
pub const HEALTH_CHECKS_MAX: usize = 64;
/// Timeout for serving one health check.
#[cfg(feature = "proxy")]
pub const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum bytes read from a health check request.
#[cfg(feature = "proxy")]
pub const HEALTH_CHECK_BYTES_MAX: u64 = 8 * 1024;
/// Retry delay for a port that is in use or has failed.
#[cfg(feature = "proxy")]
pub const LISTEN_RETRY: Duration = Duration::from_secs(1);
/// How long Service rules may be out of date before the node reports unhealthy. Matches the kube-proxy
/// default.
#[cfg(feature = "proxy")]
pub const RULES_BEHIND_MAX: Duration = Duration::from_secs(60);
/// Maximum map elements per Service: roughly one per combination of address, port and endpoint. nft loads
/// this many in a second.
#[cfg(feature = "proxy")]
pub const SERVICE_ELEMENTS_MAX: usize = 128 * 1024;
/// Maximum map elements per namespace: twice the need of 5,000 Services with 50 endpoints each.
#[cfg(feature = "proxy")]
pub const NAMESPACE_ELEMENTS_MAX: usize = 512 * 1024;
/// Elements charged per endpoint with session affinity, which needs a set and two rules.
#[cfg(feature = "proxy")]
pub const AFFINITY_ELEMENTS: usize = 32;
/// Maximum endpoints per port that receive traffic. Each distinct endpoint count needs two chains.
#[cfg(feature = "proxy")]
pub const PORT_ENDPOINTS_MAX: usize = 4096;
/// How long the initial sync waits for the traffic claims table.
#[cfg(feature = "proxy")]
pub const CLAIMS_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval for rechecking the ports that host processes listen on, and the Services that nft rejected.
#[cfg(feature = "proxy")]
pub const SERVICES_RECHECK: Duration = Duration::from_secs(5);
/// Delay between an incremental update and the full resync that removes its leftover elements.
#[cfg(feature = "proxy")]
pub const WHOLE_PLAN_DELAY: Duration = Duration::from_secs(30);
/// Maximum rejected Services retried per recheck. Other changes wait in the meantime.
#[cfg(feature = "proxy")]
pub const RECHECKED_SERVICES_MAX: usize = 8;
/// Interval between probe rounds for remote nodes. Also the reply timeout.
#[cfg(feature = "proxy")]
pub const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Number of consecutive missed probes after which a remote node is considered unreachable. With 5% packet
/// loss each way, a false positive occurs once in three hours.
#[cfg(feature = "proxy")]
pub const PROBES_MISSED_MAX: u32 = 4;

/// Number of consecutive replies after which an unreachable node is used again. One reply is not enough,
/// because a recovering path can fail again immediately, for example when both ends start a WireGuard
/// handshake at the same time.
#[cfg(feature = "proxy")]
pub const PROBES_ANSWERED_MIN: u32 = 3;
/// Maximum probes per round, so that the replies fit in a default socket buffer. Additional nodes are probed
/// in rotation.
#[cfg(feature = "proxy")]
pub const PROBES_PER_ROUND_MAX: usize = 128;
