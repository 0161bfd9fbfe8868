//! Every bound of the agent, with its unit, its value and the reason for it.

use std::time::Duration;

/// Pods a node takes, as upstream's default: one /24 of addresses with room for turnover.
pub const PODS_MAX: u32 = 110;
/// Pods the agent holds workers for at once, terminating ones included: several generations of a full node.
pub const WORKERS_MAX: usize = 2_048;
/// Wait before a container asks again whether its network policies are in force. Asking waits some seconds itself.
pub const ISOLATION_RETRY: Duration = Duration::from_millis(200);
/// How long a pull takes before an event says how far it is. Each further wait is twice as long.
pub const PULL_PROGRESS_MIN: Duration = Duration::from_secs(10);
/// Longest wait between two such events: the rate at which an object earns events.
pub const PULL_PROGRESS_MAX: Duration = Duration::from_secs(5 * 60);
/// Pulls at once of one pod, and of one namespace from one registry: more only share the same link.
pub const PULLS_MAX: usize = 4;
/// Entries of a pod's pull secrets that are tried for one image. Each is a request to the registry.
pub const PULL_SECRETS_TRIED_MAX: usize = 16;
/// Secrets and credentials that are remembered for one image. A pod with a forgotten one asks the registry again.
pub const PULL_PROOFS_MAX: usize = 200;
/// How long after a pull was given up a runtime may still finish it.
pub const PULL_SETTLE: Duration = Duration::from_secs(5 * 60);
/// How long a credential provider may take, as upstream.
pub const CREDENTIAL_PROVIDER_TIMEOUT: Duration = Duration::from_secs(60);
/// Bytes that are read of its answer, and of its errors. Tokens have a few thousand.
pub const CREDENTIAL_PROVIDER_BYTES_MAX: u64 = 1 << 20;
/// Answers that are kept of one provider: more than a node has images. With more it is asked each time.
pub const CREDENTIALS_CACHED_MAX: usize = 1_024;

/// Thousandths of a CPU that are reserved for the system by default: the agent and the runtime need less at rest.
pub const SYSTEM_CPU_MILLIS: u64 = 100;
/// Memory that is reserved for the system by default, in bytes: enough for the agent and sshd. A small machine reserves a tenth of what it has.
pub const SYSTEM_MEMORY_BYTES: u64 = 256 << 20;

/// CPUs that a kernel can be built for.
pub const CPUS_MAX: u32 = 8_192;
/// How often containers are put on their CPUs although nothing has changed, as upstream.
pub const CPU_RECONCILE: Duration = Duration::from_secs(10);

/// First wait before a crashed container starts again.
pub const RESTART_BACKOFF_MIN: Duration = Duration::from_secs(10);
/// Longest wait before a crashed container starts again.
pub const RESTART_BACKOFF_MAX: Duration = Duration::from_secs(300);
/// How often a container that waits for its image looks whether the node has it by now. Upstream looks about every ten seconds.
pub const IMAGE_RECHECK: Duration = Duration::from_secs(5);
/// How long a failed pull is shown as `ErrImagePull` before it is shown as `ImagePullBackOff`.
pub const PULL_ERROR_SHOWN: Duration = Duration::from_secs(2);
/// Wait before a container that could not be configured or created is tried again.
pub const START_RETRY: Duration = Duration::from_secs(5);
/// First wait before volumes or a sandbox are tried again.
pub const SETUP_RETRY_MIN: Duration = Duration::from_millis(500);
/// Longest wait before volumes or a sandbox are tried again.
pub const SETUP_RETRY_MAX: Duration = Duration::from_secs(60);
/// A pod is evaluated at least this often, whatever events say.
pub const POD_RESYNC: Duration = Duration::from_secs(60);
/// The same for a pod that waits for nothing. What changes in the runtime is found by listing it, not by this.
pub const POD_RESYNC_AT_REST: Duration = Duration::from_secs(10 * 60);
/// How often a worker that waits looks whether the clock was set.
pub const CLOCK_CHECK: Duration = Duration::from_secs(60);
/// Wait between a change of the Node and the look at it: changes come in bursts, and a write of the agent is one too.
pub const NODE_CHANGE_PAUSE: Duration = Duration::from_millis(100);
/// How long the status does not show that a container has ended which is being replaced. A kubelet looks at its containers once a second.
pub const REPLACEMENT_UNREPORTED: Duration = Duration::from_secs(1);
/// Wait before the runtime is asked again after it failed to answer.
pub const OBSERVE_RETRY: Duration = Duration::from_secs(1);
/// A step back of the clock by no more than this only makes waits that much longer.
pub const CLOCK_STEP_IGNORED: Duration = Duration::from_secs(1);
/// Shortest grace of a kill: a container always has the time to see the signal.
pub const GRACE_S_MIN: i64 = 1;
/// Grace when the pod does not say.
pub const GRACE_S_DEFAULT: i64 = 30;

