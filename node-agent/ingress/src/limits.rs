//! Limits and timeouts.

use std::time::Duration;

/// Memory charged per connection before a request is complete: a request head plus TLS buffers, or a
/// ClientHello and its copy. Connections may use half of the proxy's memory; further connections are closed.
pub const CONNECTION_BYTES: usize = 128 * 1024;

/// Memory charged per in-flight request, excluding its head: its task and its backend connection.
pub const REQUEST_BYTES: usize = 32 * 1024;

/// Memory charged for a large request body: the backend write buffer and one pending frame.
pub const UPLOAD_BYTES: usize = 2 * HEAD_BYTES_MAX as usize;

/// Receive window of an HTTP/2 connection. This is four times nginx's window, and allows 5 MB/s at a
/// round-trip time of 50 ms.
pub const HTTP2_WINDOW_BYTES: u32 = 256 * 1024;

/// Send buffer size per HTTP/2 stream. No more frames are queued while unsent data exceeds this.
pub const HTTP2_SEND_BUFFER_BYTES: usize = 32 * 1024;

/// The kernel's receive buffer for a connection to a pod. With cgroup v2 it counts towards the proxy's memory
/// limit, and autotuning would grow it to megabytes. This allows about 200 MB/s at a round trip of 1 ms.
pub const POD_RECEIVE_BUFFER_BYTES: usize = 256 * 1024;

/// Maximum unsent bytes that the kernel queues per connection. Bytes in flight are not limited, so
/// high-latency clients keep their throughput.
pub const UNSENT_BYTES_MAX: i32 = 32 * 1024;

/// Number of response frames buffered while the client is not reading: two on each side of the proxy.
pub const BUFFERED_FRAMES: usize = 4;

/// Response frames up to this size are covered by [`REQUEST_BYTES`].
pub const SMALL_FRAME_BYTES: usize = 2 * 1024;

/// A client may hold up to this factor times the capacity that is still free. A single client therefore
/// leaves at least one sixteenth of the capacity for others.
pub const CLIENT_SHARE_FACTOR: usize = 15;

/// A fraction of the proxy's connection and memory capacity, one divided by this value, is reserved for
/// clients with low usage.
pub const CLIENT_FLOOR_DIVISOR: usize = 16;

/// The number of low-usage clients that share the proxy's reserved capacity. With 1 GiB of memory, each gets
/// eight connections: enough for a browser.
pub const CLIENTS_GUARANTEED: usize = 32;

/// Memory charged per header for its map entry, in addition to its name and value.
pub const HEADER_ENTRY_BYTES: usize = 128;

/// Timeout for a client's TLS handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for receiving a request head. An idle HTTP/2 connection is closed after one or two of these.
/// Matches the keep-alive timeout of ingress-nginx, which outlasts the 60 s of common load balancers.
pub const HEAD_TIMEOUT: Duration = Duration::from_secs(75);

/// How long an HTTP client may accept no data before its connection is closed. nginx allows one minute.
pub const SEND_TIMEOUT_MS: u32 = 180_000;

/// Maximum size of a request head: twice the ingress-nginx limit, because HTTP/2 counts 32 extra bytes per
/// header.
pub const HEAD_BYTES_MAX: u32 = 64 * 1024;

/// Maximum length of a request line or header line that is buffered so that its syntax can be repaired. nginx
/// rejects longer lines.
pub const REPAIRED_LINE_BYTES_MAX: usize = 8 * 1024;

/// Maximum headers in an HTTP/1.1 request or response.
pub const HEADERS_MAX: usize = 500;

/// Maximum concurrent streams per HTTP/2 connection, as in nginx.
pub const STREAMS_MAX: u32 = 128;

/// Maximum pods tried per request, as in ingress-nginx.
pub const TRIES_MAX: usize = 3;

/// Maximum idle connections per pod. Matches the total limit of ingress-nginx.
pub const IDLE_PER_POD_MAX: usize = 320;

/// Idle timeout for backend connections. Shorter than typical server timeouts of 60 s or more.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a backend connection must stay open after its first response before it carries a request that
/// cannot be retried. A CPU limit can pause a pod for this long.
pub const SETTLE_TIMEOUT: Duration = Duration::from_millis(100);

/// Interval between checks of whether the pod has closed that connection.
pub const SETTLE_POLL: Duration = Duration::from_millis(1);

/// Time allowed for in-flight requests to finish at shutdown.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a connection stays open after shutdown starts. Closing immediately would fail a request in
/// transit; the delay lets the response tell a busy client to reconnect.
pub const CLOSE_DELAY: Duration = Duration::from_secs(1);

/// Backoff for binding a port that is in use. UDP is interrupted for up to this long when the proxy is
/// replaced.
pub const LISTEN_RETRY: retry::Policy = retry::FAILOVER.up_to(Duration::from_millis(100));

/// Pause after a UDP socket error, so that a persistent error does not cause a busy loop.
pub const SOCKET_ERROR_PAUSE: Duration = Duration::from_millis(50);

/// Debounce delay before planning, because object changes arrive in bursts.
pub const PLAN_DELAY: Duration = Duration::from_millis(10);

/// Maximum wait for the Secrets that a new routing plan references. The old plan stays active meanwhile, so a
/// listener that switches Secrets always has a certificate.
pub const MATERIAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum wait for the Secrets of an agent's first routing plan. This is longer than for later plans,
/// because a proxy left by the previous agent may already be serving with all its certificates.
pub const FIRST_MATERIAL_TIMEOUT: Duration = Duration::from_secs(15);

