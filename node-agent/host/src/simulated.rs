//! Many simulated nodes in one process (`kontiki simulate`), each with its own certificate and connection.

use std::{
    collections::BTreeMap,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use api::objects::Objects;
use async_recursion::async_recursion as boxed;
use client::{Client, Informers, grpc::Remote};
use futures::{StreamExt, stream};
use k8s_openapi::api::core::v1::{Node, Taint};
pub use node_sim::{Event, EventKind, Machine, SIMULATED, Watches, annotations};
use operations::{join::LocalServer, pki::Pki};
use serde::{Deserialize, Serialize};
use tokio::{task::JoinSet, time::Instant};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::local::{plan::Server, state::Layout};

/// Maximum number of nodes per process: twice what Kubernetes supports.
pub const NODES_MAX: u32 = 10_000;
/// Maximum node number. A node's address is [`FIRST_ADDRESS`] plus its number, within a /15.
const NUMBER_MAX: u32 = 100_000;
/// The first address of 198.18.0.0/15. RFC 2544 reserves that range for benchmarks, so simulated node
/// addresses do not collide with those of real nodes.
const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 0);
/// File descriptors needed in addition to one connection per node.
const FILES_SPARE: u64 = 100;
/// Maximum number of nodes that connect concurrently, so that a busy server throttles startup.
const CONNECTING_MAX: usize = 16;
/// Delay between node starts, which spreads out their Lease renewals.
const START_PAUSE: Duration = Duration::from_millis(2);
/// Time allowed for all nodes to get a pod CIDR after the last node starts.
const POD_CIDR_WAIT: Duration = Duration::from_secs(30);

/// Which nodes to simulate, and for which cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct Options {
    /// Data directory of a server or a `kontiki up` cluster. Its cluster CA signs the node certificates.
    pub data_dir: PathBuf,
    /// API server URLs. Defaults to the servers of the `kontiki up` cluster, or the server on this machine.
    pub servers: Vec<String>,
    /// Number of nodes.
    pub nodes: u32,
    /// The number of the first node. Nodes are named `sim-NUMBER`, so processes for the same cluster need
    /// disjoint ranges.
    pub first: u32,
    /// Number of nodes that open their own cluster-wide watches; see [`Watches`].
    pub own_watches: u32,
    /// Number of zones to spread the nodes across, or 0 for no zone label.
    pub zones: u32,
    /// Labels applied to every node.
    pub labels: BTreeMap<String, String>,
    /// Whether to add the [`SIMULATED`] taint, so that only pods that tolerate it are scheduled on these
    /// nodes.
    pub taint: bool,
    /// CPUs per node.
    pub cpus: u64,
    /// Memory per node, in GiB.
    pub memory_gib: u32,
    /// Maximum number of pods per node.
    pub pods_max: u32,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            data_dir: ".kontiki".into(),
            servers: Vec::new(),
            nodes: 1,
            first: 1,
            own_watches: 1,
            zones: 3,
            labels: BTreeMap::new(),
            taint: true,
            cpus: 32,
            memory_gib: 128,
            pods_max: node_agent::limits::PODS_MAX,
        }
    }
}

