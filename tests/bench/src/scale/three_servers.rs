//! Compares a highly available control plane with k3s or upstream Kubernetes: the cost of pods, the idle
//! cluster and a failover.

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use clap::{Args, value_parser};
use futures::{StreamExt as _, stream};
use harness::process::Process;
use node_sim::node_agent::limits::PODS_MAX;
use tokio::time::{interval_at, sleep, timeout};

use super::{
    cluster::Cluster,
    workloads::{Kind, Workload},
};
use crate::{
    figures::{
        Figures,
        Goal::{self, OwnAtMost},
        Row,
    },
    limits::{CONVERGE_MAX, ROLLOUTS_AT_ONCE},
    machine, process,
    results::Results,
    samples::{median, number},
    servers::{PeerOptions, Program},
};

/// Compare three servers with three of k3s, or else of upstream Kubernetes
#[derive(Args)]
pub struct Options {
    /// Number of rounds, alternating between Kontiki and the peer
    #[arg(long, default_value = "3", default_value_if("quick", "true", "1"), value_parser = value_parser!(u16).range(1..))]
    rounds: u16,
    /// Number of simulated nodes
    #[arg(long, default_value = "200", default_value_if("quick", "true", "10"), value_parser = value_parser!(u16).range(1..=8000))]
    nodes: u16,
    /// Number of pods, rounded up to Deployments of ten. A node holds about 100. With 0, only the idle
    /// cluster and the failover are measured
    #[arg(long, default_value = "3000", default_value_if("quick", "true", "10"))]
    pods: usize,
    /// Add the nodes and pods in this many equal steps, and measure the cost of pods in the last. This saves
    /// time, because the Leases of thousands of nodes leave little CPU for starting pods
    #[arg(long, default_value = "1", default_value_if("quick", "true", "2"), value_parser = value_parser!(u16).range(1..))]
    steps: u16,
    /// Number of pods to replace through rolling updates, after which memory is measured again
    #[arg(long, default_value = "0")]
    churn: usize,
    /// Seconds to wait before and after the load, and to measure the idle cluster for. Some background work
    /// runs only once a minute
    #[arg(long, default_value = "60", default_value_if("quick", "true", "1"), value_parser = value_parser!(u64).range(1..))]
    idle_seconds: u64,
    /// Path of the k3s binary, which needs root [default: k3s on PATH]
    #[arg(long, env = "K3S")]
    k3s: Option<PathBuf>,
    /// Compare with upstream Kubernetes even if k3s is installed, and fail if it is missing
    #[arg(long, conflicts_with = "no_peer")]
    upstream: bool,
    #[command(flatten)]
    peer: PeerOptions,
    /// Run a short smoke test; the results are not meaningful
    #[arg(long)]
    quick: bool,
}

impl Options {
    fn validate(&self) -> anyhow::Result<()> {
        ensure!(self.steps <= self.nodes, "each step needs at least one node");
        ensure!(self.churn <= self.pods, "--churn must not exceed --pods");
        // The warm-up and the failover each add a Deployment. Of equal steps, the first has the fewest nodes.
        let room = usize::from(self.nodes / self.steps * self.steps) * PODS_MAX as usize;
        let pods_max = room - 2 * REPLICAS * usize::from(self.steps);
        ensure!(self.pods <= pods_max, "--pods must not exceed {pods_max} with these nodes and steps");
        Ok(())
    }

    /// Returns the rows of the table. Idle usage has goals only without pods, and they depend on the nodes.
    fn rows(&self) -> impl Iterator<Item = Row<Figure>> {
        let idle_goals = match (self.pods, self.nodes) {
            (0, ..=3) => [30.0, 300.0].map(OwnAtMost),
            (0, ..=1000) => [60.0, 3000.0].map(OwnAtMost),
            _ => [Goal::None; 2],
        };
        ROWS.into_iter().map(move |row| match row.figure {
            Figure::IdleCpu => Row { goal: idle_goals[0], ..row },
            Figure::IdleWrites => Row { goal: idle_goals[1], ..row },
            _ => row,
        })
    }
}

