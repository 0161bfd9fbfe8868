//! The pod network of one node.
//!
//! ```text
//!   pod A (10.1.0.2/32)      pod B (10.1.0.3/32)
//!     eth0                     eth0
//!      │ veth                   │ veth
//!     kv… 10.1.0.1             kv… 10.1.0.1
//!      └──── the node's routing ┘
//!                    │
//!              routes to other nodes' pod CIDRs: to the node itself if it is on the same link, else through VXLAN;
//!              or all through WireGuard
//! ```
//!
//! Each pod has a dedicated link to the node, where its source addresses are validated. All traffic between
//! pods therefore passes through the node's routing, where Services are proxied and policies are enforced,
//! and no pod can sniff or spoof another. Traffic that leaves the cluster is masqueraded.
//! [`PodNetwork::maintain`] restores rules and routes that other programs delete.
//!
//! [`PodNetwork::attach`] and [`PodNetwork::detach`] can be retried after any failure. Addresses are reserved
//! on disk before use. If a CNI plugin is configured, it handles attaching and detaching instead.

pub mod cni;
mod error;
pub(crate) mod ipam;
pub(crate) mod links;
mod nft;
mod options;
mod peers;
pub(crate) mod routes;
mod thread;
pub(crate) mod underlay;
mod vxlan;
pub(crate) mod wireguard;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use async_recursion::async_recursion as boxed;
use ipnet::IpNet;
use parking_lot::Mutex;
use tracing::warn;

pub use error::{Error, Result};
pub use options::{Cni, Options};
pub use peers::{Encapsulation, Peer};
pub use vxlan::PORT as VXLAN_PORT;
pub use wireguard::{PORT as WIREGUARD_PORT, WireGuard};

use crate::{
    Family, Outages, conntrack, limits,
    nftables::{Table, removal},
};
use ipam::Ipam;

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
    cidrs: Mutex<Vec<IpNet>>,
    /// The other nodes, or `None` until they are known. Until then, the kernel state left by the previous
    /// process stays in effect.
    peers: Mutex<Option<Vec<Peer>>>,
    /// The pod MTU, determined when the network was prepared.
    mtu: Mutex<Option<u32>>,
    table: Table,
    /// The nftables transaction that installs each pod's host ports, by pod ID.
    host_ports: Mutex<BTreeMap<String, String>>,
    /// Whether the shared nftables table and the routes are up to date. The lock is held while either is
    /// changed.
    prepared: tokio::sync::Mutex<bool>,
}

impl PodNetwork {
    /// Validates the options. Kernel state is not changed until the pod CIDRs are known and the first pod is
    /// attached.
    pub fn new(options: Options) -> Result<Self> {
        options.validate()?;
        let cidrs = Mutex::new(options.pod_cidrs.clone());
        Ok(Self {
            table: Table::new(None, &options.table()),
            host_ports: Mutex::default(),
            options,
            cidrs,
            peers: Mutex::default(),
            mtu: Mutex::default(),
            prepared: tokio::sync::Mutex::default(),
        })
    }

    /// The pod CIDRs of this node, at most one of each family.
    pub fn pod_cidrs(&self) -> Vec<IpNet> {
        self.cidrs.lock().clone()
    }

    /// Returns why pods cannot be attached yet, or `None` if they can. CRI reports this as the `NetworkReady`
    /// condition.
    pub fn not_ready(&self) -> Option<String> {
        match &self.options.cni.conf_dir {
            Some(directory) => cni::Plugins::load(&self.options.cni)
                .is_none()
                .then(|| format!("there is no CNI configuration in {}", directory.display())),
            None => self.cidrs.lock().is_empty().then(|| "the node has no pod CIDR yet".into()),
        }
    }

    /// Sets the pod CIDRs and prepares routes and rules for them.
    #[boxed]
    pub async fn set_pod_cidrs(&self, cidrs: Vec<IpNet>) -> Result<()> {
        options::check_cidrs(&cidrs)?;
        let changed = {
            let mut current = self.cidrs.lock();
            let changed = *current != cidrs;
            *current = cidrs;
            changed
        };
        if changed { self.prepare().await } else { Ok(()) }
    }

