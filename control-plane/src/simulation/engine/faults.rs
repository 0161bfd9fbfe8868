//! Fault injection and repair.

use std::sync::atomic::Ordering;
use std::time::Duration;

use raft::disk::Crash;
use rand::Rng;

use super::HostId;
use super::cluster::Cluster;
use super::network::Impairment;

/// The hosts that a fault affects, resolved at injection time.
#[derive(Clone, Copy, Debug)]
pub enum FaultTarget {
    /// The server with this index.
    Server(usize),
    /// The current Raft leader.
    StoreLeader,
    /// The node with this index.
    Node(usize),
    /// The server and the node with this index. The link between them is never affected.
    Machine(usize),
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
    /// The link to one server is cut, or to its whole machine if the target is a machine.
    CutLink(FaultTarget, usize, Direction),
    /// Delays all of the host's packets by this many milliseconds.
    Delay(FaultTarget, u64),
    /// Drops this percentage of the host's packets.
    Lose(FaultTarget, u32),
    /// Each Raft log write takes this many milliseconds.
    SlowDisk(FaultTarget, u64),
    /// Raft log writes hang.
    HungDisk(FaultTarget),
    /// The disk has so little free space that the store refuses writes. The Raft log can still grow.
    NearlyFullDisk(FaultTarget),
    /// The disk has no free space at all.
    FullDisk(FaultTarget),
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
            Self::NearlyFullDisk(target) => ("has a nearly full disk", target),
            Self::FullDisk(target) => ("has a full disk", target),
            Self::Clock(target, _) => ("has a wrong clock", target),
        };
        let host = match target {
            FaultTarget::Server(_) | FaultTarget::StoreLeader => "server",
            FaultTarget::Node(_) => "node",
            FaultTarget::Machine(_) => "machine",
            FaultTarget::Program(_) => "program",
        };
        format!("fault: a {host} {what}")
    }
}

impl FaultTarget {
    /// Splits the target into targets of one host each.
    fn parts(self) -> Vec<Self> {
        match self {
            Self::Machine(index) => vec![Self::Server(index), Self::Node(index)],
            Self::Server(_) | Self::StoreLeader | Self::Node(_) | Self::Program(_) => vec![self],
        }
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
    Space(usize),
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
            Fault::Kill(target) => {
                target.parts().into_iter().filter_map(|part| self.kill(part, false)).collect()
            }
            Fault::PowerOff(target) => self.power_off(target)?,
            Fault::Blackout => (0..self.servers.len())
                .filter_map(|index| self.power_off(FaultTarget::Server(index)))
                .flatten()
                .collect(),
            Fault::Pause(target) => {
                let mut hosts = self.hosts_of(target);
                hosts.retain(|host| self.world.is_running(*host));
                hosts.iter().for_each(|host| self.world.pause(*host));
                hosts.into_iter().map(Repair::Resume).collect()
            }
            Fault::Cut(target, reach, direction) => {
                self.impair(&self.hosts_of(target), &self.hosts(reach), direction, CUT)
            }
            Fault::CutLink(target, server, direction) => {
                let is_machine = matches!(target, FaultTarget::Machine(_));
                let other =
                    if is_machine { FaultTarget::Machine(server) } else { FaultTarget::Server(server) };
                self.impair(&self.hosts_of(target), &self.hosts_of(other), direction, CUT)
            }
            Fault::Delay(target, delay_ms) => {
                self.impair_all(&self.hosts_of(target), Impairment { delay_ms, ..Impairment::default() })
            }
            Fault::Lose(target, loss_percent) => {
                self.impair_all(&self.hosts_of(target), Impairment { loss_percent, ..Impairment::default() })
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
            Fault::NearlyFullDisk(target) | Fault::FullDisk(target) => {
                let index = self.server(target)?;
                let server = &self.servers[index];
                server.is_low_on_space.store(true, Ordering::Relaxed);
                server.disk.set_capacity(matches!(fault, Fault::FullDisk(_)).then(|| server.disk.used()));
                vec![Repair::Space(index)]
            }
            Fault::Clock(target, by_ms) => {
                let hosts = self.hosts_of(target);
                hosts.iter().for_each(|host| self.world.shift_clock(*host, by_ms));
                hosts.into_iter().map(|host| Repair::Clock(host, by_ms)).collect()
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
            Repair::Space(index) => {
                self.servers[index].is_low_on_space.store(false, Ordering::Relaxed);
                self.servers[index].disk.set_capacity(None);
            }
            Repair::Clock(host, by_ms) => self.world.shift_clock(host, -by_ms),
        }
    }

    fn server(&self, target: FaultTarget) -> Option<usize> {
        match target {
            FaultTarget::Server(index) | FaultTarget::Machine(index) => Some(index),
            FaultTarget::StoreLeader => self.store_leader(),
            FaultTarget::Node(_) | FaultTarget::Program(_) => None,
        }
    }

    fn hosts_of(&self, target: FaultTarget) -> Vec<HostId> {
        match target {
            FaultTarget::Node(index) => vec![self.nodes[index].host],
            FaultTarget::Program(index) => vec![self.programs[index].host],
            FaultTarget::Machine(index) => vec![self.servers[index].host, self.nodes[index].host],
            FaultTarget::Server(_) | FaultTarget::StoreLeader => {
                self.server(target).map(|index| self.servers[index].host).into_iter().collect()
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
        let hosts = self.hosts_of(target);
        let mut repairs: Vec<_> =
            target.parts().into_iter().filter_map(|part| self.kill(part, true)).collect();
        if repairs.is_empty() {
            return None;
        }
        hosts.iter().for_each(|host| self.world.network().discard_from(*host));
        repairs.extend(self.impair_all(&hosts, CUT));
        Some(repairs)
    }

    fn impair_all(&self, hosts: &[HostId], by: Impairment) -> Vec<Repair> {
        self.impair(hosts, &self.hosts(Reach::All), Direction::Both, by)
    }

    fn impair(
        &self,
        hosts: &[HostId],
        others: &[HostId],
        direction: Direction,
        by: Impairment,
    ) -> Vec<Repair> {
        let others = others.iter().filter(|other| !hosts.contains(other));
        let pairs = others.flat_map(|other| hosts.iter().map(move |host| (*host, *other)));
        let links = pairs.flat_map(|(host, other)| {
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
