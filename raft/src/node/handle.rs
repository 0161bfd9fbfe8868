//! The request API of a member.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_recursion::async_recursion as boxed;
use bytes::Bytes;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;
use tonic::Code;

use crate::error::Error;
use crate::limits;
use crate::member::{Leadership, Member, MemberId, Proposed, Status};
use crate::metrics::Metrics;
use crate::options::Options;
use crate::record::Patch;
use crate::request::{Outcome, Refusal, Request, Urgency};
use crate::routing::Router;
use crate::routing::read_index::ReadQueue;
use crate::state_machine::{LogIndex, Term};

/// A cheaply cloneable handle for sending requests to a member, whether or not it is the leader.
#[derive(Clone)]
pub struct Handle {
    router: Router,
    reads: ReadQueue,
    proposals: Arc<Semaphore>,
    short_of_space: watch::Sender<bool>,
    pub(super) is_leader_unreachable: Arc<AtomicBool>,
    /// The last entry of the log when this member started.
    last_at_start: Option<u64>,
    limits: Limits,
    metrics: Metrics,
}

#[derive(Clone, Copy)]
struct Limits {
    command_bytes_max: usize,
    propose: Duration,
    read: Duration,
    leader_wait: Duration,
    silence: Duration,
}

impl Handle {
    pub(crate) fn new(
        router: Router,
        reads: ReadQueue,
        short_of_space: watch::Sender<bool>,
        last_at_start: Option<u64>,
        options: &Options,
        metrics: Metrics,
    ) -> Self {
        let limits = Limits {
            command_bytes_max: options.command_bytes_max,
            propose: Duration::from_millis(options.propose_timeout_ms),
            read: Duration::from_millis(options.read_timeout_ms),
            leader_wait: Duration::from_millis(options.leader_wait_ms),
            silence: Duration::from_millis(options.election_timeout_max_ms),
        };
        let proposals = Arc::new(Semaphore::new(limits::PROPOSALS_MAX));
        let is_leader_unreachable = Arc::default();
        Self {
            router,
            reads,
            proposals,
            short_of_space,
            is_leader_unreachable,
            last_at_start,
            limits,
            metrics,
        }
    }

    /// Initializes the group's membership. Call it once per cluster, on a member listed in `members`. Fails
    /// with [`Error::AlreadyInitialized`] if this member already has log entries or has voted.
    #[boxed]
    pub async fn initialize(&self, members: BTreeMap<MemberId, Member>) -> Result<(), Error> {
        self.router.group.membership.initialize(members).await
    }

    /// Whether this member has a membership configuration, from initialization or from a leader.
    pub fn is_initialized(&self) -> bool {
        self.router.group.membership.is_initialized()
    }

    /// Replicates a command and returns the response of the leader's state machine. The command's buffer is
    /// shared, not copied.
    ///
    /// A [retryable](Error::is_retryable) error means that the command was not proposed. [`Error::Unknown`]
    /// means that it may have been applied or may still be. Dropping the future does not cancel the command.
    pub async fn propose(&self, command: Bytes) -> Result<Proposed, Error> {
        self.propose_with(command, Urgency::Immediate).await
    }

    /// Like [`propose`](Self::propose), with a choice of whether the command may wait for others.
    pub async fn propose_with(&self, command: Bytes, urgency: Urgency) -> Result<Proposed, Error> {
        let (size, limit) = (command.len(), self.limits.command_bytes_max);
        if size > limit {
            return Err(Error::TooLarge { size, limit });
        }
        if self.router.group.consensus.apply_backlog() > limits::APPLY_BACKLOG_MAX {
            return Err(Error::Overloaded { what: "unapplied entries" });
        }
        let permit = self.proposals.try_acquire();
        let _permit = permit.map_err(|_| Error::Overloaded { what: "proposals" })?;
        let outcome = self.execute(Request::Propose(command, urgency), self.limits.propose).await;
        match outcome.inspect_err(|_| self.metrics.proposal_failed())? {
            Outcome::Applied { id, response } => {
                Ok(Proposed { index: LogIndex(id.index), term: Term(id.term), response })
            }
            Outcome::ReadIndex(_) | Outcome::Done => Err(Error::Unknown {
                action: "proposing a command",
                detail: "unexpected response type from the leader".into(),
            }),
        }
    }

