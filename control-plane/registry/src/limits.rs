//! The registry's limits, each with its unit and rationale (invariant S8).

use std::{ops::Range, time::Duration};

/// Maximum JSON size of an object in bytes. etcd's default request limit is 1.5 MiB; a request body may be 3
/// MiB before decoding.
pub const OBJECT_BYTES_MAX: usize = 1_536 * 1024;
/// Maximum total size of an object's annotations in bytes, as upstream.
pub const ANNOTATION_BYTES_MAX: usize = 256 * 1024;
/// Maximum data size of a ConfigMap or Secret in bytes, as upstream.
pub const DATA_BYTES_MAX: usize = 1024 * 1024;
/// Maximum parallelism and failed indexes of an indexed Job. All Job limits are upstream's, and keep the
/// status small.
pub const JOB_INDEXES_MANY: i64 = 100_000;
/// Maximum parallelism and failed indexes of a Job with more than [`JOB_INDEXES_MANY`] completions.
pub const JOB_INDEXES_FEW: i64 = 10_000;
/// Maximum size of an index list in a Job, in bytes.
pub const JOB_INDEXES_BYTES_MAX: usize = 64 * 1024;
/// Maximum number of rules in a Job policy, and of conditions in one rule.
pub const JOB_RULES_MAX: usize = 20;
/// Maximum number of exit codes in a pod failure policy rule.
pub const JOB_EXIT_CODES_MAX: usize = 255;
/// Maximum length of a Job's `managedBy` in bytes.
pub const JOB_MANAGER_BYTES_MAX: usize = 63;

/// Maximum changes retained per resource for resumed watches. 5,000 nodes heartbeating every 10 s produce 500
/// changes per second, so this covers several seconds for the busiest resource.
pub const HISTORY_CHANGES_MAX: usize = 8_192;
/// The newest changes of a resource that never expire, as upstream, so that a client without bookmarks can
/// resume a watch of a quiet resource.
pub const HISTORY_CHANGES_MIN: usize = 100;
/// Maximum object bytes retained by one resource's watch history.
pub const HISTORY_BYTES_MAX: usize = 32 * 1024 * 1024;
/// A change leaves the watch history after one to two of these periods. Otherwise a server would grow for
/// weeks, until every resource had reached the size limits. This must exceed [`PAGES_AGE_MAX`], because a
/// watch follows a list.
pub const HISTORY_EXPIRY_PERIOD: Duration = Duration::from_secs(600);
/// Maximum changes queued for one watcher. A slower watcher is disconnected and resumes from its last
/// resource version.
pub const WATCHER_QUEUE_MAX: usize = 4_096;
/// Maximum object bytes in the queues of all watchers of one resource. A watcher that is further behind is
/// disconnected and must relist, so this leaves room for a burst that exceeds the history.
pub const WATCHER_BACKLOG_BYTES_MAX: usize = 2 * HISTORY_BYTES_MAX;
/// A watch that sends none of its initial objects or replayed changes for one to two of these periods discards
/// them and ends. The largest object takes about a minute on a link of 256 kbit/s.
pub const WATCH_STALL_PERIOD: Duration = Duration::from_secs(120);
/// The bytes that a watch can keep beyond [`WATCH_STALL_PERIOD`], so that small watches need no timer.
pub const WATCH_STALL_BYTES_MAX: usize = 64 * 1024;
/// Minimum number of watchers that are added between two sweeps that remove closed watchers.
pub const WATCHERS_BETWEEN_SWEEPS_MIN: usize = 16;
/// Number of cached objects per resource at which delta compression starts. It is not worthwhile for fewer.
pub const DELTA_OBJECTS_MIN: usize = 64;
/// Size range of objects eligible for delta compression, in bytes. Smaller objects gain nothing; larger ones
/// are rare and would hold the cache lock too long.
pub const DELTA_OBJECT_BYTES: Range<usize> = 256..32 * 1024;
/// Maximum delta size, as a percentage of the object size. An object with a larger delta becomes a new base.
pub const DELTA_PERCENT_MAX: usize = 40;
/// Delta size in bytes above which the cache considers giving an object a different delta base. Deltas
/// between running pods of one workload are about half this size.
pub const DELTA_REBASE_BYTES: usize = 1024;
/// The granularity, in bytes, at which candidate delta bases are ranked by their size difference from an
/// object. Even pods of one workload in the same state differ slightly, because names, addresses and counters
/// vary in length.
pub const DELTA_SIZE_TOLERANCE_BYTES: usize = 32;
/// A delta base is used only if its size differs from the object's by at most the object's size divided by
/// this value. For example, a pending pod is much smaller than a running pod, and is a poor base for it.
pub const DELTA_BASE_SIZE_DIVISOR: usize = 8;
/// Maximum number of recent delta bases kept per resource, enough for the pod states of a dozen concurrent
/// rollouts.
pub const DELTA_BASES_MAX: usize = 64;
/// Maximum number of delta bases tried when compressing one object. Each attempt takes a few microseconds.
pub const DELTA_ATTEMPTS_MAX: usize = 3;
/// Maximum changes buffered while a cache is loading. On overflow, the load restarts.
pub const FILL_BUFFER_MAX: usize = 65_536;
/// Keys read from the store in one chunk while filling a cache or listing at an old revision.
pub const RANGE_CHUNK: usize = 2_000;
/// Maximum bytes read from the store to list a namespace's Events (about 30,000 Events). Larger lists use the
/// cache, where concurrent lists share objects.
pub const UNCACHED_LIST_BYTES_MAX: usize = 32 << 20;
/// Maximum snapshots pinned per resource for paginated lists.
pub const PINNED_SNAPSHOTS_MAX: usize = 16;
/// How long a snapshot is kept for the next page; upstream's store keeps five minutes of history.
pub const PINNED_SNAPSHOT_AGE_MAX: Duration = Duration::from_secs(300);