const SERVERS: usize = 3;
const REPLICAS: usize = 10;
const NAMESPACE: &str = "load";
/// Number of nodes with their own watches of all Services and EndpointSlices.
const WATCHERS: usize = 10;
/// The length of a sample of idle usage. Each node renews its Lease once in this time.
const SAMPLE_S: u64 = 10;
const PROGRESS_EVERY: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Figure {
    PodCpu,
    PodCpuWithIdle,
    PodWrites,
    PodMemory,
    Rollout,
    IdleCpu,
    IdleWrites,
    SteadyWrites,
    Anonymous,
    Largest,
    AfterChurn,
    File,
    Backup,
    Failover,
}

const ROWS: [Row<Figure>; 14] = [
    Row::new(Figure::PodCpu, "pods", "CPU per pod until Ready", "ms", OwnAtMost(8.0)),
    Row::new(Figure::PodCpuWithIdle, "pods", "CPU per pod, including idle usage", "ms", OwnAtMost(8.0)),
    Row::new(Figure::PodWrites, "pods", "disk writes per pod and server", "KB", OwnAtMost(40.0)),
    Row::new(Figure::PodMemory, "pods", "anonymous memory per pod and server", "KB", Goal::None),
    Row::new(Figure::Rollout, "pods", "time until all pods are Ready", "s", Goal::None),
    Row::new(Figure::IdleCpu, "idle", "idle CPU", "millicores", Goal::None),
    Row::new(Figure::IdleWrites, "idle", "idle disk writes per server and day", "MB", Goal::None),
    Row::new(Figure::SteadyWrites, "idle", "idle disk writes without bursts", "MB", Goal::None),
    Row::new(Figure::Anonymous, "memory", "anonymous memory per server", "MB", OwnAtMost(2500.0)),
    Row::new(Figure::Largest, "memory", "anonymous memory of the largest server", "MB", OwnAtMost(2500.0)),
    Row::new(
        Figure::AfterChurn,
        "memory",
        "anonymous memory per server after churn",
        "MB",
        OwnAtMost(2500.0),
    ),
    Row::new(Figure::File, "memory", "file-backed memory per server", "MB", Goal::None),
    Row::new(Figure::Backup, "backup", "size of a backup", "MB", Goal::None),
    Row::new(Figure::Failover, "failover", "failover until a new Deployment is Ready", "s", OwnAtMost(10.0)),
];

/// Runs the benchmark. If it fails, it still prints what it has measured.
pub async fn run(options: Options) -> anyhow::Result<Results> {
    options.validate()?;
    let kontiki = harness::kontiki()?;
    machine::print_environment("three-servers", &kontiki, false)?;
    kontiki::program::raise_file_limit();
    let mut programs = vec![Program::Kontiki { path: kontiki, with_plugins: true }];
    match options.k3s.clone().or_else(|| harness::program("k3s")) {
        Some(path) if !options.upstream && !options.peer.no_peer => programs.push(Program::K3s { path }),
        _ => programs.extend(options.peer.locate(true)?),
    }
    ensure!(!options.upstream || programs.len() > 1, "--upstream requires upstream Kubernetes and etcd");
    let (peer, mut figures) = (programs.get(1).map(Program::describe).transpose()?, Figures::default());
    let rounds = async {
        for round in 0..usize::from(options.rounds) {
            for at in (0..programs.len()).map(|turn| (turn + round) % programs.len()) {
                let (name, begin) = (programs[at].describe()?, Instant::now());
                let note = &mut |figure, value| {
                    let row = ROWS.iter().find(|row| row.figure == figure).expect("each figure has a row");
                    eprintln!("{name}: {}: {} {}", row.what, number(value), row.unit);
                    figures.note(figure, at, value);
                };
                let measured = measure(&programs[at], &options, peer.is_some(), note);
                Box::pin(measured).await.with_context(|| format!("measuring {name}"))?;
                eprintln!("round {} took {:.0?} for {name}", round + 1, begin.elapsed());
            }
        }
        anyhow::Ok(())
    };
    let outcome = rounds.await;
    let results = figures.publish(peer, &Vec::from_iter(options.rows()));
    outcome.map(|()| results)
}

