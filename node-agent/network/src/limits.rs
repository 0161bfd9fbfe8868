//! Bounds of the network, with unit, value and reason.

use std::time::Duration;

/// Pods that may wait for their rules at once; a node has a few hundred at most, and more only wait longer.
#[cfg(feature = "proxy")]
pub const ARRIVALS_MAX: usize = 256;
/// How long a pod waits for its rules before its owner is told. A transaction takes some milliseconds.
#[cfg(feature = "proxy")]
pub const ISOLATION_TIMEOUT: Duration = Duration::from_secs(5);
/// Rules and sets that the policies of one namespace may have on a node. A thousand load in a tenth of a second.
#[cfg(feature = "proxy")]
pub const POLICY_RULES_MAX: usize = 4096;
/// Ranges of addresses and of ports in those sets. Every run of nft 1.0.6 reads all ranges of all tables, which takes
/// 7 ms for a thousand.
#[cfg(feature = "proxy")]
pub const POLICY_RANGES_MAX: usize = 8192;
/// Addresses of pods in those sets: ten selectors that each choose 20,000 pods.
#[cfg(feature = "proxy")]
pub const POLICY_ADDRESSES_MAX: usize = 200_000;
/// Comparisons of labels and port names for the policies of one namespace, in one plan: about a tenth of a second.
#[cfg(feature = "proxy")]
pub const POLICY_STEPS_MAX: usize = 2_000_000;
/// First wait after rules or routes could not be loaded.
pub const LOAD_RETRY_MIN: Duration = Duration::from_millis(200);
/// Longest such wait. Pods do not start meanwhile.
pub const LOAD_RETRY_MAX: Duration = Duration::from_secs(3);
/// Longest a transaction may take. 10,000 services load in well under a second; a minute means a stuck kernel.
pub const LOAD_TIMEOUT: Duration = Duration::from_secs(60);
/// Most characters of nft's complaint that are kept: it repeats the offending input.
pub const COMPLAINT_CHARS_MAX: usize = 400;
/// Notifications that the kernel keeps for one socket until they are read: those of some 100,000 elements. When more come,
/// what is watched counts as changed, unless our own tables caused them.
pub const NOTIFICATION_BYTES_MAX: usize = 16 * 1024 * 1024;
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
/// Elements of maps that one Service may cost: about one for each address, port and endpoint together. So many take nft a
/// second.
#[cfg(feature = "proxy")]
pub const SERVICE_ELEMENTS_MAX: usize = 128 * 1024;
/// The same for a namespace; twice what 5,000 Services with 50 endpoints need.
#[cfg(feature = "proxy")]
pub const NAMESPACE_ELEMENTS_MAX: usize = 512 * 1024;
/// Elements that an endpoint counts as with session affinity, where it has a set and two rules.
#[cfg(feature = "proxy")]
pub const AFFINITY_ELEMENTS: usize = 32;
/// Endpoints of one port that get connections. There are two chains for each number of endpoints.
#[cfg(feature = "proxy")]
pub const PORT_ENDPOINTS_MAX: usize = 4096;
/// How long the first rules wait for the table of claims.
#[cfg(feature = "proxy")]
pub const CLAIMS_TIMEOUT: Duration = Duration::from_secs(5);
/// Time between looks at the ports on which host processes listen, and at Services that nft refused.
#[cfg(feature = "proxy")]
pub const SERVICES_RECHECK: Duration = Duration::from_secs(5);
/// How long after a change that was planned alone all Services are planned, which removes the elements that such changes leave.
#[cfg(feature = "proxy")]
pub const WHOLE_PLAN_DELAY: Duration = Duration::from_secs(30);
/// Refused Services that are tried again at one such look. Other changes wait meanwhile.
#[cfg(feature = "proxy")]
pub const RECHECKED_SERVICES_MAX: usize = 8;
/// Time between rounds of probes of remote nodes, and so the time that an answer has.
#[cfg(feature = "proxy")]
pub const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Probes in a row that a remote node must miss to be unreachable. With 5 % of packets lost each way, that happens by chance once in
/// three hours.
#[cfg(feature = "proxy")]
pub const PROBES_MISSED_MAX: u32 = 4;

/// Answers in a row after which such a node is used again. A path that returns can fail once more at once, as when WireGuard's
/// handshakes from both ends cross.
#[cfg(feature = "proxy")]
pub const PROBES_ANSWERED_MIN: u32 = 3;
/// Probes in one round; their answers fit into a socket's default buffer. More remote nodes take turns.
#[cfg(feature = "proxy")]
pub const PROBES_PER_ROUND_MAX: usize = 128;
