//! One run: starts a cluster and the program, and executes the workload's steps under a plan.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use chaos::{Author, Criteria, Failure, Injection, Objects, Outcome, Patience, Run, Target, Topic};
use futures::{FutureExt as _, future::BoxFuture};
use http_client::BoxError;
use store_client::{KeyValue, Revision};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use super::{
    Chaos, Error,
    instance::Instance,
    limits::{OBSERVER_LAG_MAX, RETRY, START_GRACE_MS, TICK},
    listener::Endpoint,
    manifests::Manifest,
    pod::Environment,
    process::{self, Log, Process},
    replica::Replica,
    servers::Servers,
    setup::Setup,
};

/// The inputs that all runs share.
pub(super) struct Scenario<'a> {
    pub(super) options: &'a Chaos,
    pub(super) setup: Setup<'a>,
    pub(super) steps: Vec<Step>,
}

pub(super) enum Step {
    Startup,
    Manifest(Manifest),
    Command(String),
}

/// The result of a run.
pub(super) struct Record {
    pub(super) outcome: Outcome,
    pub(super) log: Vec<String>,
}

struct Driver {
    replicas: Vec<Replica>,
    _tasks: JoinSet<()>,
    servers: Servers,
    /// The revision up to which the run has seen all changes.
    observed: watch::Receiver<Revision>,
    run: chaos::Shared,
    log: Log,
    client: kube::Client,
    kubeconfig: PathBuf,
}

impl<'a> Scenario<'a> {
    pub(super) fn read(options: &'a Chaos) -> Result<Self, Error> {
        let (setup, mut steps) = (Setup::read(options)?, vec![Step::Startup]);
        if let Some(path) = &options.workload {
            steps.extend(Manifest::read(path)?.into_iter().map(Step::Manifest));
        }
        steps.extend(options.workload_command.iter().cloned().map(Step::Command));
        Ok(Self { options, setup, steps })
    }

    /// The names and contents of all manifests.
    pub(super) fn inputs(&self) -> String {
        let steps =
            self.steps.iter().filter_map(|step| if let Step::Manifest(it) = step { Some(it) } else { None });
        let content = |it: &Manifest| format!("{:?} {}", it.path.file_name(), serde_json::json!(it.objects));
        self.setup.manifests.iter().chain(steps).map(content).collect()
    }

    /// Runs a plan. `later_steps` has an element for each step after the startup.
    pub(super) async fn run(
        &self,
        plan: &[Injection],
        criteria: Criteria,
        later_steps: Vec<Patience>,
    ) -> Result<Record, Error> {
        let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
        let directory = tempfile::Builder::new().permissions(private).tempdir().map_err(Error::Temporary)?;
        let driver = self.start(plan, criteria, directory.path()).await;
        let mut driver = driver.map_err(|why| Error::Setup(Failure::setup(client::error::chain(&*why))))?;
        let work = async {
            driver.step(&self.steps[0], self.options.timeout).await?;
            for (step, patience) in self.steps[1..].iter().zip(later_steps) {
                driver.run.lock().next_step(patience);
                driver.step(step, self.options.timeout).await?;
            }
            driver.run.lock().disarm();
            for command in &self.options.check {
                driver.check(command, self.options.timeout).await?;
            }
            Ok(())
        };
        let verdict = work.await;
        let outcome = driver.run.lock().finish(verdict);
        match outcome.failure {
            Some(failure) if failure.check == "setup" => Err(Error::Setup(failure)),
            _ => Ok(Record { outcome, log: driver.log.take() }),
        }
    }

    async fn start(
        &self,
        plan: &[Injection],
        criteria: Criteria,
        directory: &Path,
    ) -> Result<Driver, BoxError> {
        let is_isolated = self.setup.is_isolated(directory).await;
        let (cluster, relays) = self.setup.start_cluster(Servers::count(plan), directory).await?;
        let servers = Servers::new(cluster, self.setup.service_account.clone()).await?;
        let (run, log) = (Run::start(plan, self.replica_names(), criteria), Log::start());
        let (server, mut tasks) = (servers.spared(), JoinSet::new());
        let (progress, observed) = watch::channel(Revision(0));
        tasks.spawn(observe(run.clone(), server.store().ok_or("the server has no store")?, progress));

        let workload = Endpoint::new(&run, None, servers.connect_workload());
        let kubeconfig = directory.join("workload.kubeconfig");
        workload.clone().listen(None, server.pki(), &kubeconfig, &mut tasks).await?;
        let mut replicas = Vec::new();
        for (index, template) in self.setup.replicas.iter().enumerate() {
            let endpoint = Endpoint::new(&run, Some(index), servers.connect_program());
            let instance =
                Instance::new(template, is_isolated, endpoint.clone(), server.pki(), directory, &mut tasks)
                    .await?;
            replicas.push(Replica {
                index,
                instance,
                endpoint,
                process: None,
                recovers_at_ms: Some(0),
                spawned_ms: 0,
                grace_ms: if plan.is_empty() { 0 } else { START_GRACE_MS },
            });
        }
        relays.start(&Vec::from_iter(replicas.iter().map(|replica| replica.instance.clone())), &mut tasks);
        Ok(Driver {
            replicas,
            _tasks: tasks,
            servers,
            observed,
            run,
            log,
            client: workload.kube_client(),
            kubeconfig,
        })
    }

