//! Limits and deadlines of the cluster workloads.

use std::time::Duration;

/// Maximum number of findings kept per check. Further ones usually have the same cause.
pub(crate) const FINDINGS_PER_CHECK_MAX: u64 = 20;
/// The number of objects that each writer of the ledger workload keeps before deleting its oldest.
pub(crate) const ENTRIES_MAX: usize = 4;
/// Interval between time-based checks.
pub(crate) const TICK: Duration = Duration::from_secs(1);
/// Interval between reads of the leader election Leases.
pub(crate) const TERMS_PERIOD: Duration = Duration::from_secs(10);
/// Pause before reopening a watch. It is short, so that a restarted server is tested right after startup.
pub(crate) const REWATCH_PAUSE: Duration = Duration::from_millis(250);
/// Idle timeout after which a watch moves to another server.
pub(crate) const WATCH_IDLE_MAX: Duration = Duration::from_secs(20);
/// Deadline for a server partitioned from its peers to close its watches (invariant C7).
pub(crate) const ISOLATED_WATCH_MAX: Duration = Duration::from_secs(20);
/// Deadline for removing a dead node's endpoints. Removal should take at most 10 s. The deadline adds a
/// margin, but stays well below the node's Lease duration.
pub(crate) const DEAD_ENDPOINTS_MAX: Duration = Duration::from_secs(20);
/// How long two pods may report the same IP, counting only fault-free time. Brief conflicts are expected,
/// because pod statuses are updated one by one after a node reboots.
pub(crate) const SHARED_POD_ADDRESS_MAX: Duration = Duration::from_secs(30);
/// How old a report about a node's runtime may be when it arrives.
pub(crate) const REPORT_AGE_MAX: Duration = Duration::from_secs(10);
/// How long a pod that has succeeded is remembered.
pub(crate) const SUCCEEDED_MEMORY: Duration = Duration::from_secs(1800);
/// Upstream's interval between eviction taints within a zone.
pub(crate) const EVICTION_PERIOD: Duration = Duration::from_secs(10);
/// Allowed burst of node eviction taints: one from the controller's rate limiter, one from a new leader's
/// rate limiter, and one delayed write.
pub(crate) const EVICTION_BURST: u64 = 3;
/// Time that the node lifecycle controller gets to notice that it must halt evictions.
pub(crate) const EVICTION_HALT_DELAY: Duration = Duration::from_secs(15);
/// Upstream halts evictions in unhealthy zones up to this size, and slows them in larger ones.
pub(crate) const SMALL_ZONE_NODES_MAX: usize = 50;
/// How long after a fault leaders may still change and requests may still have unknown outcomes.
pub(crate) const AFTERMATH: Duration = Duration::from_secs(30);
