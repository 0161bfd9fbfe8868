//! What this crate writes to disk and sends to peers, as plain data.
//!
//! The order of fields and of variants is the format: see [`codec`](crate::codec). So fields never move, and
//! a new variant is added at the end of its enum.

use crate::codec::{BorrowDecode, Decode, Encode};
use crate::member;

/// Identity of a log entry: at most one entry ever has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub(crate) struct LogId {
    pub(crate) term: u64,
    pub(crate) index: u64,
}

/// The vote of a member, as Raft's `currentTerm` and `votedFor`; `committed` once a quorum voted the same, so
/// that the candidate leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Vote {
    pub(crate) term: u64,
    pub(crate) member: u64,
    pub(crate) committed: bool,
}

/// A member as the membership records it.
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

    /// The member and its id.
    pub(crate) fn into_member(self) -> (u64, member::Member) {
        let Self { id, name, peer_url, client_urls } = self;
        (id, member::Member { name, peer_url, client_urls })
    }
}

/// The voters, in two sets during a joint configuration, and all members, learners included.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Membership {
    pub(crate) voters: Vec<Vec<u64>>,
    pub(crate) members: Vec<Member>,
}

/// How far the log was applied, and the membership as of there.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Position {
    pub(crate) applied: Option<LogId>,
    pub(crate) membership_id: Option<LogId>,
    pub(crate) membership: Membership,
}

/// What an entry carries.
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
pub(crate) enum Payload<'a> {
    /// A new leader's first entry.
    Blank,
    /// A command of the layer above.
    Command(&'a [u8]),
    /// A change of the membership.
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

/// AppendEntries: entries from a leader, or none in a heartbeat.
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
pub(crate) struct Append<'a> {
    pub(crate) vote: Vote,
    pub(crate) previous: Option<LogId>,
    pub(crate) committed: Option<LogId>,
    pub(crate) entries: Vec<Entry<'a>>,
}

/// Answer to [`Append`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) enum Appended {
    /// The log agrees up to here, durably.
    Matched(Option<LogId>),
    /// The log does not hold this entry.
    Conflict(LogId),
    /// There is a newer leader or candidate.
    HigherVote(Vote),
}

/// RequestVote: a candidate asks for a vote, or in a pre-vote whether it would get one.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Ballot {
    pub(crate) vote: Vote,
    pub(crate) last: Option<LogId>,
    pub(crate) transfer: bool,
}

/// Answer to [`Ballot`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct BallotAnswer {
    pub(crate) vote: Vote,
    pub(crate) granted: bool,
    pub(crate) last: Option<LogId>,
}

/// A leader asks a voter to take over the leadership.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Transfer {
    pub(crate) from: Vote,
    pub(crate) to: u64,
    pub(crate) last: Option<LogId>,
}

/// Answer to [`Transfer`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) enum TransferAnswer {
    Accepted,
    VoteChanged { expected: Vote, actual: Vote },
    LogNotFlushed { expected: Option<LogId>, actual: Option<LogId> },
}

/// What precedes the files of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct SnapshotHeader {
    pub(crate) vote: Vote,
    pub(crate) position: Position,
}

/// Answer to a snapshot: the receiver's vote.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct SnapshotAnswer {
    pub(crate) vote: Vote,
}

/// What a member forwards to the leader for its caller.
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
pub(crate) enum Request<'a> {
    Propose(&'a [u8]),
    ReadIndex,
    AddLearner(Member),
    Promote(u64),
    Remove(u64),
    Update(Member),
    TransferLeadership(u64),
}

/// Answer to [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
pub(crate) enum Answer<'a> {
    Applied { id: LogId, response: &'a [u8] },
    ReadIndex(u64),
    Done,
    NotLeader(Option<u64>),
    Failed(Failure),
}

/// The errors with which a leader answers a forwarded request.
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
