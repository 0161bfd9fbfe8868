//! The API server's limits and timeouts, with their units and rationale.

use std::time::Duration;

use retry::Policy;

/// Maximum request body size, as upstream. The store's object size limit is lower.
pub const BODY_BYTES_MAX: usize = 3 * 1024 * 1024;

/// How long to wait for the rest of the request body before sending an error response. Allows a few round
/// trips on a slow link.
pub const BODY_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Frame size of a streamed list: small enough that a slow reader pins little memory, large enough for
/// efficient TLS writes.
pub const LIST_FRAME_BYTES: usize = 256 * 1024;

/// Buffer capacity for one list frame. Includes headroom because the last item extends past
/// [`LIST_FRAME_BYTES`].
pub const LIST_FRAME_CAPACITY_BYTES: usize = LIST_FRAME_BYTES + LIST_FRAME_BYTES / 8;

/// Number of cached items whose size the protobuf list encoder computes before yielding to other tasks. This
/// many items take about a millisecond.
pub const LIST_ITEMS_PER_YIELD: usize = 4096;

/// Maximum number of item writers that the protobuf list encoder retains. Each writer caches the last item of
/// one group of similar objects, which takes about 30 KB for pods.
pub const LIST_WRITERS_MAX: usize = 32;

/// Maximum encoded bytes that all protobuf lists together retain between computing their length and sending
/// it. Further items are encoded twice.
pub const LIST_RETAINED_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Response size above which the body is compressed for clients that accept it, as upstream.
pub const COMPRESSED_BYTES_MIN: u64 = 128 * 1024;

/// Maximum encoded watch events cached for sharing among watchers. Covers a short burst in a busy cluster.
pub const WATCH_FRAMES_MAX: usize = 1024;

/// Maximum total object size in the cache of encoded watch events.
pub const WATCH_FRAMES_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Maximum size of a client message on a read-only WebSocket. Such messages are ignored.
pub const WEBSOCKET_MESSAGE_BYTES_MAX: usize = 64 * 1024;

/// Maximum total size of the items in one gRPC list chunk.
pub const GRPC_CHUNK_BYTES: usize = 1024 * 1024;

/// Maximum gRPC message size in either direction. Sized for a batch of writes, well above a list chunk.
pub const GRPC_MESSAGE_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Maximum number of gRPC request messages being read concurrently, excluding those from the control plane.
/// The limit is high because a client may start hundreds of calls before it sends their bodies.
pub const GRPC_MESSAGES_MAX: usize = 1024;

/// Concurrent gRPC request messages guaranteed to each tenant, regardless of other tenants' use.
pub const GRPC_MESSAGES_GUARANTEED: usize = 4;

/// Capacity beyond [`GRPC_MESSAGES_MAX`] reserved for the per-tenant guarantee.
pub const GRPC_MESSAGES_RESERVED: usize = 128;

/// Maximum gRPC request size for unprivileged callers. It fits one object with its envelope, or a batch of
/// small objects.
pub const GRPC_UNTRUSTED_MESSAGE_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Maximum size of a tenant's request on a gRPC watch stream, which is also the limit for a URL. The stream
/// buffers an incomplete request for as long as the client likes.
pub const GRPC_WATCH_REQUEST_BYTES_MAX: usize = 64 * 1024;

/// The number of watches that a tenant's gRPC watch stream counts as. They cover a request of
/// [`GRPC_WATCH_REQUEST_BYTES_MAX`].
pub const GRPC_WATCH_STREAM_WEIGHT: usize = 10;

/// Maximum writes in one gRPC batch.
pub const GRPC_BATCH_WRITES_MAX: usize = 1024;

/// Maximum number of writes from one gRPC batch that run concurrently. This is enough for the store to commit
/// them together.
pub const GRPC_BATCH_PARALLEL: usize = 64;

/// A gRPC watch message is sent once its objects reach this total size. The value is small because each
/// stream retains a buffer as large as its largest message.
pub const GRPC_WATCH_MESSAGE_BYTES: usize = 32 * 1024;

/// Maximum watches on one gRPC stream. A plugin watches a few dozen kinds.
pub const GRPC_WATCHES_MAX: usize = 512;

