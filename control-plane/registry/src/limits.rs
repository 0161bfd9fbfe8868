//! Every bound of the registry, with unit, value and reason (invariant S8).

use std::{ops::Range, time::Duration};

/// Bytes of one object as JSON. etcd's default request limit is 1.5 MiB; a body may be 3 MiB before decoding.
pub const OBJECT_BYTES_MAX: usize = 1_536 * 1024;
/// Bytes of all annotations of one object; upstream's limit.
pub const ANNOTATION_BYTES_MAX: usize = 256 * 1024;
/// Bytes of the data of one ConfigMap or Secret; upstream's limit.
pub const DATA_BYTES_MAX: usize = 1024 * 1024;
/// Indexes that a Job may work on at the same time, or lose. Like all limits of Jobs upstream's, which keep their
/// status small.
pub const JOB_INDEXES_MANY: i64 = 100_000;
/// The same for Jobs that have more indexes than that.
pub const JOB_INDEXES_FEW: i64 = 10_000;
/// Bytes of a list of indexes in a Job.
pub const JOB_INDEXES_BYTES_MAX: usize = 64 * 1024;
/// Rules of one policy of a Job, and conditions in one rule.
pub const JOB_RULES_MAX: usize = 20;
/// Exit codes in one rule.
pub const JOB_EXIT_CODES_MAX: usize = 255;
/// Bytes of the name of a Job's controller.
pub const JOB_MANAGER_BYTES_MAX: usize = 63;

/// Past changes kept per resource for watches that resume. A resource of 5,000 nodes heartbeating every 10 s
/// makes 500 changes a second, so this is several seconds of the busiest resource and hours of most.
pub const HISTORY_CHANGES_MAX: usize = 8_192;
/// Bytes of objects that the history of one resource may keep alive.
pub const HISTORY_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Changes that may wait in the queue of one watcher. A watcher that is further behind is cut off and resumes
/// from its last resource version.
pub const WATCHER_QUEUE_MAX: usize = 4_096;
/// Watchers of one resource; more are told to come back. Each of 5,000 nodes watches every ConfigMap that its pods use, one by one.
pub const WATCHERS_MAX: usize = 500_000;
/// Watchers that are added, at least, before those that have gone are looked for.
pub const WATCHERS_BETWEEN_SWEEPS_MIN: usize = 16;
/// Objects of one resource from which on the cache keeps further ones as deltas. Fewer are not worth the time.
pub const DELTA_OBJECTS_MIN: usize = 64;
/// Bytes of objects that are kept as deltas. Smaller ones gain nothing; larger ones are rare, and would hold the cache's lock too long.
pub const DELTA_OBJECT_BYTES: Range<usize> = 256..32 * 1024;
/// The largest delta, in percent of its object. An object that differs more becomes a base for others.
pub const DELTA_PERCENT_MAX: usize = 40;
/// Bytes of a delta above which a new base is considered. Running replicas differ by about half of this.
pub const DELTA_REBASE_BYTES: usize = 1024;
/// Bytes by which the sizes of replicas in the same state may differ: names, addresses and counters vary in length.
pub const DELTA_SIZE_TOLERANCE_BYTES: usize = 32;
/// How much a base may differ in size from an object, as a divisor. A pending pod is no good base for a running one.
pub const DELTA_BASE_SIZE_DIVISOR: usize = 8;
/// Recent bases of one resource that are remembered: the states of the pods of a dozen workloads that roll out together.
pub const DELTA_BASES_MAX: usize = 64;
/// Bases that are tried for one object; each try takes a few microseconds.
pub const DELTA_ATTEMPTS_MAX: usize = 3;
/// Changes buffered while a cache is being filled. More, and the filling begins again.
pub const FILL_BUFFER_MAX: usize = 65_536;
/// Keys read from the store in one chunk while filling a cache or listing at an old revision.
pub const RANGE_CHUNK: usize = 2_000;
/// Bytes that one list of a namespace's Events reads from the store, about 30,000 of them. A longer list is served from the
/// cache, where concurrent lists share their objects.
pub const UNCACHED_LIST_BYTES_MAX: usize = 32 << 20;
/// Snapshots kept per resource for lists that are being read page by page.
pub const PINNED_SNAPSHOTS_MAX: usize = 16;
/// How long a snapshot is kept for the next page; upstream's store keeps five minutes of history.
pub const PINNED_SNAPSHOT_AGE_MAX: Duration = Duration::from_secs(300);

/// How long a list may be read page by page as it was; upstream's store forgets after five minutes, too.
pub const PAGES_AGE_MAX: Duration = Duration::from_secs(300);
/// Pause between two notes of which revision was the newest when.
pub const HORIZON_STEP: Duration = Duration::from_secs(20);

