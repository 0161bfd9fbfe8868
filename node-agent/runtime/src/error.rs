//! Runtime errors and their mapping to gRPC status codes.

use std::io;
use std::path::PathBuf;

use tonic::{Code, Status};

/// Result of a runtime operation.
pub type Result<T> = std::result::Result<T, Error>;

/// An error from a runtime operation.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file system operation failed.
    #[error("{action} {}", path.display())]
    File {
        /// The failed operation, such as "reading".
        action: &'static str,
        /// The path of the file.
        path: PathBuf,
        /// The underlying OS error.
        #[source]
        source: io::Error,
    },
    /// A system call that does not involve a specific file failed.
    #[error("{action}")]
    System {
        /// The failed operation, such as "compressing a layer".
        action: &'static str,
        /// The underlying OS error.
        #[source]
        source: io::Error,
    },
    /// A JSON document could not be parsed.
    #[error("reading {what}")]
    Parse {
        /// A description of the document.
        what: String,
        /// The parse error.
        #[source]
        source: serde_json::Error,
    },
    /// The requested object does not exist.
    #[error("{kind} {id:?} not found")]
    NotFound {
        /// "container", "sandbox" or "image".
        kind: &'static str,
        /// The requested name or ID.
        id: String,
    },
    /// The request is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The object's current state does not allow the operation.
    #[error("{0}")]
    State(String),
    /// An image could not be read or fetched.
    #[error("{0}")]
    Image(String),
    /// The registry has no such image.
    #[error("{0}")]
    ImageNotFound(String),
    /// The registry denied access.
    #[error("{0}")]
    Unauthorized(String),
    /// The registry could not be reached.
    #[error("{0}")]
    RegistryUnavailable(String),
    /// The shim returned an error.
    #[error("{0}")]
    Shim(String),
    /// The connection to the shim failed.
    #[error("shim of sandbox {sandbox}: {reason}")]
    ShimGone {
        /// The sandbox ID.
        sandbox: String,
        /// Why no response was received.
        reason: String,
    },
    /// An operation timed out. It may still take effect.
    #[error("{0}")]
    Timeout(String),
    /// The pod network could not be configured.
    #[error("pod network")]
    Network(#[from] network::pod::Error),
}

impl Error {
    /// Returns a `map_err` adapter for file operations.
    pub fn file(action: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::File { action, path, source }
    }

    /// Returns a `map_err` adapter for system calls through rustix or nix.
    pub fn system<E: Into<io::Error>>(action: &'static str) -> impl FnOnce(E) -> Self {
        move |source| Self::System { action, source: source.into() }
    }

    /// Returns a `map_err` adapter for JSON errors.
    pub fn parse(what: impl Into<String>) -> impl FnOnce(serde_json::Error) -> Self {
        let what = what.into();
        move |source| Self::Parse { what, source }
    }

    /// Formats the error and its causes, for logs and CRI responses.
    pub fn chain(&self) -> String {
        chain(self)
    }
}

/// Formats an error and its causes on one line.
pub fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(inner) = cause {
        let inner_text = inner.to_string();
        if !text.ends_with(&inner_text) {
            text.push_str(": ");
            text.push_str(&inner_text);
        }
        cause = inner.source();
    }
    text
}

impl From<cri_client::reference::InvalidReference> for Error {
    fn from(error: cri_client::reference::InvalidReference) -> Self {
        Self::Invalid(error.to_string())
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        let code = match &error {
            Error::NotFound { .. } | Error::ImageNotFound(_) => Code::NotFound,
            Error::Invalid(_) => Code::InvalidArgument,
            Error::State(_) => Code::FailedPrecondition,
            Error::Timeout(_) => Code::DeadlineExceeded,
            Error::Unauthorized(_) => Code::PermissionDenied,
            Error::RegistryUnavailable(_) | Error::ShimGone { .. } => Code::Unavailable,
            Error::File { .. }
            | Error::System { .. }
            | Error::Parse { .. }
            | Error::Image(_)
            | Error::Shim(_)
            | Error::Network(_) => Code::Unknown,
        };
        Self::new(code, error.chain())
    }
}
