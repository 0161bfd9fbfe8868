//! Pod network errors.

use std::io;
use std::path::PathBuf;

/// Result of a pod network operation.
pub type Result<T> = std::result::Result<T, Error>;

/// Why the pod network could not be changed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An option is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The node has no pod CIDR yet.
    #[error("network is not ready: {0}")]
    NotReady(String),
    /// All addresses in the node's pod CIDR are allocated.
    #[error("no free address in {cidr}: {taken} are taken")]
    Exhausted {
        /// The node's pod CIDR.
        cidr: String,
        /// How many addresses are reserved.
        taken: usize,
    },
    /// A file operation failed.
    #[error("{action} {}", path.display())]
    File {
        /// The failed operation, such as "reading".
        action: &'static str,
        /// The affected file.
        path: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// The kernel rejected a change to links, addresses or routes.
    #[error("{action}")]
    Netlink {
        /// The failed operation, such as "adding address".
        action: String,
        /// The underlying netlink error.
        #[source]
        source: Box<rtnetlink::Error>,
    },
    /// Rules could not be loaded.
    #[error(transparent)]
    Rules(#[from] crate::nftables::Error),
    /// An external command failed.
    #[error("{program}: {reason}")]
    Program {
        /// The name of the command.
        program: String,
        /// The command's error message.
        reason: String,
    },
}

impl Error {
    /// Returns a `map_err` adapter for file operations.
    pub(super) fn file(action: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::File { action, path, source }
    }

    /// Returns a `map_err` adapter for netlink requests.
    pub(super) fn netlink(action: impl Into<String>) -> impl FnOnce(rtnetlink::Error) -> Self {
        let action = action.into();
        move |source| Self::Netlink { action, source: Box::new(source) }
    }
}
