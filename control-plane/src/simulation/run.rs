//! One run: starts the controllers and the workload on a booted cluster, and evaluates the checks while time
//! passes.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    sync::Arc,
};

use api::Health;
use chaos::{Criteria, Injection, Outcome, Run};
use client::{Connection, Identity, Supervisor};
use k8s_openapi::api::core::v1::Node;
use tokio_util::sync::CancellationToken;

use super::{
    Simulation, State,
    builder::{Controller, Workload},
    engine::{
        self, Cluster, Exit, Failure, Journal, Program,
        limits::{BOOT_MS, LONG_LOG, SAMPLE_MS},
        server::{self, Server},
        system,
    },
    injector::{self, Clients, Shared},
    limits::{LEASE, QUIET_MS, WARM_UP_MS},
    proxy,
};
use crate::{Component, kube_client};

const EXIT: &str = "a controller called `std::process::exit`, which ends every simulated process. Return from \
     its `main` instead, or test the binary with `kontiki chaos`";
const SOCKET: &str = "a controller or the workload opened a real TCP socket. Use the given client and fakes \
     for other services, or test the binary with `kontiki chaos`";
const SUBSCRIBER: &str = "a controller set the global `tracing` subscriber, which outlives a simulated \
     process. Use `try_init`, or test the binary with `kontiki chaos`";

/// A booted cluster. Each run uses a forked copy.
pub(super) struct Runner<'a> {
    pub(super) cluster: Cluster,
    simulation: &'a Simulation,
    workload: &'a Workload,
    journal: Journal,
    state: State,
}

/// Everything that determines a run.
#[derive(Clone)]
pub(super) struct Parameters {
    pub(super) seed: u64,
    pub(super) plan: Vec<Injection>,
    /// The time that passes before the controllers start.
    pub(super) delay_ms: u64,
    pub(super) criteria: Criteria,
}

impl<'a> Runner<'a> {
    /// Boots the cluster. The runner is deliberately leaked, because simulated hosts cannot be dropped
    /// outside the simulation.
    pub(super) fn boot(
        simulation: &'a Simulation,
        workload: &'a Workload,
        directory: &Path,
    ) -> Result<&'a mut Self, Failure> {
        let mut cluster =
            Cluster::new(0, simulation.server_count(), simulation.nodes, LONG_LOG, directory, false)?;
        let (journal, encryption) = (Journal::default(), directory.join("encryption.yaml"));
        std::fs::write(&encryption, chaos::Objects::NO_ENCRYPTION).map_err(Failure::setup)?;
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
        let mut ready_ms = 0;
        let has_booted = self.cluster.until(BOOT_MS, |cluster| {
            for (change, _) in self.journal.take() {
                self.state.objects.apply(&change.key, &change.value, change.mod_revision.0)?;
            }
            let nodes = self.state.list::<Node>().iter().filter(|node| client::nodes::is_ready(node)).count();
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

    pub(super) fn run(&mut self, parameters: &Parameters, exit: Exit<Outcome>) -> Outcome {
        self.cluster.reseed(parameters.seed);
        system::confine(parameters.seed);
        let names = self.simulation.controllers.iter().map(|(name, _)| name.clone()).collect();
        let run = Run::start(&parameters.plan, names, parameters.criteria.clone());
        let shared = Shared { run: run.clone(), clients: Arc::default() };
        exit.handle(move || run.lock().finish(Err(Failure::new("unsupported", EXIT))));
        let result = catch_unwind(AssertUnwindSafe(|| self.drive(&shared, parameters.delay_ms)));
        let mut outcome = shared.run.lock().finish(result.unwrap_or_else(|_| Err(engine::panicked())));
        if system::has_refused_socket() {
            outcome.failure = Some(Failure::new("unsupported", SOCKET));
        } else if engine::PANIC.get().is_some_and(|panic| panic.contains("global default trace dispatcher")) {
            outcome.failure = Some(Failure::new("unsupported", SUBSCRIBER));
        }
        Outcome { digest: self.cluster.world.network().digest().0, ..outcome }
    }

    fn drive(&mut self, shared: &Shared, delay_ms: u64) -> Result<(), Failure> {
        self.pass(shared, delay_ms)?;
        self.start_controllers(shared);
        self.pass(shared, WARM_UP_MS)?;
        self.start_workload(shared);
        while !system::has_refused_socket() {
            let revision = self.cluster.revision();
            self.pass(shared, SAMPLE_MS)?;
            let mut clients = shared.clients.lock();
            clients.update_workload_server(&self.cluster);
            let checks = self.journal.require(revision).and_then(|()| self.check_convergence(&clients));
            if let Some(verdict) = shared.run.lock().verdict(checks) {
                return verdict;
            }
        }
        Err(Failure::new("unsupported", SOCKET))
    }

    fn pass(&mut self, shared: &Shared, ms: u64) -> Result<(), Failure> {
        for _ in 0..ms {
            injector::inject_fault(shared, &mut self.cluster);
            self.cluster.pass(1)?;
            for revision in self.journal.take().chunk_by(|a, b| a.0.mod_revision == b.0.mod_revision) {
                for (change, author) in revision {
                    let change =
                        self.state.objects.apply(&change.key, &change.value, change.mod_revision.0)?;
                    shared.run.lock().observe(&change, *author);
                }
                self.simulation.always.iter().try_for_each(|check| check(&self.state))?;
            }
            if let Some(failure) = shared.run.lock().failure() {
                return Err(failure.clone());
            }
        }
        Ok(())
    }

    /// Checks whether the run has converged. Root causes are checked before their symptoms.
    fn check_convergence(&self, clients: &Clients) -> Result<(), Failure> {
        if let Some(message) = clients.denied.values().next() {
            return Err(Failure::new("permissions", message));
        }
        for (name, health) in clients.monitors.values().flat_map(client::Monitor::health) {
            if let Health::Unhealthy(why) = health {
                return Err(Failure::new("health", format!("plugin {name}: {why}")));
            }
        }
        if !clients.has_workload_ended {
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
            let (shared, servers) = (shared.clone(), self.simulation.server_count());
            let program = Program::spawn(&mut self.cluster.world, index, move || {
                Box::pin(run_controller(name.clone(), controller.clone(), index, servers, shared.clone()))
            });
            self.cluster.programs.push(program);
        }
    }

    fn start_workload(&mut self, shared: &Shared) {
        shared.run.lock().stay_busy(0);
        let (shared, workload, servers) =
            (shared.clone(), Arc::clone(self.workload), self.simulation.server_count());
        let task = async move {
            let channel = proxy::connect(shared.clone(), servers, None, None);
            let result = workload(kube_client::connect(channel, "workload", None)).await;
            shared.clients.lock().has_workload_ended = true;
            shared.run.lock().stay_busy(0);
            if let Err(failure) = result {
                shared.run.lock().fail(failure);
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
            shared.clients.lock().monitors.insert(index, supervisor.monitor());
            supervisor.run(CancellationToken::new()).await.err()
        }
    };
    match error {
        Some(error) => shared.run.lock().fail(Failure::setup(error)),
        None => shared.run.lock().exited(index, "returned"),
    }
    shared.clients.lock().exited.push(index);
}