/// How long a lone server keeps renewing one of its Leases after a read. Candidates poll every two seconds by default.
pub const LEASE_READER_TIMEOUT: Duration = Duration::from_secs(30);

/// Time between two checks that the caches are current. Each is one round between the members of the store.
pub const FRESHNESS_TICK: Duration = Duration::from_millis(500);
/// Ticks without an answer of the store, or without progress of caches that are behind, after which a server is stale. Five
/// seconds are enough for three elections.
pub const STALE_TICKS: u64 = 10;
/// Ticks by which caches may be behind while they make progress. Long, because ending watches adds to the load of a busy cluster.
pub const LAG_TICKS_MAX: u64 = 60;
/// Ticks within which the store must answer before a stale server serves again; fewer than [`STALE_TICKS`], so that it does not flap.
pub const CURRENT_AGAIN_TICKS: u64 = 6;
/// Ticks without progress after which the watch of the store begins again, in time to avert staleness.
pub const FEED_STALL_TICKS: u64 = 4;
/// Revisions back to which history is read from the store for watches that resume: some minutes of 5,000 nodes.
pub const BACKFILL_REVISIONS_MAX: i64 = 200_000;
/// How long these watches wait for that. Long, because the lists that follow a failure cost more than the read.
pub const BACKFILL_TIME_MAX: Duration = Duration::from_secs(30);
/// Pause after such a read has failed. Watches that would need it are expired meanwhile.
pub const BACKFILL_RETRY: Duration = Duration::from_secs(2);
/// Nodes for which a history remembers their last change that it has dropped; some 50 bytes each.
pub const HISTORY_NODES_MAX: usize = 32_768;
/// Attempts of a read whose cache is replaced meanwhile. One change of a definition replaces it once or twice.
pub const READ_ATTEMPTS_MAX: usize = 4;
/// Pause before the definitions of custom resources are watched again. Requests wait for them while the server starts.
pub const DEFINITIONS_RETRY: Duration = Duration::from_millis(100);

/// How long a read waits for the cache to reach the revision it needs before it is told to come back; upstream's 3 s.
pub const CACHE_WAIT_MAX: Duration = Duration::from_secs(3);
/// How long a read waits for a cache to be filled the first time.
pub const CACHE_FILL_MAX: Duration = Duration::from_secs(30);
/// How long one request to the store may take. Longer than an election, shorter than a client's patience.
pub const STORE_REQUEST_MAX: Duration = Duration::from_secs(20);
/// Time between bookmarks of a watch that asked for them; upstream's minute.
pub const BOOKMARK_PERIOD: Duration = Duration::from_secs(60);
/// First pause after the store's watch was lost.
pub const FEED_BACKOFF_MIN: Duration = Duration::from_millis(20);
/// Longest pause between attempts to watch the store again.
pub const FEED_BACKOFF_MAX: Duration = Duration::from_secs(1);
/// How long a request for an unknown resource waits for definitions that this server has heard of but does not serve yet.
pub const DEFINITIONS_WAIT_MAX: Duration = Duration::from_secs(3);
/// How often admission looks for the service account of a namespace that was created a moment ago.
pub const ACCOUNT_LOOKUPS_MAX: u32 = 10;
/// Pause between these looks; one second in all, as upstream has it.
pub const ACCOUNT_LOOKUP_PAUSE: Duration = Duration::from_millis(100);
/// Pods that are looked at when a namespace asks for a stricter standard; upstream's value.
pub const NAMESPACE_PODS_CHECKED_MAX: usize = 3_000;

/// Attempts of a write whose caller gave no resource version, before it answers 409. Upstream's patch has 5;
/// conflicts here are found without a round trip, so more are affordable.
pub const WRITE_ATTEMPTS_MAX: usize = 16;
/// Attempts of an apply or a PUT that may create. A third is needed only if the object is also deleted meanwhile.
pub const CREATE_ON_UPDATE_ATTEMPTS_MAX: usize = 4;
/// Leases from which on the heartbeats of nodes are written together. With fewer, a tick would seldom have two.
pub const HEARTBEAT_LEASES_MIN: usize = 500;
/// The longest that such a heartbeat waits for others. With 5,000 nodes twenty share a commit.
pub const HEARTBEAT_TICK: Duration = Duration::from_millis(40);
/// Attempts to find a free address or port before the range counts as exhausted by races.
pub const CLAIM_ATTEMPTS_MAX: usize = 64;
/// Attempts to charge quotas that other servers change at the same time.
pub const QUOTA_ATTEMPTS_MAX: usize = 16;
/// Namespaces whose quotas are remembered as this server wrote them last; a few hundred bytes each.
pub const QUOTA_LEDGERS_MAX: usize = 4_096;
/// Attempts to generate a free name from `generateName`; upstream's 8.
pub const GENERATE_NAME_ATTEMPTS: usize = 8;
/// Objects of a collection that are deleted at the same time: enough to share a group commit.
pub const DELETE_BATCH: usize = 64;

