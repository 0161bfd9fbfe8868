//! Replaces a leader that sends heartbeats but cannot serve its followers, for example because a firewall
//! blocks its incoming connections or because it is starved of CPU.
//!
//! 1. Each follower probes the leader over the connection that carries its forwarded requests.
//! 2. After a failure, it also probes the other voters. It *suspects* a leader that keeps failing while a
//!    quorum without the leader responds, and says so in its own responses.
//! 3. While a quorum suspects the leader, each of its members rejects the leader's appends and vote requests.
//!    An ordinary election follows, which that leader cannot win.
//!
//! To Raft this is message loss, so safety is unaffected. The leader does not need to cooperate. It stays if
//! only a minority cannot reach it, if the other members are as slow, or if there is no quorum without it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::{join, join_all};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::probe_burst::ProbeBurst;
use crate::adapter::group::Group;
use crate::limits;
use crate::member::{Leadership, MemberId};
use crate::network::{Peers, Suspect, Suspicion};

/// A failure outweighs a success, because a starved leader still responds to some probes.
const FAILURE_WEIGHT: u32 = 2;

/// The score of a leader that has failed every probe for an election timeout.
const SUSPECT_SCORE: u32 = limits::PROBES_PER_ELECTION_TIMEOUT * FAILURE_WEIGHT;

/// The task that probes the leader.
pub(super) struct LeaderProbe {
    pub(super) group: Arc<Group>,
    pub(super) peers: Peers,
    pub(super) suspicion: Suspicion,
    pub(super) short_of_space: watch::Receiver<bool>,
    pub(super) log_full: watch::Receiver<bool>,
    /// Whether the application cannot reach the leader, which counts as a failed probe.
    pub(super) is_unreachable: Arc<AtomicBool>,
    /// The interval between probes, and their timeout.
    pub(super) interval: Duration,
}

impl LeaderProbe {
    /// Runs until the group stops.
    pub(super) async fn run(self, mut leadership: watch::Receiver<Leadership>) {
        let (mut last_leader, mut detector) = (None, Detector::default());
        loop {
            // Keep probing the last leader during an election, so that it cannot win while it still fails.
            let leader = leadership.borrow_and_update().leader.or(last_leader);
            if std::mem::replace(&mut last_leader, leader) != leader {
                self.suspicion.replace(None);
                detector = detector.for_successor(self.suspicion.take_rejected());
            }
            let Some(leader) = leader.filter(|leader| *leader != self.group.consensus.id) else {
                if leadership.changed().await.is_err() {
                    return;
                }
                continue;
            };
            let until = Instant::now() + self.interval;
            let suspect = self.round(leader, &mut detector, until).await;
            let is_confirmed = |suspect: Option<Suspect>| suspect.is_some_and(|suspect| suspect.is_confirmed);
            if !is_confirmed(self.suspicion.replace(suspect)) && is_confirmed(suspect) {
                tracing::warn!(%leader, "the leader is unreachable or too slow for a quorum; replacing it");
            }
            // The grace period is for a slow leader, not for one that does not respond at all.
            if detector.score >= SUSPECT_SCORE && detector.grace > 0 && !self.responds(leader).await {
                detector.grace = 0;
            }
            sleep_until(until).await;
        }
    }

    /// Whether the leader responds within an election timeout.
    async fn responds(&self, leader: MemberId) -> bool {
        let until = Instant::now() + self.interval * limits::PROBES_PER_ELECTION_TIMEOUT;
        matches!(timeout_at(until, self.peers.probe(leader)).await, Ok(Ok(_)))
    }

    /// Whether this member could not commit entries under a new leader.
    fn abstains(&self) -> bool {
        self.group.leadership.is_aside()
            || self.suspicion.is_installing_snapshot()
            || *self.short_of_space.borrow()
            || *self.log_full.borrow()
    }

