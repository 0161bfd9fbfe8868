//! Failures of commands and reads: either a rejection or an error that stops the member.

use store_client::{Error as Refusal, Revision, validate};

use super::{Revisions, meta, scan};
use crate::engine;
use crate::level::Level;
use crate::limits::KEYS_EXAMINED_PER_TXN_MAX;

/// A storage error. All except [would-block](Self::is_would_block) errors stop the member (invariant S7).
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The engine failed.
    #[error(transparent)]
    Engine(#[from] engine::Error),
    /// A record is malformed.
    #[error("corrupt {what}: {detail}")]
    Corrupt {
        /// The kind of record.
        what: &'static str,
        /// A description of the corruption.
        detail: String,
    },
    /// The state uses another format version. This does not indicate corruption.
    #[error(
        "the state is in format {found}, this version reads and writes format {}: keep using the \
         version that wrote it, or copy its keys to a new cluster with both versions running (kontiki \
         make-mirror)",
        meta::FORMAT
    )]
    Format {
        /// The format found.
        found: u8,
    },
    /// The cluster level is higher than this binary supports.
    #[error(
        "the cluster is at level {found}, this version supports up to {known}: run the version that \
         the other members run"
    )]
    Level {
        /// The cluster's level.
        found: Level,
        /// The highest level that this binary supports.
        known: Level,
    },
}

impl Error {
    /// Whether a non-blocking call would have had to wait for the disk. It had no effect.
    pub fn is_would_block(&self) -> bool {
        matches!(self, Self::Engine(error) if error.is_would_block())
    }

    pub(crate) fn corrupt(what: &'static str, detail: impl Into<String>) -> Self {
        Self::Corrupt { what, detail: detail.into() }
    }
}

/// The failure of a command or read.
#[derive(Debug)]
pub enum Failure {
    /// The request was rejected, identically on every member. The error is returned to the client.
    Refused(Refusal),
    /// The member must stop.
    Fatal(Error),
}

impl Failure {
    /// Whether the call would have blocked. See [`Error::is_would_block`].
    pub fn is_would_block(&self) -> bool {
        matches!(self, Self::Fatal(error) if error.is_would_block())
    }
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Fatal(error)
    }
}

/// Fails if a revision is compacted or in the future. Revision 0 means the newest.
pub fn check_readable(revision: Revision, revisions: Revisions) -> Result<(), Refusal> {
    if revision.0 > revisions.current {
        return Err(Refusal::FutureRevision { newest: Revision(revisions.current) });
    }
    if revision.0 > 0 && revision.0 < revisions.compacted {
        return Err(Refusal::Compacted { oldest: Revision(revisions.compacted) });
    }
    Ok(())
}

/// Creates the error for a read that exceeds a limit.
pub fn limit_exceeded(exceeded: scan::Exceeded, bytes_max: usize) -> Refusal {
    match exceeded {
        scan::Exceeded::Bytes => response_too_large(bytes_max),
        scan::Exceeded::Keys => too_many_keys_examined(),
        scan::Exceeded::Deadline => Refusal::Timeout("the read was canceled".to_owned()),
        scan::Exceeded::Memory => {
            let text = "response memory is exhausted; try again, or paginate with a limit";
            Refusal::Unavailable(text.to_owned())
        }
    }
}

/// Creates the error for an oversized response.
pub fn response_too_large(bytes_max: usize) -> Refusal {
    Refusal::TooLarge(format!("the response exceeds {bytes_max} bytes; paginate with a limit"))
}

/// Creates the error for a transaction that scans too many keys.
pub fn too_many_keys_examined() -> Refusal {
    Refusal::TooLarge(format!(
        "a mutating transaction may scan at most {KEYS_EXAMINED_PER_TXN_MAX} keys; read them in a \
         separate request"
    ))
}

/// Creates the error for a put with `ignore_value` or `ignore_lease` on a missing key.
pub fn key_not_found() -> Refusal {
    Refusal::Invalid(validate::KEY_NOT_FOUND.to_owned())
}
