//! The dimensions of the matrix, and the cell that each seed runs.

use clap::ValueEnum;
use kontiki::simulation::engine::{Direction, Fault, FaultTarget, Reach};

use super::limits::{CLOCK_MS, DELAY_MS, LOSS_PERCENT, SLOW_DISK_MS};

/// Options that select a part of the matrix.
#[derive(Clone, clap::Args)]
pub struct Selection {
    /// With --matrix, run only these faults.
    #[arg(long, value_delimiter = ',', requires = "matrix")]
    faults: Vec<Kind>,
    /// With --matrix, run only these victims.
    #[arg(long, value_delimiter = ',', requires = "matrix")]
    victims: Vec<Victim>,
    /// With --matrix, run only these moments.
    #[arg(long, value_delimiter = ',', requires = "matrix")]
    moments: Vec<Moment>,
    /// Add a defect that the checks must report.
    #[arg(long, requires = "matrix", hide = true)]
    pub(super) defect: Option<Defect>,
}

#[derive(Clone, Copy, Debug)]
pub struct Cell {
    pub kind: Kind,
    pub victim: Victim,
    pub moment: Moment,
}

/// A fault of a whole machine. `In` and `Out` name the direction that is blocked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Kind {
    Kill,
    PowerOff,
    Pause,
    Partition,
    PartitionIn,
    PartitionOut,
    ServerPartition,
    ServerPartitionIn,
    ServerPartitionOut,
    CutLink,
    CutLinkIn,
    CutLinkOut,
    Delay,
    Loss,
    SlowDisk,
    HungDisk,
    NearlyFullDisk,
    FullDisk,
    ClockAhead,
    ClockBehind,
}

/// The role of the machine that the fault hits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Victim {
    /// Leads the store, but not the controllers.
    Leader,
    /// Leads the store and the controllers.
    LeaderOfAll,
    /// Does not lead the store. The seed decides whether it leads the controllers.
    Follower,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Moment {
    Steady,
    /// All machines lost power, and the application has just become ready again.
    Started,
    /// All machines have restarted with a higher feature level, which is not enabled yet.
    Upgrade,
}

/// A second problem, which imitates a bug, to show that the checks can fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Defect {
    /// A healthy node's agent cannot leave the victim's server.
    StuckAgent,
    /// The outside client cannot leave the victim's server.
    StuckClient,
    /// A pod on a healthy node is deleted.
    DeletedPod,
    /// The other nodes cannot reach the victim's pods.
    Firewall,
    /// No pod can be scheduled.
    Cordon,
    /// The victim stays cut off after the repair.
    NoRepair,
}

impl Selection {
    /// The flags that select these options.
    pub fn flags(&self) -> Vec<String> {
        let flags = [
            flag("faults", &self.faults),
            flag("victims", &self.victims),
            flag("moments", &self.moments),
            flag("defect", self.defect.as_slice()),
        ];
        ["--matrix".to_owned()].into_iter().chain(flags.into_iter().flatten()).collect()
    }

    /// Consecutive seeds share a moment, so that they can share a booted cluster.
    pub fn cells_per_moment(&self) -> u64 {
        (self.kinds().len() * or_all(&self.victims).len()) as u64
    }

    pub(super) fn kinds(&self) -> &[Kind] {
        or_all(&self.faults)
    }

    pub(super) fn cells(&self) -> u64 {
        self.cells_per_moment() * or_all(&self.moments).len() as u64
    }

    pub(super) fn cell(&self, seed: u64) -> Cell {
        Cell {
            kind: pick(&self.faults, seed),
            victim: pick(&self.victims, seed / self.kinds().len() as u64),
            moment: pick(&self.moments, seed / self.cells_per_moment()),
        }
    }
}

impl std::fmt::Display for Cell {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}, {}, {}", name(&self.kind), name(&self.victim), name(&self.moment))
    }
}

impl Kind {
    /// The fault of machine `victim`. A cut link leads to machine `peer`.
    pub fn fault(self, victim: usize, peer: usize) -> Fault {
        let machine = FaultTarget::Machine(victim);
        match self {
            Self::Kill => Fault::Kill(machine),
            Self::PowerOff => Fault::PowerOff(machine),
            Self::Pause => Fault::Pause(machine),
            Self::Partition => Fault::Cut(machine, Reach::All, Direction::Both),
            Self::PartitionIn => Fault::Cut(machine, Reach::All, Direction::In),
            Self::PartitionOut => Fault::Cut(machine, Reach::All, Direction::Out),
            Self::ServerPartition => Fault::Cut(machine, Reach::Servers, Direction::Both),
            Self::ServerPartitionIn => Fault::Cut(machine, Reach::Servers, Direction::In),
            Self::ServerPartitionOut => Fault::Cut(machine, Reach::Servers, Direction::Out),
            Self::CutLink => Fault::CutLink(machine, peer, Direction::Both),
            Self::CutLinkIn => Fault::CutLink(machine, peer, Direction::In),
            Self::CutLinkOut => Fault::CutLink(machine, peer, Direction::Out),
            Self::Delay => Fault::Delay(machine, DELAY_MS),
            Self::Loss => Fault::Lose(machine, LOSS_PERCENT),
            Self::SlowDisk => Fault::SlowDisk(machine, SLOW_DISK_MS),
            Self::HungDisk => Fault::HungDisk(machine),
            Self::NearlyFullDisk => Fault::NearlyFullDisk(machine),
            Self::FullDisk => Fault::FullDisk(machine),
            Self::ClockAhead => Fault::Clock(machine, CLOCK_MS),
            Self::ClockBehind => Fault::Clock(machine, -CLOCK_MS),
        }
    }

    /// Whether the agent stops reporting while its machine and pods remain reachable.
    pub fn silences_agent(self) -> bool {
        matches!(self.fault(0, 0), Fault::Kill(_) | Fault::Pause(_) | Fault::Cut(_, Reach::Servers, _))
    }
}

/// The value's name on the command line.
pub fn name(value: &impl ValueEnum) -> String {
    value.to_possible_value().expect("no value is skipped").get_name().to_owned()
}

fn flag(flag: &str, values: &[impl ValueEnum]) -> Option<String> {
    let names: Vec<_> = values.iter().map(name).collect();
    (!names.is_empty()).then(|| format!("--{flag}={}", names.join(",")))
}

fn or_all<T: ValueEnum>(selected: &[T]) -> &[T] {
    if selected.is_empty() { T::value_variants() } else { selected }
}

fn pick<T: ValueEnum + Copy>(selected: &[T], number: u64) -> T {
    let values = or_all(selected);
    values[(number % values.len() as u64) as usize]
}
