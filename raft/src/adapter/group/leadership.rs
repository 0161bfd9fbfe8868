//! Tracks the current leader, sends heartbeats and transfers leadership. While this member's disk is stalled,
//! it steps aside: it gives up leadership and does not campaign.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::alias::WatchReceiverOf;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::metrics::RaftServerMetrics;
use openraft::{Instant as _, RaftMetrics, ServerState};
use tokio::sync::watch;

use super::consensus::{Consensus, next_index, responded_within};
use super::quorum_contact::QuorumContact;
use crate::adapter::Types;
use crate::error::Error;
use crate::limits;
use crate::member::{self, MemberId};
use crate::request::{Outcome, Refusal};
use crate::state_machine::Term;

/// A cheaply cloneable handle to the leadership state.
#[derive(Clone)]
pub(crate) struct Leadership {
    consensus: Consensus,
    contact: Arc<QuorumContact>,
    /// Whether this member is barred from being the leader because its disk is stalled.
    aside: Arc<AtomicBool>,
}

/// A subscription to leadership and membership changes.
pub(crate) struct Changes {
    server_metrics: WatchReceiverOf<Types, RaftServerMetrics<Types>>,
    reported: Option<RaftServerMetrics<Types>>,
    in_contact: watch::Receiver<bool>,
}

impl Changes {
    /// Waits until the leader or the membership may have changed. Fails if the group has stopped.
    /// Cancel-safe.
    pub(crate) async fn next(&mut self) -> Result<(), Error> {
        loop {
            tokio::select! {
                changed = self.server_metrics.changed() => changed.map_err(|_| Error::Stopped)?,
                changed = self.in_contact.changed() => return changed.map_err(|_| Error::Stopped),
            }
            // On a follower, the time of the last contact changes with every append.
            let now = Some(RaftServerMetrics {
                last_leader_contact: None,
                ..self.server_metrics.borrow_watched().clone()
            });
            if self.reported != now {
                self.reported = now;
                return Ok(());
            }
        }
    }
}

impl Leadership {
    pub(super) fn new(consensus: Consensus, contact: Arc<QuorumContact>) -> Self {
        Self { consensus, contact, aside: Arc::default() }
    }

    pub(in crate::adapter) fn contact(&self) -> &Arc<QuorumContact> {
        &self.contact
    }

    /// Returns this member's current view of the leadership.
    pub(crate) fn now(&self) -> member::Leadership {
        let metrics = self.consensus.server_metrics.borrow_watched();
        let term = Term(metrics.vote.leader_id.term);
        let leader = metrics.current_leader.filter(|_| self.contact.is_in_contact());
        let is_self = metrics.state == ServerState::Leader && leader == Some(metrics.id);
        member::Leadership { leader: leader.map(MemberId), term, is_self }
    }

    /// Whether the leader has lost its quorum, but still sends heartbeats. They keep this member from voting.
    pub(crate) fn follows_without_quorum(&self) -> bool {
        self.contact.heard_only_without_quorum(self.consensus.silence_max)
    }

    pub(crate) fn changes(&self) -> Changes {
        Changes {
            server_metrics: self.consensus.server_metrics.clone(),
            reported: None,
            in_contact: self.contact.subscribe(),
        }
    }

    /// Whether this member is the leader and sole voter, and has applied an entry of its current term. If so,
    /// no other member can have acknowledged a write.
    ///
    /// The metrics may be stale, but that is safe. The result can be invalidated by an entry that adds
    /// voters, or by a vote for another candidate. openraft publishes new metrics after handling either
    /// event, and before a quorum that includes other members can commit, which takes at least one more
    /// message to or from this member.
    pub(super) fn leads_as_only_voter(&self) -> bool {
        if self.is_aside() || self.consensus.failure.check().is_err() {
            return false;
        }
        let own = self.consensus.id.0;
        let metrics = self.consensus.metrics.borrow_watched();
        let leads = metrics.running_state.is_ok()
            && metrics.state == ServerState::Leader
            && metrics.current_leader == Some(own);
        let own_term =
            metrics.last_applied.is_some_and(|id| id.committed_leader_id().term == metrics.current_term);
        let only_voter = match metrics.membership_config.membership().get_joint_config().as_slice() {
            [voters] => voters.len() == 1 && voters.contains(&own),
            _ => false,
        };
        leads && own_term && only_voter
    }

