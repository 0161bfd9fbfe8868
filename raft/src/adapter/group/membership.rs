//! Executes membership changes on the leader, one member at a time. Changes that would lose quorum are
//! rejected.
//!
//! Changing the voters uses joint consensus and takes two log entries (Raft thesis, section 4.3). If the
//! leader fails between them, the next leader completes the change.

use std::collections::{BTreeMap, BTreeSet};

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{Fatal, InitializeError, RaftError};
use openraft::{ChangeMembers, RaftMetrics, ServerState};
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::timeout;

use super::consensus::{Consensus, next_index};
use super::leadership::Leadership;
use crate::adapter::Types;
use crate::error::Error;
use crate::limits;
use crate::member::{Member, MemberId};
use crate::network::Incarnations;
use crate::request::{Outcome, Refusal};

/// etcd's error message for promoting a learner that has not caught up.
const LEARNER_BEHIND: &str = "can only promote a learner member which is in sync with leader";

pub(crate) struct Membership {
    pub(super) consensus: Consensus,
    pub(super) leadership: Leadership,
    /// All members that this member has ever communicated with.
    pub(super) incarnations: Incarnations,
    /// Held from reading the members' descriptions until the change that depends on them is committed.
    pub(super) editing: Mutex<()>,
}

impl Membership {
    /// Initializes the group with its first members.
    pub(crate) async fn initialize(&self, members: BTreeMap<MemberId, Member>) -> Result<(), Error> {
        let members: BTreeMap<u64, Member> = members.into_iter().map(|(id, member)| (id.0, member)).collect();
        match self.consensus.raft.initialize(members).await {
            Ok(()) => Ok(()),
            Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Err(Error::AlreadyInitialized),
            Err(RaftError::APIError(
                error @ (InitializeError::NotInMembers(_) | InitializeError::InvalidMembership(_)),
            )) => Err(Error::Membership(error.to_string())),
            Err(RaftError::Fatal(fatal)) => Err(self.consensus.fatal(&fatal)),
        }
    }

    /// Whether this member has a membership configuration.
    pub(crate) fn is_initialized(&self) -> bool {
        self.consensus.server_metrics.borrow_watched().membership_config.nodes().next().is_some()
    }

    /// Whether this member is a learner (a non-voting member).
    pub(crate) fn is_learner(&self) -> bool {
        // openraft also reports the learner state right after startup, before the member knows whether it is
        // a voter.
        self.consensus.server_metrics.borrow_watched().state == ServerState::Learner
            && self.consensus.members().get(&self.consensus.id).is_some_and(|(_, votes)| !votes)
    }

    /// Returns the voters of the applied membership, unless that is a joint configuration.
    pub(crate) fn settled_voters(&self) -> Option<BTreeSet<MemberId>> {
        match self.consensus.machine.position().membership.voters.as_slice() {
            [voters] => Some(voters.iter().copied().map(MemberId).collect()),
            _ => None,
        }
    }

    /// Whether this member has recorded an incarnation of the member `id`.
    pub(crate) fn has_met(&self, id: MemberId) -> bool {
        self.incarnations.has_met(id)
    }

    /// Adds a learner. It may share its peer URL only with the member that it `replaces`.
    pub(crate) async fn add_learner(
        &self,
        id: MemberId,
        member: Member,
        replaces: Option<MemberId>,
    ) -> Result<Outcome, Refusal> {
        let _editing = self.begin_edit()?;
        if let Some((known, _)) = self.consensus.members().get(&id) {
            if *known == member {
                return self.already_changed().await;
            }
            return Err(Error::Membership(format!(
                "member {id} already exists with a different name or URLs"
            ))
            .into());
        }
        if self.incarnations.has_met(id) {
            let detail = format!("member ID {id} was used before and cannot be reused: choose a new one");
            return Err(Error::Membership(detail).into());
        }
        self.check_new_url(&member.peer_url, replaces)?;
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
        self.change("promoting a learner", ChangeMembers::AddVoterIds(BTreeSet::from([id.0]))).await
    }

