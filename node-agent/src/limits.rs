//! The agent's limits, intervals and timeouts.

use std::time::Duration;

use retry::Policy;

/// Default maximum pods per node, as upstream. Fits a /24 pod CIDR with headroom for churn.
pub const PODS_MAX: u32 = 110;
/// Maximum number of finished pods that keep their workers, and so are cleaned up as soon as they are deleted.
/// The others are cleaned up by the next relist.
pub const FINISHED_WORKERS_MAX: usize = 256;
/// How long a surplus worker waits for its last status to be written. It tries again at its next resync.
pub const RETIREMENT_FLUSH_WAIT: Duration = Duration::from_secs(30);
/// Delay before rechecking that a pod's network policies are enforced. The check itself blocks for a few
/// seconds.
pub const ISOLATION_RECHECK: Duration = Duration::from_millis(200);
/// Intervals between the progress events of an image pull. The maximum matches the refill rate of the
/// per-object event limit.
pub const PULL_PROGRESS: Policy = Policy::exact(Duration::from_secs(10), Duration::from_secs(5 * 60));
/// Maximum concurrent pulls per pod, and per namespace and registry. More would only compete for bandwidth.
pub const PULLS_MAX: usize = 4;
/// Maximum total size of the pull secrets that are searched for one image. Matches the Secret size limit.
pub const PULL_SECRETS_BYTES_MAX: usize = 1 << 20;
/// Maximum number of Secrets and credentials that are recorded as having access to an image. If the entry for
/// a pod's credentials has been dropped, the pod must authenticate with the registry again.
pub const PULL_PROOFS_MAX: usize = 200;
/// Maximum number of different errors in the message of a pull that tried several credentials.
pub const PULL_ERRORS_MAX: usize = 8;
/// How long the runtime may take to finish a pull that the agent abandoned.
pub const PULL_SETTLE: Duration = Duration::from_secs(5 * 60);
/// Timeout for a credential provider, as upstream.
pub const CREDENTIAL_PROVIDER_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum bytes read from each of a credential provider's stdout and stderr. Tokens are a few kilobytes.
pub const CREDENTIAL_PROVIDER_BYTES_MAX: u64 = 1 << 20;
/// Maximum number of cached responses per credential provider, chosen to exceed the number of images on a
/// node. Further responses are not cached.
pub const CREDENTIALS_CACHED_MAX: usize = 1_024;

/// Default CPU reserved for the system, in millicores. The agent and the runtime use less when idle.
pub const SYSTEM_CPU_MILLIS: u64 = 100;
/// Default memory reserved for the system, in bytes: enough for the agent and sshd. Capped at a tenth of the
/// machine's memory.
pub const SYSTEM_MEMORY_BYTES: u64 = 256 << 20;

/// Maximum number of CPUs that Linux supports.
pub const CPUS_MAX: u32 = 8_192;
/// Interval for rewriting the limits of the QoS cgroups, as upstream. Another process may have reset them, and
/// cgroup v1 refuses a limit below the usage.
pub const CGROUP_RECONCILE: Duration = Duration::from_secs(60);
/// Interval for reconciling container cpusets, as upstream.
pub const CPU_RECONCILE: Duration = Duration::from_secs(10);

