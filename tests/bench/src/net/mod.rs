//! What the network of a node costs: ingress beside nginx, DNS beside CoreDNS, the service proxy beside kube-proxy.
//!
//! The node has a network namespace of its own, and each peer runs in that same namespace. The generator, and the origin that
//! stands in for pods, are outside of it. Our CPU time is that of the whole agent.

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

/// CPU per request of ingress and DNS, and how fast changes of Services reach the kernel
///
/// Peers are taken from PATH, or from the variables NGINX, COREDNS and KUBE_PROXY.
#[derive(Args)]
pub struct Options {
    /// Services in the cluster [default: 10000; 200 with --quick]
    #[arg(long)]
    services: Option<u16>,
    /// Rows to measure, such as I1,D1
    #[arg(long, value_delimiter = ',', default_value = "I1,D1,N3,N4", value_parser = ["I1", "D1", "N3", "N4"])]
    only: Vec<String>,
    /// Take seconds, not minutes; the figures mean little
    #[arg(long)]
    quick: bool,
}

/// How much is measured.
#[derive(Clone, Copy)]
struct Effort {
    services: u16,
    /// Turns of ours and of the peer.
    rounds: usize,
    /// Of one turn.
    duration: Duration,
    /// Changes whose delay is measured.
    changes: usize,
}

/// One line of the table: a figure of each round, for us and for the peer if it ran.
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
        let shown = |values: &[f64]| if values.is_empty() { "-".into() } else { number(median(values)) };
        [format!("{} {}", self.id, self.what), shown(ours), shown(theirs), shown(&ratios), self.goal.into()]
    }
}

/// Runs the program.
pub async fn run(options: Options) -> anyhow::Result<()> {
    let kontiki = harness::kontiki()?;
    let pinned = process::can_pin();
    machine::introduce("net", &kontiki, pinned)?;
    if !harness::is_root() {
        println!("not root: this machine cannot make a network namespace for us, so nothing is measured");
        return Ok(());
    }
    let effort = match options.quick {
        true => Effort { services: 200, rounds: 2, duration: Duration::from_secs(1), changes: 5 },
        false => Effort { services: 10_000, rounds: 7, duration: Duration::from_secs(3), changes: 100 },
    };
    let effort = Effort { services: options.services.unwrap_or(effort.services).max(1), ..effort };
    let wants = |id: &str| options.only.iter().any(|wanted| wanted == id);
    let node = Node::start(&kontiki, pinned).await?;
    if pinned {
        process::pin_generator()?;
    }
    let mut rows = Vec::new();
    if wants("I1") {
        rows.extend(step("I1", ingress::measure(&node, effort)).await?);
    }
    if wants("D1") || wants("N3") || wants("N4") {
        step("creating Services", services::fill(&node, effort.services)).await?;
    }
    if wants("D1") {
        rows.push(step("D1", dns::measure(&node, effort)).await?);
    }
    if wants("N3") || wants("N4") {
        rows.extend(step("N3 and N4", services::measure(&node, effort)).await?);
    }
    let mut table =
        Table::new([&format!("with {} Services", effort.services), "ours", "peer", "ratio", "goal"]);
    rows.iter().filter(|row| wants(row.id)).for_each(|row| table.row(row.cells()));
    println!("\n{table}");
    Ok(())
}

/// Says what runs, and gives it a deadline: single requests have none.
async fn step<T>(name: &str, work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    println!("  step      {name}");
    let done = tokio::time::timeout(NET_STEP_MAX, work).await;
    done.with_context(|| format!("{name} did not end within {NET_STEP_MAX:?}"))?
}
