//! Every bound of the transport, with its unit and reason.

use std::time::Duration;

/// Bytes of a request body. Upstream's figure; the largest object that fits the store is smaller.
pub const BODY_BYTES_MAX: usize = 3 * 1024 * 1024;

/// How long an error response waits for the rest of the request body: a few round trips on a slow link.
pub const BODY_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Bytes of one frame of a streamed list: small enough that a slow reader pins little, large enough for TLS.
pub const LIST_FRAME_BYTES: usize = 256 * 1024;

/// Bytes allocated for one frame, whose last item crosses [`LIST_FRAME_BYTES`].
pub const LIST_FRAME_CAPACITY_BYTES: usize = LIST_FRAME_BYTES + LIST_FRAME_BYTES / 8;

/// Cached items that a protobuf list measures before it yields to other tasks: about a millisecond.
pub const LIST_ITEMS_PER_YIELD: usize = 4096;

/// Families of similar objects whose last item a protobuf list remembers while it encodes; about 100 KB each for pods.
pub const LIST_WRITERS_MAX: usize = 32;

/// Bytes of a list in protobuf that are kept between learning its length and sending it.
pub const LIST_KEPT_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Bytes of an answer above which it is compressed for clients that read that, upstream's figure.
pub const COMPRESSED_BYTES_MIN: u64 = 128 * 1024;

/// Events kept in forms that are made once for all watchers: a moment of a busy cluster.
pub const WATCH_FRAMES_MAX: usize = 1024;

/// Bytes of the objects of these events.
pub const WATCH_FRAMES_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Bytes of a message from the client of a WebSocket that only reads: such messages are ignored.
pub const WEBSOCKET_MESSAGE_BYTES_MAX: usize = 64 * 1024;

/// Bytes of items in one gRPC list chunk.
pub const GRPC_CHUNK_BYTES: usize = 1024 * 1024;

/// Bytes of a gRPC message either way: a batch of writes at most, well above one chunk.
pub const GRPC_MESSAGE_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Messages of gRPC calls that are being read at once, apart from those of the control plane. Clients begin hundreds of calls before they send what
/// belongs to them.
pub const GRPC_MESSAGES_MAX: usize = 1024;

/// Such messages that a tenant may send however many the others hold.
pub const GRPC_MESSAGES_GUARANTEED: usize = 4;

/// Messages beyond [`GRPC_MESSAGES_MAX`] that back this guarantee.
pub const GRPC_MESSAGES_RESERVED: usize = 128;

/// Bytes of one such message: an object and what is around it, or a batch of small ones. If half of them never come to their end, they hold 2 GB.
pub const GRPC_MESSAGE_BYTES_MAX_OF_OTHERS: usize = 4 * 1024 * 1024;

/// Writes in one gRPC batch.
pub const GRPC_BATCH_WRITES_MAX: usize = 1024;

/// Writes of one batch that are under way at the same time: enough to share a group commit.
pub const GRPC_BATCH_PARALLEL: usize = 64;

/// Bytes of objects after which a message of a gRPC watch stream is sent. Each stream keeps a buffer of the size of its largest message.
pub const GRPC_WATCH_MESSAGE_BYTES: usize = 32 * 1024;

/// Watches multiplexed on one gRPC stream: a plugin watches a few dozen kinds.
pub const GRPC_WATCHES_MAX: usize = 512;

/// Open watches of all tenants, some 7 KB each; the service accounts of `kube-system` have as many again. One user's share is enough
/// for a DaemonSet with twenty on each of 5,000 nodes.
pub const WATCHES_MAX: usize = 200_000;

/// Watches that a tenant may open however many the others hold: enough for some operators.
pub const WATCHES_GUARANTEED: usize = 200;

/// Places beyond [`WATCHES_MAX`] that are kept for this: 250 tenants can use their guarantee in full.
pub const WATCHES_RESERVED: usize = 50_000;

