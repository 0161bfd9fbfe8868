//! The cluster invariants, one per file. All checks are pure: callers pass in times relative to the start of
//! the run.

pub(crate) mod addresses;
pub(crate) mod budget;
pub(crate) mod evictions;
pub(crate) mod history;
pub(crate) mod jobs;
pub(crate) mod liveness;
pub(crate) mod owners;
pub(crate) mod quota;
pub(crate) mod reads;
pub(crate) mod runtimes;

/// The result of a check. An error describes the violation.
pub(crate) type Verdict = Result<(), String>;

pub(crate) fn require(holds: bool, otherwise: impl FnOnce() -> String) -> Verdict {
    if holds { Ok(()) } else { Err(otherwise()) }
}
