//! One run: starts a cluster and the program, and executes the workload's steps under a plan.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use chaos::{Criteria, Failure, Injection, Objects, Outcome, Run, Summary, Target, Topic};
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture};
use http_client::BoxError;
use k8s_openapi::api::{core::v1::ServiceAccount, rbac::v1::ClusterRole};
use kontiki::{
    Caller, Component, ControlPlane,
    testing::{Cluster, Webhooks},
};
use store_client::{KeyRange, Kv, Revision, Watch, WatchMessage};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use super::{
    Chaos, Error,
    limits::{CLUSTER_START_MAX, RETRY, SETUP_SETTLE_MAX, START_GRACE_MS, STEP_QUIET_MS, TICK},
    listener::Endpoint,
    manifests::Manifest,
    process::{Log, Process},
    replica::{Replica, free_port},
};

/// The inputs that all runs share.
pub(super) struct Scenario<'a> {
    pub(super) options: &'a Chaos,
    setup: Vec<Manifest>,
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
    /// The state after each step that was started, and the time that the step took in milliseconds.
    pub(super) steps: Vec<(Summary, u64)>,
    pub(super) log: Vec<String>,
}

struct Driver {
    replicas: Vec<Replica>,
    _tasks: JoinSet<()>,
    cluster: Cluster,
    /// The server that the clients and the checks use. It is never killed.
    server: String,
    /// The killed server, and when it restarts.
    killed: Option<(String, u64)>,
    run: chaos::Shared,
    log: Log,
    client: kube::Client,
    kubeconfig: PathBuf,
}

impl<'a> Scenario<'a> {
    pub(super) fn read(options: &'a Chaos) -> Result<Self, Error> {
        let (mut setup, mut steps) = (Vec::new(), vec![Step::Startup]);
        for path in &options.apply {
            setup.extend(Manifest::read(path)?);
        }
        if let Some((namespace, name)) = &options.service_account
            && !setup.iter().any(|manifest: &Manifest| manifest.has_service_account(namespace, name))
        {
            return Err(Error::UnknownServiceAccount(namespace.clone(), name.clone()));
        }
        if let Some(path) = &options.workload {
            steps.extend(Manifest::read(path)?.into_iter().map(Step::Manifest));
        }
        steps.extend(options.workload_command.iter().cloned().map(Step::Command));
        Ok(Self { options, setup, steps })
    }

