//! What a whole control plane costs as its cluster grows, beside upstream's: the targets X1 to X6.
//!
//! Each size gets a fresh control plane and simulated nodes, which run the real agent. Then come the load of ClusterLoader2, small changes,
//! Kubernetes' latency objectives, and for our server pauses, lost nodes, churn and a restart. Nodes speak gRPC to our server and REST with JSON to
//! kube-apiserver; the load is REST for both. CPU and memory are those of the control plane with its store, never of the nodes.

mod cluster;
pub mod nodes;
mod picture;
mod report;
mod rest;
mod steps;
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
    steps::{Effort, Steps},
};
use crate::{
    machine,
    servers::{Program, UPSTREAM_PLUGINS},
    store::members,
};

/// CPU, memory and latency of a control plane with up to 5,000 nodes and 150,000 pods, beside upstream's
#[derive(Args)]
pub struct Options {
    /// Sizes of our cluster in nodes, each with 30 pods [default: 100,500,1000,5000; 10 with --quick]
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u16).range(10..=8000))]
    nodes: Vec<u16>,
    /// Number of servers. With more than one, figures are their sum, faults hit the first, and no peer runs
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=7))]
    servers: u8,
    /// Largest of these sizes that the peer runs too
    #[arg(long, default_value_t = 500)]
    peer_nodes_max: u16,
    /// Nodes that hold their own watches of all Services, EndpointSlices and policies; the others share one
    #[arg(long, default_value_t = 10)]
    watchers: usize,
    /// Seconds of scaling and updating [default: 60; 2 with --quick]
    #[arg(long)]
    churn: Option<u64>,
    /// Keep the figures in this JSON file; those of other sizes that it already has are shown too
    #[arg(long)]
    results: Option<PathBuf>,
    /// Write cost against size to this SVG file
    #[arg(long)]
    picture: Option<PathBuf>,
    /// The peer's API server, with kube-controller-manager and kube-scheduler beside it [default: kube-apiserver on PATH]
    #[arg(long, env = "KUBE_APISERVER")]
    peer: Option<PathBuf>,
    /// The peer's store [default: etcd on PATH]
    #[arg(long, env = "ETCD")]
    peer_store: Option<PathBuf>,
    /// Measure ours alone
    #[arg(long)]
    no_peer: bool,
    /// Shorten every wait and pause; the figures mean little
    #[arg(long)]
    quick: bool,
}

/// Runs the program. A cluster that fails keeps the figures it had, and the others are measured all the same.
pub async fn run(options: Options) -> anyhow::Result<()> {
    let kontiki = harness::kontiki()?;
    machine::introduce("scale", &kontiki, false)?;
    // Each node has a connection, and the processes that we start inherit the limit.
    host::program::raise_file_limit();
    let mut programs = vec![(Program::Kontiki { path: kontiki, with_plugins: true }, u16::MAX)];
    programs.extend(options.peer()?.map(|peer| (peer, options.peer_nodes_max)));
    let (mut clusters, mut failure) = (options.earlier_results()?, Ok(()));
    for size in options.sizes() {
        for (program, _) in programs.iter().filter(|(_, largest)| size <= *largest) {
            let (is_ours, nodes) = (matches!(program, Program::Kontiki { .. }), size.into());
            let mut measured = Measured::new(is_ours, nodes);
            let steps = async {
                let cluster =
                    Cluster::start(program, options.servers.into(), nodes, options.watchers).await?;
                Steps::run(cluster, options.effort(), &mut measured).await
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
        write(path, &picture::draw(&clusters)?)?;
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

    fn effort(&self) -> Effort {
        let (seconds, repeats) =
            if self.quick { ([1, 1, 1, 2, 1, 2], 10) } else { ([10, 20, 60, 60, 2, 20], 100) };
        let [idle, latency, loss, churn, short, long] = seconds.map(Duration::from_secs);
        let churn = self.churn.map_or(churn, Duration::from_secs);
        Effort { idle, latency, loss, churn, repeats, pauses: [short, long] }
    }

    /// Finds upstream's components, and says which they are.
    fn peer(&self) -> anyhow::Result<Option<Program>> {
        if self.servers > 1 {
            println!("  servers   {}; CPU and memory are their sum\n", self.servers);
            return Ok(None);
        }
        let has_plugins =
            |path: &PathBuf| UPSTREAM_PLUGINS.iter().all(|name| path.with_file_name(name).is_file());
        let apiserver = self.peer.clone().or_else(|| harness::program("kube-apiserver")).filter(has_plugins);
        let etcd = self.peer_store.clone().or_else(|| harness::program("etcd"));
        let Some((path, etcd)) = apiserver.zip(etcd).filter(|_| !self.no_peer) else {
            println!(
                "  peer      none: it takes kube-apiserver, kube-controller-manager, kube-scheduler and etcd on PATH\n"
            );
            return Ok(None);
        };
        println!("  peer      {}, without limits on its requests", machine::first_line(&path, "--version")?);
        Ok(Some(Program::Upstream { path, etcd: members::Program::etcd(etcd)?, with_plugins: true }))
    }
}