    pub(super) async fn remove(&self, id: MemberId) -> Result<Outcome, Refusal> {
        if self.voters() == [id.0] {
            // The message matches etcd.
            let detail = "re-configuration failed due to not enough started members";
            return Err(Error::Membership(detail.to_owned()).into());
        }
        if self.voters().contains(&id.0) {
            self.wait_dispensable(id).await?;
        }
        if id == self.consensus.id
            && let Some(successor) = self.leadership.successor()
        {
            // The leader is removing itself. Transfer leadership first, or in-flight requests would never get
            // a response.
            self.leadership.transfer(successor).await?;
            return Err(Refusal::NotLeader(Some(successor)));
        }
        let ids = BTreeSet::from([id.0]);
        match self.consensus.members().get(&id) {
            None => self.already_changed().await,
            Some((_, true)) => self.change("removing a voter", ChangeMembers::RemoveVoters(ids)).await,
            Some((_, false)) => self.change("removing a learner", ChangeMembers::RemoveNodes(ids)).await,
        }
    }

    /// Replaces a member's description with the result of `edit`.
    pub(super) async fn update(
        &self,
        id: MemberId,
        edit: impl FnOnce(Member) -> Member,
    ) -> Result<Outcome, Refusal> {
        let _editing = self.begin_edit()?;
        let Some((old, _)) = self.consensus.members().remove(&id) else {
            return Err(Error::Membership(format!("member {id} is not known")).into());
        };
        let new = edit(old.clone());
        if new.peer_url != old.peer_url {
            self.check_new_url(&new.peer_url, None)?;
        }
        self.change("updating a member", ChangeMembers::SetNodes(BTreeMap::from([(id.0, new)]))).await
    }

