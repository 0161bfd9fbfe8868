//! The record types that this crate writes to disk and sends to peers.
//!
//! The order of fields and variants defines the format (see [`codec`](crate::codec)). Never reorder them, and
//! add new variants only at the end.

use crate::codec::{BorrowDecode, Decode, Encode};
use crate::member;

/// Uniquely identifies a log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub(crate) struct LogId {
    pub(crate) term: u64,
    pub(crate) index: u64,
}

/// A member's vote (Raft's `currentTerm` and `votedFor`). `committed` means that a quorum granted it, making
/// the candidate the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Vote {
    pub(crate) term: u64,
    pub(crate) member: u64,
    pub(crate) committed: bool,
}

/// A member's entry in the membership.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Member {
    pub(crate) id: u64,
    pub(crate) name: String,
    pub(crate) peer_url: String,
    pub(crate) client_urls: Vec<String>,
}

impl Member {
    pub(crate) fn of(id: u64, member: &member::Member) -> Self {
        let member::Member { name, peer_url, client_urls } = member.clone();
        Self { id, name, peer_url, client_urls }
    }

    /// Splits the record into the ID and the member.
    pub(crate) fn into_member(self) -> (u64, member::Member) {
        let Self { id, name, peer_url, client_urls } = self;
        (id, member::Member { name, peer_url, client_urls })
    }
}

/// The voter sets (two during a joint configuration) and all members, including learners.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Membership {
    pub(crate) voters: Vec<Vec<u64>>,
    pub(crate) members: Vec<Member>,
}

/// The last applied log ID and the membership at that point.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Position {
    pub(crate) applied: Option<LogId>,
    pub(crate) membership_id: Option<LogId>,
    pub(crate) membership: Membership,
}

/// The payload of a log entry.
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
pub(crate) enum Payload<'a> {
    /// A no-op entry, such as a new leader's first one.
    Blank,
    /// An application command.
    Command(&'a [u8]),
    /// A membership change.
    Membership(Membership),
}

/// A log entry.
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
pub(crate) struct Entry<'a> {
    pub(crate) id: LogId,
    pub(crate) payload: Payload<'a>,
}

/// The cluster and the member that a log belongs to. Written once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Owner {
    pub(crate) cluster: u64,
    pub(crate) member: u64,
}

/// An AppendEntries request. Heartbeats have no entries.
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
pub(crate) struct Append<'a> {
    pub(crate) vote: Vote,
    pub(crate) previous: Option<LogId>,
    pub(crate) committed: Option<LogId>,
    pub(crate) entries: Vec<Entry<'a>>,
}

/// The response to [`Append`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) enum Appended {
    /// The follower's log matches and is durable up to this entry.
    Matched(Option<LogId>),
    /// The follower's log does not contain this entry.
    Conflict(LogId),
    /// There is a newer leader or candidate.
    HigherVote(Vote),
}

/// A RequestVote or pre-vote request.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Ballot {
    pub(crate) vote: Vote,
    pub(crate) last: Option<LogId>,
    /// The vote of the leader that requested this election. Only its followers ignore their leader lease.
    pub(crate) transfer_from: Option<Vote>,
}

/// The response to [`Ballot`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct BallotResponse {
    pub(crate) vote: Vote,
    pub(crate) granted: bool,
    pub(crate) last: Option<LogId>,
}

/// A leadership transfer request from the leader to a voter.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Transfer {
    pub(crate) from: Vote,
    pub(crate) to: u64,
    pub(crate) last: Option<LogId>,
}

/// The response to [`Transfer`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) enum TransferResponse {
    Accepted,
    VoteChanged { expected: Vote, actual: Vote },
    LogNotFlushed { expected: Option<LogId>, actual: Option<LogId> },
}

/// The metadata sent before a snapshot's files.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct SnapshotHeader {
    pub(crate) vote: Vote,
    pub(crate) position: Position,
}

/// The response to a snapshot, containing the receiver's vote.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct SnapshotAck {
    pub(crate) vote: Vote,
}

/// A request that a follower forwards to the leader.
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
pub(crate) enum Request<'a> {
    Propose(&'a [u8]),
    ReadIndex,
    AddLearner(Member),
    Promote(u64),
    Remove(u64),
    Update(Member),
    TransferLeadership(u64),
    /// A leader of version 0.1 rejects this request as malformed.
    Patch(u64, Patch),
}

/// A change to a part of a member's description.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) enum Patch {
    PeerUrl(String),
    Attributes { name: String, client_urls: Vec<String> },
}

impl Patch {
    pub(crate) fn apply(self, member: crate::member::Member) -> crate::member::Member {
        match self {
            Self::PeerUrl(peer_url) => crate::member::Member { peer_url, ..member },
            Self::Attributes { name, client_urls } => crate::member::Member { name, client_urls, ..member },
        }
    }
}

/// The response to [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
pub(crate) enum Response<'a> {
    Applied { id: LogId, response: &'a [u8] },
    ReadIndex(u64),
    Done,
    NotLeader(Option<u64>),
    Failed(Failure),
}

/// The errors that the leader returns for a forwarded request.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) enum Failure {
    Unknown(String),
    ReadNotConfirmed(String),
    Stopped,
    Storage(String),
    Membership(String),
    TooLarge { size: u64, limit: u64 },
    Overloaded,
    NoLeader,
    NoSpace,
    Unhealthy,
}
