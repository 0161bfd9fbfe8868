//! The system calls that only Linux has.

pub(crate) mod confine;
mod disk;
mod kernel;
pub(crate) mod lookup;
mod nfs;
pub mod quota;
pub(crate) mod snapshot;
pub mod tree;

pub use kernel::Linux;
