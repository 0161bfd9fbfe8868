//! Member identity and status types.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::state_machine::{LogIndex, Term};

/// A member's ID. It is never reused after the member is removed or loses its disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct MemberId(pub u64);

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

/// A member's name and URLs, replicated as part of the membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// A human-readable name.
    pub name: String,
    /// The URL for peer traffic: `https://host:port`, or `http://host:port` without TLS.
    pub peer_url: String,
    /// The application's client URLs. Opaque to this crate.
    pub client_urls: Vec<String>,
}

/// A member's view of the current leadership.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The leader of `term`, if known.
    pub leader: Option<MemberId>,
    /// The newest term this member has seen.
    pub term: Term,
    /// Whether this member is the leader and is in contact with a quorum.
    pub is_self: bool,
}

/// The result of a successful proposal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposed {
    /// The command's log index.
    pub index: LogIndex,
    /// The term in which the command was proposed.
    pub term: Term,
    /// The state machine's response.
    pub response: Bytes,
}

/// A member's point-in-time view of itself and the group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// This member's ID.
    pub id: MemberId,
    /// The cluster ID.
    pub cluster_id: u64,
    /// The latest term that this member has seen.
    pub term: Term,
    /// The current leader, if known.
    pub leader: Option<MemberId>,
    /// The index of the last entry in the local log.
    pub last_index: LogIndex,
    /// The highest index known to be committed.
    pub committed: LogIndex,
    /// The highest index applied to the state machine.
    pub applied: LogIndex,
    /// The highest index that is durable in the state machine. Entries up to it may be purged.
    pub snapshot_index: LogIndex,
    /// The last entry that was purged from the log.
    pub purged_index: LogIndex,
    /// All members; `true` marks a voter, `false` a learner.
    pub members: BTreeMap<MemberId, (Member, bool)>,
    /// The highest index known to be replicated to each member. Empty except on the leader.
    pub matched: BTreeMap<MemberId, LogIndex>,
    /// The members that have responded recently. Empty except on the leader.
    pub responsive: BTreeSet<MemberId>,
}