/// Open watches of one node: 500 ConfigMaps and Secrets and what else it follows, also while its lost connections are not yet closed.
pub const WATCHES_PER_NODE_MAX: usize = 4_096;

/// Open watches of all nodes: 5,000 with 400 each.
pub const WATCHES_OF_NODES_MAX: usize = 2_000_000;

/// Watch events put into one frame when they are ready together.
pub const WATCH_BATCH_EVENTS: usize = 64;

/// Time for a request that is not long-running, upstream's figure.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Time to send the headers of a request, upstream's figure.
pub const HEADER_TIMEOUT: Duration = Duration::from_secs(32);

/// Time for a TLS handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Connections that may wait to be accepted: every node of the largest cluster, after a pause or a failover. Beyond it the kernel drops
/// them, and their clients time out and come again. The kernel lowers it to `net.core.somaxconn`.
pub const LISTEN_BACKLOG: u32 = 8_192;

/// How long a request waits for a server that is starting: less than the 30 s after which clients give up.
pub const START_WAIT_MAX: Duration = Duration::from_secs(20);

/// Watches of pods, and as many of other resources, that nodes resume at the same time after a start: 4,000 a second at most. Twice
/// this and twice [`RESUMING_CONFIG_WATCHES_MAX`] is little more than the seats of their priority level.
pub const RESUMING_WATCHES_MAX: usize = 40;

/// The same for ConfigMaps, and for Secrets: 1,000 a second, which takes about a tenth of a core.
pub const RESUMING_CONFIG_WATCHES_MAX: usize = 10;

/// The least time for which such a watch counts as resuming.
pub const RESUME_PAUSE: Duration = Duration::from_millis(10);

/// How long it waits for its turn: less than the 150 s of silence after which agents give a watch up.
pub const RESUME_WAIT_MAX: Duration = Duration::from_secs(100);

/// Wait after the shared port could not be listened on.
pub const SHARED_PORT_PATIENCE: Duration = Duration::from_secs(3);

/// Wait before a check that failed is made again; short, because a server that starts is waited for.
pub const SHARED_PORT_RETRY: Duration = Duration::from_millis(50);

/// Connections open at once.
pub const CONNECTIONS_MAX: usize = 16_384;

/// Of them, those of clients that have not said who they are. A client says so within a second, and no honest cluster has thousands
/// that begin in the same one.
pub const STRANGERS_MAX: usize = 4_096;

/// One in this many authenticated connections is reserved for administrators.
pub const CONNECTIONS_RESERVE_DIVISOR: usize = 32;

/// Connections that have lost their place and are being closed. With more of them, new ones wait in the kernel's backlog.
pub const CLOSING_MAX: usize = 512;

/// Streams of one HTTP/2 connection: client-go opens one connection and multiplexes all its watches.
pub const HTTP2_STREAMS_MAX: u32 = 1000;

/// Bytes of request bodies that one HTTP/2 connection may have unread.
pub const HTTP2_CONNECTION_WINDOW_BYTES: u32 = 1024 * 1024;

/// The same for one request; upstream's figure. A large one that waits for a seat leaves room for the others.
pub const HTTP2_STREAM_WINDOW_BYTES: u32 = 256 * 1024;

/// Bytes that an HTTP/2 connection gathers for one write: four TLS records, which is what rustls takes at once.
pub const GATHERED_BYTES_MAX: usize = 64 * 1024;

/// A connection that wrote less than this ago lets other tasks add frames before it writes again.
pub const BUSY_CONNECTION_PAUSE_MAX: Duration = Duration::from_millis(1);

/// Bytes of one header list.
pub const HEADER_LIST_BYTES_MAX: u32 = 256 * 1024;

/// Interval of HTTP/2 pings that find dead peers.
pub const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(30);

/// Time a peer has to answer a ping.
pub const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(20);

