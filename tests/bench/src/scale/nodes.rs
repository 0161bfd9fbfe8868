//! A process that hosts simulated nodes. Each node runs the real agent on a fake machine, with its own
//! certificate and connection.
//!
//! The nodes run outside the benchmark process, so that their work does not count as latency and a signal can
//! simulate node loss.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    process::Stdio,
    sync::Arc,
    time::Duration,
};

use anyhow::Context;
use api::objects::Objects;
use clap::Args;
use client::{
    Informers,
    grpc::{ClientTls, Remote},
};
use node_sim::{Machine, Watches};
use operations::pki::Pki;
use tokio::{process::Child, task::JoinSet};
use tokio_util::sync::CancellationToken;

use super::rest::Rest;
use crate::wire::Tls;

/// Interval between node starts.
const START_EVERY: Duration = Duration::from_millis(4);
/// The first address in the RFC 2544 benchmarking range.
const ADDRESSES: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);
const ZONES: usize = 3;
/// The label that holds a node's index.
pub(super) const NUMBER: &str = "kontiki.io/node-number";

/// Options for a process of simulated nodes.
#[derive(Args)]
pub struct Options {
    #[arg(long = "server", required = true)]
    pub(super) servers: Vec<SocketAddr>,
    #[arg(long)]
    pub(super) pki: PathBuf,
    /// Index of the first node
    #[arg(long)]
    pub(super) first: usize,
    #[arg(long)]
    pub(super) count: usize,
    /// Nodes with an index below this have their own cluster-wide watches
    #[arg(long)]
    pub(super) watchers: usize,
    /// Use REST instead of gRPC
    #[arg(long)]
    pub(super) rest: bool,
}

impl Options {
    /// Runs these nodes in a child process of the current binary.
    pub(super) fn spawn(&self) -> anyhow::Result<Child> {
        let mut command = tokio::process::Command::new(std::env::current_exe()?);
        command.arg("simulated-nodes").arg("--pki").arg(&self.pki).args(self.rest.then_some("--rest"));
        command.args(self.servers.iter().map(|server| format!("--server={server}")));
        command.args([
            format!("--first={}", self.first),
            format!("--count={}", self.count),
            format!("--watchers={}", self.watchers),
        ]);
        command.stdin(Stdio::null()).kill_on_drop(true).spawn().context("starting simulated nodes")
    }

    fn connect(&self, pki: &Pki, node: &str, number: usize) -> anyhow::Result<Arc<dyn Objects>> {
        let issued = pki.client(&format!("system:node:{node}"), &["system:nodes"])?;
        let tls = ClientTls::new(pki.ca().into(), issued.certificate.into(), issued.key.into());
        // Spread the nodes over the servers.
        let mut servers = self.servers.clone();
        servers.rotate_left(number % self.servers.len());
        if self.rest {
            return Ok(Arc::new(Rest::new(&servers, Some(&Tls::new(&tls.ca, &tls.cert, &tls.key)?))));
        }
        let urls: Vec<_> = servers.iter().map(|server| format!("https://{server}")).collect();
        Ok(Arc::new(Remote::connect(&urls, &tls)?))
    }
}

/// Runs the nodes until the process is killed, or one of them fails.
pub async fn run(options: Options) -> anyhow::Result<()> {
    let (pki, never) = (Pki::load(&options.pki)?, CancellationToken::new());
    let (mut agents, mut shared) = (JoinSet::new(), None);
    for number in options.first..options.first + options.count {
        let name = format!("node-{number:04}");
        let objects = options.connect(&pki, &name, number)?;
        let watches = match number < options.watchers {
            true => Watches::Own,
            false => {
                let informers = shared.get_or_insert_with(|| Informers::new(objects.clone(), never.clone()));
                Watches::Shared(informers.clone())
            }
        };
        let address = Ipv4Addr::from_bits(ADDRESSES.to_bits() + u32::try_from(number)?);
        let mut node = node_sim::Options::new(&name, address.into());
        node.labels.insert("topology.kubernetes.io/zone".to_owned(), format!("zone-{}", number % ZONES));
        node.labels.insert(NUMBER.to_owned(), number.to_string());
        let (machine, never) = (Machine::new(node), never.clone());
        agents.spawn(async move { machine.run_agent(objects, watches, never).await });
        tokio::time::sleep(START_EVERY).await;
    }
    while let Some(ended) = agents.join_next().await {
        ended??;
    }
    Ok(())
}