/// Maximum Secrets and ConfigMaps that are watched. Further objects are treated as missing. An API server
/// allows a node 4,096 watches, and its pods need up to 500 of them. One namespace can use 1,125.
pub const MATERIALS_MAX: usize = 3_000;

/// Maximum bytes of Secrets and ConfigMaps per namespace: enough for a thousand certificates. Further
/// objects are treated as missing, so that one namespace cannot exhaust the proxy's memory.
pub const MATERIAL_BYTES_PER_NAMESPACE_MAX: usize = 16 * 1024 * 1024;

/// Maximum JSON bytes per namespace of Ingresses, Gateways, routes, policies, Services and EndpointSlices.
pub const OBJECT_BYTES_PER_NAMESPACE_MAX: usize = MATERIAL_BYTES_PER_NAMESPACE_MAX;

/// Maximum bytes read for a ClientHello: the largest message that rustls accepts, plus record overhead.
pub const HELLO_BYTES_MAX: usize = 80 * 1024;

/// Idle time before an HTTP/2 ping, so that dead connections release their capacity.
pub const PING_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum body size buffered for retries. Larger requests are not retried.
pub const RETRY_BODY_BYTES_MAX: u64 = 64 * 1024;

/// Maximum size of a body that is buffered to determine its length: the default body size limit of nginx.
/// Larger bodies are streamed.
pub const BUFFERED_BODY_BYTES_MAX: usize = 1024 * 1024;

/// Timeout for buffering a request body.
pub const BUFFERED_BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// How long the rest of an unwanted HTTP/1 upload is discarded before the connection is closed, as in nginx.
pub const DISCARD_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum mirrored requests in flight. Further requests are not mirrored.
pub const MIRRORS_MAX: usize = 256;

/// Maximum body frames that a mirror may lag behind before it is aborted. A mirror never slows the original
/// request.
pub const MIRROR_FRAMES_MAX: usize = 32;

/// Total timeout for a mirrored request.
pub const MIRROR_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum clients tracked for rate limiting across all Ingresses. Further clients share one allowance per
/// Ingress.
pub const RATE_CLIENTS_MAX: usize = 65_536;

/// Maximum concurrent password checks. Hashing is deliberately slow and must not occupy all cores.
pub const PASSWORD_CHECKS_MAX: usize = 2;

/// Maximum cached successful password checks, which avoid hashing on every request. The cache is cleared when
/// full.
pub const PASSWORDS_CACHED_MAX: usize = 4096;

/// Maximum password length.
pub const PASSWORD_BYTES_MAX: usize = 256;

/// Maximum bcrypt cost factor. A password check at this cost takes about a second. Without a limit, one
/// namespace could block all password checks for days.
pub const BCRYPT_COST_MAX: u32 = 14;

/// Maximum rounds of a `$5$` or `$6$` password hash, which take about as long as [`BCRYPT_COST_MAX`].
pub const SHA_CRYPT_ROUNDS_MAX: u32 = 1_000_000;

/// Timeout for external authentication, as in ingress-nginx.
pub const AUTHENTICATION_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum bytes drained from an authentication response so that the connection can be reused.
pub const AUTHENTICATION_BODY_BYTES_MAX: usize = 64 * 1024;

/// Maximum concurrent clients per UDP port; each uses a socket. Datagrams from further clients are dropped.
pub const UDP_SESSIONS_MAX: usize = 4096;

/// Idle timeout for UDP sessions, as in the kernel's connection tracking.
pub const UDP_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum datagram size.
pub const DATAGRAM_BYTES_MAX: usize = 65_535;

/// Maximum size of the addresses and extensions in a PROXY protocol header. Load balancers send about 100
/// bytes.
pub const PROXY_HEADER_BYTES_MAX: usize = 4096;

/// Maximum times that Kontiki proxies may forward one request to a DNS name. More indicates a loop.
pub const LOOPS_MAX: usize = 4;

/// Timeout for resolving a DNS name.
pub const RESOLVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum concurrent DNS lookups per namespace; further lookups wait. Each occupies one of the runtime's 512
/// blocking threads.
pub const LOOKUPS_PER_NAMESPACE_MAX: usize = 8;

/// How long resolved addresses are cached, as in ingress-nginx.
pub const RESOLVED_AGE_MAX: Duration = Duration::from_secs(30);

/// How long a failed lookup is cached.
pub const UNRESOLVED_AGE_MAX: Duration = Duration::from_secs(2);

/// How long the list of local addresses is cached. Reading it takes a millisecond on a full node.
pub const LOCAL_ADDRESSES_AGE_MAX: Duration = Duration::from_secs(1);

/// Timeout for the proxy to respond to the agent, including planning. After it, the proxy is killed and
/// restarted.
pub const PROXY_RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval at which the agent polls the proxy's metrics, which also serves as a liveness check.
pub const METRICS_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum size of the proxy's metrics: enough for 30,000 Ingresses with traffic.
pub const METRICS_BYTES_MAX: u32 = 64 * 1024 * 1024;

/// Buffer size per direction of a TCP or upgraded connection. Small, because most connections are idle.
pub const RELAY_BUFFER_BYTES: usize = 8 << 10;

/// How long one side of a TCP or upgraded connection may be silent after the other has closed. nginx closes
/// both at once.
pub const HALF_CLOSED_TIMEOUT: Duration = Duration::from_secs(180);