/// Why nodes cannot be simulated.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error(transparent)]
    Cluster(#[from] crate::local::Error),
    #[error(
        "cannot issue certificates for the nodes; --data-dir must be the directory of a server or of \
         `kontiki up`"
    )]
    Pki(#[from] operations::pki::Error),
    #[error("cannot connect to the servers")]
    Connect(#[from] client::grpc::ConnectError),
    #[error("a simulated node failed")]
    Agent(#[from] node_sim::Error),
    #[error("a process simulates 1 to {NODES_MAX} nodes, numbered below {NUMBER_MAX}")]
    Count,
    #[error("the node {name} exists and is not simulated; choose another --first")]
    RealNode { name: String },
    #[error("these nodes need {needed} open files, and the limit is {limit}; raise it with `ulimit -n`")]
    FileLimit { needed: u64, limit: u64 },
}

/// The name of the node with this number.
pub fn name(number: u32) -> String {
    format!("sim-{number}")
}

impl Options {
    fn machine(&self, number: u32) -> Machine {
        let address = Ipv4Addr::from_bits(FIRST_ADDRESS.to_bits() + number);
        let mut options = node_sim::Options::new(name(number), address.into());
        if let Some(zone) = number.checked_rem(self.zones) {
            options.labels.insert("topology.kubernetes.io/zone".into(), format!("sim-zone-{zone}"));
        }
        options.labels.extend(self.labels.clone());
        options.taints.extend(self.taint.then(|| Taint {
            key: SIMULATED.into(),
            effect: "NoSchedule".into(),
            ..Taint::default()
        }));
        let memory_bytes = u64::from(self.memory_gib) << 30;
        (options.cpus, options.memory_bytes, options.pods_max) = (self.cpus, memory_bytes, self.pods_max);
        Machine::new(options)
    }
}

/// Runs the nodes until shutdown. Their Node objects remain, as if the machines had been powered off.
#[boxed]
pub async fn run(options: Options, shutdown: CancellationToken) -> Result<(), Error> {
    if !(1..=NODES_MAX).contains(&options.nodes) || options.first > NUMBER_MAX - options.nodes {
        return Err(Error::Count);
    }
    raise_file_limit(u64::from(options.nodes) + FILES_SPARE)?;
    let stop = shutdown.child_token();
    let _stop = stop.clone().drop_guard();
    shutdown.run_until_cancelled(Box::pin(simulate(&options, &stop))).await.unwrap_or(Ok(()))
}

async fn simulate(options: &Options, stop: &CancellationToken) -> Result<(), Error> {
    let pki = Pki::load(&LocalServer::pki_dir(&options.data_dir))?;
    let servers =
        if options.servers.is_empty() { servers_of(&options.data_dir)? } else { options.servers.clone() };
    let started_at = Instant::now();
    let connecting = (0..options.nodes).map(|index| {
        let machine = options.machine(options.first + index);
        let objects = connect(&pki, &servers, machine.name());
        async move {
            let objects = objects?;
            tokio::time::sleep_until(started_at + START_PAUSE * index).await;
            // This first request opens the node's connection. If it fails, the agent retries later and logs
            // the error.
            let found = Client::new(Arc::clone(&objects)).all::<Node>().get_opt(machine.name()).await;
            refuse_real(found.ok().flatten().as_ref())?;
            Ok::<_, Error>((index, machine, objects))
        }
    });
    let mut connected = stream::iter(connecting).buffered(CONNECTING_MAX).boxed();
    let (mut agents, mut machines, mut shared) = (JoinSet::new(), Vec::new(), None);
    while let Some(next) = connected.next().await {
        let (index, machine, objects) = next?;
        let watches = match index < options.own_watches {
            true => Watches::Own,
            false => Watches::Shared(
                shared.get_or_insert_with(|| Informers::new(Arc::clone(&objects), stop.clone())).clone(),
            ),
        };
        machines.push(machine.clone());
        let stop = stop.clone();
        agents.spawn(async move { machine.run_agent(objects, watches, stop).await });
    }
    info!(nodes = options.nodes, "simulated nodes started");
    tokio::select! {
        () = warn_of_missing_pod_cidrs(&machines) => Ok(()),
        Some(ended) = agents.join_next() => Ok(ended.unwrap_or(Err(node_sim::Error::TaskEnded("agent")))?),
    }
}

/// Fails if `node` is a real Node. A simulated agent with the same name would label that Node as simulated,
/// and all other nodes would then drop their routes to it.
fn refuse_real(node: Option<&Node>) -> Result<(), Error> {
    let Some(Node { metadata, .. }) = node else { return Ok(()) };
    if metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(SIMULATED)) {
        return Ok(());
    }
    let name = metadata.name.as_deref().unwrap_or_default();
    Err(Error::RealNode { name: name.to_owned() })
}

/// Logs a warning if nodes have no pod CIDR after [`POD_CIDR_WAIT`]. Never returns.
async fn warn_of_missing_pod_cidrs(machines: &[Machine]) {
    tokio::time::sleep(POD_CIDR_WAIT).await;
    let nodes = machines.iter().filter(|machine| !machine.has_pod_cidr()).count();
    if nodes > 0 {
        warn!(
            nodes,
            "simulated nodes have no pod CIDR and are not ready: each needs a /24 of the cluster CIDR, which may be too small"
        );
    }
    std::future::pending().await
}

fn servers_of(data_dir: &Path) -> Result<Vec<String>, Error> {
    let layout = Layout::new(data_dir);
    Ok(match layout.exists() {
        true => layout.read()?.servers.iter().map(Server::api_url).collect(),
        false => vec![format!("https://{}", LocalServer::address(data_dir, None))],
    })
}

fn connect(pki: &Pki, servers: &[String], node: &str) -> Result<Arc<dyn Objects>, Error> {
    let tls = pki.client_tls(&api::identity::node_user(node), &["system:nodes"])?;
    Ok(Arc::new(Remote::connect(servers, &tls)?))
}

fn raise_file_limit(needed: u64) -> Result<(), Error> {
    match kontiki::program::raise_file_limit() {
        Some(limit) if limit < needed => Err(Error::FileLimit { needed, limit }),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_real_node_of_the_same_name_is_not_taken_over() {
        let mut node = Node::default();
        assert!(refuse_real(None).is_ok());
        assert!(refuse_real(Some(&node)).is_err());
        node.metadata.labels = Some(BTreeMap::from([(SIMULATED.to_owned(), "true".to_owned())]));
        assert!(refuse_real(Some(&node)).is_ok());
    }
}
