//! Injects seeded faults into three real servers and three nodes, under the load and checks of
//! [`harness::workloads`].
//!
//! This test also covers behavior that requires real processes: Service and DNS traffic, and resource leaks
//! in the kernel and in the processes. If a violation is found, the run continues and its logs are kept.

mod cluster;
mod faults;
mod leaks;
mod limits;
mod run;
#[cfg(test)]
mod tests;
mod traffic;

use std::path::PathBuf;

use anyhow::Context;
use clap::Parser;
use tokio::signal::unix::{SignalKind, signal};

use self::{cluster::Cluster, faults::Fault};

/// Injects random faults into a real cluster under load, and checks its invariants. Requires root.
#[derive(Parser)]
pub struct Arguments {
    /// Duration of fault injection. Setup and final checks take about one more minute.
    #[arg(long, default_value_t = 5)]
    minutes: u64,
    /// The seed for faults and workloads.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The binary under test [default: `kontiki` next to this binary]
    #[arg(long)]
    kontiki: Option<PathBuf>,
    /// Parent of the cluster's directory [default: the temporary directory]
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Inject exactly these faults in order, ignoring --minutes.
    #[arg(long, value_delimiter = ',')]
    faults: Vec<Fault>,
    /// Maximum duration of a fault, and of the pause after it.
    #[arg(long, default_value_t = 90)]
    seconds_max: u64,
}

/// Runs the chaos test. Returns an error if any invariant was violated.
pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    harness::isolate()?;
    let kontiki = arguments.kontiki.clone().map_or_else(harness::kontiki, Ok)?;
    let kontiki = kontiki.canonicalize().with_context(|| format!("looking for {}", kontiki.display()))?;
    // Fault injection sometimes blocks this thread, so the workloads run on a worker thread.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    runtime.block_on(async {
        let (mut interrupt, mut terminate) =
            (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
        let mut cluster = Cluster::up(&kontiki, &arguments.dir.clone().unwrap_or_else(std::env::temp_dir))?;
        let is_clean = tokio::select! {
            is_clean = Box::pin(run::run(&cluster, arguments)) => is_clean?,
            _ = interrupt.recv() => false,
            _ = terminate.recv() => false,
        };
        cluster.local.shows_logs = !is_clean;
        cluster.local.keep_dir(!is_clean);
        anyhow::ensure!(is_clean, "the run has findings, or was interrupted");
        Ok(())
    })
}

/// Prints a line with a timestamp in the format of the cluster's logs.
fn log_progress(text: impl std::fmt::Display) {
    println!("{:.1} {text}", jiff::Timestamp::now());
}
