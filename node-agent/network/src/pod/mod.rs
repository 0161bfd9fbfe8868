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
//! Each pod has a link of its own to the node, and its sources are checked there. So every packet between pods passes through
//! the node's routing, where services are translated and policies are enforced, and no pod can overhear or impersonate
//! another. Traffic that leaves the cluster is masqueraded. [`PodNetwork::maintain`] puts back what other programs delete.
//!
//! [`PodNetwork::attach`] and [`PodNetwork::detach`] may be repeated after any failure. Addresses are reserved on disk
//! before they are used. A CNI plugin, if the options select one, replaces all of this for attaching and detaching.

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

/// How a pod is reached.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Attachment {
    /// Its addresses, the primary one first.
    pub addresses: Vec<IpAddr>,
}

/// A host port that leads to a pod's port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub struct PortMapping {
    /// `tcp`, `udp` or `sctp`.
    pub protocol: String,
    /// Address on the host; none is all of them.
    pub host_ip: Option<IpAddr>,
    /// Port on the host.
    pub host_port: u16,
    /// Port of the pod.
    pub container_port: u16,
}

impl PortMapping {
    /// Whether it is about this address and port of the host.
    fn takes(&self, destination: SocketAddr) -> bool {
        let is_address = |host: IpAddr| host.is_unspecified() || host == destination.ip();
        self.host_port == destination.port() && self.host_ip.is_none_or(is_address)
    }
}

/// The pod network of one node, in the network namespace of the process that makes it.
#[derive(Debug)]
pub struct PodNetwork {
    options: Options,
    cidrs: Mutex<Vec<IpNet>>,
    /// None until they are known: what an earlier process left in the kernel goes on working until then.
    peers: Mutex<Option<Vec<Peer>>>,
    /// The MTU of pods, as it was found when the network was prepared.
    mtu: Mutex<Option<u32>>,
    table: Table,
    /// The transaction that makes the host ports of a pod, by its id.
    host_ports: Mutex<BTreeMap<String, String>>,
    /// Held while the shared parts (table, routes) are changed. True when they are as they should be.
    prepared: tokio::sync::Mutex<bool>,
}

impl PodNetwork {
    /// Nothing is changed in the kernel until pod CIDRs are known and the first pod is attached.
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

    /// Why no pod can be attached now, if so: what CRI reports as the condition `NetworkReady`.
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

    /// If WireGuard is configured: makes its device, and answers the public key that the other nodes need.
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

    /// Makes routes and rules what they should be.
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

    /// Writes all that is known of the table. The caller holds `prepared`.
    async fn write_table(&self) -> Result<()> {
        let (options, cidrs, peers) = (&self.options, self.pod_cidrs(), self.peers.lock().clone());
        let mut text = String::new();
        if !cidrs.is_empty() {
            if let Some(peers) = &peers {
                text += &(removal(&options.table()) + &nft::tunnel_rules(options, peers));
            }
            text += &nft::masquerade_rules(options, &cidrs, peers.as_deref().unwrap_or_default());
            // With a CNI plugin, answers to the proxy's address might not find this node.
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
        // A CNI plugin may use the same addresses in a larger network.
        let own = if self.options.cni.conf_dir.is_some() { Vec::new() } else { cidrs.clone() };
        routes::refuse_unused(own, self.options.interface_group()).await?;
        let peers = self.peers.lock().clone();
        if let Some(peers) = peers
            && let Err(why) = self.route(cidrs, peers).await
        {
            // This is no outage of this node: pods can start, and `set_peers` tries again.
            warn!(error = %why, "routes to other nodes could not be set");
        }
        Ok(())
    }

    /// Puts back the rules and routes that another program changes or deletes, and reports that they are missing until
    /// then. Never ends.
    #[boxed]
    pub async fn maintain(&self, outages: &Outages) {
        let rules = async {
            loop {
                self.table.changed_by_others().await;
                let write = || async {
                    let _changing = self.prepared.lock().await;
                    self.write_table().await
                };
                let name = "rules of the pod network";
                outages.begin(name);
                restore(name, outages, write).await;
            }
        };
        let routes = async {
            match routes::subscribe() {
                Ok(notifications) => loop {
                    routes::deleted(&notifications).await;
                    // No outage yet: we delete routes ourselves, on all nodes at once when one leaves.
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

    /// Gives a pod, by its pinned network namespace, an interface and addresses.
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

    /// Takes the interface and addresses away. `namespace` may be gone already. That nothing is there is success.
    #[boxed]
    pub async fn detach(&self, id: &str, namespace: &Path) -> Result<()> {
        self.unmap_ports(id).await?;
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

    async fn unmap_ports(&self, id: &str) -> Result<()> {
        if !self.host_ports.lock().contains_key(id) {
            return Ok(());
        }
        let _changing = self.prepared.lock().await;
        self.table.change(&nft::port_removal(&self.options, id)).await?;
        self.host_ports.lock().remove(id);
        Ok(())
    }

    /// Takes over the host ports of a pod from an earlier process, so that they are restored and removed like others.
    pub fn adopt_ports(&self, id: &str, addresses: &[IpAddr], mappings: &[PortMapping]) {
        if !mappings.is_empty() {
            self.host_ports
                .lock()
                .insert(id.to_owned(), nft::port_rules(&self.options, id, addresses, mappings));
        }
    }

    /// Leads ports of the host to a pod. Replaces earlier mappings of the same pod.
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
        // Clients that never pause would go on sending to the pod that had the port before.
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

    /// Releases addresses of pods that are no longer known: after a crash between reserving and attaching.
    pub fn retain(&self, known: &BTreeSet<String>) -> Result<()> {
        self.ipam().retain(known)
    }

    /// The other nodes. Replaces all earlier ones. They are routed to once this node has pod CIDRs itself.
    #[boxed]
    pub async fn set_peers(&self, peers: Vec<Peer>) -> Result<()> {
        let _changing = self.prepared.lock().await;
        let is_first = self.peers.lock().replace(peers.clone()).is_none();
        let cidrs = self.pod_cidrs();
        if cidrs.is_empty() {
            return Ok(());
        }
        if is_first {
            // Now all is known, and what an earlier process left can go.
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
            let routed = routes::set_through(device, cidrs).await;
            return settings.configure(&self.options.node_addresses, &peers).await.and(routed);
        }
        // A CNI plugin that connects networks brings its own tunnels.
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
        let nobody = Peer { addresses: Vec::new(), pod_cidrs: Vec::new(), public_key: None };
        routes::set(nobody, Vec::new(), Encapsulation::Never).await?;
        routes::refuse_unused(Vec::new(), self.options.interface_group()).await?;
        self.table.change(&removal(&self.options.table())).await?;
        Ok(())
    }

    fn ipam(&self) -> Ipam {
        Ipam::new(self.options.state_dir.join("addresses"))
    }
}

/// Tries until it works, and reports an outage from the first failure on.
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
    // A program that undoes each of our changes must not keep a core busy.
    tokio::time::sleep(limits::LOAD_RETRY_MIN).await;
}