/// How long a paginated list can be continued at its original revision. Upstream also compacts after five
/// minutes.
pub const PAGES_AGE_MAX: Duration = Duration::from_secs(300);
/// Interval between samples of the latest revision, which map times to revisions.
pub const HORIZON_STEP: Duration = Duration::from_secs(20);

/// How long the only server of a cluster keeps renewing a Lease after a client has read it. Leader election
/// candidates poll every two seconds by default.
pub const LEASE_READER_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval between cache freshness checks. Each costs one round trip between store members.
pub const FRESHNESS_TICK: Duration = Duration::from_millis(500);
/// The number of `FRESHNESS_TICK` intervals after which a server counts as stale if the store has not
/// responded, or if lagging caches have made no progress. This equals five seconds, which is long enough for
/// three Raft elections.
pub const STALE_TICKS: u64 = 10;
/// The number of `FRESHNESS_TICK` intervals for which caches may lag while still making progress, before the
/// server counts as stale. The limit is generous, because a stale server closes its watches, which adds load
/// to a busy cluster.
pub const LAG_TICKS_MAX: u64 = 60;
/// A stale server recovers once the store responds within this many `FRESHNESS_TICK` intervals. Lower than
/// [`STALE_TICKS`] to prevent flapping.
pub const CURRENT_AGAIN_TICKS: u64 = 6;
/// The number of `FRESHNESS_TICK` intervals without progress after which the store watch is restarted. The
/// restart happens before the server would count as stale.
pub const FEED_STALL_TICKS: u64 = 4;
/// Maximum number of revisions to backfill from the store for resumed watches. This covers a few minutes of
/// writes in a cluster of 5,000 nodes.
pub const BACKFILL_REVISIONS_MAX: i64 = 200_000;
/// Timeout for loading older changes from the store into the watch history. It is generous, because a failure
/// makes the waiting clients relist, which costs more.
pub const BACKFILL_TIME_MAX: Duration = Duration::from_secs(30);
/// Delay before retrying a failed load of older changes into the watch history. Watches that need those
/// changes fail with `Expired` in the meantime.
pub const BACKFILL_RETRY: Duration = Duration::from_secs(2);
/// Maximum number of nodes for which the watch history remembers the revision of the last discarded change.
/// Each entry takes about 50 bytes.
pub const HISTORY_NODES_MAX: usize = 32_768;
/// Maximum attempts of a read whose cache is replaced concurrently. A CRD change replaces the cache once or
/// twice.
pub const READ_ATTEMPTS_MAX: usize = 4;