/// Default of the listing of everything in the runtime while its event stream works.
pub const RELIST_SLOW: Duration = Duration::from_secs(10);
/// Listing of everything in the runtime while it offers no event stream.
pub const RELIST_FAST: Duration = Duration::from_secs(1);
/// Wait before the event stream is opened again.
pub const EVENTS_RETRY: Duration = Duration::from_secs(5);

/// Status writes sent in one batch.
pub const STATUS_BATCH_MAX: usize = 64;
/// How long the status of a new pod that has no address yet is held back. Most pods have one by then.
pub const STATUS_HOLD: Duration = Duration::from_millis(500);
/// How long an event waits for others. A pod whose image is there makes three within this time.
pub const EVENT_LINGER: Duration = Duration::from_millis(250);
/// First wait after a failed status write.
pub const STATUS_RETRY_MIN: Duration = Duration::from_millis(200);
/// Longest wait after a failed status write.
pub const STATUS_RETRY_MAX: Duration = Duration::from_secs(10);
/// Wait before the final deletion of a pod is tried again.
pub const DELETE_RETRY: Duration = Duration::from_secs(1);
/// That wait doubles up to this. It is short because a StatefulSet's next pod waits for the deletion.
pub const DELETE_RETRY_MAX: Duration = Duration::from_secs(10);

/// Bytes of a termination message, as upstream.
pub const TERMINATION_MESSAGE_BYTES_MAX: usize = 4_096;
/// Bytes of a termination message taken from the log, as upstream.
pub const TERMINATION_LOG_BYTES_MAX: usize = 2_048;
/// Lines of a termination message taken from the log, as upstream.
pub const TERMINATION_LOG_LINES_MAX: usize = 80;

/// Bytes of a probe's or hook's HTTP answer that are read, as upstream.
pub const HTTP_BODY_BYTES_MAX: usize = 10 << 10;
/// Redirects an HTTP probe follows, as upstream.
pub const HTTP_REDIRECTS_MAX: usize = 10;
/// Time an HTTP hook may take.
pub const HTTP_HOOK_TIMEOUT: Duration = Duration::from_secs(60);
/// Liveness, readiness and startup probes of a node that run at the same moment.
pub const PROBES_AT_ONCE_MAX: usize = 64;

/// Wait for the first state of a ConfigMap or Secret that a pod refers to.
pub const REFERENCE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long admission waits for the current labels of the Node. After that, the pod is admitted.
pub const ADMISSION_READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Files of a volume are refreshed at most this often after their source changed.
pub const TOKEN_REFRESH_MIN: Duration = Duration::from_secs(10);
/// A token is replaced when this share of its life is over (in percent), as upstream.
pub const TOKEN_REFRESH_PERCENT: i64 = 80;
/// A token is replaced after this at the latest, as upstream.
pub const TOKEN_AGE_MAX: Duration = Duration::from_secs(24 * 3600);

