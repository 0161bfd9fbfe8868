//! Converts between openraft's types and our disk and wire records.
//!
//! Converting to a record always succeeds. Converting from a record rejects invalid input, such as
//! non-contiguous entries, which openraft would treat as an internal bug and shut down.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use openraft::alias::{EntryOf, LogIdOf, SnapshotMetaOf, StoredMembershipOf, VoteOf};
use openraft::entry::RaftEntry;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{EntryPayload, Membership, StoredMembership, Vote};

use super::{Command, Types};
use crate::log::entry::{Entry, Payload};
use crate::member::Member;
use crate::record;

type OpenMembership = Membership<u64, Member>;

pub(super) fn log_id(id: record::LogId) -> LogIdOf<Types> {
    LogIdOf::<Types>::new_term_index(id.term, id.index)
}

pub(super) fn log_id_record(id: &LogIdOf<Types>) -> record::LogId {
    record::LogId { term: id.committed_leader_id().term, index: id.index() }
}

pub(super) fn log_id_option(id: Option<record::LogId>) -> Option<LogIdOf<Types>> {
    id.map(log_id)
}

pub(super) fn log_id_option_record(id: &Option<LogIdOf<Types>>) -> Option<record::LogId> {
    id.as_ref().map(log_id_record)
}

pub(super) fn vote(vote: record::Vote) -> VoteOf<Types> {
    match vote.committed {
        true => Vote::new_committed(vote.term, vote.member),
        false => Vote::new(vote.term, vote.member),
    }
}

pub(super) fn vote_record(vote: &VoteOf<Types>) -> record::Vote {
    record::Vote { term: vote.leader_id.term, member: vote.leader_id.voted_for, committed: vote.committed }
}

pub(super) fn membership(record: record::Membership) -> Result<OpenMembership, String> {
    if record == record::Membership::default() {
        return Ok(OpenMembership::default());
    }
    let voters: Vec<BTreeSet<u64>> = record.voters.into_iter().map(|set| set.into_iter().collect()).collect();
    let members: BTreeMap<u64, Member> =
        record.members.into_iter().map(record::Member::into_member).collect();
    OpenMembership::new(voters, members).map_err(|error| format!("invalid membership: {error}"))
}

pub(super) fn membership_record(membership: &OpenMembership) -> record::Membership {
    let voters = membership.get_joint_config().iter().map(|set| set.iter().copied().collect()).collect();
    let members = membership.nodes().map(|(id, member)| record::Member::of(*id, member)).collect();
    record::Membership { voters, members }
}

pub(super) fn stored_membership(position: &record::Position) -> Result<StoredMembershipOf<Types>, String> {
    let membership = membership(position.membership.clone())?;
    Ok(StoredMembership::new(log_id_option(position.membership_id), membership))
}

pub(super) fn snapshot_meta(position: &record::Position) -> Result<SnapshotMetaOf<Types>, String> {
    Ok(SnapshotMetaOf::<Types> {
        last_log_id: log_id_option(position.applied),
        last_membership: stored_membership(position)?,
    })
}

pub(super) fn position(meta: &SnapshotMetaOf<Types>) -> record::Position {
    record::Position {
        applied: log_id_option_record(&meta.last_log_id),
        membership_id: log_id_option_record(meta.last_membership.log_id()),
        membership: membership_record(meta.last_membership.membership()),
    }
}

pub(super) fn entry(entry: Entry) -> Result<EntryOf<Types>, String> {
    let payload = match entry.payload {
        Payload::Blank => EntryPayload::Blank,
        Payload::Command(command) => EntryPayload::Normal(Command::Loaded(command)),
        Payload::Membership(record) => EntryPayload::Membership(membership(record)?),
    };
    Ok(EntryOf::<Types> { log_id: log_id(entry.id), payload })
}

pub(super) fn to_log_entry(entry: EntryOf<Types>) -> Entry {
    let id = log_id_record(&entry.log_id());
    let payload = match entry.payload {
        EntryPayload::Blank => Payload::Blank,
        EntryPayload::Normal(command) => Payload::Command(command.loaded().clone()),
        EntryPayload::Membership(membership) => Payload::Membership(membership_record(&membership)),
    };
    Entry { id, payload }
}

fn entry_record(entry: &EntryOf<Types>) -> record::Entry<'_> {
    let payload = match &entry.payload {
        EntryPayload::Blank => record::Payload::Blank,
        EntryPayload::Normal(command) => record::Payload::Command(command.loaded()),
        EntryPayload::Membership(membership) => record::Payload::Membership(membership_record(membership)),
    };
    record::Entry { id: log_id_record(&entry.log_id), payload }
}