/// How long a registered admission plugin may take in one phase; the same as a webhook by default. Then the request is refused.
pub const ADMISSION_PLUGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a webhook may take that does not say; upstream's default.
pub const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the conversion of custom resources by a webhook may take; upstream's limit for calls that name none.
pub const CONVERSION_TIMEOUT: Duration = Duration::from_secs(30);
/// Bytes of objects in one request to a webhook that converts them. Its answer has about as many, and may have 64 MiB.
pub const CONVERSION_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Bytes of custom resources that are kept as webhooks have converted them, before and after: some thousand usual ones.
pub const CONVERTED_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Validating webhooks that are asked about one request at once; more than any cluster has for one resource.
pub const WEBHOOKS_PARALLEL: usize = 64;
/// Bytes of the encryption configuration that are read.
pub const ENCRYPTION_FILE_BYTES_MAX: u64 = 1024 * 1024;
/// How often the encryption configuration is read again.
pub const ENCRYPTION_FILE_INTERVAL: Duration = Duration::from_secs(5);
/// How often it is read again at once, because a value names a key that is not known.
pub const ENCRYPTION_SEARCH_INTERVAL: Duration = Duration::from_secs(1);
/// Missing keys that are logged, each once.
pub const MISSING_KEYS_LOGGED_MAX: usize = 64;
/// How often a key service is asked how it is; upstream's minute.
pub const KEY_SERVICE_INTERVAL: Duration = Duration::from_secs(60);
/// How often one is asked that does not do its work; upstream's 10 s.
pub const KEY_SERVICE_RETRY: Duration = Duration::from_secs(10);
/// For how long a silent key service's last key still writes; upstream's three minutes.
pub const KEY_SERVICE_PATIENCE: Duration = Duration::from_secs(180);
/// For how long a key service that has just failed is not asked again by requests, so that they do not queue up.
pub const KEY_SERVICE_REST: Duration = Duration::from_secs(1);
/// How long the one watch of the store waits for a key service. Others wait behind it; what is not ready by then is read again later.
pub const WATCHED_KEY_WAIT_MAX: Duration = Duration::from_millis(500);
/// How long a read waits for a key service.
pub const READ_KEY_WAIT_MAX: Duration = Duration::from_secs(10);
/// Unwrapped keys kept. Each start of a server and each change of the service's key makes one.
pub const UNWRAPPED_KEYS_MAX: usize = 16_384;
/// Bytes of a wrapped key; upstream's bound.
pub const WRAPPED_KEY_BYTES_MAX: usize = 1024;
/// Bytes of the name of a key service's key; upstream's bound.
pub const KEY_ID_BYTES_MAX: usize = 1024;
/// Bytes of what a key service wants to be stored with a wrapped key; upstream's bound.
pub const KEY_ANNOTATION_BYTES_MAX: usize = 32 * 1024;
/// Objects that one request encrypts anew. The caller asks again until none is left.
pub const REWRITE_MAX: usize = 1_000;
/// Objects encrypted anew at the same time: enough to share a group commit.
pub const REWRITE_PARALLEL: usize = 32;
/// Objects that a new cluster gets at the same time: enough to share a group commit.
pub const BOOTSTRAP_PARALLEL: usize = 32;

/// Annotations that admission adds to one audit record: a few for each of a few dozen webhooks and policies.
pub const AUDIT_ANNOTATIONS_MAX: usize = 256;

/// Bytes of the value of one; upstream's figure for those of policies.
pub const AUDIT_ANNOTATION_BYTES_MAX: usize = 10 * 1024;
/// Tries of a node to take over the Node that reserves its name, which a controller writes once or twice at that time.
pub const REGISTRATION_ATTEMPTS_MAX: usize = 5;
/// Bytes of JSON to which a node may grow its own Node. The other half stays free for the taints and annotations of administrators.
pub const OWN_NODE_BYTES_MAX: usize = OBJECT_BYTES_MAX / 2;
/// The same for its annotations.
pub const OWN_NODE_ANNOTATION_BYTES_MAX: usize = ANNOTATION_BYTES_MAX / 2;

