//! Panic isolation.
//!
//! Keeps a panic over one object from ending the loop that serves all objects (invariant C5).

use std::panic::{AssertUnwindSafe, catch_unwind};

use tracing::error;

/// Runs the work; `None` if it panicked, which is logged with what was being done.
pub fn isolated<T>(doing: &str, work: impl FnOnce() -> T) -> Option<T> {
    catch_unwind(AssertUnwindSafe(work)).inspect_err(|_| error!("panicked while {doing}")).ok()
}
