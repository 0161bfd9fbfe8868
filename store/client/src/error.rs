//! Store errors.

use crate::{Denial, Revision};

/// An error from a store request.
///
/// # Unknown outcomes
///
/// If [`is_outcome_unknown`](Self::is_outcome_unknown) is true, a write may have been applied, or may be
/// applied later. A read that finds the old value therefore proves nothing. To retry safely, guard both
/// attempts with the same [`Compare::mod_revision`](crate::Compare::mod_revision), so that at most one
/// succeeds.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The requested revision has been compacted.
    #[error("required revision has been compacted (the oldest kept is {})", oldest.0)]
    Compacted {
        /// The oldest revision that can still be read.
        oldest: Revision,
    },
    /// The requested revision does not exist yet.
    #[error("required revision is a future revision (the newest is {})", newest.0)]
    FutureRevision {
        /// The newest revision.
        newest: Revision,
    },
    /// No such lease.
    #[error("requested lease not found")]
    LeaseNotFound,
    /// A lease with this ID already exists.
    #[error("lease already exists")]
    LeaseExists,
    /// Authentication or authorization failed.
    #[error("{0}")]
    Denied(Denial),
    /// The request is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The request exceeds a limit.
    #[error("request is too large: {0}")]
    TooLarge(String),
    /// A watch was canceled because its consumer fell behind.
    #[error("the consumer fell behind and was cut off")]
    Slow,
    /// The store is out of space. Reads still work, but writes are rejected.
    #[error("no space: {0}")]
    NoSpace(String),
    /// A `CORRUPT` alarm is raised for the cluster. Reads still work, but writes are rejected.
    #[error("corrupt cluster")]
    Corrupt,
    /// This store member cannot currently serve the request, but another member may be able to.
    #[error("store unavailable: {0}")]
    Outage(Outage),
    /// The connection failed or a limit is reached. The outcome of a write is unknown.
    #[error("store unavailable: {0}")]
    Unavailable(String),
    /// The request timed out. The outcome of a write is unknown.
    #[error("store timed out: {0}")]
    Timeout(String),
    /// An internal invariant was violated, which requires operator attention.
    #[error("store failed: {0}")]
    Internal(String),
}

/// Why a member cannot serve a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Outage {
    /// The member cannot reach a leader. The request had no effect.
    #[error("the group has no leader")]
    NoLeader,
    /// Too many requests are waiting. The request had no effect.
    #[error("too many requests")]
    Busy,
    /// The store member is a Raft learner (a non-voting member). The request had no effect.
    #[error("rpc not supported for learner")]
    Learner,
    /// The member has not caught up with its cluster since it started. The request had no effect.
    #[error("the member has not caught up with the cluster")]
    NotReady,
    /// The member is shutting down. The outcome of a write is unknown.
    #[error("the member has stopped")]
    Stopped,
}

impl Error {
    /// Whether the same request may succeed later without being changed. Includes unknown outcomes.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Outage(_) | Self::Unavailable(_) | Self::Timeout(_) | Self::Slow => true,
            Self::Compacted { .. }
            | Self::FutureRevision { .. }
            | Self::LeaseNotFound
            | Self::LeaseExists
            | Self::Denied(_)
            | Self::Invalid(_)
            | Self::TooLarge(_)
            | Self::NoSpace(_)
            | Self::Corrupt
            | Self::Internal(_) => false,
        }
    }

    /// Whether a write that failed with this error may have been applied, or may be applied later.
    pub fn is_outcome_unknown(&self) -> bool {
        match self {
            Self::Outage(Outage::Stopped) | Self::Unavailable(_) | Self::Timeout(_) | Self::Internal(_) => {
                true
            }
            Self::Outage(Outage::NoLeader | Outage::Busy | Outage::Learner | Outage::NotReady)
            | Self::Compacted { .. }
            | Self::FutureRevision { .. }
            | Self::LeaseNotFound
            | Self::LeaseExists
            | Self::Denied(_)
            | Self::Invalid(_)
            | Self::TooLarge(_)
            | Self::Slow
            | Self::NoSpace(_)
            | Self::Corrupt => false,
        }
    }
}

impl From<Denial> for Error {
    fn from(denial: Denial) -> Self {
        Self::Denied(denial)
    }
}
