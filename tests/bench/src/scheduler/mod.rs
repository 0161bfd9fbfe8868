//! Scheduler benchmark, compared with kube-scheduler.
//!
//! Each scheduler runs as a separate process against a fresh Kontiki server whose scheduler and controllers
//! are disabled. Nodes exist only as objects. The scheduler is thus the only difference, and the results
//! exclude the API server's cost.

mod agreement;
mod stage;
mod workloads;

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::ensure;
use clap::Args;

use self::{
    stage::{Program, Stage},
    workloads::{MEASURED, WORKLOADS, Workload},
};
use crate::{
    machine, process,
    samples::{median, number},
    table::Table,
    watch::Watch,
};

/// Compare CPU per pod and throughput with kube-scheduler on the scheduler_perf workloads
#[derive(Args)]
pub struct Options {
    /// Number of nodes; pod counts scale with it [default: 5000; 100 with --quick]
    #[arg(long)]
    nodes: Option<usize>,
    /// Runs of each workload; medians are printed [default: 3; 1 with --quick]
    #[arg(long)]
    rounds: Option<usize>,
    /// Run only these workloads, such as Basic,Agreement,PodAffinity
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Random pods whose feasible nodes are compared for Agreement [default: 10000; 200 with --quick]
    #[arg(long)]
    cases: Option<usize>,
    /// Path of the scheduler to compare with [default: kube-scheduler on PATH]
    #[arg(long, env = "KUBE_SCHEDULER")]
    peer: Option<PathBuf>,
    /// Measure only Kontiki
    #[arg(long)]
    no_peer: bool,
    /// Run a one-minute smoke test; the results are not meaningful
    #[arg(long)]
    quick: bool,
}

/// The results of one scheduler on one workload.
#[derive(Clone, Copy)]
struct Figures {
    cpu_us: f64,
    rate: f64,
    /// Events recorded per pod. Both schedulers drop some under load, which saves them work.
    events: f64,
}

const HEADINGS: [&str; 10] =
    ["", "pods", "CPU us/pod", "peer", "ratio", "pods/s", "peer", "ratio", "events/pod", "peer"];

/// Runs the benchmark.
pub async fn run(options: Options) -> anyhow::Result<()> {
    let kontiki = harness::kontiki()?;
    machine::print_environment("scheduler", &kontiki, false)?;
    let ours = kontiki.with_file_name("kontiki-scheduler");
    ensure!(ours.is_file(), "{} is missing: `cargo xtask bench scheduler` builds it", ours.display());
    let peer =
        options.peer.clone().or_else(|| harness::program("kube-scheduler")).filter(|_| !options.no_peer);
    match &peer {
        Some(peer) => println!(
            "  peer      {}, without limits on its requests\n",
            machine::first_line(peer, "--version")?
        ),
        None => println!("  peer      none: kube-scheduler is not on PATH, or --no-peer was given\n"),
    }
    let (ours, peer) = (Program::Ours(ours), peer.map(Program::Peer));
    let nodes = options.nodes.unwrap_or(if options.quick { 100 } else { 5_000 }).max(10);
    let rounds = options.rounds.unwrap_or(if options.quick { 1 } else { 3 }).max(1);
    let is_wanted = |name: &str| options.only.is_empty() || options.only.iter().any(|one| one == name);
    let heading = format!("{nodes} nodes");
    let mut table = Table::new([&heading[..]].into_iter().chain(HEADINGS.into_iter().skip(1)));
    for workload in WORKLOADS.iter().filter(|workload| is_wanted(workload.name)) {
        eprintln!("measuring {}", workload.name);
        let (mut own, mut others) = (Vec::new(), Vec::new());
        for _ in 0..rounds {
            own.push(measure(&Stage::start(&kontiki).await?, &ours, workload, nodes).await?);
            if let Some(peer) = &peer {
                others.push(measure(&Stage::start(&kontiki).await?, peer, workload, nodes).await?);
            }
        }
        table.row(row(workload, nodes, &own, &others));
    }
    println!("{table}");
    println!(
        "CPU: user and system time of the scheduler's process. pods/s: from the first create until a watcher has seen all bound."
    );
    println!("kube-scheduler has no gangs by default: it schedules the pods of Gang one by one.\n");
    if let Some(peer) = peer.filter(|_| is_wanted("Agreement")) {
        let cases = options.cases.unwrap_or(if options.quick { 200 } else { 10_000 });
        agreement::compare(&kontiki, &ours, &peer, cases).await?;
    }
    Ok(())
}

async fn measure(
    stage: &Stage,
    program: &Program,
    workload: &Workload,
    nodes: usize,
) -> anyhow::Result<Figures> {
    workload.set_up(stage, nodes).await?;
    let scheduler = stage.schedule_with(program, &[])?;
    // Once the scheduler has bound a pod, its caches are synced.
    let mut first = Watch::open(&stage.connection, "/api/v1/namespaces/default/pods").await?;
    stage.create("/api/v1/namespaces/default/pods", vec![workloads::first_pod()]).await?;
    first.find(|change| change.object["spec"]["nodeName"].is_string().then_some(())).await?;

    let path = format!("/api/v1/namespaces/{MEASURED}/pods");
    let (pods, mut watch) = (workload.measured(nodes), Watch::open(&stage.connection, &path).await?);
    let (count, before, begin) = (pods.len(), settled(scheduler.id()).await?, Instant::now());
    let bound = async {
        let mut names = std::collections::HashSet::new();
        while names.len() < count {
            let name = |change: &crate::watch::Change| {
                change.object["spec"]["nodeName"].is_string().then(|| change.name().to_owned())
            };
            names.insert(watch.find(name).await?);
        }
        anyhow::Ok(begin.elapsed())
    };
    let ((), elapsed) = tokio::try_join!(stage.create(&path, pods), bound)?;
    let cpu = settled(scheduler.id()).await? - before;
    let events = stage.list(&format!("/api/v1/namespaces/{MEASURED}/events")).await?.len();
    let count = count as f64;
    Ok(Figures {
        cpu_us: cpu.as_secs_f64() * 1e6 / count,
        rate: count / elapsed.as_secs_f64(),
        events: events as f64 / count,
    })
}

/// Returns a process's CPU time after it has finished background work, such as writing events.
async fn settled(pid: u32) -> anyhow::Result<Duration> {
    const POLL_INTERVAL: Duration = Duration::from_millis(250);
    const POLLS_MAX: usize = 80;
    let mut used = process::cpu(pid)?;
    for _ in 0..POLLS_MAX {
        tokio::time::sleep(POLL_INTERVAL).await;
        let before = std::mem::replace(&mut used, process::cpu(pid)?);
        if used - before < POLL_INTERVAL / 200 {
            break;
        }
    }
    Ok(used)
}

fn row(workload: &Workload, nodes: usize, ours: &[Figures], peer: &[Figures]) -> Vec<String> {
    let mut cells = vec![workload.name.to_owned(), workload.measured(nodes).len().to_string()];
    let middle =
        |all: &[Figures], of: fn(&Figures) -> f64| number(median(&all.iter().map(of).collect::<Vec<_>>()));
    for of in [|one: &Figures| one.cpu_us, |one: &Figures| one.rate] {
        let ratios: Vec<f64> = ours.iter().zip(peer).map(|(ours, peer)| of(ours) / of(peer)).collect();
        cells.extend([middle(ours, of), middle(peer, of), number(median(&ratios))]);
    }
    cells.extend([middle(ours, |one| one.events), middle(peer, |one| one.events)]);
    cells
}