/// Time open requests have to finish after shutdown began.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Time for requests to end that are cut off. They only have to be dropped.
pub const CUT_OFF_TIMEOUT: Duration = Duration::from_secs(1);

/// Seats of a server, which its priority levels share: the sum of upstream's two limits of requests in flight.
pub const CONCURRENCY_LIMIT: usize = 600;

/// The most that it can be set to: far more than a machine can serve, and no sum of seats overflows.
pub const CONCURRENCY_LIMIT_MAX: usize = 1_000_000;

/// How long a request waits for seats: a quarter of its time, as upstream.
pub const QUEUE_WAIT_MAX: Duration = Duration::from_secs(15);

/// Requests that a queue takes of nodes and the control plane, even if its level says less. They send in batches what upstream's clients
/// spread over time: a hand of six queues holds the thousand streams of a connection.
pub const SYSTEM_QUEUE_LENGTH_MIN: usize = 256;

/// Bytes of a list for which it takes a seat; upstream's figure.
pub const LIST_BYTES_PER_SEAT: usize = 100_000;

/// Seats of one list; upstream's figure for lists that are streamed from the cache.
pub const LIST_SEATS_MAX: usize = 10;

/// Pause between two looks at the objects that the server looks after itself: changes that come together are seen together.
pub const RECONCILE_PAUSE: Duration = Duration::from_millis(50);

/// The longest pause before they are read again.
pub const RECONCILE_READ_PAUSE_MAX: Duration = Duration::from_secs(1);

/// The longest pause before a write of such an object is tried again.
pub const RECONCILE_PAUSE_MAX: Duration = Duration::from_secs(60);

/// How long a request waits for its tenant's share of a budget before it gets a 429.
pub const BUDGET_WAIT_MAX: Duration = Duration::from_secs(10);

/// Concurrent reads of the past. The registry scans for four at a time, so this bounds the queue that a tenant finds there.
pub const PAST_READS_MAX: usize = 16;

/// Open exec, attach, port-forward, log and proxy streams to one node. With the reserve, this leaves a third of the node's tunnel for
/// webhooks and metrics.
pub const NODE_STREAMS_MAX: usize = 512;

/// Concurrent requests to one service, unless it sets its own limit.
pub const SERVICE_CALLS_MAX: usize = 32;

/// Seconds a refused client is told to wait.
pub const RETRY_AFTER_S: u32 = 1;

/// Lifetime of a watch without `timeoutSeconds`, seconds; up to the double is added at random.
pub const WATCH_TIMEOUT_S: u64 = 1800;

/// Entries of deleted pods that the Node authorizer tolerates in addition to a quarter of all pods, so that small clusters rarely prune.
pub const NODE_GRAPH_SLACK_PODS: usize = 256;

/// The least time between two authorizations of an open watch after changes of the access rules.
pub const WATCH_REVIEW_INTERVAL: Duration = Duration::from_secs(5);

/// Time to connect to a node agent.
pub const NODE_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a connection that cannot be made directly waits for the node to open its tunnel: more than an agent's longest back-off.
pub const TUNNEL_WAIT: Duration = Duration::from_secs(5);

/// Tunnels of one node: by this server's address, by the virtual IP, and two that are being replaced. One more closes the oldest.
pub const TUNNELS_PER_NODE_MAX: usize = 4;

/// Bytes that a node may send on one stream of its tunnel before they are read: 5 MB/s at a round trip of 50 ms.
pub const TUNNEL_STREAM_WINDOW_BYTES: u32 = 256 * 1024;

/// The same for all streams. An agent takes 1,024, so streams that nobody reads never hold up another.
pub const TUNNEL_WINDOW_BYTES: u32 = 1024 * TUNNEL_STREAM_WINDOW_BYTES;

/// Silence after which a tunnel with open streams is pinged.
pub const TUNNEL_PING_INTERVAL: Duration = Duration::from_secs(5);

