//! System call filtering with seccomp.
//!
//! A [`Profile`] uses the format of the OCI runtime specification. [`Filter::of`] compiles it to a BPF
//! [`Filter`] without libseccomp. The shim installs the filter just before executing the container's command
//! (see `shim::process`).
//!
//! | file | contents |
//! |---|---|
//! | `data/syscalls.txt` | system call numbers for each architecture |
//! | `data/default.txt` | the `RuntimeDefault` profile |

mod compile;
mod default;
mod filter;
pub mod profile;
mod syscalls;

pub use default::{default_profile, protect_quotas};
pub use filter::Filter;
pub use profile::Profile;
