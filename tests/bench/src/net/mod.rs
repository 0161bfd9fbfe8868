//! Node networking benchmark. Compares ingress with nginx, DNS with CoreDNS, and the service proxy with
//! kube-proxy.
//!
//! The node and the reference implementations run in the same dedicated network namespace. The load generator
//! and the origin server, which stands in for pods, run outside that namespace. Kontiki's CPU time covers the
//! whole agent.

mod dns;
mod ingress;
mod node;
mod services;

use std::time::Duration;

use anyhow::Context;
use clap::Args;

use self::node::Node;
use crate::{
    limits::NET_STEP_MAX,
    machine, process,
    samples::{median, number},
    table::Table,
};

/// Measure ingress and DNS CPU per request, and how fast Service updates reach the kernel
///
/// The binaries to compare with are looked up in PATH or set by the NGINX, COREDNS and KUBE_PROXY environment
/// variables.
#[derive(Args)]
pub struct Options {
    /// Services in the cluster [default: 10000; 200 with --quick]
    #[arg(long)]
    services: Option<u16>,
    /// Targets to measure, such as ingress,dns
    #[arg(long, value_delimiter = ',', default_value = "ingress,dns,services,readiness", value_parser = ["ingress", "dns", "services", "readiness"])]
    only: Vec<String>,
    /// Run a short smoke test; the results are not meaningful
    #[arg(long)]
    quick: bool,
}

/// The workload sizes and durations of a run.
#[derive(Clone, Copy)]
struct RunConfig {
    services: u16,
    /// Number of rounds per implementation.
    rounds: usize,
    /// Duration of one round.
    duration: Duration,
    /// Number of Service updates whose latency is measured.
    changes: usize,
}

/// A table row with one value per round, for Kontiki and for the reference implementation if it ran.
struct Row {
    id: &'static str,
    what: &'static str,
    goal: &'static str,
    sides: [Vec<f64>; 2],
}

impl Row {
    fn new(id: &'static str, what: &'static str, goal: &'static str) -> Self {
        Self { id, what, goal, sides: Default::default() }
    }

    fn cells(&self) -> [String; 5] {
        let [ours, theirs] = &self.sides;
        let ratios: Vec<f64> = ours.iter().zip(theirs).map(|(ours, theirs)| ours / theirs).collect();
        let render = |values: &[f64]| if values.is_empty() { "-".into() } else { number(median(values)) };
        [
            format!("{}: {}", self.id, self.what),
            render(ours),
            render(theirs),
            render(&ratios),
            self.goal.into(),
        ]
    }
}

/// Runs the benchmark.
pub async fn run(options: Options) -> anyhow::Result<()> {
    let kontiki = harness::kontiki()?;
    let pinned = process::can_pin();
    machine::print_environment("net", &kontiki, pinned)?;
    if !harness::is_root() {
        println!("not root: cannot create a network namespace, so nothing is measured");
        return Ok(());
    }
    let run_config = match options.quick {
        true => RunConfig { services: 200, rounds: 2, duration: Duration::from_secs(1), changes: 5 },
        false => RunConfig { services: 10_000, rounds: 7, duration: Duration::from_secs(3), changes: 100 },
    };
    let run_config =
        RunConfig { services: options.services.unwrap_or(run_config.services).max(1), ..run_config };
    let wants = |id: &str| options.only.iter().any(|wanted| wanted == id);
    let node = Node::start(&kontiki, pinned).await?;
    if pinned {
        process::pin_generator()?;
    }
    let mut rows = Vec::new();
    if wants("ingress") {
        rows.extend(step("ingress", ingress::measure(&node, run_config)).await?);
    }
    if wants("dns") || wants("services") || wants("readiness") {
        step("creating Services", services::fill(&node, run_config.services)).await?;
    }
    if wants("dns") {
        rows.push(step("dns", dns::measure(&node, run_config)).await?);
    }
    if wants("services") || wants("readiness") {
        rows.extend(step("services and readiness", services::measure(&node, run_config)).await?);
    }
    let mut table =
        Table::new([&format!("with {} Services", run_config.services), "ours", "peer", "ratio", "goal"]);
    rows.iter().filter(|row| wants(row.id)).for_each(|row| table.row(row.cells()));
    println!("\n{table}");
    Ok(())
}

/// Prints a benchmark step's name and runs the step with a timeout, because its individual requests have no
/// timeout.
async fn step<T>(name: &str, work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    println!("  step      {name}");
    let done = tokio::time::timeout(NET_STEP_MAX, work).await;
    done.with_context(|| format!("{name} timed out after {NET_STEP_MAX:?}"))?
}
