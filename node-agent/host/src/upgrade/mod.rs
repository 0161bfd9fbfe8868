//! The machine side of an upgrade, which manages binaries. See [`operations::upgrade`] for the rest.
//!
//! ```text
//!   candidate       verifies a new binary, and publishes it to the cluster                 (`kontiki upgrade`)
//!   participant     executes upgrade instructions, and rolls back on failure               (`kontiki run`)
//!   record          the participant's persistent state, and its next step
//!   crashes         detects repeated crashes after a successful trial
//!   keeper          hides exits that are not crashes from the supervisor                   (the new binary)
//!   download        fetches the new binary in short slices
//!   signature       signs binaries, and verifies them with the pinned key                  (`kontiki release`)
//!   binary          the binary file: digest, architecture and preflight checks
//! ```

mod binary;
mod candidate;
mod crashes;
mod download;
mod keeper;
mod participant;
mod record;
pub mod signature;

use std::{io, path::PathBuf, process::ExitStatus};

pub use candidate::Candidate;
pub use keeper::{KEEP, become_keeper_if_needed, keep};
pub use participant::participate;
pub(crate) use record::abandon;
pub use record::binary_to_start;

/// An error from an upgrade step.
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
    #[error("{digest:?} is not a SHA-256 digest")]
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
    #[error("{version} is older than {running}, and may be unable to read the cluster's data")]
    Downgrade { version: String, running: String },
    #[error("the {role} ended with {status}")]
    Exited { role: crate::config::Role, status: ExitStatus },
    #[error("{command} timed out")]
    CommandTimeout { command: String },
    #[error("cannot start {command}")]
    Spawn { command: String, source: io::Error },
    #[error("{command} failed with {status}: {stderr}")]
    Command { command: String, status: ExitStatus, stderr: String },
}