/// How often an idle tunnel is checked: 83 requests a second at 5,000 nodes. Its agent checks it more often.
pub const TUNNEL_PROBE_INTERVAL: Duration = Duration::from_secs(60);

/// Time an agent has to answer that ping. A busy node must not lose its sessions.
pub const TUNNEL_PING_TIMEOUT: Duration = Duration::from_secs(10);

/// Longest life of a tunnel, whatever its certificate says: that of a node's certificate.
pub const TUNNEL_AGE_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// Bytes of a web page whose links are rewritten when it is read through a proxy; larger ones pass as they are.
pub const PAGE_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Bytes copied at once between the two ends of a tunnel.
pub const TUNNEL_BUFFER_BYTES: usize = 32 * 1024;

/// Bytes of an in-memory channel in flight per direction.
pub const LOCAL_CHANNEL_BYTES: usize = 1024 * 1024;

/// Open streamed responses of one service, unless it sets its own limit: some hundred open consoles.
pub const SERVICE_STREAMS_MAX: usize = 1024;

/// Bytes of an answer that a service reads whole: a page of a list.
pub const NESTED_ANSWER_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Bytes of an answer read from a node agent that is not streamed.
pub const NODE_ANSWER_BYTES_MAX: usize = 1024 * 1024;

/// Shortest lifetime of a requested token, seconds, as upstream.
pub const TOKEN_TTL_S_MIN: i64 = 600;

/// Lifetime of a token when the request does not say, seconds, as upstream.
pub const TOKEN_TTL_S_DEFAULT: i64 = 3600;

/// Longest lifetime of a requested token, seconds: a day, so that a stolen one is soon useless.
pub const TOKEN_TTL_S_MAX: i64 = 24 * 3600;

/// Bytes of a bearer token that are looked at.
pub const TOKEN_BYTES_MAX: usize = 16 * 1024;

/// How often the configurations of authentication and authorization are looked at for changes, as upstream.
pub const CONFIG_RELOAD_PERIOD: Duration = Duration::from_secs(60);

/// Time an issuer of tokens has to say what its keys are.
pub const ISSUER_TIMEOUT: Duration = Duration::from_secs(10);

/// Time between two questions for the same issuer's keys: somebody who makes up names of keys cannot make us ask each time.
pub const ISSUER_KEYS_PAUSE: Duration = Duration::from_secs(10);

/// Bytes of a document that an issuer publishes.
pub const ISSUER_ANSWER_BYTES_MAX: usize = 1024 * 1024;

/// Tokens that are known to be valid: one for each pod of a large cluster that talks to the API, about 2 KB each.
pub const CHECKED_TOKENS_MAX: usize = 8192;

/// Time that the token webhook has for one token, further attempts included.
pub const TOKEN_WEBHOOK_TIMEOUT: Duration = Duration::from_secs(30);

/// How long its answer holds unless the options say otherwise, seconds; upstream's two minutes.
pub const TOKEN_WEBHOOK_TTL_S: u64 = 120;

/// The longest that an answer of a token or authorization webhook may be set to hold: what was revoked must end some day.
pub const REVIEW_TTL_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// Answers of one token or authorization webhook that are kept; upstream's figure for authorization.
pub const REVIEWS_KEPT_MAX: usize = 8192;

/// Bytes of one such answer: a user with a few thousand groups.
pub const REVIEW_ANSWER_BYTES_MAX: usize = 256 * 1024;

/// How often such a webhook is asked before its failure counts.
pub const REVIEW_ATTEMPTS_MAX: u32 = 3;

/// Pause before the second attempt; twice as long before the third.
pub const REVIEW_RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Warnings returned with one answer, as upstream.
pub const WARNINGS_MAX: usize = 50;

/// Bytes of one warning.
pub const WARNING_BYTES_MAX: usize = 1024;

