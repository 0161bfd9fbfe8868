//! Network limits and timeouts, with units and rationale.

use std::time::Duration;

/// Maximum number of new pods queued for the installation of their NetworkPolicy rules. A node has a few
/// hundred pods at most, and further pods just wait longer.
#[cfg(feature = "proxy")]
pub const ARRIVALS_MAX: usize = 256;
/// Timeout for installing a new pod's policy rules. A transaction normally takes a few milliseconds.
#[cfg(feature = "proxy")]
pub const ISOLATION_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of nftables rules and sets that one namespace's policies may use on a node. Loading 1,000
/// of them takes 100 ms.
#[cfg(feature = "proxy")]
pub const POLICY_RULES_MAX: usize = 4096;
/// Maximum address and port ranges in the nftables sets for one namespace's NetworkPolicies. Every run of nft
/// 1.0.6 reads all ranges of all tables, at 7 ms per thousand.
#[cfg(feature = "proxy")]
pub const POLICY_RANGES_MAX: usize = 8192;
/// Maximum pod addresses in the nftables sets for one namespace's NetworkPolicies. This allows six selectors
/// that each match all 150,000 pods of the largest cluster.
#[cfg(feature = "proxy")]
pub const POLICY_ADDRESSES_MAX: usize = 1_000_000;
/// Maximum label and port name comparisons per plan for one namespace's policies: about a second of work.
/// This allows 60 selectors that each examine 150,000 pods.
#[cfg(feature = "proxy")]
pub const POLICY_STEPS_MAX: usize = 20_000_000;
/// Pause in a loop that could otherwise spin, such as after a socket error.
pub const LOOP_PAUSE: Duration = Duration::from_millis(200);
/// Backoff after a failure to load rules or routes. Pods cannot start in the meantime.
pub const LOAD_RETRY: retry::Policy = retry::REQUEST.up_to(Duration::from_secs(3));
/// Timeout for an nftables transaction. 10,000 Services load in well under a second, so a minute indicates a
/// stuck kernel.
pub const LOAD_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum characters kept from nft's error output, which repeats the offending input.
pub const STDERR_CHARS_MAX: usize = 400;
/// Receive buffer size for netlink notifications, enough for changes to about 100,000 nftables elements. An
/// overflow is treated as a change by another program, unless Kontiki's own tables caused it.
pub const NOTIFICATION_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Timeout for a conntrack response. Responses take microseconds, so a timeout indicates a stuck kernel.
pub const CONNTRACK_TIMEOUT: Duration = Duration::from_secs(10);
/// The kernel's maximum datagram size for a netlink dump.
pub const NETLINK_DATAGRAM_BYTES_MAX: usize = 32 * 1024;
/// Maximum concurrent health checks per port. A further connection evicts an old one.
#[cfg(feature = "proxy")]
pub const HEALTH_CHECKS_MAX: usize = 64;
/// Timeout for serving one health check.
#[cfg(feature = "proxy")]
pub const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum bytes read from a health check request.
#[cfg(feature = "proxy")]
pub const HEALTH_CHECK_BYTES_MAX: u64 = 8 * 1024;
/// How long Service rules may be out of date before the node reports unhealthy. Matches the kube-proxy
/// default.
#[cfg(feature = "proxy")]
pub const RULES_BEHIND_MAX: Duration = Duration::from_secs(60);
/// Maximum nftables map elements per Service: roughly one per combination of address, port and endpoint. nft
/// loads this many in a second.
#[cfg(feature = "proxy")]
pub const SERVICE_ELEMENTS_MAX: usize = 128 * 1024;
/// Maximum nftables map elements per namespace: twice what 5,000 Services with 50 endpoints each need.
#[cfg(feature = "proxy")]
pub const NAMESPACE_ELEMENTS_MAX: usize = 512 * 1024;
/// The number of nftables map elements that an endpoint with session affinity counts as toward the limits,
/// because it needs its own set and two rules.
#[cfg(feature = "proxy")]
pub const AFFINITY_ELEMENTS: usize = 32;
/// Maximum endpoints per Service port that receive traffic: more than a DaemonSet has on 5,000 nodes. The
/// table needs two chains for every count up to the largest, and its load time grows quadratically. This many
/// take about 3 s, whereas the element budgets alone would allow 16 times as many.
#[cfg(feature = "proxy")]
pub const PORT_ENDPOINTS_MAX: usize = 8192;
/// Maximum endpoints per Service port for a `Local` traffic policy: more pods than a node runs.
#[cfg(feature = "proxy")]
pub const LOCAL_ENDPOINTS_MAX: usize = 1024;
/// How long the initial sync waits for the traffic claims table, which grants Services their ports on node
/// addresses.
#[cfg(feature = "proxy")]
pub const CLAIMS_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval for rechecking the ports that host processes listen on, and the Services that nft rejected.
#[cfg(feature = "proxy")]
pub const SERVICES_RECHECK: Duration = Duration::from_secs(5);
/// Delay between an incremental update of the Service rules and the full resync that removes the stale
/// nftables elements that the update left behind.
#[cfg(feature = "proxy")]
pub const WHOLE_PLAN_DELAY: Duration = Duration::from_secs(30);

/// Delay between a rule change and the deletion of unanswered connection attempts to removed endpoints. It
/// limits how often the conntrack table is scanned.
#[cfg(feature = "proxy")]
pub const UNANSWERED_FLOWS_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of Services whose rules nft rejected that are retried in one periodic recheck. Other
/// Service changes wait during the retries.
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
pub const PROBE_REPLIES_MIN: u32 = 3;
/// Maximum probes per round, so that the replies fit in a default socket buffer. Additional nodes are probed
/// in rotation.
#[cfg(feature = "proxy")]
pub const PROBES_PER_ROUND_MAX: usize = 128;

/// Timeout for one call to a CNI plugin. Shorter than the CRI timeout, so that the error names the plugin.
pub const CNI_TIMEOUT: Duration = Duration::from_secs(110);

/// Maximum standard output of a CNI plugin. A typical result has less than a kilobyte.
pub const CNI_RESULT_BYTES_MAX: u64 = 1 << 20;

/// How much of the end of a CNI plugin's standard error is kept to explain a failure.
pub const CNI_LOG_BYTES_MAX: usize = 2048;

/// Maximum length of a CNI plugin's error message, which must fit in a gRPC trailer when percent-encoded.
pub const CNI_MESSAGE_BYTES_MAX: usize = 4096;

/// Timeout for a CNI status check or a forced detach, neither of which may wait for a plugin's daemon.
pub const CNI_SHORT_TIMEOUT: Duration = Duration::from_secs(10);

/// Minimum time that a half-closed TCP connection keeps its NAT mapping, as in kube-proxy. With the kernel's
/// default of a minute, a slow response or a late FIN would never reach the peer.
#[cfg(feature = "proxy")]
pub const CONNTRACK_CLOSE_WAIT_S_MIN: u64 = 3600;

/// Minimum capacity of the conntrack table, as in kube-proxy. The kernel's default depends on the machine's
/// memory, and can be a few thousand.
#[cfg(feature = "proxy")]
pub const CONNTRACK_ENTRIES_MIN: u64 = 131_072;

/// Capacity of the conntrack table per CPU, as in kube-proxy.
#[cfg(feature = "proxy")]
pub const CONNTRACK_ENTRIES_PER_CPU: u64 = 32_768;

/// Maximum capacity to which the conntrack table is raised, as in kube-proxy.
#[cfg(feature = "proxy")]
pub const CONNTRACK_ENTRIES_MAX: u64 = 1 << 20;
