//! Fault injection and repair.

use std::time::Duration;

use raft::disk::Crash;
use rand::Rng;

use super::HostId;
use super::cluster::Cluster;
use super::network::Impairment;

/// The host that a fault affects, resolved at injection time.
#[derive(Clone, Copy, Debug)]
pub enum FaultTarget {
    /// The server with this index.
    Server(usize),
    /// The current Raft leader.
    StoreLeader,
    /// The node with this index.
    Node(usize),
    /// The [`Program`](super::Program) with this index.
    Program(usize),
}

/// A fault that affects a host or its network links.
#[derive(Clone, Copy, Debug)]
pub enum Fault {
    /// Kills the process. A server's disk keeps all writes, and a node's containers keep running.
    Kill(FaultTarget),
    /// Cuts the power: unsynced writes are lost, containers stop, and peers are not notified.
    PowerOff(FaultTarget),
    /// All servers lose power.
    Blackout,
    /// The process is stopped, as by SIGSTOP.
    Pause(FaultTarget),
    /// Partitions the host from the servers or from all hosts, in one or both directions.
    Cut(FaultTarget, Reach, Direction),
    /// The link to one server is cut.
    CutLink(FaultTarget, usize, Direction),
    /// Delays all of the host's packets by this many milliseconds.
    Delay(FaultTarget, u64),
    /// Drops this percentage of the host's packets.
    Lose(FaultTarget, u32),
    /// Each Raft log write takes this many milliseconds.
    SlowDisk(FaultTarget, u64),
    /// Raft log writes hang.
    HungDisk(FaultTarget),
    /// Shifts the host's wall clock by this many milliseconds until the fault is repaired.
    Clock(FaultTarget, i64),
}

/// The hosts that a network partition separates the target from.
#[derive(Clone, Copy, Debug)]
pub enum Reach {
    /// Only the servers.
    Servers,
    /// All other hosts.
    All,
}

/// The traffic direction that a network partition blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// Incoming packets.
    In,
    /// Outgoing packets.
    Out,
    /// All packets.
    Both,
}

impl Fault {
    /// Returns the name under which occurrences of this fault are counted in the coverage report.
    pub fn name(self) -> String {
        let (what, target) = match self {
            Self::Blackout => return "fault: all servers lose power".to_owned(),
            Self::Kill(target) => ("is killed", target),
            Self::PowerOff(target) => ("loses power", target),
            Self::Pause(target) => ("is paused", target),
            Self::Cut(target, _, Direction::In | Direction::Out) => ("is partitioned one way", target),
            Self::Cut(target, Reach::Servers, Direction::Both) => ("is cut off from the servers", target),
            Self::Cut(target, Reach::All, Direction::Both) => ("is cut off from all hosts", target),
            Self::CutLink(target, ..) => ("is cut off from one server", target),
            Self::Delay(target, _) => ("has slow links", target),
            Self::Lose(target, _) => ("loses packets", target),
            Self::SlowDisk(target, _) => ("has a slow disk", target),
            Self::HungDisk(target) => ("has a hung disk", target),
            Self::Clock(target, _) => ("has a wrong clock", target),
        };
        let host = match target {
            FaultTarget::Server(_) | FaultTarget::StoreLeader => "server",
            FaultTarget::Node(_) => "node",
            FaultTarget::Program(_) => "program",
        };
        format!("fault: a {host} {what}")
    }
}

/// An action that undoes part of a fault.
#[derive(Clone, Copy, Debug)]
pub(super) enum Repair {
    StartServer(usize),
    StartNode(usize),
    StartProgram(usize),
    Resume(HostId),
    Link(HostId, HostId, Impairment),
    Disk(usize),
    Clock(HostId, i64),
}

const CUT: Impairment = Impairment { cuts: 1, delay_ms: 0, loss_percent: 0 };

impl Cluster {
    /// Injects a fault and schedules its repair. Returns false if it had no effect, for example on a host
    /// that is already down.
    pub fn inject_fault(&mut self, fault: Fault, for_ms: u64) -> bool {
        self.note(format_args!(
            "STRIKE {fault:?} for {for_ms} ms; the store's leader is {:?}",
            self.store_leader()
        ));
        let repairs = self.apply_fault(fault).unwrap_or_default();
        let has_effect = !repairs.is_empty();
        if has_effect {
            self.coverage.add(fault.name(), 1);
            self.notify(|observer| observer.disturbed(true));
            self.strikes += 1;
            self.repairs.insert((self.now_ms() + for_ms, self.strikes), repairs);
        }
        has_effect
    }

    /// Whether all faults have ended.
    pub fn is_repaired(&self) -> bool {
        self.repairs.is_empty()
    }

    /// Repairs the faults that are due by time `ms`.
    pub fn repair_until(&mut self, ms: u64) {
        while let Some(due) = self.repairs.first_entry().filter(|first| first.key().0 <= ms) {
            let ((_, number), repairs) = due.remove_entry();
            self.note(format_args!("REPAIR strike {number}: {:?}", repairs[0]));
            repairs.into_iter().for_each(|repair| self.repair(repair));
            self.notify(|observer| observer.disturbed(false));
        }
    }