/// Backoff for container restarts and image pulls, as upstream.
pub const RESTART_BACKOFF: Policy = Policy::exact(Duration::from_secs(10), Duration::from_secs(300));
/// How often to check whether a waiting container's image is now present. Upstream checks about every ten
/// seconds.
pub const IMAGE_RECHECK: Duration = Duration::from_secs(5);
/// How long a failed pull is shown as `ErrImagePull` before it is shown as `ImagePullBackOff`.
pub const PULL_ERROR_SHOWN: Duration = Duration::from_secs(2);
/// Retry delay after a container could not be configured or created.
pub const START_RETRY: Duration = Duration::from_secs(5);
/// Backoff for sandbox creation. The maximum is upstream's fixed interval.
pub const SANDBOX_RETRY: Policy = SETUP_RETRY.up_to(Duration::from_secs(10));
/// Retry delay after the runtime failed to stop or remove something, or while its network is not ready.
pub const RUNTIME_RETRY: Policy = Policy::exact(Duration::from_secs(1), Duration::from_secs(1));
/// Failed stops of a terminating pod's containers after which its sandbox is stopped, which kills them. More
/// than one, so that a restart of the runtime does not end the grace period.
pub const KILL_ATTEMPTS: u32 = 3;
/// Minimum time before an evicted or preempted pod that still runs counts as stuck, as upstream.
pub const STOP_OVERDUE_MIN: Duration = Duration::from_secs(10);
/// How often a pod that waits for other pods' resources checks again. A release also wakes it.
pub const ADMISSION_RECHECK: Duration = Duration::from_secs(10);
/// Minimum seconds between the stop signal and SIGKILL, as upstream.
pub const SIGNAL_GRACE_S_MIN: i64 = 2;
/// Maximum attempts to kill the processes that remain in a stopped pod's cgroup, as upstream.
pub const CGROUP_KILL_ATTEMPTS: u32 = 5;
/// Delay after each attempt. A large process needs time to free its memory, and the removal is not retried later.
pub const CGROUP_KILL_PAUSE: Duration = Duration::from_millis(200);
/// Backoff for volume setup, resizes and teardown.
pub const SETUP_RETRY: Policy = Policy::exact(Duration::from_millis(500), Duration::from_secs(60));
/// The interval at which a running pod's generated files are refreshed while the setup of another volume hangs.
pub const REFRESH_DURING_SETUP: Policy = Policy::exact(POD_RESYNC, POD_RESYNC);
/// Resync interval of a pod, independent of events.
pub const POD_RESYNC: Duration = Duration::from_secs(60);
/// Resync interval of a pod in steady state. Runtime changes are detected by relisting instead.
pub const POD_RESYNC_AT_REST: Duration = Duration::from_secs(10 * 60);
/// How often a waiting worker checks for wall clock jumps.
pub const CLOCK_CHECK: Duration = Duration::from_secs(60);
/// Debounce delay for Node changes, which come in bursts and include the agent's own writes.
pub const NODE_CHANGE_PAUSE: Duration = Duration::from_millis(100);
/// How long the runtime may fail to report its status before the Node is not ready, as upstream.
pub const RUNTIME_OUTAGE_MAX: Duration = Duration::from_secs(30);
/// How long the pod status omits the exit of a container that is being replaced. This mimics the kubelet,
/// which notices exits only when it relists containers, once per second.
pub const REPLACEMENT_UNREPORTED: Duration = Duration::from_secs(1);
/// How long pods with claims wait beyond the grace period of an orphaned pod, which may be impossible to kill.
pub const ORPHAN_KILL_WAIT: Duration = Duration::from_secs(60);
/// Delay before a pod is observed again: after a failed runtime query or container run, and while its claims
/// are being unprepared.
pub const OBSERVE_RETRY: Duration = Duration::from_secs(1);
/// Backward clock jumps up to this size are ignored and only lengthen waits.
pub const CLOCK_STEP_IGNORED: Duration = Duration::from_secs(1);
/// Minimum termination grace period in seconds, so that a container can always handle the signal.
pub const GRACE_S_MIN: i64 = 1;
/// Interval at which a terminating sidecar checks whether the containers that stop before it have exited.
pub const SIDECAR_TURN_POLL: Duration = Duration::from_millis(250);
/// Default termination grace period in seconds.
pub const GRACE_S_DEFAULT: i64 = 30;

/// Default relist interval while the runtime's event stream works.
pub const RELIST_SLOW: Duration = Duration::from_secs(10);
/// Relist interval while the runtime's event stream is unavailable.
pub const RELIST_FAST: Duration = Duration::from_secs(1);
/// How long relists may fail before the node is not ready, as upstream.
pub const RELIST_FAILURE_MAX: Duration = Duration::from_secs(3 * 60);
/// Delay before reopening the event stream.
pub const EVENTS_RETRY: Duration = Duration::from_secs(5);

