//! The process that a member runs in: its runtime, its memory and its log.
//!
//! Nothing here knows what a member is. A service that embeds the store has its own runtime and log, and needs none of
//! this.

pub(crate) mod log_throttle;
pub(crate) mod memory;
mod runtime;
pub mod stderr;

pub use runtime::{run_to_end, runtime, until_asked_to_stop};
