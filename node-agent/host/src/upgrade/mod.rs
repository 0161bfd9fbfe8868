//! Both ends of an upgrade that lie outside the servers. [`operations::upgrade`] has the rest.
//!
//! ```text
//!   administrator   checks a binary, begins an upgrade, changes its goal, follows it       (`kontiki upgrade`)
//!   participant     does what this machine is told, and returns by itself                  (`kontiki run`)
//!   record          what the participant remembers, and what follows from it
//!   crashes         when a binary that has passed its trial is given up
//!   binary          the new binary as a file: its sum, its architecture, whether it runs
//! ```

mod administrator;
mod binary;
mod crashes;
mod participant;
mod record;

pub use administrator::{Administrator, Proposal};
pub use participant::participate;
pub use record::binary_to_start;

/// Why an upgrade, or a step of it, cannot be done.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A check has failed.
    #[error("{0}")]
    Refused(String),
    /// A file of this machine.
    #[error(transparent)]
    File(#[from] kontiki::FileError),
    /// A server was not reached, or said no.
    #[error(transparent)]
    Server(#[from] operations::http::Error),
    /// The same for a machine, or its keys cannot be read.
    #[error(transparent)]
    Cluster(#[from] operations::join::Error),
    /// The installed binary cannot be replaced.
    #[error(transparent)]
    Install(#[from] crate::install::Error),
}
