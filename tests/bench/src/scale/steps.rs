//! The steps of the scale benchmark for one cluster.

use std::{
    cell::RefCell,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::Method;
use rustix::process::Signal;
use serde_json::json;
use tokio::time::sleep;
use tokio_stream::wrappers::IntervalStream;

use super::{
    cluster::{Cluster, until},
    report::{Figure, Measured},
    workloads::{self, Kind, Workload},
};
use crate::{
    limits::{ROLLOUTS_AT_ONCE, STEP_MAX},
    load::{self, Until},
    samples::{Samples, median},
    watch::Watch,
    wire::Connection,
};

/// The names of the leader election Leases.
const LEADERS: [&str; 2] = ["kube-controller-manager", "kube-scheduler"];
const LEADER_CHANGES: u32 = 10;
/// The default time after which a silent node is marked as not ready.
const NODE_GRACE: Duration = Duration::from_secs(40);
/// How many times to repeat the measurement of small Deployments. The median is reported, because one round
/// takes only 3 s of CPU time and a compaction could double that.
const SMALL_ROUNDS: usize = 3;
/// Interval between pod creations. With deletions, this gives 20 changes per second, the maximum churn for
/// Kubernetes' SLOs.
const POD_EVERY: Duration = Duration::from_millis(100);
/// Maximum number of concurrently starting pods while latency is measured.
const PODS_AT_ONCE: usize = 1000;
const LIST_EVERY: Duration = Duration::from_secs(10);
/// The sampling period for detecting an idle control plane, and the maximum number of periods to wait.
const CALM: (Duration, usize) = (Duration::from_secs(1), 60);

/// The durations and sizes of the steps.
#[derive(Clone, Copy)]
pub(super) struct RunConfig {
    /// Duration of the idle measurement. In a full run, a multiple of the node Lease renewal interval.
    pub(super) idle: Duration,
    /// Duration of the latency measurement.
    pub(super) latency: Duration,
    /// How long 10% of the nodes are unreachable. In a full run, longer than the node grace period.
    pub(super) loss: Duration,
    /// Duration of the scaling and update churn.
    pub(super) churn: Duration,
    /// Number of small Deployments to create per round, and of nodes to update in the DaemonSet rollout.
    pub(super) repeats: usize,
    /// Durations of the short and long server pauses.
    pub(super) pauses: [Duration; 2],
}

/// One cluster under measurement.
pub(super) struct Steps<'a> {
    cluster: Cluster,
    run_config: RunConfig,
    load: Vec<Workload>,
    /// The control plane's most recently measured idle CPU usage, in cores.
    idle: f64,
    measured: &'a mut Measured,
}

impl<'a> Steps<'a> {
    /// Runs all benchmark steps and stops the cluster. The fault injection and churn steps run only against
    /// Kontiki.
    pub(super) async fn run(
        cluster: Cluster,
        run_config: RunConfig,
        measured: &'a mut Measured,
    ) -> anyhow::Result<()> {
        let load = workloads::load(cluster.nodes);
        let mut steps = Self { cluster, run_config, load, idle: 0.0, measured };
        steps.create().await.context("creating the load")?;
        let outcome = bounded(STEP_MAX, steps.small_changes()).await;
        steps.finish("making small changes", outcome);
        let outcome = bounded(STEP_MAX, steps.latency()).await;
        steps.finish("measuring latency", outcome);
        if steps.measured.is_ours {
            let outcome = bounded(STEP_MAX, steps.pause()).await;
            steps.finish("pausing the server", outcome);
            let outcome = bounded(STEP_MAX, steps.lose_nodes()).await;
            steps.finish("losing nodes", outcome);
            let outcome = bounded(STEP_MAX + run_config.churn, steps.churn()).await;
            steps.finish("scaling and updating", outcome);
            let outcome = bounded(STEP_MAX, steps.restart()).await;
            steps.finish("restarting the server", outcome);
        }
        let outcome = bounded(STEP_MAX, steps.delete()).await;
        steps.finish("deleting a namespace", outcome);
        steps.cluster.stop()?;
        ensure!(steps.measured.unfinished.is_empty(), "unfinished: {}", steps.measured.unfinished.join(", "));
        Ok(())
    }