    /// Runs a plan, with one element of `criteria` for each step.
    pub(super) async fn run(&self, plan: &[Injection], criteria: Vec<Criteria>) -> Result<Record, Error> {
        let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
        let directory = tempfile::Builder::new().permissions(private).tempdir().map_err(Error::Temporary)?;
        let driver = self.start(plan, &criteria[0], directory.path()).await;
        let mut driver = driver.map_err(|why| Error::Setup(Failure::setup(client::error::chain(&*why))))?;
        let mut steps = Vec::new();
        let work = async {
            for (step, criteria) in self.steps.iter().zip(criteria) {
                let start = Instant::now();
                driver.run.lock().start_step(steps.len(), criteria);
                let result = driver.step(step, self.options.timeout).await;
                steps.push((driver.run.lock().summary().clone(), start.elapsed().as_millis() as u64));
                result?;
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
            _ => Ok(Record { outcome, steps, log: driver.log.take() }),
        }
    }

    async fn start(
        &self,
        plan: &[Injection],
        criteria: &Criteria,
        directory: &Path,
    ) -> Result<Driver, BoxError> {
        let webhook_port = free_port()?;
        let cluster = self.start_cluster(directory, webhook_port).await?;
        let leader = cluster.leader().await?;
        let server = cluster.servers().iter().find(|server| server.name() != leader.name()).unwrap_or(leader);
        // A follower may not have applied the manifests yet.
        let start = settled_revision(&leader.store().ok_or("the leader has no store")?).await;
        let (run, log) = (Run::start(plan, self.replica_names(), criteria.clone()), Log::start());
        let (store, mut tasks) = (server.store().ok_or("the server has no store")?, JoinSet::new());
        tasks.spawn(observe(run.clone(), start, store));

        let workload = Endpoint::new(&run, None, server.api().local_channel(caller(None)));
        let kubeconfig = directory.join("workload.kubeconfig");
        workload.clone().listen(server.pki(), &kubeconfig, &mut tasks).await?;
        let mut replicas = Vec::new();
        for index in 0..self.options.replicas.into() {
            let channel = server.api().local_channel(caller(self.options.service_account.as_ref()));
            let endpoint = Endpoint::new(&run, Some(index), channel);
            let kubeconfig = directory.join(format!("{index}.kubeconfig"));
            endpoint.clone().listen(server.pki(), &kubeconfig, &mut tasks).await?;
            let webhook_port = if index == 0 { webhook_port } else { free_port()? };
            let arguments = self.arguments(&kubeconfig, webhook_port, directory)?;
            replicas.push(Replica {
                index,
                arguments,
                kubeconfig,
                endpoint,
                process: None,
                recovers_at_ms: Some(0),
                spawned_ms: 0,
                grace_ms: if plan.is_empty() { 0 } else { START_GRACE_MS },
            });
        }
        let (server, client) = (server.name().to_owned(), workload.kube_client());
        Ok(Driver { replicas, _tasks: tasks, cluster, server, killed: None, run, log, client, kubeconfig })
    }

    async fn start_cluster(&self, directory: &Path, webhook_port: u16) -> Result<Cluster, BoxError> {
        let encryption = directory.join("encryption.yaml");
        std::fs::write(&encryption, Objects::NO_ENCRYPTION)?;
        let server = ControlPlane::builder().configure(|options| {
            options.encryption_provider_config = Some(encryption);
            options.disable = vec![Component::Console, Component::Monitoring];
        });
        let servers = if self.options.kill_leader { 3 } else { 1 };
        let mut builder = Cluster::builder().control_plane(server).servers(servers).nodes(self.options.nodes);
        if let Some(path) = &self.options.webhooks {
            let webhooks = Webhooks::on_port(webhook_port)?.directory(path);
            webhooks.write_certificate(directory)?;
            builder = builder.webhooks(webhooks);
        }
        let mut setup = self.setup.clone();
        for Manifest { path, objects } in &mut setup {
            // The builder waits until CRDs are established, and redirects their conversion webhooks.
            if objects.extract_if(.., |object| object["kind"] == "CustomResourceDefinition").count() > 0 {
                builder = builder.crd_directory(&*path);
            }
        }
        let cluster = builder.start().await?;
        let client = cluster.servers()[0].kube_client();
        // These objects show that the built-in controllers have made their first writes, which a run must not
        // attribute to the program.
        let accounts = kube::Api::<ServiceAccount>::default_namespaced(client.clone());
        let roles = kube::Api::<ClusterRole>::all(client.clone());
        // The last step of aggregation brings this resource from `view`, through `edit`, to `admin`.
        let is_aggregated = |admin: ClusterRole| {
            let mut resources = admin.rules.iter().flatten().flat_map(|rule| rule.resources.iter().flatten());
            resources.any(|resource| resource == "pods/log")
        };
        let has_started = async {
            while accounts.get("default").await.is_err() || !roles.get("admin").await.is_ok_and(is_aggregated)
            {
                sleep(4 * TICK).await;
            }
        };
        timeout(CLUSTER_START_MAX, has_started)
            .await
            .map_err(|_| "the built-in controllers did not start")?;
        for manifest in setup {
            manifest.submit(&client, self.options.timeout).await.map_err(|failure| failure.detail)?;
        }
        Ok(cluster)
    }

    fn replica_names(&self) -> Vec<String> {
        match self.options.replicas {
            1 => vec!["operator".to_owned()],
            replicas => (0..replicas).map(|index| format!("operator-{index}")).collect(),
        }
    }

    fn arguments(
        &self,
        kubeconfig: &Path,
        webhook_port: u16,
        certificates: &Path,
    ) -> std::io::Result<Vec<String>> {
        let expand = |argument: &String| {
            let mut argument = argument
                .replace("{kubeconfig}", &kubeconfig.to_string_lossy())
                .replace("{webhook-port}", &webhook_port.to_string())
                .replace("{webhook-certs}", &certificates.to_string_lossy());
            while argument.contains("{port}") {
                argument = argument.replacen("{port}", &free_port()?.to_string(), 1);
            }
            Ok(argument)
        };
        self.options.program.iter().map(expand).collect()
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
        loop {
            tokio::select! {
                result = &mut work, if !is_done => {
                    result?;
                    is_done = true;
                    self.run.lock().stay_busy(0);
                }
                () = sleep(TICK) => self.tick().await?,
            }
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
        let process =
            Process::spawn(name, &["sh", "-c", command].map(String::from), &self.kubeconfig, &self.log);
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
                continue;
            }
            let leader = self.cluster.leader().await.map_err(Failure::setup)?.name().to_owned();
            if self.killed.is_none() && leader != self.server {
                self.run.lock().disrupted("the store's leader", fault);
                self.cluster.kill(&leader).await.map_err(Failure::setup)?;
                self.run.lock().stay_busy(0);
                self.killed = Some((leader, now_ms + fault.for_ms));
            }
        }
        if let Some((name, _)) = self.killed.take_if(|(_, until_ms)| *until_ms <= now_ms) {
            self.cluster.restart(&name).await.map_err(Failure::setup)?;
        }
        for replica in &mut self.replicas {
            replica.tick(&self.run, &self.log).await?;
        }
        self.run.lock().failure().cloned().map_or(Ok(()), Err)
    }
}

/// Waits for the built-in controllers to react to the manifests. Otherwise, only some runs would see that.
async fn settled_revision(store: &kontiki::store::Handle) -> Revision {
    let start = Instant::now();
    loop {
        let revision = store.revision();
        sleep(Duration::from_millis(STEP_QUIET_MS)).await;
        if store.revision() == revision || start.elapsed() > SETUP_SETTLE_MAX {
            return store.revision();
        }
    }
}

/// Reports the changes after the revision `start` to the run.
async fn observe(run: chaos::Shared, start: Revision, store: kontiki::store::Handle) {
    let follow = async {
        let all = Watch::new(KeyRange::From(Vec::new().into()), Revision(1));
        let (mut messages, mut objects) = (Kv::watch(&store, all).await?, Objects::default());
        while let Some(message) = messages.next().await {
            let WatchMessage::Changes { changes, .. } = message? else { continue };
            for kv in changes.into_iter().map(|change| change.kv) {
                let change = objects.apply(&kv.key, &kv.value, kv.mod_revision.0)?;
                if kv.mod_revision > start {
                    run.lock().observe(&change);
                }
            }
        }
        Ok::<_, BoxError>(())
    };
    let why = follow.await.err().unwrap_or_else(|| "the watch ended".into());
    run.lock().fail(Failure::setup(format!("cannot follow the store: {why}")));
}

fn caller(service_account: Option<&(String, String)>) -> Caller {
    let (user, groups) = match service_account {
        Some((namespace, name)) => (
            api::identity::service_account_user(namespace, name),
            api::identity::service_account_groups(namespace),
        ),
        None => ("kubernetes-admin".to_owned(), vec!["system:masters".to_owned()]),
    };
    Caller { user, groups, ..Caller::default() }
}