/// Maximum number of open watches across all tenants, at about 7 KB each. Service accounts in `kube-system`
/// have a separate budget of the same size. A single user's share is large enough for a DaemonSet with 20
/// watches on each of 5,000 nodes.
pub const WATCHES_MAX: usize = 200_000;

/// Bytes of a watch's options that count as another watch. A parsed selector takes up to 30 times its length.
pub const WATCH_OPTION_BYTES: usize = 256;

/// Bytes of a node's watch options that do not count. They hold the longest names that a tenant can choose, so
/// that tenants cannot use up a node's watches with long names.
pub const NODE_WATCH_OPTION_BYTES_FREE: usize = 1024;

/// Watches guaranteed to each tenant, regardless of other tenants' use: enough for a few operators.
pub const WATCHES_GUARANTEED: usize = 200;

/// Capacity beyond [`WATCHES_MAX`] reserved for the per-tenant guarantee: enough for 250 tenants.
pub const WATCHES_RESERVED: usize = 50_000;

/// Maximum number of open watches per node. This is enough for a node to watch 500 ConfigMaps and Secrets in
/// addition to its other resources, even while watches on its broken connections still count toward the
/// limit.
pub const WATCHES_PER_NODE_MAX: usize = 4_096;

/// Maximum open watches across all nodes: 5,000 nodes with 400 each.
pub const WATCHES_OF_NODES_MAX: usize = 2_000_000;

/// Maximum ready watch events batched into one frame.
pub const WATCH_BATCH_EVENTS: usize = 64;

/// Timeout for requests that are not long-running, as upstream.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout for a REST write to one object, as upstream.
pub const WRITE_TIMEOUT: Duration = Duration::from_secs(34);

/// Timeout for reading HTTP/1.1 request headers. It also runs between requests, so it equals upstream's idle
/// timeout, which outlasts that of common proxies.
pub const HEADER_TIMEOUT: Duration = Duration::from_secs(90);

/// Timeout for a TLS handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The listen backlog, sized for all nodes of the largest cluster reconnecting after a stall or failover.
/// Excess connections are dropped, and their clients time out and retry. The kernel caps it at
/// `net.core.somaxconn`.
pub const LISTEN_BACKLOG: u32 = 8_192;

/// How long a REST read is retried while the store is unavailable. Shorter than [`REQUEST_TIMEOUT`], so that
/// the client receives the cause and a retry delay.
pub const READ_WAIT_MAX: Duration = Duration::from_secs(50);

/// How long a stale server holds a REST read before the client must retry, possibly at another server.
/// client-go retries ten times, so it waits for about as long as [`REQUEST_TIMEOUT`].
pub const STALE_WAIT_MAX: Duration = Duration::from_secs(5);

/// How long REST discovery waits for CRDs created through other servers before it is served from memory.
pub const DISCOVERY_WAIT_MAX: Duration = Duration::from_secs(2);

/// How long a request waits for the server to finish starting. Shorter than the 34 s client timeout.
pub const START_WAIT_MAX: Duration = Duration::from_secs(20);

/// Maximum number of pod watches that nodes may resume concurrently after the server starts. This allows at
/// most 4,000 watches to resume per second. Resources other than pods, ConfigMaps and Secrets share a second
/// limit of the same size.
///
/// The limits on resuming watches, including those for ConfigMaps and Secrets
/// ([`RESUMING_CONFIG_WATCHES_MAX`]), add up to only slightly more than the number of seats in the nodes'
/// priority level.
pub const RESUMING_WATCHES_MAX: usize = 40;

/// Maximum number of ConfigMap watches that may resume concurrently. Secret watches have a separate limit of
/// the same size. The limit allows 1,000 watches per second, which takes about a tenth of a CPU core.
pub const RESUMING_CONFIG_WATCHES_MAX: usize = 10;

/// Minimum time that a resuming watch counts toward its concurrency limit. This caps the rate at which
/// watches resume.
pub const RESUME_PAUSE: Duration = Duration::from_millis(10);

/// Maximum time that a resuming watch waits for a permit. Node agents abandon a watch after 150 s without a
/// message, so this must be shorter.
pub const RESUME_WAIT_MAX: Duration = Duration::from_secs(100);

