//! Bounds, and how long the cluster may take.

use std::time::Duration;

/// Findings of one check that are kept. More of them rarely have another cause.
pub(crate) const FINDINGS_PER_CHECK_MAX: u64 = 20;
/// Entries that each writer of the ledger keeps before it deletes the oldest.
pub(crate) const ENTRIES_MAX: usize = 4;
/// How often the checks that depend on time are made.
pub(crate) const TICK: Duration = Duration::from_secs(1);
/// How often the Leases of the leaders are read.
pub(crate) const TERMS_PERIOD: Duration = Duration::from_secs(10);
/// Pause before a watch is opened again. It is short, so that a server is asked in its first moments.
pub(crate) const REWATCH_PAUSE: Duration = Duration::from_millis(250);
/// A watch that may use any server moves on after this much silence.
pub(crate) const WATCH_IDLE_MAX: Duration = Duration::from_secs(20);
/// A server that is cut off from its peers must have ended a watch after this time (C7).
pub(crate) const ISOLATED_WATCH_MAX: Duration = Duration::from_secs(20);
/// A dead node leaves the endpoints within 10 s. This adds slack, and stays well below the expiry of its Lease.
pub(crate) const DEAD_ENDPOINTS_MAX: Duration = Duration::from_secs(20);
/// Time without faults in which two pods may show the same address: after a reboot, their statuses are written one by one.
pub(crate) const SHARED_POD_ADDRESS_MAX: Duration = Duration::from_secs(30);
/// How old a report about a node's runtime may be when it arrives.
pub(crate) const REPORT_AGE_MAX: Duration = Duration::from_secs(10);
/// How long a pod that has succeeded is remembered.
pub(crate) const SUCCEEDED_MEMORY: Duration = Duration::from_secs(1800);
/// Upstream taints one node of a zone for eviction in this time.
pub(crate) const EVICTION_PERIOD: Duration = Duration::from_secs(10);
/// Taints at once: one for the rate limiter, one for a new leader's, and one whose write was delayed.
pub(crate) const EVICTION_BURST: u64 = 3;
/// Time that the controller gets to notice that it must halt evictions.
pub(crate) const EVICTION_HALT_DELAY: Duration = Duration::from_secs(15);
/// Upstream slows down in larger zones, and halts in those up to this size.
pub(crate) const SMALL_ZONE_NODES_MAX: usize = 50;
/// After a fault, leaders may still change and calls may still end with unknown outcome for this long.
pub(crate) const AFTERMATH: Duration = Duration::from_secs(30);
