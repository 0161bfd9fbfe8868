//! Injects process faults into the simulated cluster, and keeps the workload away from failing servers.

use std::{collections::BTreeMap, sync::Arc};

use chaos::{Disruption, Run, Scheduled, Target, limits::RESTART_MS};
use parking_lot::Mutex;

use super::{
    engine::{Cluster, Direction, Fault, FaultTarget, Reach, ambient},
    limits::STABLE_MS,
};

/// The state that the driver shares with the simulated clients.
#[derive(Clone)]
pub(super) struct Shared {
    pub(super) run: chaos::Shared,
    pub(super) clients: Arc<Mutex<Clients>>,
}

#[derive(Default)]
pub(super) struct Clients {
    /// Operations that RBAC denied on their most recent attempt, mapped to the error message.
    pub(super) denied: BTreeMap<String, String>,
    /// Health monitors of the plugin processes, by index.
    pub(super) monitors: BTreeMap<usize, client::Monitor>,
    /// The controllers whose `main` has returned, and which must be restarted.
    pub(super) exited: Vec<usize>,
    pub(super) has_workload_ended: bool,
    /// Counts the workload's in-flight requests: each holds a clone of this `Arc`. Server faults are
    /// postponed while any is in flight.
    pub(super) workload_requests: Arc<()>,
    /// The healthy leader, to which the workload may send requests.
    pub(super) workload_server: Option<usize>,
    unstable_until_ms: u64,
}

impl Clients {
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

    fn next_due(&mut self, run: &mut Run) -> Option<Scheduled> {
        for index in 0..run.scheduled.len() {
            let Scheduled { at_ms, for_ms, target, .. } = run.scheduled[index];
            if at_ms > run.now_ms() {
                continue;
            }
            if matches!(target, Target::Server(_) | Target::StoreLeader) {
                self.hold_workload(for_ms);
                if Arc::strong_count(&self.workload_requests) > 1 {
                    continue;
                }
            }
            return Some(run.scheduled.remove(index));
        }
        None
    }
}

/// Injects a scheduled fault if one is due. The lock is not held during injection, because killing a process
/// runs destructors in user code.
pub(super) fn inject_fault(Shared { run, clients }: &Shared, cluster: &mut Cluster) {
    let (exited, due) = {
        let mut clients = clients.lock();
        (clients.exited.pop(), clients.next_due(&mut run.lock()))
    };
    if let Some(index) = exited {
        cluster.inject_fault(Fault::Kill(FaultTarget::Program(index)), RESTART_MS);
    }
    let Some(due) = due else { return };
    let (victim, name) = match due.target {
        Target::StoreLeader => (FaultTarget::StoreLeader, "the store's leader".to_owned()),
        Target::Server(index) => (FaultTarget::Server(index), cluster.servers[index].name.clone()),
        Target::ControllersServer => unreachable!("`Faults` cannot select this fault"),
        Target::Node(index) => (FaultTarget::Node(index), cluster.nodes[index].name.clone()),
        Target::Controller => {
            (FaultTarget::Program(due.controller), run.lock().name(Some(due.controller)).to_owned())
        }
    };
    let fault = match due.how {
        Disruption::Kill => Fault::Kill(victim),
        Disruption::Pause => Fault::Pause(victim),
        Disruption::Partition => Fault::Cut(victim, Reach::Servers, Direction::Both),
    };
    if cluster.inject_fault(fault, due.for_ms) {
        run.lock().disrupted(&name, due);
    }
}

fn now_ms() -> u64 {
    ambient::monotonic().unwrap_or_default().as_millis() as u64
}
