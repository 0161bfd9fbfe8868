//! Injects each planned fault when its triggering write occurs, and records the timeline. The injector is
//! shared by the clients' API proxies and the simulation driver.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;

use super::{
    engine::{Cluster, Direction, Failure, Fault, FaultTarget, Reach, ambient},
    faults::{Action, Disruption, Injection, Profile, Target, Write},
    limits::STABLE_MS,
    report::{Event, Topic},
};

pub(super) type Shared = Arc<Mutex<Injector>>;

#[derive(Default)]
pub(super) struct Injector {
    pub(super) profile: Profile,
    pub(super) events: Vec<Event>,
    /// The planned faults whose triggering writes have occurred.
    pub(super) triggered: Vec<Injection>,
    /// Operations that RBAC denied on their most recent attempt, mapped to the error message.
    pub(super) denied: BTreeMap<String, String>,
    /// Health monitors of the plugin processes, by index.
    pub(super) monitors: BTreeMap<usize, client::Monitor>,
    /// If set, the run stops with this failure.
    pub(super) failure: Option<Failure>,
    pub(super) has_workload_ended: bool,
    /// The last time at which a fault is in force or the workload makes progress.
    pub(super) busy_until_ms: u64,
    /// Counts the workload's in-flight requests: each holds a clone of this `Arc`. Server faults are
    /// postponed while any is in flight.
    pub(super) workload_requests: Arc<()>,
    /// The healthy leader, to which the workload may send requests.
    pub(super) workload_server: Option<usize>,
    unstable_until_ms: u64,
    started_ms: u64,
    controllers: Vec<String>,
    last_writer: usize,
    plan: Vec<Injection>,
    counts: BTreeMap<(bool, String), usize>,
    held_until_ms: BTreeMap<String, u64>,
    scheduled: Vec<Scheduled>,
}

struct Scheduled {
    at_ms: u64,
    for_ms: u64,
    how: Disruption,
    victim: FaultTarget,
}

impl Injector {
    pub(super) fn new(plan: &[Injection], controllers: Vec<String>) -> Self {
        Self { plan: plan.to_vec(), controllers, started_ms: now_ms(), ..Self::default() }
    }

    pub(super) fn note(&mut self, topic: Topic, text: String) {
        self.events.push(Event { at_ms: now_ms() - self.started_ms, text, topic });
    }

    /// Returns the name of a controller process, or `workload` for `None`.
    pub(super) fn name(&self, controller: Option<usize>) -> &str {
        controller.map_or("workload", |index| self.controllers[index].as_str())
    }

    pub(super) fn stay_busy(&mut self, for_ms: u64) {
        self.busy_until_ms = self.busy_until_ms.max(now_ms() + for_ms);
    }

    /// Starts the faults triggered by a write that is about to be sent. Returns the fault to apply to the
    /// response, if any.
    pub(super) fn before_write(&mut self, controller: Option<usize>, operation: String) -> Option<Injection> {
        match controller {
            Some(index) => self.last_writer = index,
            None => self.stay_busy(0),
        }
        let by_controller = controller.is_some();
        let count = self.counts.entry((by_controller, operation.clone())).or_default();
        *count += 1;
        let write = Write { by_controller, operation, number: *count };
        let due: Vec<_> = self.plan.extract_if(.., |injection| injection.trigger == write).collect();
        self.profile.writes.push(write);
        let mut of_response = None;
        for injection in due {
            let for_ms = injection.for_ms;
            match &injection.action {
                Action::LoseResponse | Action::Crash => of_response = Some(injection.clone()),
                Action::HoldWatches(resource) => {
                    let until_ms = self.held_until_ms.entry(resource.clone()).or_default();
                    *until_ms = (now_ms() + for_ms).max(*until_ms);
                    self.fault(format!("caches of {resource} are stale for {for_ms} ms"), for_ms);
                }
                Action::Disrupt { how, target, delay_ms } => {
                    let victim = match *target {
                        Target::StoreLeader => FaultTarget::StoreLeader,
                        Target::Server(index) => FaultTarget::Server(index),
                        Target::Node(index) => FaultTarget::Node(index),
                        Target::Controller => FaultTarget::Program(self.last_writer),
                    };
                    self.stay_busy(*delay_ms);
                    self.scheduled.push(Scheduled { at_ms: now_ms() + delay_ms, for_ms, how: *how, victim });
                }
            }
            self.triggered.push(injection);
        }
        of_response
    }

