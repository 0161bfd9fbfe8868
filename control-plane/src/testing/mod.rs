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
mod history_tests;
mod limits;
mod manifests;
mod nodes;
#[cfg(test)]
mod secrecy_tests;
#[cfg(test)]
mod tests;
mod user;
mod webhooks;

use std::{net::SocketAddr, path::PathBuf};

use async_recursion::async_recursion as boxed;
use futures::future::{BoxFuture, join_all, select_all};
pub use node_sim::{self as simulated, annotations};
use operations::pki;
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

use self::nodes::Nodes;
pub use self::{builder::Builder, user::User, webhooks::Webhooks};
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
    /// No port is free for the servers to share.
    #[error("cannot reserve a port on loopback")]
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
    /// Something that takes moments did not happen in a minute.
    #[error("timed out waiting for {0}")]
    Timeout(&'static str),
}

/// A running test cluster. Dropping it stops its servers and nodes.
pub struct Cluster {
    _nodes: Nodes,
    /// Those that run; never empty.
    servers: Vec<ControlPlane>,
    /// How many servers the store needs.
    quorum: usize,
    /// Where clients connect: the only server, or a port that all servers share.
    address: SocketAddr,
    admin: User,
}

impl Cluster {
    /// Describes a cluster: by default one server and no nodes.
    pub fn builder() -> Builder {
        Builder::default()
    }

    /// A kube-rs client with all rights. It connects over TLS, to whichever server is running.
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
        User::issue(self.servers[0].pki(), self.address, name, groups)
    }

    /// The servers that are running.
    pub fn servers(&self) -> &[ControlPlane] {
        &self.servers
    }

    /// The server that leads the store. Waits if an election is under way.
    pub fn leader(&self) -> BoxFuture<'_, Result<&ControlPlane, Error>> {
        let leads =
            |server: &ControlPlane| server.store().is_some_and(|store| store.leadership_now().is_self);
        let servers = self.servers.as_slice();
        Box::pin(async move {
            let at = wait_for("a leader", || std::future::ready(servers.iter().position(leads))).await?;
            Ok(&servers[at])
        })
    }

    /// Kills the server that leads the store, as [`Cluster::kill`] does, and returns its name.
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), kontiki::testing::Error> {
    /// let mut cluster = kontiki::testing::Cluster::builder().servers(3).start().await?;
    /// let killed = cluster.kill_leader().await?;
    /// assert_ne!(cluster.leader().await?.name(), killed);
    /// # Ok(()) }
    /// ```
    #[boxed]
    pub async fn kill_leader(&mut self) -> Result<String, Error> {
        let name = self.leader().await?.name().to_owned();
        self.kill(&name).await?;
        Ok(name)
    }

    /// Ends a server as a crash would: it hands nothing over, and its connections break. Returns when the others serve again.
    /// Clients reach them at the same address.
    #[boxed]
    pub async fn kill(&mut self, name: &str) -> Result<(), Error> {
        let at = self.servers.iter().position(|server| server.name() == name);
        let at = at.ok_or_else(|| Error::NoSuchServer(name.to_owned()))?;
        if self.servers.len() <= self.quorum {
            return Err(Error::Quorum(name.to_owned()));
        }
        let address = self.servers.remove(at).address();
        let is_gone = move || async move { TcpStream::connect(address).await.err() };
        wait_for("the killed server to stop listening", is_gone).await?;
        self.leader().await?;
        self.serving().await
    }

    /// Keeps the cluster running until a server fails. It is for programs that only host a cluster.
    #[boxed]
    pub async fn run(self) -> Result<(), Error> {
        let Self { _nodes, servers, .. } = self;
        let running = servers.into_iter().map(|server| Box::pin(server.run(CancellationToken::new())));
        Ok(select_all(running).await.0?)
    }

    /// Waits until all servers are ready and take connections at the clients' address.
    async fn serving(&self) -> Result<(), Error> {
        let (servers, address) = (self.servers.as_slice(), self.address);
        let is_serving = move || async move {
            let checks: Vec<_> = servers.iter().map(|server| server.ready()).collect();
            let are_ready = join_all(checks).await.iter().all(Result::is_ok);
            (are_ready && TcpStream::connect(address).await.is_ok()).then_some(())
        };
        wait_for("the servers to be ready", is_serving).await
    }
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
