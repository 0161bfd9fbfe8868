//! How each fault strikes, and how it ends.

use std::time::Duration;

use raft::disk::Crash;
use rand::Rng;
use simulation_tests::HostId;
use simulation_tests::network::Impairment;

use crate::cluster::Cluster;
use crate::plan::{Direction, Fault, Reach, Who};

/// What ends a part of a fault.
#[derive(Clone, Copy, Debug)]
pub enum Repair {
    StartServer(usize),
    StartNode(usize),
    Resume(HostId),
    Link(HostId, HostId, Impairment),
    Disk(usize),
    Clock(HostId, i64),
}

const CUT: Impairment = Impairment { cuts: 1, delay_ms: 0, loss_percent: 0 };

impl Cluster {
    /// Strikes, and plans the repair. A fault that finds nothing to strike is not counted.
    pub fn strike(&mut self, fault: Fault, for_ms: u64) {
        self.note(format_args!(
            "STRIKE {fault:?} for {for_ms} ms; the store's leader is {:?}",
            self.store_leader()
        ));
        let repairs = self.struck(fault).unwrap_or_default();
        if !repairs.is_empty() {
            self.coverage.add(fault.name(), 1);
            self.tell(|monitor| monitor.disturbed(true));
            self.strikes += 1;
            self.repairs.insert((self.now_ms() + for_ms, self.strikes), repairs);
        }
    }

    /// Ends the faults that are due by a time.
    pub fn repair_until(&mut self, ms: u64) {
        while let Some(due) = self.repairs.first_entry().filter(|first| first.key().0 <= ms) {
            let ((_, number), repairs) = due.remove_entry();
            self.note(format_args!("REPAIR strike {number}: {:?}", repairs[0]));
            repairs.into_iter().for_each(|repair| self.repair(repair));
            self.tell(|monitor| monitor.disturbed(false));
        }
    }

    fn struck(&mut self, fault: Fault) -> Option<Vec<Repair>> {
        Some(match fault {
            Fault::Kill(who) => vec![self.kill(who, false)?],
            Fault::PowerOff(who) => self.power_off(who)?,
            Fault::Blackout => (0..self.servers.len())
                .filter_map(|index| self.power_off(Who::Server(index)))
                .flatten()
                .collect(),
            Fault::Pause(who) => {
                let host = self.host(who).filter(|host| self.world.is_running(*host))?;
                self.world.pause(host);
                vec![Repair::Resume(host)]
            }
            Fault::Cut(who, reach, direction) => {
                self.impair(self.host(who)?, self.hosts(reach), direction, CUT)
            }
            Fault::CutLink(who, server, direction) => {
                self.impair(self.host(who)?, vec![self.servers[server].host], direction, CUT)
            }
            Fault::Delay(who, delay_ms) => {
                self.impair_all(self.host(who)?, Impairment { delay_ms, ..Impairment::default() })
            }
            Fault::Lose(who, loss_percent) => {
                self.impair_all(self.host(who)?, Impairment { loss_percent, ..Impairment::default() })
            }
            Fault::SlowDisk(who, ms) => {
                let index = self.server(who)?;
                self.servers[index].disk.set_latency(Duration::from_millis(ms));
                vec![Repair::Disk(index)]
            }
            Fault::HungDisk(who) => {
                let index = self.server(who)?;
                self.servers[index].disk.hang(true);
                vec![Repair::Disk(index)]
            }
            Fault::Clock(who, by_ms) => {
                let host = self.host(who)?;
                self.world.shift_clock(host, by_ms);
                vec![Repair::Clock(host, by_ms)]
            }
        })
    }

    fn repair(&mut self, repair: Repair) {
        match repair {
            Repair::StartServer(index) => self.servers[index].start(&mut self.world),
            Repair::StartNode(index) => self.nodes[index].start(&mut self.world),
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

    fn server(&self, who: Who) -> Option<usize> {
        match who {
            Who::Server(index) => Some(index),
            Who::StoreLeader => self.store_leader(),
            Who::Node(_) => None,
        }
    }

    fn host(&self, who: Who) -> Option<HostId> {
        match who {
            Who::Node(index) => Some(self.nodes[index].host),
            Who::Server(_) | Who::StoreLeader => Some(self.servers[self.server(who)?].host),
        }
    }

    fn hosts(&self, reach: Reach) -> Vec<HostId> {
        let servers = self.servers.iter().map(|server| server.host);
        match reach {
            Reach::Servers => servers.collect(),
            Reach::All => {
                servers.chain(self.nodes.iter().map(|node| node.host)).chain([self.clients]).collect()
            }
        }
    }

    fn kill(&mut self, who: Who, loses_power: bool) -> Option<Repair> {
        if let Who::Node(index) = who {
            let node = Some(&mut self.nodes[index]).filter(|node| node.is_up)?;
            node.kill(&mut self.world);
            if loses_power {
                self.world.enter(node.host, || node.machine.power_off());
            }
            return Some(Repair::StartNode(index));
        }
        let index = self.server(who).filter(|index| self.servers[*index].is_up)?;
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

    fn power_off(&mut self, who: Who) -> Option<Vec<Repair>> {
        let host = self.host(who)?;
        let mut repairs = vec![self.kill(who, true)?];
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
