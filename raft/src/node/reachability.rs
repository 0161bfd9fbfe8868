//! Tracks peer reachability in the metrics. The leader also logs changes.

use std::time::Duration;

use tokio::time::Instant;

use crate::member::{MemberId, Status};
use crate::metrics::{Metrics, Reachability};
use crate::state_machine::Term;

/// Periodically checks which members are responding.
pub(super) struct Tracker {
    /// How long a member may be unresponsive before it is considered unreachable.
    silence_max: Duration,
    last_check: Option<Instant>,
    /// The term and start time of this member's leadership, if it is the leader.
    leads: Option<(Term, Instant)>,
}

impl Tracker {
    pub(super) fn new(silence_max: Duration) -> Self {
        Self { silence_max, last_check: None, leads: None }
    }

    /// Updates reachability at most twice per `silence_max`. Call it on every heartbeat. Only the leader logs
    /// changes, because only it hears from all members.
    pub(super) fn observe(&mut self, leads: bool, metrics: &Metrics, status: impl FnOnce() -> Status) {
        let now = Instant::now();
        if self
            .last_check
            .is_some_and(|last_check| now.saturating_duration_since(last_check) < self.silence_max / 2)
        {
            return;
        }
        self.last_check = Some(now);
        let status = status();
        self.leads = match self.leads {
            _ if !leads => None,
            Some((term, since)) if term == status.term => Some((term, since)),
            Some(_) | None => Some((status.term, now)),
        };
        let settled = self.leads.map(|(_, since)| now.saturating_duration_since(since) >= self.silence_max);
        for (id, (member, _)) in status.members.iter().filter(|(id, _)| **id != status.id) {
            let peer = metrics.peer(*id);
            let before = peer.reachability();
            let now = reachability(before, &status, *id, settled);
            peer.set_reachability(now);
            match (before, now) {
                _ if !leads => {}
                (Reachability::Unknown | Reachability::Reachable, Reachability::Unreachable) => {
                    tracing::warn!(member = %id, name = member.name, url = member.peer_url, "peer is unreachable");
                }
                (Reachability::Unreachable, Reachability::Reachable) => {
                    tracing::info!(member = %id, name = member.name, "peer is reachable again");
                }
                _ => {}
            }
        }
    }
}

/// Determines a member's reachability. `settled` is `None` on a follower. On the leader, it is true once all
/// members have had time to respond.
fn reachability(before: Reachability, status: &Status, id: MemberId, settled: Option<bool>) -> Reachability {
    match settled {
        Some(_) if status.responsive.contains(&id) => Reachability::Reachable,
        Some(true) => Reachability::Unreachable,
        Some(false) => before,
        None if status.leader == Some(id) => Reachability::Reachable,
        // Followers track only the leader, so a peer with known reachability must be the leader that was just
        // lost.
        None if status.leader.is_none() && before != Reachability::Unknown => Reachability::Unreachable,
        None => Reachability::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: MemberId = MemberId(1);
    const TWO: MemberId = MemberId(2);

    #[test]
    fn a_leader_knows_of_all_members_and_a_follower_of_its_leader() {
        use Reachability::{Reachable, Unknown, Unreachable};
        let status = |leader, responsive: &[MemberId]| Status {
            leader,
            responsive: responsive.iter().copied().collect(),
            ..Status::default()
        };
        let (leads, follows) = (status(Some(ONE), &[]), status(Some(TWO), &[]));
        for (before, status, settled, expect) in [
            (Unknown, &leads, Some(false), Unknown),
            (Unknown, &leads, Some(true), Unreachable),
            (Reachable, &leads, Some(true), Unreachable),
            (Unreachable, &status(Some(ONE), &[TWO]), Some(false), Reachable),
            (Unknown, &follows, None, Reachable),
            (Reachable, &status(None, &[]), None, Unreachable),
            (Unreachable, &status(None, &[]), None, Unreachable),
            (Unknown, &status(None, &[]), None, Unknown),
            (Unreachable, &status(Some(MemberId(3)), &[]), None, Unknown),
        ] {
            assert_eq!(reachability(before, status, TWO, settled), expect, "{before:?}, {status:?}");
        }
    }
}
