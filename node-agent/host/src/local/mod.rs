//! A whole cluster on one machine: `kontiki up`, `down` and `status`.
//!
//! ```text
//!   DIR/cluster.json        the cluster definition (written once, then only read)
//!   DIR/pki/                the CA and the keys every server shares
//!   DIR/kubeconfig          the administrator's kubeconfig
//!   DIR/servers/<name>/     one server process: config.json, data/, log, pid
//!   DIR/shared-backups/     with several servers, the target of each one's data/backups
//!   DIR/agents/<name>/      one agent process: config.json, data/, log, pid
//!   DIR/simulated/          the process of all simulated nodes: config.json, log, pid
//!   DIR/images/             archives every agent imports when it starts
//! ```
//!
//! Everything is derived from `cluster.json`, so `up` on a partially running cluster starts only the missing
//! processes, such as a killed server. [`plan`] computes the layout (pure), [`machine`] configures the
//! kernel, [`process`] starts and stops processes, and [`state`] reads and writes the directory.
//!
//! A single agent uses the host network, so node ports are on `localhost`. With several agents, or on
//! request, each has its own network namespace, attached to a shared bridge.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use async_recursion::async_recursion as boxed;
use network::Cidrs;
use serde::Serialize;

pub mod images;
pub mod machine;
pub mod plan;
pub mod process;
pub mod state;

mod down;
mod ready;
mod up;

pub use down::down;
pub(crate) use up::renew_credentials;
pub use up::{Request, Started, up};

/// An error from starting, stopping or inspecting a local cluster.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error(transparent)]
    Format(#[from] kontiki::data_format::UnsupportedFormat),
    #[error(transparent)]
    File(#[from] kontiki::FileError),
    #[error(transparent)]
    DataDir(#[from] crate::data_dir::Error),
    #[error("{0} exists, and a new cluster would overwrite it: move it, or choose another --data-dir")]
    NameTaken(PathBuf),
    #[error("{path} cannot be parsed: {why}", path = path.display())]
    State { path: PathBuf, why: String },
    #[error("there is no cluster in {dir}; `kontiki up --data-dir {dir}` starts one", dir = dir.display())]
    NoCluster { dir: PathBuf },
    #[error("{command} failed: {why}")]
    Command { command: String, why: String },
    #[error("{name} {what}; its log ends with:\n{log}")]
    Process { name: String, what: String, log: String },
    #[error("timed out after {after:?} waiting for {what}")]
    Timeout { what: String, after: Duration },
    #[error(transparent)]
    Plan(#[from] plan::Error),
    #[error(transparent)]
    Request(#[from] operations::http::Error),
    #[error("cannot use the cluster's keys")]
    Pki(#[from] operations::pki::Error),
    #[error("no free TCP port")]
    NoFreePort(#[source] std::io::Error),
    #[error(
        "{dir} holds a cluster of {servers} servers and {agents} agents; its size cannot be changed by `up`"
    )]
    SizeChanged { dir: PathBuf, servers: usize, agents: usize },
    #[error(
        "{dir} holds a cluster with pods in {pods} and Services in {services}; its CIDRs cannot be changed"
    )]
    CidrsChanged { dir: PathBuf, pods: Cidrs, services: Cidrs },
    #[error("{dir} holds a cluster with {nodes} simulated nodes; `up` can only add more")]
    FewerSimulatedNodes { dir: PathBuf, nodes: u32 },
    #[error("{0} is not UTF-8")]
    NotUtf8(PathBuf),
    #[error("{0} is not an image archive")]
    NoArchive(PathBuf),
    #[error("the cluster has no node that runs containers")]
    NoNodes,
    #[error("no node has the image {0}")]
    NoImage(String),
    #[error(
        "{node} uses the container runtime at {socket}: manage its images with `ctr -n k8s.io` or `crictl`"
    )]
    ExternalRuntime { node: String, socket: PathBuf },
    #[error("node {node}")]
    Images { node: String, source: Box<runtime::Error> },
}

/// Returns `port` if set, or otherwise the API port of the `kontiki up` cluster in `data_dir`, if any.
pub fn api_port(data_dir: &Path, port: Option<u16>) -> Result<Option<u16>, Error> {
    let layout = state::Layout::new(data_dir);
    Ok(if port.is_none() && layout.exists() { Some(layout.read()?.api_port()) } else { port })
}