/// Longest call to a storage driver, as upstream.
pub const CSI_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a pod's start waits for a driver or device plugin that has not registered: after a start of the machine, drivers are pods like others.
pub const DRIVER_WAIT: Duration = Duration::from_secs(10);
/// How long a pod's start waits for a volume to be attached before it says so, as upstream.
pub const ATTACH_WAIT: Duration = Duration::from_secs(123);
/// First pause between two looks at whether a volume is attached.
pub const ATTACH_CHECK_MIN: Duration = Duration::from_millis(100);
/// Longest pause between two looks at whether a volume is attached.
pub const ATTACH_CHECK_MAX: Duration = Duration::from_secs(5);
/// How soon it is noticed that a CSIDriver has got a period for its limit of volumes: the shortest period that the API allows.
pub const DRIVER_PERIOD_CHECK: Duration = Duration::from_secs(10);
/// How often volumes of drivers are looked after: they grow, and how full they are is asked.
pub const VOLUME_UPKEEP: Duration = Duration::from_secs(60);
/// Volumes that are looked after at the same time. A driver that hangs keeps the others waiting only when it has so many.
pub const VOLUMES_AT_ONCE_MAX: usize = 16;
/// How often plugins of the node are looked for.
pub const PLUGINS_CHECK: Duration = Duration::from_secs(1);
/// Plugins of a node: far more than there are kinds of storage.
pub const PLUGINS_MAX: usize = 256;
/// How deep below the registry their sockets may be.
pub const PLUGINS_DEPTH_MAX: usize = 4;
/// Longest answer of a plugin that registers, as upstream.
pub const PLUGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// First wait before a plugin that could not be registered is asked again.
pub const PLUGIN_RETRY_MIN: Duration = Duration::from_millis(500);
/// Longest wait before a plugin that could not be registered is asked again.
pub const PLUGIN_RETRY_MAX: Duration = Duration::from_secs(122);

/// Longest call to a device plugin, as upstream's before a container starts.
pub const DEVICE_PLUGIN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the devices of a plugin that is away count as the node's, as upstream.
pub const DEVICE_PLUGIN_GRACE: Duration = Duration::from_secs(5 * 60);
/// Longest call to a DRA driver, as upstream.
pub const DRA_TIMEOUT: Duration = Duration::from_secs(45);
/// How long the ResourceSlices of a DRA driver outlive it, as upstream: time for its pod to be replaced.
pub const DRA_WIPE_DELAY: Duration = Duration::from_secs(30);

/// Size of a container's log file at which it is rotated, as upstream.
pub const LOG_BYTES_MAX: u64 = 10 << 20;
/// Log files kept per container, the current one included, as upstream.
pub const LOG_FILES_MAX: usize = 5;
/// Longest name of a file on Linux, in bytes.
pub const FILE_NAME_BYTES_MAX: usize = 255;
/// Static pods of a node: far more than anybody writes by hand.
pub const MANIFESTS_MAX: usize = 256;
/// Bytes of a manifest, as upstream.
pub const MANIFEST_BYTES_MAX: u64 = 10 << 20;
/// How often the directory of manifests is looked at.
pub const MANIFESTS_CHECK: Duration = Duration::from_secs(1);
/// Priority from which on a pod belongs to the system, as upstream's `SystemCriticalPriority`.
pub const PRIORITY_SYSTEM: i32 = 2_000_000_000;

/// Orders to stop pods that wait for the supervisor. Whoever gives them waits when there are more.
pub const ORDERS_MAX: usize = 64;

