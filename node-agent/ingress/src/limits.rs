//! Every bound and every wait.

use std::time::Duration;

/// What a connection may hold before a request is whole: a head with the buffers of TLS, or a ClientHello and its copy.
/// Connections get half of the proxy's memory; further ones are closed.
pub const CONNECTION_BYTES: usize = 128 * 1024;

/// What a request in flight counts besides its head: its task and its connection to a pod.
pub const REQUEST_BYTES: usize = 32 * 1024;

/// What a large request body counts: the write buffer towards the pod and the frame that waits for it.
pub const UPLOAD_BYTES: usize = 2 * HEAD_BYTES_MAX as usize;

/// Unread request bodies of one HTTP/2 connection: four times nginx's window, or 5 MB/s at a round trip of 50 ms.
pub const HTTP2_WINDOW_BYTES: u32 = 256 * 1024;

/// Unsent bytes of an HTTP/2 stream above which no further frame is queued.
pub const HTTP2_SEND_BUFFER_BYTES: usize = 32 * 1024;

/// The kernel's receive buffer for a connection to a pod. With cgroup v2 it counts towards the proxy's memory limit, and autotuning
/// would grow it to megabytes. This allows about 200 MB/s at a round trip of 1 ms.
pub const POD_RECEIVE_BUFFER_BYTES: usize = 256 * 1024;

/// Unsent bytes that the kernel queues for one connection. Bytes in flight are not limited, so distant clients keep their throughput.
pub const UNSENT_BYTES_MAX: i32 = 32 * 1024;

/// Frames of a response that the proxy holds while the client does not read: two on each side.
pub const BUFFERED_FRAMES: usize = 4;

/// Response frames up to this size are covered by [`REQUEST_BYTES`].
pub const SMALL_FRAME_BYTES: usize = 2 * 1024;

/// A client may hold this multiple of what is still free, so it leaves a sixteenth of what it finds.
pub const CLIENT_SHARE_FACTOR: usize = 15;

/// One part in this many of each budget is kept for clients that hold little.
pub const CLIENT_FLOOR_DIVISOR: usize = 16;

/// The number of clients among which that part is divided. With 1 GiB, each gets eight connections: enough for a browser.
pub const CLIENTS_GUARANTEED: usize = 32;

/// What a header counts besides its name and value: its entry in the map.
pub const HEADER_ENTRY_BYTES: usize = 128;

/// Time a client has for its TLS handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Time a client has to send the head of a request, from the first byte.
pub const HEAD_TIMEOUT: Duration = Duration::from_secs(60);

/// Bytes of the head of a request: twice what ingress-nginx takes, since HTTP/2 counts 32 more for each header.
pub const HEAD_BYTES_MAX: u32 = 64 * 1024;

/// The longest line of a request head that is buffered for a repair. nginx rejects longer lines.
pub const REPAIRED_LINE_BYTES_MAX: usize = 8 * 1024;

/// Headers of a request of HTTP/1.1.
pub const HEADERS_MAX: usize = 500;

/// Requests of one HTTP/2 connection at once, as nginx.
pub const STREAMS_MAX: u32 = 128;

/// Pods that are tried for one request, as nginx-ingress.
pub const TRIES_MAX: usize = 3;

/// Unused connections kept to one pod, as nginx-ingress keeps in all.
pub const IDLE_PER_POD_MAX: usize = 320;

/// How long an unused connection is kept: less than servers usually do, which end them after 60 s or more.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Open requests have so long to end after shutdown began.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a connection stays open after shutdown began. A request that is on its way would fail if it closed at once; this way
/// the answer tells a busy client to reconnect.
pub const CLOSE_DELAY: Duration = Duration::from_secs(1);

/// Wait before a port that is taken is tried again. UDP is not served for so long when the proxy is replaced.
pub const LISTEN_RETRY: Duration = Duration::from_millis(100);

/// Wait after a socket failed, so that a lack of file descriptors does not spin a core.
pub const ACCEPT_RETRY: Duration = Duration::from_millis(50);

/// Wait after a change of objects before planning: changes come in crowds.
pub const PLAN_DELAY: Duration = Duration::from_millis(10);

/// Longest wait for Secrets that a new plan names. Meanwhile the old plan is served, so that a listener that changes its
/// Secret is never without a certificate.
pub const MATERIAL_TIMEOUT: Duration = Duration::from_secs(2);

/// The same for an agent's first plan, which replaces that of a proxy that has all its certificates.
pub const FIRST_MATERIAL_TIMEOUT: Duration = Duration::from_secs(15);

