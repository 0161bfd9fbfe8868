//! A Kubernetes cluster for tests, in the test's own process: what envtest is for Go.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use kontiki::{k8s_openapi::api::apps::v1::Deployment, testing::Cluster};
//!
//! let cluster = Cluster::builder().nodes(2).crd_directory("config/crd").start().await?;
//! let deployments = kube::Api::<Deployment>::default_namespaced(cluster.client()?);
//! # Ok(()) }
//! ```
//!
//! It needs no root, no binary and no file, and listens on loopback ports that the kernel picks, so each test can have its own.
//! Dropping it stops it.
//!
//! Unlike envtest it runs the controllers and the scheduler: a deleted namespace goes away, dependents follow their owner, and a
//! Deployment gets pods. On simulated nodes the pods become ready, although no process runs in them; [`annotations`] make them
//! fail or end. For nodes with other labels, sizes or lifetimes, run a [`simulated::Machine`] of your own.

mod builder;
#[cfg(test)]
mod fault_tests;
mod faults;
#[cfg(test)]
mod history_tests;
#[cfg(test)]
mod idle_tests;
mod limits;
mod manifests;
mod network;
mod nodes;
#[cfg(test)]
mod overview_tests;
#[cfg(test)]
mod plugin_tests;
mod process;
#[cfg(test)]
mod secrecy_tests;
mod slot;
#[cfg(test)]
mod tests;
mod user;
mod webhooks;

use std::{net::SocketAddr, path::PathBuf};

use apiserver::Pem;
use async_recursion::async_recursion as boxed;
use futures::future::select_all;
pub use node_sim::{self as simulated, annotations};
use operations::pki::{self, Pki};
use tokio::{net::TcpListener, sync::watch, task::JoinSet};
use tokio_util::sync::CancellationToken;

pub use self::{builder::Builder, user::User, webhooks::Webhooks};
use self::{nodes::Nodes, slot::Slot};
use crate::ControlPlane;

