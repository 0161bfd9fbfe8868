//! Derives the cluster size, its configuration and the fault schedule from a seed, without side effects.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use store::Sizes;

use crate::store::limits::{BY_BYTES, BY_ENTRIES};

/// The target of a fault, resolved at injection time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultTarget {
    /// The current leader.
    Leader,
    /// A follower, by index modulo the number of followers.
    Follower(usize),
    /// Any running member, by index modulo their number.
    Any(usize),
}

/// A fault to inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The machine crashes and restarts, losing some unsynced writes.
    Crash(FaultTarget),
    /// A majority of the machines crash and restart.
    CrashMajority,
    /// All machines crash and restart.
    CrashAll,
    /// A member's peer traffic is held and delivered later.
    Cut(FaultTarget),
    /// A member's peer and client traffic is held and delivered later.
    CutFromAll(FaultTarget),
    /// A member's peer traffic is dropped in both directions.
    Partition(FaultTarget),
    /// A member's outgoing peer traffic is dropped.
    Mute(FaultTarget),
    /// A member's incoming peer traffic is dropped.
    Deafen(FaultTarget),
    /// A member is repeatedly disconnected and reconnected.
    Flap(FaultTarget),
    /// A member's peer links have high latency.
    Delay(FaultTarget),
    /// A member's peer links lose some messages.
    Lose(FaultTarget),
    /// The leader is partitioned, and members crash shortly after they vote.
    Depose,
    /// A disk hangs.
    DiskHang(FaultTarget),
    /// A disk is slow.
    DiskSlow(FaultTarget),
    /// One disk operation fails, possibly followed by a power loss.
    DiskError(FaultTarget),
    /// A disk is full.
    DiskFull(FaultTarget),
    /// A member stalls: its disk hangs and all its traffic is held.
    Stall(FaultTarget),
    /// The machine restarts with its clock shifted by this many milliseconds.
    ClockJump(FaultTarget, i64),
    /// A running member's clock is shifted by this many milliseconds.
    ClockSet(FaultTarget, i64),
    /// A bit flips in a stopped member's log. The member is then replaced.
    BitFlip(FaultTarget),
    /// A machine restarts with empty disks under its old name. The member is then replaced.
    Wipe(FaultTarget),
    /// An initial member restarts with the newest version.
    Upgrade(usize),
    /// A member is added.
    Add,
    /// A member is removed.
    Remove(FaultTarget),
    /// Leadership is transferred to another member.
    Transfer(FaultTarget),
    /// Leadership is transferred to a follower while the old leader's incoming peer traffic is dropped.
    DeafTransfer(usize),
}

/// The software versions that members run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Versions {
    /// All members run the newest version.
    Newest,
    /// Initial members start on the previous version and get a rolling upgrade. The cluster enables new
    /// features this many seconds later.
    Upgraded(u64),
    /// Each member alternates between the two versions on every restart.
    Mixed,
}

/// The configuration and fault schedule of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The seed from which the plan is derived.
    pub seed: u64,
    /// Number of initial members.
    pub members: usize,
    /// Number of log entries between snapshots.
    pub snapshot_entries: u64,
    /// The Raft log's size limits.
    pub sizes: Sizes,
    /// Whether members use the memory engine with checkpoints on their disk, instead of a model of RocksDB.
    pub has_checkpoints: bool,
    /// The history window in seconds, or 0 to keep all history.
    pub history_window_s: u64,
    /// Whether clients compact.
    pub compacts: bool,
    /// Each initial member's clock offset, and its drift per second.
    pub clocks_ms: Vec<(i64, i64)>,
    /// The scale of each initial member's timer intervals, in percent.
    pub timers_percent: Vec<u64>,
    /// The software versions that members run.
    pub programs: Versions,
    /// Duration of the load and fault phase.
    pub load_ms: u64,
    /// The faults, each with its time in milliseconds after the first successful request.
    pub strikes: Vec<(u64, Fault)>,
}

/// A fault constructor and its selection weight.
type Weighted = (fn(FaultTarget) -> Fault, u32);

/// Weighted faults that apply to clusters of any size.
const COMMON: &[Weighted] = &[
    (Fault::Crash, 8),
    (Fault::DiskHang, 3),
    (Fault::DiskSlow, 2),
    (Fault::DiskError, 5),
    (Fault::DiskFull, 2),
];

/// Weighted faults that require more than one member.
const BETWEEN: &[Weighted] = &[
    (Fault::Cut, 4),
    (Fault::CutFromAll, 3),
    (Fault::Partition, 3),
    (Fault::Mute, 2),
    (Fault::Deafen, 2),
    (Fault::Flap, 2),
    (Fault::Delay, 2),
    (Fault::Lose, 2),
    (Fault::Stall, 3),
    (Fault::Transfer, 2),
];

/// Faults that replace or remove a member. A run has at most one, because Raft cannot survive the loss of two
/// of three members.
const GRAVE: &[fn(FaultTarget) -> Fault] = &[Fault::BitFlip, Fault::Wipe, Fault::Remove];

