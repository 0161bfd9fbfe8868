//! Command errors and their exit codes.
//!
//! | exit code | when |
//! |---|---|
//! | 1 | the operation failed |
//! | 3 | standard input is not a valid transaction or watch |
//! | 4 | the `--output` format is not supported |
//! | 5 | the store canceled a watch |
//! | 128 | invalid combination of arguments |
//! | the child's exit code | the command run by `lock` failed |
//!
//! The codes match etcdctl's. Argument parsing errors exit with 2.

use std::process::ExitStatus;

use store_client::Denial;

/// The exit code for an unsupported `--output` format.
pub(crate) const BAD_FORMAT_EXIT_CODE: u8 = 4;

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The arguments are invalid.
    #[error("{0}")]
    Usage(String),
    /// Standard input is malformed.
    #[error("{0}")]
    Input(String),
    /// The operation failed.
    #[error("{0}")]
    Failed(String),
    /// The store canceled a watch.
    #[error("{0}")]
    Canceled(String),
    /// The command does not support this output format.
    #[error("{0} is not supported as output format of this command")]
    Format(&'static str),
    /// The command run by `lock` failed.
    #[error("{}", .0.to_string().replacen("status: ", "status ", 1))]
    Child(ExitStatus),
    /// No member could be reached.
    #[error("cannot reach {endpoint}")]
    Connect {
        /// The last endpoint that was tried.
        endpoint: String,
        /// The transport error.
        #[source]
        source: tonic::transport::Error,
    },
    /// The member did not respond within `--command-timeout`.
    #[error("context deadline exceeded: no response within --command-timeout")]
    Timeout,
    /// The member returned an error.
    #[error("{}", .0.message())]
    Refused(tonic::Status),
    /// An I/O error on a file or the output.
    #[error("{0}")]
    File(#[from] std::io::Error),
    /// A backup could not be created, read or restored.
    #[error(transparent)]
    Backup(#[from] store::backup::Error),
}

impl From<tonic::Status> for Error {
    fn from(status: tonic::Status) -> Self {
        // tonic reports client-side timeouts this way. Server-side timeouts have a different message.
        let timed_out = status.code() == tonic::Code::Cancelled && status.message() == "Timeout expired";
        if timed_out { Self::Timeout } else { Self::Refused(status) }
    }
}

/// Whether a request was rejected for an invalid or stale auth token, so that the client must log in again.
pub(crate) fn needs_login(status: &tonic::Status) -> bool {
    matches!(Denial::of_status(status.message()), Some(Denial::InvalidToken | Denial::OldRevision))
}

impl Error {
    /// Whether the command can continue after reconnecting and logging in again.
    pub(crate) fn is_transient(&self) -> bool {
        self.is_unreachable() || matches!(self, Self::Refused(status) if needs_login(status))
    }

    /// Whether this is a connection failure, so that another member may serve the request.
    pub(crate) fn is_unreachable(&self) -> bool {
        match self {
            Self::Connect { .. } | Self::Timeout => true,
            // A status with a source error comes from the transport, not from the server. A proxy may also
            // close a stream without sending a gRPC status.
            Self::Refused(status) => {
                status.code() == tonic::Code::Unavailable
                    || std::error::Error::source(status).is_some()
                    || status.message().contains("missing grpc-status")
            }
            _ => false,
        }
    }

    /// The process exit code for this error.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Usage(_) => 128,
            Self::Input(_) => 3,
            Self::Format(_) => BAD_FORMAT_EXIT_CODE,
            Self::Canceled(_) => 5,
            Self::Child(status) => status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(1),
            Self::Failed(_)
            | Self::Connect { .. }
            | Self::Timeout
            | Self::Refused(_)
            | Self::File(_)
            | Self::Backup(_) => 1,
        }
    }
}
