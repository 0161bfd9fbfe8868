//! Plans faults: first one at each request of a fault-free run, and then random combinations.

use std::collections::{BTreeMap, BTreeSet};

use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::IteratorRandom as _};
use serde::{Deserialize, Serialize};

use crate::{
    Disruption, Faults, Injection, Kind, Target, call,
    faults::{Action, Trigger},
    limits::{
        DELAYS_MS, FAULT_MS, KIND_BATCH, LEASE_MS, LEASE_MS_MAX, RESTART_MS, SINGLE_FAULT_MS, TAKEOVER_MS,
    },
};

/// The client activity recorded in a fault-free run.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Profile {
    /// The workload's writes, and the controllers' reads and writes.
    pub(crate) requests: Vec<Trigger>,
    /// Further requests, which are tried last. See [`Self::defer_repetitions`].
    pub(crate) repetitions: Vec<Trigger>,
    /// The resources that controllers watch.
    pub(crate) watched: BTreeSet<String>,
    /// The indices of the past states that a lagging server could return, the most promising first.
    pub(crate) milestones: Vec<usize>,
    /// The resources that controllers list with `resourceVersion=0`.
    pub(crate) listed_at_any_revision: BTreeSet<String>,
    pub(crate) has_leases: bool,
    pub(crate) lease_seconds: u64,
}

/// The numbers of processes that faults can target.
#[derive(Clone, Copy)]
pub struct Topology {
    /// API servers.
    pub servers: usize,
    /// Node agents.
    pub nodes: usize,
    /// Controller processes.
    pub controllers: usize,
}

impl Profile {
    /// Drops what another fault-free run lacks. The rest occurs reliably, so searches agree on their plans.
    pub fn intersect(&mut self, other: &Self) {
        self.requests.retain(|request| other.requests.contains(request));
        self.milestones.retain(|index| other.milestones.contains(index));
    }

    /// Postpones the faults at a controller's repeated reads and updates. Most of those requests change
    /// nothing, and in real time their number varies between runs.
    pub fn defer_repetitions(&mut self) {
        let is_repeated = |it: &mut Trigger| {
            it.by_controller && it.number > 1 && !matches!(it.verb.as_str(), "create" | "delete")
        };
        self.repetitions = self.requests.extract_if(.., is_repeated).collect();
        self.repetitions.sort_by_key(|request| request.number);
    }

    /// Returns the time from a leader's failure until another process leads.
    pub(crate) fn takeover_ms(&self) -> u64 {
        let lease_ms = self.lease_seconds.saturating_mul(1_000).min(LEASE_MS_MAX);
        TAKEOVER_MS + if lease_ms == 0 { LEASE_MS } else { lease_ms }
    }

    /// Whether a controller wrote anything other than Leases and Events.
    pub fn has_controller_writes(&self) -> bool {
        self.requests.iter().any(|request| request.by_controller && call::is_write(&request.verb))
    }
}

/// Derives plans from a fault-free run.
pub struct Planner<'a> {
    /// The selected kinds of faults.
    pub faults: &'a Faults,
    /// The activity in the fault-free run.
    pub profile: &'a Profile,
    /// The processes of each run.
    pub topology: Topology,
}