    fn replica_names(&self) -> Vec<String> {
        match self.setup.replicas.len() {
            1 => vec!["operator".to_owned()],
            replicas => (0..replicas).map(|index| format!("operator-{index}")).collect(),
        }
    }
}

impl Driver {
    /// Executes a step, and waits for its verdict.
    async fn step(&mut self, step: &Step, timeout: Duration) -> Result<(), Failure> {
        let client = self.client.clone();
        let announce = |what: String| self.run.lock().note(Topic::Client("workload".to_owned()), what);
        let work = match step {
            Step::Startup => async { Ok(()) }.boxed(),
            Step::Manifest(manifest) => {
                announce(format!("step {}", manifest.path.display()));
                manifest.submit(&client, timeout).boxed()
            }
            Step::Command(command) => {
                announce(format!("step `{command}`"));
                self.shell("workload", command)
            }
        };
        let (mut work, mut is_done) = (work, false);
        let wakeup = self.run.lock().wakeup.clone();
        loop {
            tokio::select! {
                result = &mut work, if !is_done => {
                    result?;
                    is_done = true;
                    self.run.lock().stay_busy(0);
                }
                _ = tokio::time::timeout(TICK, wakeup.notified()) => self.tick().await?,
            }
            // On a busy machine, a step would otherwise seem quiet while changes are on their way.
            let latest = self.servers.revision();
            let observed =
                tokio::time::timeout(OBSERVER_LAG_MAX, self.observed.wait_for(|seen| *seen >= latest));
            observed
                .await
                .map_err(|_| Failure::setup("cannot keep up with the store; try fewer --jobs"))?
                .ok();
            let checks = if !self.replicas.iter().all(Replica::has_started) {
                Err(Failure::new(
                    "startup",
                    "the program sent no request within --timeout. Does it read $KUBECONFIG?",
                ))
            } else if !is_done {
                Err(Failure::new("workload", "the step has neither written nor finished within --timeout"))
            } else {
                Ok(())
            };
            if let Some(verdict) = self.run.lock().verdict(checks) {
                return verdict;
            }
        }
    }

    /// Runs a command until it succeeds.
    async fn check(&mut self, command: &str, limit: Duration) -> Result<(), Failure> {
        let start = Instant::now();
        loop {
            let result = timeout(limit, self.shell("check", command)).await;
            let result =
                result.map_err(|_| Failure::new("check", format!("`{command}` exceeded --timeout")))?;
            if result.is_ok() || start.elapsed() > limit {
                return result;
            }
            sleep(RETRY).await;
            self.tick().await?;
        }
    }

    fn shell<'a>(&self, name: &'a str, command: &'a str) -> BoxFuture<'a, Result<(), Failure>> {
        let mut shell = process::command(&["sh", "-c", command].map(String::from));
        process::configure(&mut shell, &self.kubeconfig, &Environment::new());
        let process = Process::spawn(name, shell, &self.log);
        Box::pin(async move {
            match process.map_err(Failure::setup)?.wait().await.map_err(Failure::setup)? {
                status if status.success() => Ok(()),
                status => Err(Failure::new(name, format!("`{command}` ended with {status}"))),
            }
        })
    }

    /// Starts and ends the faults of processes.
    async fn tick(&mut self) -> Result<(), Failure> {
        let now_ms = self.run.lock().now_ms();
        let due: Vec<_> = self.run.lock().scheduled.extract_if(.., |fault| fault.at_ms <= now_ms).collect();
        for fault in due {
            if fault.target == Target::Controller {
                self.replicas[fault.controller].disrupt(&mut self.run.lock(), fault);
            } else if self.servers.kill(&self.run, fault).await? {
                self.replicas
                    .iter()
                    .for_each(|replica| replica.endpoint.reconnect(self.servers.connect_program()));
            }
        }
        self.servers.tick(now_ms).await?;
        for replica in &mut self.replicas {
            replica.tick(&self.run, &self.log).await?;
            chaos::proxy::execute_late_write(&self.run, replica.index, &*replica.endpoint).await;
        }
        self.run.lock().failure().cloned().map_or(Ok(()), Err)
    }
}

/// Reports the store's further changes to the run.
async fn observe(run: chaos::Shared, store: kontiki::store::Handle, progress: watch::Sender<Revision>) {
    let (start, mut objects) = (store.revision(), Objects::default());
    let mut receive = |revision, changes: Vec<(KeyValue, Author)>| {
        for (kv, author) in changes {
            let change = objects.apply(&kv.key, &kv.value, kv.mod_revision.0)?;
            if kv.mod_revision > start || author != Author::Cluster {
                run.lock().observe(&change, author);
            }
        }
        progress.send_replace(revision);
        Ok(())
    };
    let Err(failure) = chaos::store::follow(&store, Revision(1), &mut receive).await;
    run.lock().fail(Failure::setup(format!("cannot follow the store: {}", failure.detail)));
}
