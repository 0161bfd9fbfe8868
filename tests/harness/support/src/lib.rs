//! Test utilities for all packages: skipping tests, finding tools, and fuzzing.
//!
//! This crate depends on no other workspace package, so any package can use it.

mod directory;
mod machine;
mod mutate;

pub use directory::directory_state;
pub use machine::{program, skip};
pub use mutate::fuzz;
