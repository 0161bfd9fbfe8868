//! Replaces a leader that sends heartbeats but cannot serve its followers, for example because a firewall
//! blocks its incoming connections, because it is starved of CPU, or because it has lost its quorum.
//!
//! 1. Each follower probes the leader over the connection that carries its forwarded requests.
//! 2. After a failure, it also probes the other voters, and measures how long the leader stalls. It
//!    *suspects* a leader that stalls most of the time while a quorum without the leader responds, and says
//!    so in its own responses.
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

use super::probe_burst::{ProbeBurst, Response};
use crate::adapter::group::Group;
use crate::limits;
use crate::member::{Leadership, MemberId};
use crate::network::{Peers, Suspect, Suspicion};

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
        let (mut last_leader, mut detector) = (None, Detector::new(self.interval));
        loop {
            // Keep probing the last leader during an election, so that it cannot win while it still fails.
            let leader = leadership.borrow_and_update().leader.or(last_leader);
            if std::mem::replace(&mut last_leader, leader) != leader {
                self.suspicion.replace(None);
                detector = detector.for_successor(self.suspicion.take_rejected());
            }
            let Some(leader) = leader.filter(|leader| *leader != self.group.consensus.id) else {
                let begin = Instant::now();
                if leadership.changed().await.is_err() {
                    return;
                }
                detector.observe_own_leadership(begin.elapsed());
                continue;
            };
            let (suspect, next_round) = self.round(leader, &mut detector).await;
            let is_confirmed = |suspect: Option<Suspect>| suspect.is_some_and(|suspect| suspect.is_confirmed);
            if !is_confirmed(self.suspicion.replace(suspect)) && is_confirmed(suspect) {
                tracing::warn!(%leader, "the leader is unreachable or too slow for a quorum; replacing it");
            }
            // The grace period is for a slow leader, not for one that does not respond at all.
            if detector.is_failing() && !detector.grace.is_zero() && !self.responds(leader).await {
                detector.grace = Duration::ZERO;
            }
            sleep_until(next_round).await;
        }
    }

    /// Whether the leader responds at all, however slowly.
    async fn responds(&self, leader: MemberId) -> bool {
        let until = Instant::now() + self.interval * limits::SUCCESSOR_SILENT_PROBES;
        matches!(timeout_at(until, self.peers.probe(leader)).await, Ok(Ok(_)))
    }

    /// Whether this member could not commit entries under a new leader.
    fn abstains(&self) -> bool {
        self.group.leadership.is_aside()
            || self.suspicion.is_installing_snapshot()
            || *self.short_of_space.borrow()
            || *self.log_full.borrow()
    }

    /// Probes the leader once, and the other voters too if it has failed recently. Also returns when the next
    /// round is due.
    async fn round(&self, leader: MemberId, detector: &mut Detector) -> (Option<Suspect>, Instant) {
        let begin = Instant::now();
        let until = begin + self.interval;
        let consensus = &self.group.consensus;
        let voters = consensus.members().into_iter().filter(|(id, (_, votes))| *votes && *id != leader);
        let mut others: BTreeSet<MemberId> = voters.map(|(id, _)| id).collect();
        // A learner could not help to elect a successor.
        if !consensus.is_quorum(&others) || !others.remove(&consensus.id) || self.abstains() {
            *detector = Detector::new(self.interval);
            return (None, until);
        }
        let compares = !detector.stalled.is_zero();
        let probe = |id| async move { Some((id, timeout_at(until, self.peers.probe(id)).await.ok()?.ok()?)) };
        let others = join_all(others.into_iter().filter(|_| compares).map(probe));
        let probe_leader = || {
            let peers = self.peers.clone();
            async move { peers.probe(leader).await.is_ok() }
        };
        let (response, others) = join(detector.burst.send(probe_leader, until), others).await;
        let responses = others.into_iter().flatten().chain([(consensus.id, Some(leader))]);
        let round = if compares && !consensus.is_quorum(&responses.clone().map(|(id, _)| id).collect()) {
            Round::QuorumFailed
        } else if self.is_unreachable.load(Ordering::Relaxed)
            || self.group.leadership.follows_without_quorum()
        {
            Round::LeaderFailed
        } else {
            response.map_or(Round::LeaderFailed, Round::Succeeded)
        };
        let next_round = begin + detector.observe(round, begin.elapsed());
        let agreeing = responses.filter(|(_, suspect)| *suspect == Some(leader)).map(|(id, _)| id).collect();
        let suspect = Suspect { leader, is_confirmed: consensus.is_quorum(&agreeing) };
        (detector.suspects().then_some(suspect), next_round)
    }
}

