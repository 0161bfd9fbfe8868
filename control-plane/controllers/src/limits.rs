//! Every bound of this package, with unit, value and reason.

use std::time::Duration;

/// Pods created or deleted in one pass of one owner, as upstream's burst.
pub const BURST_PODS: usize = 500;
/// First size of a batch of creations; it doubles after each success, so that a quota or a broken webhook
/// costs one refused request and not hundreds.
pub const SLOW_START_FIRST: usize = 1;
/// Writes sent in one call: keeps a message of ordinary objects below a few MiB.
pub const BATCH_WRITES: usize = 100;
/// Bytes of JSON in one such call. Large pods go in smaller batches, and take many times their size while they are built.
pub const BATCH_BYTES: usize = 1 << 20;
/// Single writes under way at the same time for one owner: hides their latency without a burst.
pub const CONCURRENT_WRITES: usize = 16;
/// Tries of one write whose object others write, too, before the owner's back-off takes over.
pub const CONFLICT_TRIES: u32 = 4;
/// Finished pods that one pass notes in the status of a Job, so that it stays below 20 kB, as upstream.
pub const UNCOUNTED_PODS: usize = 500;
/// How soon to look again while the cache lags behind our own writes. Usually a change comes earlier.
pub const EXPECTATION_RECHECK: Duration = Duration::from_secs(5);
/// How long the progress of starting and terminating pods is collected before it is reported, while more is to come.
/// Upstream's Job controller collects for a second.
pub const PROGRESS_DELAY: Duration = Duration::from_millis(250);
/// Addresses in one EndpointSlice, as upstream's default.
pub const SLICE_ENDPOINTS: usize = 100;
/// Addresses in an Endpoints object before it is cut, as upstream.
pub const ENDPOINTS_ADDRESSES: usize = 1_000;
/// Ports in all distinct sets of ports of one Service. Pods that give a named port different numbers need a set each, so
/// this is a product of ports and pods.
pub const SERVICE_PORTS: usize = 100_000;
/// Pairs of a port and an address that are mirrored from one Endpoints object: 1,000 addresses with 100 ports.
pub const MIRRORED_PAIRS: usize = 100_000;
/// Bytes of labels and annotations in all slices that mirror one Endpoints object. Each slice has a copy.
pub const MIRRORED_METADATA_BYTES: usize = 4 << 20;
/// Slices that mirror one Endpoints object.
pub const MIRRORED_SLICES: usize = 1_000;
/// Addresses that are mirrored from one subset of an Endpoints object, as upstream.
pub const MIRRORED_ADDRESSES: usize = 1_000;
/// Characters of a ReplicaSet's revision history annotation, as upstream.
pub const REVISION_HISTORY_CHARS: usize = 2_000;
/// Time from the deletion of a namespace until its content is deleted. Install files begin with their namespace, and
/// `kubectl delete -f` fails on each object that is gone before it gets there. Upstream waits for five seconds.
pub const NAMESPACE_DELETION_DELAY: Duration = Duration::from_secs(2);
/// Time between looks at the remaining content of an ending namespace.
pub const NAMESPACE_RECHECK: Duration = Duration::from_secs(1);
/// Nodes that are worked on at once. 500 lost nodes are then marked in 16 rounds of writes, and most seats of the controllers' priority
/// level stay free.
pub const NODE_WORKERS: usize = 32;
/// Time between looks at the nodes while one is in doubt, and the least time between two looks.
pub const NODE_LOOK_MIN: Duration = Duration::from_millis(500);
/// How late a look at the nodes may be and still count in full as their silence. The rest was the controller's own pause.
pub const NODE_LOOK_LATE: Duration = Duration::from_secs(1);
/// When the controller could not look for so long, all nodes get a new grace period: they may have to connect again.
pub const NODE_LOOK_OUTAGE: Duration = Duration::from_secs(10);
/// Silence after which a node is in doubt, with the default grace period: one and a half of its intervals of renewal.
pub const NODE_OVERDUE: Duration = Duration::from_secs(15);
/// Nodes that must have renewed when they were overdue before the grace period of all is longer. One or two say nothing about the others.
pub const NODES_LATE_MIN: usize = 3;
/// The same in percent of all nodes.
pub const NODES_LATE_PERCENT: usize = 1;
/// How many times longer it is then. Two minutes by default: a node that is really lost is still found.
pub const NODE_GRACE_FACTOR_WHEN_LATE: u32 = 3;
/// Time that a node has to renew its Lease on request. TCP sends a lost segment again three times within it.
pub const NODE_ANSWER_TIMEOUT: Duration = Duration::from_millis(2500);
/// Timeout of the controller's own probe of a node. TCP retransmits a lost SYN once within it.
pub const NODE_PROBE_TIMEOUT: Duration = Duration::from_millis(1200);
/// Percentage of the grace period after which a node that is confirmed down may be tainted. That is 28 s by default, so a short
/// network outage evicts nothing, and nodes that failed at the same time are overdue by then.
pub const NODE_DOWN_GRACE_PERCENT: u32 = 70;
/// How often the cache of Leases is asked whether it has the controller's own write.
pub const NODE_CACHE_POLL: Duration = Duration::from_millis(20);
/// Leases that get other neighbors in one look, so that nodes that join or fail in crowds cause at most 200 writes a second.
pub const NEIGHBOR_ASSIGNMENTS: usize = 100;
/// Time between looks for orphaned and superfluous pods, as upstream.
pub const POD_GC_PERIOD: Duration = Duration::from_secs(20);
/// How long a node must be gone before its pods are deleted, as upstream's quarantine.
pub const NODE_GONE_QUARANTINE: Duration = Duration::from_secs(40);
/// Time until an owner that was not found is looked for again, lest a cache that lags behind be believed.
pub const OWNER_RECHECK: Duration = Duration::from_secs(30);
/// How long a new garbage collector waits for the caches of custom resources before it ends a foreground deletion without them.
pub const DEPENDENTS_SYNC_TIMEOUT: Duration = Duration::from_secs(15);
/// Time for one page of a list of possible dependents. A conversion webhook that hangs would keep a worker for 30 s.
pub const DEPENDENTS_LIST_TIMEOUT: Duration = Duration::from_secs(10);
/// Time until such a list is tried again after it has timed out.
pub const DEPENDENTS_LIST_PAUSE: Duration = Duration::from_secs(60);
/// Objects looked at to find out whether owners wait for each other in a circle.
pub const CIRCLE_OBJECTS: usize = 1_000;
/// Parts a cluster CIDR may be divided into: bounds the allocation bitmap.
pub const NODE_CIDRS_MAX: u128 = 1 << 16;
/// Volumes whose data one node is told to remove at the same time. Each is an annotation of about 100 bytes, of 256 KiB in all.
pub const REMOVED_VOLUMES: usize = 1_000;
/// Volumes that one node is told to make larger at the same time, for the same reason.
pub const GROWN_VOLUMES: usize = 500;
/// Time until a node that has so many is looked at again.
pub const REMOVED_VOLUMES_RECHECK: Duration = Duration::from_secs(30);
/// How long a node that is not ready may keep a volume that no pod wants and that it says it uses, as upstream.
pub const UNMOUNT_PATIENCE: Duration = Duration::from_secs(360);
/// How long a Service waits until the cache shows the address that was given before its own.
pub const ADDRESS_CATCH_UP: Duration = Duration::from_millis(20);
/// Time between full measurements of all resource quotas, as upstream. What changes is measured at once.
pub const QUOTA_ROUND: Duration = Duration::from_secs(300);
/// How long a quota waits for the news of a change that it already counts, before it asks the server.
pub const QUOTA_CATCH_UP: Duration = Duration::from_millis(50);
/// Time until a ServiceCIDR is looked at again that is kept by an IPAddress of which no Service is known.
pub const SERVICE_CIDR_RECHECK: Duration = Duration::from_secs(30);
/// Bytes of the table of claims. A ConfigMap holds 1 MiB, and the administrator's keys need some of it.
pub const CLAIMS_BYTES_MAX: usize = 900 * 1024;
/// Ports, at the nodes or at external IPs, that the Services of one namespace may claim. The rest are left for others.
pub const SERVICE_CLAIMS_MAX: usize = 4096;
/// Time between discoveries, as upstream's garbage collector. Changes of definitions and APIServices cause one at once.
pub const DISCOVERY_PERIOD: Duration = Duration::from_secs(30);
/// How long the autoscaler uses one discovery for all its objects.
pub const DISCOVERY_REUSE: Duration = Duration::from_secs(5);
/// Time until a discovery that failed is tried again.
pub const DISCOVERY_RETRY: Duration = Duration::from_secs(2);
/// Longest that a standby waits for the discovery from which it starts informers.
pub const WARM_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a resource is still followed after it has left discovery. Its last objects were deleted just before, and their dependents
/// can be collected only while the kind is known.
pub const DISCOVERY_GRACE: Duration = Duration::from_secs(20);
/// How long the measurement of a quota waits for the first list of a resource, which may never come.
pub const QUOTA_SYNC_TIMEOUT: Duration = Duration::from_secs(30);
/// Age at which a PodCertificateRequest is deleted, whatever became of it, as upstream's. A node that still waits makes a new one.
pub const POD_CERTIFICATE_REQUEST_AGE_MAX: Duration = Duration::from_secs(15 * 60);
/// Time between two updates of a DeviceTaintRule's status while pods wait for their eviction.
pub const TAINT_RULE_STATUS_PERIOD: Duration = Duration::from_secs(10);
/// Storage version migrations that run at the same time; others wait.
pub const MIGRATIONS_MAX: usize = 2;
/// Objects of one page of a migration. Only their metadata is read.
pub const MIGRATION_PAGE: u32 = 500;
/// Writes of one migration under way at the same time: few, so that it does not crowd out other writers.
pub const MIGRATION_WRITES: usize = 4;
/// Waits before a write of a migration is tried again. After the last the whole pass is.
pub const MIGRATION_RETRY_WAITS: [Duration; 3] =
    [Duration::from_secs(1), Duration::from_secs(4), Duration::from_secs(15)];
/// Wait before a migration begins, so that every server knows the storage version that was set just before it.
pub const MIGRATION_SETTLE: Duration = Duration::from_secs(3);
/// How long a migration waits for a resource that is not served, as one whose definition is applied along with it.
pub const MIGRATION_RESOURCE_WAIT: Duration = Duration::from_secs(60);
/// Bytes of the message that says why a migration failed. It quotes a refusal, which can be long.
pub const MIGRATION_MESSAGE_BYTES_MAX: usize = 1024;

/// Minimum time between two writes of load balancer addresses that another controller keeps removing.
pub(crate) const ADDRESS_CONFLICT_BACKOFF: Duration = Duration::from_secs(30);