/// How long a read waits for the cache to reach the required revision before the client must retry. Matches
/// upstream.
pub const CACHE_WAIT_MAX: Duration = Duration::from_secs(3);
/// How long a read waits for a cache to be filled the first time.
pub const CACHE_FILL_MAX: Duration = Duration::from_secs(30);
/// Timeout for a store request. Longer than an election and shorter than client timeouts.
pub const STORE_REQUEST_MAX: Duration = Duration::from_secs(20);
/// Interval between watch bookmarks, as upstream.
pub const BOOKMARK_PERIOD: Duration = Duration::from_secs(60);
/// How long before its timeout a watch receives its last bookmark, as upstream.
pub const BOOKMARK_LEAD: Duration = Duration::from_secs(2);
/// How long a request for an unknown resource waits for CRDs that are cached but not yet served.
pub const DEFINITIONS_WAIT_MAX: Duration = Duration::from_secs(3);
/// Maximum attempts to look up the default service account of a new namespace during admission.
pub const ACCOUNT_LOOKUPS_MAX: u32 = 10;
/// Delay between service account lookups. Upstream waits 100 to 200 ms.
pub const ACCOUNT_LOOKUP_PAUSE: Duration = Duration::from_millis(150);
/// How long admission remembers that a namespace was deleted, or had no LimitRange, as upstream.
pub const RECENT_NAMESPACE_TTL: Duration = Duration::from_secs(30);
/// Maximum namespaces that are remembered for each of these purposes, as upstream does for LimitRanges.
pub const RECENT_NAMESPACES_MAX: usize = 10_000;
/// Maximum pods checked when a namespace's Pod Security level is tightened, as upstream.
pub const NAMESPACE_PODS_CHECKED_MAX: usize = 3_000;

/// Maximum attempts of a write without a resource version before it fails with 409. As upstream, attempts that
/// lose a race with another write to the object do not count.
pub const WRITE_ATTEMPTS_MAX: usize = 16;
/// Maximum number of attempts for an apply or PUT that may create the object. More than two attempts are
/// needed only if the object is deleted concurrently.
pub const CREATE_ON_UPDATE_ATTEMPTS_MAX: usize = 4;
/// Maximum attempts to allocate an address or port under contention before the range is treated as exhausted.
pub const CLAIM_ATTEMPTS_MAX: usize = 64;
/// Maximum attempts to charge quotas that other servers update concurrently.
pub const QUOTA_ATTEMPTS_MAX: usize = 16;
/// Maximum namespaces whose last written quotas are cached, at about 10 KiB each. Deleted namespaces count
/// too. An entry is useful only until the watch cache has its write, and losing it earlier costs one retry.
pub const QUOTA_LEDGERS_MAX: usize = 128;
/// Maximum conversions to one API version to track the field ownership of one write. An apply needs up to six,
/// and again whenever it loses a race. Beyond this it gets 429, which clients retry.
pub const OWNERSHIP_CONVERSIONS_MAX: usize = 64;
/// Maximum attempts to generate a unique name from `generateName`, as upstream.
pub const GENERATE_NAME_ATTEMPTS: usize = 8;
/// Concurrent deletions within a `deletecollection` request, enough to benefit from group commit.
pub const DELETE_BATCH: usize = 64;

