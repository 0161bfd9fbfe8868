//! Reads and restarts lease timers on the leader, whose timers decide when leases expire.
//!
//! A restart needs no log entry, so it keeps a lease alive while the log is full or slow. Other members do not
//! learn of it. It therefore counts as a renewal only for leases that the next leader gives their full TTL; see
//! [`extend_all`](crate::lease::Deadlines::extend_all).

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use proto::store::{LeaseTimerRequest, members_client::MembersClient};
use raft::MemberId;
use store_client::{Error, LeaseId, Outage};
use tokio::time::Instant;
use tonic::Code;
use tonic::transport::Channel;

use super::Handle;
use crate::limits::LEASE_RESTART_MAX;

const NO_LEADER: Error = Error::Outage(Outage::NoLeader);

/// The state that requests for lease timers share.
#[derive(Default)]
pub(super) struct State {
    /// The connection to the leader. It is replaced after a failure, because the leader's URL or this member's
    /// certificate may have changed.
    connection: Mutex<Option<(MemberId, MembersClient<Channel>)>>,
    /// The last term whose election has extended this member's timers.
    pub(super) extended_term: AtomicU64,
}

impl Handle {
    /// Calls [`own_lease_timer`](Self::own_lease_timer) on the leader. Makes one attempt.
    pub(super) async fn leader_lease_timer(&self, id: LeaseId, renew: bool) -> Result<Option<i64>, Error> {
        let leader = self.leadership_now().leader.ok_or(NO_LEADER)?;
        if leader == self.member_id() {
            return self.own_lease_timer(id, renew).await;
        }
        let mut client = self.leader_client(leader).ok_or(NO_LEADER)?;
        match client
            .lease_timer(LeaseTimerRequest { cluster_id: self.cluster_id(), lease: id.0, renew })
            .await
        {
            Ok(response) => Ok(response.into_inner().ttl_s),
            // A leader of an earlier version renews leases only through the log, which this member also applies.
            Err(status) if status.code() == Code::Unimplemented => {
                Ok(self.machine().deadlines().left_s(id, Instant::now()).filter(|_| !renew))
            }
            Err(status) => {
                *self.shared.lease_timers.connection.lock() = None;
                Err(Error::Unavailable(format!("the leader did not report a lease: {}", status.message())))
            }
        }
    }

    /// Returns the seconds that a lease has left, after restarting its timer if `renew` is set. Returns `None`
    /// if the lease is unknown, or if the renewal needs a log entry. Fails unless this member is the leader.
    pub(crate) async fn own_lease_timer(&self, id: LeaseId, renew: bool) -> Result<Option<i64>, Error> {
        let before = self.leadership_now();
        // Until a new leader has extended its timers, a live lease may appear to be overdue.
        if !before.is_self || self.shared.lease_timers.extended_term.load(Ordering::Acquire) != before.term.0
        {
            return Err(NO_LEADER);
        }
        // Once a quorum has confirmed this leader, any successor starts its timers after the request was sent.
        self.read_index().await?;
        if self.leadership_now() != before {
            return Err(NO_LEADER);
        }
        let (deadlines, now) = (self.machine().deadlines(), Instant::now());
        if !renew {
            return Ok(deadlines.left_s(id, now));
        }
        let survives_election = |ttl_s: &i64| ttl_s.unsigned_abs() <= LEASE_RESTART_MAX.as_secs();
        Ok(deadlines.renew(id, now).filter(survives_election))
    }

    fn leader_client(&self, leader: MemberId) -> Option<MembersClient<Channel>> {
        let mut connection = self.shared.lease_timers.connection.lock();
        if connection.as_ref().is_none_or(|(member, _)| *member != leader) {
            let (member, _) = self.raft().status().members.remove(&leader)?;
            let timeout = Duration::from_millis(2 * self.options().election_timeout_ms);
            // The connection outlives this call, and possibly the caller's runtime.
            let _runtime = self.shared.runtime.enter();
            *connection = Some((leader, self.peers().members_client(&member.peer_url, timeout).ok()?));
        }
        connection.as_ref().map(|(_, client)| client.clone())
    }
}
