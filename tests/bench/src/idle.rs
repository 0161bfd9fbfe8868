//! Memory, CPU and disk writes of an idle server with one node and three pods.

use std::time::{Duration, Instant};

use anyhow::Context;
use bytes::Bytes;
use clap::Args;
use http::Method;
use serde_json::json;

use crate::{
    cluster::{Cluster, HELLO},
    figures::{Figures, Goal, Row},
    machine, process,
    watch::Watch,
    wire::Connection,
};

/// Measure the memory, CPU and disk writes of an idle server with one node and three pods
#[derive(Args)]
pub struct Options {
    /// Seconds to measure [default: 300; 2 with --quick]
    #[arg(long)]
    seconds: Option<u64>,
    /// Run a short smoke test; the results are not meaningful
    #[arg(long)]
    quick: bool,
}

const PODS: &str = "/api/v1/namespaces/default/pods";
/// Seconds to wait before measuring. This covers the first backup, which is written after a minute.
const SETTLE_S: u64 = 70;

const ROWS: [Row<usize>; 3] = [
    Row::new(0, "idle", "resident memory", "MB", Goal::OwnAtMost(100.0)),
    Row::new(1, "idle", "CPU", "millicores", Goal::OwnAtMost(5.0)),
    Row::new(2, "idle", "written per day", "MB", Goal::OwnAtMost(100.0)),
];

/// Runs the benchmark.
pub async fn run(options: Options) -> anyhow::Result<()> {
    let kontiki = harness::kontiki()?;
    machine::print_environment("idle", &kontiki, false)?;
    if !harness::is_root() {
        println!("not root: containers cannot run, so nothing is measured");
        return Ok(());
    }
    let cluster = Cluster::new(&kontiki, false)?;
    cluster.up_with_hello().await?;
    start_pods(&cluster.connect().await?).await?;
    let status = cluster.status().await?;
    let pid = status.servers.iter().find_map(|server| server.pid).context("the server is not running")?;
    let (settle_s, seconds) = if options.quick { (1, 2) } else { (SETTLE_S, 300) };
    tokio::time::sleep(Duration::from_secs(settle_s)).await;

    let (cpu, written, begin) = (process::cpu(pid)?, process::written(pid)?, Instant::now());
    tokio::time::sleep(Duration::from_secs(options.seconds.unwrap_or(seconds))).await;
    let elapsed_s = begin.elapsed().as_secs_f64();
    let mut figures = Figures::default();
    figures.note(0, 0, process::memory(pid)?.resident as f64 / 1e6);
    figures.note(1, 0, process::cpu(pid)?.saturating_sub(cpu).as_secs_f64() * 1000.0 / elapsed_s);
    figures.note(2, 0, (process::written(pid)? - written) as f64 / 1e6 * 86_400.0 / elapsed_s);
    println!("{}", figures.table_of(None, &ROWS));
    Ok(())
}

async fn start_pods(connection: &Connection) -> anyhow::Result<()> {
    let mut watch = Watch::open(connection, PODS).await?;
    for name in ["idle-1", "idle-2", "idle-3"] {
        let container = json!({"name": "hello", "image": HELLO, "imagePullPolicy": "IfNotPresent"});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {"containers": [container]}});
        connection.json(Method::POST, PODS, Bytes::from(pod.to_string())).await?;
        watch
            .find(|pod| (pod.name() == name && pod.object["status"]["phase"] == "Running").then_some(()))
            .await?;
    }
    Ok(())
}