/// Bytes of the Secrets and ConfigMaps of one namespace that the proxy holds: thousands of certificates. Further ones
/// count as missing, so that one namespace does not fill the proxy's memory with them.
pub const MATERIAL_BYTES_PER_NAMESPACE_MAX: usize = 16 * 1024 * 1024;

/// The same for the JSON of its Ingresses, Gateways, routes, policies, Services and slices.
pub const OBJECT_BYTES_PER_NAMESPACE_MAX: usize = MATERIAL_BYTES_PER_NAMESPACE_MAX;

/// Bytes that a client may send until its ClientHello is whole; the largest message that rustls takes, with its records.
pub const HELLO_BYTES_MAX: usize = 80 * 1024;

/// A silent client of HTTP/2 is sent a ping after this time, so that dead ones give their place back.
pub const PING_INTERVAL: Duration = Duration::from_secs(60);

/// Bytes of a body that are held so that its request can be sent again. Requests with more are sent once.
pub const RETRY_BODY_BYTES_MAX: u64 = 64 * 1024;

/// Time a client has to send such a body.
pub const RETRY_BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// Mirrored requests under way at once; further copies are not sent.
pub const MIRRORS_MAX: usize = 256;

/// Pieces of a body that a mirror may lag behind. Then its copy is broken off: a mirror never slows the real request.
pub const MIRROR_FRAMES_MAX: usize = 32;

/// Time a mirrored request may take in all.
pub const MIRROR_TIMEOUT: Duration = Duration::from_secs(60);

/// Clients whose rate is remembered, of all Ingresses. Further ones share one allowance per Ingress.
pub const RATE_CLIENTS_MAX: usize = 65_536;

/// Passwords that are hashed at once. Hashing is slow by design, and must leave cores for everything else.
pub const PASSWORD_CHECKS_MAX: usize = 2;

/// Right passwords that are remembered, so that not every request is hashed. When it is full all are forgotten.
pub const PASSWORDS_REMEMBERED_MAX: usize = 4096;

/// Bytes of a password.
pub const PASSWORD_BYTES_MAX: usize = 256;

/// Highest cost of bcrypt, which takes about a second. With a higher one a namespace could keep all checks busy for days.
pub const BCRYPT_COST_MAX: u32 = 14;

/// Time an external server has to authenticate a request.
pub const AUTHENTICATION_TIMEOUT: Duration = Duration::from_secs(30);

/// Bytes of that server's answer that are read to keep the connection.
pub const AUTHENTICATION_BODY_BYTES_MAX: usize = 64 * 1024;

/// Clients of one port of UDP at once; each takes a socket. Datagrams of further ones are dropped.
pub const UDP_SESSIONS_MAX: usize = 4096;

/// A client of UDP that was silent for so long is forgotten, as by the kernel's connection tracking.
pub const UDP_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Bytes of the largest datagram.
pub const DATAGRAM_BYTES_MAX: usize = 65_535;

/// Bytes of the addresses and extensions in a header of the PROXY protocol. Balancers send about a hundred.
pub const PROXY_HEADER_BYTES_MAX: usize = 4096;

/// Times that a request may have left a proxy of ours for a name. One that comes back more often is in a loop.
pub const LOOPS_MAX: usize = 4;

/// Time a request waits for the addresses of a name.
pub const RESOLVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Names of one namespace that are looked up at once; further ones wait. Each takes one of the runtime's 512 threads.
pub const LOOKUPS_PER_NAMESPACE_MAX: usize = 8;

/// How long the addresses of a name are used, as in ingress-nginx.
pub const RESOLVED_AGE_MAX: Duration = Duration::from_secs(30);

/// How long a name without addresses is not asked for again.
pub const UNRESOLVED_AGE_MAX: Duration = Duration::from_secs(2);

/// How long the list of the machine's own addresses is used. Reading it takes a millisecond on a full node.
pub const LOCAL_ADDRESSES_AGE_MAX: Duration = Duration::from_secs(1);

/// Time the proxy has to start, or to answer its agent, planning included. Then it is killed and started again.
pub const PROXY_ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

/// How often the agent looks whether a new proxy listens.
pub const START_POLL: Duration = Duration::from_millis(5);

/// Wait before a proxy that has ended is started again, so that one that cannot start does not spin a core.
pub const RESTART_DELAY: Duration = Duration::from_millis(500);

/// How often the agent asks the proxy for its metrics, and so sees that it is not stuck.
pub const METRICS_INTERVAL: Duration = Duration::from_secs(1);

/// Bytes of those metrics: enough for 30,000 Ingresses that all have requests.
pub const METRICS_BYTES_MAX: u32 = 64 * 1024 * 1024;
