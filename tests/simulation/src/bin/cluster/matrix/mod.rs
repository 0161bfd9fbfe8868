//! Runs every combination of a fault, a victim and a moment on three machines, and judges each from outside.
//!
//! ```text
//!  batch: boot ─► application ─► moment ─► fork for each seed
//!  seed:  leaders and agents move into place ─► fault ─► recovery ─► repair ─► verdict
//! ```
//!
//! A machine is the server and the node with the same index. The [`judge`] sees every revision of the store, so
//! it also notices a state that lasts only a moment.

mod cells;
mod judge;
mod limits;
mod table;
mod user;
mod view;

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use kontiki::Component;
use kontiki::simulation::engine::{
    Cluster, Direction, Failure, Fault, FaultTarget, Journal, Reach, StoredObjects, network, server::Server,
};
use rand::Rng;
use store::level::Level;

pub use self::cells::Selection;
use self::cells::{Cell, Defect, Kind, Moment, Victim};
use self::judge::{Judge, Sample};
use self::limits::{FAULT_MS_MAX, FAULT_MS_MIN, IDLE_MS, MACHINES, MOVE_MS, PHASE_MS, REPAIR_MS, RESTART_MS};
use self::view::{APPLICATION, View};
use crate::batch::Booted;
use crate::limits::{BOOT_MS, CALL_MS, LONG_LOG, SAMPLE_MS, SETTLE_MS};
use crate::scenarios::expect;

/// The feature level of the binary that a cluster is upgraded from: the last one that serves the previous
/// Kubernetes version.
const PREVIOUS_LEVEL: Level = Level(2);

/// A cluster that runs the application.
pub struct Matrix {
    cluster: Cluster,
    selection: Selection,
    journal: Journal,
    objects: StoredObjects,
    view: View,
    /// When each node, and the leader of the controllers, last renewed its Lease.
    renewed_ms: [u64; MACHINES],
    controllers_renewed_ms: u64,
}

impl Booted for Matrix {
    fn cluster(&mut self) -> &mut Cluster {
        &mut self.cluster
    }

    fn play_seed(&mut self, seed: u64) -> Result<(), Failure> {
        let cell = self.selection.cell(seed);
        self.play(cell)
            .map_err(|failure| Failure { detail: format!("{cell}: {}", failure.detail), ..failure })
    }
}

impl Matrix {
    /// Starts a cluster and brings it to the moment of the batch.
    pub fn boot(batch: u64, directory: &Path, loud: bool, selection: Selection) -> Result<Self, Failure> {
        let moment = selection.cell(batch * selection.cells_per_moment()).moment;
        let mut cluster = Cluster::new(batch, MACHINES, MACHINES, LONG_LOG, directory, loud)?;
        let journal = Journal::default();
        for (server, node) in cluster.servers.iter_mut().zip(&mut cluster.nodes) {
            server.options.disable = vec![Component::Console, Component::Monitoring];
            server.journal = Some(journal.clone());
            server.level = (moment == Moment::Upgrade).then_some(PREVIOUS_LEVEL);
            node.shares_machine = true;
            cluster.world.set_idle_ms(node.host, IDLE_MS);
        }
        cluster.world.set_idle_ms(cluster.clients, IDLE_MS);
        cluster.start();
        let (objects, view, renewed_ms) = Default::default();
        let mut matrix =
            Self { cluster, selection, journal, objects, view, renewed_ms, controllers_renewed_ms: 0 };
        matrix.wait("the nodes", |this| (0..MACHINES).all(|machine| this.view.is_in_service(machine)))?;
        user::deploy(&mut matrix.cluster)?;
        matrix.wait("the application", |this| this.is_healthy(0) && this.cluster.now_ms() >= SETTLE_MS)?;
        match moment {
            Moment::Steady => {}
            Moment::Started => matrix.restart_all()?,
            Moment::Upgrade => (0..MACHINES).try_for_each(|machine| matrix.upgrade(machine))?,
        }
        Ok(matrix)
    }

    fn restart_all(&mut self) -> Result<(), Failure> {
        for machine in 0..MACHINES {
            self.cluster.inject_fault(Fault::PowerOff(FaultTarget::Machine(machine)), RESTART_MS);
        }
        let started_ms = self.cluster.now_ms() + RESTART_MS;
        self.wait("the restart", |this| {
            this.is_healthy(started_ms) && this.view.pods.iter().all(|pod| pod.restarts > 0)
        })
    }

    fn upgrade(&mut self, machine: usize) -> Result<(), Failure> {
        self.cluster.servers[machine].level = None;
        self.cluster.inject_fault(Fault::Kill(FaultTarget::Machine(machine)), RESTART_MS);
        let started_ms = self.cluster.now_ms() + RESTART_MS;
        self.wait("the upgrade", |this| {
            this.renewed_ms[machine] > started_ms
                && this.controllers_renewed_ms > started_ms
                && this.is_healthy(0)
        })
    }

