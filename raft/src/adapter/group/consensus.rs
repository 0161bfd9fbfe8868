//! Wraps the running openraft instance: its handle, its metrics and error conversion.
//!
//! All components of [`Group`](super::Group) build on this module.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::alias::{LogIdOf, WatchReceiverOf};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, Fatal, ForwardToLeader, RaftError};
use openraft::metrics::RaftServerMetrics;
use openraft::{Instant as _, Raft, RaftMetrics};

use crate::adapter::logging::LogFilter;
use crate::adapter::machine::Machine;
use crate::adapter::{Types, convert};
use crate::error::Error;
use crate::failure::StorageFailure;
use crate::member::{Member, MemberId};
use crate::request::Refusal;

/// A cheaply cloneable handle to the openraft instance.
#[derive(Clone)]
pub(crate) struct Consensus {
    /// The local member's ID.
    pub(crate) id: MemberId,
    pub(in crate::adapter) raft: Raft<Types, Machine>,
    pub(in crate::adapter) log_filter: LogFilter,
    pub(super) metrics: WatchReceiverOf<Types, RaftMetrics<Types>>,
    /// The part of the metrics that is independent of the log: vote, leader, membership.
    pub(super) server_metrics: WatchReceiverOf<Types, RaftServerMetrics<Types>>,
    pub(super) machine: Machine,
    pub(super) failure: StorageFailure,
    /// How long a member may be unresponsive before it is considered unreachable. Equals the maximum election
    /// timeout.
    pub(super) silence_max: Duration,
}

impl Consensus {
    /// Returns all members, each with a flag that is true for voters. Includes every applied change.
    pub(crate) fn members(&self) -> BTreeMap<MemberId, (Member, bool)> {
        let metrics = self.server_metrics.borrow_watched();
        let published = &metrics.membership_config;
        // openraft publishes its metrics between batches of messages. Within one batch, a change can be
        // appended and applied, which lets a linearizable read return.
        let applied = self.machine.membership_after(convert::log_id_option_record(published.log_id()));
        let applied = applied.and_then(|record| convert::membership(record).ok());
        let membership = applied.as_ref().unwrap_or(published.membership());
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        let members = membership.nodes();
        members.map(|(id, member)| (MemberId(*id), (member.clone(), voters.contains(id)))).collect()
    }

    /// Whether `id` is a voter or learner in the latest published membership.
    pub(crate) fn is_member(&self, id: MemberId) -> bool {
        self.server_metrics.borrow_watched().membership_config.membership().get_node(&id.0).is_some()
    }

    /// Whether `members` can elect a leader. In a joint configuration, that takes a majority of both sets.
    pub(crate) fn is_quorum(&self, members: &BTreeSet<MemberId>) -> bool {
        let metrics = self.server_metrics.borrow_watched();
        let mut sets = metrics.membership_config.membership().get_joint_config().iter();
        sets.all(|voters| members.iter().filter(|id| voters.contains(&id.0)).count() > voters.len() / 2)
    }

    /// The number of entries that this member knows to be committed and has not applied yet.
    pub(crate) fn apply_backlog(&self) -> u64 {
        let committed_next = next_index(&self.metrics.borrow_watched().local_committed);
        committed_next.saturating_sub(self.machine.applied_next())
    }

    /// Waits until openraft stops and returns the reason. Cancel-safe.
    pub(crate) async fn wait_until_stopped(&self) -> Error {
        // This channel closes when openraft stops. The metrics would wake the caller for every append.
        let mut vote = self.raft.watch_vote_progress();
        while vote.changed().await.is_ok() {}
        match &self.metrics.borrow_watched().running_state {
            Err(fatal) => self.fatal(fatal),
            Ok(()) => Error::Stopped,
        }
    }

    /// Returns once the metrics satisfy `condition`. Cancel-safe.
    pub(super) async fn wait_for_metrics(
        &self,
        condition: impl Fn(&RaftMetrics<Types>) -> bool,
    ) -> Result<(), Error> {
        let mut metrics = self.metrics.clone();
        while !condition(&metrics.borrow_and_update()) {
            metrics.changed().await.map_err(|_| Error::Stopped)?;
        }
        Ok(())
    }

    /// Whether `id` is the local member or has recently responded to this leader.
    pub(super) fn is_responsive(&self, metrics: &RaftMetrics<Types>, id: u64) -> bool {
        id == self.id.0 || responded_within(metrics, id, self.silence_max)
    }

    /// Commits a no-op entry and returns its index. This also commits all earlier proposals.
    pub(super) async fn commit_blank(&self) -> Result<u64, Refusal> {
        match self.raft.write_blank().await {
            Ok(written) => Ok(written.log_id.index()),
            Err(error) => Err(match self.write_refusal("confirming a read", error) {
                Refusal::Failed(Error::Unknown { detail, .. }) => Error::ReadNotConfirmed { detail }.into(),
                other => other,
            }),
        }
    }

    /// Converts an openraft write error to a [`Refusal`].
    pub(super) fn write_refusal(
        &self,
        action: &'static str,
        error: RaftError<Types, ClientWriteError<Types>>,
    ) -> Refusal {
        match error {
            RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => not_leader(&forward),
            RaftError::APIError(error @ ClientWriteError::LogEntryDiscarded(_)) => {
                Error::Unknown { action, detail: error.to_string() }.into()
            }
            // Another change is in progress, or this leader was just elected. A retry may succeed.
            RaftError::APIError(ClientWriteError::ChangeMembershipError(
                ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
            )) => Error::Overloaded { what: "membership changes" }.into(),
            RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) => {
                Error::Membership(error.to_string()).into()
            }
            // Another change came between the two entries of a voter change. A retry appends the second one.
            RaftError::APIError(ClientWriteError::PreconditionFailed(_)) => {
                Error::Overloaded { what: "membership changes" }.into()
            }
            // The entry may have been written, or even committed, before openraft stopped.
            RaftError::Fatal(fatal) => {
                Error::Unknown { action, detail: self.fatal(&fatal).to_string() }.into()
            }
        }
    }

    /// Converts a fatal openraft error. A recorded storage failure takes precedence because it is the root
    /// cause.
    pub(super) fn fatal(&self, fatal: &Fatal<Types>) -> Error {
        match (self.failure.check(), fatal) {
            (Err(error), _) => error,
            (Ok(()), Fatal::StorageError(error)) => Error::broken("running the group", error.to_string()),
            (Ok(()), Fatal::Panicked) => Error::broken("running the group", "openraft panicked"),
            (Ok(()), Fatal::Stopped) => Error::Stopped,
        }
    }
}

/// Whether a member has responded to this leader within `time`.
pub(super) fn responded_within(metrics: &RaftMetrics<Types>, id: u64, time: Duration) -> bool {
    let at = metrics.heartbeat.as_ref().and_then(|heartbeat| heartbeat.get(&id)?.as_ref());
    at.is_some_and(|at| at.into_inner().elapsed() < time)
}

/// Returns the index after `id`, or 0 for `None`.
pub(super) fn next_index(id: &Option<LogIdOf<Types>>) -> u64 {
    id.as_ref().map_or(0, |id| id.index() + 1)
}

pub(super) fn not_leader(forward: &ForwardToLeader<Types>) -> Refusal {
    Refusal::NotLeader(forward.leader_id.map(MemberId))
}
