//! What is done to one cluster, step by step, and the figures that each step gives.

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

/// The Leases of the two elected components.
const LEADERS: [&str; 2] = ["kube-controller-manager", "kube-scheduler"];
const LEADER_CHANGES: u32 = 10;
/// The default time after which a silent node is marked as not ready.
const NODE_GRACE: Duration = Duration::from_secs(40);
/// Rounds of small Deployments, of which the median counts. One takes 3 s of CPU, so a compaction during it would double the figure.
const SMALL_ROUNDS: usize = 3;
/// With its deletion, each pod makes this 20 changes a second: the churn up to which Kubernetes' objectives hold.
const POD_EVERY: Duration = Duration::from_millis(100);
/// Pods that may be starting at once while latency is measured.
const PODS_AT_ONCE: usize = 1000;
const LIST_EVERY: Duration = Duration::from_secs(10);
/// The period over which a control plane must be about idle to count as calm, and how many of them are waited for at most.
const CALM: (Duration, usize) = (Duration::from_secs(1), 60);

/// How long, and how much.
#[derive(Clone, Copy)]
pub(super) struct Effort {
    /// Of idling; a multiple of the period of node Leases, where there is time.
    pub(super) idle: Duration,
    /// Of measuring latency.
    pub(super) latency: Duration,
    /// For which a tenth of the nodes is lost; longer than the grace period of nodes, where there is time.
    pub(super) loss: Duration,
    /// Of scaling and updating.
    pub(super) churn: Duration,
    /// Small Deployments, and nodes of a DaemonSet's update.
    pub(super) repeats: usize,
    /// The short and the long pause of the server.
    pub(super) pauses: [Duration; 2],
}

/// One cluster under measurement.
pub(super) struct Steps<'a> {
    cluster: Cluster,
    effort: Effort,
    load: Vec<Workload>,
    /// Cores of the control plane when nothing happens, as last measured.
    idle: f64,
    measured: &'a mut Measured,
}