/// Returns the data directories of a local cluster's servers, running servers first. A directory without a
/// local cluster is treated as a single server's data directory.
pub fn server_dirs(data_dir: &Path) -> Result<Vec<PathBuf>, Error> {
    let layout = state::Layout::new(data_dir);
    if !layout.exists() {
        return Ok(vec![data_dir.to_owned()]);
    }
    let mut dirs: Vec<PathBuf> =
        layout.read()?.servers.iter().map(|server| layout.server(&server.name)).collect();
    dirs.sort_by_cached_key(|dir| process::running(dir).is_none());
    Ok(dirs.iter().map(|dir| dir.join("data")).collect())
}

/// The current status of a local cluster.
#[derive(Clone, Debug, Serialize)]
pub struct Status {
    /// The cluster directory.
    pub data_dir: PathBuf,
    /// The path of the administrator's kubeconfig.
    pub kubeconfig: PathBuf,
    /// The API URL in the kubeconfig.
    pub url: String,
    /// The names of the servers that accept connections at `url`.
    pub answering: Vec<String>,
    /// The status of each server.
    pub servers: Vec<ServerStatus>,
    /// The status of each agent.
    pub agents: Vec<AgentStatus>,
    /// The status of the simulated nodes, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub simulated: Option<SimulatedStatus>,
}

/// The status of the process that runs the simulated nodes.
#[derive(Clone, Debug, Serialize)]
pub struct SimulatedStatus {
    /// The process ID, if running.
    pub pid: Option<u32>,
    /// Number of simulated nodes.
    pub nodes: u32,
    /// Number of ready simulated nodes.
    pub ready: u32,
}

/// The status of a server process.
#[derive(Clone, Debug, Serialize)]
pub struct ServerStatus {
    /// The server name.
    pub name: String,
    /// The process ID, if running.
    pub pid: Option<u32>,
    /// The server's endpoints.
    pub urls: Urls,
    /// Whether the server responds and is ready.
    pub ready: bool,
    /// Whether the store rejects writes because it is out of space.
    pub full: bool,
    /// Whether the server is the store's leader.
    pub leader: bool,
}

/// The endpoints of a server.
#[derive(Clone, Debug, Serialize)]
pub struct Urls {
    /// The Kubernetes API URL.
    pub api: String,
    /// The store's peer URL.
    pub peer: String,
}

/// The status of an agent process.
#[derive(Clone, Debug, Serialize)]
pub struct AgentStatus {
    /// The name of the agent and its Node.
    pub name: String,
    /// The process ID, if running.
    pub pid: Option<u32>,
    /// The node's address.
    pub address: String,
    /// Whether the Node is ready.
    pub ready: bool,
}

/// Returns the status of a local cluster.
#[boxed]
pub async fn status(data_dir: &Path) -> Result<Status, Error> {
    let layout = state::Layout::new(data_dir);
    let cluster = layout.read()?;
    let probe = ready::Probe::new(&layout)?;
    let mut servers = Vec::new();
    for server in &cluster.servers {
        let pid = process::running(&layout.server(&server.name));
        let health = match pid {
            Some(_) => probe.server(server).await,
            None => None,
        };
        servers.push(ServerStatus {
            name: server.name.clone(),
            pid,
            urls: Urls { api: server.api_url(), peer: server.peer_url() },
            ready: health.is_some_and(|health| health.ready),
            full: health.is_some_and(|health| health.full),
            leader: health.is_some_and(|health| health.leader),
        });
    }
    let ready = probe.ready_nodes(&cluster).await;
    let agents = cluster.agents.iter().map(|agent| AgentStatus {
        name: agent.name.clone(),
        pid: process::running(&layout.agent(&agent.name)),
        address: cluster.addresses(agent.address)[0].to_string(),
        ready: ready.contains_key(&agent.name),
    });
    let agents = agents.collect();
    let simulated = (cluster.simulated_nodes > 0).then(|| SimulatedStatus {
        pid: process::running(&layout.simulated()),
        nodes: cluster.simulated_nodes,
        ready: ready::count_simulated(&cluster, &ready),
    });
    // If the servers share an API port, every ready server is listening on it. Otherwise, the cluster's URL
    // leads only to the first server.
    let behind = servers.iter().take(if cluster.shared_port.is_some() { servers.len() } else { 1 });
    let answering = behind.filter(|server| server.ready).map(|server| server.name.clone()).collect();
    let (data_dir, kubeconfig) = (layout.root().to_owned(), layout.kubeconfig());
    Ok(Status { data_dir, kubeconfig, url: cluster.api_url(), answering, servers, agents, simulated })
}