/// Backoff after failing to listen on the port that the servers on one machine share.
pub const SHARED_PORT_LISTEN_RETRY: Policy = retry::RESTART.up_to(Duration::from_secs(3));

/// Maximum open connections.
pub const CONNECTIONS_MAX: usize = 16_384;

/// Maximum open connections that have not authenticated yet. Clients authenticate within a second, and
/// legitimate traffic does not open thousands of connections per second.
pub const UNAUTHENTICATED_CONNECTIONS_MAX: usize = 4_096;

/// Maximum concurrent streams per HTTP/2 connection. client-go multiplexes all its watches on one connection.
pub const HTTP2_STREAMS_MAX: u32 = 1000;

/// The HTTP/2 connection flow control window, which bounds unread request bodies.
pub const HTTP2_CONNECTION_WINDOW_BYTES: u32 = 1024 * 1024;

/// The HTTP/2 stream flow control window, as in kube-apiserver. It is smaller than the connection window, so
/// that a large request waiting for a seat does not block other requests on the connection.
pub const HTTP2_STREAM_WINDOW_BYTES: u32 = 256 * 1024;

/// Maximum bytes that an HTTP/2 connection coalesces into one write: four TLS records, the most that rustls
/// accepts at once.
pub const GATHERED_BYTES_MAX: usize = 64 * 1024;

/// An HTTP/2 connection that wrote within this interval yields before writing again, so that other tasks can
/// add frames to the same write.
pub const BUSY_CONNECTION_PAUSE_MAX: Duration = Duration::from_millis(1);

/// Maximum size of a header list.
pub const HEADER_LIST_BYTES_MAX: u32 = 256 * 1024;

/// The server stops reading an unauthenticated connection while its requests in progress have this many bytes
/// of headers. One request may be larger.
pub const UNAUTHENTICATED_HEADER_BYTES_MAX: usize = 256 * 1024;

/// The server also stops reading at this many requests in progress, which is upstream's stream limit.
pub const UNAUTHENTICATED_REQUESTS_MAX: usize = 100;

/// The same for requests with a body, whose trailers can be as large as their headers.
pub const UNAUTHENTICATED_UPLOADS_MAX: usize = 8;

/// The size of each read from an unauthenticated connection. It holds at most 85 requests.
pub const UNAUTHENTICATED_READ_BYTES: usize = 1024;

/// An unauthenticated connection is closed if it has more open streams, which means that its client does not
/// read the responses. The limit exceeds the requests in progress plus those of one read.
pub const UNAUTHENTICATED_STREAMS_MAX: usize = 256;

/// Interval between HTTP/2 pings that detect dead peers.
pub const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(30);

/// Timeout for a peer to acknowledge a ping.
pub const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(20);

/// Grace period for in-flight requests after shutdown starts.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// How long shutdown waits for the requests that it cancels after the grace period. This is short, because
/// their futures only need to be dropped.
pub const CUT_OFF_TIMEOUT: Duration = Duration::from_secs(1);

/// Default total number of priority and fairness seats, shared by all priority levels. It is the sum of
/// kube-apiserver's two in-flight request limits.
pub const CONCURRENCY_LIMIT: usize = 600;

/// Maximum configurable concurrency limit. Far more than a machine can serve, but low enough that sums of
/// seats cannot overflow.
pub const CONCURRENCY_LIMIT_MAX: usize = 1_000_000;

/// A request waits for seats for at most its timeout divided by this number, as upstream.
pub const QUEUE_WAIT_DIVISOR: u32 = 4;

/// Lower bound on the queue length limit for requests from nodes and the control plane, even if their
/// priority level configures less. Kontiki's components send requests in bursts, whereas their Kubernetes
/// counterparts spread them over time. At this length, the six queues of one flow can hold a request from
/// each of a connection's 1,000 HTTP/2 streams.
pub const SYSTEM_QUEUE_LENGTH_MIN: usize = 256;

/// Number of bytes of a list response that cost one priority and fairness seat, as in Kubernetes.
pub const LIST_BYTES_PER_SEAT: usize = 100_000;

/// Maximum seats for one list, as upstream for lists streamed from the cache.
pub const LIST_SEATS_MAX: usize = 10;