/// Maximum status writes per batch. The response holds each whole pod, and ten of the largest fit in a gRPC
/// message.
pub const STATUS_BATCH_MAX: usize = 10;
/// Maximum size of a status write, which is that of a stored object. A batch ends when it reaches this size.
pub const STATUS_BYTES_MAX: usize = 1_536 << 10;
/// Maximum bytes in the message of a waiting container, which can quote any field of the pod.
pub const WAITING_MESSAGE_BYTES_MAX: usize = 4_096;
/// How long to delay the status update of a new pod that has no IP yet. Most pods get their IP within this
/// time.
pub const STATUS_HOLD: Duration = Duration::from_millis(500);
/// Backoff for deleting a terminated pod from the API. Short, because a StatefulSet cannot create the
/// replacement pod until the deletion succeeds.
pub const DELETE_RETRY: Policy = Policy::exact(Duration::from_secs(1), Duration::from_secs(10));

/// Maximum bytes in a termination message, as upstream.
pub const TERMINATION_MESSAGE_BYTES_MAX: usize = 4_096;
/// The bytes that a pod's containers share equally for their termination messages, as upstream.
pub const POD_TERMINATION_MESSAGES_BYTES_MAX: usize = 12 << 10;
/// Maximum bytes in a termination message taken from the log, as upstream.
pub const TERMINATION_LOG_BYTES_MAX: usize = 2_048;
/// Bytes read from the end of the log for that message. Runtimes split lines at 16 KiB, and add a prefix.
pub const TERMINATION_LOG_READ_BYTES: usize = 64 << 10;
/// Maximum lines in a termination message taken from the log, as upstream.
pub const TERMINATION_LOG_LINES_MAX: usize = 80;

/// Maximum bytes read from a probe's or hook's HTTP response, as upstream.
pub const HTTP_BODY_BYTES_MAX: usize = 10 << 10;
/// The number of consecutive redirects at which an HTTP probe fails, as upstream.
pub const HTTP_REDIRECTS_MAX: usize = 10;
/// How many times in a row a probe is attempted if it cannot be run, as upstream.
pub const PROBE_ATTEMPTS: u32 = 3;
/// The delay before a gRPC probe connects again within its timeout. Equals gRPC's first backoff.
pub const PROBE_RECONNECT: Duration = Duration::from_secs(1);
/// Maximum concurrent liveness, readiness and startup probes per node.
pub const PROBES_AT_ONCE_MAX: usize = 64;
/// When a failing startup or readiness probe is repeated during its first period. A kubelet repeats a
/// readiness probe at each status update, and a new pod has several in its first seconds.
pub const EARLY_PROBES: [Duration; 5] = [
    Duration::from_millis(500),
    Duration::from_secs(1),
    Duration::from_secs(2),
    Duration::from_secs(4),
    Duration::from_secs(8),
];
/// How long a new container may fail its readiness probe without an event. A kubelet takes about this long to
/// run the first one.
pub const READINESS_FAILURES_IGNORED: Duration = Duration::from_secs(2);
/// Maximum interval between readiness probes of a container that is not ready. A kubelet probes such a
/// container at each periodic sync of its pod.
pub const UNREADY_PROBE_PERIOD_MAX: Duration = Duration::from_secs(60);

/// Timeout for the initial sync of the Services, or of a ConfigMap or Secret that a pod references.
pub const REFERENCE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a request for logs or a stream waits for the initial list of the node's pods.
pub const POD_LOOKUP_TIMEOUT: Duration = Duration::from_secs(20);

/// How long admission waits for the Node's current state. On timeout, it uses the cached Node.
pub const ADMISSION_READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Minimum interval between token refreshes, and the retry delay after a failed refresh.
pub const TOKEN_REFRESH_MIN: Duration = Duration::from_secs(10);
/// Percentage of a token's lifetime after which it is refreshed, as upstream.
pub const TOKEN_REFRESH_PERCENT: i64 = 80;
/// Maximum age of a token before it is refreshed, as upstream.
pub const TOKEN_AGE_MAX: Duration = Duration::from_secs(24 * 3600);