    /// Updates the quorum contact state and, if this member is the leader, sends a heartbeat to all members,
    /// unless each has acknowledged a message that was sent within `recent`. Returns whether this member
    /// leads.
    pub(crate) async fn heartbeat(&self, recent: Duration) -> Result<bool, Error> {
        let only_voter = self.leads_as_only_voter();
        let leads = {
            let metrics = self.consensus.metrics.borrow_watched();
            let leads = metrics.state == ServerState::Leader;
            if leads {
                self.contact.elected(metrics.current_term);
            }
            // A new leader has not heard from all members yet.
            if leads && !self.contact.had_contact_within(self.consensus.silence_max) {
                let voters = metrics.membership_config.membership().voter_ids();
                self.contact.record_silent(voters.filter(|id| !self.consensus.is_responsive(&metrics, *id)));
            }
            // A new leader may be partitioned before any follower has responded. It then has no quorum
            // acknowledgment, so the time since its election is used instead.
            let acked = metrics.last_quorum_acked.as_ref().filter(|_| leads);
            let has_contact = match acked {
                Some(at) => at.into_inner().elapsed() < self.consensus.silence_max,
                None => self.contact.had_contact_within(self.consensus.silence_max),
            };
            self.contact.set_in_contact(has_contact || only_voter);
            leads
        };
        if !leads || self.is_aside() {
            return Ok(false);
        }
        if needs_heartbeat(&self.consensus.metrics.borrow_watched(), recent) {
            let sent = self.consensus.raft.trigger().heartbeat().await;
            sent.map_err(|fatal| self.consensus.fatal(&fatal))?;
        }
        Ok(true)
    }

    /// Stops openraft's heartbeat timer until `wait` completes. Not cancel-safe.
    pub(crate) async fn without_ticks(&self, wait: impl Future<Output = ()>) {
        self.consensus.raft.runtime_config().tick(false);
        wait.await;
        self.consensus.raft.runtime_config().tick(true);
    }

    /// Transfers leadership to the voter `to` and waits until it is the leader.
    pub(super) async fn transfer(&self, to: MemberId) -> Result<Outcome, Refusal> {
        let now = self.now();
        if !now.is_self {
            return Err(Refusal::NotLeader(now.leader));
        }
        if to == self.consensus.id {
            return Ok(Outcome::Done);
        }
        if !self.consensus.members().get(&to).is_some_and(|(_, voter)| *voter) {
            return Err(Error::Membership(format!("member {to} is not a voter")).into());
        }
        let result = self.consensus.raft.trigger().transfer_leader(to.0).await;
        result.map_err(|fatal| self.consensus.fatal(&fatal))?;
        let moved = self.consensus.wait_for_metrics(|metrics| metrics.current_leader == Some(to.0));
        match tokio::time::timeout(limits::TRANSFER_MAX, moved).await {
            Ok(moved) => Ok(moved.map(|()| Outcome::Done)?),
            Err(_) => Err(Error::Membership(format!("member {to} did not take over")).into()),
        }
    }

    /// Returns the responsive voter with the most complete log, excluding this member. `None` if this member
    /// is not the leader.
    pub(super) fn successor(&self) -> Option<MemberId> {
        if !self.now().is_self {
            return None;
        }
        let metrics = self.consensus.metrics.borrow_watched();
        let members = self.consensus.members();
        let others = metrics.replication.iter().flatten().filter(|(id, _)| **id != self.consensus.id.0);
        let fit = others.filter(|(id, _)| {
            members.get(&MemberId(**id)).is_some_and(|(_, voter)| *voter)
                && self.consensus.is_responsive(&metrics, **id)
        });
        fit.max_by_key(|(_, matched)| next_index(matched)).map(|(id, _)| MemberId(*id))
    }