/// Delay between reconciliations of objects that the server itself manages, to batch changes.
pub const RECONCILE_PAUSE: Duration = Duration::from_millis(50);

/// Interval at which the default FlowSchemas and priority levels are restored, as upstream. It leaves time to
/// replace one, or to edit it and then turn off its automatic updates.
pub const FLOW_DEFAULTS_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum backoff before rereading objects that the server itself manages.
pub const RECONCILE_READ_PAUSE_MAX: Duration = Duration::from_secs(1);

/// Backoff before retrying a write of an object that the server itself manages.
pub const RECONCILE_RETRY: Policy = retry::RECONNECT.up_to(Duration::from_secs(60));

/// Memory for request bodies that are still arriving, and for listed objects that are not shared with a cache.
/// Clients decide how long both are kept. One tenant can use about a third.
pub const HELD_BYTES_MAX: usize = 192 * 1024 * 1024;

/// The part of [`HELD_BYTES_MAX`] that is guaranteed to each tenant. It fits the largest body.
pub const HELD_BYTES_GUARANTEED: usize = 4 * 1024 * 1024;

/// The bytes that a request can hold without being charged to [`HELD_BYTES_MAX`].
pub const HELD_BYTES_FREE: usize = 64 * 1024;

/// The most that one list is charged, so that a list of any size can be served.
pub const HELD_LIST_BYTES_MAX: usize = 32 * 1024 * 1024;

/// Maximum number of lists at an exact resource version that are being read. Each may copy a whole resource
/// from the store.
pub const EXACT_LISTS_MAX: usize = 16;

/// Maximum number of lists that the server is converting from the storage version, and of those that webhooks
/// are converting. Their size is not known, and not charged to [`HELD_BYTES_MAX`], until they are complete.
pub const CONVERTED_LISTS_MAX: usize = 8;

/// How long a request waits for its tenant's share of a concurrency limit before it gets a 429.
pub const BUDGET_WAIT_MAX: Duration = Duration::from_secs(10);

/// Maximum number of concurrent historical reads. The registry runs only four scans at a time, so this limits
/// how many reads can be queued ahead of a tenant's request.
pub const PAST_READS_MAX: usize = 16;

/// Maximum number of exec, attach, port-forward, log and proxy streams to one node. Even if the extra
/// reserved capacity is also used up, a third of the streams in the node's tunnel remain available for
/// webhooks and metrics.
pub const NODE_STREAMS_MAX: usize = 512;

/// Default maximum number of concurrent requests to one in-process service under `/kontiki/v1/`.
pub const SERVICE_CALLS_MAX: usize = 32;

/// The `Retry-After` value for rejected requests, in seconds.
pub const RETRY_AFTER_S: u32 = 1;

/// The longest `Retry-After` value during an overload, in seconds, as upstream.
pub const RETRY_AFTER_S_MAX: u32 = 32;

/// Base lifetime in seconds of a watch without `timeoutSeconds`. Random jitter adds up to 100%.
pub const WATCH_TIMEOUT_S: u64 = 1800;

/// The Node authorizer prunes its cache when the entries for deleted pods exceed a quarter of the pod count
/// plus this number. The margin keeps pruning rare in small clusters.
pub const NODE_GRAPH_SLACK_PODS: usize = 256;

/// Maximum comparisons in the privilege escalation check of one role or binding. Checking 3,000 typical rules
/// against as many takes less than half of this.
pub const ESCALATION_STEPS_MAX: usize = 50_000_000;

/// Number of compared bytes that count as one extra step toward [`ESCALATION_STEPS_MAX`].
pub const ESCALATION_STEP_BYTES: usize = 64;

/// Timeout for connecting to a node agent.
pub const NODE_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long to wait for a node's tunnel when a direct connection fails. Exceeds the agent's maximum backoff.
pub const TUNNEL_WAIT: Duration = Duration::from_secs(5);

/// Maximum tunnels per node: one to this server's address, one to the virtual IP, and two being replaced. An
/// additional tunnel closes the oldest.
pub const TUNNELS_PER_NODE_MAX: usize = 4;

/// Maximum open callbacks from all nodes. Further streams use the tunnels, so that following many logs cannot
/// exhaust the server's file descriptors.
pub const CALLBACKS_MAX: usize = 2048;

