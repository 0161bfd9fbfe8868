//! Who leads, and how this member takes part in that: it sends heartbeats, hands the leadership over, and
//! steps aside while it is unfit to lead.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use openraft::alias::WatchReceiverOf;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::metrics::RaftServerMetrics;
use openraft::{Instant as _, ServerState};
use tokio::sync::watch;

use super::consensus::{Consensus, next_index};
use super::quorum_contact::QuorumContact;
use crate::adapter::Types;
use crate::error::Error;
use crate::limits;
use crate::member::{self, MemberId};
use crate::request::{Outcome, Refusal};
use crate::state_machine::Term;

/// Cheap to clone; all clones are one.
#[derive(Clone)]
pub(crate) struct Leadership {
    consensus: Consensus,
    contact: Arc<QuorumContact>,
    /// Whether this member must not lead, because its disk hangs.
    aside: Arc<AtomicBool>,
}

/// Follows changes of the leadership and of the membership.
pub(crate) struct Changes {
    server_metrics: WatchReceiverOf<Types, RaftServerMetrics<Types>>,
    in_contact: watch::Receiver<bool>,
}

impl Changes {
    /// Returns when who leads, or who is a member, may have changed; an error when the group has ended.
    /// Cancel-safe.
    pub(crate) async fn next(&mut self) -> Result<(), Error> {
        tokio::select! {
            changed = self.server_metrics.changed() => changed.map_err(|_| Error::Stopped),
            changed = self.in_contact.changed() => changed.map_err(|_| Error::Stopped),
        }
    }
}

impl Leadership {
    pub(super) fn new(consensus: Consensus) -> Self {
        Self { consensus, contact: Arc::new(QuorumContact::new()), aside: Arc::default() }
    }

    pub(in crate::adapter) fn contact(&self) -> &Arc<QuorumContact> {
        &self.contact
    }

    /// Who leads, as far as this member knows.
    pub(crate) fn now(&self) -> member::Leadership {
        let metrics = self.consensus.server_metrics.borrow_watched();
        let term = Term(metrics.vote.leader_id.term);
        let leader = metrics.current_leader.filter(|_| self.contact.is_in_contact());
        let is_self = metrics.state == ServerState::Leader && leader == Some(metrics.id);
        member::Leadership { leader: leader.map(MemberId), term, is_self }
    }

    pub(crate) fn changes(&self) -> Changes {
        Changes {
            server_metrics: self.consensus.server_metrics.clone(),
            in_contact: self.contact.subscribe(),
        }
    }

    /// Whether this member leads, has applied an entry of its own term, and is the only voter. Then no other
    /// member can have acknowledged anything.
    ///
    /// The metrics may be older than the messages that openraft has handled since. But openraft publishes
    /// them after it has handled an entry that makes others voters, or a vote for another candidate, and
    /// before anything can follow from that: a quorum that includes other members commits only after one more
    /// message from or to this member.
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

    /// As the leader, sends a heartbeat to every member. Returns whether it did. Also notes whether this
    /// member is still in contact with a quorum.
    pub(crate) async fn heartbeat(&self) -> Result<bool, Error> {
        let only_voter = self.leads_as_only_voter();
        let leads = {
            let metrics = self.consensus.metrics.borrow_watched();
            let leads = metrics.state == ServerState::Leader;
            if leads {
                self.contact.elected(metrics.current_term);
            }
            // A leader may lose the others before anybody has answered it.
            let acked = metrics.last_quorum_acked.as_ref().filter(|_| leads);
            let heard = match acked {
                Some(at) => at.into_inner().elapsed() < self.consensus.silence_max,
                None => self.contact.heard_within(self.consensus.silence_max),
            };
            self.contact.set_in_contact(heard || only_voter);
            leads
        };
        if !leads || self.is_aside() {
            return Ok(false);
        }
        let sent = self.consensus.raft.trigger().heartbeat().await;
        sent.map_err(|fatal| self.consensus.fatal(&fatal))?;
        Ok(true)
    }

