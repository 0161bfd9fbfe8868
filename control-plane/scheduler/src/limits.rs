//! The scheduler's fixed limits and timeouts, with their rationale.

use std::time::Duration;

/// Maximum time spent on consecutive scheduling cycles before yielding to process API changes and renew
/// leadership.
pub const ROUND_MAX: Duration = Duration::from_millis(100);
/// Maximum number of pods in backoff that are checked against a node whose capacity was freed. It is enough
/// to fill a node of the default size.
pub(crate) const EARLY_RETRIES_MAX: usize = 128;
/// Maximum `Insufficient` reasons per node and pod. Reasons are cached for each node, and a pod can request
/// thousands of resources.
pub const INSUFFICIENT_REASONS_MAX: usize = 16;
/// Maximum image names tracked per node. Smaller images are listed last and are dropped first. A kubelet
/// reports up to 250 by default.
pub const NODE_IMAGE_NAMES_MAX: usize = 1_024;
/// Maximum devices per claim, as enforced by API validation.
pub const CLAIM_DEVICES_MAX: usize = 32;
/// Maximum combined number of device requests and devices per pod. The allocator recurses once for each, and
/// must fit in a 2 MiB stack.
pub const SEARCH_DEPTH_MAX: usize = 512;
/// Maximum number of device search steps per pod across all nodes. This many steps take a fraction of a
/// second. Without a limit, constraints could make the search take exponential time.
pub const SEARCH_STEPS_MAX: usize = 2_000_000;
/// Minimum search steps allowed per node, however many nodes share [`SEARCH_STEPS_MAX`]. Typical claims need
/// a few dozen.
pub const SEARCH_STEPS_MIN: usize = 10_000;
/// CEL cost budget for one pod's device selectors, equivalent to about half a second of evaluation. Selector
/// results are cached, so a pod that exhausts the budget makes progress on each retry.
pub const SELECTOR_COST_MAX: u64 = 10_000_000;
/// Maximum number of times that devices are checked against one pod's requests or selectors. This takes about
/// a second, and allows 30 checks per device on 5,000 nodes with 128 devices each. Once the limit is reached,
/// the remaining nodes are treated as infeasible.
pub const DEVICE_CHECKS_MAX: usize = 20_000_000;
/// Maximum number of `firstAvailable` alternatives and CEL selectors across a pod's device requests. Each
/// selector may need compiling.
pub const POD_SELECTORS_MAX: usize = 1_024;
/// Maximum cost of compiling the constant regular expressions in a pod's selectors. It allows a typical one
/// in each of [`POD_SELECTORS_MAX`] selectors.
pub const POD_PATTERNS_COST_MAX: usize = 32 << 20;
/// Capacity of the compiled selector cache and of each pool's result cache. A full cache is cleared.
pub const SELECTORS_MAX: usize = 64;
/// Backoff for failed claim writes. The pod's devices stay reserved in the meantime.
pub const CLAIM_RETRY: retry::Policy = retry::REQUEST.up_to(Duration::from_millis(500));
/// Backoff for a write that failed for a transient reason.
pub(crate) const WRITE_RETRY: retry::Policy = retry::BRIEF;
/// Attempts at such a write, as in kube-scheduler.
pub(crate) const WRITE_TRIES_MAX: u32 = 4;
/// Shortest interval between checks of the cached claims that a pod waits for.
pub const CLAIM_POLL_MIN: Duration = Duration::from_millis(10);
/// Longest interval between those checks. kube-scheduler always uses this interval.
pub const CLAIM_POLL_MAX: Duration = Duration::from_secs(1);
/// Timeout for releasing a claim, after which the pod is retried.
pub const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for deleting one victim, after which the preemptor is retried.
pub const EVICTION_TIMEOUT: Duration = Duration::from_secs(30);
/// Default timeout of an extender call, as in kube-scheduler.
pub const EXTENDER_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of an extender response in bytes. An extender without a node cache returns full Node objects,
/// and the limit allows 5,000 of them at 50 KiB each.
pub const EXTENDER_RESPONSE_BYTES_MAX: usize = 256 << 20;
/// Maximum concurrent extender bind calls per batch.
pub const EXTENDER_BINDINGS_MAX: usize = 16;
/// Timeout of one plugin's PreBind for one pod. The pod's resources stay reserved on its node during that
/// time. kube-scheduler has no such limit, but its own plugins wait this long for volumes and devices.
pub const PRE_BIND_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout for a batch of bindings. After a timeout, the scheduler learns from its pod watch which pods were
/// bound.
pub const BIND_TIMEOUT: Duration = Duration::from_secs(30);
/// Poll interval while waiting for a newly created claim to reach the informer, which takes a few
/// milliseconds.
pub(crate) const CREATED_POLL: Duration = Duration::from_millis(10);

/// Highest score weight of a plugin, as in a profile. The sum of the weighted scores must not overflow.
pub(crate) const WEIGHT_MAX: i64 = u32::MAX as i64;
