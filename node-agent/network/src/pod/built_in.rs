//! The built-in pod network.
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

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use async_recursion::async_recursion as boxed;
use ipnet::IpNet;
use parking_lot::Mutex;
use tracing::warn;

use super::table::PodTable;
use super::{Attachment, Error, Options, Peer, Result, links, nft, options, routes, underlay, wireguard};
use crate::nftables::removal;

/// The addresses, routes, tunnels and masquerading of a node without a CNI plugin.
#[derive(Debug)]
pub struct BuiltIn {
    options: Options,
    cidrs: Mutex<Vec<IpNet>>,
    /// The other nodes, or `None` until they are known. Until then, the kernel state left by the previous
    /// process stays in effect.
    peers: Mutex<Option<Vec<Peer>>>,
    /// The MTU for new pods, or `None` until it is known.
    mtu: Mutex<Option<u32>>,
    table: Arc<PodTable>,
    /// Whether the shared nftables table and the routes are up to date. The lock is held while either is
    /// changed.
    prepared: tokio::sync::Mutex<bool>,
}

impl BuiltIn {
    pub(super) fn new(options: Options, table: Arc<PodTable>) -> Self {
        Self {
            cidrs: Mutex::new(options.pod_cidrs.clone()),
            options,
            table,
            peers: Mutex::default(),
            mtu: Mutex::default(),
            prepared: tokio::sync::Mutex::default(),
        }
    }

    fn pod_cidrs(&self) -> Vec<IpNet> {
        self.cidrs.lock().clone()
    }

    pub(super) fn not_ready(&self) -> Option<String> {
        self.cidrs.lock().is_empty().then(|| "the node has no pod CIDR yet".into())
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
    pub(super) async fn prepare(&self) -> Result<()> {
        *self.prepared.lock().await = false;
        self.ensure_prepared().await
    }

    async fn ensure_prepared(&self) -> Result<()> {
        let mut prepared = self.prepared.lock().await;
        let cidrs = self.pod_cidrs();
        if *prepared || cidrs.is_empty() {
            return Ok(());
        }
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
            text += &nft::ingress_proxy_rules(options, &cidrs);
        }
        text += &nft::source_rules(options, &cidrs);
        text += &nft::wireguard_rules(options);
        self.table.write(text).await
    }

    async fn route_all(&self, cidrs: Vec<IpNet>) -> Result<()> {
        let mtu = match self.options.mtu {
            Some(mtu) => Some(mtu),
            None => underlay::mtu_of(&self.options.node_addresses).await?,
        };
        // Keep the last known MTU while the node's address is missing.
        if mtu.is_some() {
            *self.mtu.lock() = mtu;
        }
        links::route_all(&self.options, &cidrs, self.options.ipam().all()?).await?;
        routes::refuse_unused(cidrs.clone(), self.options.interface_group()).await?;
        let peers = self.peers.lock().clone();
        if let Some(peers) = peers
            && let Err(why) = self.route(cidrs, peers).await
        {
            // Do not fail the node's health checks for this: pods can still start, and `set_peers` retries.
            warn!(error = %why, "routes to other nodes could not be set");
        }
        Ok(())
    }

    pub(super) async fn restore_rules(&self) -> Result<()> {
        let _changing = self.prepared.lock().await;
        self.write_table().await
    }

    pub(super) async fn restore_routes(&self) -> Result<()> {
        let _changing = self.prepared.lock().await;
        let cidrs = self.pod_cidrs();
        if cidrs.is_empty() { Ok(()) } else { self.route_all(cidrs).await }
    }

    pub(super) async fn attach(&self, id: &str, namespace: &Path) -> Result<Attachment> {
        if let Some(why) = self.not_ready() {
            return Err(Error::NotReady(why));
        }
        let cidrs = self.pod_cidrs();
        self.ensure_prepared().await?;
        let addresses = self.options.ipam().reserve(id, &cidrs)?;
        let mtu = *self.mtu.lock();
        match links::connect(&self.options, id, namespace, &addresses, &cidrs, mtu).await {
            Ok(()) => Ok(Attachment { addresses }),
            Err(error) => {
                links::disconnect(id).await?;
                self.options.ipam().release(id)?;
                Err(error)
            }
        }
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
        routes::set(
            Peer { addresses: self.options.node_addresses.clone(), pod_cidrs, public_key: None },
            peers,
            self.options.encapsulation,
        )
        .await
    }
}