/// Timeout for a CSI call, as upstream.
pub const CSI_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a starting pod waits for a driver or device plugin to register. Drivers run as pods and also need
/// time to start after a reboot.
pub const DRIVER_WAIT: Duration = Duration::from_secs(10);
/// How long a starting pod waits for a volume attachment before reporting a failure, as upstream.
pub const ATTACH_WAIT: Duration = Duration::from_secs(123);
/// How often to check whether a CSIDriver has set `nodeAllocatableUpdatePeriodSeconds`. Equals the shortest
/// period that the API allows.
pub const DRIVER_PERIOD_CHECK: Duration = Duration::from_secs(10);
/// Backoff after a failure to unstage a CSI volume, as upstream.
pub const UNSTAGE_RETRY: Policy = Policy::exact(Duration::from_millis(500), Duration::from_secs(122));
/// Time after which an unmount is forced, so that an unreachable file server cannot block a pod's deletion.
/// Matches the kubelet's timeout for NFS.
pub const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(60);
/// Time after which a change of a volume's ownership is reported as slow, as upstream.
pub const OWNERSHIP_WARNING: Duration = Duration::from_secs(30);
/// Interval between later reports of a slow change of ownership, as upstream.
pub const OWNERSHIP_WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// Interval for expanding CSI volumes and collecting their usage.
pub const VOLUME_UPKEEP: Duration = Duration::from_secs(60);
/// Maximum volumes of one CSI driver that are expanded or measured concurrently.
pub const VOLUMES_AT_ONCE_MAX: usize = 16;
/// Maximum concurrent calls to unpublish one CSI volume. Covers all pods of a typical node.
pub const UNPUBLISH_AT_ONCE_MAX: usize = 256;
/// Scan interval of the plugin registration directory.
pub const PLUGINS_CHECK: Duration = Duration::from_secs(1);
/// Maximum plugins per node, far above any realistic number.
pub const PLUGINS_MAX: usize = 256;
/// Maximum depth of plugin sockets below the registration directory.
pub const PLUGINS_DEPTH_MAX: usize = 4;
/// Timeout for plugin registration calls, as upstream.
pub const PLUGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum retries of a failed write of the Node or CSINode while a CSI driver registers, as upstream.
pub const CSI_NODE_RETRIES: u32 = 3;
/// Backoff after a failed plugin registration, as upstream.
pub const PLUGIN_RETRY: Policy = Policy::exact(Duration::from_millis(500), Duration::from_secs(122));

/// Timeout for a device plugin call. Matches upstream's `PreStartContainer` timeout.
pub const DEVICE_PLUGIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a device plugin's `Allocate`, which may have to program a device. Upstream has none.
pub const DEVICE_ALLOCATE_TIMEOUT: Duration = Duration::from_secs(5 * 60);
/// How long a disconnected plugin's devices remain in the node's capacity, as upstream.
pub const DEVICE_PLUGIN_GRACE: Duration = Duration::from_secs(5 * 60);
/// Timeout for a DRA driver call, as upstream.
pub const DRA_TIMEOUT: Duration = Duration::from_secs(45);
/// Interval for reconnecting to a DRA driver's health stream, as upstream.
pub const DRA_CHECK: Duration = Duration::from_secs(5);
/// How long a DRA driver's health report is valid by default, as upstream.
pub const DRA_HEALTH_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest device health message that the API accepts.
pub const DRA_HEALTH_MESSAGE_BYTES_MAX: usize = 1_024;
/// Delay before deleting a stopped DRA driver's ResourceSlices, as upstream. Leaves time for the
/// driver's pod to be replaced.
pub const DRA_WIPE_DELAY: Duration = Duration::from_secs(30);

/// Size of a container's log file at which it is rotated, as upstream.
pub const LOG_BYTES_MAX: u64 = 10 << 20;
/// Number of log files kept per container, including the current one. Matches upstream.
pub const LOG_FILES_MAX: usize = 5;
/// Maximum file name length on Linux, in bytes.
pub const FILE_NAME_BYTES_MAX: usize = 255;
/// Maximum size of a static pod manifest, as upstream.
pub const MANIFEST_BYTES_MAX: u64 = 10 << 20;
/// Scan interval of the static pod directory.
pub const MANIFESTS_CHECK: Duration = Duration::from_secs(1);
/// Minimum priority of a critical pod. Matches upstream's `SystemCriticalPriority`.
pub const PRIORITY_SYSTEM: i32 = 2_000_000_000;

