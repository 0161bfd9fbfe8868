//! Measures the cost of a test cluster. Compares `kontiki up --ephemeral` and `kontiki::testing` (in a
//! separate process) with kube-apiserver and etcd, which envtest starts.
//!
//! Unlike kube-apiserver with etcd, Kontiki also runs the scheduler and controllers, and generates its keys
//! within the measured time.

use std::{
    path::{Path, PathBuf},
    process::Stdio,
    time::{Duration, Instant},
};

use anyhow::Context;
use bytes::Bytes;
use clap::Args;
use harness::Credentials;
use http::Method;
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, BufReader};

use crate::{
    cluster,
    figures::{Figures, Goal, Row},
    limits::{CLUSTER_MAX, SETTLE},
    machine, process,
    results::Results,
    servers::{PeerOptions, Program, Server},
    wire::Connection,
};

/// Compare the startup time and memory of a test cluster with kube-apiserver and etcd
#[derive(Args)]
pub struct Options {
    /// Number of starts of each implementation, alternating [default: 5; 1 with --quick]
    #[arg(long)]
    rounds: Option<usize>,
    #[command(flatten)]
    peer: PeerOptions,
    /// Path of the `fixture` binary from tests/embedder, to also measure kontiki::testing built without
    /// RocksDB and the node agent
    #[arg(long, value_name = "BINARY")]
    in_process: Option<PathBuf>,
    /// Run a short smoke test; the results are not meaningful
    #[arg(long)]
    quick: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Figure {
    Start,
    Anonymous,
    File,
}

const ROWS: [Row<Figure>; 3] = [
    Row::new(Figure::Start, "", "start until an object is created and read", "ms", Goal::AtMost(0.1)),
    Row::new(Figure::Anonymous, "", "anonymous memory 2 s later", "MB", Goal::AtMost(0.2)),
    Row::new(Figure::File, "", "file-backed memory 2 s later", "MB", Goal::None),
];

/// Runs the benchmark.
pub async fn run(options: Options) -> anyhow::Result<Results> {
    let kontiki = harness::kontiki()?;
    machine::print_environment("fixture", &kontiki, false)?;
    let peer = options.peer.locate(false)?;
    let mut subjects: Vec<(&str, &Path, &[&str])> =
        vec![("kontiki up --ephemeral", kontiki.as_path(), ["up", "--ephemeral"].as_slice())];
    if let Some(fixture) = &options.in_process {
        subjects.push(("kontiki::testing", fixture.as_path(), &[]));
    }
    let mut tables: Vec<Figures<Figure>> = subjects.iter().map(|_| Figures::default()).collect();
    for _ in 0..options.rounds.unwrap_or(if options.quick { 1 } else { 5 }).max(1) {
        for (&(name, program, arguments), figures) in subjects.iter().zip(&mut tables) {
            ours(program, arguments, figures).await.with_context(|| format!("measuring {name}"))?;
            if let Some(peer) = &peer {
                theirs(peer, figures).await.context("measuring the peer")?;
            }
        }
    }
    for ((name, ..), figures) in subjects.iter().zip(&tables).skip(1) {
        println!("{name}\n{}", figures.table_of(peer.is_some().then_some("peer"), &ROWS));
    }
    println!("{}", subjects[0].0);
    Ok(tables[0].publish(peer.as_ref().map(Program::describe).transpose()?, &ROWS))
}

async fn ours(program: &Path, arguments: &[&str], figures: &mut Figures<Figure>) -> anyhow::Result<()> {
    let begin = Instant::now();
    let mut command = tokio::process::Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped());
    let mut child = command.kill_on_drop(true).spawn()?;
    let mut lines = BufReader::new(child.stdout.take().context("its output is piped")?).lines();
    let kubeconfig = tokio::time::timeout(CLUSTER_MAX, lines.next_line()).await??;
    let kubeconfig = kubeconfig.context("the process exited without printing a kubeconfig")?;
    let credentials = Credentials::from_kubeconfig(&serde_json::from_str(&kubeconfig)?)?;
    let connection = Connection::open(&cluster::target(credentials)?).await?;
    create_and_read(&connection).await?;
    note(figures, 0, begin.elapsed(), &[child.id().context("the process has exited")?]).await?;
    Ok(child.kill().await?)
}

async fn theirs(peer: &Program, figures: &mut Figures<Figure>) -> anyhow::Result<()> {
    let server = Server::start(peer, false).await?;
    let begin = Instant::now();
    create_and_read(&Connection::open(&server.target).await?).await?;
    note(figures, 1, server.start + begin.elapsed(), &server.pids()).await?;
    Ok(())
}

async fn create_and_read(connection: &Connection) -> anyhow::Result<()> {
    let maps = "/api/v1/namespaces/default/configmaps";
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "first"}});
    connection.json(Method::POST, maps, map.to_string().into()).await?;
    connection.json(Method::GET, &format!("{maps}/first"), Bytes::new()).await.map(drop)
}

async fn note(figures: &mut Figures<Figure>, at: usize, start: Duration, pids: &[u32]) -> anyhow::Result<()> {
    let megabytes = |which: fn(process::Memory) -> u64| -> anyhow::Result<f64> {
        pids.iter().map(|pid| anyhow::Ok(which(process::memory(*pid)?) as f64 / 1e6)).sum()
    };
    figures.note(Figure::Start, at, start.as_secs_f64() * 1e3);
    tokio::time::sleep(SETTLE).await;
    figures.note(Figure::File, at, megabytes(|memory| memory.file)?);
    figures.note(Figure::Anonymous, at, megabytes(|memory| memory.anonymous)?);
    Ok(())
}
