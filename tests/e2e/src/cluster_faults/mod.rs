//! Three servers and three nodes as real processes, under the load and the checks of [`harness::workloads`], struck by faults from a seed.
//!
//! It adds what only real processes have: traffic through Services and DNS, and leaks in the kernel and in the processes. It goes on after
//! a finding, and keeps the logs if there was one.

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

/// Strikes a real cluster under load with random faults, and checks what must hold. Needs root.
#[derive(Parser)]
pub struct Arguments {
    /// How long faults strike. Set-up and final checks take about a minute more.
    #[arg(long, default_value_t = 5)]
    minutes: u64,
    /// Decides the faults and what the workloads choose.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The binary under test [default: the one beside this program]
    #[arg(long)]
    kontiki: Option<PathBuf>,
    /// Where the cluster's directory is made [default: the directory for temporary files]
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Strike with these faults, once each and in this order, whatever --minutes says.
    #[arg(long, value_delimiter = ',')]
    faults: Vec<Fault>,
    /// The longest that a fault, or the pause after it, may last.
    #[arg(long, default_value_t = 90)]
    seconds_max: u64,
}

/// Fails if the run has a finding.
pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    harness::isolate()?;
    let kontiki = arguments.kontiki.clone().map_or_else(harness::kontiki, Ok)?;
    let kontiki = kontiki.canonicalize().with_context(|| format!("looking for {}", kontiki.display()))?;
    // The faults block this thread now and then, so the workloads have another.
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

/// Prints a line with the time as the cluster's logs have it.
fn say(text: impl std::fmt::Display) {
    println!("{:.1} {text}", jiff::Timestamp::now());
}
