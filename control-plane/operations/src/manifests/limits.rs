//! The bounds and intervals of the manifests plugin.

use std::time::Duration;

use retry::Policy;

/// Maximum size of one file and of all files together. Large operator bundles are a few megabytes.
pub(super) const BYTES_MAX: u64 = 64 * 1024 * 1024;
/// Maximum number of YAML nodes per file. The largest CRD bundles have a few hundred thousand.
pub(super) const YAML_NODES_MAX: usize = 4_000_000;
/// Maximum number of entries in the directory tree. This also terminates symlink loops.
pub(super) const ENTRIES_MAX: usize = 10_000;
/// Maximum number of objects in an inventory, which must fit in a Secret.
pub(super) const OBJECTS_MAX: usize = 4_000;
/// Directory poll interval. A change is applied once two consecutive listings match.
pub(super) const POLL: Duration = Duration::from_secs(1);
/// How long the directory must remain unchanged before pruning, because files may be partially written or in
/// the middle of a move.
pub(super) const PRUNE_DELAY: Duration = Duration::from_secs(10);
/// Interval between drift checks.
pub(super) const RESYNC: Duration = Duration::from_secs(30);
/// The backoff after an attempt to apply the manifests has errors.
pub(super) const RETRY: Policy = Policy::exact(POLL, RESYNC);
/// The number of consecutive failed attempts to apply the manifests before errors are reported. The first
/// failures are often transient, because a new CRD is not served immediately.
pub(super) const REPORT_AFTER: u32 = 3;
/// Maximum number of errors reported per pass.
pub(super) const REPORTS_MAX: usize = 10;
