//! Injects each fault and schedules its healing.

use std::io;
use std::path::Path;
use std::time::Duration;

use raft::disk::{Crash, Disk, FaultCounts, SimDisk};
use rand::Rng;

use crate::store::cluster::{CLIENTS, Cluster, MemberState, ScheduledEvent};
use crate::store::load::OperatorCommand;
use crate::store::plan::{Fault, FaultTarget};

/// Minimum number of records that a segment must have before a bit is flipped in it. With fewer records, the
/// flip might land in the last write and be mistaken for a torn write.
const RECORDS_MIN: usize = 40;

/// A targeted member crashes after each of this many consecutive votes. This covers its vote for a candidate,
/// its acceptance of the leader after restarting, and one further vote.
const VOTES: u32 = 3;

impl Cluster {
    /// Injects a fault. It is not counted if it has no target.
    pub fn inject_fault(&mut self, fault: Fault) -> anyhow::Result<()> {
        self.ledger.note(format_args!("STRIKE {fault:?}"));
        if self.struck(fault)? {
            self.ledger.books().coverage.hit(fault.name());
        }
        Ok(())
    }

    /// Adds the fault counts of all log disks to the coverage.
    pub fn note_disks(&self) {
        (0..self.sites.len()).for_each(|at| self.note_disk(at));
    }

    fn note_disk(&self, at: usize) {
        let FaultCounts { errors, refused, lost, torn } = self.sites[at].disk().faults();
        let coverage = &mut self.ledger.books().coverage;
        coverage.add("operations of disks that failed", errors);
        coverage.add("writes that found a disk full", refused);
        coverage.add("unsynced writes lost in a crash", lost);
        coverage.add("writes torn by a crash", torn);
    }

    fn who(&mut self, who: FaultTarget) -> Option<usize> {
        let leader = self.leader();
        let up: Vec<usize> = self.sound().filter(|at| self.member_states[*at] == MemberState::Up).collect();
        let of = |candidates: Vec<usize>, number: usize| {
            (!candidates.is_empty()).then(|| candidates[number % candidates.len()])
        };
        match who {
            FaultTarget::Leader => leader.filter(|at| up.contains(at)),
            FaultTarget::Follower(number) => {
                of(up.into_iter().filter(|at| Some(*at) != leader).collect(), number)
            }
            FaultTarget::Any(number) => of(up, number),
        }
    }

