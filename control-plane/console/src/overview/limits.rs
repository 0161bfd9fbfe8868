//! Limits and thresholds for the overview.

use std::time::Duration;

/// Minimum time for which the result of a survey (a scan of the cluster for problems) is cached.
pub(super) const SURVEY_REUSE_MIN: Duration = Duration::from_secs(1);
/// The result of a scan for cluster problems is cached for the scan's duration multiplied by this factor.
/// This limits scanning to a tenth of a CPU core.
pub(super) const SURVEY_REUSE_FACTOR: u32 = 10;
/// Maximum number of problems that one cluster scan records per namespace, so that one tenant cannot crowd
/// out the problems of others.
pub(super) const PROBLEMS_PER_NAMESPACE_MAX: usize = 200;
/// Maximum number of problems that one cluster scan records.
pub(super) const PROBLEMS_MAX: usize = 10_000;
/// Maximum problems in a response.
pub(super) const PROBLEMS_SHOWN_MAX: usize = 100;
/// Number of problems per namespace that get priority when a response is truncated.
pub(super) const PROBLEMS_SHOWN_PER_NAMESPACE_MIN: usize = 5;
/// Maximum nodes in a response. Nodes with problems come first, then the busiest.
pub(super) const NODES_SHOWN_MAX: usize = 24;
/// Maximum authorization checks per request. The authorizer may be a webhook.
pub(super) const AUTHORIZATIONS_MAX: usize = 2000;
/// Maximum ConfigMap and Secret references listed for a problem.
pub(super) const USES_MAX: usize = 8;
/// Maximum length of a problem's cause, which quotes untrusted messages.
pub(super) const CAUSE_CHARS_MAX: usize = 400;

/// Seconds that a pod may take to start and become ready before it is reported.
pub(super) const START_GRACE_S: i64 = 120;
/// Seconds that a pod may stay unscheduled before it is reported. This leaves time to bind a new
/// PersistentVolumeClaim.
pub(super) const SCHEDULING_GRACE_S: i64 = 15;
/// Seconds for which a restarted container still counts as crashing.
pub(super) const CRASH_MEMORY_S: i64 = 120;
/// Seconds past its deletion timestamp after which an object counts as stuck.
pub(super) const DELETION_GRACE_S: i64 = 120;
/// Seconds after which a PersistentVolumeClaim without a backup is reported.
pub(super) const BACKUP_GRACE_S: i64 = 3600;
/// Seconds for which a failed Job is reported.
pub(super) const JOB_MEMORY_S: i64 = 24 * 3600;
/// Warning and critical thresholds for disk and volume usage, in percent.
pub(super) const FULL_PERCENT: (f64, f64) = (90.0, 97.0);
/// Number of Raft log entries by which a server may lag behind the leader before the console reports a
/// problem.
pub(super) const LAG_ENTRIES_MAX: u64 = 5000;
/// Seconds before a new object is checked for misconfiguration, because the objects that it references may be
/// applied later.
pub(super) const CONFIGURATION_GRACE_S: i64 = 20;
/// Maximum number of Service selectors checked per namespace. Only Services without endpoints are checked,
/// and each check compares the selector with every pod in the namespace.
pub(super) const SELECTORS_PER_NAMESPACE_MAX: usize = 200;
/// Maximum number of labels checked per Service selector. Further labels are assumed to match.
pub(super) const SELECTOR_LABELS_MAX: usize = 16;
/// Poll interval while waiting for a cache to fill.
pub(super) const FILL_POLL: Duration = Duration::from_millis(10);
/// Maximum number of times that one scan for problems polls for watch caches to fill. A cache that takes
/// longer is read by a later scan.
pub(super) const FILL_POLLS_MAX: u32 = 100;