type Note<'a> = &'a mut dyn FnMut(Figure, f64);

/// Runs all steps. Later steps run even after a failure, because a large cluster takes over an hour to build.
async fn measure(program: &Program, options: &Options, has_peer: bool, note: Note<'_>) -> anyhow::Result<()> {
    let load: Vec<_> = (1..=options.pods.div_ceil(REPLICAS)).map(deployment).collect();
    let (mut cluster, last_step) = prepare(program, options, &load).await?;
    let baseline = sample(&cluster, options.idle_seconds).await?;
    let idle_period = Duration::from_secs(options.idle_seconds);

    let mut outcomes = Vec::new();
    if !last_step.is_empty() {
        outcomes.push(create(&cluster, last_step, median(&baseline.cores), idle_period, note).await);
    }
    outcomes.push(idle(&cluster, options.idle_seconds, note).await);
    if let (Program::Kontiki { path, .. }, false) = (program, has_peer) {
        let bytes = cluster.server.back_up(path).await;
        outcomes.push(bytes.map(|bytes| note(Figure::Backup, bytes as f64 / 1e6)));
    }
    if options.churn > 0 {
        let updated = &load[..options.churn.div_ceil(REPLICAS)];
        outcomes.push(churn(&cluster, updated, idle_period, note).await);
    }
    let failover = timeout(CONVERGE_MAX, fail_over(&mut cluster, note));
    outcomes.push(failover.await.context("failing over").flatten());

    let errors: Vec<_> = outcomes.into_iter().filter_map(Result::err).map(|e| format!("{e:#}")).collect();
    let logs = cluster.fleets.iter().map(Process::log_tail).chain(cluster.server.log_tails());
    ensure!(
        errors.is_empty(),
        "the last log lines, then the errors:\n{}",
        Vec::from_iter(logs.chain(errors)).join("\n")
    );
    cluster.stop()
}

/// Starts a cluster with all nodes and the pods of all steps but the last. Returns the remaining workloads.
async fn prepare<'a>(
    program: &Program,
    options: &Options,
    load: &'a [Workload],
) -> anyhow::Result<(Cluster, &'a [Workload])> {
    let steps = usize::from(options.steps);
    let nodes_after = |step| usize::from(options.nodes) * step / steps;
    let workloads_after = |step| load.len() * step / steps;
    let mut cluster = Cluster::start(program, SERVERS, nodes_after(1), WATCHERS).await?;
    cluster.create_namespace(NAMESPACE).await?;
    // Warm up, so that the startup of the controllers and the first backup do not count toward the pods.
    deploy(&cluster, &deployment(0)).await?;
    for step in 1..steps {
        let load = &load[workloads_after(step - 1)..workloads_after(step)];
        let verb = format!("created in step {step}");
        roll_out(&cluster, &verb, load, async |workload| deploy(&cluster, workload).await).await?;
        cluster.grow(program, nodes_after(step + 1)).await?;
    }
    eprintln!("{} nodes are ready; {}", options.nodes, memory_usage(&cluster)?);
    Ok((cluster, &load[workloads_after(steps - 1)..]))
}

