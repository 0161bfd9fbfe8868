//! The fault types: their targets, their durations and the requests that they may cause to fail.

use std::{ops::RangeInclusive, time::Duration};

use rand::{Rng, rngs::StdRng};
use rustix::process::Signal;

use crate::cluster_faults::{
    cluster::{Cluster, Member},
    traffic::Request,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Fault {
    /// Kills one server with SIGKILL.
    KillServer,
    /// Kills two or all servers with SIGKILL.
    KillMajority,
    /// Pauses one server with SIGSTOP.
    PauseServer,
    /// Pauses two or all servers with SIGSTOP.
    PauseMajority,
    /// Partitions a server from its peers, but not from its clients.
    CutPeers,
    /// Partitions a server from its peers and its clients.
    CutServer,
    /// Delays each fsync on one or more servers by up to a second.
    SlowDisk,
    /// kill -9 of an agent. Its containers keep running.
    KillAgent,
    /// Pauses an agent with SIGSTOP, often until its pods are evicted.
    PauseAgent,
    /// Partitions a node. Its containers keep running.
    CutNode,
    /// A node loses its network and all its processes.
    PowerOff,
}

/// A fault with its targets and duration.
pub struct Injection<'a> {
    pub fault: Fault,
    pub victims: Vec<&'a Member>,
    pub duration: Duration,
    delay_ms: u64,
}

impl Fault {
    pub fn targets_node(self) -> bool {
        matches!(self, Self::KillAgent | Self::PauseAgent | Self::CutNode | Self::PowerOff)
    }

    /// Returns the kinds of request that may fail during this fault. Any fault can leave a service proxy with
    /// stale endpoints during a rollout. Apart from that, losing the control plane or an agent must not
    /// affect traffic (invariant N1).
    pub fn excuses(self) -> &'static [Request] {
        match self {
            Self::PowerOff => &Request::ALL,
            Self::PauseAgent | Self::CutNode => &[Request::Rolled, Request::Steady],
            _ => &[Request::Rolled],
        }
    }

    fn seconds(self) -> RangeInclusive<u64> {
        match self {
            Self::KillServer | Self::KillMajority | Self::KillAgent => 0..=15,
            Self::PauseServer | Self::SlowDisk | Self::CutServer => 2..=30,
            Self::CutPeers => 10..=45,
            Self::PauseMajority => 2..=60,
            Self::PauseAgent | Self::CutNode => 5..=90,
            Self::PowerOff => 25..=90,
        }
    }
}

impl<'a> Injection<'a> {
    /// Picks the targets and duration. `leaders` are the Raft leader and the controller leader. Each is
    /// chosen as the first target with probability 1/3.
    pub fn choose(
        fault: Fault,
        cluster: &'a Cluster,
        leaders: [usize; 2],
        seconds_max: u64,
        rng: &mut StdRng,
    ) -> Self {
        let (servers, agents) = (&cluster.plan.servers, &cluster.plan.agents);
        let count = match fault {
            Fault::KillMajority | Fault::PauseMajority => rng.random_range(2..=servers.len()),
            Fault::SlowDisk => rng.random_range(1..=servers.len()),
            _ => 1,
        };
        let victims = match fault {
            // The first agent is never killed, so that its leaks add up over the whole run.
            Fault::KillAgent | Fault::PowerOff => vec![&agents[rng.random_range(1..agents.len())]],
            Fault::PauseAgent | Fault::CutNode => vec![&agents[rng.random_range(0..agents.len())]],
            _ => {
                let any = rng.random_range(0..servers.len());
                let first = leaders.get(rng.random_range(0..3)).copied().unwrap_or(any);
                servers.iter().cycle().skip(first).take(count).collect()
            }
        };
        let duration = Duration::from_secs(rng.random_range(fault.seconds()).min(seconds_max));
        Self { fault, victims, duration, delay_ms: rng.random_range(100..=1000) }
    }

    pub fn begin(&self, cluster: &Cluster) -> anyhow::Result<()> {
        self.victims.iter().try_for_each(|victim| match self.fault {
            Fault::KillServer | Fault::KillMajority | Fault::KillAgent => victim.kill(),
            Fault::PauseServer | Fault::PauseMajority | Fault::PauseAgent => victim.signal(Signal::STOP),
            Fault::CutPeers => cluster.cut_server(victim, false),
            Fault::CutServer => cluster.cut_server(victim, true),
            Fault::SlowDisk => victim.slow_disk(self.delay_ms),
            Fault::CutNode => cluster.cut_node(victim),
            Fault::PowerOff => cluster.cut_node(victim).and_then(|()| cluster.kill_node(victim)),
        })
    }

    pub fn end(&self, cluster: &Cluster) -> anyhow::Result<()> {
        self.victims.iter().try_for_each(|victim| match self.fault {
            Fault::KillServer | Fault::KillMajority | Fault::KillAgent => cluster.start(victim),
            Fault::PauseServer | Fault::PauseMajority | Fault::PauseAgent => victim.signal(Signal::CONT),
            Fault::CutPeers | Fault::CutServer | Fault::CutNode => cluster.reconnect(victim),
            Fault::SlowDisk => victim.slow_disk(0),
            Fault::PowerOff => cluster.reconnect(victim).and_then(|()| cluster.start(victim)),
        })
    }
}

impl std::fmt::Display for Injection<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let names: Vec<&str> = self.victims.iter().map(|victim| victim.name.as_str()).collect();
        write!(f, "{:?} of {} for {:?}", self.fault, names.join(" and "), self.duration)?;
        if self.fault == Fault::SlowDisk { write!(f, " by {} ms", self.delay_ms) } else { Ok(()) }
    }
}
