//! Granting, renewing and revoking leases.
//!
//! The leader decides when a lease expires; see [`background`](super::background).

use std::pin::pin;
use std::time::Duration;

use store_client::{Error, Lease, LeaseId, Revision, validate};
use tokio::time::{Instant, timeout, timeout_at};

use super::Handle;
use super::auth_retry::retry_if_auth_changes;
use crate::limits::{LEADER_WAIT_MARGIN_MS, LEASE_LOG_WAIT, LEASE_TTL_ELECTIONS_MIN, LEASES_MAX};
use crate::machine::command::Command;

/// The lease API of a member.
#[derive(Clone, Copy)]
pub struct Leases<'a> {
    member: &'a Handle,
}

impl<'a> Leases<'a> {
    pub(super) fn of(member: &'a Handle) -> Self {
        Self { member }
    }

    /// Ids of all leases, in the order in which they expire.
    pub async fn list(self) -> Result<Vec<LeaseId>, Error> {
        retry_if_auth_changes!(self.member, |member| {
            member.read_index().await?;
            let (machine, caller) = (member.machine().clone(), member.caller().clone());
            member.run_read(move || machine.leases(&caller)).await
        })
    }

    pub(super) async fn grant(self, id: LeaseId, ttl_s: i64) -> Result<Lease, Error> {
        validate::lease_grant(ttl_s)?;
        self.member.maintenance().check_space().await?;
        if self.member.machine().deadlines().count() >= LEASES_MAX {
            return Err(Error::Unavailable(format!("limit of {LEASES_MAX} leases reached")));
        }
        let ttl_s_min = self.member.options().election_timeout_ms as f64 * LEASE_TTL_ELECTIONS_MIN / 1000.0;
        let ttl_s = ttl_s.max(ttl_s_min.ceil() as i64);
        // Choose the ID before proposing, because all members must apply the same ID.
        let id = if id.0 == 0 { LeaseId(rand::random_range(1..i64::MAX)) } else { id };
        self.member.propose_for_revision(&Command::LeaseGrant { id, ttl_s }).await?;
        Ok(Lease { id, granted_ttl_s: ttl_s, ttl_s, keys: Vec::new() })
    }

    pub(super) async fn revoke(self, id: LeaseId) -> Result<Revision, Error> {
        self.member.propose_for_revision(&Command::LeaseRevoke(id)).await
    }

    pub(super) async fn keep_alive(self, id: LeaseId) -> Result<Lease, Error> {
        self.member.check_running()?;
        if self.member.auth().is_required() {
            retry_if_auth_changes!(self.member, |member| {
                let (machine, caller) = (member.machine().clone(), member.caller().clone());
                member.run_read(move || machine.check_renewal(&caller, id)).await
            })?;
        }
        let ttl_s = match self.renew_in_memory(id) {
            Some(ttl_s) => ttl_s,
            None => self.renew_in_cluster(id).await?,
        };
        Ok(Lease { id, granted_ttl_s: ttl_s, ttl_s, keys: Vec::new() })
    }

    /// Renews a lease without a log entry in a single-member cluster. No peer needs the renewal, and a
    /// restart resets all TTLs anyway.
    fn renew_in_memory(self, id: LeaseId) -> Option<i64> {
        let machine = self.member.machine();
        let is_alone = self.member.raft().is_whole_group();
        let ttl_s = is_alone.then(|| machine.deadlines().renew(id, Instant::now())).flatten()?;
        machine.metrics().leases_renewed.inc();
        Some(ttl_s)
    }

    /// Repeats a renewal until the request times out, so that clients do not notice a change of the leader.
    async fn renew_in_cluster(self, id: LeaseId) -> Result<i64, Error> {
        let until = Instant::now() + self.member.options().request_timeout();
        let has_time = || Instant::now() + Duration::from_millis(LEADER_WAIT_MARGIN_MS) < until;
        let mut backoff = retry::FAILOVER.backoff();
        loop {
            match timeout_at(until, self.renew_once(id)).await {
                Ok(Err(error)) if error.is_retryable() && has_time() && !self.member.is_stopped() => {}
                Ok(result) => return result,
                Err(_elapsed) => return Err(Error::Timeout("the renewal was not confirmed".to_owned())),
            }
            backoff.wait().await;
        }
    }

    /// Renews a lease through the log or, if the log is full or slow, on the leader alone.
    async fn renew_once(self, id: LeaseId) -> Result<i64, Error> {
        let mut logged = pin!(self.member.shared.lease_renewals.renew(id));
        let refusal = match timeout(LEASE_LOG_WAIT, &mut logged).await {
            Ok(result @ (Ok(_) | Err(Error::LeaseNotFound))) => return result,
            Ok(Err(refusal)) => refusal,
            Err(_elapsed) => {
                // Boxed so that these rare paths do not inflate the future of every renewal.
                return tokio::select! {
                    biased;
                    result = logged => result,
                    Some(ttl_s) = Box::pin(self.ask_leader(id, true)) => Ok(ttl_s),
                };
            }
        };
        match Box::pin(self.member.leader_lease_timer(id, true)).await {
            Ok(Some(ttl_s)) => Ok(ttl_s),
            // A full log is final only once a leader has declined the renewal too.
            Err(error) if !refusal.is_retryable() => Err(error),
            Ok(None) | Err(_) => Err(refusal),
        }
    }

    /// Repeats [`Handle::leader_lease_timer`] until a leader responds.
    async fn ask_leader(self, id: LeaseId, renew: bool) -> Option<i64> {
        let mut backoff = retry::FAILOVER.backoff();
        loop {
            match self.member.leader_lease_timer(id, renew).await {
                Ok(left_s) => return left_s,
                Err(_) => backoff.wait().await,
            }
        }
    }

    /// Asks the leader how many seconds a lease has left. This member's own timer may have started late, as it
    /// does after a restart.
    async fn left_s(self, id: LeaseId) -> Result<i64, Error> {
        let ask = async { self.ask_leader(id, false).await.unwrap_or(0) };
        let within = Duration::from_millis(self.member.options().request_timeout_ms());
        let asked = self.member.until_stopped(timeout(within, Box::pin(ask))).await?;
        asked.map_err(|_| Error::Timeout("the leader did not report the lease's time to live".to_owned()))
    }

    pub(super) async fn time_to_live(self, id: LeaseId, keys: bool) -> Result<Lease, Error> {
        let found = retry_if_auth_changes!(self.member, |member| {
            member.read_index().await?;
            let (machine, caller) = (member.machine().clone(), member.caller().clone());
            member.run_read(move || machine.lease(&caller, id, keys)).await
        })?;
        Ok(match found {
            None => Lease { id, granted_ttl_s: 0, ttl_s: -1, keys: Vec::new() },
            Some((record, keys)) => {
                Lease { id, granted_ttl_s: record.granted_ttl_s, ttl_s: self.left_s(id).await?, keys }
            }
        })
    }
}
