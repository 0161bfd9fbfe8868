//! Starts and stops the watches and workloads of a run.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use api::objects::Objects;
use futures::{FutureExt, future::BoxFuture};
use rand::{Rng, SeedableRng, rngs::StdRng};
use tokio::task::JoinSet;

use crate::workloads::{
    Finding, Monitor, follow,
    invariants::liveness,
    limits,
    manifests::{CONFIG_MAP, LEASE, NAMESPACE, NODE, POD, SERVICE, SLICE},
    work::{apps, ledger, ownership, races, stage},
    worker::{Cluster, Worker},
};

/// The intensity and timeouts of the workloads.
#[derive(Clone, Debug)]
pub struct Options {
    /// The seed for all random choices.
    pub seed: u64,
    /// The mean pause between workload steps. Halving it doubles the load.
    pub pause: Duration,
    /// Timeout for a request, after which its outcome is unknown.
    pub call_timeout: Duration,
    /// Timeout for each of setup, convergence and teardown, and the maximum fault-free time for any step.
    pub wait_timeout: Duration,
    /// The pods' `tolerationSeconds` for unreachable and not-ready nodes.
    pub toleration_s: u32,
    /// Additional settings for real containers.
    pub containers: Option<Containers>,
}

/// Container options. Pods behind the [`SERVICES`](crate::workloads::SERVICES) get a readiness probe and a
/// `preStop` hook, and every pod gets a token.
#[derive(Clone, Copy, Debug)]
pub struct Containers {
    /// How long a deleted pod keeps serving, in seconds, so that proxies can remove it first.
    pub drain_s: u32,
}

impl Options {
    /// The defaults, which suit a simulation.
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            pause: Duration::from_secs(4),
            call_timeout: Duration::from_secs(5),
            wait_timeout: Duration::from_secs(600),
            toleration_s: 20,
            containers: None,
        }
    }
}

/// The results of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The violations, oldest first.
    pub findings: Vec<Finding>,
    /// The coverage counters.
    pub counts: BTreeMap<&'static str, u64>,
    /// A hash of the watch events and their times. Equal runs have equal digests.
    pub digest: u64,
}

/// The running workloads. Dropping this stops them without deleting their objects.
pub struct Run {
    cluster: Arc<Cluster>,
    seeds: StdRng,
    workloads: JoinSet<()>,
    watches: JoinSet<()>,
    ledger_watches: JoinSet<()>,
}

