//! The bounds and intervals of the manifests plugin.

use std::time::Duration;

use client::backoff::Backoff;

/// Largest file, and most bytes of all files together. Bundles of large operators have a few megabytes.
pub(super) const BYTES_MAX: u64 = 64 * 1024 * 1024;
/// Most YAML nodes in a file. The largest bundles of CRDs have some hundred thousand.
pub(super) const YAML_NODES_MAX: usize = 4_000_000;
/// Most entries of the directory and its subdirectories. It also ends a loop of symbolic links.
pub(super) const ENTRIES_MAX: usize = 10_000;
/// Most objects in an inventory, which has to fit a Secret.
pub(super) const OBJECTS_MAX: usize = 4_000;
/// Time between two looks at the directory. A change is applied when two looks in a row agree.
pub(super) const POLL: Duration = Duration::from_secs(1);
/// How long the directory must be unchanged before anything is deleted: files may be half written, or being moved.
pub(super) const PRUNE_DELAY: Duration = Duration::from_secs(10);
/// Time between two checks for drift.
pub(super) const RESYNC: Duration = Duration::from_secs(30);
/// Time until a pass with problems is repeated.
pub(super) const RETRY: Backoff = Backoff { first: POLL, max: RESYNC };
/// Passes in a row that have problems before they are reported. A new CRD takes a moment to be served.
pub(super) const REPORT_AFTER: u32 = 3;
/// Most problems that are reported of one pass.
pub(super) const REPORTS_MAX: usize = 10;