    /// Whether every machine serves a replica, and all Leases were renewed after `since_ms`.
    fn is_healthy(&self, since_ms: u64) -> bool {
        let serves = |machine| self.view.endpoints.iter().any(|(at, _)| *at == machine);
        (0..MACHINES).all(|machine| self.view.is_in_service(machine) && serves(machine))
            && self.view.pods.iter().all(|pod| pod.is_ready)
            && self.view.servers == MACHINES
            && self.cluster.servers.iter().all(Server::is_recording)
            && self.renewed_ms.iter().chain([&self.controllers_renewed_ms]).all(|ms| *ms > since_ms)
    }

    fn play(&mut self, cell: Cell) -> Result<(), Failure> {
        let (victim, peer) = self.arrange(cell)?;
        self.cluster.note(format_args!("CELL {cell}"));
        let mut judge = Judge::new(cell.kind, victim, &self.view, self.cluster.now_ms());
        let outcome = self.strike(cell.kind, victim, peer, &mut judge);
        judge.worst_ms.iter().for_each(|(measure, ms)| self.cluster.coverage.add(measure.name(), *ms));
        outcome?;
        let level = if cell.moment == Moment::Upgrade { PREVIOUS_LEVEL } else { Level::KNOWN };
        let levels: Vec<_> =
            self.cluster.servers.iter().map(|server| Some(server.store()?.level())).collect();
        expect(levels == [Some(level); MACHINES], "level", || format!("the feature levels are {levels:?}"))
    }

    /// Moves the store's leader and the agents. Returns the victim, and the machine that a cut link leads to.
    fn arrange(&mut self, cell: Cell) -> Result<(usize, usize), Failure> {
        let controllers = self.view.controllers.as_ref().map_or(0, |(machine, _)| *machine);
        let leads_controllers = match cell.victim {
            Victim::Leader => false,
            Victim::LeaderOfAll => true,
            Victim::Follower => self.cluster.chance.random(),
        };
        let victim = if leads_controllers { controllers } else { self.other_than(controllers) };
        let peer = self.other_than(victim);
        let leader = if cell.victim == Victim::Follower { peer } else { victim };
        self.move_leader(leader)?;
        for node in 0..MACHINES {
            let server = self.first_server(victim);
            self.cluster.note(format_args!("node-{node} uses server-{server}"));
            self.cluster.nodes[node].move_to(&mut self.cluster.world, server);
        }
        let pod = self.view.pods.iter().find(|pod| pod.machine == Some(victim));
        if let Some(pod) = pod.filter(|_| cell.kind.silences_agent()) {
            user::shorten_tolerations(&mut self.cluster, &pod.name)?;
        }
        let phase_ms =
            if cell.moment == Moment::Started { 0 } else { self.cluster.chance.random_range(PHASE_MS) };
        let due_ms = self.cluster.now_ms() + MOVE_MS + phase_ms;
        self.wait("the fault", |this| this.cluster.now_ms() >= due_ms)?;
        let roles =
            (self.cluster.store_leader(), self.view.controllers.as_ref().map(|(machine, _)| *machine));
        expect(roles == (Some(leader), Some(controllers)), "setup", || {
            format!("the leaders moved to {roles:?}")
        })?;
        Ok((victim, peer))
    }

    fn other_than(&mut self, machine: usize) -> usize {
        (machine + self.cluster.chance.random_range(1..MACHINES)) % MACHINES
    }

    /// Draws the server on which a client begins. The victim's is the harder case, and is as likely as both others.
    fn first_server(&mut self, victim: usize) -> usize {
        if self.cluster.chance.random() { victim } else { self.other_than(victim) }
    }

    fn move_leader(&mut self, to: usize) -> Result<(), Failure> {
        let server = &self.cluster.servers[to];
        if let Some(store) = server.store().filter(|store| !store.leadership_now().is_self) {
            let transfer = async move { drop(store.raft().transfer_leadership(store.member_id()).await) };
            self.cluster.world.spawn(server.host, || Box::pin(transfer));
        }
        self.wait("the store's leader", |this| this.cluster.store_leader() == Some(to))
    }

    /// Injects the fault, and repairs it once the cluster has recovered.
    fn strike(&mut self, kind: Kind, victim: usize, peer: usize, judge: &mut Judge) -> Result<(), Failure> {
        if let Some(defect) = self.selection.defect {
            self.add_defect(defect, victim, peer)?;
        }
        let struck_ms = self.cluster.now_ms();
        let has_effect = self.cluster.inject_fault(kind.fault(victim, peer), FAULT_MS_MAX);
        expect(has_effect, "setup", || "the fault had no effect".to_owned())?;
        let server = self.first_server(victim);
        let written_ms = user::start_client(&mut self.cluster, server, victim);
        self.observe(judge, victim, &written_ms, FAULT_MS_MIN, FAULT_MS_MAX)?;
        if matches!(kind, Kind::NearlyFullDisk | Kind::FullDisk) {
            let is_full =
                self.cluster.servers[victim].store().is_some_and(|store| store.maintenance().no_space());
            expect(is_full, "setup", || "the store has not noticed the full disk".to_owned())?;
        }
        self.cluster.repair_until(struck_ms + FAULT_MS_MAX);
        judge.repaired(self.cluster.now_ms());
        self.observe(judge, victim, &written_ms, 0, 2 * REPAIR_MS)?;
        judge.verdict()?;
        (0..MACHINES).try_for_each(|server| user::write(&mut self.cluster, server))
    }

