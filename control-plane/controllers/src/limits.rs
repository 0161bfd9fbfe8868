//! The limits and timeouts of this crate, with their units and rationale.

use std::time::Duration;

use retry::Policy;

/// Maximum pods created or deleted in one reconcile of an owner. Matches upstream's burst.
pub const BURST_PODS: usize = 500;
/// Like [`BURST_PODS`], for a DaemonSet. It is lower because every pod pulls its image onto another node.
pub const BURST_DAEMON_PODS: usize = 250;

/// Backoff between deletions of a DaemonSet's failed pods on one node. Matches upstream.
pub const FAILED_DAEMON_BACKOFF: Policy = Policy::exact(Duration::from_secs(1), Duration::from_secs(900));
/// Time without a failure after which that backoff is reset.
pub const FAILED_DAEMON_WINDOW: Duration = Duration::from_secs(1800);

/// How long a rejected pod counts toward its ReplicaSet's backoff. Matches the reset of the restart backoff.
pub const REJECTED_PODS_WINDOW: Duration = Duration::from_secs(600);

/// A ReplicaSet's backoff after rejected pods. The maximum is shorter than a typical reboot.
pub const REJECTED_PODS_BACKOFF: Policy = Policy::exact(Duration::from_secs(1), Duration::from_secs(32));
/// Initial batch size for pod creation. It doubles after each success, so that a quota or a broken webhook
/// causes one rejected request instead of hundreds.
pub const SLOW_START_FIRST: usize = 1;
/// Maximum writes per batch. Keeps a message of typical objects below a few MiB.
pub const BATCH_WRITES: usize = 100;
/// Maximum bytes of JSON per batch. Large pods need smaller batches, because building them takes many times
/// their size in memory.
pub const BATCH_BYTES: usize = 1 << 20;
/// Maximum concurrent unbatched writes per owner. Hides latency without causing a burst.
pub const CONCURRENT_WRITES: usize = 16;
/// Maximum attempts for a conflicting write before the owner is requeued with backoff.
pub const CONFLICT_TRIES: u32 = 4;
/// Maximum number of finished pods recorded in a Job's status per reconcile. As in Kubernetes, this keeps the
/// status below 20 kB.
pub const UNCOUNTED_PODS: usize = 500;
/// Requeue delay while the cache lags behind the controller's own writes. A watch notification usually
/// arrives sooner.
pub const EXPECTATION_RECHECK: Duration = Duration::from_secs(5);
/// How long updates of starting and terminating pods are batched while more are expected. Upstream's Job
/// controller batches for one second.
pub const PROGRESS_DELAY: Duration = Duration::from_millis(250);
/// Requeue delay for a StatefulSet that waits for the garbage collector to delete a claim, in case the claim
/// loses its owner instead.
pub(crate) const STALE_CLAIM_RECHECK: Duration = Duration::from_secs(5);
/// Maximum endpoints per EndpointSlice. Matches upstream's default.
pub const SLICE_ENDPOINTS: usize = 100;
/// Requeue delay for a Service that has a pod whose node does not exist, in case the node is new.
pub const MISSING_NODE_RECHECK: Duration = Duration::from_secs(5);
/// Maximum addresses in an Endpoints object before truncation. Matches upstream.
pub const ENDPOINTS_ADDRESSES: usize = 1_000;
/// Maximum total number of ports across a Service's distinct port sets. Pods that map a named port to
/// different numbers need separate sets, so without a limit the total could reach the number of ports times
/// the number of pods.
pub const SERVICE_PORTS: usize = 100_000;
/// Maximum port-address pairs mirrored from one Endpoints object: 1,000 addresses with 100 ports.
pub const MIRRORED_PAIRS: usize = 100_000;
/// Maximum bytes of labels and annotations across the slices that mirror one Endpoints object. Each slice has
/// a copy.
pub const MIRRORED_METADATA_BYTES: usize = 4 << 20;
/// Maximum number of EndpointSlices that mirror one Endpoints object.
pub const MIRRORED_SLICES: usize = 1_000;
/// Maximum addresses mirrored from one Endpoints subset. Matches upstream.
pub const MIRRORED_ADDRESSES: usize = 1_000;
/// Maximum length of a ReplicaSet's revision history annotation. Matches upstream.
pub const REVISION_HISTORY_CHARS: usize = 2_000;
/// Delay before the content of a deleted namespace is removed. Manifests usually list their namespace first,
/// and `kubectl delete -f` fails on each object that is already gone. Matches upstream.
pub const NAMESPACE_DELETION_DELAY: Duration = Duration::from_secs(5);
/// Minimum interval between checks of a terminating namespace's remaining content.
pub const NAMESPACE_RECHECK_MIN: Duration = Duration::from_secs(1);
/// Maximum interval between those checks. Upstream waits 8 s for finalizers, and up to a minute after errors.
pub const NAMESPACE_RECHECK_MAX: Duration = Duration::from_secs(20);
/// Maximum number of nodes reconciled concurrently. This is enough to update 500 failed nodes in 16 rounds of
/// writes, and leaves most seats of the controllers' priority level free.
pub const NODE_WORKERS: usize = 32;
/// If a health check runs late, at most this much of the delay counts toward each node's time without a
/// heartbeat. Any further delay is attributed to a stall in the controller, not in the nodes.
pub const NODE_CHECK_DELAY_MAX: Duration = Duration::from_secs(1);
/// Minimum number of nodes with late renewals before the grace period is extended for all nodes. One or two
/// do not indicate a general problem.
pub const NODES_LATE_MIN: usize = 3;
/// Like [`NODES_LATE_MIN`], as a percentage of all nodes.
pub const NODES_LATE_PERCENT: usize = 1;
/// Grace period multiplier while many nodes renew late. The result is two minutes by default, so failed nodes
/// are still detected.
pub const NODE_GRACE_FACTOR_WHEN_LATE: u32 = 3;
/// Interval for polling the Lease cache for the controller's own write.
pub const NODE_CACHE_POLL: Duration = Duration::from_millis(20);
/// Maximum number of node Leases per health check in which the list of neighbors to probe is updated. This
/// limits the write rate to 200 per second when many nodes join or fail at once.
pub const NEIGHBOR_ASSIGNMENTS: usize = 100;
/// Interval between scans for orphaned and excess pods. Matches upstream.
pub const POD_GC_PERIOD: Duration = Duration::from_secs(20);
/// How long a node must be missing before its pods are deleted. Matches upstream's quarantine period.
pub const NODE_GONE_QUARANTINE: Duration = Duration::from_secs(40);
/// Delay before an unresolved or uncached owner is looked up again.
pub const OWNER_RECHECK: Duration = Duration::from_secs(30);
/// How long a new garbage collector waits for custom resource caches before completing foreground deletions
/// without them.
pub const DEPENDENTS_SYNC_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout per page when listing potential dependents. A hung conversion webhook would otherwise block a
/// worker for 30 s.
pub const DEPENDENTS_LIST_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before retrying a list of dependents that timed out.
pub const DEPENDENTS_LIST_PAUSE: Duration = Duration::from_secs(60);
/// Maximum objects visited when searching for an ownership cycle.
pub const CYCLE_OBJECTS_MAX: usize = 1_000;
/// Maximum node CIDRs per cluster CIDR. Bounds the allocation bitmap.
pub const NODE_CIDRS_MAX: u128 = 1 << 16;
/// Interval at which a pending claim's event is renewed, so that it stays accurate and does not expire. Matches
/// upstream.
pub(crate) const PENDING_CLAIM_RECHECK: Duration = Duration::from_secs(15);
/// Maximum pending volume removals per node. Each uses about 100 bytes of the Node's 256 KiB annotation
/// limit.
pub const REMOVED_VOLUMES: usize = 1_000;
/// Maximum pending volume expansions per node. They also count toward the Node's annotation limit.
pub const GROWN_VOLUMES: usize = 500;
/// Retry delay for a node that has reached its limit of pending volume operations.
pub const REMOVED_VOLUMES_RECHECK: Duration = Duration::from_secs(30);
/// Interval between `FailedAttachVolume` events for an attachment that is unanswered or failing. Matches
/// upstream's timeout.
pub(crate) const ATTACH_TIMEOUT: Duration = Duration::from_secs(120);
/// Polling interval for an attached volume whose PersistentVolume or binding is gone, because changes to its
/// pods and attachments can no longer be traced to it.
pub(crate) const UNBOUND_VOLUME_RECHECK: Duration = Duration::from_secs(10);
/// How long to wait for an unready node to unmount an unneeded volume before force-detaching it. Matches
/// upstream.
pub const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(360);
/// Requeue delay for a LoadBalancer Service while the cache does not yet reflect the previous allocation from
/// an address pool.
pub const ADDRESS_CATCH_UP: Duration = Duration::from_millis(20);
/// Interval between full recalculations of all resource quotas, as upstream. Changes trigger an immediate
/// recalculation.
pub const QUOTA_RESYNC_PERIOD: Duration = Duration::from_secs(300);
/// How long the quota controller waits for its cache to reflect a change that a ResourceQuota's status
/// already counts, before it queries the API server.
pub const QUOTA_CATCH_UP: Duration = Duration::from_millis(50);
/// Requeue delay for a ServiceCIDR whose deletion is blocked by an IPAddress with no known Service.
pub const SERVICE_CIDR_RECHECK: Duration = Duration::from_secs(30);
/// Maximum size of the traffic claims table, in bytes. The table must fit in a ConfigMap (1 MiB) together
/// with any keys that an administrator adds.
pub const CLAIMS_BYTES_MAX: usize = 900 * 1024;
/// Maximum ports on node addresses or external IPs that one namespace's Services can claim. Leaves room for
/// other namespaces.
pub const SERVICE_CLAIMS_MAX: usize = 4096;
/// Discovery refresh interval, as in upstream's garbage collector. CRD and APIService changes trigger an
/// immediate refresh.
pub const DISCOVERY_PERIOD: Duration = Duration::from_secs(30);
/// How long the autoscaler caches a discovery result.
pub const DISCOVERY_REUSE: Duration = Duration::from_secs(5);