impl<'a> Steps<'a> {
    /// Takes all steps, and stops the cluster. Faults and the long churn are for our server only.
    pub(super) async fn run(
        cluster: Cluster,
        effort: Effort,
        measured: &'a mut Measured,
    ) -> anyhow::Result<()> {
        let load = workloads::load(cluster.nodes);
        let mut steps = Self { cluster, effort, load, idle: 0.0, measured };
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
            let outcome = bounded(STEP_MAX + effort.churn, steps.churn()).await;
            steps.finish("scaling and updating", outcome);
            let outcome = bounded(STEP_MAX, steps.restart()).await;
            steps.finish("restarting the server", outcome);
        }
        let outcome = bounded(STEP_MAX, steps.delete()).await;
        steps.finish("deleting a namespace", outcome);
        steps.cluster.stop().await?;
        ensure!(steps.measured.unfinished.is_empty(), "unfinished: {}", steps.measured.unfinished.join(", "));
        Ok(())
    }

    /// Notes a step that failed. The next ones are taken all the same, because a large cluster takes half an hour to build.
    fn finish(&mut self, step: &str, outcome: anyhow::Result<()>) {
        let Err(error) = outcome else { return };
        eprintln!("{}, {} nodes: {step}: {error:#}", self.measured.name(), self.measured.nodes);
        self.measured.unfinished.push(step.to_owned());
        // The step may have left a process stopped. One that has ended fails the next step.
        for pid in self.cluster.server.pids().into_iter().chain(self.cluster.fleets[1].id()) {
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
        let (cluster, repeats) = (&self.cluster, self.effort.repeats);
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
        // One node after the other, which is the default, until enough were updated.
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
        let latencies = latencies(&self.cluster, self.effort.latency, self.cluster.nodes).await?;
        for (figure, samples) in [Figure::Write, Figure::List, Figure::PodStart].into_iter().zip(latencies) {
            self.measured.note(figure, samples.quantile(0.99).as_secs_f64());
        }
        Ok(())
    }

    /// A tenth of the nodes falls silent, and comes back afterwards.
    async fn lose_nodes(&mut self) -> anyhow::Result<()> {
        let (cluster, lost) = (&self.cluster, self.cluster.nodes / 10);
        let pid = cluster.fleets[1].id().context("the simulated nodes have ended")?;
        harness::process::signal(pid, Signal::STOP)?;
        let latencies = latencies(cluster, self.effort.loss, cluster.nodes - lost).await?;
        let figures = [Figure::WriteInLoss, Figure::ListInLoss, Figure::PodStartInLoss];
        for (figure, samples) in figures.into_iter().zip(latencies) {
            self.measured.note(figure, samples.quantile(0.99).as_secs_f64());
        }
        self.measured.note(Figure::NodesNotReady, (cluster.nodes - cluster.ready_nodes().await?) as f64);
        harness::process::signal(pid, Signal::CONT)?;
        self.cost(cluster.all_nodes_ready()).await.map(drop)
    }

    /// A pause is over when a new Deployment runs, the server is about idle again and all nodes are ready.
    async fn pause(&mut self) -> anyhow::Result<()> {
        let (cluster, terms) = (&self.cluster, self.terms().await?);
        let pid = *cluster.server.pids().first().context("the server has ended")?;
        for (figure, pause) in [Figure::ShortPause, Figure::LongPause].into_iter().zip(self.effort.pauses) {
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

    /// Deployments are scaled by up to a half and updated, one after the other, while the leaders are deposed ten times.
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
                sleep(self.effort.churn / LEADER_CHANGES).await;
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
            tokio::try_join!(load::run(&[], 2, Until::Elapsed(self.effort.churn), update), depose)?;
        self.deploy_one().await?;
        self.calm().await?;
        sleep(self.effort.idle).await;
        self.measured.note(Figure::Rollouts, updated.latencies.len() as f64);
        self.measured.note(Figure::MemoryAfterChurn, self.memory()?);
        Ok(())
    }

    /// A restart is calm if no node is marked as not ready, which would happen only after the grace period. The controller
    /// waits longer than this step while many nodes are late, so those that stay silent count too.
    async fn restart(&mut self) -> anyhow::Result<()> {
        let before = self.cluster.ready_since().await?;
        let begin = Instant::now();
        self.cluster.restart().await?;
        eprintln!("the server is ready again after {:.1?}", begin.elapsed());
        self.deploy_one().await?;
        self.measured.note(Figure::Restart, begin.elapsed().as_secs_f64());
        let renewed = self.cluster.renewals().await?;
        sleep(self.effort.loss).await;
        let (after, renewed_later) = (self.cluster.ready_since().await?, self.cluster.renewals().await?);
        let is_silent =
            |node: &str| self.effort.loss >= NODE_GRACE && renewed.get(node) == renewed_later.get(node);
        let marked =
            before.iter().filter(|&(node, since)| after.get(node) != Some(since) || is_silent(node)).count();
        self.measured.note(Figure::MarkedInRestart, marked as f64);
        let metrics =
            self.cluster.api.0.accepting("text/plain", Method::GET, "/metrics", Bytes::new()).await?;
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

    /// Milliseconds of the control plane's CPU for some work and what follows from it, without what idling takes in that time.
    async fn cost(&self, work: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<f64> {
        let (before, begin) = (self.cluster.cpu()?, Instant::now());
        work.await?;
        self.calm().await?;
        let used = (self.cluster.cpu()? - before).as_secs_f64();
        Ok((used - self.idle * begin.elapsed().as_secs_f64()) * 1e3)
    }

    /// Waits until the control plane is about as busy as when it idles, or gives up after a minute.
    async fn calm(&self) -> anyhow::Result<()> {
        let (period, periods) = CALM;
        for _ in 0..periods {
            if self.cluster.cores(period).await? < self.idle * 1.5 + 0.05 {
                break;
            }
        }
        Ok(())
    }

    /// Waits until the control plane gets no quieter, and takes what it then uses.
    async fn measure_idle(&mut self) -> anyhow::Result<()> {
        let (mut before, period) = (f64::INFINITY, self.effort.idle / 4);
        for _ in 0..CALM.1 {
            let now = self.cluster.cores(period).await?;
            if now > before * 0.8 {
                break;
            }
            before = now;
        }
        self.idle = self.cluster.cores(self.effort.idle).await?;
        Ok(())
    }

    /// Resident memory of the control plane in MB.
    fn memory(&self) -> anyhow::Result<f64> {
        Ok(self.cluster.server.memory(|memory| memory.resident)? / 1e6)
    }

    /// Terms that scheduler and controllers have begun so far.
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
    tokio::time::timeout(limit, Box::pin(step)).await.with_context(|| format!("given up after {limit:?}"))?
}

/// How many requests with all these labels a server has answered, by the text of its metrics.
fn requests(metrics: &str, labels: &[&str]) -> f64 {
    let counters = metrics.lines().filter(|line| line.starts_with("apiserver_request_total{"));
    let wanted = counters.filter(|line| labels.iter().all(|label| line.contains(label)));
    wanted.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum::<u64>() as f64
}

fn small_deployment(namespace: &str, index: usize) -> Workload {
    Workload { kind: Kind::Deployment, namespace: namespace.to_owned(), replicas: 3, index }
}

/// Creates and deletes pods at a fixed rate, and lists all pods now and then. Returns the latencies of writes, of lists, and from a pod's
/// creation until a watch shows it ready. The pods avoid nodes whose number is `usable` or higher: a pod that is bound to a lost node never
/// starts, and Kubernetes' objective does not count it.
async fn latencies(cluster: &Cluster, period: Duration, usable: usize) -> anyhow::Result<[Samples; 3]> {
    let namespace = cluster.fresh_name();
    cluster.create_namespace(&namespace).await?;
    let [writes, lists, starts] = [(); 3].map(|()| RefCell::new(Samples::default()));
    let one_pod = async |number: u32| {
        let name = format!("pod-{number}");
        let mut pod = workloads::pod(&name);
        let below = json!({"key": super::nodes::NUMBER, "operator": "Lt", "values": [usable.to_string()]});
        pod["spec"]["affinity"] = json!({"nodeAffinity":
            {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [{"matchExpressions": [below]}]}}});
        let begin = Instant::now();
        cluster.create(Kind::Pod.object(&namespace, &name, pod)).await?;
        writes.borrow_mut().push(begin.elapsed());
        let path = format!("/api/v1/namespaces/{namespace}/pods?fieldSelector=metadata.name%3D{name}");
        let mut watch = Watch::open(&cluster.api.0, &path).await?;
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
        // On a connection of its own, as another user's would be.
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
