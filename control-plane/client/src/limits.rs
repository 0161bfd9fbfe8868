//! This crate's limits and timeouts, with their rationale. Those of failover are in [`crate::timers`].

use std::time::Duration;

use retry::Policy;

/// How long a token is cached before its file is reread.
pub const TOKEN_FILE_AGE_MAX: Duration = Duration::from_secs(1);
/// Timeout of a unary call: the time that kube-apiserver allows a write. It outlasts a webhook that hangs for
/// 30 s and whose failure is ignored.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(34);
/// Idle timeout of a watch that requested bookmarks. Servers send one every minute.
pub const WATCH_IDLE_TIMEOUT: Duration = Duration::from_secs(150);
/// Maximum watches per shared stream; further watches open another stream. Servers allow 512.
pub const STREAM_WATCHES_MAX: usize = 256;
/// Maximum number of bytes buffered for a slow watch on a multiplexed gRPC stream. Beyond this, the watch
/// ends and must be resumed.
pub const WATCH_INBOX_BYTES_MAX: usize = 2 << 20;
/// How long a new watch on a shared stream waits for the server's first response.
pub const WATCH_OPEN_WAIT: Duration = Duration::from_secs(30);
/// How long to collect requests to stop watches before sending them in one frame. Batching is needed because
/// the server closes a connection once it has about a hundred small unread frames.
pub const WATCH_STOP_DELAY: Duration = Duration::from_millis(500);
/// Maximum size of a received gRPC message: enough for a list chunk with several 3 MiB objects.
pub const MESSAGE_RECEIVE_BYTES_MAX: usize = 64 << 20;
/// Maximum size of a sent gRPC message, such as a batch of objects.
pub const MESSAGE_SEND_BYTES_MAX: usize = 16 << 20;
/// Page size for full lists. Bounds the server memory held per request.
pub const LIST_PAGE: u32 = 500;
/// Number of objects that an informer decodes before yielding: about 2 ms for pods.
pub const DECODE_OBJECTS: usize = 50;
/// Maximum bytes of undecoded events per informer on a standby: about 1,000 pods, which a new leader decodes in
/// a tenth of a second.
pub(crate) const DEFERRED_BYTES_MAX: usize = 8 << 20;
/// Maximum informer backoff for a custom resource that every node watches but that is usually not installed.
pub const ABSENT_RETRY_MAX: Duration = Duration::from_secs(30);
/// Maximum informer backoff for a missing custom resource if CRD changes also trigger a retry, so that polling
/// is only a fallback.
pub const ON_DEMAND_RETRY_MAX: Duration = Duration::from_secs(600);
/// Poll interval while waiting for a resource to be served. Polling may continue for days, but should still
/// detect the resource soon after it appears.
pub const SERVED_POLL: Duration = Duration::from_secs(5);
/// Upper bound on the `retryAfterSeconds` that an informer honors, before jitter.
pub const RETRY_AFTER_MAX: Duration = Duration::from_secs(15);
/// Per-key backoff, as in client-go, but with a maximum below client-go's 1000 s for faster recovery.
pub const QUEUE_RETRY: Policy = Policy::exact(Duration::from_millis(5), Duration::from_secs(60));
/// Maximum requeue delay. Objects can specify delays that would overflow the clock, so they are capped at a
/// year.
pub const QUEUE_DELAY_MAX: Duration = Duration::from_secs(365 * 24 * 3600);
/// If a controller starts with at least this many queued keys, they become a low-priority backlog. Shorter
/// queues drain quickly anyway.
pub const QUEUE_BACKLOG_MIN: usize = 100;
/// Every Nth key is taken from the low-priority startup backlog even if keys for new changes are waiting, so
/// that the backlog is not starved.
pub const QUEUE_BACKLOG_TURN: u64 = 4;
/// Grace period for in-flight work after shutdown or loss of leadership.
pub const STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// Default number of workers per controller, as in kube-controller-manager.
pub const WORKERS: usize = 5;
/// Number of consecutive failed runs after which a plugin releases its Lease. The backoff delays between
/// these runs total at most 7.5 s.
pub const RESIGN_FAILURES: u32 = 5;
/// A plugin run that lasts at least this long resets the [`RESIGN_FAILURES`] count. The value exceeds common
/// timeouts, so that runs that fail by timing out still count as consecutive failures.
pub const STABLE_RUN_MIN: Duration = Duration::from_secs(300);
/// Minimum interval before the same failing plugin can again make this process give up its plugin group's
/// Lease. Giving up the Lease also interrupts the healthy plugins in the group.
pub const GROUP_RESIGN_INTERVAL: Duration = Duration::from_secs(600);
/// Maximum number of work queue keys per plugin for which a permission error is tracked. An error beyond the
/// limit is recorded on a later retry, once there is room.
pub const DENIED_KEYS_MAX: usize = 64;
/// Backoff after failing to write plugin roles. It starts short, because the first attempts in a new cluster
/// race with namespace creation.
pub const GRANT_RETRY: Policy = retry::STARTUP.up_to(Duration::from_secs(2));
/// Failed attempts to write plugin roles before a warning is logged. They take about two seconds.
pub const GRANT_FAILURES_BEFORE_WARNING: u32 = 9;
/// How long a plugin waits for its declared permissions to take effect.
pub const GRANT_WAIT_MAX: Duration = Duration::from_secs(5);
/// How often to check that the running plugins' RBAC roles still exist.
pub const GRANT_CHECK_PERIOD: Duration = Duration::from_secs(60);
/// Maximum roles and bindings per batch call. Servers allow 1,024.
pub const GRANT_BATCH_MAX: usize = 512;
/// Minimum Lease duration. It covers two renewals, which are at least a second apart.
pub const LEASE_DURATION_MIN: Duration = Duration::from_secs(2);
/// Timeout for releasing the Lease when a leader shuts down.
pub const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay of the renewal timer after which a leader probes for CPU starvation. Well below the period of a
/// CPU quota.
pub const RENEWAL_TIMER_LATE: Duration = Duration::from_millis(20);
/// Consecutive failed CPU probes after which a leader reports starvation. A single pause fails only one.
pub const STARVED_PROBES: u32 = 3;
/// Interval between a starved leader's CPU probes, which use up its scarce CPU time.
pub const STARVED_HOLDER_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between a starved standby's CPU probes. Longer, so that the leader usually withdraws its report
/// first when all servers recover.
pub const STARVED_STANDBY_BACKOFF: Duration = Duration::from_secs(15);
/// How long a former leader that was starved does not replace another starved leader. If the leader's work
/// exhausts a quota, every standby looks healthy, and the Lease would otherwise move continuously.
pub const STARVED_HOLDER_BACKOFF: Duration = Duration::from_secs(3600);
/// Maximum number of values in an interner. A workload's pods arrive close together, so keeping only recent
/// values is enough.
pub(crate) const INTERNED_VALUES_MAX: u64 = 1_024;
/// Maximum queued events. Further events are dropped and counted, so that recording never slows a controller.
pub const EVENTS_PENDING_MAX: usize = 1_000;
/// Maximum number of events per batch call. Each event occupies a flow control seat on the API server, so
/// larger batches would crowd out other requests.
pub const EVENT_BATCH_MAX: usize = 16;
/// How long events wait for a batch to fill, so that they share a request and a commit. A starting pod whose
/// image is already present emits three events within this time.
pub const EVENT_LINGER: Duration = Duration::from_millis(250);
/// How long shutdown waits for pending events. Enough for a healthy API server, without hanging on an
/// unresponsive one.
pub const EVENT_FLUSH_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of event series cached for counting, as in client-go.
pub const EVENT_SERIES_MAX: usize = 4_096;
/// Burst size of the per-object event rate limit, as in client-go's spam filter.
pub const EVENT_BURST: f64 = 25.0;
/// Seconds to refill one token of [`EVENT_BURST`].
pub const EVENT_REFILL_SECONDS: f64 = 300.0;
/// Maximum length of an event message, as enforced by API validation.
pub const EVENT_MESSAGE_BYTES_MAX: usize = 1_024;
/// Number of changes that the fake server retains for watches. Older resource versions get a 410.
pub const FAKE_HISTORY_MAX: usize = 20_000;
/// Maximum objects in the fake server, to catch runaway loops in tests.
pub const FAKE_OBJECTS_MAX: usize = 50_000;
/// How long a controller waits for its cache to reflect its own writes before acting anyway, as upstream.
pub const EXPECTATION_TIMEOUT: Duration = Duration::from_secs(300);
/// How often a controller checks whether the wall clock was set.
pub const CLOCK_CHECK_PERIOD: Duration = Duration::from_secs(10);
/// The smallest wall clock jump that is treated as a clock step. Timestamps in API objects have one-second
/// resolution.
pub const CLOCK_STEP_MIN: Duration = Duration::from_secs(2);