    /// If WireGuard is configured, creates its device and returns the node's public key.
    #[boxed]
    pub async fn start_wireguard(&self) -> Result<Option<String>> {
        let Some(settings) = &self.options.wireguard else { return Ok(None) };
        if self.options.cni.conf_dir.is_some() {
            return Err(Error::Invalid(
                "WireGuard cannot be used with a CNI configuration: use the plugin's encryption".into(),
            ));
        }
        let key = wireguard::public_key(&settings.key_file).await?;
        wireguard::ensure(
            wireguard::DEVICE,
            Vec::new(),
            underlay::mtu_of(&self.options.node_addresses).await?,
        )
        .await?;
        Ok(Some(key))
    }

    /// Reconciles routes and rules.
    #[boxed]
    pub async fn prepare(&self) -> Result<()> {
        *self.prepared.lock().await = false;
        self.ensure_prepared().await
    }

    async fn ensure_prepared(&self) -> Result<()> {
        let mut prepared = self.prepared.lock().await;
        let cidrs = self.pod_cidrs();
        if *prepared || cidrs.is_empty() {
            return Ok(());
        }
        let mtu = match self.options.mtu {
            Some(mtu) => Some(mtu),
            None => underlay::mtu_of(&self.options.node_addresses).await?,
        };
        *self.mtu.lock() = mtu;
        self.write_table().await?;
        self.route_all(cidrs).await?;
        *prepared = true;
        Ok(())
    }

    /// Writes all currently known rules. The caller must hold `prepared`.
    async fn write_table(&self) -> Result<()> {
        let (options, cidrs, peers) = (&self.options, self.pod_cidrs(), self.peers.lock().clone());
        let mut text = String::new();
        if !cidrs.is_empty() {
            if let Some(peers) = &peers {
                text += &(removal(&options.table()) + &nft::tunnel_rules(options, peers));
            }
            text += &nft::masquerade_rules(options, &cidrs, peers.as_deref().unwrap_or_default());
            // With a CNI plugin, the ingress proxy gets no dedicated source address, because replies to that
            // address might not be routed to this node.
            let routed = if options.cni.conf_dir.is_some() { &[] } else { &cidrs[..] };
            text += &nft::ingress_proxy_rules(options, routed);
        }
        text += &nft::source_rules(options, &cidrs);
        text += &nft::wireguard_rules(options);
        text.extend(self.host_ports.lock().values().map(String::as_str));
        Ok(self.table.change(&text).await?)
    }

    async fn route_all(&self, cidrs: Vec<IpNet>) -> Result<()> {
        links::route_all(&self.options, &cidrs, self.ipam().all()?).await?;
        // With a CNI plugin, do not mark unassigned pod IPs as unreachable: the plugin may use the same
        // addresses in a larger network.
        let own = if self.options.cni.conf_dir.is_some() { Vec::new() } else { cidrs.clone() };
        routes::refuse_unused(own, self.options.interface_group()).await?;
        let peers = self.peers.lock().clone();
        if let Some(peers) = peers
            && let Err(why) = self.route(cidrs, peers).await
        {
            // Do not fail the node's health checks for this: pods can still start, and `set_peers` retries.
            warn!(error = %why, "routes to other nodes could not be set");
        }
        Ok(())
    }

    /// Restores rules and routes that another program changes or deletes. While they are missing, records
    /// that in `outages`, which fails the node's health checks. Never returns.
    #[boxed]
    pub async fn maintain(&self, outages: &Outages) {
        let rules = async {
            loop {
                self.table.changed_by_others().await;
                let write = || async {
                    let _changing = self.prepared.lock().await;
                    self.write_table().await
                };
                let name = "pod network rules";
                outages.begin(name);
                restore(name, outages, write).await;
            }
        };
        let routes = async {
            match routes::subscribe() {
                Ok(notifications) => loop {
                    routes::deleted(&notifications).await;
                    // Report the routes as missing only if restoring them fails. A deletion is often
                    // harmless: this node deletes routes itself when another node leaves.
                    restore("routes to pods", outages, || self.restore_routes()).await;
                },
                Err(error) => warn!(%error, "routes cannot be watched"),
            }
        };
        tokio::join!(rules, routes);
    }