    /// Records a step's failure, if any. Later steps still run, because a large cluster takes half an hour to
    /// build.
    fn finish(&mut self, step: &str, outcome: anyhow::Result<()>) {
        let Err(error) = outcome else { return };
        eprintln!("{}, {} nodes: {step}: {error:#}", self.measured.name(), self.measured.nodes);
        self.measured.unfinished.push(step.to_owned());
        // Resume any process that the failed step left paused. Errors are ignored: if a process has exited,
        // the next step fails anyway.
        for pid in self.cluster.server.pids().into_iter().chain([self.cluster.fleets[1].id()]) {
            _ = harness::process::signal(pid, Signal::CONT);
        }
    }

    async fn create(&mut self) -> anyhow::Result<()> {
        for namespace in workloads::namespaces(self.cluster.nodes) {
            self.cluster.create_namespace(&namespace).await?;
        }
        self.measure_idle().await?;
        let (pods, begin) =
            (self.load.iter().map(|workload| workload.replicas).sum::<usize>() as f64, Instant::now());
        let cost = self.cost(self.deploy(&self.load)).await?;
        self.measured.note(Figure::PodRate, pods / begin.elapsed().as_secs_f64());
        self.measured.note(Figure::PodCpu, cost / pods);
        self.measure_idle().await?;
        self.measured.note(Figure::Idle, self.idle);
        self.measured.note(Figure::Memory, self.memory()?);
        Ok(())
    }

    async fn small_changes(&mut self) -> anyhow::Result<()> {
        let (cluster, repeats) = (&self.cluster, self.run_config.repeats);
        let (mut namespace, mut costs) = (String::new(), Vec::new());
        // A small cluster has no room for the pods of several rounds.
        for _ in 0..if cluster.nodes >= repeats { SMALL_ROUNDS } else { 1 } {
            namespace = cluster.fresh_name();
            cluster.create_namespace(&namespace).await?;
            let small: Vec<_> = (0..repeats).map(|index| small_deployment(&namespace, index)).collect();
            costs.push(self.cost(self.deploy(&small)).await? / repeats as f64);
        }
        eprintln!(
            "{}, {} nodes: ms for a small Deployment in each round: {costs:.1?}",
            self.measured.name(),
            cluster.nodes
        );
        self.measured.note(Figure::SmallDeployment, median(&costs));

        let daemons = Workload { kind: Kind::DaemonSet, namespace, replicas: cluster.nodes, index: 0 };
        self.cost(cluster.deploy(&daemons)).await?;
        let target = daemons.target();
        let updated = async || {
            let object = cluster.get(&target).await?.context("the DaemonSet is gone")?;
            let is_current = object["status"]["observedGeneration"] == object["metadata"]["generation"];
            anyhow::Ok(
                object["status"]["updatedNumberScheduled"].as_u64().filter(|_| is_current).unwrap_or(0),
            )
        };
        // Let the default rolling update proceed node by node until enough pods are updated.
        let update = async {
            cluster.patch(&target, &cluster.new_revision()).await?;
            let enough = repeats.min(cluster.nodes) as u64;
            until("a DaemonSet's update", async || Ok(updated().await? >= enough)).await?;
            cluster
                .patch(
                    &target,
                    &json!({"spec": {"updateStrategy": {"type": "OnDelete", "rollingUpdate": null}}}),
                )
                .await
        };
        let cost = self.cost(update).await?;
        self.measured.note(Figure::DaemonSetUpdate, cost / updated().await? as f64);
        self.cost(cluster.delete_namespace(&daemons.namespace)).await.map(drop)
    }

    async fn latency(&mut self) -> anyhow::Result<()> {
        let latencies = latencies(&self.cluster, self.run_config.latency, self.cluster.nodes).await?;
        for (figure, samples) in [Figure::Write, Figure::List, Figure::PodStart].into_iter().zip(latencies) {
            self.measured.note(figure, samples.quantile(0.99).as_secs_f64());
        }
        Ok(())
    }