pub(super) fn append_record(request: &AppendEntriesRequest<Types>) -> record::Append<'_> {
    record::Append {
        vote: vote_record(&request.vote),
        previous: log_id_option_record(&request.prev_log_id),
        committed: log_id_option_record(&request.leader_commit),
        entries: request.entries.iter().map(entry_record).collect(),
    }
}

/// Converts an append record to an openraft request. `record` must borrow from `buffer`, which the commands
/// share without copying.
pub(super) fn append(
    record: record::Append<'_>,
    buffer: &Bytes,
) -> Result<AppendEntriesRequest<Types>, String> {
    let mut before = record.previous;
    for entry in &record.entries {
        let next = before.map_or(Some(0), |id| id.index.checked_add(1));
        if next != Some(entry.id.index) || entry.id.term > record.vote.term {
            return Err(format!(
                "entry {} of term {} does not follow {before:?}",
                entry.id.index, entry.id.term
            ));
        }
        before = Some(entry.id);
    }
    let entries = record.entries.into_iter().map(|item| entry(Entry::from_record(item, buffer)));
    Ok(AppendEntriesRequest {
        vote: vote(record.vote),
        prev_log_id: log_id_option(record.previous),
        entries: entries.collect::<Result<_, _>>()?,
        leader_commit: log_id_option(record.committed),
    })
}

pub(super) fn appended_record(result: &AppendResult<Types>) -> record::Appended {
    match result {
        Ok(matched) => record::Appended::Matched(log_id_option_record(matched)),
        Err(AppendError::Conflict { log_id, hint: _ }) => record::Appended::Conflict(log_id_record(log_id)),
        Err(AppendError::HigherVote(vote)) => record::Appended::HigherVote(vote_record(vote)),
    }
}

pub(super) fn append_result(record: record::Appended) -> AppendResult<Types> {
    match record {
        record::Appended::Matched(matched) => Ok(log_id_option(matched)),
        // Without a hint, the leader finds the last common entry by binary search.
        record::Appended::Conflict(id) => Err(AppendError::Conflict { log_id: log_id(id), hint: None }),
        record::Appended::HigherVote(higher) => Err(AppendError::HigherVote(vote(higher))),
    }
}

pub(super) fn ballot_record(request: &VoteRequest<Types>) -> record::Ballot {
    record::Ballot {
        vote: vote_record(&request.vote),
        last: log_id_option_record(&request.last_log_id),
        transfer_from: request.leadership_transfer_from.as_ref().map(vote_record),
    }
}

pub(super) fn ballot(record: record::Ballot) -> VoteRequest<Types> {
    VoteRequest {
        vote: vote(record.vote),
        last_log_id: log_id_option(record.last),
        leadership_transfer_from: record.transfer_from.map(vote),
    }
}

pub(super) fn ballot_response_record(response: &VoteResponse<Types>) -> record::BallotResponse {
    record::BallotResponse {
        vote: vote_record(&response.vote),
        granted: response.vote_granted,
        last: log_id_option_record(&response.last_log_id),
    }
}

pub(super) fn ballot_response(record: record::BallotResponse) -> VoteResponse<Types> {
    VoteResponse {
        vote: vote(record.vote),
        vote_granted: record.granted,
        last_log_id: log_id_option(record.last),
    }
}

pub(super) fn transfer_record(request: &TransferLeaderRequest<Types>) -> record::Transfer {
    record::Transfer {
        from: vote_record(request.from_leader()),
        to: *request.to_node_id(),
        last: request.last_log_id().map(log_id_record),
    }
}

pub(super) fn transfer(record: record::Transfer) -> TransferLeaderRequest<Types> {
    TransferLeaderRequest::new(vote(record.from), record.to, log_id_option(record.last))
}

pub(super) fn transfer_response_record(response: &TransferLeaderResponse<Types>) -> record::TransferResponse {
    match response {
        Ok(()) => record::TransferResponse::Accepted,
        Err(TransferLeaderError::VoteChanged { expected, actual }) => record::TransferResponse::VoteChanged {
            expected: vote_record(expected),
            actual: vote_record(actual),
        },
        Err(TransferLeaderError::LogNotFlushed { expected, actual }) => {
            record::TransferResponse::LogNotFlushed {
                expected: log_id_option_record(expected),
                actual: log_id_option_record(actual),
            }
        }
    }
}

pub(super) fn transfer_response(record: record::TransferResponse) -> TransferLeaderResponse<Types> {
    match record {
        record::TransferResponse::Accepted => Ok(()),
        record::TransferResponse::VoteChanged { expected, actual } => {
            Err(TransferLeaderError::VoteChanged { expected: vote(expected), actual: vote(actual) })
        }
        record::TransferResponse::LogNotFlushed { expected, actual } => {
            Err(TransferLeaderError::LogNotFlushed {
                expected: log_id_option(expected),
                actual: log_id_option(actual),
            })
        }
    }
}
