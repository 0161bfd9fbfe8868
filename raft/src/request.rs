//! What only a leader can do for a caller, and what it answers.
//!
//! A member that does not lead forwards these to the leader as the records [`record::Request`] and
//! [`record::Answer`]. Here are both translations. How the leader is found is known to
//! [`routing`](crate::routing), what it does to [`adapter`](crate::adapter).

use bytes::Bytes;

use crate::error::Error;
use crate::member::{Member, MemberId};
use crate::record::{self, Answer, Failure, LogId};

/// A request to the leader.
#[derive(Clone, Debug)]
pub(crate) enum Request {
    Propose(Bytes),
    ReadIndex,
    AddLearner(MemberId, Member),
    Promote(MemberId),
    Remove(MemberId),
    Update(MemberId, Member),
    TransferLeadership(MemberId),
}

/// What the leader answers to a [`Request`] that it has carried out.
#[derive(Clone, Debug)]
pub(crate) enum Outcome {
    Applied { id: LogId, response: Bytes },
    ReadIndex(u64),
    Done,
}

/// Why a [`Request`] was not carried out.
#[derive(Clone, Debug)]
pub(crate) enum Refusal {
    /// This member does not lead. The leader is named if it is known. Nothing was done.
    NotLeader(Option<MemberId>),
    /// It failed.
    Failed(Error),
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

impl Request {
    /// `record` borrows from `buffer`; a command shares that memory.
    pub(crate) fn from_record(record: record::Request<'_>, buffer: &Bytes) -> Self {
        let member = |record: record::Member| {
            let (id, member) = record.into_member();
            (MemberId(id), member)
        };
        match record {
            record::Request::Propose(command) => Self::Propose(buffer.slice_ref(command)),
            record::Request::ReadIndex => Self::ReadIndex,
            record::Request::AddLearner(record) => {
                let (id, member) = member(record);
                Self::AddLearner(id, member)
            }
            record::Request::Promote(id) => Self::Promote(MemberId(id)),
            record::Request::Remove(id) => Self::Remove(MemberId(id)),
            record::Request::Update(record) => {
                let (id, member) = member(record);
                Self::Update(id, member)
            }
            record::Request::TransferLeadership(to) => Self::TransferLeadership(MemberId(to)),
        }
    }

    pub(crate) fn as_record(&self) -> record::Request<'_> {
        match self {
            Self::Propose(command) => record::Request::Propose(command),
            Self::ReadIndex => record::Request::ReadIndex,
            Self::AddLearner(id, member) => record::Request::AddLearner(record::Member::of(id.0, member)),
            Self::Promote(id) => record::Request::Promote(id.0),
            Self::Remove(id) => record::Request::Remove(id.0),
            Self::Update(id, member) => record::Request::Update(record::Member::of(id.0, member)),
            Self::TransferLeadership(to) => record::Request::TransferLeadership(to.0),
        }
    }
}

/// What the member that forwarded a request is told.
pub(crate) fn answer(outcome: &Result<Outcome, Refusal>) -> Answer<'_> {
    match outcome {
        Ok(Outcome::Applied { id, response }) => Answer::Applied { id: *id, response },
        Ok(Outcome::ReadIndex(index)) => Answer::ReadIndex(*index),
        Ok(Outcome::Done) => Answer::Done,
        Err(Refusal::NotLeader(leader)) => Answer::NotLeader(leader.map(|id| id.0)),
        Err(Refusal::Failed(error)) => Answer::Failed(failure(error)),
    }
}

fn failure(error: &Error) -> Failure {
    match error {
        Error::NoLeader | Error::NotSent { .. } => Failure::NoLeader,
        Error::Unknown { detail, .. } => Failure::Unknown(detail.clone()),
        Error::ReadNotConfirmed { detail } => Failure::ReadNotConfirmed(detail.clone()),
        Error::Stopped => Failure::Stopped,
        Error::Membership(detail) => Failure::Membership(detail.clone()),
        Error::TooLarge { size, limit } => Failure::TooLarge { size: *size as u64, limit: *limit as u64 },
        Error::Overloaded { .. } => Failure::Overloaded,
        Error::Unhealthy => Failure::Unhealthy,
        Error::NoSpace => Failure::NoSpace,
        Error::Storage { .. }
        | Error::Damaged { .. }
        | Error::ForeignCluster { .. }
        | Error::AlreadyInitialized
        | Error::Options { .. }
        | Error::Directory { .. }
        | Error::Tls { .. } => Failure::Storage(error.to_string()),
    }
}
