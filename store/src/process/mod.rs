//! Helpers for the operating system process that hosts the store: setting up the Tokio runtime, detecting the
//! memory limit, and logging.
//!
//! Nothing here depends on the `member` module. An application that embeds the store and sets up its own
//! Tokio runtime and logging does not need to call these helpers.

pub(crate) mod log_throttle;
pub(crate) mod memory;
mod runtime;
pub mod stderr;

pub use runtime::{run_to_completion, runtime, shutdown_token};
