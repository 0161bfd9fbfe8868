//! What must hold, one file for each subject. All of it is pure: times are passed in, as the time since the run began.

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

/// An error says how the invariant was broken.
pub(crate) type Verdict = Result<(), String>;

pub(crate) fn require(holds: bool, otherwise: impl FnOnce() -> String) -> Verdict {
    if holds { Ok(()) } else { Err(otherwise()) }
}
