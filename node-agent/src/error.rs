//! Fatal agent errors.

use std::{io, path::PathBuf};

/// A fatal agent error. Pod failures are reported through statuses and events instead.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The options are invalid.
    #[error("options: {0}")]
    Options(String),
    /// A directory could not be created.
    #[error("create {path}")]
    CreateDir {
        /// The directory's path.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// The server could not bind its address.
    #[error("listen on {addr}")]
    Listen {
        /// The listen address.
        addr: std::net::SocketAddr,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// The server's certificates are unusable.
    #[error("server certificates: {0}")]
    Certificates(String),
    /// The runtime's socket cannot be used.
    #[error("runtime: {0}")]
    #[doc(hidden)]
    Runtime(#[from] crate::cri::Error),
    /// A long-running task exited unexpectedly.
    #[error("task {0} ended")]
    TaskEnded(&'static str),
}