    /// Whether this member is the leader, and no quorum of other members has stored more entries than it has.
    pub(crate) fn leads_and_keeps_up(&self) -> bool {
        let metrics = self.consensus.metrics.borrow_watched();
        let Some(matched) = metrics.replication.as_ref().filter(|_| metrics.state == ServerState::Leader)
        else {
            return false;
        };
        let own = matched.get(&metrics.id).map_or(0, next_index);
        let ahead = matched.iter().filter(|(_, stored)| next_index(stored) > own);
        !self.consensus.is_quorum(&ahead.map(|(id, _)| MemberId(*id)).collect())
    }

    /// Starts a leadership transfer to the most up-to-date responsive voter, if there is one, without waiting
    /// for the result.
    async fn offer(&self) -> Option<MemberId> {
        let successor = self.successor()?;
        match self.consensus.raft.trigger().transfer_leader(successor.0).await {
            Ok(()) => Some(successor),
            Err(fatal) => {
                tracing::debug!(%fatal, "Raft stopped before leadership was transferred");
                None
            }
        }
    }

    /// Transfers leadership before shutdown, so that the other members need not wait for an election timeout.
    /// Best effort, with a timeout.
    pub(crate) async fn hand_over(&self) {
        let Some(successor) = self.offer().await else { return };
        let moved =
            self.consensus.wait_for_metrics(|metrics| metrics.current_leader != Some(self.consensus.id.0));
        if tokio::time::timeout(limits::HAND_OVER_MAX, moved).await.is_err() {
            tracing::info!(%successor, "leadership transfer timed out; the other members will hold an election");
        }
    }

    /// Whether this member has given up leadership and stopped campaigning.
    pub(crate) fn is_aside(&self) -> bool {
        self.aside.load(Ordering::Relaxed)
    }

    /// Gives up leadership and does not campaign until [`resume_elections`](Self::resume_elections). Starts a
    /// leadership transfer, rejects leader-only requests and stops heartbeats, so that the other members hold
    /// an election if the transfer fails.
    pub(crate) async fn step_down(&self) {
        self.aside.store(true, Ordering::Relaxed);
        let config = self.consensus.raft.runtime_config();
        config.elect(false);
        config.heartbeat(false);
        // Use a timeout because the core may also be blocked on the stalled disk.
        if tokio::time::timeout(limits::HAND_OVER_MAX, self.offer()).await.is_err() {
            tracing::info!("could not start a leadership transfer; the other members will hold an election");
        }
    }

    /// Resumes the elections and heartbeats that `step_down` stopped during a disk stall.
    pub(crate) fn resume_elections(&self) {
        let config = self.consensus.raft.runtime_config();
        config.elect(true);
        config.heartbeat(true);
        self.aside.store(false, Ordering::Relaxed);
    }
}

/// Whether a peer has acknowledged no message that was sent within `recent`. Appends count as heartbeats.
fn needs_heartbeat(metrics: &RaftMetrics<Types>, recent: Duration) -> bool {
    metrics
        .heartbeat
        .iter()
        .flatten()
        .any(|(id, _)| *id != metrics.id && !responded_within(metrics, *id, recent))
}

#[cfg(test)]
mod tests {
    use openraft::type_config::TypeConfigExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_heartbeat_is_skipped_only_if_every_peer_has_just_responded() {
        let (recent, old) = (Duration::from_millis(50), Some(Types::now().into()));
        tokio::time::advance(recent).await;
        let (mut metrics, new) = (RaftMetrics::<Types>::new_initial(1), Some(Types::now().into()));
        for (third, is_needed) in [(new, false), (old, true), (None, true)] {
            metrics.heartbeat = Some([(1, None), (2, new), (3, third)].into());
            assert_eq!(needs_heartbeat(&metrics, recent), is_needed);
        }
    }
}