/// How often log sizes are looked at.
pub const LOG_CHECK: Duration = Duration::from_secs(10);
/// How long the agent waits for the archive of logs, which only links files, before it goes on without.
pub const LOG_ARCHIVE_WAIT: Duration = Duration::from_secs(5);
/// How often a followed log looks for more.
pub const LOG_POLL: Duration = Duration::from_millis(100);
/// Bytes of one log line that are kept in memory; the runtime splits at 16 KiB.
pub const LOG_LINE_BYTES_MAX: usize = 256 << 10;
/// Entries of a directory that `/logs` shows: several times the containers of a full node.
pub const LOG_LISTING_ENTRIES_MAX: usize = 10_000;
/// How long the file systems of claims have to say how full they are. One that is on another machine may never.
pub const VOLUME_FILL_TIMEOUT: Duration = Duration::from_secs(10);
/// Series of `terminated_containers_total`. Pods choose their exit codes; ends of further kinds are not counted.
pub const TERMINATION_SERIES_MAX: usize = 1_024;
/// Chunks of a log on their way to a reader.
pub const LOG_CHUNKS_MAX: usize = 16;

/// How often the agent asks which volumes of the node are no more.
pub const VOLUME_GC: Duration = Duration::from_secs(30);
/// Concurrent backups, and separately concurrent moves and restores. Each restic process needs 100 MB or more. Further tasks wait.
pub const VOLUME_TRANSFERS_MAX: usize = 2;
/// Restores whose snapshot is remembered. For a forgotten one, the last pass of a move reads the whole staged copy.
pub const STAGED_SNAPSHOTS_MAX: usize = 1024;
/// Moves whose block hashes are remembered. Beyond this limit or one of the next three, a move ends with a full pass instead of a delta.
pub const DELTA_BASELINES_MAX: usize = 32;
/// The size of a volume's files. Their hashes take 0.2% of that in a temporary file.
pub const DELTA_VOLUME_BYTES_MAX: u64 = 256 << 30;
/// The size of a volume's file list in memory, which is enough for about 100,000 files.
pub const DELTA_METADATA_BYTES_MAX: usize = 32 << 20;
/// The size of a delta, which both nodes store in a temporary file.
pub const DELTA_BYTES_MAX: usize = 1 << 30;
/// Time between two updates of a volume task's status.
pub const VOLUME_PROGRESS: Duration = Duration::from_secs(2);
/// How often a task checks whether pods have released a volume. This adds to the downtime of a move.
pub const VOLUME_RELEASE_POLL: Duration = Duration::from_millis(100);
/// How long it waits for that before it fails.
pub const VOLUME_RELEASE_TIMEOUT: Duration = Duration::from_secs(600);
/// Longest freeze of a pod for a backup, unless the pod sets its own. It allows for a few gigabytes of changed files.
pub const FREEZE_TIMEOUT: Duration = Duration::from_secs(30);
/// The largest value that a pod can set. A frozen pod cannot terminate gracefully.
pub const FREEZE_TIMEOUT_MAX: Duration = Duration::from_secs(600);
/// Time for a thawed pod to work off its backlog before probes count again.
pub const PROBE_PAUSE_AFTER_THAW: Duration = Duration::from_secs(2);
/// Seconds after which a backup hook fails.
pub const BACKUP_HOOK_TIMEOUT_S: i64 = 60;
/// How long restic may retry requests without progress before its task fails.
pub const BACKUP_RETRY_TIMEOUT: Duration = Duration::from_secs(20);
/// Longest line of restic's output. A longer one fails the task.
pub const BACKUP_LINE_BYTES_MAX: usize = 1024 * 1024;
/// How much of an error message from restic or a hook is kept for an event.
pub const BACKUP_OUTPUT_CHARS_MAX: usize = 300;
/// Default time that a deleted local volume stays in the trash: long enough to notice a mistake on the next day.
pub const TRASH_SECONDS: u64 = 24 * 3600;
/// The time in the trash while the node has `DiskPressure`. Not zero, or any pod could erase the trash by filling the disk.
pub const TRASH_UNDER_PRESSURE: Duration = Duration::from_secs(3600);
/// Longest time between checks of the trash. Each costs two reads and one synced write per deleted volume.
pub const TRASH_STEP_MAX: Duration = Duration::from_secs(300);

