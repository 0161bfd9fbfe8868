//! Configures and starts a test cluster.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
};

use async_recursion::async_recursion as boxed;
use tokio::{net::TcpListener, sync::watch, task::JoinSet};

use super::{
    Cluster, Error, User, Webhooks, manifests, network,
    nodes::{self, Nodes},
    slot::Slot,
};
use crate::{ControlPlane, limits::CLUSTER_SERVERS_MAX};

/// Configures a [`Cluster`].
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), kontiki::testing::Error> {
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
    /// Sets the plugins, admission plugins, CRDs and options of each server. State is always kept in memory.
    pub fn control_plane(self, control_plane: crate::Builder) -> Self {
        Self { control_plane, ..self }
    }

    /// The number of servers, from 1 to 9, which are named `server-1`, `server-2` and so on.
    pub fn servers(self, servers: usize) -> Self {
        Self { servers: servers.max(1), ..self }
    }

    /// The number of simulated nodes, which are named `node-1`, `node-2` and so on.
    pub fn nodes(self, nodes: u32) -> Self {
        Self { nodes, ..self }
    }

    /// Installs CustomResourceDefinitions from a YAML or JSON file, or from a directory of such files. Other
    /// kinds and subdirectories are ignored. Can be called multiple times.
    pub fn crd_directory(mut self, path: impl Into<PathBuf>) -> Self {
        self.crd_paths.push(path.into());
        self
    }

    /// Sends admission and conversion requests to a webhook server that the test runs on localhost.
    pub fn webhooks(self, webhooks: Webhooks) -> Self {
        Self { webhooks: Some(webhooks), ..self }
    }

    /// Starts the cluster, and waits until the API is serving, the CRDs are established and the nodes are
    /// ready.
    #[boxed]
    pub async fn start(self) -> Result<Cluster, Error> {
        if self.servers > CLUSTER_SERVERS_MAX {
            return Err(crate::Error::Options(format!(
                "a test cluster has at most {CLUSTER_SERVERS_MAX} servers"
            ))
            .into());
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
        let mut cluster = spawn_servers(control_plane, self.servers).await?;
        // Stop waiting if a server fails, because the other servers may be waiting for it and never become
        // ready.
        let settled = tokio::select! {
            settled = cluster.settle() => settled,
            () = cluster.failed() => Err(Error::NoMajority),
        };
        if let Err(error) = settled {
            return Err(cluster.take_failure().await.unwrap_or(error));
        }
        cluster._nodes = Some(Nodes::start(&cluster.servers, self.nodes, nodes::connect).await?);
        // Install the webhooks last, because their server may not be running yet.
        if let Some(webhooks) = &self.webhooks {
            webhooks.install(&cluster.servers[0]).await?;
        }
        Ok(cluster)
    }
}

/// Returns a cluster whose servers listen, but may not be ready yet.
async fn spawn_servers(control_plane: crate::Builder, count: usize) -> Result<Cluster, Error> {
    let (partition, backends) =
        (watch::Sender::new(network::Partition::new()), watch::Sender::new(Vec::new()));
    let mut slots = Slot::cluster(&control_plane, count).map_err(Error::Port)?;
    let mut servers = vec![slots[0].spawn(partition.subscribe()).await?];
    let keys = servers[0].pki().clone();
    for slot in &mut slots {
        slot.builder = slot.builder.clone().keys(keys.clone());
        if slot.process.is_none() {
            servers.push(slot.spawn(partition.subscribe()).await?);
        }
    }
    let mut address = SocketAddr::from((Ipv4Addr::LOCALHOST, servers[0].address().port()));
    let mut balancer = JoinSet::new();
    if count > 1 {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.map_err(Error::Port)?;
        address = listener.local_addr().map_err(Error::Port)?;
        balancer.spawn(network::balance(listener, backends.subscribe()));
    }
    let admin = User::issue(&keys, address, "kubernetes-admin", &["system:masters"])?;
    Ok(Cluster {
        _nodes: None,
        _balancer: balancer,
        servers,
        slots,
        partition,
        backends,
        keys,
        address,
        admin,
    })
}
