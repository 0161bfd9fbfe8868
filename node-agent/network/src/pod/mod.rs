//! The pod network of one node.
//!
//! Pods are connected either by the [`BuiltIn`] network or by [`cni`] plugins. With plugins, the built-in
//! network is not constructed, so Kontiki sets no routes and masquerades no pod traffic.
//!
//! [`PodNetwork::attach`] and [`PodNetwork::detach`] can be retried after any failure. Addresses are reserved
//! on disk before use. [`PodNetwork::maintain`] restores the rules, routes, tunnels and forwarding
//! that other programs delete or disable.

mod built_in;
pub(crate) mod changes;
pub mod cni;
mod error;
pub(crate) mod ipam;
pub(crate) mod links;
mod nft;
mod options;
mod peers;
mod probe;
pub(crate) mod routes;
mod table;
mod thread;
pub(crate) mod underlay;
mod vxlan;
pub(crate) mod wireguard;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use async_recursion::async_recursion as boxed;
use tracing::warn;

pub use built_in::BuiltIn;
pub use error::{Error, Result};
pub use ipam::gateway;
pub use links::HOST_END_PREFIX;
pub use options::{Cni, Options};
pub use peers::{Encapsulation, Peer};
pub use probe::Probe;
pub use vxlan::PORT as VXLAN_PORT;
pub use wireguard::{PORT as WIREGUARD_PORT, WireGuard};

use crate::{Outages, conntrack, nftables::removal, outages::restore};
use changes::Changes;
use table::PodTable;

/// The result of attaching a pod to the network.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Attachment {
    /// The pod's IPs, primary first.
    pub addresses: Vec<IpAddr>,
}

/// Maps a host port to a container port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub struct PortMapping {
    /// `tcp`, `udp` or `sctp`.
    pub protocol: String,
    /// The host address; `None` matches all addresses.
    pub host_ip: Option<IpAddr>,
    /// Port on the host.
    pub host_port: u16,
    /// Port of the pod.
    pub container_port: u16,
}

impl PortMapping {
    /// Whether the mapping matches this host address and port.
    fn takes(&self, destination: SocketAddr) -> bool {
        let is_address = |host: IpAddr| host.is_unspecified() || host == destination.ip();
        self.host_port == destination.port() && self.host_ip.is_none_or(is_address)
    }
}

/// The pod network of one node, in the network namespace of the current process.
#[derive(Debug)]
pub struct PodNetwork {
    options: Options,
    table: Arc<PodTable>,
    built_in: Option<BuiltIn>,
}

impl PodNetwork {
    /// Validates the options. Does not change kernel state.
    pub fn new(options: Options) -> Result<Self> {
        options.validate()?;
        let table = Arc::new(PodTable::new(options.clone()));
        let built_in = options.cni.conf_dir.is_none().then(|| BuiltIn::new(options.clone(), table.clone()));
        Ok(Self { options, table, built_in })
    }

    /// Returns the built-in network, or `None` if CNI plugins connect the pods.
    pub fn built_in(&self) -> Option<&BuiltIn> {
        self.built_in.as_ref()
    }

    /// Returns why pods cannot be attached yet, or `None` if they can. CRI reports this as the `NetworkReady`
    /// condition.
    #[boxed]
    pub async fn not_ready(&self) -> Option<String> {
        match &self.built_in {
            Some(built_in) => built_in.not_ready(),
            None => cni::status(&self.options.cni).await.err().map(|why| why.to_string()),
        }
    }

    /// Reconciles routes and rules. With CNI plugins, removes those that the built-in network left behind.
    #[boxed]
    pub async fn prepare(&self) -> Result<()> {
        if let Some(built_in) = &self.built_in {
            return built_in.prepare().await;
        }
        self.remove_routes().await?;
        self.restore_rules().await?;
        cni::prepare_kernel(&self.options).await
    }