/// Delay before a PodDisruptionBudget is reconciled again if the `scale` subresource of a workload could not
/// be read. Polling is needed because that subresource is not watched.
pub const BUDGET_SCALE_RETRY: Duration = Duration::from_secs(30);
/// Backoff after a failed discovery. Garbage collection waits for it.
pub const DISCOVERY_RETRY: Policy = retry::REQUEST.up_to(Duration::from_secs(2));
/// Timeout for the discovery request that a standby uses to start its informers.
pub const WARM_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a resource is still watched after it disappears from discovery. Its last objects were just
/// deleted, and their dependents can be collected only while the kind is known.
pub const DISCOVERY_GRACE: Duration = Duration::from_secs(20);
/// How long a quota calculation waits for a resource's cache to sync, which may never happen.
pub const QUOTA_SYNC_TIMEOUT: Duration = Duration::from_secs(30);
/// Age at which a PodCertificateRequest is deleted regardless of its state, as upstream. A node that is still
/// waiting creates a new one.
pub const POD_CERTIFICATE_REQUEST_AGE_MAX: Duration = Duration::from_secs(15 * 60);
/// Interval between DeviceTaintRule status updates while pods await eviction.
pub const TAINT_RULE_STATUS_PERIOD: Duration = Duration::from_secs(10);
/// How often an unbound pod that holds a tainted device is checked. It is evicted once it is bound.
pub(crate) const TAINTED_BINDING_RECHECK: Duration = Duration::from_secs(2);
/// Maximum concurrent storage version migrations, as upstream.
pub const MIGRATIONS_MAX: usize = 5;
/// List page size for a migration. Only metadata is read.
pub const MIGRATION_PAGE: u32 = 500;
/// Maximum concurrent writes per migration. Kept low to avoid starving other writers.
pub const MIGRATION_WRITES: usize = 4;
/// Retries of a migration write, which take 15 to 31 s. After the last one, the whole reconcile is retried.
pub const MIGRATION_RETRIES_MAX: u32 = 5;
/// Delay before a migration starts, so that every server has observed a recent storage version change.
pub const MIGRATION_SETTLE: Duration = Duration::from_secs(3);
/// How long a migration waits for its resource to be served, for example when the CRD is applied along with
/// it.
pub const MIGRATION_RESOURCE_WAIT: Duration = Duration::from_secs(60);
/// Maximum size of a migration's failure message, in bytes. It quotes an API error, which can be long.
pub const MIGRATION_MESSAGE_BYTES_MAX: usize = 1024;

/// Minimum interval between rewrites of load balancer addresses when another controller keeps removing them.
pub(crate) const ADDRESS_CONFLICT_BACKOFF: Duration = Duration::from_secs(30);