    fn struck(&mut self, fault: Fault) -> anyhow::Result<bool> {
        let target = match fault {
            Fault::CrashAll => return Ok(self.crash_some(usize::MAX)),
            Fault::CrashMajority => return Ok(self.crash_some(self.sound().count() / 2 + 1)),
            Fault::Add => return self.expect().map(|_| true),
            Fault::Upgrade(at) => {
                self.sites[at].upgrade();
                if self.member_states[at] == MemberState::Up {
                    self.crash(at);
                }
                return Ok(true);
            }
            Fault::Crash(who)
            | Fault::Cut(who)
            | Fault::CutFromAll(who)
            | Fault::Partition(who)
            | Fault::Mute(who)
            | Fault::Deafen(who)
            | Fault::Flap(who)
            | Fault::Delay(who)
            | Fault::Lose(who)
            | Fault::DiskHang(who)
            | Fault::DiskSlow(who)
            | Fault::DiskError(who)
            | Fault::DiskFull(who)
            | Fault::Stall(who)
            | Fault::ClockJump(who, _)
            | Fault::ClockSet(who, _)
            | Fault::BitFlip(who)
            | Fault::Wipe(who)
            | Fault::Remove(who)
            | Fault::Transfer(who) => who,
            Fault::Depose => FaultTarget::Leader,
            Fault::DeafTransfer(number) => FaultTarget::Follower(number),
        };
        let Some(at) = self.who(target) else { return Ok(false) };
        let mut ms = self.rng.random_range(200..1600);
        if self.rng.random_range(0..3) == 0 {
            // Extend the fault so that leases expire during it.
            ms += 1500;
        }
        match fault {
            Fault::Crash(_) => self.crash(at),
            Fault::Cut(_) => self.cut(at, ms, false),
            Fault::CutFromAll(_) => self.cut(at, ms, true),
            Fault::Partition(_) => self.each_link(at, |cluster, name, other| {
                cluster.sim.partition(name.as_str(), other.as_str());
                cluster.later(ms, ScheduledEvent::Repair(name, other));
            }),
            Fault::Mute(_) => self.each_link(at, |cluster, name, other| {
                cluster.sim.partition_oneway(name.as_str(), other.as_str());
                cluster.later(ms, ScheduledEvent::Repair(name, other));
            }),
            Fault::Deafen(_) => self.each_link(at, |cluster, name, other| {
                cluster.sim.partition_oneway(other.as_str(), name.as_str());
                cluster.later(ms, ScheduledEvent::Repair(name, other));
            }),
            Fault::Flap(_) => self.flap(at),
            Fault::Delay(_) => {
                let latency = Duration::from_millis(self.rng.random_range(20..200));
                self.each_link(at, |cluster, name, other| {
                    cluster.sim.set_link_latency(name.as_str(), other.as_str(), latency);
                    cluster.later(ms, ScheduledEvent::Quick(name, other));
                });
            }
            Fault::Lose(_) => self.each_link(at, |cluster, name, other| {
                cluster.sim.set_link_fail_rate(name.as_str(), other.as_str(), 0.03);
                cluster.later(ms, ScheduledEvent::Reliable(name, other));
            }),
            Fault::Depose => self.depose(at, ms),
            Fault::DiskHang(_) => self.hang(at, ms),
            Fault::DiskSlow(_) => {
                let latency = Duration::from_millis(self.rng.random_range(10..120));
                self.sites[at].disk().set_latency(latency);
                self.later(ms, ScheduledEvent::Move(at));
            }
            Fault::DiskError(_) => {
                self.faulty.insert(at);
                let disk = self.sites[at].disk();
                match self.rng.random_range(0..2) {
                    0 => disk.fail_after(self.rng.random_range(0..6), io::ErrorKind::Other),
                    _ => disk.fail_sync(),
                }
                if self.rng.random_range(0..3) > 0 {
                    let pause = self.rng.random_range(50..500);
                    self.later(pause, ScheduledEvent::Crash(at));
                }
            }
            Fault::DiskFull(_) => {
                let disk = self.sites[at].disk();
                disk.set_capacity(Some(disk.used() + self.rng.random_range(0..20_000)));
                self.faulty.insert(at);
                self.later(ms, ScheduledEvent::Space(at));
            }
            Fault::Stall(_) => {
                self.hang(at, ms);
                self.cut(at, ms, true);
            }
            Fault::ClockJump(_, by_ms) => {
                self.sites[at].clock.set(by_ms);
                self.crash(at);
            }
            Fault::ClockSet(_, by_ms) => self.sites[at].clock.set(by_ms),
            Fault::BitFlip(_) => return self.flip(at),
            Fault::Wipe(_) => self.wipe(at)?,
            Fault::Remove(_) => self.remove(at),
            Fault::Transfer(_) | Fault::DeafTransfer(_) => {
                let (name, deaf) = (self.sites[at].name.clone(), matches!(fault, Fault::DeafTransfer(_)));
                self.desk.orders.lock().push_back(OperatorCommand::Lead { name, deaf });
                // A `DeafTransfer` is not counted here. `deafen` counts it once the transfer has been
                // requested.
                return Ok(!deaf);
            }
            Fault::CrashAll | Fault::CrashMajority | Fault::Upgrade(_) | Fault::Add => {}
        }
        Ok(true)
    }

    /// Crashes a machine, either now or during one of its next disk operations.
    fn crash(&mut self, at: usize) {
        if self.rng.random_range(0..2) == 0 {
            let disk = self.sites[at].disk();
            disk.crash_after(disk.operations() + self.rng.random_range(0..8));
            self.faulty.insert(at);
            return;
        }
        let crash = self.any_crash();
        self.down(at, crash);
        let pause = self.rng.random_range(50..900);
        self.later(pause, ScheduledEvent::Up(at));
    }

    fn crash_some(&mut self, count: usize) -> bool {
        let up: Vec<usize> =
            self.sound().filter(|at| self.member_states[*at] == MemberState::Up).take(count).collect();
        up.iter().for_each(|at| self.crash(*at));
        !up.is_empty()
    }

    /// Calls `act` for each of a member's peer links.
    fn each_link(&mut self, at: usize, mut act: impl FnMut(&mut Self, String, String)) {
        let name = self.sites[at].name.clone();
        let others: Vec<String> =
            self.sites.iter().map(|site| site.name.clone()).filter(|other| *other != name).collect();
        others.into_iter().for_each(|other| act(self, name.clone(), other));
    }

    /// Partitions the leader from its peers. The old leader and a random subset of the other members are set
    /// to crash when they vote for a candidate or accept a new leader.
    fn depose(&mut self, leader: usize, ms: u64) {
        for at in 0..self.sites.len() {
            if at == leader || self.rng.random_range(0..2) == 0 {
                self.ledger.books().armed.arm(self.sites[at].number, VOTES);
            }
        }
        self.cut(leader, ms, false);
    }

