//! Bounds of the DNS server.

use std::time::Duration;

/// Most forwarded queries under way at once; CoreDNS allows 1000 by default.
pub const FORWARDS_MAX: usize = 1000;

/// A TCP connection without a query is closed after this.
pub const TCP_IDLE: Duration = Duration::from_secs(10);

/// TCP connections at once for each address; further ones wait in the kernel.
pub const TCP_CONNECTIONS_MAX: usize = 10_000;

/// Of those, from one client address; further ones are closed. A resolver keeps a few, and one pod must not take those of all others.
pub const TCP_CONNECTIONS_PER_CLIENT_MAX: usize = 250;

/// Queries over UDP under way at once for each address; further ones wait in the socket. More than [`FORWARDS_MAX`], so that slow
/// servers outside do not hold up the names of the cluster.
pub const UDP_QUERIES_MAX: usize = 4 * FORWARDS_MAX;

/// Bytes of a query over UDP: the most that clients announce with EDNS.
pub const UDP_QUERY_BYTES_MAX: usize = 4096;

/// Bytes of an answer over UDP (RFC 1035). For more, the client asks again over TCP.
pub const UDP_ANSWER_BYTES_MAX: u16 = 512;

/// SRV records that are made for one query: more than the largest answer holds. Endpoints times ports can be hundreds of thousands.
pub const SRV_RECORDS_MAX: usize = 4096;

/// Time until a socket is read again after an error, such as a lack of descriptors.
pub const SOCKET_RETRY: Duration = Duration::from_millis(10);

/// How long a server that ends goes on with the queries that it has read; clients wait no longer.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Time that a server has to take a batch of changes, which may be the whole cluster, before it counts as stuck.
pub const SERVER_ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

/// How often the agent asks for the server's metrics while nothing changes.
pub const METRICS_INTERVAL: Duration = Duration::from_secs(2);

/// Bytes of those metrics; they take a few thousand.
pub const METRICS_BYTES_MAX: u32 = 1 << 20;

/// How long clients may keep what we answered, in seconds. CoreDNS's default for cluster names: short, because
/// endpoints come and go.
pub const TTL_S: u32 = 5;

/// Answers of other servers that are kept, for each stub domain and for the rest; CoreDNS keeps about as many.
pub const CACHE_ANSWERS_MAX: u64 = 10_000;

/// Longest that such an answer is kept, whatever its TTL; as in the configuration that kubeadm gives CoreDNS.
pub const CACHE_TTL_MAX: Duration = Duration::from_secs(30);

/// Most stub domains. Each has a cache, and every forwarded name is compared with all of them.
pub const STUB_DOMAINS_MAX: usize = 64;

/// Bytes of `resolv.conf` that are read; the resolver of libc reads no more either.
pub const RESOLV_CONF_BYTES_MAX: u64 = 64 << 10;

/// How often `resolv.conf` is read. DHCP and VPN clients rewrite it, and names fail until that is noticed.
pub const RESOLV_CONF_CHECK: Duration = Duration::from_secs(2);

/// Addresses in the answer for a node name. A node usually has one in each family, but can report any number.
pub const NODE_ADDRESSES_MAX: usize = 4;
