//! The part of an upgrade that handles binaries on a machine. [`operations::upgrade`] has the rest.
//!
//! ```text
//!   candidate       checks a new binary, and offers it to the cluster                      (`kontiki upgrade`)
//!   participant     does what this machine is told, and returns by itself                  (`kontiki run`)
//!   record          what the participant remembers, and what follows from it
//!   crashes         when a binary that has passed its trial is given up
//!   download        fetches the new binary in short slices
//!   signature       signs binaries, and verifies them with the pinned key                  (`kontiki release`)
//!   binary          the new binary as a file: its sum, its architecture, whether it runs
//! ```

mod binary;
mod candidate;
mod crashes;
mod download;
mod participant;
mod record;
pub mod signature;

use std::{io, path::PathBuf, process::ExitStatus};

pub use binary::own_architecture;
pub use candidate::Candidate;
pub use participant::participate;
pub use record::binary_to_start;

/// Why an upgrade, or a step of it, cannot be done.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error(transparent)]
    File(#[from] kontiki::FileError),
    #[error(transparent)]
    Server(#[from] operations::http::Error),
    #[error(transparent)]
    Cluster(#[from] operations::join::Error),
    #[error(transparent)]
    Install(#[from] crate::install::Error),
    #[error(transparent)]
    Service(#[from] crate::service::Error),
    #[error(transparent)]
    Signature(#[from] signature::Error),
    #[error("{digest:?} is no SHA-256")]
    InvalidDigest { digest: String },
    #[error("the binary has the SHA-256 {found} instead of {expected}")]
    WrongDigest { found: String, expected: String },
    #[error("{directory} has {free_mib} MiB free, and needs {needed_mib} MiB")]
    NoSpace { directory: PathBuf, free_mib: u64, needed_mib: u64 },
    #[error("the binary is larger than {} bytes", binary::BYTES_MAX)]
    TooLarge,
    #[error("the download stalled at {progress}")]
    Stalled { progress: String, source: Box<operations::join::Error> },
    #[error("a server sent an empty part of the binary")]
    EmptyPart,
    #[error("the binary is for {binary}, and this machine is {machine}")]
    Architecture { binary: &'static str, machine: &'static str },
    #[error("the binary is not kontiki")]
    NotKontiki,
    #[error("{version} is older than {running}, and may not understand what the cluster has stored")]
    Downgrade { version: String, running: String },
    #[error("{command} hangs")]
    CommandTimeout { command: String },
    #[error("{command} does not start")]
    Spawn { command: String, source: io::Error },
    #[error("{command} ends with {status}: {stderr}")]
    Command { command: String, status: ExitStatus, stderr: String },
}