impl Planner<'_> {
    /// Returns the number of servers that these faults need.
    pub fn servers(faults: &Faults) -> usize {
        if faults.kinds.contains(&Kind::LeaderKill) { 3 } else { 1 }
    }

    /// Returns the single-fault plans.
    pub fn enumerate(&self) -> Vec<Injection> {
        let mut plans = Vec::new();
        for kind in BTreeSet::from_iter(self.faults.kinds.iter().copied()) {
            let for_ms = match kind {
                Kind::Pause | Kind::Partition | Kind::Failover => self.profile.takeover_ms(),
                Kind::Crash | Kind::StaleList => RESTART_MS,
                _ => SINGLE_FAULT_MS,
            };
            let actions = self.actions(kind, Target::Controller, 0);
            let triggers: Vec<_> = self.triggers(kind).collect();
            // Going back in time does the most damage once the controller has finished its work.
            let skipped = if kind == Kind::StaleList { triggers.len().saturating_sub(1) } else { 0 };
            let first = plans.len();
            for trigger in triggers.into_iter().skip(skipped) {
                for action in actions.iter().filter(|action| self.is_promising(trigger, action)) {
                    let fault = Injection { trigger: trigger.clone(), action: action.clone(), for_ms };
                    plans.push(((plans.len() - first) / KIND_BATCH, fault));
                }
            }
        }
        plans.sort_by_key(|(round, _)| *round);
        let count = plans.len().min(self.faults.single_max);
        (0..count).map(|index| plans[index * plans.len() / count].1.clone()).collect()
    }

    /// Returns the single-fault plans, the likeliest to fail first. Kinds take turns, some more often than others.
    /// Within a kind, creations and deletions precede other writes, and reads and repeated requests come last.
    pub fn prioritize(&self) -> Vec<Injection> {
        let mut plans = self.enumerate();
        plans.sort_by_key(|Injection { trigger, .. }| {
            let is_repeatable = !matches!(trigger.verb.as_str(), "create" | "delete");
            (self.profile.repetitions.contains(trigger), !call::is_write(&trigger.verb), is_repeatable)
        });
        let mut counts = BTreeMap::<_, usize>::new();
        let turn = |plan: Injection| {
            let count = counts.entry(plan.kind()).or_default();
            *count += 1;
            ((*count * plan.kind().spacing(), plan.kind()), plan)
        };
        plans.into_iter().map(turn).collect::<BTreeMap<_, _>>().into_values().collect()
    }

    /// Returns the random plan for a seed, or `None` if faults are selected but none applies to the profile.
    pub fn random(&self, seed: u64) -> Option<Vec<Injection>> {
        if self.faults.kinds.is_empty() {
            return Some(Vec::new());
        }
        let mut rng = StdRng::seed_from_u64(seed);
        let draw = |_| {
            let possible: Vec<_> =
                self.faults.kinds.iter().filter_map(|kind| self.draw(*kind, &mut rng)).collect();
            possible.into_iter().choose(&mut rng)
        };
        (0..self.faults.per_run).map(draw).collect()
    }

    fn draw(&self, kind: Kind, rng: &mut StdRng) -> Option<Injection> {
        let targets = [
            (0..self.topology.servers).choose(rng).map(Target::Server),
            (0..self.topology.nodes).choose(rng).map(Target::Node),
            (self.topology.controllers > 0).then_some(Target::Controller),
        ];
        let target = targets.into_iter().flatten().choose(rng)?;
        let delay_ms_max = DELAYS_MS.into_iter().choose(rng)?;
        let action = self.actions(kind, target, rng.random_range(0..delay_ms_max)).into_iter().choose(rng)?;
        let outlasts_lease = matches!(action, Action::Disrupt { target: Target::Controller, .. })
            && self.profile.has_leases
            && rng.random();
        let for_ms = if outlasts_lease || kind == Kind::Failover {
            self.profile.takeover_ms()
        } else {
            rng.random_range(FAULT_MS)
        };
        Some(Injection { trigger: self.triggers(kind).choose(rng)?.clone(), action, for_ms })
    }

    fn triggers(&self, kind: Kind) -> impl Iterator<Item = &Trigger> {
        // All stale lists use the last trigger, so it must occur in every run.
        let repetitions = self.profile.repetitions.iter().filter(move |_| kind != Kind::StaleList);
        self.profile.requests.iter().chain(repetitions).filter(move |request| match kind {
            Kind::Rejection => request.by_controller,
            Kind::LostResponse
            | Kind::Crash
            | Kind::StaleList
            | Kind::Delay
            | Kind::ServerKill
            | Kind::Failover
            | Kind::LateWrite => request.by_controller && call::is_write(&request.verb),
            Kind::StaleCache
            | Kind::ExpiredWatch
            | Kind::Restart
            | Kind::Pause
            | Kind::Partition
            | Kind::LeaderKill => call::is_write(&request.verb),
        })
    }

    fn actions(&self, kind: Kind, target: Target, delay_ms: u64) -> Vec<Action> {
        let disrupt = |how, target| vec![Action::Disrupt { how, target, delay_ms }];
        match kind {
            Kind::LostResponse => vec![Action::LoseResponse],
            Kind::Rejection => vec![Action::Reject],
            Kind::Delay => vec![Action::Delay],
            Kind::LateWrite => vec![Action::ExecuteLate],
            Kind::ServerKill => vec![Action::KillServer],
            // The only instance is the leader, so a crash covers it.
            Kind::Failover if self.topology.controllers < 2 || !self.profile.has_leases => Vec::new(),
            Kind::Failover => vec![Action::KillLeader],
            Kind::Crash => vec![Action::Crash { stale_at: None }],
            Kind::StaleList => self
                .profile
                .milestones
                .iter()
                .copied()
                .map(|milestone| Action::Crash { stale_at: Some(milestone) })
                .collect(),
            Kind::StaleCache | Kind::ExpiredWatch => {
                let expire = kind == Kind::ExpiredWatch;
                let watched = self.profile.watched.iter();
                watched.map(|resource| Action::HoldWatches { resource: resource.clone(), expire }).collect()
            }
            Kind::Restart => disrupt(Disruption::Kill, target),
            Kind::Pause => disrupt(Disruption::Pause, target),
            Kind::Partition => disrupt(Disruption::Partition, target),
            Kind::LeaderKill => disrupt(Disruption::Kill, Target::StoreLeader),
        }
    }

    /// Prunes single faults that mostly repeat another plan. Random plans still include them.
    fn is_promising(&self, trigger: &Trigger, action: &Action) -> bool {
        match action {
            // A change by the workload can affect any resource. A controller waits for its own writes.
            Action::HoldWatches { resource, .. } => !trigger.by_controller || trigger.resource == *resource,
            Action::Disrupt { target: Target::StoreLeader, .. } => trigger.by_controller,
            // Crashes cover the controllers' own writes.
            Action::Disrupt { how: Disruption::Kill, .. } => {
                !trigger.by_controller && self.topology.controllers > 0
            }
            // Without leader election, a pause or a partition is only a delay.
            Action::Disrupt { .. } => trigger.by_controller && self.profile.has_leases,
            Action::LoseResponse
            | Action::Reject
            | Action::Delay
            | Action::Crash { .. }
            | Action::ExecuteLate
            | Action::KillServer
            | Action::KillLeader => true,
        }
    }
}
