//! What a test cluster consists of, and its start.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
};

use async_recursion::async_recursion as boxed;
use tokio::net::TcpSocket;

use super::{Cluster, Error, User, Webhooks, limits, manifests, nodes::Nodes};
use crate::ControlPlane;

/// Describes a [`Cluster`].
///
/// ```no_run
/// # async fn example() -> Result<(), kontiki::testing::Error> {
/// use kontiki::{ControlPlane, testing::Cluster};
///
/// let control_plane = ControlPlane::builder().without_controller("cronjob");
/// let cluster = Cluster::builder().control_plane(control_plane).servers(3).nodes(2).start().await?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
#[must_use = "a cluster runs only after `start`"]
pub struct Builder {
    control_plane: crate::Builder,
    servers: usize,
    nodes: u32,
    crd_paths: Vec<PathBuf>,
    webhooks: Option<Webhooks>,
}

impl Default for Builder {
    fn default() -> Self {
        let control_plane = ControlPlane::builder();
        Self { control_plane, servers: 1, nodes: 0, crd_paths: Vec::new(), webhooks: None }
    }
}

impl Builder {
    /// What each server runs: its plugins, admission plugins, CRDs and options. Its state is always kept in memory.
    pub fn control_plane(self, control_plane: crate::Builder) -> Self {
        Self { control_plane, ..self }
    }

    /// The number of servers, at least one. Of three, the test can kill one.
    pub fn servers(self, servers: usize) -> Self {
        Self { servers: servers.max(1), ..self }
    }

    /// The number of simulated nodes, which are named `node-1`, `node-2` and so on.
    pub fn nodes(self, nodes: u32) -> Self {
        Self { nodes, ..self }
    }

    /// Installs the CustomResourceDefinitions in the YAML and JSON files of a directory, or in one file. Other kinds and
    /// subdirectories are ignored. It may be called several times.
    pub fn crd_directory(mut self, path: impl Into<PathBuf>) -> Self {
        self.crd_paths.push(path.into());
        self
    }

    /// Sends admission and conversion requests to a webhook server that the test runs on localhost.
    pub fn webhooks(self, webhooks: Webhooks) -> Self {
        Self { webhooks: Some(webhooks), ..self }
    }

    /// Starts the cluster. Returns when the API serves, the CRDs are established and the nodes are ready.
    #[boxed]
    pub async fn start(self) -> Result<Cluster, Error> {
        if self.nodes > limits::NODES_MAX {
            return Err(Error::TooManyNodes);
        }
        let mut control_plane = self.control_plane.in_memory();
        for path in &self.crd_paths {
            for mut crd in manifests::read(path, "CustomResourceDefinition")? {
                if let Some(webhooks) = &self.webhooks {
                    webhooks.redirect_conversion(&mut crd);
                }
                control_plane = control_plane.crd(crd);
            }
        }
        let (servers, address) = start_servers(control_plane, self.servers).await?;
        let admin = User::issue(servers[0].pki(), address, "kubernetes-admin", &["system:masters"])?;
        let nodes = Nodes::start(&servers, self.nodes).await?;
        let cluster = Cluster { _nodes: nodes, quorum: servers.len() / 2 + 1, servers, address, admin };
        cluster.serving().await?;
        // Last, because nobody may be answering them yet.
        if let Some(webhooks) = &self.webhooks {
            webhooks.install(&cluster.servers[0]).await?;
        }
        Ok(cluster)
    }
}

/// Also returns the address for clients. Several servers share a port, so that any client fails over by connecting again.
async fn start_servers(
    control_plane: crate::Builder,
    count: usize,
) -> Result<(Vec<ControlPlane>, SocketAddr), Error> {
    if count == 1 {
        let server = control_plane.start().await?;
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, server.address().port()));
        return Ok((vec![server], address));
    }
    let reservation = reserve_port().map_err(Error::Port)?;
    let address = reservation.local_addr().map_err(Error::Port)?;
    let control_plane = control_plane.configure(|options| options.listen_shared = Some(address));
    Ok((control_plane.start_cluster(count).await?, address))
}

/// A socket that never listens. It keeps other programs from the port until the servers have bound it.
fn reserve_port() -> io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseport(true)?;
    socket.bind(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)))?;
    Ok(socket)
}
