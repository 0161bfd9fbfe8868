//! Bounds of exports and imports. The schemas in `hub.yaml` repeat those of one export.

use std::time::Duration;

/// Services that one member may export. Each takes an address of the Service CIDR in every member.
pub const EXPORTS_MAX: u32 = 500;

/// Ports of an export, and of an import.
pub const PORTS_MAX: usize = 100;

/// Slices of an export. Each address family needs one, and a second while a rollout changes the target ports.
pub const SLICES_MAX: usize = 4;

/// Endpoints of one of them: the most that an EndpointSlice may have. Ready ones come first.
pub const SLICE_ENDPOINTS_MAX: usize = 1000;

/// Endpoints that one member may export in all. Every node of every other member holds them in memory.
pub const MEMBER_ENDPOINTS_MAX: usize = 20_000;

/// Endpoints that are imported of each slice of a member that exports more. Its Services still answer.
pub const REDUCED_SLICE_ENDPOINTS_MAX: usize = 20;

/// How often an import with reduced slices looks whether their member is within its bound again.
pub const REDUCED_IMPORT_RETRY: Duration = Duration::from_secs(60);

/// Exported labels, and exported annotations.
pub const METADATA_ENTRIES_MAX: usize = 32;

/// Bytes of the value of an exported annotation.
pub const ANNOTATION_BYTES_MAX: usize = 1024;

/// Seconds of session affinity: the most that a Service may have.
pub const AFFINITY_SECONDS_MAX: i32 = 86_400;

/// Time for a write at the hub. It holds a worker, and the conditions of other exports wait for one.
pub const HUB_WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// How often we look whether the exports at the hub have been listed, until they have.
pub const HUB_LIST_POLL: Duration = Duration::from_millis(250);

/// Time until the next try when a cache has not shown an object that exists.
pub const STALE_CACHE_RETRY: Duration = Duration::from_millis(500);

/// Time until the next try when an object of somebody else has a name that an import needs.
pub const NAME_CONFLICT_RETRY: Duration = Duration::from_secs(30);
