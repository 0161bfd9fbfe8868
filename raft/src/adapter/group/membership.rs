//! Changes of the membership, as a leader carries them out: one member at a time, and none that would leave
//! the group without a quorum.
//!
//! A change of voters takes two entries, by joint consensus (thesis, section 4.3). If the leader is lost in
//! between, the next one completes the change.

use std::collections::{BTreeMap, BTreeSet};

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{Fatal, InitializeError, RaftError};
use openraft::{ChangeMembers, RaftMetrics, ServerState};

use super::consensus::{Consensus, next_index};
use super::leadership::Leadership;
use crate::adapter::Types;
use crate::error::Error;
use crate::limits;
use crate::member::{Member, MemberId};
use crate::network::Incarnations;
use crate::request::{Outcome, Refusal};

/// Why a learner is not promoted, in etcd's words.
const LEARNER_BEHIND: &str = "can only promote a learner member which is in sync with leader";

pub(crate) struct Membership {
    pub(super) consensus: Consensus,
    pub(super) leadership: Leadership,
    /// The members that this one has ever met.
    pub(super) incarnations: Incarnations,
}

impl Membership {
    /// Gives the group its first members.
    pub(crate) async fn initialize(&self, members: BTreeMap<MemberId, Member>) -> Result<(), Error> {
        let members: BTreeMap<u64, Member> = members.into_iter().map(|(id, member)| (id.0, member)).collect();
        match self.consensus.raft.initialize(members).await {
            Ok(()) => Ok(()),
            Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Err(Error::AlreadyInitialized),
            Err(RaftError::APIError(error @ InitializeError::NotInMembers(_))) => {
                Err(Error::Membership(error.to_string()))
            }
            Err(RaftError::Fatal(fatal)) => Err(self.consensus.fatal(&fatal)),
        }
    }

    /// Whether this member knows a membership.
    pub(crate) fn is_initialized(&self) -> bool {
        self.consensus.server_metrics.borrow_watched().membership_config.nodes().next().is_some()
    }

    /// Whether this member takes part without a vote.
    pub(crate) fn is_learner(&self) -> bool {
        // openraft also calls a member a learner that has only just started and does not know yet whether it
        // votes.
        self.consensus.server_metrics.borrow_watched().state == ServerState::Learner
            && self.consensus.members().get(&self.consensus.id).is_some_and(|(_, votes)| !votes)
    }

    pub(super) async fn add_learner(&self, id: MemberId, member: Member) -> Result<Outcome, Refusal> {
        if let Some((known, _)) = self.consensus.members().get(&id) {
            if *known == member {
                return self.already_changed().await;
            }
            return Err(Error::Membership(format!("member {id} exists and is reached elsewhere")).into());
        }
        if self.incarnations.has_met(id) {
            let detail = format!("member {id} was here before, and ids are not used again: choose a new one");
            return Err(Error::Membership(detail).into());
        }
        let added =
            self.consensus.log_filter.apply(self.consensus.raft.add_learner(id.0, member, false)).await;
        added.map(|_| Outcome::Done).map_err(|error| self.consensus.write_refusal("adding a learner", error))
    }

    pub(super) async fn promote(&self, id: MemberId) -> Result<Outcome, Refusal> {
        match self.consensus.members().get(&id) {
            None => return Err(Error::Membership(format!("member {id} is not known; add it first")).into()),
            Some((_, true)) => return self.already_changed().await,
            Some((_, false)) => {}
        }
        self.wait_caught_up(id).await?;
        self.change("promoting a learner", ChangeMembers::AddVoterIds(BTreeSet::from([id.0])), true).await
    }

    pub(super) async fn remove(&self, id: MemberId) -> Result<Outcome, Refusal> {
        if self.voters() == [id.0] {
            // The message is etcd's.
            let detail = "re-configuration failed due to not enough started members";
            return Err(Error::Membership(detail.to_owned()).into());
        }
        if id == self.consensus.id
            && let Some(successor) = self.leadership.successor()
        {
            // Requests under way would otherwise lose their leader, and nobody would answer them.
            self.leadership.transfer(successor).await?;
            return Err(Refusal::NotLeader(Some(successor)));
        }
        let ids = BTreeSet::from([id.0]);
        match self.consensus.members().get(&id) {
            None => self.already_changed().await,
            Some((_, true)) => {
                self.wait_dispensable(id).await?;
                self.change("removing a voter", ChangeMembers::RemoveVoters(ids), false).await
            }
            Some((_, false)) => {
                self.change("removing a learner", ChangeMembers::RemoveNodes(ids), false).await
            }
        }
    }

