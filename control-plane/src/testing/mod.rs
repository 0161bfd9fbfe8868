//! An in-process Kubernetes cluster for tests, similar to Go's envtest.
//!
//! ```
//! # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use kontiki::{k8s_openapi::api::apps::v1::Deployment, testing::Cluster};
//!
//! let cluster = Cluster::builder().nodes(2).start().await?;
//! let deployments = kube::Api::<Deployment>::default_namespaced(cluster.client()?);
//! # Ok(()) }
//! ```
//!
//! A test cluster needs no root privileges, external binaries or files. It listens on ephemeral loopback
//! ports, so each test can run its own. The cluster stops when dropped.
//!
//! Unlike envtest, it runs the controllers and the scheduler: namespace deletion completes, dependents are
//! garbage collected, and a Deployment gets pods. On simulated nodes, pods become ready although no process
//! runs in them; [`annotations`] make them fail or exit. For nodes with other labels, sizes or lifetimes, run
//! your own [`simulated::Machine`].

mod builder;
#[cfg(test)]
mod connection;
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
mod state_tests;
#[cfg(test)]
mod tests;
mod user;
mod webhooks;

use std::{net::SocketAddr, path::PathBuf};

use apiserver::Pem;
use async_recursion::async_recursion as boxed;
use futures::future::select_all;
pub use node_sim::annotations;
use operations::pki::{self, Pki};
use tokio::{net::TcpListener, sync::watch, task::JoinSet};
use tokio_util::sync::CancellationToken;

#[doc(hidden)]
pub use self::manifests::files as manifest_files;
pub use self::{builder::Builder, user::User, webhooks::Webhooks};
use self::{nodes::Nodes, slot::Slot};
use crate::ControlPlane;

/// Simulated nodes that a test runs itself.
pub mod simulated {
    pub use node_sim::{Error, Event, EventKind, Machine, Options, PodRef, Watches};
}

/// An error from a test cluster operation.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A server failed during or after startup.
    #[error(transparent)]
    ControlPlane(#[from] crate::Error),
    /// The requested number of nodes exceeds the limit.
    #[error("a test cluster has at most {} nodes", limits::NODES_MAX)]
    TooManyNodes,
    /// A certificate could not be issued.
    #[error(transparent)]
    Pki(#[from] pki::Error),
    /// A file or directory could not be read or written.
    #[error("cannot use {path}", path = path.display())]
    File {
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// A path contains no manifest of the expected kind.
    #[error("there is no {kind} in {path}", path = path.display())]
    NoManifest {
        /// The file or directory.
        path: PathBuf,
        /// The expected kind.
        kind: &'static str,
    },
    /// The API server refused a webhook configuration.
    #[error("cannot install the webhook configuration {name}")]
    Webhook {
        /// Name of the webhook configuration.
        name: String,
        /// The server's response.
        #[source]
        source: Box<api::Status>,
    },
    /// A port could not be bound.
    #[error("cannot bind a port")]
    Port(#[source] std::io::Error),
    /// A client could not be set up.
    #[error("cannot create a client")]
    Client(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// No running server has this name.
    #[error("no server named {0} is running")]
    NoSuchServer(String),
    /// Killing this server would lose quorum.
    #[error("without {0} the store would have no quorum")]
    Quorum(String),
    /// Too many servers are killed, paused or partitioned to elect a leader.
    #[error("no majority of the servers can reach each other")]
    NoMajority,
    /// An operation did not complete within a minute.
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
    /// Returns a builder that defaults to one server and no nodes.
    pub fn builder() -> Builder {
        Builder::default()
    }

    /// Returns an administrator kube-rs client. New connections go to healthy servers.
    pub fn client(&self) -> Result<kube::Client, Error> {
        self.admin.client()
    }

    /// Returns an administrator kubeconfig for kubectl or other tools.
    pub fn kubeconfig(&self) -> String {
        self.admin.kubeconfig()
    }

    /// Creates an additional user in at most two groups. Grant it permissions through RBAC bindings.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), kontiki::testing::Error> {
    /// # let cluster = kontiki::testing::Cluster::builder().start().await?;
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

    /// Waits until a server fails without having been killed; [`run`](Self::run) then returns its error.
    /// Cancel safe.
    #[boxed]
    pub async fn failed(&self) {
        let ends: Vec<_> =
            self.servers.iter().map(|server| Box::pin(server.tasks.exit_signal().cancelled())).collect();
        // After a failed restart, there may be no servers left.
        if !ends.is_empty() {
            select_all(ends).await;
        }
    }

    /// Runs the cluster until a server fails. Intended for programs that only host a cluster.
    #[boxed]
    pub async fn run(mut self) -> Result<(), Error> {
        self.failed().await;
        Err(self.take_failure().await.unwrap_or(Error::NoMajority))
    }

    /// Removes a server that has failed, if there is one, and returns its error.
    async fn take_failure(&mut self) -> Option<Error> {
        let index = self.servers.iter().position(|server| server.tasks.exit_signal().is_cancelled())?;
        self.servers.remove(index).run(CancellationToken::new()).await.err().map(Error::from)
    }
}

/// Runs the API server of `kontiki envtest` until it fails.
///
/// envtest starts its tests as soon as `/healthz` responds, so connections to `address` are accepted only
/// once the default objects and the nodes are ready.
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

/// Polls `check` until it returns `Some` or the timeout expires.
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
