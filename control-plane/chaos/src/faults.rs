//! Plans faults: first one at each request of a fault-free run, and then random combinations.

use std::{collections::BTreeSet, fmt};

use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::IteratorRandom as _};
use serde::{Deserialize, Serialize};

use crate::{
    call,
    limits::{
        DELAYS_MS, FAULT_MS, FAULTS_PER_RUN, KIND_BATCH, LEASE_MS, RESTART_MS, SINGLE_FAULT_MS,
        SINGLE_FAULTS_MAX, TAKEOVER_MS,
    },
};

/// The kinds of faults to inject. The default is every kind except [`leader_kills`](Self::leader_kills).
///
/// Adding a kind again makes it more frequent: `Faults::all().partitions()` doubles the weight of partitions.
#[derive(Clone, Debug)]
#[must_use]
pub struct Faults {
    /// The selected fault kinds, each repeated according to its weight.
    kinds: Vec<Kind>,
    per_run: usize,
    single_max: usize,
}

/// Single-fault plans run in this order, which starts with the kinds that find the most bugs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    LostResponse,
    Crash,
    StaleCache,
    Rejection,
    ExpiredWatch,
    StaleList,
    Delay,
    Restart,
    Pause,
    Partition,
    LeaderKill,
}

/// The client activity recorded in a fault-free run.
#[derive(Default, Serialize, Deserialize)]
pub struct Profile {
    /// The workload's writes, and the controllers' reads and writes.
    pub(crate) requests: Vec<Trigger>,
    /// Further requests, which are tried last. See [`Self::defer_repetitions`].
    pub(crate) repetitions: Vec<Trigger>,
    /// The resources that controllers watch.
    pub(crate) watched: BTreeSet<String>,
    /// The indices of the past states that a lagging server could return, the most promising first.
    pub(crate) milestones: Vec<usize>,
    pub(crate) accepts_stale_lists: bool,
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

/// Identifies a request, such as the controllers' second `create jobs`. Unlike a timestamp, this identifier
/// stays valid when other faults are removed.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Trigger {
    pub(crate) by_controller: bool,
    pub(crate) verb: String,
    pub(crate) resource: String,
    pub(crate) number: usize,
    /// The workload step. Request numbers restart in each step, so that a race does not shift later faults.
    pub(crate) step: usize,
}

/// A planned fault.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Injection {
    pub(crate) trigger: Trigger,
    pub(crate) action: Action,
    pub(crate) for_ms: u64,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Action {
    LoseResponse,
    Reject,
    Delay,
    /// With `stale_at`, the restarted controller lists the state at that milestone.
    Crash {
        stale_at: Option<usize>,
    },
    HoldWatches {
        resource: String,
        expire: bool,
    },
    Disrupt {
        how: Disruption,
        target: Target,
        delay_ms: u64,
    },
}

/// A fault of a whole process.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Disruption {
    /// SIGKILL, followed by a restart.
    Kill,
    /// SIGSTOP, followed by SIGCONT.
    Pause,
    /// The process cannot reach the servers.
    Partition,
}

/// The process that a [`Disruption`] affects.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Target {
    /// The server that leads the store.
    StoreLeader,
    /// The server with this index.
    Server(usize),
    /// The node agent with this index.
    Node(usize),
    /// The controller process that made the most recent write.
    Controller,
}

impl Profile {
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
        self.lease_seconds.saturating_mul(1_000).clamp(LEASE_MS.start, LEASE_MS.end) + TAKEOVER_MS
    }

    /// Whether a controller wrote anything other than Leases and Events.
    pub fn has_controller_writes(&self) -> bool {
        self.requests.iter().any(|request| request.by_controller && call::is_write(&request.verb))
    }
}

impl fmt::Display for Injection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fault = match &self.action {
            Action::LoseResponse => "lost response",
            Action::Reject => "rejection",
            Action::Delay => "delay",
            Action::Crash { stale_at: None } => "crash",
            Action::Crash { stale_at: Some(milestone) } => &format!("crash and stale list {milestone}"),
            Action::HoldWatches { resource, expire: false } => &format!("lagging watch of {resource}"),
            Action::HoldWatches { resource, expire: true } => &format!("expired watch of {resource}"),
            Action::Disrupt { target: Target::StoreLeader, .. } => "leader kill",
            Action::Disrupt { how: Disruption::Kill, .. } => "restart",
            Action::Disrupt { how: Disruption::Pause, .. } => "pause",
            Action::Disrupt { how: Disruption::Partition, .. } => "partition",
        };
        let Trigger { by_controller, verb, resource, number, step } = &self.trigger;
        write!(
            f,
            "{fault} at {}`{verb} {resource}` #{number}",
            if *by_controller { "" } else { "the workload's " }
        )?;
        if *step > 0 { write!(f, " of step {step}") } else { Ok(()) }
    }
}