/// Default per-phase timeout of a registered admission plugin, the same as for webhooks. A timeout fails the
/// request.
pub const ADMISSION_PLUGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Default admission webhook timeout, as upstream.
pub const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(10);
/// Total time for the webhooks of one admission phase, for the writes that join a node. A registration passes
/// both phases about four times, and must finish within the client's 34 seconds.
pub const RECOVERY_WEBHOOK_TIMEOUT: Duration = Duration::from_secs(3);
/// Conversion webhook timeout. Matches upstream's limit for calls without a deadline.
pub const CONVERSION_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum object bytes per conversion webhook request. The response has a similar size and is limited to 64
/// MiB.
pub const CONVERSION_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Capacity of the webhook conversion cache in bytes, counting inputs and outputs: a few thousand typical
/// objects.
pub const CONVERTED_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Interval between reloads of the encryption configuration.
pub const ENCRYPTION_FILE_INTERVAL: Duration = Duration::from_secs(5);
/// Minimum interval between encryption configuration reloads triggered by a value with an unknown key.
pub const ENCRYPTION_SEARCH_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of distinct missing encryption keys to log.
pub const MISSING_KEYS_LOGGED_MAX: usize = 64;
/// Interval between status checks of a healthy KMS plugin, as upstream.
pub const KEY_SERVICE_INTERVAL: Duration = Duration::from_secs(60);
/// Interval between status checks of an unhealthy KMS plugin, as upstream.
pub const KEY_SERVICE_RETRY: Duration = Duration::from_secs(10);
/// How long writes keep using the last key of an unresponsive KMS plugin, as upstream.
pub const KEY_SERVICE_GRACE_PERIOD: Duration = Duration::from_secs(180);
/// How long requests fail fast after a KMS plugin error, so that they do not queue up.
pub const KEY_SERVICE_COOLDOWN: Duration = Duration::from_secs(1);
/// How long the shared store watch waits for a KMS plugin. The wait delays all resources, so values not
/// decrypted in time are read again later.
pub const WATCHED_KEY_WAIT_MAX: Duration = Duration::from_millis(500);
/// How long a read waits for a KMS plugin.
pub const READ_KEY_WAIT_MAX: Duration = Duration::from_secs(10);
/// Maximum number of data encryption keys that are cached after a KMS plugin has decrypted them. Each server
/// start and each KMS key rotation creates one such key.
pub const UNWRAPPED_KEYS_MAX: usize = 16_384;
/// Maximum size of a wrapped key in bytes, as upstream.
pub const WRAPPED_KEY_BYTES_MAX: usize = 1024;
/// Maximum length of a KMS key ID in bytes, as upstream.
pub const KEY_ID_BYTES_MAX: usize = 1024;
/// Maximum size in bytes of the KMS annotations stored with a wrapped key, as upstream.
pub const KEY_ANNOTATION_BYTES_MAX: usize = 32 * 1024;
/// Maximum objects re-encrypted per request. The caller repeats the request until none remain.
pub const REWRITE_MAX: usize = 1_000;
/// Objects re-encrypted concurrently, enough to benefit from group commit.
pub const REWRITE_PARALLEL: usize = 32;
/// Bootstrap objects created concurrently, enough to benefit from group commit.
pub const BOOTSTRAP_PARALLEL: usize = 32;

/// Maximum number of annotations that admission adds to an audit event. This allows dozens of webhooks and
/// policies to add a few annotations each.
pub const AUDIT_ANNOTATIONS_MAX: usize = 256;

/// Maximum size of the `valueExpression` of a policy's audit annotation in bytes, as upstream.
pub const AUDIT_EXPRESSION_BYTES_MAX: usize = 5 * 1024;

/// Maximum size of an audit annotation value in bytes. Matches upstream's limit for admission policies.
pub const AUDIT_ANNOTATION_BYTES_MAX: usize = 10 * 1024;
/// Maximum attempts by a registering node to take over the placeholder Node that reserves its name. A
/// controller updates the placeholder once or twice at the same time, which causes conflicts.
pub const REGISTRATION_ATTEMPTS_MAX: usize = 5;
/// Maximum JSON size in bytes to which a node may grow its own Node object. This is half of the object size
/// limit; the other half is reserved for administrators' taints and annotations.
pub const OWN_NODE_BYTES_MAX: usize = OBJECT_BYTES_MAX / 2;
/// Maximum size in bytes to which a node may grow its own annotations.
pub const OWN_NODE_ANNOTATION_BYTES_MAX: usize = ANNOTATION_BYTES_MAX / 2;