/// Derives the plan for a seed.
pub fn plan(seed: u64) -> Plan {
    let mut rng = StdRng::seed_from_u64(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15));
    let members = match rng.random_range(0..10) {
        0..2 => 1,
        2..8 => 3,
        _ => 5,
    };
    let load_ms = rng.random_range(2500..4500);
    let count = rng.random_range(2..6);
    let mut strikes: Vec<(u64, Fault)> =
        (0..count).map(|_| (rng.random_range(100..load_ms - 300), common(&mut rng, members))).collect();
    if members > 1 && rng.random_range(0..3) == 0 {
        let fault = GRAVE.choose(&mut rng).expect("the list is not empty");
        let who = who(&mut rng);
        strikes.push((rng.random_range(500..load_ms / 2), fault(who)));
    }
    if members > 1 && rng.random_range(0..4) > 0 {
        strikes.push((rng.random_range(300..load_ms - 600), leading(&mut rng)));
    }
    if members < 5 && rng.random_range(0..4) == 0 {
        strikes.push((rng.random_range(100..load_ms / 2), Fault::Add));
    }
    let mut plan = Plan {
        seed,
        members,
        snapshot_entries: *[40, 100, 1000].choose(&mut rng).expect("the list is not empty"),
        sizes: BY_ENTRIES,
        has_checkpoints: seed % 4 == 2,
        history_window_s: *[0, 1, 3600].choose(&mut rng).expect("the list is not empty"),
        compacts: rng.random_range(0..2) == 0,
        clocks_ms: (0..members).map(|_| (rng.random_range(0..4000), 0)).collect(),
        timers_percent: vec![100; members],
        programs: Versions::Newest,
        load_ms,
        strikes,
    };
    // Draw these random values last, so that adding them did not change the rest of the plan for existing
    // seeds.
    for fault in [Fault::ClockJump, Fault::ClockSet] {
        if rng.random_range(0..4) == 0 {
            plan.strikes.push((rng.random_range(100..load_ms - 300), jump(fault, &mut rng)));
        }
    }
    if rng.random_range(0..4) == 0 {
        let gain = |(ahead_ms, _)| (ahead_ms, rng.random_range(-300..=300));
        plan.clocks_ms = plan.clocks_ms.into_iter().map(gain).collect();
    }
    if rng.random_range(0..3) == 0 {
        plan.sizes = BY_BYTES;
    }
    if members > 1 && rng.random_range(0..4) == 0 {
        plan.timers_percent = (0..members).map(|_| rng.random_range(90..=110)).collect();
    }
    match rng.random_range(0..8) {
        0 => {
            plan.programs = Versions::Upgraded(rng.random_range(0..3));
            let pause = (load_ms - 600) / members as u64;
            plan.strikes.extend((0..members).map(|at| (300 + pause * at as u64, Fault::Upgrade(at))));
        }
        1 => plan.programs = Versions::Mixed,
        _ => {}
    }
    plan.strikes.sort_by_key(|(at, _)| *at);
    plan
}

/// Picks a clock shift of up to an hour in either direction.
fn jump(fault: fn(FaultTarget, i64) -> Fault, rng: &mut StdRng) -> Fault {
    let max = *[2_000, 60_000, 3_600_000].choose(rng).expect("the list is not empty");
    fault(who(rng), rng.random_range(-max..=max))
}

fn who(rng: &mut StdRng) -> FaultTarget {
    match rng.random_range(0..4) {
        0 | 1 => FaultTarget::Leader,
        2 => FaultTarget::Follower(rng.random_range(0..4)),
        _ => FaultTarget::Any(rng.random_range(0..5)),
    }
}

fn common(rng: &mut StdRng, members: usize) -> Fault {
    if members > 1 && rng.random_range(0..10) == 0 {
        return if rng.random_range(0..2) == 0 { Fault::CrashAll } else { Fault::CrashMajority };
    }
    let table: Vec<_> = match members {
        1 => COMMON.to_vec(),
        _ => COMMON.iter().chain(BETWEEN).copied().collect(),
    };
    let (fault, _) = table.choose_weighted(rng, |(_, weight)| *weight).expect("weights are positive");
    fault(who(rng))
}

/// Picks a fault around a leader change, when durable Raft state changes fastest.
fn leading(rng: &mut StdRng) -> Fault {
    match rng.random_range(0..2) {
        0 => Fault::Depose,
        _ => Fault::DeafTransfer(rng.random_range(0..4)),
    }
}

impl Fault {
    /// Returns the name of the fault's coverage counter.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Crash(_) => "fault: crash and restart",
            Self::CrashMajority => "fault: crash of a majority",
            Self::CrashAll => "fault: crash of all",
            Self::Cut(_) => "fault: cut, delivered later",
            Self::CutFromAll(_) => "fault: cut from all, delivered later",
            Self::Partition(_) => "fault: partition",
            Self::Mute(_) => "fault: not heard",
            Self::Deafen(_) => "fault: does not hear",
            Self::Flap(_) => "fault: flapping",
            Self::Delay(_) => "fault: delay",
            Self::Lose(_) => "fault: loss",
            Self::Depose => "fault: cut off, and voters crash",
            Self::DiskHang(_) => "fault: disk hangs",
            Self::DiskSlow(_) => "fault: disk is slow",
            Self::DiskError(_) => "fault: disk fails once",
            Self::DiskFull(_) => "fault: disk is full",
            Self::Stall(_) => "fault: member stands still",
            Self::ClockJump(..) => "fault: restart with another time",
            Self::ClockSet(..) => "fault: clock is set",
            Self::BitFlip(_) => "fault: bit flip in a log",
            Self::Wipe(_) => "fault: member wiped",
            Self::Upgrade(_) => "fault: restart with the next program",
            Self::Add => "fault: member added",
            Self::Remove(_) => "fault: member removed",
            Self::Transfer(_) => "fault: leadership transferred",
            Self::DeafTransfer(_) => "fault: deaf while handing over",
        }
    }
}
