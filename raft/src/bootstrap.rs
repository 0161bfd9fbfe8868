//! Bootstraps a new group from existing state, such as a restored backup.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::codec;
use crate::member::{Member, MemberId};
use crate::record::{self, LogId, Membership, Position};

/// Returns the encoded Raft position (last applied log ID and membership) to store in the initial state of a
/// new group. Storing it is equivalent to initializing `members` as voters and then compacting the log.
///
/// A member whose state has this position need not call [`initialize`](crate::Handle::initialize). Members
/// that join later receive a snapshot, because the log cannot reproduce the state. All initial members must
/// start with the same state and the same `members`.
pub fn bootstrap_position(members: &BTreeMap<MemberId, Member>) -> Bytes {
    let first = LogId { term: 0, index: 0 };
    let membership = Membership {
        voters: vec![members.keys().map(|id| id.0).collect()],
        members: members.iter().map(|(id, member)| record::Member::of(id.0, member)).collect(),
    };
    let position = Position { applied: Some(first), membership_id: Some(first), membership };
    Bytes::from(codec::encode(&position))
}
