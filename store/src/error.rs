//! Errors that prevent a member from starting or force it to stop.

use std::net::SocketAddr;
use std::path::PathBuf;

use crate::{engine, mvcc};

/// A fatal error of a member. Individual requests fail with [`client::Error`](crate::client::Error).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The options are invalid or inconsistent.
    #[error("option {option}: {detail}")]
    Options {
        /// The name of the invalid option.
        option: &'static str,
        /// The reason that the option is invalid.
        detail: String,
    },
    /// The list of replicas or their secret is invalid.
    #[error(transparent)]
    Replicas(#[from] crate::InvalidReplicas),
    /// A directory cannot be used.
    #[error("cannot use {path}: {detail}", path = path.display())]
    Directory {
        /// The path of the directory.
        path: PathBuf,
        /// A description of the problem.
        detail: String,
    },
    /// The data directory was written by an incompatible version.
    #[error(transparent)]
    Format(#[from] crate::UnsupportedFormat),
    /// The member's data is corrupt.
    #[error(
        "this member was found damaged ({detail}): remove it from the cluster and add it again with an \
         empty directory, or restore a backup"
    )]
    Damaged {
        /// A description of the corruption.
        detail: String,
    },
    /// A listener could not be opened.
    #[error("cannot listen on {address}")]
    Listen {
        /// The listen address.
        address: SocketAddr,
        /// The cause, usually that the address is already in use.
        #[source]
        source: std::io::Error,
    },
    /// Keys or certificates cannot be used.
    #[error("TLS: {detail}")]
    Tls {
        /// A description of the problem.
        detail: String,
    },
    /// Joining an existing cluster failed.
    #[error("cannot join the cluster: {detail}")]
    Join {
        /// The errors returned by the existing members.
        detail: String,
    },
    /// This member was removed from the cluster.
    #[error(
        "this member was removed from the cluster: its data directory cannot be reused, and a new \
         member needs an empty one"
    )]
    Removed,
    /// The member's log, vote or transport failed.
    #[error(transparent)]
    #[doc(hidden)]
    Raft(#[from] raft::Error),
    /// Reading or writing the member's state failed.
    #[error(transparent)]
    #[doc(hidden)]
    State(#[from] mvcc::Error),
    /// A background task terminated unexpectedly.
    #[error("a task of the member failed: {detail}")]
    Task {
        /// A description of the failure.
        detail: String,
    },
}

impl From<engine::Error> for Error {
    fn from(error: engine::Error) -> Self {
        Self::State(error.into())
    }
}