/// Size in bytes of a request body or stored object at which a request counts as heavy and is offloaded.
/// Smaller writes, including typical pods and nodes, take at most a few milliseconds.
pub const HEAVY_BYTES: usize = 32 * 1024;
/// Number of heavy request queues. Requests are sharded by namespace, so a namespace delays only those that
/// share its queue.
pub const HEAVY_QUEUES: usize = 16;
/// Maximum number of concurrent heavy requests per queue. Each request may occupy a thread and use a hundred
/// times its own size in memory.
pub const HEAVY_REQUESTS_PER_QUEUE: usize = 4;
/// The number of slots per queue for heavy requests that are waiting for a webhook. A request that gets a
/// slot releases its concurrency permit. If no slot is free, it keeps the permit.
pub const HEAVY_WEBHOOK_PLACES: usize = 16;
/// The request size in bytes that one webhook wait slot accounts for. A maximum-size request body occupies
/// all slots of a queue.
pub const HEAVY_WEBHOOK_PLACE_BYTES: usize = 192 * 1024;
/// Maximum warnings that admission collects per write. The response may include fewer.
pub const WARNINGS_MAX: usize = 256;
/// Limits the work of generating duplicate port warnings: a container port is compared with at most this many
/// earlier ports that have the same number.
pub const PORTS_COMPARED_MAX: usize = 8;
/// Maximum bytes of a name or path quoted in volume warnings and errors. No object name is longer.
pub const REPEATED_NAME_BYTES_MAX: usize = 253;
/// Maximum fields in a scale path. Scaling creates the missing ones, so a long path would overflow the stack.
pub const SCALE_DEPTH_MAX: usize = 100;

/// Maximum item counts by type and field. Upstream has no such limits. For these lists, the cost in the
/// server, scheduler or node agent is the product of two list lengths. The limits are far above what real
/// workloads use.
pub const ITEMS_MAX: [(&str, &str, usize); 34] = [
    ("ObjectMeta", "finalizers", 2_000),
    ("ObjectMeta", "labels", 5_000),
    ("ObjectMeta", "managedFields", 1_000),
    ("ObjectMeta", "ownerReferences", 2_000),
    ("PodSpec", "containers", 500),
    ("PodSpec", "ephemeralContainers", 500),
    ("PodSpec", "imagePullSecrets", 500),
    ("PodSpec", "initContainers", 500),
    ("PodSpec", "readinessGates", 500),
    ("PodSpec", "resourceClaims", 500),
    ("PodSpec", "schedulingGates", 500),
    ("PodSpec", "tolerations", 1_000),
    ("PodSpec", "topologySpreadConstraints", 100),
    ("PodSpec", "volumes", 2_000),
    ("PodDNSConfig", "options", 100),
    ("Container", "volumeMounts", 2_000),
    ("EphemeralContainer", "volumeMounts", 2_000),
    ("ResourceRequirements", "claims", 500),
    ("ResourceRequirements", "limits", 100),
    ("ResourceRequirements", "requests", 100),
    ("LimitRangeItem", "default", 100),
    ("LimitRangeItem", "defaultRequest", 100),
    ("LimitRangeItem", "max", 100),
    ("LimitRangeItem", "maxLimitRequestRatio", 100),
    ("LimitRangeItem", "min", 100),
    ("CustomResourceDefinitionSpec", "versions", 100),
    ("CustomResourceDefinitionVersion", "additionalPrinterColumns", 100),
    ("MutatingAdmissionPolicySpec", "variables", 500),
    ("ValidatingAdmissionPolicySpec", "variables", 500),
    ("StatefulSetSpec", "volumeClaimTemplates", 500),
    ("HorizontalPodAutoscalerSpec", "metrics", 100),
    ("ServiceSpec", "ipFamilies", 100),
    ("CertificateSigningRequestSpec", "usages", 100),
    ("CertificateSigningRequestStatus", "conditions", 100),
];
/// Maximum total items in all lists and maps nested under a field. Each item is evaluated against every
/// candidate pod or node.
pub const NESTED_ITEMS_MAX: [(&str, &str, usize); 6] = [
    ("Affinity", "nodeAffinity", 10_000),
    ("Affinity", "podAffinity", 2_000),
    ("Affinity", "podAntiAffinity", 2_000),
    ("PodSpec", "topologySpreadConstraints", 2_000),
    ("LabelSelector", "matchExpressions", 5_000),
    ("PersistentVolumeClaimSpec", "accessModes", 100),
];

