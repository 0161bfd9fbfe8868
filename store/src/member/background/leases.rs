//! Ends leases that expire.
//!
//! Each member counts how long a lease has left, from when it hears of the last renewal, because clients ask any member
//! for that. But only the leader proposes to end one. Clocks are never compared.

use tokio::time::{Duration, Instant};

use super::super::Handle;
use crate::Error;
use crate::limits::{LEASE_IDLE_TICK, LEASE_TICK_MS, LEASES_PAUSE, LEASES_PER_COMMAND_MAX};
use crate::machine::command::Command;

/// As the leader, proposes the end of leases that have expired.
pub async fn expire(member: Handle) -> Result<(), Error> {
    let mut leadership = member.leadership();
    let (mut term, mut pause) = (None, Duration::ZERO);
    loop {
        tokio::time::sleep(pause).await;
        pause = Duration::from_millis(LEASE_TICK_MS);
        // There may have been no leader while this waited for a proposal.
        if leadership.has_changed().unwrap_or(false) {
            term = None;
        }
        let now = *leadership.borrow_and_update();
        let deadlines = member.machine().deadlines();
        if now.leader.is_none() {
            // Clients cannot renew their leases meanwhile, so all get their full time again under the next leader.
            term = None;
        } else if term.replace(now.term) != Some(now.term) {
            deadlines.extend_all(Instant::now());
        }
        if !now.is_self {
            continue;
        }
        let leases = loop {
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
        let count = leases.len();
        let expire = Command::LeaseExpire { term: now.term.0, leases };
        match member.propose(&expire).await {
            Ok(_) => {
                tracing::debug!(count, "leases have ended");
                if count == LEASES_PER_COMMAND_MAX {
                    pause = LEASES_PAUSE;
                }
            }
            // They are still expired at the next turn.
            Err(error) => tracing::info!(count, %error, "leases could not be ended yet"),
        }
    }
}