    /// Sets a function that may add one command to the end of each batch that this member appends as the
    /// leader. That command needs no sync of its own, and its outcome is not reported. The function must not
    /// block. Only the first call has an effect.
    pub fn set_batch_trailer(&self, trailer: impl Fn() -> Option<Bytes> + Send + Sync + 'static) {
        self.router.group.proposals.set_trailer(Box::new(trailer));
    }

    /// Waits until the local state machine has applied every command that any member acknowledged before this
    /// call (invariant S4). A quorum confirms the leader each time, unless it is the sole voter, so
    /// correctness does not depend on clocks. Cancel-safe.
    pub async fn read_index(&self) -> Result<LogIndex, Error> {
        if let Some(index) = self.router.group.reads.index_as_only_voter() {
            return Ok(LogIndex(index));
        }
        let until = Instant::now() + self.limits.read;
        let index = self.reads.index(until).await?;
        self.router.group.reads.wait_applied(index, until).await?;
        Ok(LogIndex(index))
    }

    /// Whether this member is the leader, has applied all acknowledged commands, and has no peers, not even
    /// learners. In that case, state that only this member needs can bypass the log.
    pub fn is_whole_group(&self) -> bool {
        self.router.group.reads.is_whole_group()
    }

    /// Whether this member is a learner (a non-voting member).
    pub fn is_learner(&self) -> bool {
        self.router.group.membership.is_learner()
    }

    /// Returns the voters of the last applied membership, or `None` in the middle of a change of voters.
    /// [`status`](Self::status) lists a new voter earlier, while the quorum still depends on the old voters.
    pub fn settled_voters(&self) -> Option<BTreeSet<MemberId>> {
        self.router.group.membership.settled_voters()
    }

    /// Whether another member is known to have run. If so, it cannot start again with an empty log.
    pub fn has_met(&self, id: MemberId) -> bool {
        self.router.group.membership.has_met(id)
    }

    /// Waits until the state machine has applied all entries that were in the log at startup. Some may never
    /// commit, so this also returns after `within` or when the member stops. Cancel-safe.
    pub async fn replayed(&self, within: Duration) {
        if let Some(last) = self.last_at_start {
            drop(self.router.group.reads.wait_applied(last, Instant::now() + within).await);
        }
    }

    /// Returns this member's metrics.
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// The number of in-flight proposals made through this member.
    pub fn proposals_pending(&self) -> usize {
        limits::PROPOSALS_MAX - self.proposals.available_permits()
    }

