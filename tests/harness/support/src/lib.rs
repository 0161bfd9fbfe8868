//! What the tests of all packages share: skipping, finding tools, and fuzzing.
//!
//! It depends on none of our packages, so that each of them can use it.

mod directory;
mod machine;
mod mutate;

pub use directory::directory_state;
pub use machine::{program, skip};
pub use mutate::fuzz;
