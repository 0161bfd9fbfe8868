//! Panic isolation.
//!
//! Keeps a panic caused by one object from stopping the loop that handles all objects (invariant C5).

use std::panic::{AssertUnwindSafe, catch_unwind};

use tracing::error;

/// Runs `work`. If it panics, logs the panic with `doing` as a description of the work, and returns `None`.
pub fn isolated<T>(doing: &str, work: impl FnOnce() -> T) -> Option<T> {
    catch_unwind(AssertUnwindSafe(work)).inspect_err(|_| error!("panicked while {doing}")).ok()
}