/// How often extension servers are asked whether they answer; upstream's half minute.
pub const AVAILABILITY_PERIOD: Duration = Duration::from_secs(30);
/// How often while one of them does not answer.
pub const AVAILABILITY_RETRY: Duration = Duration::from_secs(5);
/// How often it is looked whether there are others; a look costs microseconds.
pub const AVAILABILITY_LOOK: Duration = Duration::from_millis(500);

/// How long an extension server may take to say what it serves; upstream's 5 s.
pub const AVAILABILITY_TIMEOUT: Duration = Duration::from_secs(5);

/// Extension servers that are asked at once.
pub const AVAILABILITY_PARALLEL: usize = 16;

/// How long the certificate is used that is shown to extension servers. It is good for a year.
pub const FRONT_PROXY_AGE_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

/// Clients of extension servers that are kept: clusters have a handful of them, and a change of one makes a new client.
pub const AGGREGATED_CLIENTS_MAX: usize = 64;

/// Bytes of what an extension server says it serves.
pub const DISCOVERY_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Time for an aggregated API server to begin its answer to a gRPC call, and again to finish it. Both together are below
/// the 30 s after which our client blames this server.
pub const AGGREGATED_TIMEOUT: Duration = Duration::from_secs(14);

/// Bytes of such an answer: a page of 500 objects of 64 KiB.
pub const AGGREGATED_BODY_BYTES_MAX: usize = 32 * 1024 * 1024;

/// Time between the bookmarks that this server adds to a gRPC watch of an aggregated resource; that of stored ones.
pub const AGGREGATED_BOOKMARK_PERIOD: Duration = Duration::from_secs(60);

/// Time after which such a watch ends and is resumed, which replaces a dead connection; client-go's longest.
pub const AGGREGATED_WATCH_LIFETIME: Duration = Duration::from_secs(600);

/// Bytes of a reflection request, which holds one name.
pub const GRPC_REFLECTION_BYTES_MAX: usize = 4096;

/// Time between checks that the token of an open watch is still valid.
pub const REAUTHENTICATION_PERIOD: Duration = Duration::from_secs(60);

/// Bytes of what an extension server answers to a plugin: the metrics of ten thousand pods.
pub const EXTENSION_ANSWER_BYTES_MAX: usize = 8 * 1024 * 1024;

/// How long the figures of a node are good for. Autoscalers look every 15 s, and see new ones each time.
pub const USAGE_AGE_MAX: Duration = Duration::from_secs(10);

/// How old figures may be to measure from: what was used longer ago says little about now. Two rounds of an autoscaler may be lost.
pub const USAGE_WINDOW_MAX: Duration = Duration::from_secs(60);

/// Pause between two looks at a node that nobody has asked about lately: CPU time is counted in ticks of 10 ms.
pub const USAGE_FIRST_WINDOW: Duration = Duration::from_secs(2);

/// Time for one look at a node.
pub const USAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Nodes that are looked at, at the same time.
pub const USAGE_NODES_PARALLEL: usize = 64;

/// Bytes of what a node says about itself: half a kilobyte for each container, and a few hundred pods.
pub const USAGE_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Bytes of a webhook's answer. A patch is no larger than an object, but one answer of a conversion has all objects of a list.
pub const WEBHOOK_ANSWER_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Clients of webhooks that are kept, as upstream; each has the connections to one place.
pub const WEBHOOK_CLIENTS_MAX: usize = 200;

/// Calls of one webhook under way at once: a third of the server's seats, so that only a webhook that hangs makes others wait.
pub const WEBHOOK_CALLS_MAX: usize = CONCURRENCY_LIMIT / 3;

/// Bytes of one audit record. Beyond it the objects are left out; an object of Kubernetes may have 1.5 MB, and be sent and answered.
pub const AUDIT_EVENT_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Audit records that wait for the disk, and as many for the webhook; upstream's buffer.
pub const AUDIT_QUEUE_EVENTS: usize = 10_000;