    pub(super) async fn update(&self, id: MemberId, member: Member) -> Result<Outcome, Refusal> {
        if !self.consensus.members().contains_key(&id) {
            return Err(Error::Membership(format!("member {id} is not known")).into());
        }
        let members = BTreeMap::from([(id.0, member)]);
        self.change("updating a member", ChangeMembers::SetNodes(members), true).await
    }

    /// Answers a request for a change that is already in the log. It may not be committed yet; it is once a
    /// later entry is.
    async fn already_changed(&self) -> Result<Outcome, Refusal> {
        self.consensus.commit_blank().await.map(|_| Outcome::Done)
    }

    /// Waits until a learner holds nearly all of the log, and answers: as soon as it is a voter, it may be
    /// needed for every quorum, also for the one that would remove it again.
    async fn wait_caught_up(&self, id: MemberId) -> Result<(), Refusal> {
        let mut voters = self.voters();
        voters.push(id.0);
        let caught_up = |metrics: &RaftMetrics<Types>| {
            let Some(replication) = &metrics.replication else { return true };
            let next = metrics.last_log_index.map_or(0, |index| index + 1);
            let matched = replication.get(&id.0).map_or(0, next_index);
            let is_near = matched > 0 && next.saturating_sub(matched) <= limits::PROMOTE_LAG_MAX;
            is_near && self.consensus.is_answering(metrics, id.0) && self.has_quorum(metrics, &voters)
        };
        match tokio::time::timeout(limits::PROMOTE_CATCH_UP_MAX, self.consensus.reached(caught_up)).await {
            Ok(reached) => Ok(reached?),
            Err(_) => Err(Error::Membership(LEARNER_BEHIND.to_owned()).into()),
        }
    }

    /// Refuses to remove a voter if too few of the others answer: they could commit nothing any more, not
    /// even that it comes back.
    async fn wait_dispensable(&self, id: MemberId) -> Result<(), Refusal> {
        let mut others = self.voters();
        others.retain(|other| *other != id.0);
        let dispensable = |metrics: &RaftMetrics<Types>| self.has_quorum(metrics, &others);
        // A leader that was just elected has not heard of everybody yet.
        match tokio::time::timeout(self.consensus.silence_max, self.consensus.reached(dispensable)).await {
            Ok(reached) => Ok(reached?),
            Err(_) => Err(Error::Unhealthy.into()),
        }
    }

    fn voters(&self) -> Vec<u64> {
        let members = self.consensus.members();
        members.into_iter().filter(|(_, (_, votes))| *votes).map(|(id, _)| id.0).collect()
    }

    /// Whether more than half of these members have answered this leader lately.
    fn has_quorum(&self, metrics: &RaftMetrics<Types>, ids: &[u64]) -> bool {
        ids.iter().filter(|id| self.consensus.is_answering(metrics, **id)).count() * 2 > ids.len()
    }

    async fn change(
        &self,
        action: &'static str,
        change: ChangeMembers<u64, Member>,
        retain: bool,
    ) -> Result<Outcome, Refusal> {
        let raft = self.consensus.raft.clone();
        // openraft writes the second entry of a change from the future that waits for the first. Whoever
        // asked may drop theirs.
        let changing = async move { raft.change_membership(change, retain).await };
        let changing = tokio::spawn(self.consensus.log_filter.apply(changing));
        let changed = changing.await.unwrap_or(Err(RaftError::Fatal(Fatal::Stopped)));
        changed.map(|_| Outcome::Done).map_err(|error| self.consensus.write_refusal(action, error))
    }

    /// If this member leads and the group is in a joint configuration: the index of the entry that began it.
    /// Until the change is completed, every decision needs a quorum of the old voters and one of the new
    /// ones.
    pub(crate) fn joint_since(&self) -> Option<u64> {
        let metrics = self.consensus.metrics.borrow_watched();
        let stored = &metrics.membership_config;
        let is_joint = stored.membership().get_joint_config().len() > 1;
        let at = stored.log_id().as_ref().map(|id| id.index());
        at.filter(|_| is_joint && metrics.state == ServerState::Leader)
    }

    /// Leaves a joint configuration whose leader was lost before it could do so.
    pub(crate) async fn leave_joint(&self) {
        let second = ChangeMembers::AddVoterIds(BTreeSet::new());
        match self.change("ending a change of members", second, false).await {
            Ok(_) => tracing::info!("a change of members that a former leader began is complete"),
            Err(refusal) => tracing::debug!(?refusal, "a change of members could not be completed yet"),
        }
    }
}