/// Capacity of the supervisor's queue of pod stop requests. Senders wait when it is full.
pub const ORDERS_MAX: usize = 64;

/// Interval between log size checks.
pub const LOG_CHECK: Duration = Duration::from_secs(10);
/// Timeout for calls to the container log archive. They only create links to log files, so they are normally
/// fast. The agent continues after a timeout.
pub const LOG_ARCHIVE_WAIT: Duration = Duration::from_secs(5);
/// Poll interval when following a log.
pub const LOG_POLL: Duration = Duration::from_millis(100);
/// Maximum bytes buffered for one log line. The runtime splits lines at 16 KiB.
pub const LOG_LINE_BYTES_MAX: usize = 256 << 10;
/// Timeout for reading the filesystem usage of persistent volumes. A network filesystem may hang.
pub const VOLUME_FILL_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum series of `terminated_containers_total`. A limit is needed because pods control the exit code
/// label. Further label combinations are dropped.
pub const TERMINATION_SERIES_MAX: usize = 1_024;
/// Timeout for a diagnosis of the machine, including the wait for earlier ones. `kontiki doctor` needs less.
pub const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(45);
/// Maximum log chunks buffered per client.
pub const LOG_CHUNKS_MAX: usize = 16;

/// Interval between checks for deleted local volumes.
pub const VOLUME_GC: Duration = Duration::from_secs(30);
/// Maximum concurrent backups. The same limit applies separately to moves and restores combined. Each restic
/// process needs at least 100 MB. Additional tasks wait.
pub const VOLUME_TRANSFERS_MAX: usize = 2;
/// Maximum number of restored directories whose snapshot ID is cached. On a cache miss, the last pass of a
/// volume move rereads everything restored so far.
pub const STAGED_SNAPSHOTS_MAX: usize = 1024;
/// Maximum number of volume moves whose block hashes are retained. If any `DELTA_*` limit is exceeded, a move
/// ends with a full pass instead of a delta.
pub const DELTA_BASELINES_MAX: usize = 32;
/// Maximum total size of a volume's files for a delta transfer. The block hashes take 0.2% of that size in a
/// temporary file.
pub const DELTA_VOLUME_BYTES_MAX: u64 = 256 << 30;
/// Maximum in-memory size of a volume's file list, enough for about 100,000 files.
pub const DELTA_METADATA_BYTES_MAX: usize = 32 << 20;
/// Maximum size of the delta (the changed blocks) that completes a volume move. The source and target nodes
/// each store it in a temporary file.
pub const DELTA_BYTES_MAX: usize = 1 << 30;
/// Restores and clones stop 1% of the disk short of the eviction threshold, but at most this much. It exceeds
/// what a fast disk takes within [`VOLUME_SPACE_POLL`].
pub const VOLUME_SPACE_MARGIN_BYTES_MAX: u64 = 256 << 20;
/// How often the free space is checked during a restore, and while a clone exists.
pub const VOLUME_SPACE_POLL: Duration = Duration::from_millis(50);
/// How often a volume task's heartbeat changes. Each change is an API write.
pub const VOLUME_HEARTBEAT: Duration = Duration::from_secs(10);
/// How long a process of a volume transfer may make no progress before its task fails.
pub const VOLUME_STALL_TIMEOUT: Duration = Duration::from_secs(300);
/// The limit for one sync or scan of a volume, whose progress cannot be observed.
pub const VOLUME_DISK_TIMEOUT: Duration = Duration::from_secs(3600);
/// Time between two updates of a volume task's status.
pub const VOLUME_PROGRESS: Duration = Duration::from_secs(2);
/// How often a task checks whether pods have released a volume. This adds to the downtime of a move.
pub const VOLUME_RELEASE_POLL: Duration = Duration::from_millis(100);
/// How long a volume task waits for pods to release the volume before it fails.
pub const VOLUME_RELEASE_TIMEOUT: Duration = Duration::from_secs(600);
/// Default limit on how long a pod stays frozen for a backup. Long enough for a few gigabytes of changed
/// files.
pub const FREEZE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum freeze timeout that a pod can set. A frozen pod cannot terminate gracefully.
pub const FREEZE_TIMEOUT_MAX: Duration = Duration::from_secs(600);
/// After a pod was frozen for a backup, how long it may catch up on pending work before its probe results
/// take effect again.
pub const PROBE_PAUSE_AFTER_THAW: Duration = Duration::from_secs(2);
/// Backup hook timeout, in seconds.
pub const BACKUP_HOOK_TIMEOUT_S: i64 = 60;
/// The size of recently modified files below which a volume is not copied, because restic rereads them quickly.
pub const BACKUP_COPY_BYTES_MIN: u64 = 64 << 20;
/// The length of the trial from which the time to copy a volume is estimated.
pub const BACKUP_COPY_TRIAL: Duration = Duration::from_secs(2);
/// Maximum number of restic passes before a freeze. The first uploads the data, and the second the changes
/// made meanwhile, so only the third resembles the pass during the freeze.
pub const BACKUP_WARM_UPS_MAX: usize = 3;
/// How far the apparent size of a backup may exceed both the volume's capacity and four times its disk usage.
/// restic reads this many zeros in a minute or two.
pub const BACKUP_SPARSE_BYTES_MAX: u64 = 16 << 30;
/// A file modified within this period is expected to change during a backup. The period covers two PostgreSQL
/// checkpoint intervals.
pub const BACKUP_COPY_WINDOW: Duration = Duration::from_secs(600);
/// How long restic may retry requests without progress before its task fails.
pub const BACKUP_RETRY_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a failed backup waits for its server to name the cause. That server may be dead.
pub const BACKUP_REFUSAL_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum line length in restic's output. A longer line fails the task.
pub const BACKUP_LINE_BYTES_MAX: usize = 1024 * 1024;
/// Maximum number of characters from a restic or hook error message to include in an event.
pub const BACKUP_OUTPUT_CHARS_MAX: usize = 300;
/// Default time that a deleted local volume stays in the trash: long enough to notice a mistake on the next
/// day.
pub const TRASH_SECONDS: u64 = 24 * 3600;
/// How long the last volume that a namespace deleted stays in the trash of a full disk. Otherwise, another
/// tenant could make a mistaken deletion final by filling the disk.
pub const TRASH_NEWEST_MIN: Duration = Duration::from_secs(3600);
/// Maximum interval between sweeps of the trash, which holds deleted local volumes. Each sweep costs two
/// reads and one synced write per deleted volume.
pub const TRASH_STEP_MAX: Duration = Duration::from_secs(300);

