//! The verdict, which is the same for every cell. Performs no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use kontiki::client::timers::{DEFAULT_TOLERATION, bounds};
use kontiki::simulation::engine::Failure;

use super::cells::Kind;
use super::limits::{MACHINES, REPAIR_MS, TOLERATION_S};
use super::view::{APPLICATION, NEW_PODS, Pod, View};
use crate::scenarios::expect;

/// A condition that a fault may interrupt for a limited time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Measure {
    /// The outside client's writes are acknowledged.
    Api,
    /// The healthy nodes renew their Leases.
    Lease,
    /// The healthy nodes run the pods that were requested when the fault began.
    NewPods,
    /// Every ready endpoint of the application is reachable.
    Endpoints,
    /// The application has all its replicas, on nodes whose agents work.
    Replicas,
    /// After the repair, the machine is back in service.
    Repair,
}

impl Measure {
    pub const ALL: [Self; 6] =
        [Self::Api, Self::Lease, Self::NewPods, Self::Endpoints, Self::Replicas, Self::Repair];

    pub fn name(self) -> &'static str {
        match self {
            Self::Api => "api",
            Self::Lease => "lease",
            Self::NewPods => "new-pods",
            Self::Endpoints => "endpoints",
            Self::Replicas => "replicas",
            Self::Repair => "repair",
        }
    }

    pub fn bound(self, kind: Kind) -> Duration {
        match self {
            Self::Api => bounds::VIRTUAL_IP_FAILOVER,
            Self::Lease => bounds::NODE_LEASE_GAP,
            Self::Endpoints => bounds::NODE_UNREACHABLE,
            Self::Replicas if kind.silences_agent() => {
                bounds::EVICTION - DEFAULT_TOLERATION + Duration::from_secs(TOLERATION_S)
            }
            Self::NewPods | Self::Replicas => bounds::FAST_REPLACEMENT,
            Self::Repair => Duration::from_millis(REPAIR_MS),
        }
    }
}

/// What the driver sees at one point in time, besides the stored objects.
pub struct Sample<'a> {
    pub now_ms: u64,
    /// When the outside client last had a write acknowledged.
    pub written_ms: u64,
    /// When each node last renewed its Lease.
    pub renewed_ms: [u64; MACHINES],
    /// For each machine, the UIDs of the pods that run there and that a healthy machine can reach.
    pub reachable: &'a [Vec<String>],
}

pub struct Judge {
    kind: Kind,
    victim: usize,
    /// The pods of the other machines before the fault.
    spared: Vec<Pod>,
    /// When the fault was repaired.
    repaired_ms: Option<u64>,
    /// When the condition of each measure last held.
    held_ms: BTreeMap<Measure, u64>,
    /// The longest interruptions.
    pub worst_ms: BTreeMap<Measure, u64>,
}

impl Judge {
    pub fn new(kind: Kind, victim: usize, view: &View, now_ms: u64) -> Self {
        let spared = view.pods.iter().filter(|pod| pod.machine != Some(victim)).cloned().collect();
        let held_ms = Measure::ALL.into_iter().map(|measure| (measure, now_ms)).collect();
        Self { kind, victim, spared, repaired_ms: None, held_ms, worst_ms: BTreeMap::new() }
    }

    /// Checks what must hold at every revision.
    pub fn check(&self, view: &View) -> Result<(), Failure> {
        for machine in self.healthy() {
            let node = view.nodes.get(&machine);
            expect(view.is_in_service(machine), "nodes", || format!("node-{machine} became {node:?}"))?;
        }
        self.spared.iter().try_for_each(|before| {
            let now = view.pods.iter().find(|pod| pod.uid == before.uid);
            let is_listed = view.endpoints.iter().any(|(_, uid)| *uid == before.uid);
            expect(now == Some(before), "pods", || format!("{before:?} became {now:?}"))?;
            expect(is_listed, "pods", || format!("{} left the Service", before.name))
        })
    }

    /// Updates the measures. Returns whether the cluster has recovered as far as it can.
    pub fn measure(&mut self, view: &View, sample: &Sample<'_>) -> bool {
        let &Sample { now_ms, written_ms, renewed_ms, reachable } = sample;
        let is_reachable = |(machine, uid): &&(usize, String)| reachable[*machine].contains(uid);
        let is_silent =
            |machine| machine == self.victim && self.kind.silences_agent() && self.repaired_ms.is_none();
        let replicas = view.endpoints.iter().filter(is_reachable).filter(|(machine, _)| !is_silent(*machine));
        let is_repaired = (0..MACHINES).all(|machine| view.is_in_service(machine))
            && view.servers == MACHINES
            && view.pods_of(APPLICATION).count() == MACHINES
            && view.pods.iter().all(|pod| pod.is_ready)
            && view.pods.len() == reachable.iter().flatten().count()
            && self.repaired_ms.is_some_and(|at| renewed_ms.iter().all(|renewed| *renewed > at));
        let conditions = [
            (Measure::NewPods, view.pods_of(NEW_PODS).filter(|pod| pod.is_ready).count() == MACHINES - 1),
            (Measure::Endpoints, view.endpoints.iter().all(|endpoint| is_reachable(&endpoint))),
            (Measure::Replicas, replicas.count() >= MACHINES),
            (Measure::Repair, is_repaired || self.repaired_ms.is_none()),
        ];
        let renewed_ms = self.healthy().map(|machine| renewed_ms[machine]).min().unwrap_or(0);
        self.held_ms.extend([(Measure::Api, written_ms), (Measure::Lease, renewed_ms)]);
        self.held_ms
            .extend(conditions.iter().filter(|(_, holds)| *holds).map(|(measure, _)| (*measure, now_ms)));
        for (measure, held_ms) in &self.held_ms {
            let worst = self.worst_ms.entry(*measure).or_default();
            *worst = (now_ms - held_ms).max(*worst);
        }
        conditions.iter().all(|(_, holds)| *holds)
    }

    pub fn repaired(&mut self, now_ms: u64) {
        self.repaired_ms = Some(now_ms);
    }

    /// Fails if an interruption was too long, and names all that were.
    pub fn verdict(&self) -> Result<(), Failure> {
        let times = self.worst_ms.iter().map(|(measure, ms)| (measure, Duration::from_millis(*ms)));
        let (checks, details): (Vec<&str>, Vec<String>) = times
            .filter(|(measure, time)| *time > measure.bound(self.kind))
            .map(|(measure, time)| {
                (measure.name(), format!("{time:?} exceeds {:?}", measure.bound(self.kind)))
            })
            .unzip();
        expect(checks.is_empty(), &checks.join(", "), || details.join(", "))
    }

    fn healthy(&self) -> impl Iterator<Item = usize> {
        (0..MACHINES).filter(|machine| *machine != self.victim)
    }
}