/// Timeout for a callback, including its TLS handshake. Covers three round trips and one lost packet.
pub const CALLBACK_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a tunnel carries all streams itself after a callback has failed. The usual causes, a load balancer
/// or a firewall, are permanent, but a busy node can also miss the timeout once.
pub const CALLBACK_PAUSE: Duration = Duration::from_secs(120);

/// The flow control window of one tunnel stream: 10 MB/s at a 50 ms round trip.
pub const TUNNEL_STREAM_WINDOW_BYTES: u32 = 512 * 1024;

/// Maximum HTTP/2 frame size in a tunnel. Each frame costs a system call and wakes the peer, so it fits
/// [`TUNNEL_BUFFER_BYTES`] with its TLS headers.
pub const TUNNEL_FRAME_BYTES_MAX: u32 = 132 * 1024;

/// Maximum encrypted output that an HTTP/1.1 connection buffers. Fits a tunnel frame, so that writing one
/// takes one system call.
pub const HTTP1_TLS_BUFFER_BYTES_MAX: usize = 136 * 1024;

/// The flow control window of a whole tunnel. It covers the windows of all 1,024 streams that an agent
/// accepts, so a stream that is not being read never blocks other streams.
pub const TUNNEL_WINDOW_BYTES: u32 = 1024 * TUNNEL_STREAM_WINDOW_BYTES;

/// Idle time after which a tunnel with open streams is pinged.
pub const TUNNEL_PING_INTERVAL: Duration = Duration::from_secs(5);

/// Interval between probes of an idle tunnel: 83 requests per second at 5,000 nodes. The agent probes more
/// often.
pub const TUNNEL_PROBE_INTERVAL: Duration = Duration::from_secs(60);

/// Timeout for a node agent to acknowledge a tunnel ping. A ping can wait behind a megabyte of data, which
/// takes this long at 70 kbit/s. The agent replaces a dead tunnel sooner, and new streams use the newest one.
pub const TUNNEL_PING_TIMEOUT: Duration = Duration::from_secs(120);

/// Maximum tunnel lifetime, even if its certificate is valid for longer. Matches the lifetime of node
/// certificates.
pub const TUNNEL_AGE_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// Maximum size of a proxied HTML page, before and after its links are rewritten. Larger pages pass through
/// unchanged. A slow reader pins the page, so it is no larger than the window of a proxied stream.
pub const PAGE_BYTES_MAX: usize = 512 * 1024;

/// Buffer size for copying between the two ends of an upgraded connection. Fits the 128 KiB that a node
/// sends at once, with its WebSocket headers.
pub const TUNNEL_BUFFER_BYTES: usize = 130 * 1024;

/// Buffer size of an in-memory channel, per direction.
pub const LOCAL_CHANNEL_BYTES: usize = 1024 * 1024;

/// Default maximum number of open streaming responses per in-process `/kontiki/v1/` service. This is enough
/// for a few hundred console sessions.
pub const SERVICE_STREAMS_MAX: usize = 1024;

/// Maximum size of an API response that an in-process service buffers. Large enough for one page of a list.
pub const NESTED_RESPONSE_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Maximum size of a buffered response from a node agent.
pub const NODE_RESPONSE_BYTES_MAX: usize = 1024 * 1024;

/// Minimum lifetime of a requested token in seconds, as upstream.
pub const TOKEN_TTL_S_MIN: i64 = 600;

/// Default lifetime of a requested token in seconds, as upstream.
pub const TOKEN_TTL_S_DEFAULT: i64 = 3600;

/// Maximum lifetime of a requested token in seconds, as upstream.
pub const TOKEN_TTL_S_MAX: i64 = 1 << 32;

/// The lifetime in seconds of the token that admission mounts in pods. As upstream, it marks a token for
/// extension to [`TOKEN_TTL_S_EXTENDED`].
pub const TOKEN_TTL_S_MOUNTED: i64 = 3607;

/// The actual lifetime of a pod's default token in seconds, for applications that never reload it, as upstream.
pub const TOKEN_TTL_S_EXTENDED: i64 = 365 * 24 * 3600;