/// Why a test cluster could not do what was asked.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A server did not start, or failed.
    #[error(transparent)]
    ControlPlane(#[from] crate::Error),
    /// More nodes were asked for than a test cluster can have.
    #[error("a test cluster has at most {} nodes", limits::NODES_MAX)]
    TooManyNodes,
    /// A certificate could not be issued.
    #[error(transparent)]
    Pki(#[from] pki::Error),
    /// A file or directory could not be read or written.
    #[error("cannot use {path}", path = path.display())]
    File {
        /// Which one.
        path: PathBuf,
        /// The cause.
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// A path holds no manifest of the kind that it was given for.
    #[error("there is no {kind} in {path}", path = path.display())]
    NoManifest {
        /// The file or directory.
        path: PathBuf,
        /// What was looked for.
        kind: &'static str,
    },
    /// The API server refused a webhook configuration.
    #[error("cannot install the webhook configuration {name}")]
    Webhook {
        /// Its name.
        name: String,
        /// The server's answer.
        #[source]
        source: Box<api::Status>,
    },
    /// A port could not be bound.
    #[error("cannot bind a port")]
    Port(#[source] std::io::Error),
    /// A client could not be set up.
    #[error("cannot make a client")]
    Client(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// No running server has this name.
    #[error("no server named {0} is running")]
    NoSuchServer(String),
    /// The other servers could not go on without this one.
    #[error("without {0} the store would have no quorum")]
    Quorum(String),
    /// Too many servers are killed, paused or partitioned to elect a leader.
    #[error("no majority of the servers can reach each other")]
    NoMajority,
    /// Something that takes moments did not happen in a minute.
    #[error("timed out waiting for {0}")]
    Timeout(&'static str),
}

/// A running test cluster. Dropping it stops its servers and nodes.
pub struct Cluster {
    _nodes: Option<Nodes>,
    _balancer: JoinSet<()>,
    /// Declared before `slots`, so that each server is dropped before its runtime.
    servers: Vec<ControlPlane>,
    slots: Vec<Slot>,
    partition: watch::Sender<network::Partition>,
    /// The servers to which the load balancer sends new connections.
    backends: watch::Sender<Vec<SocketAddr>>,
    keys: Pki,
    /// Where clients connect: the only server, or the load balancer.
    address: SocketAddr,
    admin: User,
}

impl Cluster {
    /// Describes a cluster: by default one server and no nodes.
    pub fn builder() -> Builder {
        Builder::default()
    }

    /// A kube-rs client with all rights. Its new connections go to servers that have no fault.
    pub fn client(&self) -> Result<kube::Client, Error> {
        self.admin.client()
    }

    /// A kubeconfig with all rights, for kubectl or any other program.
    pub fn kubeconfig(&self) -> String {
        self.admin.kubeconfig()
    }

    /// A further user, in at most two groups. It has the rights that the test binds to it.
    ///
    /// ```no_run
    /// # fn example(cluster: kontiki::testing::Cluster) -> Result<(), kontiki::testing::Error> {
    /// let client = cluster.user("ann", &["developers"])?.client()?;
    /// # Ok(()) }
    /// ```
    pub fn user(&self, name: &str, groups: &[&str]) -> Result<User, Error> {
        User::issue(&self.keys, self.address, name, groups)
    }

    /// The servers that have not been killed.
    pub fn servers(&self) -> &[ControlPlane] {
        &self.servers
    }

    /// Waits until a server fails without having been killed; [`run`](Self::run) then returns its error. Cancel safe.
    #[boxed]
    pub async fn failed(&self) {
        let ends: Vec<_> =
            self.servers.iter().map(|server| Box::pin(server.tasks.has_ended.cancelled())).collect();
        // A failed restart can leave no server.
        if !ends.is_empty() {
            select_all(ends).await;
        }
    }

    /// Keeps the cluster running until a server fails. It is for programs that only host a cluster.
    #[boxed]
    pub async fn run(mut self) -> Result<(), Error> {
        self.failed().await;
        Err(self.take_failure().await.unwrap_or(Error::NoMajority))
    }

    /// Removes a server that has failed, if there is one, and returns its error.
    async fn take_failure(&mut self) -> Option<Error> {
        let index = self.servers.iter().position(|server| server.tasks.has_ended.is_cancelled())?;
        self.servers.remove(index).run(CancellationToken::new()).await.err().map(Error::from)
    }
}

/// Runs the API server of `kontiki envtest` until it fails.
///
/// envtest starts its tests as soon as `/healthz` responds, so `address` opens only when the default objects and the nodes are ready.
#[doc(hidden)]
#[boxed]
pub async fn serve_envtest(
    mut server: crate::Builder,
    certificate_and_key: (Pem, Pem),
    nodes: u32,
    address: SocketAddr,
) -> Result<(), Error> {
    server.default_certificate = Some(certificate_and_key);
    let server = server.in_memory().start().await?;
    // envtest does not reveal the CA of its serving certificate, so the nodes cannot use TLS.
    let _nodes = Nodes::start(std::slice::from_ref(&server), nodes, nodes::connect_in_memory).await?;
    let listener = TcpListener::bind(address).await.map_err(Error::Port)?;
    let mut balancer = JoinSet::new();
    balancer.spawn(network::balance(listener, watch::channel(vec![server.address()]).1));
    Ok(server.run(CancellationToken::new()).await?)
}

/// Calls `check` until it finds something.
async fn wait_for<T, F>(what: &'static str, mut check: impl FnMut() -> F) -> Result<T, Error>
where
    F: Future<Output = Option<T>>,
{
    let polling = async move {
        loop {
            if let Some(found) = check().await {
                return found;
            }
            tokio::time::sleep(limits::POLL).await;
        }
    };
    tokio::time::timeout(limits::WAIT_MAX, polling).await.map_err(|_| Error::Timeout(what))
}
