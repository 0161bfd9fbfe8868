//! A node: CRI runtime, node agent, service proxy, network policies, cluster DNS and routes to the other
//! nodes, in one process.
//!
//! After a cluster restore, all of these parts stop and start again, so no part needs to handle a restore
//! itself. Containers and volumes are adopted, as at any start.

mod start;

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use async_recursion::async_recursion as boxed;
use network::{dns_redirect::DnsRedirect, policy::Enforcer};
use node_agent::cri;
use operations::{
    files::failed,
    join::{self, maintenance},
    settings::ranges,
};
use tasks::{Failure, TaskSet};
use tokio_util::sync::CancellationToken;
use tracing::info;

use crate::{Options, dns_process, ingress_proxy, remote_nodes::RemoteNodes, volumes};

/// Time that the parts of a node have to stop, so that a part that hangs cannot prevent the next start.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// Why a node could not start or had to stop.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The data directory was written by an incompatible version.
    #[error(transparent)]
    Format(#[from] store::UnsupportedFormat),
    /// The options are invalid.
    #[error("{0}")]
    Options(String),
    /// The ingress proxy could not be stopped.
    #[error("cannot stop the ingress proxy: {0}")]
    Ingress(String),
    /// A certificate or key could not be read.
    #[error(transparent)]
    #[doc(hidden)]
    File(#[from] operations::files::FileError),
    /// The servers' addresses or our certificates cannot be used.
    #[error("cannot connect to the servers")]
    #[doc(hidden)]
    Connect(#[from] client::grpc::ConnectError),
    /// The node's join state is unusable, or the node has left the cluster.
    #[error(transparent)]
    #[doc(hidden)]
    Join(#[from] operations::join::Error),
    /// The container runtime failed.
    #[error("the container runtime failed")]
    #[doc(hidden)]
    Runtime(#[from] runtime::Error),
    /// A request over the CRI socket failed.
    #[error("cannot reach the container runtime: {0}")]
    #[doc(hidden)]
    Cri(cri::Error),
    /// The node agent failed.
    #[error("the node agent failed")]
    #[doc(hidden)]
    NodeAgent(#[from] node_agent::Error),
    /// Cluster DNS failed.
    #[error("cluster DNS failed")]
    Dns(#[source] std::io::Error),
    /// The node's addresses could not be configured.
    #[error("the node's addresses cannot be set")]
    #[doc(hidden)]
    Address(#[from] network::address::Error),
    /// The pod network failed.
    #[error("the pod network failed")]
    Network(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The named task exited unexpectedly.
    #[error("{0} exited unexpectedly")]
    Ended(&'static str),
    /// The named tasks did not stop in time.
    #[error("these tasks did not stop: {}", .0.join(", "))]
    StopTimeout(Vec<&'static str>),
}

impl Error {
    pub(crate) fn options(why: impl std::fmt::Display) -> Self {
        Self::Options(why.to_string())
    }

    pub(crate) fn network(why: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        Self::Network(why.into())
    }
}

/// A running node. It requires root, and `main` must call [`run_subprocess`](crate::run_subprocess) first.
///
/// ```no_run
/// # async fn example(shutdown: kontiki::CancellationToken) -> Result<(), kontiki::agent::Error> {
/// let mut options = kontiki::agent::Options::default();
/// options.name = "worker".into();
/// options.address = [192, 0, 2, 2].into();
/// options.data_dir = "/var/lib/worker".into();
/// options.servers = vec!["https://192.0.2.1:6443".into()];
/// // `kontiki kubeconfig --node` writes these certificates.
/// options.use_pki_dir("/etc/worker/pki".as_ref());
/// kontiki::Agent::start(options).await?.run(shutdown).await
/// # }
/// ```
pub struct Agent {
    options: Options,
    tasks: TaskSet<Error>,
    handle: node_agent::agent::Handle,
    _lock: Option<std::fs::File>,
}

impl Agent {
    /// Starts the node. Pods left running by an earlier agent are adopted unchanged (invariant N1).
    #[boxed]
    pub async fn start(options: Options) -> Result<Self, Error> {
        let options = options.settled()?;
        crate::data_format::claim(&options.data_dir)?;
        let lock = maintenance::lock(&options.operations())?;
        let tasks = TaskSet::new();
        let handle = start::start(&options, &tasks).await?;
        Ok(Self { options, tasks, handle, _lock: lock })
    }

    /// Waits until the node has reported that it is ready.
    #[boxed]
    pub async fn ready(&mut self) {
        self.handle.ready().await;
    }

    /// Runs until `shutdown` is canceled or a task fails. Pods keep running in either case. If the cluster is
    /// restored, the node discards its state and starts again.
    #[boxed]
    pub async fn run(mut self, shutdown: CancellationToken) -> Result<(), Error> {
        loop {
            match self.tasks.run(&shutdown, Some(STOP_TIMEOUT)).await {
                Ok(()) => return Ok(()),
                Err(Failure::Failed(Error::Join(join::Error::Restored))) => {}
                Err(Failure::Failed(error)) => return Err(error),
                Err(Failure::Ended(part)) => return Err(Error::Ended(part)),
                Err(Failure::StopTimeout(parts)) => return Err(Error::StopTimeout(parts)),
            }
            info!("the cluster was restored: the node starts again, and its containers keep running");
            self.tasks = TaskSet::new();
            self.handle = start::start(&self.options, &self.tasks).await?;
        }
    }
}

/// The subdirectories of an agent's data directory under which [`clean_up`] removes all mounts.
pub const MOUNT_DIRS: [&str; 4] = ["run", "runtime/sandboxes", "agent/pods", "agent/plugins"];

/// Removes everything a stopped agent left in the kernel: the ingress proxy, cluster DNS, containers, mounts,
/// cgroups, interfaces, rules.
#[boxed]
pub async fn clean_up(options: Options) -> Result<(), Error> {
    let options = options.settled()?;
    node_agent::host_paths::withdraw(&options.node_agent(PathBuf::new()))
        .map_err(failed("use", node_agent::host_paths::LOGS))?;
    ingress_proxy::remove(&options).await?;
    dns_process::remove(&options.data_dir).await.map_err(Error::Dns)?;
    runtime::confine::remove(&volumes::cgroup(&options)).await?;
    if options.container_runtime_endpoint.is_none() {
        let mut of = options.runtime()?;
        of.image_dirs.clear();
        of.network.cni.force_detach = true;
        let server = runtime::Server::start(of.clone()).await?;
        let network = server.pod_network();
        let stop = CancellationToken::new();
        let serving = tasks::run_to_completion("the container runtime", server.serve(stop.clone()));
        let removed = remove_sandboxes(&of.socket).await;
        stop.cancel();
        serving.await.map_err(|_| Error::Ended("the container runtime"))??;
        removed?;
        network.remove().await.map_err(Error::network)?;
        // Leave other mounts alone: they are disks that the operator mounted, for example for images, logs or
        // a single volume.
        let ours = MOUNT_DIRS.map(|name| options.data_dir.join(name));
        runtime::remove::leftovers(&ours, &of.cgroup_parent)?;
    }
    for proxy in options.proxies() {
        proxy.remove().await.map_err(Error::network)?;
    }
    RemoteNodes::new(&options).remove().await.map_err(Error::network)?;
    Enforcer::new(options.policy()).remove().await.map_err(Error::network)?;
    DnsRedirect::new(options.instance()).remove().await.map_err(Error::network)?;
    network::address::remove(ranges::dns_address(options.service_cidr)).await?;
    Ok(())
}

async fn remove_sandboxes(socket: &Path) -> Result<(), Error> {
    use cri::Runtime as _;
    let runtime = cri::Remote::new(socket).map_err(Error::Cri)?;
    for sandbox in runtime.list_sandboxes(cri::Selector::new()).await.map_err(Error::Cri)? {
        runtime.stop_sandbox(&sandbox.id).await.map_err(Error::Cri)?;
        runtime.remove_sandbox(&sandbox.id).await.map_err(Error::Cri)?;
    }
    Ok(())
}