/// Image garbage collection interval.
pub const IMAGE_GC: Duration = Duration::from_secs(5 * 60);
/// Minimum age of an image before it can be collected. Matches upstream's `imageMinimumGCAge`.
pub const IMAGE_AGE_MIN: Duration = Duration::from_secs(2 * 60);
/// Image filesystem usage, in percent, that triggers garbage collection, as upstream.
pub const IMAGE_DISK_PERCENT_HIGH: u8 = 85;
/// Image filesystem usage, in percent, at which garbage collection stops, as upstream.
pub const IMAGE_DISK_PERCENT_LOW: u8 = 80;
/// Maximum images listed in Node status, as upstream.
pub const NODE_IMAGES_MAX: usize = 50;
/// Minimum age of the last Node status before a change to its images alone is written. Images affect only a
/// scheduler score, and during a rollout most pods would otherwise cause a write of their Node.
pub const NODE_IMAGES_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum names per image in Node status, as upstream.
pub const NODE_IMAGE_NAMES_MAX: usize = 5;

/// Maximum concurrent connections to the agent's server. Enough for five API servers, each of which admits up
/// to 640 user streams.
pub const SERVER_CONNECTIONS_MAX: usize = 4096;
/// Maximum tunneled connections that wait for the agent's server. Fits an API server's user streams, and
/// leaves room in its tunnel for webhooks while the agent restarts.
pub const SERVER_LOCAL_BACKLOG_MAX: usize = 768;
/// Maximum connections without an authorized client certificate. A further connection evicts an old one. An
/// API server that opens all its streams at once stays within the newer half, which is never evicted.
pub const SERVER_UNVERIFIED_CONNECTIONS_MAX: usize = SERVER_CONNECTIONS_MAX / 2;
/// Maximum request header size on a connection without an authorized client certificate. Fits any bearer
/// token.
pub const SERVER_UNVERIFIED_HEAD_BYTES_MAX: usize = 64 * 1024;
/// Maximum unsent TLS data on an authorized connection. Fits a stream's batch of 128 KiB with its headers, so
/// that the batch takes one system call.
pub const SERVER_TLS_BUFFER_BYTES_MAX: usize = 136 * 1024;
/// TLS handshake timeout.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for connecting to the runtime's streaming server.
pub const STREAM_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Bytes buffered in each direction of a proxied stream.
pub const STREAM_BUFFER_BYTES: usize = 64 << 10;