    /// Restores rules and routes that another program changes or deletes. While they are missing, records
    /// that in `outages`, which fails the node's health checks. Never returns.
    #[boxed]
    pub async fn maintain(&self, outages: &Outages) {
        let rules = async {
            loop {
                self.table.changed_by_others().await;
                let name = "pod network rules";
                outages.begin(name);
                restore(name, outages, || self.restore_rules()).await;
            }
        };
        let routes = async {
            let Some(built_in) = &self.built_in else { return };
            match Changes::subscribe(&self.options.node_addresses) {
                Ok(changes) => loop {
                    changes.next().await;
                    // Report the routes as missing only if restoring them fails. A change is often
                    // harmless: this node deletes routes itself when another node leaves.
                    restore("routes to pods", outages, || built_in.restore_routes()).await;
                },
                Err(error) => warn!(%error, "routes cannot be watched"),
            }
        };
        tokio::join!(rules, routes);
    }

    async fn restore_rules(&self) -> Result<()> {
        if let Some(built_in) = &self.built_in {
            return built_in.restore_rules().await;
        }
        let mut transaction = removal(&self.options.table());
        // Pods that predate the switch to a plugin must remain unable to spoof addresses.
        if !self.options.ipam().all()?.is_empty() {
            transaction += &nft::source_rules(&self.options, &[]);
        }
        self.table.write(transaction).await
    }

    /// Creates an interface with addresses in a pod's pinned network namespace. After a failure, call
    /// [`Self::detach`].
    #[boxed]
    pub async fn attach(&self, id: &str, namespace: &Path, pod: &cni::PodConfig) -> Result<Attachment> {
        links::start_loopback(namespace).await?;
        match &self.built_in {
            Some(built_in) => built_in.attach(id, namespace).await,
            None => cni::add(&self.options, id, namespace, pod).await,
        }
    }

    /// Removes a pod's interface and releases its addresses. Succeeds even if they or `namespace` no longer
    /// exist.
    #[boxed]
    pub async fn detach(&self, id: &str, namespace: &Path) -> Result<()> {
        if self.table.has_ports(id) {
            self.unmap_ports(id).await?;
        }
        // The pod may have been attached before the node switched networks.
        cni::delete(&self.options, id, namespace).await?;
        links::disconnect(id).await?;
        for address in self.options.ipam().all()?.remove(id).unwrap_or_default() {
            if let Err(error) = conntrack::delete_of(address).await {
                warn!(%error, %address, "the conntrack entries of a terminated pod could not be deleted");
            }
        }
        self.options.ipam().release(id)
    }

    /// Removes a pod's host ports, even if they were not adopted from the previous process.
    #[boxed]
    pub async fn unmap_ports(&self, id: &str) -> Result<()> {
        self.table.unmap_ports(id).await
    }

    /// Adopts a pod's host ports from a previous process, so that they are restored and removed as usual.
    pub fn adopt_ports(&self, id: &str, addresses: &[IpAddr], mappings: &[PortMapping]) {
        if !cni::maps_ports(&self.options, id) {
            self.table.adopt_ports(id, addresses, mappings);
        }
    }

    /// Forwards host ports to a pod, replacing its earlier mappings, unless a CNI plugin forwards them.
    #[boxed]
    pub async fn map_ports(&self, id: &str, addresses: &[IpAddr], mappings: &[PortMapping]) -> Result<()> {
        if cni::maps_ports(&self.options, id) {
            return Ok(());
        }
        self.table.map_ports(id, addresses, mappings).await
    }

    /// Releases the addresses of pods not in `known`, which a crash between reserving and attaching can leak.
    pub fn retain(&self, known: &BTreeSet<String>) -> Result<()> {
        self.options.ipam().retain(known)
    }

    /// Removes everything from the kernel: tables, routes, tunnels. The network must not be used afterwards.
    #[boxed]
    pub async fn remove(&self) -> Result<()> {
        self.remove_routes().await?;
        self.table.change(&removal(&self.options.table())).await
    }

    async fn remove_routes(&self) -> Result<()> {
        let empty_peer = Peer { addresses: Vec::new(), pod_cidrs: Vec::new(), public_key: None };
        routes::set(empty_peer, Vec::new(), Encapsulation::Never).await?;
        routes::refuse_unused(Vec::new(), self.options.interface_group()).await
    }
}