/// Polling interval for changes to the authentication and authorization configuration files. It is short,
/// because upstream is notified of a change at once.
pub const CONFIG_RELOAD_PERIOD: Duration = Duration::from_secs(5);

/// Timeout for fetching one document from a JWT issuer, as upstream.
pub const ISSUER_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum requests for one document of a JWT issuer, including redirects, as in Go's client.
pub const ISSUER_REQUESTS_MAX: usize = 10;

/// Minimum interval between fetches of an issuer's keys, so that forged key IDs cannot trigger a fetch per
/// request.
pub const ISSUER_KEYS_PAUSE: Duration = Duration::from_secs(10);

/// How long a distributed claim of a JWT is cached, as upstream.
pub const DISTRIBUTED_CLAIM_TTL: Duration = Duration::from_secs(10);

/// Maximum other issuers of distributed claims whose keys are cached, per configured issuer.
pub const CLAIM_ISSUERS_MAX: usize = 64;

/// Maximum size of an issuer's discovery document or JWKS.
pub const ISSUER_RESPONSE_BYTES_MAX: usize = 1024 * 1024;

/// Capacity of the validated token cache: one entry of about 2 KB for each pod that uses the API in a large
/// cluster.
pub const CHECKED_TOKENS_MAX: usize = 8192;

/// Maximum memory for the audiences of a cached token. They are the only claim whose size the requester
/// chooses. A token with more is verified on every use.
pub const CHECKED_AUDIENCES_BYTES_MAX: usize = 4096;

/// Maximum senders whose last impersonation mode is remembered, as upstream.
pub const IMPERSONATION_SENDERS_MAX: usize = 10_000;

/// The number of impersonated groups or extra values from which a permission for `*` is checked first, as
/// upstream.
pub const IMPERSONATION_WILDCARD_VALUES_MIN: usize = 4;

/// Default timeout of a webhook that a kubeconfig describes, as upstream. For a review, it includes retries.
pub const KUBECONFIG_WEBHOOK_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout of the embedding application's authenticator, which is that of a token webhook.
pub const CUSTOM_AUTHENTICATOR_TIMEOUT: Duration = KUBECONFIG_WEBHOOK_TIMEOUT;

/// Default cache TTL of token webhook responses in seconds, as upstream.
pub const TOKEN_WEBHOOK_TTL_S: u64 = 120;

/// Maximum configurable cache TTL for token and authorization webhooks, so that revocations eventually take
/// effect.
pub const REVIEW_TTL_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// Cache capacity per token or authorization webhook. Matches upstream's authorization cache.
pub const REVIEW_CACHE_ENTRIES_MAX: usize = 8192;

/// Maximum size of a token or authorization webhook response. Fits a user with a few thousand groups, even
/// if the webhook repeats the request.
pub const REVIEW_RESPONSE_BYTES_MAX: usize = 1024 * 1024;

/// Maximum attempts per token or authorization webhook review, as upstream.
pub const REVIEW_ATTEMPTS_MAX: u32 = 5;

/// Backoff between these attempts, which span about four seconds, as upstream.
pub const REVIEW_RETRY: Policy = Policy::exact(Duration::from_millis(500), Duration::from_millis(1250));

/// Total characters of a response's warnings after which further warnings are omitted, as upstream.
pub const WARNINGS_CHARS_MAX: usize = 4096;

/// The length to which each warning is cut if together they exceed [`WARNINGS_CHARS_MAX`], as upstream.
pub const WARNING_CHARS_TRUNCATED: usize = 256;

/// Interval between availability checks of extension servers, as upstream.
pub const AVAILABILITY_PERIOD: Duration = Duration::from_secs(30);
/// First delay after a failed availability check. A new pod is often ready just before it listens.
pub const AVAILABILITY_RETRY_MIN: Duration = Duration::from_millis(500);
/// Maximum interval between the availability checks of an unavailable extension server.
pub const AVAILABILITY_RETRY: Duration = Duration::from_secs(5);
/// Polling interval for APIService changes. Each poll takes microseconds.
pub const AVAILABILITY_POLL: Duration = Duration::from_millis(500);

/// Timeout for fetching an extension server's discovery document, as upstream.
pub const AVAILABILITY_TIMEOUT: Duration = Duration::from_secs(5);