    /// Fails with a retryable error while another edit is in progress, as openraft does.
    fn begin_edit(&self) -> Result<MutexGuard<'_, ()>, Error> {
        self.editing.try_lock().map_err(|_| Error::Overloaded { what: "membership changes" })
    }

    fn check_new_url(&self, url: &str, except: Option<MemberId>) -> Result<(), Error> {
        let members = self.consensus.members();
        match members.iter().any(|(id, (member, _))| Some(*id) != except && member.peer_url == url) {
            true => Err(Error::Membership(Error::PEER_URL_EXISTS.to_owned())),
            false => Ok(()),
        }
    }

    /// Completes a request whose change is already in the log. Commits a no-op entry to ensure that the
    /// change is committed.
    async fn already_changed(&self) -> Result<Outcome, Refusal> {
        self.consensus.commit_blank().await.map(|_| Outcome::Done)
    }

    /// Waits until a learner is responsive and nearly caught up. Once promoted, it may be needed for every
    /// quorum, including the one required to remove it.
    async fn wait_caught_up(&self, id: MemberId) -> Result<(), Refusal> {
        let mut voters = self.voters();
        voters.push(id.0);
        let rounds = async {
            loop {
                let target = log_end(&self.consensus.metrics.borrow_watched());
                let caught_up = |metrics: &RaftMetrics<Types>| {
                    let Some(replication) = &metrics.replication else { return true };
                    let matched = replication.get(&id.0).map_or(0, next_index);
                    is_caught_up(matched, target, log_end(metrics))
                        && self.consensus.is_responsive(metrics, id.0)
                        && self.has_quorum(metrics, &voters)
                };
                let round = timeout(self.consensus.silence_max, self.consensus.wait_for_metrics(caught_up));
                if let Ok(reached) = round.await {
                    return reached;
                }
            }
        };
        let waited = timeout(limits::PROMOTE_CATCH_UP_MAX, rounds).await;
        Ok(waited.map_err(|_| Error::Membership(LEARNER_BEHIND.to_owned()))??)
    }

    /// Fails unless a quorum of the voters other than `id` is responsive. Otherwise, after removing `id`, the
    /// group could not commit anything, not even a change that adds the member back.
    async fn wait_dispensable(&self, id: MemberId) -> Result<(), Refusal> {
        let mut others = self.voters();
        others.retain(|other| *other != id.0);
        let dispensable = |metrics: &RaftMetrics<Types>| self.has_quorum(metrics, &others);
        // Wait, because a newly elected leader has not heard from all members yet.
        let waited = timeout(self.consensus.silence_max, self.consensus.wait_for_metrics(dispensable)).await;
        waited.map_err(|_| Error::Unhealthy)??;
        // A voter that has just returned may fail again. As in etcd, that does not delay the removal of a
        // member that is down, which no quorum includes.
        let stable = |metrics: &RaftMetrics<Types>| {
            let is_stable = |other: &&u64| {
                self.consensus.is_responsive(metrics, **other)
                    && !self.leadership.contact().was_silent(**other)
            };
            match self.consensus.is_responsive(metrics, id.0) {
                true => others.iter().filter(is_stable).count() * 2 > others.len(),
                false => dispensable(metrics),
            }
        };
        let waited = timeout(
            limits::STABLE_CONTACT_MIN + self.consensus.silence_max,
            self.consensus.wait_for_metrics(stable),
        )
        .await;
        Ok(waited.map_err(|_| Error::Unhealthy)??)
    }

    fn voters(&self) -> Vec<u64> {
        let members = self.consensus.members();
        members.into_iter().filter(|(_, (_, votes))| *votes).map(|(id, _)| id.0).collect()
    }

    /// Whether a majority of `ids` has recently responded to this leader.
    fn has_quorum(&self, metrics: &RaftMetrics<Types>, ids: &[u64]) -> bool {
        ids.iter().filter(|id| self.consensus.is_responsive(metrics, **id)).count() * 2 > ids.len()
    }

    async fn change(
        &self,
        action: &'static str,
        change: ChangeMembers<u64, Member>,
    ) -> Result<Outcome, Refusal> {
        let raft = self.consensus.raft.clone();
        // A voter change takes two log entries, and openraft appends the second from within this future.
        // Spawn the future, so that the change completes even if the caller is canceled.
        // Any voter change completes an abandoned removal, so none may retain former voters as learners.
        let changing = async move { raft.change_membership(change, false).await };
        let changing =
            tasks::run_to_completion("membership change", self.consensus.log_filter.apply(changing));
        let changed = changing.await.unwrap_or(Err(RaftError::Fatal(Fatal::Stopped)));
        changed.map(|_| Outcome::Done).map_err(|error| self.consensus.write_refusal(action, error))
    }

    /// Returns the index of the joint configuration entry, if this member is the leader and the group is in
    /// joint consensus. In that state, every decision needs a quorum of both the old and the new voters.
    pub(crate) fn joint_since(&self) -> Option<u64> {
        let metrics = self.consensus.metrics.borrow_watched();
        let stored = &metrics.membership_config;
        let is_joint = stored.membership().get_joint_config().len() > 1;
        let at = stored.log_id().as_ref().map(|id| id.index());
        at.filter(|_| is_joint && metrics.state == ServerState::Leader)
    }

    /// Leaves a joint configuration that a previous leader did not complete.
    pub(crate) async fn leave_joint(&self) {
        let second = ChangeMembers::AddVoterIds(BTreeSet::new());
        match self.change("completing a membership change", second).await {
            Ok(_) => tracing::info!("completed a membership change started by a previous leader"),
            Err(refusal) => tracing::debug!(?refusal, "could not complete the pending membership change yet"),
        }
    }
}

fn log_end(metrics: &RaftMetrics<Types>) -> u64 {
    metrics.last_log_index.map_or(0, |index| index + 1)
}

/// Whether a learner with `matched` entries is near the `end` of the log, or has reached `target`, which was
/// the end at most an election timeout ago (Raft thesis, section 4.2.1). Under sustained writes, a distant
/// learner achieves only the latter.
fn is_caught_up(matched: u64, target: u64, end: u64) -> bool {
    matched > 0 && (matched >= target || end.saturating_sub(matched) <= limits::PROMOTE_LAG_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_learner_that_keeps_pace_is_caught_up() {
        for (matched, target, end, expected) in
            [(0, 1, 1, false), (900, 1000, 1000, true), (999, 1000, 5000, false), (1000, 1000, 5000, true)]
        {
            assert_eq!(is_caught_up(matched, target, end), expected, "{matched}, {target}, {end}");
        }
    }
}
