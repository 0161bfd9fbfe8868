//! Limits of the DNS server.

use std::time::Duration;

/// Maximum forwarded queries in flight. CoreDNS allows 1000 by default. One client can use 375 for
/// the servers of one domain.
pub const FORWARDS_MAX: usize = 1000;

/// Delay before a forwarded query is repeated, to the next server if there is one.
pub const FORWARD_RETRY: Duration = Duration::from_secs(1);

/// Timeout for all attempts of a forwarded query. Clients repeat their query after this long.
pub const FORWARD_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for one attempt over TCP. It leaves time to use a UDP response if a firewall drops TCP.
pub const FORWARD_TCP_TIMEOUT: Duration = Duration::from_secs(2);

/// Idle timeout for TCP connections.
pub const TCP_IDLE: Duration = Duration::from_secs(10);

/// Maximum concurrent TCP connections per listen address. Further connections wait in the kernel's backlog.
pub const TCP_CONNECTIONS_MAX: usize = 10_000;

/// Maximum TCP connections per client IP; further connections are closed. A resolver needs only a few, and
/// one pod must not starve the others.
pub const TCP_CONNECTIONS_PER_CLIENT_MAX: usize = 250;

/// Maximum UDP queries in flight per listen address; further queries wait in the socket buffer. Exceeds
/// [`FORWARDS_MAX`], so that slow upstream servers cannot block queries for cluster names.
pub const UDP_QUERIES_MAX: usize = 4 * FORWARDS_MAX;

/// Maximum size of a UDP message, and of a cached response: the largest size that clients advertise with EDNS.
pub const UDP_BYTES_MAX: u16 = 4096;

/// The UDP message size that this server advertises. It avoids fragmentation on any IPv6 path.
pub const EDNS_BYTES: u16 = 1232;

/// Maximum length of a chain of ExternalName Services, as in CoreDNS.
pub const ALIASES_MAX: usize = 11;

/// Maximum number of SRV records generated per query. This is more than fit in any response. Without a limit,
/// one record per endpoint and port could amount to hundreds of thousands.
pub const SRV_RECORDS_MAX: usize = 4096;

/// Pause after a UDP socket error, so that a persistent error does not cause a busy loop.
pub const SOCKET_ERROR_PAUSE: Duration = Duration::from_millis(10);

/// Time allowed for in-flight queries at shutdown. Clients do not wait longer than this.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for the server to acknowledge a batch of changes, which may cover the whole cluster.
pub const SERVER_RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval at which the agent polls the server's metrics when there are no changes.
pub const METRICS_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum size of the server's metrics, which normally take a few kilobytes.
pub const METRICS_BYTES_MAX: u32 = 1 << 20;

/// TTL of cluster records, in seconds. Matches the CoreDNS default. kubeadm sets 30, but with a server on
/// every node, queries are cheap.
pub const TTL_S: u32 = 5;

/// Maximum cached responses. Similar to CoreDNS.
pub const CACHE_ANSWERS_MAX: usize = 10_000;

/// Maximum time that a forwarded response is cached, regardless of its TTL. Matches kubeadm's CoreDNS
/// configuration.
pub const CACHE_TTL_S_MAX: u32 = 30;

/// Maximum bytes read from `resolv.conf`, as in the libc resolver.
pub const RESOLV_CONF_BYTES_MAX: u64 = 64 << 10;

/// Poll interval for `resolv.conf`. DHCP and VPN clients rewrite it, and lookups fail until the change is
/// detected.
pub const RESOLV_CONF_CHECK: Duration = Duration::from_secs(2);

/// Maximum addresses returned for a node name. A node usually has one per IP family, but can report any
/// number.
pub const NODE_ADDRESSES_MAX: usize = 4;