/// Requests in one availability check, of which one must succeed, as upstream.
pub const AVAILABILITY_ATTEMPTS: u32 = 5;
/// Delay between these requests, so that a healthy server usually receives only one.
pub const AVAILABILITY_STAGGER: Duration = Duration::from_millis(200);

/// Maximum extension servers probed concurrently.
pub const AVAILABILITY_PARALLEL: usize = 16;

/// Age at which the front-proxy client certificate is reissued. It is valid for one year.
pub const FRONT_PROXY_AGE_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

/// Maximum cached clients for extension servers. Clusters have only a few, but each configuration change
/// creates a new client.
pub const AGGREGATED_CLIENTS_MAX: usize = 64;

/// Maximum size of an extension server's discovery document. A custom metrics adapter lists every metric as a
/// resource, and this fits about 250,000.
pub const DISCOVERY_BYTES_MAX: usize = 32 * 1024 * 1024;

/// Timeout for an aggregated API server's response during a gRPC call. It applies separately to the headers
/// and to the body. The total stays below 34 s, after which Kontiki's client considers this server failed.
pub const AGGREGATED_TIMEOUT: Duration = Duration::from_secs(14);

/// Maximum size of an aggregated API server's response or watch event in a gRPC call: a page of 500 objects of
/// 64 KiB.
pub const AGGREGATED_BODY_BYTES_MAX: usize = 32 * 1024 * 1024;

/// Interval between synthetic bookmarks on a gRPC watch of an aggregated resource. Matches that of stored
/// resources.
pub const AGGREGATED_BOOKMARK_PERIOD: Duration = Duration::from_secs(60);

/// Maximum duration of a gRPC watch of an aggregated resource. The client then resumes the watch, which
/// replaces the connection if it is dead. The value matches client-go's maximum watch timeout.
pub const AGGREGATED_WATCH_LIFETIME: Duration = Duration::from_secs(600);

/// Maximum size of a reflection request, which holds one name.
pub const GRPC_REFLECTION_BYTES_MAX: usize = 4096;

/// How often an open watch's token, or the permission for a service's stream, is revalidated.
pub const REAUTHENTICATION_PERIOD: Duration = Duration::from_secs(60);

/// Maximum size of an extension server's response that is relayed to a plugin. This fits the metrics of
/// 75,000 pods, and is the largest gRPC message that the client accepts.
pub const EXTENSION_RESPONSE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Cache TTL of a node's resource usage. Autoscalers poll every 15 s, so they get fresh values each time.
pub const USAGE_AGE_MAX: Duration = Duration::from_secs(10);

/// Maximum age of the previous sample used to compute a rate; older samples say little about current usage.
/// Tolerates two missed autoscaler polls.
pub const USAGE_WINDOW_MAX: Duration = Duration::from_secs(60);

/// Delay between the two scrapes needed to compute a rate for a node that has no recent sample. It must be
/// much longer than the 10 ms resolution of CPU time.
pub const USAGE_FIRST_WINDOW: Duration = Duration::from_secs(2);

/// Timeout for one scrape of a node.
pub const USAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum nodes scraped concurrently.
pub const USAGE_NODES_PARALLEL: usize = 64;

/// Maximum size of a node's usage report: about 500 bytes per container, for a few hundred pods.
pub const USAGE_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Maximum size of a webhook response. A patch is no larger than an object, but a conversion response holds a
/// whole list.
pub const WEBHOOK_RESPONSE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Maximum retries of a webhook call that gets a `Retry-After` header, as upstream. They count toward the
/// webhook's timeout.
pub const WEBHOOK_RETRIES_MAX: usize = 10;

/// Maximum cached webhook clients, as upstream. Each has a connection pool for one endpoint.
pub const WEBHOOK_CLIENTS_MAX: usize = 200;

/// Maximum number of concurrent calls to one token, authorization or audit webhook. A third of the server's
/// concurrency limit is high enough that calls queue only if the webhook hangs.
pub const WEBHOOK_CALLS_MAX: usize = CONCURRENCY_LIMIT / 3;

/// Maximum size of an audit event; larger events omit their objects. Fits a 1.5 MB object in both the request
/// and the response.
pub const AUDIT_EVENT_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Maximum queued audit events, for each of the log and the webhook. Matches upstream's buffer size.
pub const AUDIT_QUEUE_EVENTS: usize = 10_000;