async fn create(
    cluster: &Cluster,
    load: &[Workload],
    idle_cores: f64,
    idle_period: Duration,
    note: Note<'_>,
) -> anyhow::Result<()> {
    let (start, pods) = (Meter::start(cluster)?, (load.len() * REPLICAS) as f64);
    let megabytes = || megabytes_per_server(cluster, |memory| memory.anonymous);
    let without_pods = megabytes()?;
    roll_out(cluster, "created", load, async |workload| deploy(cluster, workload).await).await?;
    let used = start.read()?;
    note(Figure::Rollout, used.seconds);
    note(Figure::PodCpuWithIdle, used.cpu_s * 1e3 / pods);
    // Deferred work counts toward the pods.
    sleep(idle_period).await;
    let used = start.read()?;
    note(Figure::PodCpu, (used.cpu_s - idle_cores * used.seconds) * 1e3 / pods);
    note(Figure::PodWrites, used.bytes_per_server / 1e3 / pods);
    note(Figure::PodMemory, (megabytes()? - without_pods) * 1e3 / pods);
    Ok(())
}

async fn idle(cluster: &Cluster, seconds: u64, note: Note<'_>) -> anyhow::Result<()> {
    let Samples { cores, megabytes_per_day } = sample(cluster, seconds).await?;
    let mean = |values: &[f64]| values.iter().sum::<f64>() / values.len() as f64;
    note(Figure::IdleCpu, mean(&cores) * 1e3);
    // One compaction dominates the mean of a short period, whereas the median omits all occasional writes.
    note(Figure::IdleWrites, mean(&megabytes_per_day));
    note(Figure::SteadyWrites, median(&megabytes_per_day));
    let largest = cluster.server.anonymous_memory()?.into_iter().max().unwrap_or(0);
    note(Figure::Anonymous, megabytes_per_server(cluster, |memory| memory.anonymous)?);
    note(Figure::Largest, largest as f64 / 1e6);
    note(Figure::File, megabytes_per_server(cluster, |memory| memory.file)?);
    Ok(())
}

async fn churn(
    cluster: &Cluster,
    load: &[Workload],
    idle_period: Duration,
    note: Note<'_>,
) -> anyhow::Result<()> {
    roll_out(cluster, "replaced", load, async |workload| cluster.update(workload).await).await?;
    sleep(idle_period).await;
    note(Figure::AfterChurn, megabytes_per_server(cluster, |memory| memory.anonymous)?);
    Ok(())
}

/// Kills the server that runs the controllers, and measures the time until a new workload is ready.
async fn fail_over(cluster: &mut Cluster, note: Note<'_>) -> anyhow::Result<()> {
    let leader = leader(cluster).await?;
    let begin = Instant::now();
    cluster.server.kill_leader(&leader)?;
    deploy(cluster, &Workload { namespace: "default".to_owned(), ..deployment(0) }).await?;
    let elapsed = begin.elapsed();
    ensure!(self::leader(cluster).await? != leader, "the killed server was not the leader, {leader}");
    note(Figure::Failover, elapsed.as_secs_f64());
    Ok(())
}

/// Runs a rollout for each workload and prints the progress. Gives up only if no rollout completes for a long
/// time, or a process has exited.
async fn roll_out(
    cluster: &Cluster,
    verb: &str,
    load: &[Workload],
    rollout: impl AsyncFn(&Workload) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut rollouts =
        stream::iter(load).map(|workload| rollout(workload)).buffer_unordered(ROLLOUTS_AT_ONCE);
    let (start, mut progressed_at, mut pods) = (Meter::start(cluster)?, Instant::now(), 0);
    let (total, mut ticks) =
        (load.len() * REPLICAS, interval_at((start.at + PROGRESS_EVERY).into(), PROGRESS_EVERY));
    loop {
        tokio::select! {
            next = rollouts.next() => match next {
                Some(Ok(())) => (pods, progressed_at) = (pods + REPLICAS, Instant::now()),
                Some(Err(error)) => eprintln!("{error:#}"),
                None => break,
            },
            _ = ticks.tick() => {
                eprintln!("{pods} of {total} pods {verb} {}", progress(cluster, &start.read()?, pods)?);
                if progressed_at.elapsed() > CONVERGE_MAX {
                    break;
                }
            }
        }
    }
    ensure!(pods == total, "only {pods} of {total} pods were {verb}");
    Ok(())
}