    /// Kills a controller process before the next step.
    pub(super) fn crash(&mut self, controller: usize, for_ms: u64) {
        self.scheduled.push(Scheduled {
            at_ms: 0,
            for_ms,
            how: Disruption::Kill,
            victim: FaultTarget::Program(controller),
        });
    }

    pub(super) fn fault(&mut self, text: String, for_ms: u64) {
        self.note(Topic::Fault, text);
        self.stay_busy(for_ms);
    }

    pub(super) fn is_held(&self, resource: &str) -> bool {
        self.held_until_ms.get(resource).is_some_and(|until_ms| now_ms() < *until_ms)
    }

    /// Lets the workload proceed once all servers have been ready in the same Raft term for `STABLE_MS`.
    pub(super) fn update_workload_server(&mut self, cluster: &Cluster) {
        let terms: Vec<_> = cluster
            .servers
            .iter()
            .map(|server| {
                server.store().filter(|_| server.is_recording()).map(|store| store.leadership_now().term.0)
            })
            .collect();
        let leader = cluster
            .store_leader()
            .filter(|leader| terms.iter().all(|term| term.is_some() && *term == terms[*leader]));
        if leader.is_none() {
            self.hold_workload(0);
        }
        self.workload_server = leader.filter(|_| now_ms() >= self.unstable_until_ms);
    }

    fn hold_workload(&mut self, for_ms: u64) {
        self.workload_server = None;
        self.unstable_until_ms = self.unstable_until_ms.max(now_ms() + for_ms + STABLE_MS);
    }

    fn next_due(&mut self) -> Option<Scheduled> {
        for index in 0..self.scheduled.len() {
            let Scheduled { at_ms, for_ms, victim, .. } = self.scheduled[index];
            if at_ms > now_ms() {
                continue;
            }
            if matches!(victim, FaultTarget::Server(_) | FaultTarget::StoreLeader) {
                self.hold_workload(for_ms);
                if Arc::strong_count(&self.workload_requests) > 1 {
                    continue;
                }
            }
            return Some(self.scheduled.remove(index));
        }
        None
    }
}

/// Injects a scheduled fault if one is due. The lock is not held during injection, because killing a process
/// runs destructors in user code.
pub(super) fn inject_fault(injector: &Shared, cluster: &mut Cluster) {
    let Some(Scheduled { for_ms, how, victim, .. }) = injector.lock().next_due() else { return };
    let name = match victim {
        FaultTarget::StoreLeader => "the store's leader".to_owned(),
        FaultTarget::Server(index) => cluster.servers[index].name.clone(),
        FaultTarget::Node(index) => cluster.nodes[index].name.clone(),
        FaultTarget::Program(index) => injector.lock().controllers[index].clone(),
    };
    let (fault, what) = match how {
        Disruption::Kill => (Fault::Kill(victim), "is killed and stays down"),
        Disruption::Pause => (Fault::Pause(victim), "is paused"),
        Disruption::Partition => {
            (Fault::Cut(victim, Reach::Servers, Direction::Both), "is partitioned from the servers")
        }
    };
    if cluster.inject_fault(fault, for_ms) {
        injector.lock().fault(format!("{name} {what} for {for_ms} ms"), for_ms);
    }
}

fn now_ms() -> u64 {
    ambient::monotonic().unwrap_or_default().as_millis() as u64
}