impl Default for Faults {
    fn default() -> Self {
        let requests = Self::none().lost_responses().rejections().delays();
        requests.stale_caches().expired_watches().stale_lists().crashes().restarts().pauses().partitions()
    }
}

impl Faults {
    /// Selects all kinds of faults.
    pub fn all() -> Self {
        Self::default().leader_kills()
    }

    /// Selects no faults.
    pub fn none() -> Self {
        Self { kinds: Vec::new(), per_run: FAULTS_PER_RUN, single_max: SINGLE_FAULTS_MAX }
    }

    /// Kills the store leader and restarts it later.
    pub fn leader_kills(self) -> Self {
        self.with(Kind::LeaderKill, 1)
    }

    /// Kills a server, a node agent or the active controller, and restarts it later.
    pub fn restarts(self) -> Self {
        self.with(Kind::Restart, 1)
    }

    /// Kills a controller after its write is executed but before it receives the response, and restarts it
    /// later.
    pub fn crashes(self) -> Self {
        self.with(Kind::Crash, 3)
    }

    /// Stops a server, a node agent or the active controller, as SIGSTOP does.
    pub fn pauses(self) -> Self {
        self.with(Kind::Pause, 1)
    }

    /// Cuts a server, a node or the active controller off from the servers.
    pub fn partitions(self) -> Self {
        self.with(Kind::Partition, 1)
    }

    /// Executes a controller's write, but returns a connection error.
    pub fn lost_responses(self) -> Self {
        self.with(Kind::LostResponse, 3)
    }

    /// Delays the controllers' watch events for one resource.
    pub fn stale_caches(self) -> Self {
        self.with(Kind::StaleCache, 4)
    }

    /// Fails a controller's read or write with status 500, without executing it.
    pub fn rejections(self) -> Self {
        self.with(Kind::Rejection, 3)
    }

    /// Delays a controller's write on its way to the server.
    pub fn delays(self) -> Self {
        self.with(Kind::Delay, 2)
    }

    /// Delays the controllers' watch events for one resource, and then expires the watches (status 410), so
    /// that the controllers list again and never see those events.
    pub fn expired_watches(self) -> Self {
        self.with(Kind::ExpiredWatch, 2)
    }

    /// Restarts a controller, and serves its lists from an earlier revision, as a lagging API server does. It
    /// applies only to lists with `resourceVersion=0`.
    pub fn stale_lists(self) -> Self {
        self.with(Kind::StaleList, 2)
    }

    /// Limits the number of single-fault plans, which run before the seeds. If there are more, an evenly
    /// spaced sample runs. The default is 500.
    pub fn single_max(self, single_max: usize) -> Self {
        Self { single_max, ..self }
    }

    /// Sets the number of faults planned for each seed. The default is 6.
    pub fn per_run(self, per_run: usize) -> Self {
        Self { per_run, ..self }
    }

    fn with(mut self, kind: Kind, weight: usize) -> Self {
        self.kinds.extend(std::iter::repeat_n(kind, weight));
        self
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
                Kind::Pause | Kind::Partition => self.profile.takeover_ms(),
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
        let for_ms = if outlasts_lease { self.profile.takeover_ms() } else { rng.random_range(FAULT_MS) };
        Some(Injection { trigger: self.triggers(kind).choose(rng)?.clone(), action, for_ms })
    }

    fn triggers(&self, kind: Kind) -> impl Iterator<Item = &Trigger> {
        // All stale lists use the last trigger, so it must occur in every run.
        let repetitions = self.profile.repetitions.iter().filter(move |_| kind != Kind::StaleList);
        self.profile.requests.iter().chain(repetitions).filter(move |request| match kind {
            Kind::Rejection => request.by_controller,
            Kind::LostResponse | Kind::Crash | Kind::StaleList | Kind::Delay => {
                request.by_controller && call::is_write(&request.verb)
            }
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
            Kind::Crash => vec![Action::Crash { stale_at: None }],
            Kind::StaleList => self
                .profile
                .milestones
                .iter()
                .copied()
                .filter(|_| self.profile.accepts_stale_lists)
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
            Action::LoseResponse | Action::Reject | Action::Delay | Action::Crash { .. } => true,
        }
    }
}
