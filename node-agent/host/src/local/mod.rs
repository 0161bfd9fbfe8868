//! A whole cluster on one machine: `kontiki up`, `down` and `status`.
//!
//! ```text
//!   DIR/cluster.json        what the cluster consists of (made once, then only read)
//!   DIR/pki/                the CA and the keys every server shares
//!   DIR/kubeconfig          for people
//!   DIR/servers/<name>/     one server process: config.json, data/, log, pid
//!   DIR/agents/<name>/      one agent process: config.json, data/, log, pid
//!   DIR/simulated/          the process of all simulated nodes: config.json, log, pid
//!   DIR/images/             archives every agent imports when it starts
//! ```
//!
//! Everything is derived from `cluster.json`, so `up` on a cluster that partly runs starts only what is missing: that
//! is how a killed server comes back. [`plan`] decides (pure), [`machine`] touches the kernel, [`process`] starts and
//! stops, [`state`] reads and writes the directory.
//!
//! With one agent, the node is the machine itself, so node ports are on `localhost`. With several, or when asked, each
//! agent has a network namespace of its own, all joined by one bridge.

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

/// Why a local cluster could not be started, stopped or looked at.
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
    #[error("{path} cannot be understood: {why}", path = path.display())]
    State { path: PathBuf, why: String },
    #[error("there is no cluster in {dir}; `kontiki up --data-dir {dir}` starts one", dir = dir.display())]
    NoCluster { dir: PathBuf },
    #[error("{command} failed: {why}")]
    Command { command: String, why: String },
    #[error("{name} {what}; its log ends with:\n{log}")]
    Process { name: String, what: String, log: String },
    #[error("gave up after {after:?} waiting for {what}")]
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
    #[error("{0} is no image archive")]
    NoArchive(PathBuf),
    #[error("{0} cannot be imported")]
    Import(PathBuf, #[source] Box<runtime::Error>),
    #[error("{0} cannot be imported: it names no image")]
    UnnamedImage(PathBuf),
    #[error("cannot reach the runtime of {node}")]
    Runtime { node: String, source: Box<node_agent::cri::Error> },
}

/// The port that was asked for, or else that of the cluster that `up` started in this directory, if there is one.
pub fn api_port(data_dir: &Path, port: Option<u16>) -> Result<Option<u16>, Error> {
    let layout = state::Layout::new(data_dir);
    Ok(if port.is_none() && layout.exists() { Some(layout.read()?.api_port()) } else { port })
}

/// The data directories of a local cluster's servers, the running ones first. Any other directory is that of a single server.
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

/// What a local cluster looks like now.
#[derive(Clone, Debug, Serialize)]
pub struct Status {
    /// The directory.
    pub data_dir: PathBuf,
    /// The kubeconfig for people.
    pub kubeconfig: PathBuf,
    /// Where that leads.
    pub url: String,
    /// The servers that take connections there.
    pub answering: Vec<String>,
    /// Its servers.
    pub servers: Vec<ServerStatus>,
    /// Its agents.
    pub agents: Vec<AgentStatus>,
    /// Its simulated nodes, if it has any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub simulated: Option<SimulatedStatus>,
}

/// The process of the simulated nodes.
#[derive(Clone, Debug, Serialize)]
pub struct SimulatedStatus {
    /// The process, when it runs.
    pub pid: Option<u32>,
    /// How many nodes it has.
    pub nodes: u32,
    /// How many of them are ready.
    pub ready: u32,
}

/// One server process.
#[derive(Clone, Debug, Serialize)]
pub struct ServerStatus {
    /// Its name.
    pub name: String,
    /// Its process, when it runs.
    pub pid: Option<u32>,
    /// Where it is reached.
    pub urls: Urls,
    /// Whether it answers and is ready.
    pub ready: bool,
    /// Whether its store refuses writes for lack of space.
    pub full: bool,
    /// Whether it leads the store.
    pub leader: bool,
}

/// Where a server is reached.
#[derive(Clone, Debug, Serialize)]
pub struct Urls {
    /// The Kubernetes API.
    pub api: String,
    /// The store's peers.
    pub peer: String,
}

/// One agent process.
#[derive(Clone, Debug, Serialize)]
pub struct AgentStatus {
    /// Its name, also the name of its node.
    pub name: String,
    /// Its process, when it runs.
    pub pid: Option<u32>,
    /// The node's address.
    pub address: String,
    /// Whether its node is ready.
    pub ready: bool,
}

/// Looks at a cluster without changing anything.
#[boxed]
pub async fn status(data_dir: &Path) -> Result<Status, Error> {
    let layout = state::Layout::new(data_dir);
    let cluster = layout.read()?;
    let probe = ready::Probe::new(&layout)?;
    let mut servers = Vec::new();
    for server in &cluster.servers {
        let pid = process::running(&layout.server(&server.name));
        let answer = match pid {
            Some(_) => probe.server(server).await,
            None => None,
        };
        servers.push(ServerStatus {
            name: server.name.clone(),
            pid,
            urls: Urls { api: server.api_url(), peer: server.peer_url() },
            ready: answer.is_some_and(|answer| answer.ready),
            full: answer.is_some_and(|answer| answer.full),
            leader: answer.is_some_and(|answer| answer.leader),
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
    // A server with a shared port says that it is ready only while it listens there.
    let behind = servers.iter().take(if cluster.shared_port.is_some() { servers.len() } else { 1 });
    let answering = behind.filter(|server| server.ready).map(|server| server.name.clone()).collect();
    let (data_dir, kubeconfig) = (layout.root().to_owned(), layout.kubeconfig());
    Ok(Status { data_dir, kubeconfig, url: cluster.api_url(), answering, servers, agents, simulated })
}
