//! Leader-only requests and their results.
//!
//! Followers forward these to the leader, and this module converts them to the wire records
//! [`record::Request`] and [`record::Response`]. [`routing`](crate::routing) finds the leader, and
//! [`adapter`](crate::adapter) executes the requests.

use bytes::Bytes;

use crate::error::Error;
use crate::member::{Member, MemberId};
use crate::record::{self, Failure, LogId, Patch, Response};

/// Whether a command may wait for others, so that they share one append and one sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Urgency {
    /// The leader appends the command at once.
    Immediate,
    /// The leader may hold the command for up to 200 ms. The next immediate command ends the wait.
    Deferrable,
}

/// A request to the leader.
#[derive(Clone, Debug)]
pub(crate) enum Request {
    Propose(Bytes, Urgency),
    ReadIndex,
    AddLearner(MemberId, Member),
    Promote(MemberId),
    Remove(MemberId),
    Update(MemberId, Member),
    TransferLeadership(MemberId),
    Patch(MemberId, Patch),
}

/// The result of a successful [`Request`].
#[derive(Clone, Debug)]
pub(crate) enum Outcome {
    Applied { id: LogId, response: Bytes },
    ReadIndex(u64),
    Done,
}

/// Why a [`Request`] did not succeed.
#[derive(Clone, Debug)]
pub(crate) enum Refusal {
    /// This member is not the leader, so the request had no effect. Holds the leader's ID, if known.
    NotLeader(Option<MemberId>),
    /// The request failed with an error.
    Failed(Error),
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

impl Request {
    /// Converts a decoded record to a request. `record` must borrow from `buffer`, which the command shares
    /// without copying.
    pub(crate) fn from_record(record: record::Request<'_>, buffer: &Bytes, urgency: Urgency) -> Self {
        let member = |record: record::Member| {
            let (id, member) = record.into_member();
            (MemberId(id), member)
        };
        match record {
            record::Request::Propose(command) => Self::Propose(buffer.slice_ref(command), urgency),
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
            record::Request::Patch(id, patch) => Self::Patch(MemberId(id), patch),
        }
    }

    pub(crate) fn as_record(&self) -> record::Request<'_> {
        match self {
            Self::Propose(command, _) => record::Request::Propose(command),
            Self::ReadIndex => record::Request::ReadIndex,
            Self::AddLearner(id, member) => record::Request::AddLearner(record::Member::of(id.0, member)),
            Self::Promote(id) => record::Request::Promote(id.0),
            Self::Remove(id) => record::Request::Remove(id.0),
            Self::Update(id, member) => record::Request::Update(record::Member::of(id.0, member)),
            Self::TransferLeadership(to) => record::Request::TransferLeadership(to.0),
            Self::Patch(id, patch) => record::Request::Patch(id.0, patch.clone()),
        }
    }
}

/// Converts the result of a forwarded request to its wire record.
pub(crate) fn response_record(outcome: &Result<Outcome, Refusal>) -> Response<'_> {
    match outcome {
        Ok(Outcome::Applied { id, response }) => Response::Applied { id: *id, response },
        Ok(Outcome::ReadIndex(index)) => Response::ReadIndex(*index),
        Ok(Outcome::Done) => Response::Done,
        Err(Refusal::NotLeader(leader)) => Response::NotLeader(leader.map(|id| id.0)),
        Err(Refusal::Failed(error)) => Response::Failed(failure(error)),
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
