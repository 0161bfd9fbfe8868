//! Turns a seed into a list of faults.

use std::collections::BTreeSet;

use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::IteratorRandom as _};
use serde::{Deserialize, Serialize};

use super::limits::{DELAYS_MS, FAULT_MS, FAULTS_PER_RUN};

/// The kinds of faults to inject. Each fault lasts up to eight seconds, and faults may overlap.
///
/// Adding a kind again makes it more frequent: `Faults::all().partitions()` doubles the weight of partitions.
#[derive(Clone, Debug)]
#[must_use]
pub struct Faults {
    /// The selected fault kinds, each repeated according to its weight.
    kinds: Vec<Kind>,
    per_run: usize,
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    LeaderKill,
    Restart,
    Crash,
    Pause,
    Partition,
    LostResponse,
    StaleCache,
}

/// The client activity recorded in a fault-free run.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Profile {
    pub(super) writes: Vec<Write>,
    /// The resources that controllers watch.
    pub(super) watched: BTreeSet<String>,
}

/// Identifies a write, such as the controllers' second `create jobs` request. Unlike a timestamp, this
/// identifier stays valid when other faults are removed.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Write {
    pub(super) by_controller: bool,
    pub(super) operation: String,
    pub(super) number: usize,
}

/// A planned fault.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Injection {
    pub(super) trigger: Write,
    pub(super) action: Action,
    pub(super) for_ms: u64,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Action {
    LoseResponse,
    Crash,
    HoldWatches(String),
    Disrupt { how: Disruption, target: Target, delay_ms: u64 },
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Disruption {
    Kill,
    Pause,
    Partition,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Target {
    StoreLeader,
    Server(usize),
    Node(usize),
    /// The controller process that made the most recent write.
    Controller,
}

impl Faults {
    /// Selects all kinds of faults.
    pub fn all() -> Self {
        Self::none().leader_kills().restarts().crashes().pauses().partitions().lost_responses().stale_caches()
    }

    /// Selects no faults.
    pub fn none() -> Self {
        Self { kinds: Vec::new(), per_run: FAULTS_PER_RUN }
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

    /// Sets the number of faults planned for each seed. The default is 6.
    pub fn per_run(self, per_run: usize) -> Self {
        Self { per_run, ..self }
    }

    fn with(mut self, kind: Kind, weight: usize) -> Self {
        self.kinds.extend(std::iter::repeat_n(kind, weight));
        self
    }

    /// Plans the faults for one seed. Returns `None` if fault kinds are selected, but none applies to the
    /// client activity recorded in `profile`.
    pub(super) fn plan(
        &self,
        seed: u64,
        profile: &Profile,
        servers: usize,
        nodes: usize,
    ) -> Option<Vec<Injection>> {
        if self.kinds.is_empty() {
            return Some(Vec::new());
        }
        let mut rng = StdRng::seed_from_u64(seed);
        let draw = |_| {
            let possible: Vec<_> =
                self.kinds.iter().filter_map(|kind| kind.draw(&mut rng, profile, servers, nodes)).collect();
            possible.into_iter().choose(&mut rng)
        };
        (0..self.per_run).map(draw).collect()
    }
}

impl Kind {
    fn draw(self, rng: &mut StdRng, profile: &Profile, servers: usize, nodes: usize) -> Option<Injection> {
        let targets = [
            (0..servers).choose(rng).map(Target::Server),
            (0..nodes).choose(rng).map(Target::Node),
            profile.writes.iter().any(|write| write.by_controller).then_some(Target::Controller),
        ];
        let target = targets.into_iter().flatten().choose(rng)?;
        let delay_ms_max = DELAYS_MS.into_iter().choose(rng)?;
        let delay_ms = rng.random_range(0..delay_ms_max);
        let action = match self {
            Self::LeaderKill => {
                Action::Disrupt { how: Disruption::Kill, target: Target::StoreLeader, delay_ms }
            }
            Self::Restart => Action::Disrupt { how: Disruption::Kill, target, delay_ms },
            Self::Pause => Action::Disrupt { how: Disruption::Pause, target, delay_ms },
            Self::Partition => Action::Disrupt { how: Disruption::Partition, target, delay_ms },
            Self::Crash => Action::Crash,
            Self::LostResponse => Action::LoseResponse,
            Self::StaleCache => Action::HoldWatches(profile.watched.iter().choose(rng)?.clone()),
        };
        let needs_controller = matches!(self, Self::Crash | Self::LostResponse);
        let trigger =
            profile.writes.iter().filter(|write| write.by_controller || !needs_controller).choose(rng)?;
        Some(Injection { trigger: trigger.clone(), action, for_ms: rng.random_range(FAULT_MS) })
    }
}
