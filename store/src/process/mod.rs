//! Process-level support: the runtime, the memory limit and logging.
//!
//! This module does not depend on the member. An embedding service with its own runtime and logging does not
//! need this module.

pub(crate) mod log_throttle;
pub(crate) mod memory;
mod runtime;
pub mod stderr;

pub use runtime::{run_to_completion, runtime, shutdown_token};