    /// Measures latency while 10% of the nodes are paused, then resumes them.
    async fn lose_nodes(&mut self) -> anyhow::Result<()> {
        let (cluster, lost) = (&self.cluster, self.cluster.nodes / 10);
        let pid = cluster.fleets[1].id();
        harness::process::signal(pid, Signal::STOP)?;
        let latencies = latencies(cluster, self.run_config.loss, cluster.nodes - lost).await?;
        let figures = [Figure::WriteInLoss, Figure::ListInLoss, Figure::PodStartInLoss];
        for (figure, samples) in figures.into_iter().zip(latencies) {
            self.measured.note(figure, samples.quantile(0.99).as_secs_f64());
        }
        self.measured.note(Figure::NodesNotReady, (cluster.nodes - cluster.ready_nodes().await?) as f64);
        harness::process::signal(pid, Signal::CONT)?;
        self.cost(cluster.all_nodes_ready()).await.map(drop)
    }

    /// Measures the recovery time after server pauses. Recovery is complete when a new Deployment runs, the
    /// server is nearly idle and all nodes are ready.
    async fn pause(&mut self) -> anyhow::Result<()> {
        let (cluster, terms) = (&self.cluster, self.terms().await?);
        let pid = *cluster.server.pids().first().context("the server has exited")?;
        for (figure, pause) in [Figure::ShortPause, Figure::LongPause].into_iter().zip(self.run_config.pauses)
        {
            self.calm().await?;
            harness::process::signal(pid, Signal::STOP)?;
            sleep(pause).await;
            harness::process::signal(pid, Signal::CONT)?;
            let begin = Instant::now();
            self.deploy_one().await?;
            self.calm().await?;
            cluster.all_nodes_ready().await?;
            self.measured.note(figure, begin.elapsed().as_secs_f64());
        }
        let lost = self.terms().await? - terms;
        self.measured.note(Figure::TermsLost, lost as f64);
        Ok(())
    }

    /// Scales Deployments by up to 50% and updates them in turn, while forcing ten leader changes.
    async fn churn(&mut self) -> anyhow::Result<()> {
        let cluster = &self.cluster;
        let deployments: Vec<_> =
            self.load.iter().filter(|workload| workload.kind == Kind::Deployment).collect();
        let busy = RefCell::new(vec![false; deployments.len()]);
        let update = async |_, number: u64| {
            let at = number as usize % deployments.len();
            if std::mem::replace(&mut busy.borrow_mut()[at], true) {
                return Ok(());
            }
            let replicas = (deployments[at].replicas as f64 * rand::random_range(0.5..1.5)).round() as usize;
            let (workload, mut patch) =
                (Workload { replicas, ..deployments[at].clone() }, cluster.new_revision());
            patch["spec"]["replicas"] = replicas.into();
            cluster.patch(&workload.target(), &patch).await?;
            cluster.rolled_out(&workload).await?;
            busy.borrow_mut()[at] = false;
            Ok(())
        };
        let depose = async {
            for _ in 0..LEADER_CHANGES {
                sleep(self.run_config.churn / LEADER_CHANGES).await;
                for name in LEADERS {
                    cluster
                        .patch(
                            &Kind::Lease.target("kube-system", name),
                            &json!({"spec": {"holderIdentity": ""}}),
                        )
                        .await?;
                }
            }
            Ok(())
        };
        let (updated, ()) =
            tokio::try_join!(load::run(&[], 2, Until::Elapsed(self.run_config.churn), update), depose)?;
        self.deploy_one().await?;
        self.calm().await?;
        sleep(self.run_config.idle).await;
        self.measured.note(Figure::Rollouts, updated.latencies.len() as f64);
        self.measured.note(Figure::MemoryAfterChurn, self.memory()?);
        Ok(())
    }