/// Interval between checks of the eviction signals.
pub const EVICTION_CHECK: Duration = client::timers::PRESSURE_CHECK;
/// How long to wait for an evicted pod to release its resources, as upstream.
pub const EVICTION_WAIT: Duration = Duration::from_secs(30);
/// If the API server has never been reached, disk pressure removes a pod only if the pod uses more than this
/// percentage of the disk.
pub const DISK_PERCENT_WITHOUT_API: u64 = 5;
/// Termination grace period of an evicted pod in seconds, as upstream.
pub const EVICTION_GRACE_S: i64 = 1;
/// If logind has not responded for this long, a node shutdown is considered canceled. Also the retry delay for
/// systemd errors.
pub const SHUTDOWN_RECHECK: Duration = Duration::from_secs(30);
/// How often logind is asked whether a shutdown was canceled. Each query starts a process.
pub const SHUTDOWN_CANCELLATION_POLL: Duration = Duration::from_secs(1);
/// How long pods keep serving after a node shutdown makes them unready. Proxies usually need under a second.
pub const SHUTDOWN_ENDPOINTS_DELAY_MAX: Duration = Duration::from_secs(3);
/// How long a node shutdown waits to write the final pod statuses. Short, because the servers may be down.
pub const SHUTDOWN_STATUS_TIMEOUT: Duration = Duration::from_secs(3);
/// Polling interval for terminated pods and logind's settings.
pub const SHUTDOWN_POLL: Duration = Duration::from_millis(200);
/// How long logind may take to reload its configuration. No inhibitor lock is held meanwhile.
pub const LOGIND_RELOAD_TIMEOUT: Duration = Duration::from_secs(2);
/// Longest interval for measuring ephemeral storage usage, which requires walking every file.
pub const STORAGE_CHECK: Duration = Duration::from_secs(60);
/// Maximum size of a container-written `fileKeyRef` file. Matches the ConfigMap size limit.
pub const ENV_FILE_BYTES_MAX: u64 = 1 << 20;
/// Cache TTL of bearer token authorization decisions. Revocations take up to this long to apply.
pub const TOKEN_DECISION_TTL: Duration = Duration::from_secs(60);
/// Minimum interval over which CPU usage is averaged, as upstream.
pub const CPU_SAMPLE_INTERVAL_MIN: Duration = Duration::from_secs(10);
/// Maximum cached authorization decisions. Sized for a few metrics collectors that each scrape a few paths.
pub const TOKEN_DECISIONS_MAX: usize = 256;
/// Maximum concurrent token reviews, so that unauthenticated clients cannot overload the API server through a
/// node.
pub const TOKEN_REVIEWS_MAX: usize = 4;
/// Timeout for a token review, including queueing.
pub const TOKEN_REVIEW_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum expanded size of a container's environment, and separately of its command and arguments. Linux
/// allows only 2 MiB unless the stack limit is raised.
pub const CONTAINER_ENV_BYTES_MAX: usize = 4 << 20;
/// The pod-wide equivalent of [`CONTAINER_ENV_BYTES_MAX`], divided equally among the containers.
pub const POD_ENV_BYTES_MAX: usize = 64 << 20;
/// Overhead charged per environment variable for its list and map entries.
pub const VARIABLE_BYTES: usize = 128;
/// Maximum size of an expanded `subPathExpr`. Matches Linux's `PATH_MAX`.
pub const SUB_PATH_BYTES_MAX: usize = 4_096;
/// The kernel memory of a directory, charged for each component of a `subPath` or a nested mount point.
pub const DIRECTORY_BYTES: usize = 1_024;
/// Maximum total size of a pod's ConfigMap, Secret, downward API and projected volume files. A limit is
/// needed because every entry in `items` can add another copy of a one-megabyte value.
pub const POD_FILES_BYTES_MAX: usize = 64 << 20;
/// Overhead charged per projected file or directory: one tmpfs page.
pub const FILE_BYTES: usize = 4_096;
/// Maximum `podCertificate` sources per pod. Each needs a key, and RSA key generation takes seconds.
pub const POD_CERTIFICATES_MAX: usize = 16;
/// Delays before the first few polls of a new PodCertificateRequest. A healthy signer responds before the
/// last of these polls, so the pod starts without a warning.
pub const POD_CERTIFICATE_WAITS: [Duration; 5] = [
    Duration::from_millis(100),
    Duration::from_millis(200),
    Duration::from_millis(400),
    Duration::from_millis(800),
    Duration::from_millis(1500),
];
/// Initial poll interval of a certificate renewal request. The interval grows while the signer is
/// unresponsive, to limit the load from all pods polling at once.
pub const POD_CERTIFICATE_POLL_MIN: Duration = Duration::from_secs(10);
/// Maximum polling interval; see [`POD_CERTIFICATE_POLL_MIN`]. Well below the 15 minutes after which requests
/// are deleted.
pub const POD_CERTIFICATE_POLL_MAX: Duration = Duration::from_secs(120);
/// Retry delay after a signer denies or fails a request, and the interval of warnings about a renewal.
pub const POD_CERTIFICATE_RETRY: Duration = Duration::from_secs(300);
/// Time after which a renewal that the signer has not answered triggers a warning. Matches the kubelet.
pub const POD_CERTIFICATE_OVERDUE: Duration = Duration::from_secs(600);
/// Maximum distinct service account tokens per pod.
pub const POD_TOKENS_MAX: usize = 256;
/// Maximum distinct ConfigMaps and Secrets that a pod may reference.
pub const POD_REFERENCES_MAX: usize = 500;
/// Maximum ConfigMaps and Secrets watched per node. Each watch costs server memory and one bookmark per
/// minute.
pub const WATCHED_REFERENCES_MAX: usize = 500;
/// Poll interval for ConfigMaps and Secrets beyond the watch limit. Matches the kubelet's sync period.
pub const REFERENCE_POLL_PERIOD: Duration = Duration::from_secs(60);
/// Maximum time a probe holds a concurrency permit, equal to the default probe timeout. A slow container must
/// not block other pods' probes.
pub const PROBE_PERMIT_HOLD_MAX: Duration = Duration::from_secs(1);
/// Delay before restarting a pod worker that panicked.
pub const WORKER_PANIC_PAUSE: Duration = Duration::from_secs(10);
/// Lease renewals are aligned to wall-clock multiples of this interval, at which the servers renew their own
/// Leases, so that they all share one store commit.
pub const LEASE_TICK: Duration = Duration::from_secs(2);
/// The number of evenly spaced slots per [`LEASE_TICK`] in a large cluster. With 5,000 nodes, each slot has 250
/// renewals.
pub const LEASE_SLOTS: u32 = 4;
/// The number of writes to the cluster between two renewals from which it counts as large. Each node causes one,
/// so at most 250 nodes share the first slot for this reason.
pub const LEASE_SPREAD_WRITES_MIN: u64 = 1_250;
/// Period over which a node staggers resuming its interrupted ConfigMap and Secret watches. A 5,000-node
/// cluster has about 100,000 such watches.
pub const REFERENCE_RESUME_SPREAD: Duration = Duration::from_secs(40);
/// Maximum delay before resuming each ConfigMap or Secret watch, so that a node with few watches recovers
/// quickly.
pub const REFERENCE_RESUME_PAUSE_MAX: Duration = Duration::from_secs(2);
/// Maximum ConfigMap and Secret lists and watches starting concurrently on a node.
pub const REFERENCE_CALLS_MAX: usize = 8;
/// The per-pod equivalent of [`REFERENCE_CALLS_MAX`].
pub const POD_REFERENCE_CALLS_MAX: usize = 2;
