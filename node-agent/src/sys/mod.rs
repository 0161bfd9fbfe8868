//! Operating system interfaces: the clock, mounts and machine information. Each can be faked, so that
//! decisions are testable without root.

pub mod authority;
pub mod cgroup;
pub mod clock;
pub mod counters;
pub mod facts;
pub(crate) mod freezer;
pub mod kernel;
#[cfg(target_os = "linux")]
mod linux;
pub mod pressure;
pub mod socket;
#[cfg(not(target_os = "linux"))]
mod unsupported;
pub(crate) mod volume_names;

pub use clock::Clock;
pub use facts::Facts;
pub use kernel::Kernel;
#[cfg(target_os = "linux")]
pub use linux::*;
pub use pressure::Pressure;
#[cfg(not(target_os = "linux"))]
pub(crate) use unsupported::*;
