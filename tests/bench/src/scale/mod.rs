//! Control plane scalability benchmark, compared with upstream Kubernetes.
//!
//! Each cluster size gets a fresh control plane and simulated nodes that run the real agent. The benchmark
//! creates ClusterLoader2's load, applies small updates and measures Kubernetes' latency SLOs. For Kontiki
//! only, it then tests server pauses, node loss, churn and a restart. Nodes use gRPC with Kontiki and JSON
//! over REST with kube-apiserver; the load generator uses REST for both. CPU and memory cover the control
//! plane and its store, not the nodes.

mod chart;
mod cluster;
pub mod nodes;
mod report;
mod rest;
mod steps;
pub mod three_servers;
mod workloads;

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Context;
use clap::Args;

use self::{
    cluster::Cluster,
    report::Measured,
    steps::{RunConfig, Steps},
};
use crate::{
    machine,
    servers::{PeerOptions, Program},
};

/// Compare control plane CPU, memory and latency with upstream, at up to 5,000 nodes and 150,000 pods
#[derive(Args)]
pub struct Options {
    /// Cluster sizes in nodes, with 30 pods per node [default: 100,500,1000,5000; 10 with --quick]
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u16).range(10..=8000))]
    nodes: Vec<u16>,
    /// Number of servers. With more than one, results are summed, and faults hit the first
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=7))]
    servers: u8,
    /// Maximum cluster size for the peer
    #[arg(long, default_value_t = 500)]
    peer_nodes_max: u16,
    /// Number of nodes with their own watches of all Services, EndpointSlices and policies; the others share
    /// one
    #[arg(long, default_value_t = 10)]
    watchers: usize,
    /// Duration of the scaling and update phase in seconds [default: 60; 2 with --quick]
    #[arg(long)]
    churn: Option<u64>,
    /// Save the results to this JSON file, and also show its existing results for other sizes
    #[arg(long)]
    results: Option<PathBuf>,
    /// Write an SVG chart of cost by cluster size to this file
    #[arg(long)]
    picture: Option<PathBuf>,
    #[command(flatten)]
    peer: PeerOptions,
    /// Shorten every wait and pause; the results are not meaningful
    #[arg(long)]
    quick: bool,
}

/// Runs the benchmark. If a cluster fails, its partial results are kept and the other clusters are still
/// measured.
pub async fn run(options: Options) -> anyhow::Result<()> {
    let kontiki = harness::kontiki()?;
    machine::print_environment("scale", &kontiki, false)?;
    // Each node needs a connection. Child processes inherit the raised file descriptor limit.
    kontiki::program::raise_file_limit();
    let mut programs = vec![(Program::Kontiki { path: kontiki, with_plugins: true }, u16::MAX)];
    programs.extend(options.peer.locate(true)?.map(|peer| (peer, options.peer_nodes_max)));
    let (mut clusters, mut failure) = (options.earlier_results()?, Ok(()));
    for size in options.sizes() {
        for (program, _) in programs.iter().filter(|(_, largest)| size <= *largest) {
            let (is_ours, nodes) = (matches!(program, Program::Kontiki { .. }), size.into());
            let mut measured = Measured::new(is_ours, nodes);
            let steps = async {
                let cluster =
                    Cluster::start(program, options.servers.into(), nodes, options.watchers).await?;
                Steps::run(cluster, options.run_config(), &mut measured).await
            };
            let outcome =
                Box::pin(steps).await.with_context(|| format!("{} with {nodes} nodes", measured.name()));
            failure = failure.and(outcome.inspect_err(|error| eprintln!("{error:#}")));
            clusters.retain(|earlier| (earlier.is_ours, earlier.nodes) != (is_ours, nodes));
            clusters.push(measured);
            if let Some(path) = &options.results {
                write(path, &serde_json::to_string_pretty(&clusters)?)?;
            }
        }
    }
    clusters.sort_by_key(|cluster| (!cluster.is_ours, cluster.nodes));
    println!("{}", report::table(&clusters));
    if let Some(path) = &options.picture {
        write(path, &chart::draw(&clusters)?)?;
    }
    failure
}

fn write(path: &Path, text: &str) -> anyhow::Result<()> {
    std::fs::write(path, text).with_context(|| format!("writing {}", path.display()))
}

impl Options {
    fn earlier_results(&self) -> anyhow::Result<Vec<Measured>> {
        let Some(path) = self.results.as_ref().filter(|path| path.exists()) else { return Ok(Vec::new()) };
        serde_json::from_slice(&std::fs::read(path)?).with_context(|| format!("reading {}", path.display()))
    }

    fn sizes(&self) -> Vec<u16> {
        let mut sizes = match (self.nodes.is_empty(), self.quick) {
            (false, _) => self.nodes.clone(),
            (true, false) => vec![100, 500, 1000, 5000],
            (true, true) => vec![10],
        };
        sizes.sort_unstable();
        sizes.dedup();
        sizes
    }

    fn run_config(&self) -> RunConfig {
        let (seconds, repeats) =
            if self.quick { ([1, 1, 1, 2, 1, 2], 10) } else { ([10, 20, 60, 60, 2, 20], 100) };
        let [idle, latency, loss, churn, short, long] = seconds.map(Duration::from_secs);
        let churn = self.churn.map_or(churn, Duration::from_secs);
        RunConfig { idle, latency, loss, churn, repeats, pauses: [short, long] }
    }
}
