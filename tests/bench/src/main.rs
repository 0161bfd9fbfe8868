//! `kontiki-bench`: runs a benchmark by name.

use std::path::PathBuf;

use anyhow::Context;
use bench::{api, failover, limits::PROGRAM_MAX, net, pod, results::Results, scale, start, store};
use clap::{Parser, Subcommand};
use tokio::{
    runtime::Builder,
    signal::unix::{SignalKind, signal},
};

/// Simulated nodes use the same allocator as a real agent.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Benchmarks Kontiki and prints result tables
///
/// Measures the `kontiki` binary next to this one, or the one in the KONTIKI environment variable.
#[derive(Parser)]
#[command(version)]
struct Arguments {
    /// Save the values of each round to this file; only for the benchmarks of `report`
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    #[command(subcommand)]
    program: Program,
}

#[derive(Subcommand)]
enum Program {
    Report(bench::report::Options),
    Start(start::Options),
    Fixture(bench::fixture::Options),
    Pod(pod::Options),
    Failover(failover::Options),
    Api(api::Options),
    Store(store::Options),
    Scheduler(bench::scheduler::Options),
    Console(bench::console::Options),
    Net(net::Options),
    Node(bench::node::Options),
    Scale(scale::Options),
    ThreeServers(scale::three_servers::Options),
    Idle(bench::idle::Options),
    Overhead(bench::overhead::Options),
    /// Run a peer's simulated nodes for the `scale` and `three-servers` benchmarks
    #[command(hide = true)]
    SimulatedNodes(scale::nodes::Options),
    /// A no-op gRPC server, as the baseline for `store`
    #[command(hide = true)]
    NoOpServer,
    /// Run transactions on an in-process store for the `store` benchmark
    #[command(hide = true)]
    InProcessTxns {
        /// Seconds to run
        seconds: f64,
    },
}

fn main() -> anyhow::Result<()> {
    let Arguments { json, program } = Arguments::parse();
    // Use the same runtime as store members, so that the results are comparable.
    if matches!(program, Program::NoOpServer) {
        return ::store::runtime()?.block_on(store::serve_no_op());
    }
    if let Program::InProcessTxns { seconds } = program {
        let limit = std::time::Duration::from_secs_f64(seconds);
        return ::store::runtime()?.block_on(store::serve_in_process(limit));
    }
    // Use a single thread so that the load generator occupies one core and needs no locks.
    let results = Builder::new_current_thread().enable_all().build()?.block_on(bounded(program))?;
    let Some(path) = json else { return Ok(()) };
    let text = serde_json::to_string(&results.context("this benchmark does not support --json")?)?;
    std::fs::write(&path, text).with_context(|| format!("writing {}", path.display()))
}

/// Runs a benchmark until it completes, times out or is signaled. Its processes are stopped in every case.
async fn bounded(program: Program) -> anyhow::Result<Option<Results>> {
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    tokio::select! {
        result = tokio::time::timeout(PROGRAM_MAX, run(program)) => match result {
            Ok(result) => result,
            Err(_) => anyhow::bail!("the benchmark timed out after {PROGRAM_MAX:?}"),
        },
        _ = interrupt.recv() => anyhow::bail!("interrupted"),
        _ = terminate.recv() => anyhow::bail!("terminated"),
    }
}

async fn run(program: Program) -> anyhow::Result<Option<Results>> {
    match program {
        Program::Report(options) => bench::report::run(options).await.map(|()| None),
        Program::ThreeServers(options) => scale::three_servers::run(options).await.map(Some),
        Program::Start(options) => start::run(options).await.map(|()| None),
        Program::Fixture(options) => bench::fixture::run(options).await.map(Some),
        Program::Pod(options) => pod::run(options).await.map(|()| None),
        Program::Failover(options) => failover::run(options).await.map(|()| None),
        Program::Api(options) => api::run(options).await.map(Some),
        Program::Store(options) => store::run(options).await.map(Some),
        Program::Scheduler(options) => bench::scheduler::run(options).await.map(|()| None),
        Program::Console(options) => bench::console::run(options).await.map(|()| None),
        Program::Net(options) => net::run(options).await.map(Some),
        Program::Node(options) => bench::node::run(options).await.map(Some),
        Program::Scale(options) => scale::run(options).await.map(|()| None),
        Program::Idle(options) => bench::idle::run(options).await.map(Some),
        Program::Overhead(options) => bench::overhead::run(options).await.map(|()| None),
        Program::SimulatedNodes(options) => scale::nodes::run(options).await.map(|()| None),
        Program::NoOpServer | Program::InProcessTxns { .. } => unreachable!("handled in main"),
    }
}
