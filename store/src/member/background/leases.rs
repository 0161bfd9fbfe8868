//! Lease expiration.
//!
//! Every member tracks each lease's remaining TTL, counted from when it applied the last
//! renewal, because it may become the leader. Only the leader proposes expirations. The clocks of
//! different members are never compared.

use std::sync::atomic::Ordering;

use tokio::time::{Duration, Instant};

use super::super::Handle;
use super::read;
use crate::Error;
use crate::limits::{
    LEASE_IDLE_TICK, LEASE_KEYS_PER_COMMAND_MAX, LEASE_TICK_MS, LEASES_PAUSE, LEASES_PER_COMMAND_MAX,
};
use crate::machine::command::Command;

/// On the leader, proposes the expiration of overdue leases.
pub async fn expire(member: Handle) -> Result<(), Error> {
    let mut leadership = member.leadership();
    let (mut term, mut pause) = (None, Duration::ZERO);
    let grace = Duration::from_millis(member.options().election_timeout_ms);
    let mut leader_seen_at = Instant::now();
    loop {
        tokio::time::sleep(pause).await;
        pause = Duration::from_millis(LEASE_TICK_MS);
        // The cluster may have been leaderless while this task waited for a proposal.
        if leadership.has_changed().unwrap_or(false) {
            term = None;
        }
        let now = *leadership.borrow_and_update();
        let deadlines = member.machine().deadlines();
        if now.leader.is_none() {
            // Clients cannot renew leases while there is no leader, so all leases are extended once a leader
            // is elected.
            term = None;
            continue;
        }
        if term.replace(now.term) != Some(now.term) {
            deadlines.extend_all(Instant::now(), leader_seen_at.elapsed(), grace);
            member.shared.lease_timers.extended_term.store(now.term.0, Ordering::Release);
        }
        leader_seen_at = Instant::now();
        if !now.is_self || member.maintenance().is_cluster_corrupt() {
            continue;
        }
        let mut leases = loop {
            match deadlines.due(Instant::now(), LEASES_PER_COMMAND_MAX) {
                Some(leases) => break leases,
                None => tokio::task::yield_now().await,
            }
        };
        if leases.is_empty() {
            if member.raft().is_whole_group() && !deadlines.may_be_due_by(Instant::now() + LEASE_IDLE_TICK) {
                pause = LEASE_IDLE_TICK;
            }
            continue;
        }
        // An election makes a minute's worth of leases due at once. Their keys must not stall other writes.
        let due = leases.len();
        if due > 1 {
            let ids = leases.iter().map(|(id, _)| *id).collect();
            let within = read(&member, move |machine| machine.leases_within(ids, LEASE_KEYS_PER_COMMAND_MAX));
            leases.truncate(within.await?.max(1));
        }
        let (count, proposed_at) = (leases.len(), Instant::now());
        let expire = Command::LeaseExpire { term: now.term.0, leases };
        match member.propose(&expire).await {
            Ok(_) => {
                tracing::debug!(count, "leases expired");
                if count < due || count == LEASES_PER_COMMAND_MAX {
                    // Leave other writes as much time as this command took.
                    pause = proposed_at.elapsed().clamp(LEASES_PAUSE, pause);
                }
            }
            // The next iteration retries the same leases.
            Err(error) => tracing::info!(count, %error, "failed to expire leases; will retry"),
        }
    }
}