/// Bytes of them. Records have a kilobyte, unless a policy wants objects in them.
pub const AUDIT_QUEUE_BYTES: usize = 64 * 1024 * 1024;

/// Bytes of audit records written at once.
pub const AUDIT_WRITE_BYTES: usize = 1024 * 1024;

/// How long a server that stops waits for its audit log: the queue, on a disk that takes 20 MB a second.
pub const AUDIT_FLUSH_TIMEOUT: Duration = Duration::from_secs(4);

/// How long a request waits while the disk is behind with records. A disk that stands still for longer is counted as one that loses them.
pub const AUDIT_ROOM_TIMEOUT: Duration = Duration::from_secs(2);

/// How often it is looked whether there is room; a write to a slow disk takes as long.
pub const AUDIT_ROOM_POLL: Duration = Duration::from_millis(10);

/// Pause before records are written again that the disk has refused.
pub const AUDIT_DISK_RETRY: Duration = Duration::from_secs(1);

/// How often it is logged that audit records are lost.
pub const AUDIT_COMPLAINT_INTERVAL: Duration = Duration::from_secs(60);

/// Refusals of clients without credentials that are recorded in a second. With a kilobyte each, a day of them does not fill the log.
pub const AUDIT_STRANGERS_PER_S: usize = 10;

/// Requests to the audit webhook under way at once: with an answer in a second, 3200 records a second.
pub const AUDIT_SENDS_PARALLEL: usize = 8;

/// Records in one request to the audit webhook; upstream's figure.
pub const AUDIT_BATCH_EVENTS_MAX: usize = 400;

/// Bytes of them after which a request is sent; upstream's 10 MB.
pub const AUDIT_BATCH_BYTES: usize = 10 * 1024 * 1024;

/// How long a record waits for others.
pub const AUDIT_BATCH_WAIT_MAX: Duration = Duration::from_secs(5);

/// Time for one request to the audit webhook.
pub const AUDIT_SEND_TIMEOUT: Duration = Duration::from_secs(30);

/// Pause before a batch is sent again; doubled each time.
pub const AUDIT_RETRY_PAUSE: Duration = Duration::from_secs(1);

/// How often a batch is sent before it is dropped: a minute in all.
pub const AUDIT_ATTEMPTS_MAX: u32 = 7;

/// Bytes of what a client says that it is; upstream's figure.
pub const USER_AGENT_BYTES_MAX: usize = 1024;

/// Addresses that a client may name as its own.
pub const SOURCE_IPS_MAX: usize = 16;

/// Levels of arrays, maps and tags in a body in CBOR: what the parser of JSON takes.
pub const CBOR_DEPTH_MAX: usize = 128;

/// Bytes of an `Audit-Id` that a client gives; a UUID has 36. A longer one is replaced by one of ours.
pub const AUDIT_ID_BYTES_MAX: usize = 256;

/// Bytes of the reason of an authorizer in an audit record. A webhook may say much more.
pub const AUDIT_REASON_BYTES_MAX: usize = 1024;

/// Reads of secret data that are audited separately for one request to a service. Further ones are recorded as cluster-wide.
pub const AUDIT_SECRET_READS_MAX: usize = 32;

/// How long a request waits for a server that has just started to read what is revoked: longer than an election of the store takes.
pub const REVOCATIONS_WAIT: Duration = Duration::from_secs(30);

/// Pause before the watch of what is revoked is opened again. Requests wait for it while the server starts.
pub const REVOCATIONS_RETRY: Duration = Duration::from_millis(50);

/// How long a request waits until the day of use is written to the Secret of its token. The label is a hint, and not worth more.
pub const TOKEN_USE_RECORD_TIMEOUT: Duration = Duration::from_secs(1);

/// Combinations of verb, resource, scope and code that `/metrics` tells apart. A busy cluster has some hundreds. Custom resources
/// come and go, so further ones are counted without their resource.
pub const METRIC_SERIES_MAX: usize = 4096;
