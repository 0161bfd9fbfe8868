//! Everything the agent takes from the machine: the clock, mounts, facts about the node. Each is behind a
//! trait or a value with a fake, so that decisions are tested without root.

pub mod authority;
pub mod cgroup;
pub mod clock;
pub(crate) mod confine;
pub mod counters;
mod disk;
pub mod facts;
pub(crate) mod freezer;
pub mod kernel;
mod nfs;
pub mod pressure;
pub mod quota;
pub(crate) mod snapshot;
pub mod socket;
pub mod tree;

pub use clock::Clock;
pub use facts::Facts;
pub use kernel::{Kernel, Linux};
pub use pressure::Pressure;
