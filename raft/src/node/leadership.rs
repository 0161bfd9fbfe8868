//! Publishes leadership and membership changes to the other components, and logs each leadership change once.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::watch;

use crate::adapter::group::Group;
use crate::member::{Leadership, Member, MemberId};
use crate::metrics::Metrics;
use crate::network::Peers;

/// A guard that publishes "no leader" when it is dropped, including when the task is aborted.
struct Publisher(watch::Sender<Leadership>);

impl Drop for Publisher {
    fn drop(&mut self) {
        self.0.send_modify(|known| *known = Leadership { leader: None, is_self: false, ..*known });
    }
}

/// Publishes changes until the group stops.
pub(super) async fn follow(
    group: Arc<Group>,
    peers: Peers,
    leadership: watch::Sender<Leadership>,
    metrics: Metrics,
) {
    let publisher = Publisher(leadership);
    let mut changes = group.leadership.changes();
    let mut before = Leadership::default();
    loop {
        let members = group.consensus.members();
        for (id, (member, _)) in &members {
            peers.set_url(*id, &member.peer_url);
        }
        if !members.is_empty() {
            peers.retain(|id| members.contains_key(&id));
            metrics.retain(|id| members.contains_key(&id));
        }
        let now = group.leadership.now();
        if is_new_leader(before, now) {
            metrics.leader_changed();
        }
        log_change(before, now, &members, group.consensus.id);
        before = now;
        publisher.0.send_if_modified(|known| {
            let modified = *known != now;
            *known = now;
            modified
        });
        if changes.next().await.is_err() {
            return;
        }
    }
}

/// Whether a leader was elected or has returned. As in etcd, it may be the previous leader.
fn is_new_leader(before: Leadership, now: Leadership) -> bool {
    now.leader.is_some() && (now.leader, now.term) != (before.leader, before.term)
}

/// A leadership change from one member's point of view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    /// This member was elected.
    Elected,
    /// This member is no longer the leader. Holds the new leader, if known.
    SteppedDown(Option<MemberId>),
    /// Another member became the leader.
    NewLeader(MemberId),
    /// This member lost contact with the given leader and knows no other.
    LeaderLost(MemberId),
}

fn change(before: Leadership, now: Leadership) -> Option<Change> {
    match (before.is_self, now.is_self) {
        (true, true) => None,
        (false, true) => Some(Change::Elected),
        (true, false) => {
            Some(Change::SteppedDown(now.leader.filter(|leader| Some(*leader) != before.leader)))
        }
        (false, false) if before.leader == now.leader => None,
        (false, false) => match (before.leader, now.leader) {
            (_, Some(leader)) => Some(Change::NewLeader(leader)),
            (Some(leader), None) => Some(Change::LeaderLost(leader)),
            (None, None) => None,
        },
    }
}

fn log_change(
    before: Leadership,
    now: Leadership,
    members: &BTreeMap<MemberId, (Member, bool)>,
    own: MemberId,
) {
    let name = |id: MemberId| members.get(&id).map_or("", |(member, _)| member.name.as_str());
    let term = now.term.0;
    match change(before, now) {
        None => {}
        Some(Change::Elected) => {
            tracing::info!(member = %own, name = name(own), term, "this member became the leader");
        }
        Some(Change::SteppedDown(Some(leader))) => {
            tracing::info!(%leader, name = name(leader), term, "this member stepped down for a new leader");
        }
        Some(Change::SteppedDown(None)) => {
            tracing::warn!(term, "this member stepped down and no leader is known");
        }
        // Do not log this member as another leader. A winning candidate is reported as the leader shortly
        // before it enters the leader state.
        Some(Change::NewLeader(leader)) if leader == own => {}
        Some(Change::NewLeader(leader)) => {
            tracing::info!(%leader, name = name(leader), term, "following a new leader");
        }
        Some(Change::LeaderLost(leader)) => {
            tracing::warn!(%leader, name = name(leader), term, "lost contact with the leader");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state_machine::Term;

    const ONE: MemberId = MemberId(1);
    const TWO: MemberId = MemberId(2);

    #[test]
    fn a_leader_that_returns_or_is_reelected_is_counted() {
        let views =
            [(Some(ONE), 1), (Some(ONE), 1), (None, 1), (Some(ONE), 1), (Some(ONE), 2), (Some(TWO), 3)]
                .map(|(leader, term)| Leadership { leader, term: Term(term), is_self: false });
        let counted = [0, 1, 2, 3, 4].map(|at| is_new_leader(views[at], views[at + 1]));
        assert_eq!(counted, [false, false, true, true, true]);
    }

    #[test]
    fn each_change_of_the_leadership_is_logged_once() {
        let led = |leader, is_self| Leadership { leader, term: Term(1), is_self };
        let (nobody, own, other) = (led(None, false), led(Some(ONE), true), led(Some(TWO), false));
        for (before, now, expect) in [
            (nobody, nobody, None),
            (nobody, own, Some(Change::Elected)),
            (other, own, Some(Change::Elected)),
            (own, own, None),
            (own, nobody, Some(Change::SteppedDown(None))),
            (own, other, Some(Change::SteppedDown(Some(TWO)))),
            (nobody, other, Some(Change::NewLeader(TWO))),
            (other, other, None),
            (other, nobody, Some(Change::LeaderLost(TWO))),
        ] {
            assert_eq!(change(before, now), expect, "{before:?} -> {now:?}");
        }
    }
}