    /// Subscribes to the current leadership and its changes.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.router.leadership.clone()
    }

    /// Returns this member's current view of itself and the group.
    pub fn status(&self) -> Status {
        self.router.group.status()
    }

    /// Waits until the members differ from those in an earlier [`status`](Self::status). Fails with
    /// [`Error::Stopped`] if this member stops first. Cancel-safe.
    pub async fn members_changed(&self, since: &Status) -> Result<(), Error> {
        let group = &self.router.group;
        let mut changes = group.leadership.changes();
        while group.consensus.members() == since.members {
            changes.next().await?;
        }
        Ok(())
    }

    /// Adds a non-voting member, whose ID must never have been used before. Does nothing if the same member
    /// already exists. Fails if another member has its peer URL.
    pub async fn add_learner(&self, id: MemberId, member: Member) -> Result<(), Error> {
        self.change(Request::AddLearner(id, member)).await
    }

    /// Like [`add_learner`](Self::add_learner), but the learner may have the peer URL of the member `old`, which
    /// the caller removes next. Fails with [`Error::NoLeader`] unless this member is the leader.
    pub async fn add_replacement(&self, id: MemberId, member: Member, old: MemberId) -> Result<(), Error> {
        let adding = self.router.group.membership.add_learner(id, member, Some(old));
        match tokio::time::timeout(self.limits.propose, adding).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(Refusal::NotLeader(_))) => Err(Error::NoLeader),
            Ok(Err(Refusal::Failed(error))) => Err(error),
            Err(_) => Err(Error::Unknown { action: "adding a learner", detail: "timed out".into() }),
        }
    }

    /// Promotes a learner to voter once it has caught up. Does nothing if it is already a voter.
    pub async fn promote(&self, id: MemberId) -> Result<(), Error> {
        self.change(Request::Promote(id)).await
    }

    /// Removes a voter or learner, whose ID must not be reused. Does nothing if it is not a member.
    pub async fn remove(&self, id: MemberId) -> Result<(), Error> {
        // The leader first waits for the other voters to respond, and then for their contact to be stable.
        let wait = limits::STABLE_CONTACT_MIN + 2 * self.limits.silence;
        self.execute(Request::Remove(id), self.limits.propose + wait).await.map(drop)
    }

    /// Updates a member's name and URLs.
    pub async fn update(&self, id: MemberId, member: Member) -> Result<(), Error> {
        self.change(Request::Update(id, member)).await
    }

    /// Changes a member's peer URL, without undoing a concurrent change of its other fields.
    pub async fn set_peer_url(&self, id: MemberId, peer_url: String) -> Result<(), Error> {
        self.patch(id, Patch::PeerUrl(peer_url)).await
    }

    /// Changes a member's name and client URLs, without undoing a concurrent change of its peer URL.
    pub async fn set_attributes(
        &self,
        id: MemberId,
        name: String,
        client_urls: Vec<String>,
    ) -> Result<(), Error> {
        self.patch(id, Patch::Attributes { name, client_urls }).await
    }

    /// Transfers leadership to a voter and waits until it is the leader.
    pub async fn transfer_leadership(&self, to: MemberId) -> Result<(), Error> {
        self.change(Request::TransferLeadership(to)).await
    }

    /// Flushes the local state machine so that earlier log entries can be purged.
    pub async fn snapshot(&self) -> Result<(), Error> {
        self.router.group.compaction.snapshot(self.limits.propose).await
    }

    /// Reports whether disk space is low. While it is, flushed entries are retained only in the newest
    /// segment regardless of [`Options`], so lagging members are more likely to need a snapshot. Each call
    /// with `true` triggers another flush attempt.
    pub fn set_low_disk_space(&self, short: bool) {
        self.short_of_space.send_replace(short);
    }

    /// Compresses this member's log on disk, from the next write until the member stops. Versions without this
    /// method take such a log for a damaged one, so call it only once they can no longer open the state machine.
    pub fn enable_log_compression(&self) {
        if let Some(log) = self.router.group.log.upgrade() {
            log.enable_compression();
        }
    }

    /// Reports whether the application cannot reach a service that only the leader provides. If a quorum of
    /// followers reports this for an election timeout, they elect another leader.
    pub fn set_leader_unreachable(&self, is_unreachable: bool) {
        self.is_leader_unreachable.store(is_unreachable, Ordering::Relaxed);
    }

    #[boxed]
    async fn patch(&self, id: MemberId, patch: Patch) -> Result<(), Error> {
        match self.change(Request::Patch(id, patch.clone())).await {
            // A leader of an earlier version cannot decode the request, and needs the whole description.
            Err(Error::Unknown { detail, .. }) if detail.starts_with(Code::InvalidArgument.description()) => {
                self.read_index().await?;
                let found = self.status().members.remove(&id);
                let (old, _) = found.ok_or_else(|| Error::Membership(format!("member {id} is not known")))?;
                self.update(id, patch.apply(old)).await
            }
            changed => changed,
        }
    }

    async fn change(&self, request: Request) -> Result<(), Error> {
        self.execute(request, self.limits.propose + limits::PROMOTE_CATCH_UP_MAX).await.map(drop)
    }

    async fn execute(&self, request: Request, within: Duration) -> Result<Outcome, Error> {
        let now = Instant::now();
        self.router.execute(request, now + self.limits.leader_wait, now + within).await
    }
}