    fn add_defect(&mut self, defect: Defect, victim: usize, peer: usize) -> Result<(), Failure> {
        let Cluster { world, servers, nodes, clients, .. } = &self.cluster;
        let healthy = || (0..MACHINES).filter(move |machine| *machine != victim);
        let cut = |from, to| world.network().impair(from, to, |link| link.cuts += 1);
        match defect {
            Defect::StuckAgent => healthy().for_each(|other| cut(nodes[peer].host, servers[other].host)),
            Defect::StuckClient => healthy().for_each(|other| cut(*clients, servers[other].host)),
            Defect::Firewall => healthy().for_each(|other| cut(nodes[other].host, nodes[victim].host)),
            Defect::Cordon => healthy().try_for_each(|other| user::cordon(&mut self.cluster, other))?,
            Defect::DeletedPod => {
                let mut pods = self.view.pods_of(APPLICATION).filter(|pod| pod.machine == Some(peer));
                pods.try_for_each(|pod| user::delete_pod(&mut self.cluster, &pod.name))?;
            }
            Defect::NoRepair => {
                let partition = Fault::Cut(FaultTarget::Machine(victim), Reach::All, Direction::Both);
                self.cluster.inject_fault(partition, 2 * FAULT_MS_MAX);
            }
        }
        Ok(())
    }

    /// Lets the judge watch until the cluster has recovered, for a time between the two limits.
    fn observe(
        &mut self,
        judge: &mut Judge,
        victim: usize,
        written_ms: &AtomicU64,
        ms_min: u64,
        ms_max: u64,
    ) -> Result<(), Failure> {
        for elapsed_ms in (0..ms_max).step_by(SAMPLE_MS as usize) {
            self.step(|view| judge.check(view))?;
            let reachable: Vec<_> =
                (0..MACHINES).map(|machine| self.reachable_pods(machine, victim)).collect();
            let (now_ms, written_ms) = (self.cluster.now_ms(), written_ms.load(Ordering::Relaxed));
            let sample = Sample { now_ms, written_ms, renewed_ms: self.renewed_ms, reachable: &reachable };
            if judge.measure(&self.view, &sample) && elapsed_ms >= ms_min {
                break;
            }
        }
        // The judge would be blind if the journal had stopped.
        let revision = self.cluster.revision();
        self.cluster.until(CALL_MS, |_| Ok(self.journal.require(revision).is_ok()))?;
        self.journal.require(revision)
    }

    /// The UIDs of the pods that run on a machine, if a machine other than the victim can reach it.
    fn reachable_pods(&mut self, machine: usize, victim: usize) -> Vec<String> {
        let Cluster { world, nodes, .. } = &mut self.cluster;
        let target = &nodes[machine].machine;
        let mut healthy = (0..MACHINES).filter(|other| *other != victim);
        let is_reachable =
            healthy.any(|other| world.enter(nodes[other].host, || network::round_trip(target.address())));
        target.running().into_iter().filter(|_| is_reachable).map(|pod| pod.uid).collect()
    }

    fn wait(&mut self, what: &str, condition: impl Fn(&Self) -> bool) -> Result<(), Failure> {
        let deadline_ms = self.cluster.now_ms() + BOOT_MS;
        while !condition(self) {
            let is_in_time = self.cluster.now_ms() < deadline_ms;
            expect(is_in_time, "setup", || format!("waited {BOOT_MS} ms for {what}: {:?}", self.view))?;
            self.step(|_| Ok(()))?;
        }
        Ok(())
    }

    /// Advances time, and checks every revision that changed an object of the view.
    fn step(&mut self, check: impl Fn(&View) -> Result<(), Failure>) -> Result<(), Failure> {
        self.cluster.pass(SAMPLE_MS)?;
        let changes = self.journal.take().into_iter().map(|(change, _)| change);
        let changes: Vec<_> = changes.filter(|change| view::reads(&change.key)).collect();
        for revision in changes.chunk_by(|a, b| a.mod_revision == b.mod_revision) {
            for change in revision {
                self.objects.apply(&change.key, &change.value, change.mod_revision.0)?;
            }
            let (before, now_ms) =
                (std::mem::replace(&mut self.view, View::of(&self.objects)), self.cluster.now_ms());
            for (machine, renewed_ms) in self.renewed_ms.iter_mut().enumerate() {
                if before.renewals.get(&machine) != self.view.renewals.get(&machine) {
                    *renewed_ms = now_ms;
                }
            }
            if before.controllers != self.view.controllers {
                self.controllers_renewed_ms = now_ms;
            }
            if before.summary() != self.view.summary() {
                self.cluster.note(format_args!("{}", self.view.summary()));
            }
            check(&self.view)?;
        }
        Ok(())
    }
}