/// The result of one round of probes.
#[derive(Clone, Copy)]
enum Round {
    Succeeded(Response),
    LeaderFailed,
    /// Too few of the other voters responded, so another leader would not do better.
    QuorumFailed,
}

/// Decides whether to suspect one leader.
///
/// A *stall* lasts from the start of a failed probe until the next response. The detector measures time,
/// because the share of failed probes depends on their phase: a leader that runs for an instant per second
/// responds to up to two of three probes.
#[derive(Default)]
struct Detector {
    /// The timeout of a probe, and the usual length of a round.
    interval: Duration,
    /// The time in recent stalls, minus the time between and after them.
    stalled: Duration,
    /// The time since the last round that failed.
    healthy: Duration,
    /// The remaining time for which the leader cannot be suspected.
    grace: Duration,
    /// Whether the leader has responded after a stall, and has not been healthy for long since.
    is_slow: bool,
    burst: ProbeBurst,
}

impl Detector {
    fn new(interval: Duration) -> Self {
        Self { interval, ..Self::default() }
    }

    /// Records a round whose probes took `elapsed`. Returns its length, including the pause that follows.
    fn observe(&mut self, round: Round, elapsed: Duration) -> Duration {
        let mut length = self.interval;
        (self.stalled, self.healthy) = match round {
            Round::Succeeded(Response { waited, is_late }) => {
                let ends_stall = !self.stalled.is_zero() && self.healthy.is_zero();
                self.is_slow |= ends_stall;
                // Probe again soon, to see when the next stall begins. A leader that is only late keeps the
                // full interval, which limits the rate of bursts.
                if ends_stall || !self.stalled.is_zero() && !is_late {
                    length = length.min(elapsed);
                }
                // A longer wait means that this member was not running.
                let waited = waited.min(self.interval);
                // A probe directly after a response would find even a starved leader running.
                length = length.max(waited + self.interval / limits::PROBE_SPEEDUP);
                let stall = if ends_stall { waited } else { Duration::ZERO };
                ((self.stalled + stall).saturating_sub(length - stall), self.healthy + length)
            }
            Round::LeaderFailed => (self.stalled + length, Duration::ZERO),
            Round::QuorumFailed => (Duration::ZERO, Duration::ZERO),
        };
        self.stalled = self.stalled.min(self.interval * limits::STALLED_PROBES_MAX);
        self.grace = if self.is_healthy() { Duration::ZERO } else { self.grace.saturating_sub(length) };
        self.is_slow &= !self.is_healthy();
        length
    }

    /// Records a period in which this member led without interruption. A long one ends the grace period.
    fn observe_own_leadership(&mut self, elapsed: Duration) {
        self.healthy = elapsed;
        if self.is_healthy() {
            self.grace = Duration::ZERO;
        }
    }

    fn is_healthy(&self) -> bool {
        self.healthy >= self.interval * limits::SUCCESSOR_HEALTHY_PROBES
    }

    fn is_failing(&self) -> bool {
        self.stalled >= self.interval * limits::PROBES_PER_ELECTION_TIMEOUT
    }

    fn suspects(&self) -> bool {
        self.is_failing() && self.grace.is_zero()
    }