/// Keys per historical store read, and changes per page. Matches kubectl's page size.
pub const PAST_CHUNK: usize = 500;
/// Size in bytes at which a history page ends, regardless of the requested limit.
pub const PAST_PAGE_BYTES: usize = 16 << 20;
/// Minimum history page size in bytes, used when slow readers hold most of [`PAST_HELD_BYTES_MAX`]. Requests
/// for pages of this size are never rejected.
pub const PAST_PAGE_BYTES_MIN: usize = 256 << 10;
/// Maximum size in bytes of an unpaginated historical list (about 15,000 pods). Larger lists are rejected.
pub const PAST_LIST_BYTES_MAX: usize = 64 << 20;
/// Maximum total bytes of historical lists in flight. Further requests fail with 429.
pub const PAST_HELD_BYTES_MAX: usize = 128 << 20;
/// Maximum concurrent historical reads. Each may scan a whole resource.
pub const PAST_SCANS_MAX: usize = 4;
/// How long a historical read waits for a permit before it fails with 429.
pub const PAST_SCAN_WAIT_MAX: Duration = Duration::from_secs(10);
/// Change log records per read, for queries that may filter out most records.
pub const PAST_LOG_CHUNK: usize = 2_000;
/// Maximum change log reads per page of changes, which take a few hundred milliseconds in total.
pub const PAST_LOG_READS_MAX: usize = 50;
/// Maximum number of cached catalogs that describe which resources were served at a past revision.
pub const PAST_VIEWS_MAX: usize = 4;
/// How long a purge of a Secret's history waits for the Secret's last change to reach its copies in cluster
/// set Work objects. A hub normally needs under a second.
pub const PURGE_COPIES_WAIT_MAX: Duration = Duration::from_secs(5);
/// Polling interval while a purge waits for the copies of a Secret.
pub const PURGE_COPIES_POLL: Duration = Duration::from_millis(250);
/// How long an unused historical catalog stays cached.
pub const PAST_VIEW_IDLE_MAX: Duration = Duration::from_secs(60);
/// Interval between evictions of unused historical catalogs.
pub const PAST_UPKEEP_INTERVAL: Duration = Duration::from_secs(30);

/// How often a server checks the cluster IP and node port allocations, as upstream.
pub const ALLOCATION_REPAIR_INTERVAL: Duration = Duration::from_secs(180);
/// Minimum time between two repairs of the allocations, because each one parses every Service.
pub const ALLOCATION_REPAIR_PAUSE: Duration = Duration::from_secs(1);
/// Delay before a failed repair of the allocations is retried. It covers an election in the store.
pub const ALLOCATION_REPAIR_RETRY: Duration = Duration::from_secs(5);
/// Age at which an IPAddress whose Service does not exist is released, as upstream. A restore may create the
/// IPAddress first.
pub const ORPHANED_ADDRESS_GRACE: Duration = Duration::from_secs(60);

/// Maximum number of unconfirmed evictions that a PodDisruptionBudget may list before it refuses more, as
/// upstream. It bounds the object's size while the disruption controller is down.
pub const DISRUPTED_PODS_MAX: usize = 2000;
