//! Placement limits and timeouts. The CRD schemas repeat those that the API enforces.

use std::time::Duration;

/// Maximum entries in `spec.objects`. Each needs an authorization check that costs 350,000 of a policy's CEL
/// budget of 10,000,000.
pub(super) const SELECTORS_MAX: usize = 24;
/// Maximum objects per Placement. Sized for one application.
pub(super) const OBJECTS_MAX: usize = 200;
/// Maximum objects per resource that the hub reads for a Placement's selectors, including controller-owned
/// objects.
pub(super) const MATCHES_MAX: usize = 2 * OBJECTS_MAX;
/// Maximum bytes of JSON per Work, which must fit in one store value.
pub(super) const WORK_BYTES_MAX: usize = 1 << 20;
/// Maximum resources that a member tracks per namespace and lists in each reconcile.
pub(super) const RESOURCES_MAX: usize = 64;
/// Maximum Placements recorded on one object. Limits the annotation to 4 KiB.
pub(super) const HOLDERS_MAX: usize = 64;
/// Maximum characters in a status message, including those written by members.
pub(super) const MESSAGE_CHARS_MAX: usize = 512;
/// Maximum pods of an unhealthy workload that are searched for the cause.
pub(super) const PODS_MAX: u32 = 500;
/// How long a pod must be unschedulable to count as failing. Binding a volume or preempting a pod takes less.
pub(super) const PENDING_SECONDS_MIN: i64 = 10;
/// How long a cluster without capacity keeps a reduced share before the next trial. A trial briefly adds
/// pending pods.
pub(super) const CAPACITY_HOLD_SECONDS: i64 = 120;
/// Duration of a trial. It exceeds [`PENDING_SECONDS_MIN`] plus [`RETRY_PERIOD`] on the hub and in the
/// member.
pub(super) const CAPACITY_TRIAL_SECONDS: i64 = 30;
/// Maximum entries in `status.health`, which limits it to about 200 KiB. The healthiest are omitted.
pub(super) const HEALTH_ENTRIES_MAX: usize = 256;
/// How long changes are batched before a reconcile. Also limits the load from a member's status updates.
pub(super) const BATCH_DELAY: Duration = Duration::from_millis(250);
/// Retry delay after a failed write, and polling interval for unhealthy workloads. There is no backoff,
/// because a failover timer may be running.
pub(super) const RETRY_PERIOD: Duration = Duration::from_secs(5);
/// Maximum Works per member.
pub(super) const WORKS_MAX: u32 = 5_000;
/// Resync interval, for changes that no watch reports: new permissions, new resources and freed names.
pub(super) const RESYNC_PERIOD: Duration = Duration::from_secs(30);
/// Timeout for a member's calls to the hub, so that drift correction continues while the hub is down.
pub(super) const HUB_TIMEOUT: Duration = Duration::from_secs(5);