    async fn restore_routes(&self) -> Result<()> {
        let _changing = self.prepared.lock().await;
        let cidrs = self.pod_cidrs();
        if cidrs.is_empty() { Ok(()) } else { self.route_all(cidrs).await }
    }

    /// Creates an interface with addresses in a pod's pinned network namespace.
    #[boxed]
    pub async fn attach(&self, id: &str, namespace: &Path, pod: &cni::PodIdentity) -> Result<Attachment> {
        links::start_loopback(namespace).await?;
        if let Some(plugins) = cni::Plugins::load(&self.options.cni) {
            let cache = self.options.state_dir.join("cni");
            return plugins.for_pod(id, pod).add(id, namespace, &cache).await;
        }
        let cidrs = self.pod_cidrs();
        if cidrs.is_empty() || self.options.cni.conf_dir.is_some() {
            return Err(Error::NotReady(self.not_ready().unwrap_or_default()));
        }
        self.ensure_prepared().await?;
        let addresses = self.ipam().reserve(id, &cidrs)?;
        let mtu = *self.mtu.lock();
        match links::connect(&self.options, id, namespace, &addresses, &cidrs, mtu).await {
            Ok(()) => Ok(Attachment { addresses }),
            Err(error) => {
                links::disconnect(id).await?;
                self.ipam().release(id)?;
                Err(error)
            }
        }
    }

    /// Removes a pod's interface and releases its addresses. Succeeds even if they or `namespace` no longer
    /// exist.
    #[boxed]
    pub async fn detach(&self, id: &str, namespace: &Path) -> Result<()> {
        if self.host_ports.lock().contains_key(id) {
            self.unmap_ports(id).await?;
        }
        let cache = self.options.state_dir.join("cni");
        if let Some(plugins) = cni::Plugins::of_attachment(id, &cache, &self.options.cni)? {
            return plugins.delete(id, namespace, &cache).await;
        }
        links::disconnect(id).await?;
        for address in self.ipam().all()?.remove(id).unwrap_or_default() {
            if let Err(error) = conntrack::delete_of(address).await {
                warn!(%error, %address, "the conntrack entries of a terminated pod could not be deleted");
            }
        }
        self.ipam().release(id)
    }

    /// Removes a pod's host ports, even if they were not adopted from the previous process.
    #[boxed]
    pub async fn unmap_ports(&self, id: &str) -> Result<()> {
        let _changing = self.prepared.lock().await;
        self.table.change(&nft::port_removal(&self.options, id)).await?;
        self.host_ports.lock().remove(id);
        Ok(())
    }

    /// Adopts a pod's host ports from a previous process, so that they are restored and removed as usual.
    pub fn adopt_ports(&self, id: &str, addresses: &[IpAddr], mappings: &[PortMapping]) {
        if !mappings.is_empty() {
            self.host_ports
                .lock()
                .insert(id.to_owned(), nft::port_rules(&self.options, id, addresses, mappings));
        }
    }

    /// Forwards host ports to a pod, replacing its earlier mappings.
    #[boxed]
    pub async fn map_ports(&self, id: &str, addresses: &[IpAddr], mappings: &[PortMapping]) -> Result<()> {
        if mappings.is_empty() {
            return Ok(());
        }
        let _changing = self.prepared.lock().await;
        self.table.change(&nft::port_rules(&self.options, id, addresses, mappings)).await?;
        self.adopt_ports(id, addresses, mappings);
        if addresses.iter().any(IpAddr::is_ipv4) {
            links::route_localhost(id)?;
        }
        // Delete stale UDP flows, or busy clients would keep sending to the port's previous pod.
        let udp: Vec<PortMapping> = mappings.iter().filter(|port| port.protocol == "udp").cloned().collect();
        for pod in addresses.iter().copied().filter(|_| !udp.is_empty()) {
            let udp = udp.clone();
            let is_stale = move |flow: &conntrack::Flow| {
                flow.to_node
                    && flow.endpoint.ip() != pod
                    && udp.iter().any(|port| port.takes(flow.destination))
            };
            if let Err(why) = conntrack::delete_udp(Family::of(pod), is_stale).await {
                warn!(error = %why, "UDP conntrack entries for the previous owner of a host port could not be deleted");
            }
        }
        Ok(())
    }