fn progress(cluster: &Cluster, used: &Usage, pods: usize) -> anyhow::Result<String> {
    let [cpu_ms, kilobytes] =
        [used.cpu_s * 1e3, used.bytes_per_server / 1e3].map(|sum| number(sum / pods as f64));
    let nodes = process::cpu_of(&Vec::from_iter(cluster.fleets.iter().map(Process::id)))?;
    Ok(format!(
        "after {:.0} s, at {cpu_ms} ms and {kilobytes} KB each; {}; CPU since their start: nodes {nodes:.0?}, generator {:.0?}",
        used.seconds,
        memory_usage(cluster)?,
        process::cpu(std::process::id())?,
    ))
}

fn memory_usage(cluster: &Cluster) -> anyhow::Result<String> {
    let servers = Vec::from_iter(cluster.server.anonymous_memory()?.iter().map(|bytes| bytes / 1_000_000));
    let nodes = cluster.fleets.iter().map(|fleet| Ok(process::memory(fleet.id())?.anonymous));
    Ok(format!(
        "anonymous MB: servers {servers:?}, nodes {}",
        nodes.sum::<anyhow::Result<u64>>()? / 1_000_000
    ))
}

fn megabytes_per_server(cluster: &Cluster, which: fn(process::Memory) -> u64) -> anyhow::Result<f64> {
    Ok(cluster.server.memory(which)? / 1e6 / SERVERS as f64)
}

/// The servers' counters at the start of a measurement.
struct Meter {
    pids: Vec<u32>,
    at: Instant,
    cpu: Duration,
    written: u64,
}

struct Usage {
    seconds: f64,
    cpu_s: f64,
    bytes_per_server: f64,
}

impl Meter {
    fn start(cluster: &Cluster) -> anyhow::Result<Self> {
        let pids = cluster.server.pids();
        Ok(Self {
            at: Instant::now(),
            cpu: process::cpu_of(&pids)?,
            written: process::written_by(&pids)?,
            pids,
        })
    }

    fn read(&self) -> anyhow::Result<Usage> {
        Ok(Usage {
            seconds: self.at.elapsed().as_secs_f64(),
            cpu_s: (process::cpu_of(&self.pids)? - self.cpu).as_secs_f64(),
            bytes_per_server: (process::written_by(&self.pids)? - self.written) as f64 / SERVERS as f64,
        })
    }
}

/// The CPU usage of all servers, and the disk writes of each, in consecutive periods of equal length.
#[derive(Default)]
struct Samples {
    cores: Vec<f64>,
    megabytes_per_day: Vec<f64>,
}

async fn sample(cluster: &Cluster, seconds: u64) -> anyhow::Result<Samples> {
    let mut samples = Samples::default();
    for _ in 0..seconds.div_ceil(SAMPLE_S) {
        let start = Meter::start(cluster)?;
        sleep(Duration::from_secs(seconds.min(SAMPLE_S))).await;
        let used = start.read()?;
        samples.cores.push(used.cpu_s / used.seconds);
        samples.megabytes_per_day.push(used.bytes_per_server / 1e6 * 86_400.0 / used.seconds);
    }
    Ok(samples)
}

async fn leader(cluster: &Cluster) -> anyhow::Result<String> {
    let lease =
        cluster.get(&Kind::Lease.target("kube-system", "kube-controller-manager")).await?.unwrap_or_default();
    Ok(lease["spec"]["holderIdentity"].as_str().context("the controllers have no leader")?.to_owned())
}

fn deployment(index: usize) -> Workload {
    Workload { kind: Kind::Deployment, namespace: NAMESPACE.to_owned(), replicas: REPLICAS, index }
}

async fn deploy(cluster: &Cluster, workload: &Workload) -> anyhow::Result<()> {
    cluster.create(workload.standalone()).await?;
    cluster.rolled_out(workload).await
}
