//! What history, monitoring, the console and kept logs cost a cluster of one node that does not use them.

use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use bytes::Bytes;
use clap::Args;
use http::Method;
use serde_json::json;

use crate::{
    cluster::{self, Cluster},
    figures::{Figures, Goal, Row},
    load::{self, Until},
    machine, process,
    samples::number,
    wire::Connection,
};

/// Idle memory, idle CPU and CPU per write with history, monitoring, console and kept logs, against the same without them
#[derive(Args)]
pub struct Options {
    /// Compare with this program, such as an earlier release, and not with the same one and those parts switched off
    #[arg(long, value_name = "BINARY")]
    baseline: Option<PathBuf>,
    /// Rounds, each with a new cluster of both kinds [default: 3; 1 with --quick]
    #[arg(long)]
    rounds: Option<usize>,
    /// Take seconds, not minutes; the figures mean little
    #[arg(long)]
    quick: bool,
}

/// What is switched off for the comparison.
const PARTS: &str = "history,monitoring,console,kept-logs";
const MAPS: &str = "/api/v1/namespaces/default/configmaps";
/// Clients that write at once.
const CLIENTS: usize = 32;

/// Megabytes, percent of a core, and microseconds of CPU and of waiting.
type Costs = [f64; 4];

const ROWS: [Row<usize>; 4] = [
    Row {
        figure: 0,
        target: "O1",
        what: "more idle memory",
        unit: "MB",
        goal: Goal::OwnAtMost(30.0),
        floor: None,
    },
    Row {
        figure: 1,
        target: "O2",
        what: "more idle CPU",
        unit: "%",
        goal: Goal::OwnAtMost(1.0),
        floor: None,
    },
    Row { figure: 2, target: "O3", what: "CPU per write", unit: "us", goal: Goal::AtMost(1.05), floor: None },
    Row {
        figure: 3,
        target: "O4",
        what: "median write of one client",
        unit: "us",
        goal: Goal::AtMost(1.05),
        floor: None,
    },
];

/// Runs the program.
pub async fn run(options: Options) -> anyhow::Result<()> {
    let kontiki = process::kontiki()?;
    machine::introduce("overhead", &kontiki, false)?;
    if !process::is_root() {
        println!("not root: no node is started, so only the server is measured\n");
    }
    let (baseline, off) = match &options.baseline {
        Some(baseline) => (baseline, &[][..]),
        None => (&kontiki, &["--disable", PARTS][..]),
    };
    let mut figures = Figures::default();
    for _ in 0..options.rounds.unwrap_or(if options.quick { 1 } else { 3 }) {
        let with = measure(&kontiki, &[], options.quick).await?;
        let without = measure(baseline, off, options.quick).await?;
        for (name, costs) in [("with", with), ("without", without)] {
            let [memory, idle, write, wait] = costs.map(number);
            println!(
                "{name:>9}: idle {memory} MB and {idle} % of a core, a write: {write} us of CPU, {wait} us alone"
            );
        }
        figures.note(0, 0, with[0] - without[0]);
        figures.note(1, 0, with[1] - without[1]);
        for figure in [2, 3] {
            figures.note(figure, 0, with[figure]);
            figures.note(figure, 1, without[figure]);
        }
    }
    println!("\n{}", figures.table_of(Some("without"), &ROWS));
    Ok(())
}

async fn measure(kontiki: &Path, more: &[&str], quick: bool) -> anyhow::Result<Costs> {
    // The idle time has two rounds of the charts in it.
    let (settle_s, idle_s, writes) = if quick { (1, 2, 500) } else { (20, 120, 30_000) };
    let cluster = Cluster::new(kontiki, false)?;
    let agents = if process::is_root() { "1" } else { "0" };
    cluster.up(&[&["--servers", "1", "--agents", agents, "--isolated"][..], more].concat()).await?;
    let connection = Connection::open(&cluster.first_server().await?).await?;
    cluster::wait_for_default_account(&connection).await?;
    let status = cluster.status().await?;
    let servers = status.servers.iter().filter_map(|server| server.pid);
    let pids: Vec<u32> = servers.chain(status.agents.iter().map(|(_, pid)| *pid)).collect();

    tokio::time::sleep(Duration::from_secs(settle_s)).await;
    let (before, begin) = (process::cpu_of(&pids)?, Instant::now());
    tokio::time::sleep(Duration::from_secs(idle_s)).await;
    let idle = process::cpu_of(&pids)?.saturating_sub(before).as_secs_f64() / begin.elapsed().as_secs_f64();
    let resident = pids.iter().map(|pid| Ok(process::memory(*pid)?.resident)).sum::<anyhow::Result<u64>>()?;

    // Each write makes another object: of many updates of one, the archive would keep only some.
    let connection = &connection;
    let create = |prefix: &'static str, number: u64| async move {
        let metadata = json!({"name": format!("{prefix}-{number}")});
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"text": "x".repeat(1000)}});
        connection.json(Method::POST, MAPS, Bytes::from(map.to_string())).await.map(drop)
    };
    let before = process::cpu_of(&pids)?;
    load::run(&pids, CLIENTS, Until::Count(writes), |_, number| create("many", number)).await?;
    // What is done about a write after it was answered counts, too.
    tokio::time::sleep(Duration::from_secs(settle_s)).await;
    let write_s = process::cpu_of(&pids)?.saturating_sub(before).as_secs_f64() / writes as f64;
    let alone = load::run(&pids, 1, Until::Count(writes / 10), |_, number| create("one", number)).await?;
    let wait_s = alone.latencies.quantile(0.5).as_secs_f64();
    Ok([resident as f64 / 1e6, idle * 100.0, write_s * 1e6, wait_s * 1e6])
}
