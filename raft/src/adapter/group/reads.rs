//! Determines the read index and waits for it to be applied, so that reads are linearizable (invariant S4).
//!
//! After receiving the request, the leader confirms its leadership with a quorum, unless it is the sole
//! voter.

use std::time::Duration;

use openraft::ReadPolicy;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{LinearizableReadError, RaftError};
use tokio::sync::watch;
use tokio::time::Instant;

use super::consensus::{Consensus, not_leader};
use super::leadership::Leadership;
use crate::error::Error;
use crate::request::{Outcome, Refusal};

pub(crate) struct Reads {
    pub(super) consensus: Consensus,
    pub(super) leadership: Leadership,
    /// Whether the log's disk is full.
    pub(super) log_full: watch::Receiver<bool>,
    /// The maximum expected time for a quorum to acknowledge a heartbeat, derived from the heartbeat
    /// interval.
    pub(super) round_trip_max: Duration,
}

impl Reads {
    /// Returns the commit index, confirmed by a quorum after this call starts. Only valid on the leader.
    pub(super) async fn read_index(&self) -> Result<Outcome, Refusal> {
        let by_heartbeats = self.index_by_heartbeats();
        tokio::pin!(by_heartbeats);
        if let Ok(index) = tokio::time::timeout(self.round_trip_max, &mut by_heartbeats).await {
            return index.map(Outcome::ReadIndex);
        }
        // A heartbeat times out when the next one is due. If the round trip takes longer than that,
        // heartbeats never confirm the leadership, so fall back to committing a no-op entry, unless the log's
        // disk is full.
        if *self.log_full.borrow() {
            return by_heartbeats.await.map(Outcome::ReadIndex);
        }
        tokio::select! {
            biased;
            index = by_heartbeats => index.map(Outcome::ReadIndex),
            index = self.consensus.commit_blank() => index.map(Outcome::ReadIndex),
        }
    }

    async fn index_by_heartbeats(&self) -> Result<u64, Refusal> {
        match self.consensus.raft.get_read_linearizer(ReadPolicy::ReadIndex).await {
            Ok(linearizer) => Ok(linearizer.read_log_id().index()),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                Err(not_leader(&forward))
            }
            // openraft's message is a debug dump of all members, and this error reaches API clients.
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
                Err(Error::ReadNotConfirmed { detail: "no quorum responded".into() }.into())
            }
            Err(RaftError::Fatal(fatal)) => Err(self.consensus.fatal(&fatal).into()),
        }
    }

    /// Returns the last applied index if this member is the leader and sole voter. Such a member forms a
    /// quorum by itself and has applied every acknowledged write.
    pub(crate) fn index_as_only_voter(&self) -> Option<u64> {
        self.leadership
            .leads_as_only_voter()
            .then(|| self.consensus.machine.applied_next().checked_sub(1))
            .flatten()
    }

    /// Whether this member is the leader and there are no other members, not even learners.
    pub(crate) fn is_whole_group(&self) -> bool {
        self.index_as_only_voter().is_some()
            && self.consensus.metrics.borrow_watched().membership_config.nodes().nth(1).is_none()
    }

    /// Waits until the local state machine has applied `index`.
    pub(crate) async fn wait_applied(&self, index: u64, until: Instant) -> Result<(), Error> {
        if self.consensus.machine.applied_next() > index {
            return Ok(());
        }
        let mut applied = self.consensus.machine.applied();
        let reached = applied.wait_for(|next| *next > index);
        match tokio::time::timeout_at(until, reached).await.map(|reached| reached.map(drop)) {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(Error::Stopped),
            Err(_) => Err(Error::ReadNotConfirmed {
                detail: format!("this member has not applied entry {index} yet"),
            }),
        }
    }
}
