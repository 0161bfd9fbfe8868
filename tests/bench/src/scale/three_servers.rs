//! Compares a highly available control plane with k3s or upstream Kubernetes: the cost of pods, the idle
//! cluster and a failover.

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use clap::{Args, value_parser};
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::{
    cluster::Cluster,
    workloads::{Kind, Workload},
};
use crate::{
    figures::{Figures, Goal, Row},
    limits::{CLUSTER_MAX, CONVERGE_POLL, ROLLOUTS_AT_ONCE},
    machine,
    results::Results,
    servers::{PeerOptions, Program},
};

/// Compare three servers with three of k3s, or else of upstream Kubernetes
#[derive(Args)]
pub struct Options {
    /// Number of rounds, alternating between Kontiki and the peer
    #[arg(long, default_value = "3", default_value_if("quick", "true", "1"))]
    rounds: usize,
    /// Number of simulated nodes
    #[arg(long, default_value = "200", default_value_if("quick", "true", "10"), value_parser = value_parser!(u16).range(10..=8000))]
    nodes: u16,
    /// Number of pods, rounded up to Deployments of ten
    #[arg(long, default_value = "3000", default_value_if("quick", "true", "10"))]
    pods: usize,
    /// Seconds to wait before and after the load, and to measure the idle cluster for. Some background work
    /// runs only once a minute
    #[arg(long, default_value = "60", default_value_if("quick", "true", "1"))]
    idle_seconds: u64,
    /// Path of the k3s binary, which needs root [default: k3s on PATH]
    #[arg(long, env = "K3S")]
    k3s: Option<PathBuf>,
    /// Compare with upstream Kubernetes even if k3s is installed
    #[arg(long)]
    upstream: bool,
    #[command(flatten)]
    peer: PeerOptions,
    /// Run a short smoke test; the results are not meaningful
    #[arg(long)]
    quick: bool,
}

const SERVERS: usize = 3;
const REPLICAS: usize = 10;
const NAMESPACE: &str = "load";
/// Number of nodes with their own watches of all Services and EndpointSlices.
const WATCHERS: usize = 10;
/// The sampling period for detecting that the CPU usage has stopped falling.
const SETTLE_PERIOD: Duration = Duration::from_millis(1500);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Figure {
    PodCpu,
    Rollout,
    Idle,
    Anonymous,
    File,
    Failover,
}

const ROWS: [Row<Figure>; 6] = [
    Row::new(Figure::PodCpu, "pods", "CPU per pod until Ready", "ms", Goal::OwnAtMost(10.0)),
    Row::new(Figure::Rollout, "pods", "time until all pods are Ready", "s", Goal::None),
    Row::new(Figure::Idle, "idle", "idle CPU", "millicores", Goal::OwnAtMost(50.0)),
    Row::new(Figure::Anonymous, "memory", "anonymous memory per server", "MB", Goal::None),
    Row::new(Figure::File, "memory", "file-backed memory per server", "MB", Goal::None),
    Row::new(
        Figure::Failover,
        "failover",
        "failover until a new Deployment is Ready",
        "s",
        Goal::OwnAtMost(10.0),
    ),
];

/// Runs the benchmark.
pub async fn run(options: Options) -> anyhow::Result<Results> {
    let kontiki = harness::kontiki()?;
    machine::print_environment("three-servers", &kontiki, false)?;
    kontiki::program::raise_file_limit();
    let mut programs = vec![Program::Kontiki { path: kontiki, with_plugins: true }];
    match options.k3s.clone().or_else(|| harness::program("k3s")) {
        Some(path) if !options.upstream && !options.peer.no_peer => programs.push(Program::K3s { path }),
        _ => programs.extend(options.peer.locate(true)?),
    }
    let (peer, mut figures) = (programs.get(1).map(Program::describe).transpose()?, Figures::default());
    for round in 0..options.rounds {
        for at in (0..programs.len()).map(|turn| (turn + round) % programs.len()) {
            let (name, begin) = (programs[at].describe()?, Instant::now());
            let measured = measure(&programs[at], &options, |figure, value| figures.note(figure, at, value));
            Box::pin(measured).await.with_context(|| format!("measuring {name}"))?;
            eprintln!("round {} took {:.0?} for {name}", round + 1, begin.elapsed());
        }
    }
    Ok(figures.publish(peer, &ROWS))
}

async fn measure(
    program: &Program,
    options: &Options,
    mut note: impl FnMut(Figure, f64),
) -> anyhow::Result<()> {
    let mut cluster = Cluster::start(program, SERVERS, options.nodes.into(), WATCHERS).await?;
    cluster.create_namespace(NAMESPACE).await?;
    // Warm up, so that the startup of the controllers and the first backup do not count toward the pods.
    cluster.deploy(&deployment(0)).await?;
    let idle_period = Duration::from_secs(options.idle_seconds);
    tokio::time::sleep(idle_period).await;
    cluster.settle(SETTLE_PERIOD).await?;

    let load: Vec<_> = (1..=options.pods.div_ceil(REPLICAS)).map(deployment).collect();
    let (before, begin) = (cluster.cpu()?, Instant::now());
    let rollouts = stream::iter(&load).map(|workload| cluster.deploy(workload));
    rollouts.buffer_unordered(ROLLOUTS_AT_ONCE).try_collect::<()>().await?;
    note(Figure::Rollout, begin.elapsed().as_secs_f64());
    // Deferred work must count toward the pods rather than be subtracted as idle usage.
    tokio::time::sleep(idle_period).await;
    let (used, elapsed) = (cluster.cpu()? - before, begin.elapsed());
    let idle = cluster.cores(idle_period).await?;
    let cost_ms = (used.as_secs_f64() - idle * elapsed.as_secs_f64()) * 1e3;
    note(Figure::PodCpu, cost_ms / (load.len() * REPLICAS) as f64);
    note(Figure::Idle, idle * 1e3);
    note(Figure::Anonymous, cluster.server.memory(|memory| memory.anonymous)? / 1e6 / SERVERS as f64);
    note(Figure::File, cluster.server.memory(|memory| memory.file)? / 1e6 / SERVERS as f64);

    let failover = fail_over(&mut cluster, deployment(load.len() + 1));
    note(
        Figure::Failover,
        tokio::time::timeout(CLUSTER_MAX, failover).await.context("failing over")??.as_secs_f64(),
    );
    cluster.stop().await
}

/// Kills the server that runs the controllers, and returns the time until a new workload is ready.
async fn fail_over(cluster: &mut Cluster, workload: Workload) -> anyhow::Result<Duration> {
    let leader = leader(cluster).await?;
    let begin = Instant::now();
    cluster.server.kill_leader(&leader)?;
    for object in workload.objects() {
        cluster.create(object).await?;
    }
    // Poll without back-off, which would round the result up.
    while !cluster.get(&workload.target()).await?.is_some_and(|object| workload.is_ready(&object)) {
        tokio::time::sleep(CONVERGE_POLL.0).await;
    }
    let elapsed = begin.elapsed();
    ensure!(self::leader(cluster).await? != leader, "the killed server was not the leader, {leader}");
    Ok(elapsed)
}

async fn leader(cluster: &Cluster) -> anyhow::Result<String> {
    let lease =
        cluster.get(&Kind::Lease.target("kube-system", "kube-controller-manager")).await?.unwrap_or_default();
    Ok(lease["spec"]["holderIdentity"].as_str().context("the controllers have no leader")?.to_owned())
}

fn deployment(index: usize) -> Workload {
    Workload { kind: Kind::Deployment, namespace: NAMESPACE.to_owned(), replicas: REPLICAS, index }
}