impl Run {
    /// Sets up the workloads on a healthy cluster, waits until their pods are ready, and starts them. Each
    /// client must have admin permissions and use a single server.
    pub fn start(
        servers: Vec<Arc<dyn Objects>>,
        options: Options,
    ) -> BoxFuture<'static, Result<Self, Finding>> {
        async move {
            let seeds = StdRng::seed_from_u64(options.seed);
            let cluster =
                Cluster { servers, options, monitor: Monitor::new(), is_stopping: AtomicBool::new(false) };
            let (workloads, watches, ledger_watches) = (JoinSet::new(), JoinSet::new(), JoinSet::new());
            let mut run = Self { cluster: Arc::new(cluster), seeds, workloads, watches, ledger_watches };
            run.watch();
            let worker = run.worker("the set-up");
            let set_up = async {
                stage::create(&worker).await;
                stage::converge(&worker).await;
            };
            with_timeout(&worker, "set-up", set_up.boxed()).await?;
            run.work();
            Ok(run)
        }
        .boxed()
    }

    /// The monitor of this run.
    pub fn monitor(&self) -> Monitor {
        self.cluster.monitor.clone()
    }

    /// Lets the workloads finish their rounds, waits for convergence and deletes the namespaces. All faults
    /// must be healed, and each node must be running or deleted.
    pub fn finish(mut self) -> BoxFuture<'static, Outcome> {
        async move {
            self.cluster.is_stopping.store(true, Ordering::Relaxed);
            let worker = self.worker("the end");
            let converge = async {
                while let Some(ended) = self.workloads.join_next().await {
                    ended.expect("workloads do not panic");
                }
                stage::converge(&worker).await;
            };
            let mut verdict = with_timeout(&worker, "convergence", converge.boxed()).await;
            // Stop the ledger watches first. Their history check assumes one change per revision, which bulk
            // deletion may violate.
            self.ledger_watches.abort_all();
            if verdict.is_ok() {
                verdict = with_timeout(&worker, "tear-down", stage::tear_down(&worker).boxed()).await;
            }
            read_terms(&worker).await;
            let mut state = worker.monitor().state();
            state.findings.extend(verdict.err());
            Outcome { findings: state.findings.clone(), counts: state.counts.clone(), digest: state.digest() }
        }
        .boxed()
    }

    fn worker(&mut self, name: &'static str) -> Worker {
        Worker::new(name, &self.cluster, self.seeds.random())
    }

    fn watch(&mut self) {
        for (kind, namespace) in [(POD, ""), (NODE, ""), (SERVICE, ""), (CONFIG_MAP, NAMESPACE)] {
            let worker = self.worker(kind.plural);
            self.watches.spawn(follow::resource(worker, kind, namespace));
        }
        let (clock, terms) = (self.worker("the clock"), self.worker("the terms"));
        self.watches.spawn(tick(clock));
        self.watches.spawn(async move {
            loop {
                read_terms(&terms).await;
                tokio::time::sleep(limits::TERMS_PERIOD).await;
            }
        });
    }

    fn work(&mut self) {
        for server in 0..self.cluster.servers.len() {
            let (watcher, writer) =
                (self.worker("a watch of the ledger"), self.worker("a writer of the ledger"));
            self.ledger_watches.spawn(follow::ledger(watcher, server));
            self.workloads.spawn(ledger::writer(writer, server));
        }
        self.spawn("the fence", ledger::fence);
        self.spawn("the rollout", apps::rollouts);
        self.spawn("the StatefulSet", apps::stateful_set);
        self.spawn("the Job", apps::jobs);
        self.spawn("the owner", ownership::owners);
        self.spawn("the namespace", ownership::namespaces);
        self.spawn("the quota", races::quota);
        self.spawn("the eviction", races::evictions);
        self.spawn("the Service", races::services);
    }

    fn spawn<F: Future<Output = ()> + Send + 'static>(
        &mut self,
        name: &'static str,
        workload: fn(Worker) -> F,
    ) {
        let worker = self.worker(name);
        self.workloads.spawn(workload(worker));
    }
}

/// Runs `work` with a timeout. On timeout, the finding lists all conditions that the workloads were waiting
/// for.
async fn with_timeout(worker: &Worker, check: &'static str, work: BoxFuture<'_, ()>) -> Result<(), Finding> {
    tokio::time::timeout(worker.options().wait_timeout, work).await.map_err(|_| {
        let state = worker.monitor().state();
        Finding {
            check,
            at: state.now,
            detail: state.waiting.values().cloned().collect::<Vec<_>>().join("\n"),
        }
    })
}

async fn read_terms(worker: &Worker) {
    if let Ok(leases) = worker.select(LEASE, "kube-system", "").await {
        let terms = leases.into_iter().map(|lease| (lease.metadata.name, lease.spec.lease_transitions));
        worker.monitor().state().terms = terms.collect();
    }
}

async fn tick(worker: Worker) {
    loop {
        tokio::time::sleep(limits::TICK).await;
        let overdue = {
            let mut state = worker.monitor().state();
            state.tick();
            let mut dead = state.dead_nodes.iter();
            let overdue = dead.find(|(_, since)| **since + limits::DEAD_ENDPOINTS_MAX < state.now);
            overdue.map(|(node, since)| (node.clone(), *since))
        };
        // Use a consistent list, because a watch may lag.
        if let Some((node, since)) = overdue
            && let Ok(slices) = worker.select(SLICE, NAMESPACE, "").await
        {
            let mut state = worker.monitor().state();
            if state.dead_nodes.get(&node) == Some(&since) {
                state.dead_nodes.remove(&node);
                state.count("dead nodes checked");
                state.verify("dead-endpoints", liveness::verify_dead_node(&node, &slices));
            }
        }
    }
}
