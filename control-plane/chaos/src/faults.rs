//! The kinds of faults, and the requests that trigger them.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::limits::{FAULTS_PER_RUN, SINGLE_FAULTS_MAX};

/// The kinds of faults to inject. The default is every kind except [`leader_kills`](Self::leader_kills).
///
/// Adding a kind again makes it more frequent: `Faults::all().partitions()` doubles the weight of partitions.
#[derive(Clone, Debug)]
#[must_use]
pub struct Faults {
    /// The selected fault kinds, each repeated according to its weight.
    pub(crate) kinds: Vec<Kind>,
    pub(crate) per_run: usize,
    pub(crate) single_max: usize,
}

/// A kind of fault. Those that find the most bugs come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// See [`Faults::lost_responses`].
    LostResponse,
    /// See [`Faults::crashes`].
    Crash,
    /// See [`Faults::stale_caches`].
    StaleCache,
    /// See [`Faults::rejections`].
    Rejection,
    /// See [`Faults::expired_watches`].
    ExpiredWatch,
    /// See [`Faults::stale_lists`].
    StaleList,
    /// See [`Faults::delays`].
    Delay,
    /// See [`Faults::restarts`].
    Restart,
    /// See [`Faults::pauses`].
    Pause,
    /// See [`Faults::partitions`].
    Partition,
    /// See [`Faults::leader_kills`].
    LeaderKill,
    /// The controller's own API server is killed after it has executed a write. The simulation does not
    /// support this kind or the following ones.
    ServerKill,
    /// The leading controller is killed after a write, and stays down until a standby has taken over.
    Failover,
    /// A write times out, and is executed after its retry.
    LateWrite,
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
    ExecuteLate,
    KillServer,
    KillLeader,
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
    /// The server that the controllers are connected to.
    ControllersServer,
    /// The server with this index.
    Server(usize),
    /// The node agent with this index.
    Node(usize),
    /// The controller process that made the most recent write.
    Controller,
}

impl Kind {
    /// Selects these kinds.
    pub fn select(kinds: impl IntoIterator<Item = Self>) -> Faults {
        kinds.into_iter().fold(Faults::none(), Faults::with)
    }

    /// Returns the distance between the kind's single-fault plans in a search. Most published bugs need only an
    /// interruption between two writes, or an error, and those plans are also the cheapest.
    pub(crate) fn spacing(self) -> usize {
        match self {
            Self::LostResponse => 1,
            Self::Crash | Self::Rejection => 2,
            Self::StaleCache => 3,
            Self::ExpiredWatch | Self::StaleList | Self::LateWrite | Self::Restart => 6,
            Self::LeaderKill | Self::ServerKill | Self::Failover => 6,
            Self::Delay | Self::Pause | Self::Partition => 12,
        }
    }

    /// Returns the kind's relative frequency in random plans.
    fn weight(self) -> usize {
        match self {
            Self::StaleCache => 4,
            Self::LostResponse | Self::Crash | Self::Rejection => 3,
            Self::ExpiredWatch | Self::StaleList | Self::Delay | Self::LateWrite | Self::ServerKill => 2,
            Self::Restart | Self::Pause | Self::Partition | Self::LeaderKill | Self::Failover => 1,
        }
    }
}

impl Injection {
    /// Returns the kind of the fault.
    pub fn kind(&self) -> Kind {
        match self.action {
            Action::LoseResponse => Kind::LostResponse,
            Action::Reject => Kind::Rejection,
            Action::Delay => Kind::Delay,
            Action::ExecuteLate => Kind::LateWrite,
            Action::KillServer => Kind::ServerKill,
            Action::KillLeader => Kind::Failover,
            Action::Crash { stale_at: None } => Kind::Crash,
            Action::Crash { stale_at: Some(_) } => Kind::StaleList,
            Action::HoldWatches { expire: false, .. } => Kind::StaleCache,
            Action::HoldWatches { expire: true, .. } => Kind::ExpiredWatch,
            Action::Disrupt { target: Target::StoreLeader, .. } => Kind::LeaderKill,
            Action::Disrupt { how: Disruption::Kill, .. } => Kind::Restart,
            Action::Disrupt { how: Disruption::Pause, .. } => Kind::Pause,
            Action::Disrupt { how: Disruption::Partition, .. } => Kind::Partition,
        }
    }

    /// Returns the step, verb and resource of the trigger, and the resource whose watch is affected.
    pub(crate) fn place(&self) -> (usize, &str, &str, &str) {
        let watched =
            if let Action::HoldWatches { resource, .. } = &self.action { resource.as_str() } else { "" };
        (self.trigger.step, &self.trigger.verb, &self.trigger.resource, watched)
    }
}

impl fmt::Display for Injection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fault = match &self.action {
            Action::LoseResponse => "lost response",
            Action::Reject => "rejection",
            Action::Delay => "delay",
            Action::ExecuteLate => "late write",
            Action::KillServer => "API server kill",
            Action::KillLeader => "operator leader kill",
            Action::Crash { stale_at: None } => "crash",
            Action::Crash { stale_at: Some(milestone) } => &format!("crash and stale list {milestone}"),
            Action::HoldWatches { resource, expire: false } => &format!("lagging watch of {resource}"),
            Action::HoldWatches { resource, expire: true } => &format!("expired watch of {resource}"),
            Action::Disrupt { target: Target::StoreLeader, .. } => "store leader kill",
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
        self.with(Kind::LeaderKill)
    }

    /// Kills a server, a node agent or the active controller, and restarts it later.
    pub fn restarts(self) -> Self {
        self.with(Kind::Restart)
    }

    /// Kills a controller after its write is executed but before it receives the response, and restarts it
    /// later.
    pub fn crashes(self) -> Self {
        self.with(Kind::Crash)
    }

    /// Stops a server, a node agent or the active controller, as SIGSTOP does.
    pub fn pauses(self) -> Self {
        self.with(Kind::Pause)
    }

    /// Cuts a server, a node or the active controller off from the servers.
    pub fn partitions(self) -> Self {
        self.with(Kind::Partition)
    }

    /// Executes a controller's write, but returns a connection error.
    pub fn lost_responses(self) -> Self {
        self.with(Kind::LostResponse)
    }

    /// Delays the controllers' watch events for one resource.
    pub fn stale_caches(self) -> Self {
        self.with(Kind::StaleCache)
    }

    /// Fails a controller's read or write with status 500, without executing it.
    pub fn rejections(self) -> Self {
        self.with(Kind::Rejection)
    }

    /// Delays a controller's write on its way to the server.
    pub fn delays(self) -> Self {
        self.with(Kind::Delay)
    }

    /// Delays the controllers' watch events for one resource, and then expires the watches (status 410), so
    /// that the controllers list again and never see those events.
    pub fn expired_watches(self) -> Self {
        self.with(Kind::ExpiredWatch)
    }

    /// Restarts a controller, and serves its lists from an earlier revision, as a lagging API server does. It
    /// applies only to lists with `resourceVersion=0`.
    pub fn stale_lists(self) -> Self {
        self.with(Kind::StaleList)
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

    fn with(mut self, kind: Kind) -> Self {
        self.kinds.extend(std::iter::repeat_n(kind, kind.weight()));
        self
    }
}
