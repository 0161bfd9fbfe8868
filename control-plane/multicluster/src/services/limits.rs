//! Limits on exports and imports. The schemas in `hub.yaml` repeat the per-export limits.

use std::time::Duration;

/// Maximum exports per member. Each uses an address from the Service CIDR of every member.
pub const EXPORTS_MAX: u32 = 500;

/// Maximum ports per export or import.
pub const PORTS_MAX: usize = 100;

/// Maximum number of slices per export. Each address family needs one slice, plus a second one while a
/// rollout changes the target ports.
pub const SLICES_MAX: usize = 4;

/// Maximum endpoints per exported slice, equal to the EndpointSlice limit. Ready endpoints take priority.
pub const SLICE_ENDPOINTS_MAX: usize = 1000;

/// Maximum endpoints across a member's exports. Every node of every other member keeps them in memory.
pub const MEMBER_ENDPOINTS_MAX: usize = 20_000;

/// Endpoints imported per slice from a member over [`MEMBER_ENDPOINTS_MAX`], so that its Services remain
/// reachable.
pub const REDUCED_SLICE_ENDPOINTS_MAX: usize = 20;

/// Interval for rechecking whether a member whose exports were truncated is within its endpoint limit again.
pub const REDUCED_IMPORT_RETRY: Duration = Duration::from_secs(60);

/// Maximum exported labels and, separately, exported annotations.
pub const METADATA_ENTRIES_MAX: usize = 32;

/// Maximum size of an exported annotation value, in bytes.
pub const ANNOTATION_BYTES_MAX: usize = 1024;

/// Maximum session affinity timeout in seconds, equal to the Service limit.
pub const AFFINITY_SECONDS_MAX: i32 = 86_400;

/// Timeout for a write to the hub. A pending write occupies a worker and can delay the conditions of other
/// exports.
pub const HUB_WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Polling interval while waiting for the initial list of the hub's exports.
pub const HUB_LIST_POLL: Duration = Duration::from_millis(250);

/// Retry delay when an object exists on the API server but is not in the informer cache yet.
pub const STALE_CACHE_RETRY: Duration = Duration::from_millis(500);

/// Retry delay when an unrelated object has a name that an import needs.
pub const NAME_CONFLICT_RETRY: Duration = Duration::from_secs(30);
