//! The bounds and thresholds of the overview.

use std::time::Duration;

/// A survey answers all who ask for at least this long.
pub(super) const SURVEY_REUSE_MIN: Duration = Duration::from_secs(1);
/// It is also reused for this many times as long as it took, so that open consoles cost at most a tenth of a core.
pub(super) const SURVEY_REUSE_FACTOR: u32 = 10;
/// Most problems that a survey keeps of one namespace, so that one tenant does not hide those of the others.
pub(super) const PROBLEMS_PER_NAMESPACE_MAX: usize = 200;
/// Most problems that a survey keeps.
pub(super) const PROBLEMS_MAX: usize = 10_000;
/// Most problems in an answer.
pub(super) const PROBLEMS_SHOWN_MAX: usize = 100;
/// Of these, so many of each namespace are shown before further ones of any.
pub(super) const PROBLEMS_SHOWN_PER_NAMESPACE_MIN: usize = 5;
/// Most nodes in an answer; those with problems come first, then the busiest.
pub(super) const NODES_SHOWN_MAX: usize = 24;
/// Most questions that one request asks the authorizer, which may be a webhook.
pub(super) const AUTHORIZATIONS_MAX: usize = 2000;
/// Most ConfigMaps and Secrets that are named as used by the pods of a problem.
pub(super) const USES_MAX: usize = 8;
/// Most characters of a cause, which quotes messages that anybody may have written.
pub(super) const CAUSE_CHARS_MAX: usize = 400;

/// Seconds that a pod may take to start and become ready before it is reported.
pub(super) const START_GRACE_S: i64 = 120;
/// Seconds that a pod may wait for a node: a new claim is bound in less.
pub(super) const SCHEDULING_GRACE_S: i64 = 15;
/// Seconds for which a container that runs again still counts as crashing.
pub(super) const CRASH_MEMORY_S: i64 = 120;
/// Seconds past its deletion timestamp after which an object counts as stuck.
pub(super) const DELETION_GRACE_S: i64 = 120;
/// Seconds after which a claim without a backup is reported.
pub(super) const BACKUP_GRACE_S: i64 = 3600;
/// Seconds for which a failed Job is reported.
pub(super) const JOB_MEMORY_S: i64 = 24 * 3600;
/// Percent of a disk or volume at which it is reported, and at which that is critical.
pub(super) const FULL_PERCENT: (f64, f64) = (90.0, 97.0);
/// Log entries that a server may be behind the leader.
pub(super) const LAG_ENTRIES_MAX: u64 = 5000;
/// Seconds before a new object is checked for mistakes: the objects that it refers to may be applied after it.
pub(super) const CONFIGURATION_GRACE_S: i64 = 20;
/// Most Services without endpoints, per namespace, whose selector is compared with every pod there.
pub(super) const SELECTORS_PER_NAMESPACE_MAX: usize = 200;
/// Time between two checks of a cache that is being filled.
pub(super) const FILL_POLL: Duration = Duration::from_millis(10);
/// Most such checks in one survey. A cache that takes longer is read by a later survey.
pub(super) const FILL_POLLS_MAX: u32 = 100;