    /// Schedules the crash of a member that was set to crash on voting. If the member accepted a leader
    /// (`leads`), the crash is delayed until it can have received entries. Otherwise it crashes before the
    /// candidate it voted for can win.
    pub fn voted(&mut self, at: usize, leads: bool) {
        let pause = self.rng.random_range(if leads { 10..200 } else { 0..8 });
        self.later(pause, ScheduledEvent::Crash(at));
        self.ledger.books().coverage.hit("crashes after a vote");
    }

    /// Temporarily drops the incoming peer traffic of a leader that is transferring leadership.
    pub fn deafen(&mut self, name: &str) {
        let Some(at) = self.sites.iter().position(|site| site.name == name) else { return };
        let ms = self.rng.random_range(150..500);
        self.each_link(at, |cluster, name, other| {
            cluster.sim.partition_oneway(other.as_str(), name.as_str());
            cluster.later(ms, ScheduledEvent::Repair(name, other));
        });
        self.ledger.note(format_args!("{name} is to hand over, and hears nothing"));
        self.ledger.books().coverage.hit(Fault::DeafTransfer(at).name());
    }

    fn cut(&mut self, at: usize, ms: u64, clients_too: bool) {
        self.each_link(at, |cluster, name, other| {
            cluster.sim.hold(name.as_str(), other.as_str());
            cluster.later(ms, ScheduledEvent::Release(name, other));
        });
        if clients_too {
            let name = self.sites[at].name.clone();
            self.sim.hold(name.as_str(), CLIENTS);
            self.later(ms, ScheduledEvent::Release(name, CLIENTS.to_owned()));
        }
    }

    fn flap(&mut self, at: usize) {
        let mut from = 0;
        for _ in 0..self.rng.random_range(2..6) {
            let (cut, whole) = (self.rng.random_range(60..350), self.rng.random_range(60..350));
            self.each_link(at, |cluster, name, other| {
                cluster.later(from, ScheduledEvent::Hold(name.clone(), other.clone()));
                cluster.later(from + cut, ScheduledEvent::Release(name, other));
            });
            from += cut + whole;
        }
    }

    fn hang(&mut self, at: usize, ms: u64) {
        self.sites[at].disk().hang(true);
        self.later(ms, ScheduledEvent::Move(at));
    }

    fn wipe(&mut self, at: usize) -> anyhow::Result<()> {
        let number = self.sites[at].number;
        self.down(at, Crash::Everything);
        self.ledger.books().silence.demand(number, "lost its disks");
        self.note_disk(at);
        self.sites[at].wipe()?;
        self.replace(at)
    }

    /// Flips a bit in an old, acknowledged log record. Returns `false` if the log is too short.
    fn flip(&mut self, at: usize) -> anyhow::Result<bool> {
        let (number, disk) = (self.sites[at].number, self.sites[at].disk());
        let segments = || disk.files().into_keys().filter(|path| is_segment(path)).collect::<Vec<_>>();
        let Some(oldest) = segments().into_iter().min() else { return Ok(false) };
        let records = records(&disk, &oldest)?;
        if segments().len() < 2 && records.len() < RECORDS_MIN {
            return Ok(false);
        }
        self.down(at, Crash::Everything);
        let (offset, length) = records[self.rng.random_range(0..RECORDS_MIN.min(records.len()) / 4)];
        let bit = self.rng.random_range(offset * 8..(offset + length) * 8);
        disk.flip_bit(&oldest, bit)?;
        self.ledger.note(format_args!("bit {bit} of the oldest segment of m{number} flips"));
        self.ledger.books().silence.demand(number, "has a damaged log");
        self.replace(at)?;
        Ok(true)
    }

    /// Restarts a damaged member, and has the operator replace it.
    fn replace(&mut self, at: usize) -> anyhow::Result<()> {
        let pause = self.rng.random_range(50..400);
        self.later(pause, ScheduledEvent::Up(at));
        self.remove(at);
        self.expect().map(drop)
    }

    fn remove(&mut self, at: usize) {
        self.leaving.insert(at);
        self.desk.orders.lock().push_back(OperatorCommand::Remove(self.sites[at].name.clone()));
    }
}

fn is_segment(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "log")
}

/// Returns the offset and unpadded length of each record in a segment. As the log module documents, a record
/// is a 32-byte header with the body length at offset 4, the body, and padding to a multiple of 8.
fn records(disk: &SimDisk, path: &Path) -> io::Result<Vec<(u64, u64)>> {
    let file = disk.open(path)?;
    let mut content = vec![0; file.size()? as usize];
    file.read_at(0, &mut content)?;
    let (mut records, mut offset) = (Vec::new(), 0);
    while let Some(head) = content.get(offset..offset + 32) {
        let length = 32 + u32::from_le_bytes(head[4..8].try_into().map_err(io::Error::other)?) as usize;
        if length == 32 {
            break;
        }
        records.push((offset as u64, length as u64));
        offset += length.next_multiple_of(8);
    }
    Ok(records)
}
