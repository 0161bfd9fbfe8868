//! One run: starts the controllers and the workload on a booted cluster, and evaluates the checks while time
//! passes.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    sync::Arc,
};

use api::Health;
use client::{Connection, Identity, Supervisor};
use k8s_openapi::api::core::v1::Node;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::{
    Simulation, State,
    builder::{Controller, Workload},
    engine::{
        Cluster, Failure, Journal, Program,
        limits::{BOOT_MS, LONG_LOG, SAMPLE_MS},
        server::{self, Server},
    },
    faults::{Injection, Profile},
    injector::{self, Injector, Shared},
    limits::{EVENTS_MAX, LEASE, QUIET_MS, WARM_UP_MS},
    proxy,
    report::{Event, Topic},
};
use crate::{Component, kube_client};

/// Disables encryption at rest, because checks read Secrets directly from the store.
const NO_ENCRYPTION: &str = "apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources: [{resources: [secrets], providers: [{identity: {}}]}]
";

/// A booted cluster. Each run uses a forked copy.
pub(super) struct Runner<'a> {
    pub(super) cluster: Cluster,
    simulation: &'a Simulation,
    workload: &'a Workload,
    journal: Journal,
    state: State,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Outcome {
    pub(super) failure: Option<Failure>,
    pub(super) events: Vec<Event>,
    pub(super) triggered: Vec<Injection>,
    pub(super) profile: Profile,
    /// A hash of every packet's timestamp and connection.
    pub(super) digest: u64,
}