    /// Stops openraft's election and heartbeat timers until `wait` completes. Not cancel-safe.
    pub(crate) async fn without_ticks(&self, wait: impl Future<Output = ()>) {
        self.consensus.raft.runtime_config().tick(false);
        wait.await;
        // Otherwise `step_back_in` restarts them.
        if !self.is_aside() {
            self.consensus.raft.runtime_config().tick(true);
        }
    }

    /// Hands the leadership to `to`, which must be a voter, and returns once it leads.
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
        let asked = self.consensus.raft.trigger().transfer_leader(to.0).await;
        asked.map_err(|fatal| self.consensus.fatal(&fatal))?;
        let moved = self.consensus.reached(|metrics| metrics.current_leader == Some(to.0));
        match tokio::time::timeout(limits::TRANSFER_MAX, moved).await {
            Ok(moved) => Ok(moved.map(|()| Outcome::Done)?),
            Err(_) => Err(Error::Membership(format!("member {to} did not take over")).into()),
        }
    }

    /// If this member leads: of the other voters that answer, the one that holds most of the log.
    pub(super) fn successor(&self) -> Option<MemberId> {
        if !self.now().is_self {
            return None;
        }
        let metrics = self.consensus.metrics.borrow_watched();
        let members = self.consensus.members();
        let others = metrics.replication.iter().flatten().filter(|(id, _)| **id != self.consensus.id.0);
        let fit = others.filter(|(id, _)| {
            members.get(&MemberId(**id)).is_some_and(|(_, voter)| *voter)
                && self.consensus.is_answering(&metrics, **id)
        });
        fit.max_by_key(|(_, matched)| next_index(matched)).map(|(id, _)| MemberId(*id))
    }

    /// Asks the successor to take over, if there is one. Whether it did shows in the metrics.
    async fn offer(&self) -> Option<MemberId> {
        let successor = self.successor()?;
        match self.consensus.raft.trigger().transfer_leader(successor.0).await {
            Ok(()) => Some(successor),
            Err(fatal) => {
                tracing::debug!(%fatal, "the group ended before its leadership was handed over");
                None
            }
        }
    }

    /// Before this member stops: hands the leadership over, so that the others need not wait for an election
    /// timeout. Tries for a bounded time.
    pub(crate) async fn hand_over(&self) {
        let Some(successor) = self.offer().await else { return };
        let moved = self.consensus.reached(|metrics| metrics.current_leader != Some(self.consensus.id.0));
        if tokio::time::timeout(limits::HAND_OVER_MAX, moved).await.is_err() {
            tracing::info!(%successor, "the leadership was not taken over; the others will elect");
        }
    }

    /// Whether this member has stepped aside.
    pub(super) fn is_aside(&self) -> bool {
        self.aside.load(Ordering::Relaxed)
    }

    /// Stops leading, and does not stand for election until [`step_back_in`](Self::step_back_in): hands the
    /// leadership over, refuses what only a leader can do, and sends no heartbeats, so that the others elect
    /// a leader if the successor does not take over.
    pub(crate) async fn step_aside(&self) {
        self.aside.store(true, Ordering::Relaxed);
        let config = self.consensus.raft.runtime_config();
        config.elect(false);
        config.heartbeat(false);
        // Ticks serve only elections and heartbeats. While openraft's core waits for the disk, they would
        // fill the queue that the core itself writes to afterwards.
        config.tick(false);
        // The core may be waiting for the same disk.
        if tokio::time::timeout(limits::HAND_OVER_MAX, self.offer()).await.is_err() {
            tracing::info!("the leadership could not be offered; the others will elect");
        }
    }

    /// Takes part as any other member again.
    pub(crate) fn step_back_in(&self) {
        let config = self.consensus.raft.runtime_config();
        config.elect(true);
        config.heartbeat(true);
        config.tick(true);
        self.aside.store(false, Ordering::Relaxed);
    }
}