    /// Probes the leader once, and the other voters too if it has failed recently.
    async fn round(&self, leader: MemberId, detector: &mut Detector, until: Instant) -> Option<Suspect> {
        let consensus = &self.group.consensus;
        let voters = consensus.members().into_iter().filter(|(id, (_, votes))| *votes && *id != leader);
        let mut others: BTreeSet<MemberId> = voters.map(|(id, _)| id).collect();
        // A learner could not help to elect a successor.
        if !consensus.is_quorum(&others) || !others.remove(&consensus.id) || self.abstains() {
            *detector = Detector::default();
            return None;
        }
        let compares = detector.score > 0;
        let probe = |id| async move { Some((id, timeout_at(until, self.peers.probe(id)).await.ok()?.ok()?)) };
        let others = join_all(others.into_iter().filter(|_| compares).map(probe));
        let probe_leader = || {
            let peers = self.peers.clone();
            async move { peers.probe(leader).await.is_ok() }
        };
        let (succeeded, others) = join(detector.burst.succeeds(probe_leader, until), others).await;
        let responses = others.into_iter().flatten().chain([(consensus.id, Some(leader))]);
        if compares && !consensus.is_quorum(&responses.clone().map(|(id, _)| id).collect()) {
            detector.observe(Round::QuorumFailed);
        } else if !succeeded || self.is_unreachable.load(Ordering::Relaxed) {
            detector.observe(Round::LeaderFailed);
        } else {
            detector.observe(Round::Succeeded);
        }
        let agreeing = responses.filter(|(_, suspect)| *suspect == Some(leader)).map(|(id, _)| id).collect();
        detector.suspects().then(|| Suspect { leader, is_confirmed: consensus.is_quorum(&agreeing) })
    }
}

/// The result of one round of probes.
#[derive(Clone, Copy)]
enum Round {
    Succeeded,
    LeaderFailed,
    /// Too few of the other voters responded, so another leader would not do better.
    QuorumFailed,
}

/// Decides whether to suspect one leader.
#[derive(Default)]
struct Detector {
    score: u32,
    /// The number of consecutive rounds that succeeded.
    successes: u32,
    /// The number of rounds for which the leader cannot be suspected.
    grace: u32,
    burst: ProbeBurst,
}

impl Detector {
    fn observe(&mut self, round: Round) {
        (self.score, self.successes) = match round {
            Round::Succeeded => (self.score.saturating_sub(1), self.successes.saturating_add(1)),
            // The margin lets a suspicion outlast an election, even if some probes succeed meanwhile.
            Round::LeaderFailed => ((self.score + FAILURE_WEIGHT).min(2 * SUSPECT_SCORE), 0),
            Round::QuorumFailed => (0, 0),
        };
        let is_healthy = self.successes >= limits::SUCCESSOR_HEALTHY_PROBES;
        self.grace = if is_healthy { 0 } else { self.grace.saturating_sub(1) };
    }

    fn suspects(&self) -> bool {
        self.score >= SUSPECT_SCORE && self.grace == 0
    }

    /// If a suspect's successor fails too, the cause is probably load, which follows the leadership. More
    /// elections would not help, so the successor gets a grace period. It gets none after a crash.
    fn for_successor(&self, was_rejected: bool) -> Self {
        let grace =
            if was_rejected && self.score >= SUSPECT_SCORE { limits::SUCCESSOR_GRACE_PROBES } else { 0 };
        Self { grace, ..Self::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `.` is a success, `x` a failure of the leader, `q` a failure of the quorum and `|` a new leader.
    /// `!` is a new leader after a crash.
    fn suspects_after(rounds: &str) -> bool {
        let mut detector = Detector::default();
        for round in rounds.chars() {
            match round {
                '.' => detector.observe(Round::Succeeded),
                'x' => detector.observe(Round::LeaderFailed),
                'q' => detector.observe(Round::QuorumFailed),
                _ => detector = detector.for_successor(round == '|'),
            }
        }
        detector.suspects()
    }

    #[test]
    fn a_leader_is_suspected_only_while_it_keeps_failing_alone() {
        for rounds in ["xxx", "x.x.x.x.x", "xxxxx..", "..|xxx", "xxx!xxx"] {
            assert!(suspects_after(rounds), "{rounds}");
        }
        for rounds in ["xx", "x..x..x..x..x..x", "xxqxxqxx", "xxxxq", "xxxxxxxxxxxx.......", "xx|x"] {
            assert!(!suspects_after(rounds), "{rounds}");
        }
    }

    #[test]
    fn load_that_follows_the_leadership_does_not_cause_continuous_elections() {
        let failures = "x".repeat(limits::SUCCESSOR_GRACE_PROBES as usize - 1);
        assert!(!suspects_after(&format!("xxx|{failures}")));
        assert!(suspects_after(&format!("xxx|{failures}x")));
        let successes = ".".repeat(limits::SUCCESSOR_HEALTHY_PROBES as usize - 1);
        assert!(!suspects_after(&format!("xxx|{successes}xxx")));
        assert!(suspects_after(&format!("xxx|{successes}.xxx")));
    }
}