/// How often unused images are looked for.
pub const IMAGE_GC: Duration = Duration::from_secs(5 * 60);
/// An image unused for less than this stays, as upstream's `imageMinimumGCAge`.
pub const IMAGE_AGE_MIN: Duration = Duration::from_secs(2 * 60);
/// Use of the image file system at which unused images go, in percent, as upstream.
pub const IMAGE_DISK_PERCENT_HIGH: u64 = 85;
/// Use of the image file system at which removal ends, in percent, as upstream.
pub const IMAGE_DISK_PERCENT_LOW: u64 = 80;
/// Images named in the node's status, as upstream.
pub const NODE_IMAGES_MAX: usize = 50;
/// Names of one image in the node's status, as upstream.
pub const NODE_IMAGE_NAMES_MAX: usize = 5;

/// Connections of the agent's server at once: more than the 640 streams that each of five API servers admits for its users.
pub const SERVER_CONNECTIONS_MAX: usize = 4096;
/// How many of them may be without an authorized client certificate. One address gets 768, so that an API server can open all its
/// streams at once.
pub const SERVER_UNVERIFIED_CONNECTIONS_MAX: usize = SERVER_CONNECTIONS_MAX / 2;
/// Bytes of a request head on such a connection: enough for any bearer token.
pub const SERVER_UNVERIFIED_HEAD_BYTES_MAX: usize = 64 * 1024;
/// Time for a TLS handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time to reach the runtime's streaming server.
pub const STREAM_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Bytes buffered in each direction of a proxied stream.
pub const STREAM_BUFFER_BYTES: usize = 64 << 10;

