//! Errors from proposals, reads and membership changes.
//!
//! Use [`Error::is_retryable`] to check whether a request can safely be retried.

use std::path::PathBuf;
use std::sync::Arc;

use crate::member::MemberId;

/// Failure of an operation on a member.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// No leader was known before the timeout. The command was not proposed.
    #[error("the group has no leader")]
    NoLeader,
    /// The leader could not be reached. The command was not proposed.
    #[error("could not reach member {to}: {detail}")]
    NotSent {
        /// The member that was tried last.
        to: MemberId,
        /// The transport error.
        detail: String,
    },
    /// The outcome is unknown: the command may have been applied, or may still be.
    #[error("outcome of {action} is unknown: {detail}")]
    Unknown {
        /// The attempted operation.
        action: &'static str,
        /// Why the outcome is unknown.
        detail: String,
    },
    /// A read could not be confirmed in time. Nothing changed.
    #[error("could not confirm a read: {detail}")]
    ReadNotConfirmed {
        /// Why the confirmation failed.
        detail: String,
    },
    /// The member was stopped.
    #[error("the member has stopped")]
    Stopped,
    /// The storage of the log or the state machine failed or violated its contract (invariant S7).
    #[error("{action} failed: {detail}")]
    Storage {
        /// The operation that failed.
        action: &'static str,
        /// A description of the failure.
        detail: String,
        /// The underlying error, if any.
        #[source]
        source: Option<Arc<dyn std::error::Error + Send + Sync>>,
    },
    /// The log or the state is corrupted, and this member must be replaced (invariant S7).
    #[error("{action} failed: {detail}")]
    Damaged {
        /// The operation that detected the corruption.
        action: &'static str,
        /// A description of the corruption.
        detail: String,
    },
    /// The peer belongs to another cluster or is not the expected member.
    #[error("foreign member: {detail}")]
    ForeignCluster {
        /// A description of the identity mismatch.
        detail: String,
    },
    /// The group already has members.
    #[error("the group is already initialized")]
    AlreadyInitialized,
    /// The membership change is invalid or currently not possible.
    #[error("membership: {0}")]
    Membership(String),
    /// The membership change would leave too few responsive members.
    #[error("membership: unhealthy cluster")]
    Unhealthy,
    /// A command is larger than the log accepts.
    #[error("command of {size} bytes exceeds the limit of {limit} bytes")]
    TooLarge {
        /// Size of the command in bytes.
        size: usize,
        /// The limit in bytes.
        limit: usize,
    },
    /// Too many requests are in flight. The command was not proposed.
    #[error("too many {what} in flight")]
    Overloaded {
        /// The kind of request that hit the limit.
        what: &'static str,
    },
    /// The leader's log disk is full. The command was not proposed.
    #[error("no space is left for the log")]
    NoSpace,
    /// The options are invalid or inconsistent.
    #[error("option {option}: {detail}")]
    Options {
        /// The name of the invalid option.
        option: &'static str,
        /// Why the option is invalid.
        detail: String,
    },
    /// One of the member's directories is unusable.
    #[error("cannot use {path}: {detail}")]
    Directory {
        /// The directory's path.
        path: PathBuf,
        /// The operating system error.
        detail: String,
    },
    /// The peer TLS configuration is invalid.
    #[error("peer TLS: {detail}")]
    Tls {
        /// A description of the problem.
        detail: String,
    },
}

impl Error {
    /// The text of the [`Membership`](Self::Membership) error for a peer URL that is in use. It matches etcd.
    pub const PEER_URL_EXISTS: &str = "Peer URLs already exists";

    /// Whether the command can be retried immediately without the risk of applying it twice.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::NoLeader
            | Self::NotSent { .. }
            | Self::Overloaded { .. }
            | Self::ReadNotConfirmed { .. } => true,
            Self::Unknown { .. }
            | Self::Stopped
            | Self::NoSpace
            | Self::Storage { .. }
            | Self::Damaged { .. }
            | Self::ForeignCluster { .. }
            | Self::AlreadyInitialized
            | Self::Membership(_)
            | Self::Unhealthy
            | Self::TooLarge { .. }
            | Self::Options { .. }
            | Self::Directory { .. }
            | Self::Tls { .. } => false,
        }
    }

    /// Creates a storage error from an underlying error.
    pub(crate) fn storage(
        action: &'static str,
        source: impl std::error::Error + Send + Sync + 'static,
    ) -> Self {
        Self::Storage { action, detail: source.to_string(), source: Some(Arc::new(source)) }
    }

    /// Creates a storage error for a failure that this crate detected.
    pub(crate) fn broken(action: &'static str, detail: impl Into<String>) -> Self {
        Self::Storage { action, detail: detail.into(), source: None }
    }

    /// Creates an error for corrupted data.
    pub(crate) fn damaged(action: &'static str, detail: impl Into<String>) -> Self {
        Self::Damaged { action, detail: detail.into() }
    }
}