    /// Releases the addresses of pods not in `known`, which a crash between reserving and attaching can leak.
    pub fn retain(&self, known: &BTreeSet<String>) -> Result<()> {
        self.ipam().retain(known)
    }

    /// Replaces the set of other nodes. Routes to them are installed once this node has pod CIDRs.
    #[boxed]
    pub async fn set_peers(&self, peers: Vec<Peer>) -> Result<()> {
        let _changing = self.prepared.lock().await;
        let is_first = self.peers.lock().replace(peers.clone()).is_none();
        let cidrs = self.pod_cidrs();
        if cidrs.is_empty() {
            return Ok(());
        }
        if is_first {
            // Both the pod CIDRs and the peers are now known, so replace the rules of the previous process.
            self.write_table().await?;
        } else {
            let rules = nft::masquerade_rules(&self.options, &cidrs, &peers)
                + &nft::tunnel_rules(&self.options, &peers);
            self.table.change(&rules).await?;
        }
        self.route(cidrs, peers).await
    }

    async fn route(&self, pod_cidrs: Vec<IpNet>, peers: Vec<Peer>) -> Result<()> {
        if let Some(settings) = &self.options.wireguard {
            let mtu = *self.mtu.lock();
            let device = wireguard::ensure(wireguard::DEVICE, pod_cidrs, mtu).await?;
            let cidrs: BTreeSet<IpNet> =
                peers.iter().flat_map(|peer| &peer.pod_cidrs).map(IpNet::trunc).collect();
            let routed = routes::route_via_device(device, cidrs).await;
            return settings.configure(&self.options.node_addresses, &peers).await.and(routed);
        }
        // A CNI plugin provides its own tunnels if it needs them.
        let has_plugin = self.options.cni.conf_dir.is_some();
        let encapsulation = if has_plugin { Encapsulation::Never } else { self.options.encapsulation };
        routes::set(
            Peer { addresses: self.options.node_addresses.clone(), pod_cidrs, public_key: None },
            peers,
            encapsulation,
        )
        .await
    }

    /// Removes everything from the kernel: tables, routes, tunnels.
    #[boxed]
    pub async fn remove(&self) -> Result<()> {
        *self.prepared.lock().await = false;
        let empty_peer = Peer { addresses: Vec::new(), pod_cidrs: Vec::new(), public_key: None };
        routes::set(empty_peer, Vec::new(), Encapsulation::Never).await?;
        routes::refuse_unused(Vec::new(), self.options.interface_group()).await?;
        self.table.change(&removal(&self.options.table())).await?;
        Ok(())
    }

    fn ipam(&self) -> Ipam {
        Ipam::new(self.options.state_dir.join("addresses"))
    }
}

/// Retries `attempt` until it succeeds. From the first failure until success, `name` is listed in `outages`,
/// which fails the node's health checks.
async fn restore<F: Future<Output = Result<()>>>(
    name: &'static str,
    outages: &Outages,
    attempt: impl Fn() -> F,
) {
    let mut retry = limits::LOAD_RETRY_MIN;
    while let Err(error) = attempt().await {
        outages.begin(name);
        warn!(%error, "the {name} could not be restored");
        tokio::time::sleep(retry).await;
        retry = (retry * 2).min(limits::LOAD_RETRY_MAX);
    }
    outages.end(name);
    // Avoid a busy loop with a program that reverts every change.
    tokio::time::sleep(limits::LOAD_RETRY_MIN).await;
}