    fn apply_fault(&mut self, fault: Fault) -> Option<Vec<Repair>> {
        Some(match fault {
            Fault::Kill(target) => vec![self.kill(target, false)?],
            Fault::PowerOff(target) => self.power_off(target)?,
            Fault::Blackout => (0..self.servers.len())
                .filter_map(|index| self.power_off(FaultTarget::Server(index)))
                .flatten()
                .collect(),
            Fault::Pause(target) => {
                let host = self.host(target).filter(|host| self.world.is_running(*host))?;
                self.world.pause(host);
                vec![Repair::Resume(host)]
            }
            Fault::Cut(target, reach, direction) => {
                self.impair(self.host(target)?, self.hosts(reach), direction, CUT)
            }
            Fault::CutLink(target, server, direction) => {
                self.impair(self.host(target)?, vec![self.servers[server].host], direction, CUT)
            }
            Fault::Delay(target, delay_ms) => {
                self.impair_all(self.host(target)?, Impairment { delay_ms, ..Impairment::default() })
            }
            Fault::Lose(target, loss_percent) => {
                self.impair_all(self.host(target)?, Impairment { loss_percent, ..Impairment::default() })
            }
            Fault::SlowDisk(target, ms) => {
                let index = self.server(target)?;
                self.servers[index].disk.set_latency(Duration::from_millis(ms));
                vec![Repair::Disk(index)]
            }
            Fault::HungDisk(target) => {
                let index = self.server(target)?;
                self.servers[index].disk.hang(true);
                vec![Repair::Disk(index)]
            }
            Fault::Clock(target, by_ms) => {
                let host = self.host(target)?;
                self.world.shift_clock(host, by_ms);
                vec![Repair::Clock(host, by_ms)]
            }
        })
    }

    fn repair(&mut self, repair: Repair) {
        match repair {
            Repair::StartServer(index) => self.servers[index].start(&mut self.world),
            Repair::StartNode(index) => self.nodes[index].start(&mut self.world),
            Repair::StartProgram(index) => self.programs[index].start(&mut self.world),
            Repair::Resume(host) => self.world.resume(host),
            Repair::Link(from, to, by) => self.world.network().impair(from, to, |link| {
                link.cuts -= by.cuts;
                link.delay_ms -= by.delay_ms;
                link.loss_percent -= by.loss_percent;
            }),
            Repair::Disk(index) => {
                self.servers[index].disk.hang(false);
                self.servers[index].disk.set_latency(Duration::ZERO);
            }
            Repair::Clock(host, by_ms) => self.world.shift_clock(host, -by_ms),
        }
    }

    fn server(&self, target: FaultTarget) -> Option<usize> {
        match target {
            FaultTarget::Server(index) => Some(index),
            FaultTarget::StoreLeader => self.store_leader(),
            FaultTarget::Node(_) | FaultTarget::Program(_) => None,
        }
    }

    fn host(&self, target: FaultTarget) -> Option<HostId> {
        match target {
            FaultTarget::Node(index) => Some(self.nodes[index].host),
            FaultTarget::Program(index) => Some(self.programs[index].host),
            FaultTarget::Server(_) | FaultTarget::StoreLeader => {
                Some(self.servers[self.server(target)?].host)
            }
        }
    }

    fn hosts(&self, reach: Reach) -> Vec<HostId> {
        let servers = self.servers.iter().map(|server| server.host);
        match reach {
            Reach::Servers => servers.collect(),
            Reach::All => {
                let programs = self.programs.iter().map(|program| program.host);
                servers
                    .chain(self.nodes.iter().map(|node| node.host))
                    .chain([self.clients])
                    .chain(programs)
                    .collect()
            }
        }
    }

    fn kill(&mut self, target: FaultTarget, loses_power: bool) -> Option<Repair> {
        if let FaultTarget::Program(index) = target {
            return self.programs[index].kill(&mut self.world).then_some(Repair::StartProgram(index));
        }
        if let FaultTarget::Node(index) = target {
            let node = Some(&mut self.nodes[index]).filter(|node| node.is_up)?;
            node.kill(&mut self.world);
            if loses_power {
                self.world.enter(node.host, || node.machine.power_off());
            }
            return Some(Repair::StartNode(index));
        }
        let index = self.server(target).filter(|index| self.servers[*index].is_up)?;
        let (server, chance) = (&mut self.servers[index], &mut self.chance);
        server.kill(&mut self.world);
        let crash = match (loses_power, chance.random()) {
            (false, _) => Crash::Everything,
            (true, false) => Crash::Nothing,
            (true, true) => Crash::Torn(chance.random()),
        };
        self.world.enter(server.host, || {
            server.disk.hang(false);
            server.disk.crash(crash);
            server.engine.crash_after(|unflushed| chance.random_range(0..=unflushed));
        });
        Some(Repair::StartServer(index))
    }

    fn power_off(&mut self, target: FaultTarget) -> Option<Vec<Repair>> {
        let host = self.host(target)?;
        let mut repairs = vec![self.kill(target, true)?];
        self.world.network().discard_from(host);
        repairs.extend(self.impair_all(host, CUT));
        Some(repairs)
    }

    fn impair_all(&self, host: HostId, by: Impairment) -> Vec<Repair> {
        self.impair(host, self.hosts(Reach::All), Direction::Both, by)
    }

    fn impair(&self, host: HostId, others: Vec<HostId>, direction: Direction, by: Impairment) -> Vec<Repair> {
        let links = others.into_iter().filter(|other| *other != host).flat_map(|other| {
            [
                (direction != Direction::In).then_some((host, other)),
                (direction != Direction::Out).then_some((other, host)),
            ]
        });
        let impair = |(from, to)| {
            self.world.network().impair(from, to, |link| {
                link.cuts += by.cuts;
                link.delay_ms += by.delay_ms;
                link.loss_percent += by.loss_percent;
            });
            Repair::Link(from, to, by)
        };
        links.flatten().map(impair).collect()
    }
}
