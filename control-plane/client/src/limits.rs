//! Every bound of this package, with unit, value and reason.

use std::time::Duration;

/// Time to open one connection. A dead server must not hold up the switch to a living one.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a token that was read from a file is used before the file is read again.
pub const TOKEN_FILE_AGE_MAX: Duration = Duration::from_secs(1);
/// Deadline of one unary call; longer than the server's own (a write may wait for an election of the store).
pub const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Idle time after which a connection in use is pinged, and how long the answer or a TLS handshake may take. A frozen server
/// is left within their sum.
pub const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// See [`KEEP_ALIVE_INTERVAL`].
pub const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// The same for a client that knows one address. It has nowhere to go, and a pause of 20 s must not make all nodes reconnect.
/// Longer than the period of a node's Lease, whose answer makes the ping unnecessary.
pub const LONE_KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(12);
/// See [`LONE_KEEP_ALIVE_INTERVAL`].
pub const LONE_KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(28);
/// Least time between two new connections to a lone address that is not current: each costs the server a TLS handshake.
pub const REDIAL_PAUSE: Duration = Duration::from_secs(10);
/// Least time at a server before a timeout or a 503 makes a client leave it. Such failures are often the same everywhere.
pub const DEGRADED_MOVE_PAUSE: Duration = Duration::from_secs(60);
/// How long a watch that asked for bookmarks may deliver nothing. Servers send one every minute.
pub const WATCH_SILENCE_MAX: Duration = Duration::from_secs(150);
/// Watches on one shared stream; further ones get another. Servers allow 512.
pub const STREAM_WATCHES_MAX: usize = 256;
/// Bytes that may arrive for a watch of a shared stream before its consumer has caught up. Beyond it the watch ends and is resumed.
pub const WATCH_INBOX_BYTES_MAX: usize = 2 << 20;
/// How long the start of a watch on a shared stream waits for the server's first answer.
pub const WATCH_OPEN_WAIT: Duration = Duration::from_secs(30);
/// How long stops of watches are collected, so that they share a frame. A server closes a connection on which about a hundred small
/// frames wait unread.
pub const WATCH_STOP_DELAY: Duration = Duration::from_millis(500);
/// Bytes of one received gRPC message: a list chunk of a few objects of 3 MiB each.
pub const MESSAGE_RECEIVE_BYTES_MAX: usize = 64 << 20;
/// Bytes of one sent gRPC message: one batch of objects.
pub const MESSAGE_SEND_BYTES_MAX: usize = 16 << 20;
/// Objects per page when a whole resource is listed: bounds what the server pins per request.
pub const LIST_PAGE: u32 = 500;
/// Objects of a page that an informer decodes before other tasks get a turn: about 2 ms for pods.
pub const DECODE_OBJECTS: usize = 50;
/// First and longest wait of an informer after a failed list or watch.
pub const WATCH_RETRY_FIRST: Duration = Duration::from_millis(100);
/// See [`WATCH_RETRY_FIRST`]. Short, because losing a server must not blind a plugin for long.
pub const WATCH_RETRY_MAX: Duration = Duration::from_secs(5);
/// Longest wait of an informer for a custom resource that is usually not installed, and that every node asks for.
pub const ABSENT_RETRY_MAX: Duration = Duration::from_secs(30);
/// Time between two requests of a client that waits for a resource to be served. That may take days, and should be noticed soon.
pub const SERVED_POLL: Duration = Duration::from_secs(5);
/// Longest wait that a server can ask of an informer with `retryAfterSeconds`, before jitter.
pub const RETRY_AFTER_MAX: Duration = Duration::from_secs(15);
/// First and longest wait of one key after failures, as client-go.
pub const QUEUE_RETRY_FIRST: Duration = Duration::from_millis(5);
/// See [`QUEUE_RETRY_FIRST`]. Shorter than client-go's 1000 s: nobody wants to wait a quarter of an hour.
pub const QUEUE_RETRY_MAX: Duration = Duration::from_secs(60);
/// The longest that a key waits for its time. Objects ask for delays that no clock can hold; a year is as good.
pub const QUEUE_DELAY_MAX: Duration = Duration::from_secs(365 * 24 * 3600);
/// Keys that may wait in one queue. They are deduplicated, so this is more objects than a cluster has; beyond
/// it new keys are refused and counted.
pub const QUEUE_KEYS_MAX: usize = 1_000_000;
/// Keys that must wait at a controller's start before later changes go first. Fewer are done in a moment anyway.
pub const QUEUE_BACKLOG_MIN: usize = 100;
/// While changes and a backlog both wait, one key in this many is taken from the backlog, so that it ends under any load.
pub const QUEUE_BACKLOG_TURN: u64 = 4;
/// How long workers may finish what they do after shutdown or loss of leadership.
pub const STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// Workers of a controller that asks for no other number, as kube-controller-manager's default.
pub const WORKERS: usize = 5;
/// First and longest wait before a plugin that failed is run again. The first lets informers see the writes of the failed run.
pub const RESTART_FIRST: Duration = Duration::from_millis(500);
/// See [`RESTART_FIRST`]. A run that lasts longer than this resets the back-off.
pub const RESTART_MAX: Duration = Duration::from_secs(30);
/// Consecutive failed runs after which a plugin gives up its Lease. Their back-offs add up to at most 7.5 s.
pub const RESIGN_FAILURES: u32 = 5;
/// A run that lasts this long resets that count. Longer than common timeouts, so that runs that fail slowly count too.
pub const STABLE_RUN_MIN: Duration = Duration::from_secs(300);
/// Minimum time between two resignations of a group for the same member in one process. Each interrupts the healthy members too.
pub const GROUP_RESIGN_INTERVAL: Duration = Duration::from_secs(600);
/// Keys of one plugin that are remembered as lacking a permission. Further keys are recorded at a retry, once there is room.
pub const DENIED_KEYS_MAX: usize = 64;
/// First and longest wait after the roles of plugins could not be written. The first is short, because a new cluster has no namespaces yet.
pub const GRANT_RETRY_FIRST: Duration = Duration::from_millis(5);
/// See [`GRANT_RETRY_FIRST`].
pub const GRANT_RETRY_MAX: Duration = Duration::from_secs(2);
/// How long a plugin waits while the API answers that it lacks rights which it has declared.
pub const GRANT_WAIT_MAX: Duration = Duration::from_secs(5);
/// Time between two checks that the roles of the running plugins still exist.
pub const GRANT_CHECK_PERIOD: Duration = Duration::from_secs(60);
/// Roles and bindings written in one call. Servers allow 1,024.
pub const GRANT_BATCH_MAX: usize = 512;
/// How long others wait for a silent leader by default.
pub const LEASE_DURATION: Duration = Duration::from_secs(10);
/// The shortest such time: it holds two renewals, which are at least a second apart.
pub const LEASE_DURATION_MIN: Duration = Duration::from_secs(2);
/// First and longest wait of a candidate that could not read or write its Lease. Short, because the store often elects a new leader
/// at just that time, and a killed leader must be replaced within 2 s.
pub const CAMPAIGN_RETRY_FIRST: Duration = Duration::from_millis(50);
/// See [`CAMPAIGN_RETRY_FIRST`].
pub const CAMPAIGN_RETRY_MAX: Duration = Duration::from_millis(250);
/// Least time for one attempt to win or renew a Lease: longer than an election of the store.
pub const CAMPAIGN_CALL_TIMEOUT_MIN: Duration = Duration::from_secs(3);
/// How long a leader that shuts down tries to release its Lease.
pub const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time between two connections by which a standby checks that the leader's process runs.
pub const LIVENESS_INTERVAL: Duration = Duration::from_millis(250);
/// Time for one such connection.
pub const LIVENESS_TIMEOUT: Duration = Duration::from_secs(1);
/// Such connections in a row without an answer after which the leader's machine counts as unreachable. One may be a lost packet.
pub const LIVENESS_UNANSWERED: u32 = 2;
/// Values that an interner remembers. The pods of one workload arrive close together, so recent values suffice.
pub(crate) const INTERNED_VALUES_MAX: u64 = 1_024;
/// Events waiting to be written; beyond it they are dropped and counted: they must never slow a control loop.
pub const EVENTS_PENDING_MAX: usize = 1_000;
/// Events that are written in one call. Each takes a seat of the API server, so more would crowd out the work that they report.
pub const EVENT_BATCH_MAX: usize = 16;
/// How long a shutdown waits for pending events. It is enough for an API server that answers, and one that does not must not hold us up.
pub const EVENT_FLUSH_TIMEOUT: Duration = Duration::from_millis(500);
/// Event series remembered for counting, as client-go.
pub const EVENT_SERIES_MAX: usize = 4_096;
/// Events about one object in a burst, and seconds to earn another, as client-go's spam filter.
pub const EVENT_BURST: f64 = 25.0;
/// See [`EVENT_BURST`].
pub const EVENT_REFILL_SECONDS: f64 = 300.0;
/// Bytes of an event's message, as the API validates it.
pub const EVENT_MESSAGE_BYTES_MAX: usize = 1_024;
/// Changes an in-memory fake remembers for watches; an older resource version is answered with 410.
pub const FAKE_HISTORY_MAX: usize = 20_000;
/// Objects an in-memory fake holds; a test that creates more has a loop.
pub const FAKE_OBJECTS_MAX: usize = 50_000;
/// How long a cache may lag behind our own writes before we act on it anyway, as upstream's expectations.
pub const EXPECTATION_TIMEOUT: Duration = Duration::from_secs(300);
/// How often a controller checks whether the wall clock was set.
pub const CLOCK_CHECK_PERIOD: Duration = Duration::from_secs(10);
/// The smallest change of the wall clock that counts as a step. Times in objects have whole seconds.
pub const CLOCK_STEP_MIN: Duration = Duration::from_secs(2);
