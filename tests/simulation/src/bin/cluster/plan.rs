//! Derives the scenario and the fault schedule from a seed, without side effects.

use kontiki::simulation::engine::{Direction, Fault, FaultTarget, Reach};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

use store::Sizes;

use crate::limits::{FAULTS_MS, LONG_LOG, NODES, SHORT_LOG};

/// Returns the number of servers in a batch's cluster.
pub fn servers(batch: u64) -> usize {
    if batch % 8 == 7 { 1 } else { 3 }
}

/// Returns the Raft log retention sizes for a batch.
pub fn sizes(batch: u64) -> Sizes {
    if batch % 4 == 1 { SHORT_LOG } else { LONG_LOG }
}

#[derive(Debug)]
pub struct Plan {
    pub scenario: Option<Scenario>,
    /// The faults, ordered by start time.
    pub strikes: Vec<ScheduledFault>,
}

/// A single fault in a healthy cluster, to check a guarantee that holds only without other faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scenario {
    /// The controller leader is paused and keeps its leadership.
    SlowLeader,
    /// The controller leader is killed and replaced promptly.
    KilledLeader,
    /// Leadership changes repeatedly without memory growth.
    ManyTerms,
    /// A server is partitioned from its peers. Its watches close, and its nodes can still start pods.
    CutServer,
    /// A node loses power and is removed from the endpoints.
    DeadNode,
    /// A node loses 5 % of its packets, and stays ready.
    LossyNode,
    /// Most nodes become unreachable, and their pods are not all evicted.
    SilentNodes,
}

/// Consecutive seeds cycle through this list, so that a few seeds cover all scenarios.
const SCENARIOS: [Option<Scenario>; 16] = [
    Some(Scenario::SlowLeader),
    Some(Scenario::ManyTerms),
    Some(Scenario::CutServer),
    Some(Scenario::SilentNodes),
    None,
    None,
    Some(Scenario::DeadNode),
    Some(Scenario::KilledLeader),
    Some(Scenario::LossyNode),
    None,
    Some(Scenario::CutServer),
    None,
    Some(Scenario::KilledLeader),
    None,
    None,
    None,
];

#[derive(Clone, Copy, Debug)]
pub struct ScheduledFault {
    /// The start time, relative to the start of the fault phase.
    pub at_ms: u64,
    pub for_ms: u64,
    pub fault: Fault,
}

pub fn plan(seed: u64, servers: usize) -> Plan {
    let chance = &mut StdRng::seed_from_u64(seed);
    let scenario = match SCENARIOS[seed as usize % SCENARIOS.len()] {
        Some(Scenario::CutServer | Scenario::KilledLeader) if servers == 1 => Some(Scenario::SlowLeader),
        scenario => scenario,
    };
    let count = if scenario.is_some() { chance.random_range(1..=4) } else { chance.random_range(3..=9) };
    let mut strikes: Vec<_> = (0..count).map(|_| strike(chance, servers)).collect();
    strikes.sort_by_key(|strike| strike.at_ms);
    Plan { scenario, strikes }
}

fn strike(chance: &mut StdRng, servers: usize) -> ScheduledFault {
    let other = chance.random_range(0..servers);
    let server = if chance.random_ratio(1, 3) {
        FaultTarget::StoreLeader
    } else {
        FaultTarget::Server(chance.random_range(0..servers))
    };
    let node = FaultTarget::Node(chance.random_range(0..NODES));
    let anyone = if chance.random_ratio(2, 3) { server } else { node };
    let direction = *[Direction::In, Direction::Out, Direction::Both, Direction::Both]
        .choose(chance)
        .expect("the list is not empty");
    let jump_ms = *[-3_600_000, -60_000, -5_000, 5_000, 60_000, 3_600_000]
        .choose(chance)
        .expect("the list is not empty");
    let fault = match chance.random_range(0..24) {
        0..=2 => Fault::Kill(server),
        3..=4 => Fault::Kill(node),
        5 => Fault::PowerOff(server),
        6..=7 => Fault::PowerOff(node),
        8 => Fault::Blackout,
        9..=11 => Fault::Pause(anyone),
        12..=14 => Fault::Cut(anyone, Reach::Servers, direction),
        15..=16 => Fault::Cut(anyone, Reach::All, direction),
        17 => Fault::CutLink(anyone, other, direction),
        18 => Fault::Delay(anyone, chance.random_range(20..600)),
        19 => Fault::Lose(anyone, chance.random_range(2..30)),
        20 => Fault::SlowDisk(server, chance.random_range(20..1500)),
        21 => Fault::HungDisk(server),
        _ => Fault::Clock(anyone, jump_ms),
    };
    let for_ms = match chance.random_range(0..16) {
        // Make the outage long enough for the node's pods to be evicted.
        0..=1
            if matches!(
                fault,
                Fault::PowerOff(FaultTarget::Node(_)) | Fault::Cut(FaultTarget::Node(_), ..)
            ) =>
        {
            chance.random_range(45_000..80_000)
        }
        0..=7 => chance.random_range(100..3_000),
        _ => chance.random_range(3_000..16_000),
    };
    ScheduledFault { at_ms: chance.random_range(0..FAULTS_MS), for_ms, fault }
}