    /// Restarts the server, waits for the node grace period, and counts the nodes that were marked not ready.
    /// Also counts nodes that stopped renewing their Lease, because when many renewals are late, the node
    /// lifecycle controller marks them only after this step has ended.
    async fn restart(&mut self) -> anyhow::Result<()> {
        let before = self.cluster.ready_since().await?;
        let begin = Instant::now();
        self.cluster.restart().await?;
        eprintln!("the server is ready again after {:.1?}", begin.elapsed());
        self.deploy_one().await?;
        self.measured.note(Figure::Restart, begin.elapsed().as_secs_f64());
        let renewed = self.cluster.renewals().await?;
        sleep(self.run_config.loss).await;
        let (after, renewed_later) = (self.cluster.ready_since().await?, self.cluster.renewals().await?);
        let is_silent =
            |node: &str| self.run_config.loss >= NODE_GRACE && renewed.get(node) == renewed_later.get(node);
        let marked =
            before.iter().filter(|&(node, since)| after.get(node) != Some(since) || is_silent(node)).count();
        self.measured.note(Figure::MarkedInRestart, marked as f64);
        let connection = self.cluster.api.connection().await?;
        let metrics = connection.accepting("text/plain", Method::GET, "/metrics", Bytes::new()).await?;
        let metrics = String::from_utf8_lossy(&metrics);
        self.measured.note(Figure::RefusedInRestart, requests(&metrics, &[r#"code="429""#]));
        self.measured
            .note(Figure::PodListsInRestart, requests(&metrics, &[r#"verb="LIST""#, r#",resource="pods""#]));
        self.cost(self.cluster.all_nodes_ready()).await.map(drop)
    }

    async fn delete(&mut self) -> anyhow::Result<()> {
        let namespace = &self.load.last().context("there is no load")?.namespace;
        let within = self.load.iter().filter(|workload| workload.namespace == *namespace);
        let pods: usize = within.map(|workload| workload.replicas).sum();
        let cost = self.cost(self.cluster.delete_namespace(namespace)).await?;
        self.measured.note(Figure::DeletionCpu, cost / pods as f64);
        Ok(())
    }

    async fn deploy(&self, workloads: &[Workload]) -> anyhow::Result<()> {
        let deployed = stream::iter(workloads).map(|workload| self.cluster.deploy(workload));
        deployed.buffer_unordered(ROLLOUTS_AT_ONCE).try_collect().await
    }

    async fn deploy_one(&self) -> anyhow::Result<()> {
        let namespace = self.cluster.fresh_name();
        self.cluster.create_namespace(&namespace).await?;
        self.cluster.deploy(&small_deployment(&namespace, 0)).await
    }

    /// Returns the control plane's CPU time in milliseconds for `work` and the activity that it triggers,
    /// minus idle usage.
    async fn cost(&self, work: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<f64> {
        let (before, begin) = (self.cluster.cpu()?, Instant::now());
        work.await?;
        self.calm().await?;
        let used = (self.cluster.cpu()? - before).as_secs_f64();
        Ok((used - self.idle * begin.elapsed().as_secs_f64()) * 1e3)
    }

    /// Waits up to a minute for the control plane's CPU usage to return to about its idle level.
    async fn calm(&self) -> anyhow::Result<()> {
        let (period, periods) = CALM;
        for _ in 0..periods {
            if self.cluster.cores(period).await? < self.idle * 1.5 + 0.05 {
                break;
            }
        }
        Ok(())
    }

    /// Waits until CPU usage stops falling, then records it as the idle level.
    async fn measure_idle(&mut self) -> anyhow::Result<()> {
        self.cluster.settle(self.run_config.idle / 4).await?;
        self.idle = self.cluster.cores(self.run_config.idle).await?;
        Ok(())
    }

    /// Resident memory of the control plane in MB.
    fn memory(&self) -> anyhow::Result<f64> {
        Ok(self.cluster.server.memory(|memory| memory.resident)? / 1e6)
    }

    /// Returns the total leader transitions of the scheduler and the controllers.
    async fn terms(&self) -> anyhow::Result<i64> {
        let mut terms = 0;
        for name in LEADERS {
            let lease = self.cluster.get(&Kind::Lease.target("kube-system", name)).await?;
            terms += lease.and_then(|lease| lease["spec"]["leaseTransitions"].as_i64()).unwrap_or(0);
        }
        Ok(terms)
    }
}

async fn bounded(limit: Duration, step: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    tokio::time::timeout(limit, Box::pin(step)).await.with_context(|| format!("timed out after {limit:?}"))?
}

/// Sums the `apiserver_request_total` series that have all of `labels`.
fn requests(metrics: &str, labels: &[&str]) -> f64 {
    let counters = metrics.lines().filter(|line| line.starts_with("apiserver_request_total{"));
    let wanted = counters.filter(|line| labels.iter().all(|label| line.contains(label)));
    wanted.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum::<u64>() as f64
}

fn small_deployment(namespace: &str, index: usize) -> Workload {
    Workload { kind: Kind::Deployment, namespace: namespace.to_owned(), replicas: 3, index }
}

/// Creates and deletes pods at a fixed rate, and periodically lists all pods. Returns write latencies, list
/// latencies and pod startup latencies (from creation until a watch reports the pod ready). Pods avoid nodes
/// with index `usable` or higher, because a pod bound to a lost node never starts and the Kubernetes SLO
/// excludes it.
async fn latencies(cluster: &Cluster, period: Duration, usable: usize) -> anyhow::Result<[Samples; 3]> {
    let namespace = cluster.fresh_name();
    cluster.create_namespace(&namespace).await?;
    let [writes, lists, starts] = [(); 3].map(|()| RefCell::new(Samples::default()));
    let one_pod = async |number: u32| {
        let name = format!("pod-{number}");
        let mut pod = workloads::pod(&name);
        let below = json!({"key": super::nodes::FIRST, "operator": "Lt", "values": [usable.to_string()]});
        pod["spec"]["affinity"] = json!({"nodeAffinity":
            {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [{"matchExpressions": [below]}]}}});
        let begin = Instant::now();
        cluster.create(Kind::Pod.object(&namespace, &name, pod)).await?;
        writes.borrow_mut().push(begin.elapsed());
        let path = format!("/api/v1/namespaces/{namespace}/pods?fieldSelector=metadata.name%3D{name}");
        let mut watch = Watch::open(&cluster.api.connection().await?, &path).await?;
        watch
            .find(|change| (change.object["status"]["containerStatuses"][0]["ready"] == true).then_some(()))
            .await?;
        starts.borrow_mut().push(begin.elapsed());
        let begin = Instant::now();
        cluster.delete(&Kind::Pod.target(&namespace, &name)).await?;
        writes.borrow_mut().push(begin.elapsed());
        anyhow::Ok(())
    };
    let ticks = tokio::time::interval(POD_EVERY);
    let numbers = stream::iter(0..period.div_duration_f64(POD_EVERY) as u32);
    let paced = numbers.zip(IntervalStream::new(ticks));
    let pods = paced.map(|(number, _)| one_pod(number)).buffer_unordered(PODS_AT_ONCE).try_collect::<()>();
    let list = async {
        // Use a separate connection, as another client would.
        let connection = Connection::open(&cluster.server.target).await?;
        let end = Instant::now() + period;
        while Instant::now() < end {
            let begin = Instant::now();
            connection.drain("application/json", "/api/v1/pods").await?;
            lists.borrow_mut().push(begin.elapsed());
            tokio::time::sleep_until((begin + LIST_EVERY).min(end).into()).await;
        }
        Ok(())
    };
    tokio::try_join!(pods, list)?;
    Ok([writes, lists, starts].map(RefCell::into_inner))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_summed_over_the_counters_with_all_labels() {
        let metrics = r#"apiserver_request_total{verb="LIST",resource="pods",code="429"} 2
apiserver_request_total{verb="WATCH",resource="pods",code="429"} 5
apiserver_request_duration_seconds_count{verb="LIST",resource="pods"} 9"#;
        assert_eq!(requests(metrics, &[r#"code="429""#]), 7.0);
        assert_eq!(requests(metrics, &[r#"verb="LIST""#, r#",resource="pods""#]), 2.0);
    }
}