    /// If a slow leader's successor fails too, the cause is probably load, which follows the leadership. More
    /// elections would not help, so the successor gets a grace period, however the leader lost its term. After
    /// a crash, it gets only the remainder of its predecessor's.
    fn for_successor(&self, was_rejected: bool) -> Self {
        let was_slow = self.is_slow || was_rejected && !self.is_healthy();
        let grace = if was_slow { self.interval * limits::SUCCESSOR_GRACE_PROBES } else { self.grace };
        Self { grace, ..Self::new(self.interval) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_millis(333);

    /// `.` is a success, `x` a failure of the leader, `q` a failure of the quorum and `|` a new leader.
    /// `!` is a new leader after a crash or an election timeout. `l` and `L` are a short and a long period as
    /// the leader. Each round takes a full interval, and a response half of one.
    fn suspects_after(rounds: &str) -> bool {
        let mut detector = Detector::new(INTERVAL);
        let response = Response { waited: INTERVAL / 2, is_late: true };
        for round in rounds.chars() {
            match round {
                '.' => _ = detector.observe(Round::Succeeded(response), INTERVAL),
                'x' => _ = detector.observe(Round::LeaderFailed, INTERVAL),
                'q' => _ = detector.observe(Round::QuorumFailed, INTERVAL),
                'l' => detector.observe_own_leadership(INTERVAL),
                'L' => detector.observe_own_leadership(INTERVAL * limits::SUCCESSOR_HEALTHY_PROBES),
                _ => detector = detector.for_successor(round == '|'),
            }
        }
        detector.suspects()
    }

    /// Probes a leader that alternately pauses and runs for a minute, with the first probe at `now`. Returns
    /// the times at which the verdict changes. All times are in milliseconds.
    fn verdict_changes(pause: u64, run: u64, mut now: u64) -> Vec<u64> {
        let (mut detector, mut changes) = (Detector::new(INTERVAL), Vec::new());
        while now < 60_000 {
            let waited = Duration::from_millis(pause.saturating_sub(now % (pause + run))).min(INTERVAL);
            let response = Response { waited, is_late: waited > limits::PROBE_LATE };
            let round = if waited < INTERVAL { Round::Succeeded(response) } else { Round::LeaderFailed };
            let suspected = detector.suspects();
            now += detector.observe(round, waited).as_millis() as u64;
            changes.extend((detector.suspects() != suspected).then_some(now));
        }
        changes
    }

    #[test]
    fn a_starved_leader_is_suspected_soon_whatever_its_period_and_phase() {
        for pause in (550..2000).step_by(10) {
            for (run, phase) in (0..333).step_by(37).flat_map(|phase| [(5, phase), (20, phase), (80, phase)])
            {
                let changes = verdict_changes(pause, run, phase);
                let is_lasting = changes.len() % 2 == 1 && changes.iter().all(|at| *at < 3000);
                assert!(is_lasting, "{pause} {run} {phase}: {changes:?}");
            }
        }
    }

    #[test]
    fn a_leader_that_pauses_briefly_or_runs_half_of_the_time_is_never_suspected() {
        for (pause, run) in (50..1000).step_by(10).map(|pause| (pause, if pause < 333 { 5 } else { pause })) {
            for phase in (0..333).step_by(37) {
                assert_eq!(verdict_changes(pause, run, phase), [0; 0], "{pause} {run} {phase}");
            }
        }
    }

    #[test]
    fn a_leader_is_suspected_only_while_it_keeps_failing_alone() {
        for rounds in ["xxx", "x.x.x.x.x", "xxxxx..", "xxx!xxx", "..xxx!xxx", "xxx|L!xxx"] {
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
        assert!(suspects_after(&format!("xxx{successes}.|xxx")));
    }

    #[test]
    fn the_grace_period_does_not_depend_on_how_an_overloaded_leader_lost_its_term() {
        for rounds in ["xxxq|xxx", "xx.xx!xxx", "xxx|x!xxx", "xxx|l!xxx"] {
            assert!(!suspects_after(rounds), "{rounds}");
        }
    }
}
