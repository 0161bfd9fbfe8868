//! Backup and restore errors.

use std::io;
use std::path::{Path, PathBuf};

use crate::{engine, mvcc};

/// A backup or restore error.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A file could not be written or read.
    #[error("cannot {action} {}", path.display())]
    File {
        /// The operation that failed.
        action: &'static str,
        /// The path of the file.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// The file is corrupt.
    #[error("the file is damaged at byte {offset}: {detail}")]
    Damaged {
        /// The byte offset of the corruption.
        offset: u64,
        /// A description of the corruption.
        detail: String,
    },
    /// The operation was rejected.
    #[error("{0}")]
    Refused(String),
    /// The store's database could not be read or written.
    #[error(transparent)]
    #[doc(hidden)]
    State(#[from] mvcc::Error),
    /// The member could not provide a snapshot.
    #[error(transparent)]
    Member(#[from] store_client::Error),
}

impl Error {
    /// Returns a `map_err` closure that adds the operation and path to an I/O error.
    pub(crate) fn file(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::File { action, path, source }
    }
}

impl From<tokio::task::JoinError> for Error {
    fn from(error: tokio::task::JoinError) -> Self {
        Self::Refused(format!("the operation was interrupted: {error}"))
    }
}

impl From<engine::Error> for Error {
    fn from(error: engine::Error) -> Self {
        Self::State(error.into())
    }
}
