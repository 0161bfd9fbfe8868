//! Operating system interfaces: the clock, mounts and machine information. Each can be faked, so that
//! decisions are testable without root.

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