/// Maximum total size of an audit queue. Events are about 1 KB unless they include objects.
pub const AUDIT_QUEUE_BYTES: usize = 64 * 1024 * 1024;

/// Target size of one write to the audit log.
pub const AUDIT_WRITE_BYTES: usize = 1024 * 1024;

/// Timeout for flushing audit events at shutdown. Enough to write a full queue at 20 MB/s.
pub const AUDIT_FLUSH_TIMEOUT: Duration = Duration::from_secs(4);

/// Maximum time that a request is delayed while the audit log is behind. If the disk stalls for longer,
/// events may be lost.
pub const AUDIT_BACKPRESSURE_TIMEOUT: Duration = Duration::from_secs(2);

/// Polling interval for free space in the audit queue: about the duration of one write to a slow disk.
pub const AUDIT_BACKPRESSURE_POLL: Duration = Duration::from_millis(10);

/// Minimum interval between log messages about lost audit events.
pub const AUDIT_ERROR_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of unauthenticated requests audited per second. At this rate and 1 KB per event, a full day
/// of such requests does not fill the audit log.
pub const AUDIT_ANONYMOUS_PER_S: usize = 10;

/// Maximum concurrent requests to the audit webhook: 3,200 events per second at a latency of one second.
pub const AUDIT_SENDS_PARALLEL: usize = 8;

/// Maximum events per audit webhook request, as upstream.
pub const AUDIT_BATCH_EVENTS_MAX: usize = 400;

/// Size at which an audit webhook batch is sent, as upstream.
pub const AUDIT_BATCH_BYTES: usize = 10 * 1024 * 1024;

/// Maximum time to wait for an audit webhook batch to fill.
pub const AUDIT_BATCH_WAIT_MAX: Duration = Duration::from_secs(5);

/// Timeout for one request to the audit webhook.
pub const AUDIT_SEND_TIMEOUT: Duration = Duration::from_secs(30);

/// Backoff for an audit webhook batch. Jitter would shorten the outage that the attempts can bridge.
pub const AUDIT_RETRY: Policy = Policy::exact(Duration::from_secs(1), Duration::MAX);

/// Maximum attempts before an audit webhook batch is dropped: about two minutes in total, so that any outage
/// within upstream's 81 seconds loses no events.
pub const AUDIT_ATTEMPTS_MAX: u32 = 8;

/// The duration above which an audit event reports the latency of its request, as upstream.
pub const AUDIT_SLOW_REQUEST: Duration = Duration::from_millis(500);

/// Maximum length of the user agent in an audit event, as upstream.
pub const USER_AGENT_BYTES_MAX: usize = 1024;

/// Maximum `X-Forwarded-For` addresses in an audit event.
pub const SOURCE_IPS_MAX: usize = 16;

/// Maximum nesting depth of arrays, maps and tags in a CBOR body. Matches the JSON parser.
pub const CBOR_DEPTH_MAX: usize = 128;

/// Maximum length of a client-supplied `Audit-Id` (a UUID has 36 bytes). A longer one is replaced by a
/// generated ID.
pub const AUDIT_ID_BYTES_MAX: usize = 256;

/// Maximum length of the authorization reason in an audit event. A webhook can return a much longer one.
pub const AUDIT_REASON_BYTES_MAX: usize = 1024;

/// Maximum number of secret data reads that are audited individually for one request to a `/kontiki/v1/`
/// service. Further reads are recorded as cluster-wide reads.
pub const AUDIT_SECRET_READS_MAX: usize = 32;

/// How long a request waits for a starting server to load revocations. Longer than a leader election in the
/// store.
pub const REVOCATIONS_WAIT: Duration = Duration::from_secs(30);

/// Timeout for writing the last-used label to a legacy token's Secret. The label is only a hint, so it must
/// not delay requests for long.
pub const TOKEN_USE_RECORD_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of verb, resource, scope and code combinations in request metrics. A busy cluster has a few
/// hundred, and the series of a deleted CRD remain until the next scrape. Beyond the limit, requests are
/// counted without a resource label.
pub const METRIC_SERIES_MAX: usize = 4096;