/// How often memory, disk and process ids are looked at.
pub const EVICTION_CHECK: Duration = Duration::from_secs(10);
/// Pressure is reported for so long after it was last seen, so that pods do not come and go with every breath. As upstream.
pub const PRESSURE_TRANSITION: Duration = Duration::from_secs(5 * 60);
/// How long to wait until an evicted pod has given back what it used, as upstream.
pub const EVICTION_WAIT: Duration = Duration::from_secs(30);
/// A pod is not evicted for the disk while another has so many times as much on it.
pub const DISK_NEGLIGIBLE_FACTOR: u64 = 20;
/// While the API has never answered, only a pod that has more than this percentage of the disk is removed for it.
pub const DISK_PERCENT_WITHOUT_API: u64 = 5;
/// Seconds between stop signals and SIGKILL of a pod that is evicted, as upstream.
pub const EVICTION_GRACE_S: i64 = 1;
/// How long after a shutdown of the machine began it is taken for called off, and wait before systemd is asked again.
pub const SHUTDOWN_RETRY: Duration = Duration::from_secs(30);
/// How often what pods have written is measured: that means looking at every file.
pub const STORAGE_CHECK: Duration = Duration::from_secs(60);
/// Largest file that variables are taken from (`fileKeyRef`). A container writes it; this is what a ConfigMap may hold.
pub const ENV_FILE_BYTES_MAX: u64 = 1 << 20;
/// How long the server believes that a token may read something. A right that is taken away lasts so much longer.
pub const TOKEN_VERDICT_KEPT: Duration = Duration::from_secs(60);
/// Verdicts that are kept: a few collectors with a few paths each.
pub const TOKEN_VERDICTS_MAX: usize = 256;
/// Reviews of tokens under way at a time, so that strangers cannot load the API server through a node.
pub const TOKEN_REVIEWS_MAX: usize = 4;
/// Time for the review of a token, with the wait for its turn.
pub const TOKEN_REVIEW_TIMEOUT: Duration = Duration::from_secs(10);
/// Bytes of one container's variables, and again of its command and arguments, with all references expanded. Linux starts no
/// process with more than 2 MiB of them unless its stack limit is raised.
pub const CONTAINER_ENV_BYTES_MAX: usize = 4 << 20;
/// The same for all containers of a pod, shared equally.
pub const POD_ENV_BYTES_MAX: usize = 64 << 20;
/// What a variable counts as beside its name and value: its entries in the lists and maps that it passes.
pub const VARIABLE_BYTES: usize = 128;
/// Bytes of an expanded `subPathExpr`, as Linux's `PATH_MAX`.
pub const SUB_PATH_BYTES_MAX: usize = 4_096;
/// Bytes of all files in the ConfigMap, Secret, downward API and projected volumes of one pod. One item can show a megabyte again.
pub const POD_FILES_BYTES_MAX: usize = 64 << 20;
/// What each such file and directory counts as beside its content: a page of a tmpfs.
pub const FILE_BYTES: usize = 4_096;
/// Time between two probes of a neighbor.
pub const NEIGHBOR_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Time that a neighbor has to answer one attempt: more than a round trip around the earth.
pub const NEIGHBOR_PROBE_TIMEOUT: Duration = Duration::from_millis(700);
/// Further attempts after one that failed. If a fifth of all attempts fail, nine in a row do so once in two million probes.
pub const NEIGHBOR_RETRIES: u32 = 8;
/// Time between their beginnings. With the three limits above, a dead neighbor is reported within four seconds.
pub const NEIGHBOR_RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Sources `podCertificate` of one pod. Each costs a key, which takes seconds to generate with RSA.
pub const POD_CERTIFICATES_MAX: usize = 16;
/// Pauses before the first looks at a new PodCertificateRequest. A signer that is at work answers within them, and the pod starts
/// without a warning.
pub const POD_CERTIFICATE_WAITS: [Duration; 5] = [
    Duration::from_millis(100),
    Duration::from_millis(200),
    Duration::from_millis(400),
    Duration::from_millis(800),
    Duration::from_millis(1500),
];
/// Time between two looks at a request that is to replace a certificate. It grows while the signer is silent, which all pods wait for.
pub const POD_CERTIFICATE_POLL_MIN: Duration = Duration::from_secs(10);
/// See [`POD_CERTIFICATE_POLL_MIN`]. It is far below the 15 minutes after which requests are deleted.
pub const POD_CERTIFICATE_POLL_MAX: Duration = Duration::from_secs(120);
/// Wait after a signer denied or failed a request, before it is asked again. A signer that is silent for so long is worth a warning.
pub const POD_CERTIFICATE_RETRY: Duration = Duration::from_secs(300);
/// Different service account tokens of one pod.
pub const POD_TOKENS_MAX: usize = 256;
/// Different ConfigMaps and Secrets that one pod refers to.
pub const POD_REFERENCES_MAX: usize = 500;
/// ConfigMaps and Secrets that a node watches. Each costs the server memory, and a bookmark every minute.
pub const WATCHED_REFERENCES_MAX: usize = 500;
/// Time between two reads of each further one, as the kubelet's period of synchronization.
pub const REFERENCE_POLL_PERIOD: Duration = Duration::from_secs(60);
/// How long a probe counts among those that run at the same moment: its default timeout. After that it only waits for its
/// container, and must not keep the probes of other pods from running.
pub const PROBE_TURN_MAX: Duration = Duration::from_secs(1);
/// Time until a pod whose worker panicked gets another.
pub const WORKER_PANIC_PAUSE: Duration = Duration::from_secs(10);
/// Leases are renewed at multiples of this on the wall clock, so that the renewals of many nodes share one commit of the store.
/// With 5,000 nodes that makes bursts of 50.
pub const LEASE_SLOT: Duration = Duration::from_millis(100);
/// Time over which a node resumes its interrupted watches of ConfigMaps and Secrets: 5,000 nodes have some 100,000 of them.
pub const REFERENCE_RESUME_SPREAD: Duration = Duration::from_secs(40);
/// Longest pause before each of them, so that a node with few is done soon.
pub const REFERENCE_RESUME_PAUSE_MAX: Duration = Duration::from_secs(2);
/// Lists and watches of ConfigMaps and Secrets that begin at a time for all pods, and for one of them.
pub const REFERENCE_CALLS_MAX: usize = 8;
/// See [`REFERENCE_CALLS_MAX`].
pub const POD_REFERENCE_CALLS_MAX: usize = 2;