impl<'a> Runner<'a> {
    /// Boots the cluster. The runner is deliberately leaked, because simulated hosts cannot be dropped
    /// outside the simulation.
    pub(super) fn boot(
        simulation: &'a Simulation,
        workload: &'a Workload,
        directory: &Path,
    ) -> Result<&'a mut Self, Failure> {
        let mut cluster = Cluster::new(0, simulation.servers, simulation.nodes, LONG_LOG, directory, false)?;
        let (journal, encryption) = (Journal::default(), directory.join("encryption.yaml"));
        std::fs::write(&encryption, NO_ENCRYPTION).map_err(Failure::setup)?;
        for server in &mut cluster.servers {
            server.options.encryption_provider_config = Some(encryption.clone());
            server.options.disable = vec![Component::Console, Component::Monitoring];
            server.configure.clone_from(&simulation.configure);
            server.journal = Some(journal.clone());
        }
        cluster.start();
        let runner =
            Box::leak(Box::new(Self { cluster, simulation, workload, journal, state: State::default() }));
        runner.await_ready().map_err(|failure| Failure::setup(failure.detail))?;
        Ok(runner)
    }

    fn await_ready(&mut self) -> Result<(), Failure> {
        let is_ready = |node: &&Node| {
            let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
            conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
        };
        let mut ready_ms = 0;
        let has_booted = self.cluster.until(BOOT_MS, |cluster| {
            for change in self.journal.take() {
                self.state.apply(&change)?;
            }
            let nodes = self.state.list::<Node>().iter().filter(is_ready).count();
            if nodes == cluster.nodes.len() && cluster.servers.iter().all(Server::is_recording) {
                ready_ms += SAMPLE_MS;
            }
            // The built-in controllers start during this wait, so the runs forked from this cluster need not
            // repeat their startup.
            Ok(ready_ms >= QUIET_MS)
        })?;
        if has_booted {
            Ok(())
        } else {
            Err(Failure::setup(format!("the cluster is not ready after {BOOT_MS} ms")))
        }
    }

    pub(super) fn run(&mut self, seed: u64, plan: &[Injection]) -> Outcome {
        self.cluster.reseed(seed);
        let names = self.simulation.controllers.iter().map(|(name, _)| name.clone()).collect();
        let shared = Arc::new(Mutex::new(Injector::new(plan, names)));
        let result = catch_unwind(AssertUnwindSafe(|| self.drive(&shared)));
        let failure = result.unwrap_or_else(|_| Err(Failure::panicked())).err();
        let mut injector = shared.lock();
        let end = failure
            .as_ref()
            .map_or_else(|| "all checks pass".to_owned(), |why| format!("{:?} fails", why.check));
        injector.note(Topic::Progress, end);
        let Injector { mut events, triggered, profile, .. } = std::mem::take(&mut *injector);
        events.retain(|event| !matches!(&event.topic, Topic::Object(kind) if !self.state.was_read(kind)));
        Outcome { failure, events, triggered, profile, digest: self.cluster.world.network().digest().0 }
    }

    fn drive(&mut self, shared: &Shared) -> Result<(), Failure> {
        self.start_controllers(shared);
        self.pass(shared, WARM_UP_MS)?;
        self.start_workload(shared);
        let mut failed_ms = 0;
        loop {
            let revision = self.cluster.revision();
            self.pass(shared, SAMPLE_MS)?;
            let (now_ms, mut injector) = (self.cluster.now_ms(), shared.lock());
            injector.update_workload_server(&self.cluster);
            let Some(idle_ms) = now_ms.checked_sub(injector.busy_until_ms) else { continue };
            match self.journal.require(revision).and_then(|()| self.check_convergence(&injector)) {
                Ok(()) if idle_ms.min(now_ms - failed_ms) >= QUIET_MS => return Ok(()),
                Ok(()) => {}
                Err(failure) if u128::from(idle_ms) > self.simulation.convergence_timeout.as_millis() => {
                    return Err(failure);
                }
                Err(_) => failed_ms = now_ms,
            }
        }
    }

    fn pass(&mut self, shared: &Shared, ms: u64) -> Result<(), Failure> {
        for _ in 0..ms {
            injector::inject_fault(shared, &mut self.cluster);
            self.cluster.pass(1)?;
            let mut injector = shared.lock();
            for revision in self.journal.take().chunk_by(|a, b| a.mod_revision == b.mod_revision) {
                for change in revision {
                    if let Some((kind, text)) = self.state.apply(change)? {
                        injector.note(Topic::Object(kind), text);
                    }
                }
                self.simulation.always.iter().try_for_each(|check| check(&self.state))?;
            }
            if let Some(failure) = injector.failure.take() {
                return Err(failure);
            }
            if injector.events.len() > EVENTS_MAX {
                return Err(Failure::new(
                    "hang",
                    format!("more than {EVENTS_MAX} events; a client may write in a loop"),
                ));
            }
        }
        Ok(())
    }

    /// Checks whether the run has converged. Root causes are checked before their symptoms.
    fn check_convergence(&self, injector: &Injector) -> Result<(), Failure> {
        if let Some(message) = injector.denied.values().next() {
            return Err(Failure::new("permissions", message));
        }
        for (name, health) in injector.monitors.values().flat_map(client::Monitor::health) {
            if let Health::Unhealthy(why) = health {
                return Err(Failure::new("health", format!("plugin {name}: {why}")));
            }
        }
        if !injector.has_workload_ended {
            let why = format!(
                "it has neither written nor returned within the timeout of {:?}",
                self.simulation.convergence_timeout
            );
            return Err(Failure::new("workload", why));
        }
        self.simulation.eventually.iter().try_for_each(|check| check(&self.state))
    }

    fn start_controllers(&mut self, shared: &Shared) {
        for (index, (name, controller)) in self.simulation.controllers.iter().cloned().enumerate() {
            let (shared, servers) = (shared.clone(), self.simulation.servers);
            let program = Program::spawn(&mut self.cluster.world, index, move || {
                Box::pin(run_controller(name.clone(), controller.clone(), index, servers, shared.clone()))
            });
            self.cluster.programs.push(program);
        }
    }

    fn start_workload(&mut self, shared: &Shared) {
        shared.lock().stay_busy(0);
        let (shared, workload, servers) =
            (shared.clone(), Arc::clone(self.workload), self.simulation.servers);
        let task = async move {
            let channel = proxy::connect(shared.clone(), servers, None, None);
            let result = workload(kube_client::connect(channel, "workload", None)).await;
            let mut injector = shared.lock();
            injector.has_workload_ended = true;
            injector.stay_busy(0);
            if let Err(failure) = result {
                injector.failure = Some(failure);
            }
        };
        self.cluster.world.spawn(self.cluster.clients, || Box::pin(task));
    }
}

async fn run_controller(name: String, controller: Controller, index: usize, servers: usize, shared: Shared) {
    let injector = shared.clone();
    let connect =
        move |identity: Option<Identity>| proxy::connect(injector.clone(), servers, Some(index), identity);
    let error = match controller {
        Controller::Kube(main) => {
            main(kube_client::connect(connect(None), &name, None)).await;
            None
        }
        Controller::Plugin(new) => {
            let supervisor = Supervisor::new(&name, server::client(0..servers))
                .identities(move |identity: &Identity| {
                    Ok(Connection::in_memory(connect(Some(identity.clone()))))
                })
                .lease_duration(LEASE)
                .plugins(vec![new()]);
            shared.lock().monitors.insert(index, supervisor.monitor());
            supervisor.run(CancellationToken::new()).await.err()
        }
    };
    let failure = error
        .map_or_else(|| Failure::new("ended", format!("the controller {name} returned")), Failure::setup);
    shared.lock().failure = Some(failure);
}