/// Bytes of a request's body, or of the stored object that it changes, from which the request leaves the threads that serve.
/// Below it a write takes a few milliseconds at worst; ordinary pods and nodes are below it.
pub const HEAVY_BYTES: usize = 32 * 1024;
/// Queues that heavy requests are spread over by their namespace, so that one namespace delays only those that share its queue.
pub const HEAVY_QUEUES: usize = 16;
/// Heavy requests of one queue that run at a time. Each may take a thread and a hundred times its size in memory.
pub const HEAVY_REQUESTS_PER_QUEUE: usize = 4;
/// Further heavy requests of one queue, which gave up their turn to wait for a webhook. Beyond it they keep their turn.
pub const HEAVY_WEBHOOK_PLACES: usize = 16;
/// Bytes for which such a request takes one place. All places together hold one body of the largest size.
pub const HEAVY_WEBHOOK_PLACE_BYTES: usize = 192 * 1024;
/// Warnings that admission collects for one write. Fewer are sent.
pub const WARNINGS_MAX: usize = 256;
/// Earlier ports of the same number that a container's port is compared with for warnings.
pub const PORTS_COMPARED_MAX: usize = 8;
/// Bytes of a name or path that warnings and causes about volumes repeat. No object has a longer name.
pub const REPEATED_NAME_BYTES_MAX: usize = 253;

/// How many items a field of a type may have. Upstream has no such limits. These are the lists that the server, the scheduler or
/// a node agent multiplies with another list, and the limits are far above what real workloads have.
pub const ITEMS_MAX: [(&str, &str, usize); 23] = [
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
    ("Container", "volumeMounts", 2_000),
    ("EphemeralContainer", "volumeMounts", 2_000),
    ("ResourceRequirements", "limits", 100),
    ("ResourceRequirements", "requests", 100),
    ("CustomResourceDefinitionSpec", "versions", 100),
    ("MutatingAdmissionPolicySpec", "variables", 500),
    ("ValidatingAdmissionPolicySpec", "variables", 500),
    ("StatefulSetSpec", "volumeClaimTemplates", 500),
    ("HorizontalPodAutoscalerSpec", "metrics", 100),
];
/// The same for the items of all lists and maps below a field. Each of them is held against every pod or node that may match.
pub const NESTED_ITEMS_MAX: [(&str, &str, usize); 6] = [
    ("Affinity", "nodeAffinity", 10_000),
    ("Affinity", "podAffinity", 2_000),
    ("Affinity", "podAntiAffinity", 2_000),
    ("PodSpec", "topologySpreadConstraints", 2_000),
    ("LabelSelector", "matchExpressions", 5_000),
    ("PersistentVolumeClaimSpec", "accessModes", 100),
];

/// Keys that one read of the past takes from the store, and changes in one page. It is kubectl's size of a page.
pub const PAST_CHUNK: usize = 500;
/// Bytes after which a page of the past ends, however many objects or changes were asked for.
pub const PAST_PAGE_BYTES: usize = 16 << 20;
/// The same while slow readers hold most of [`PAST_HELD_BYTES_MAX`]. So small a page is never refused.
pub const PAST_PAGE_BYTES_MIN: usize = 256 << 10;
/// Bytes of a list of the past that has no `limit`, about 15,000 pods. A longer one is refused.
pub const PAST_LIST_BYTES_MAX: usize = 64 << 20;
/// Bytes of all lists of the past that are being sent. Further ones are told to come back.
pub const PAST_HELD_BYTES_MAX: usize = 128 << 20;
/// Reads of the past that run at once. Each may scan a whole resource.
pub const PAST_SCANS_MAX: usize = 4;
/// How long a further one waits before it is told to come back.
pub const PAST_SCAN_WAIT_MAX: Duration = Duration::from_secs(10);
/// Records of the store's log of changes in one read, where most may be of other objects.
pub const PAST_LOG_CHUNK: usize = 2_000;
/// Such reads for one page of changes: some tenths of a second.
pub const PAST_LOG_READS_MAX: usize = 50;
/// Catalogs of past moments that are remembered.
pub const PAST_VIEWS_MAX: usize = 4;
/// How long a purge waits for the copies of a Secret to follow its last change. A hub normally needs under a second.
pub const PURGE_COPIES_WAIT_MAX: Duration = Duration::from_secs(5);
/// Pause between two comparisons of those copies.
pub const PURGE_COPIES_POLL: Duration = Duration::from_millis(250);
/// How long one is remembered that nobody uses.
pub const PAST_VIEW_IDLE_MAX: Duration = Duration::from_secs(60);
/// Time between two looks for catalogs of the past that nobody uses.
pub const PAST_UPKEEP_INTERVAL: Duration = Duration::from_secs(30);
