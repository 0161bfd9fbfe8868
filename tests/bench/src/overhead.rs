//! Measures the overhead of history, monitoring, the console and log retention on a single-node cluster that
//! does not use them.
//!
//! The speed of a shared machine drifts by more than the 5% overhead that this benchmark must detect. The
//! measured cluster and the baseline cluster therefore run concurrently and receive short write bursts
//! alternately. A round sums many pairs of bursts, including the pauses between them, so periodic background
//! work appears in every round and the median does not hide it.

use std::{
    cell::Cell,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use bytes::Bytes;
use clap::Args;
use http::Method;
use serde_json::json;

use crate::{
    cluster::Cluster,
    figures::{Figures, Goal, Row},
    load::{self, Load, Until},
    machine, process,
    samples::{Samples, number},
    wire::Connection,
};

/// Measure the memory and CPU overhead of history, monitoring, the console and log retention
#[derive(Args)]
pub struct Options {
    /// Compare with this binary, such as an earlier release [default: the same binary with those components
    /// disabled]
    #[arg(long, value_name = "BINARY")]
    baseline: Option<PathBuf>,
    /// Number of ten-second rounds of alternating write bursts [default: 9; 1 with --quick]
    #[arg(long)]
    rounds: Option<usize>,
    /// Run a short smoke test; the results are not meaningful
    #[arg(long)]
    quick: bool,
}

/// The components that are disabled in the baseline.
const PARTS: &str = "history,monitoring,console,retained-logs";
/// The shortest history window that the store accepts.
const WINDOW: &str = "1m";
/// How long to wait after the writes. Exceeds the history window so that the measurement includes their
/// compaction.
const AFTERMATH: Duration = Duration::from_secs(75);
const MAPS: &str = "/api/v1/namespaces/default/configmaps";
/// Number of concurrent writers.
const CLIENTS: usize = 32;
/// Writes per concurrent burst, which takes tens of milliseconds.
const BURST: u64 = 280;
/// Number of writes per single-client burst.
const BURST_ALONE: u64 = 8;
/// Interval between pairs of write bursts. A pair is one burst to each of the two clusters.
const PAIR_INTERVAL: Duration = Duration::from_millis(250);

const ROWS: [Row<usize>; 4] = [
    Row::new(0, "memory", "additional idle memory", "MB", Goal::OwnAtMost(30.0)),
    Row::new(1, "cpu", "additional idle CPU", "%", Goal::OwnAtMost(1.0)),
    Row::new(2, "writes", "CPU per write", "us", Goal::AtMost(1.05)),
    Row::new(3, "writes", "median write of one client", "us", Goal::AtMost(1.05)),
];

/// Runs the benchmark.
pub async fn run(options: Options) -> anyhow::Result<()> {
    let kontiki = harness::kontiki()?;
    machine::print_environment("overhead", &kontiki, false)?;
    if !harness::is_root() {
        println!("not root: no node is started, so only the server is measured\n");
    }
    let (baseline, off) = match &options.baseline {
        Some(baseline) => (baseline, &[][..]),
        None => (&kontiki, &["--disable", PARTS][..]),
    };
    // The idle period covers two sampling intervals of the monitoring charts.
    let (settle_s, idle_s, rounds, pairs) = if options.quick { (1, 2, 1, 2) } else { (20, 120, 9, 40) };
    let (settle, rounds) = (Duration::from_secs(settle_s), options.rounds.unwrap_or(rounds).max(1));
    let both = [Subject::start(&kontiki, &[]).await?, Subject::start(baseline, off).await?];
    let mut figures = Figures::default();
    tokio::time::sleep(settle).await;

    let (before, begin) = (cpu_s(&both)?, Instant::now());
    tokio::time::sleep(Duration::from_secs(idle_s)).await;
    let idle = cpu_s_since(&both, before)?.map(|used| used * 100.0 / begin.elapsed().as_secs_f64());
    let memory = [both[0].resident_mb()?, both[1].resident_mb()?];
    for (at, name) in ["with", "without"].into_iter().enumerate() {
        println!("{name:>9}: idle {} MB and {} % of a core", number(memory[at]), number(idle[at]));
    }
    figures.note(0, 0, memory[0] - memory[1]);
    figures.note(1, 0, idle[0] - idle[1]);

    let mut used = Vec::new();
    for _ in 0..rounds {
        let before = cpu_s(&both)?;
        for pair in 0..pairs {
            let end = tokio::time::Instant::now() + PAIR_INTERVAL;
            for at in order(pair) {
                both[at].write(CLIENTS, BURST).await?;
            }
            tokio::time::sleep_until(end).await;
        }
        used.push(cpu_s_since(&both, before)?);
    }
    // Include background work that happens after the writes were acknowledged.
    let before = cpu_s(&both)?;
    tokio::time::sleep(if options.quick { settle } else { AFTERMATH }).await;
    let later = cpu_s_since(&both, before)?.map(|used| used / rounds as f64);
    for round in &used {
        for at in [0, 1] {
            figures.note(2, at, (round[at] + later[at]) * 1e6 / (pairs * BURST) as f64);
        }
    }
    let [with, without] = [0, 1].map(|at| used.iter().map(|round| round[at] + later[at]).sum::<f64>());
    println!("total CPU of all writes, with / without: {:.3}", with / without);

    for _ in 0..rounds {
        let mut waits = [Samples::default(), Samples::default()];
        for at in (0..pairs).flat_map(order) {
            waits[at].extend(both[at].write(1, BURST_ALONE).await?.latencies);
        }
        for (at, waits) in waits.iter().enumerate() {
            figures.note(3, at, waits.quantile(0.5).as_secs_f64() * 1e6);
        }
    }
    println!("\n{}", figures.table_of(Some("without"), &ROWS));
    Ok(())
}

/// Alternates which cluster receives its write burst first, because the second burst competes with the first
/// cluster's background work.
fn order(pair: u64) -> [usize; 2] {
    if pair.is_multiple_of(2) { [0, 1] } else { [1, 0] }
}

/// The seconds of CPU that each cluster has used.
fn cpu_s(both: &[Subject; 2]) -> anyhow::Result<[f64; 2]> {
    Ok([process::cpu_of(&both[0].pids)?.as_secs_f64(), process::cpu_of(&both[1].pids)?.as_secs_f64()])
}

fn cpu_s_since(both: &[Subject; 2], before: [f64; 2]) -> anyhow::Result<[f64; 2]> {
    let now = cpu_s(both)?;
    Ok([now[0] - before[0], now[1] - before[1]])
}

/// One of the two clusters being compared.
struct Subject {
    connection: Connection,
    pids: Vec<u32>,
    written: Cell<u64>,
    _cluster: Cluster,
}

impl Subject {
    async fn start(kontiki: &Path, more: &[&str]) -> anyhow::Result<Self> {
        let cluster = Cluster::new(kontiki, false)?;
        let agents = if harness::is_root() { "1" } else { "0" };
        let flags = ["--servers", "1", "--agents", agents, "--isolated", "--history-window", WINDOW];
        cluster.up(&[&flags[..], more].concat()).await?;
        let connection = cluster.connect().await?;
        let status = cluster.status().await?;
        let servers = status.servers.iter().filter_map(|server| server.pid);
        let pids = servers.chain(status.agents.iter().map(|(_, pid)| *pid)).collect();
        Ok(Self { connection, pids, written: Cell::new(0), _cluster: cluster })
    }

    fn resident_mb(&self) -> anyhow::Result<f64> {
        self.pids.iter().map(|pid| Ok(process::memory(*pid)?.resident as f64 / 1e6)).sum()
    }

    /// Writes 1 KB ConfigMaps. Every second write replaces one from the previous burst, so that there is
    /// history to retain.
    async fn write(&self, clients: usize, count: u64) -> anyhow::Result<Load> {
        let first = self.written.replace(self.written.get() + count);
        let write = |_, number: u64| async move {
            let replaces = first > 0 && !number.is_multiple_of(2);
            let name = format!("map-{}", if replaces { first + number - count - 1 } else { first + number });
            let (method, path, text) = if replaces {
                (Method::PUT, format!("{MAPS}/{name}"), "y")
            } else {
                (Method::POST, MAPS.to_owned(), "x")
            };
            let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"text": text.repeat(1000)}});
            self.connection.json(method, &path, Bytes::from(map.to_string())).await.map(drop)
        };
        load::run(&self.pids, clients, Until::Count(count), write).await
    }
}
