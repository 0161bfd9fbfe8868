//! Processes that host simulated nodes. Each node runs the real agent on a fake machine, with its own
//! certificate and connection.
//!
//! The nodes run outside the benchmark process, so that their work does not count as latency and a signal can
//! simulate node loss. Kontiki's nodes run in the measured binary, which is optimized even if the benchmark
//! is not. A peer's nodes need a REST client, so they run in the benchmark's binary.

use std::{
    net::{Ipv4Addr, SocketAddr},
    ops::Range,
    path::PathBuf,
    process::Command,
    sync::Arc,
    time::Duration,
};

use api::objects::Objects;
use clap::Args;
use client::Informers;
use harness::process::Process;
use node_sim::{Machine, Watches};
use operations::pki::Pki;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::rest::Rest;
use crate::{
    servers::{Program, Server},
    wire::Tls,
};

/// Interval between node starts.
const START_EVERY: Duration = Duration::from_millis(4);
/// The first address in the RFC 2544 benchmarking range.
const ADDRESSES: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);
const ZONES: usize = 3;
/// The label that holds the index of the first node in a node's process.
pub(super) const FIRST: &str = "kontiki.io/first-node";

/// Options for a process of a peer's simulated nodes.
#[derive(Args)]
pub struct Options {
    #[arg(long = "server", required = true)]
    servers: Vec<SocketAddr>,
    #[arg(long)]
    pki: PathBuf,
    /// Index of the first node
    #[arg(long)]
    first: usize,
    #[arg(long)]
    nodes: usize,
    /// Number of nodes that have their own cluster-wide watches
    #[arg(long)]
    own_watches: usize,
}

/// Starts a process for `nodes`. Those with an index below `watchers` have their own cluster-wide watches.
pub(super) fn spawn(
    program: &Program,
    server: &Server,
    nodes: Range<usize>,
    watchers: usize,
) -> anyhow::Result<Process> {
    let (first, addresses) = (nodes.start, server.addresses.iter());
    let mut command;
    if let Program::Kontiki { path, .. } = program {
        command = Command::new(path);
        command.args(["simulate", "--no-taint", "--data-dir"]).arg(server.dir());
        command.arg(format!("--label={FIRST}={first}"));
        command.args(addresses.map(|address| format!("--api-server=https://{address}")));
    } else {
        command = Command::new(std::env::current_exe()?);
        command.args(["simulated-nodes", "--pki"]).arg(server.pki_dir());
        command.args(addresses.map(|address| format!("--server={address}")));
    }
    command.args([
        format!("--first={first}"),
        format!("--nodes={}", nodes.len()),
        format!("--own-watches={}", watchers.saturating_sub(first)),
    ]);
    Process::spawn(command, server.dir().join(format!("nodes-{first}.log")))
}

impl Options {
    fn connect(&self, pki: &Pki, node: &str, number: usize) -> anyhow::Result<Arc<dyn Objects>> {
        let issued = pki.client(&format!("system:node:{node}"), &["system:nodes"])?;
        let tls = Tls::new(pki.ca().as_bytes(), issued.certificate.as_bytes(), issued.key.as_bytes())?;
        // Spread the nodes over the servers.
        let mut servers = self.servers.clone();
        servers.rotate_left(number % self.servers.len());
        Ok(Arc::new(Rest::new(&servers, Some(&tls))))
    }
}

/// Runs the nodes until the process is killed, or one of them fails.
pub async fn run(options: Options) -> anyhow::Result<()> {
    let (pki, never) = (Pki::load(&options.pki)?, CancellationToken::new());
    let (mut agents, mut shared) = (JoinSet::new(), None);
    for number in options.first..options.first + options.nodes {
        let name = format!("node-{number:04}");
        let objects = options.connect(&pki, &name, number)?;
        let watches = match number < options.first + options.own_watches {
            true => Watches::Own,
            false => {
                let informers = shared.get_or_insert_with(|| Informers::new(objects.clone(), never.clone()));
                Watches::Shared(informers.clone())
            }
        };
        let address = Ipv4Addr::from_bits(ADDRESSES.to_bits() + u32::try_from(number)?);
        let mut node = node_sim::Options::new(&name, address.into());
        node.labels.insert("topology.kubernetes.io/zone".to_owned(), format!("zone-{}", number % ZONES));
        node.labels.insert(FIRST.to_owned(), options.first.to_string());
        let (machine, never) = (Machine::new(node), never.clone());
        agents.spawn(async move { machine.run_agent(objects, watches, never).await });
        tokio::time::sleep(START_EVERY).await;
    }
    while let Some(ended) = agents.join_next().await {
        ended??;
    }
    Ok(())
}
