//! The tunnel from one node to the nodes of the other clusters in its cluster set.
//!
//! ```text
//!   pod 10.1.0.2 ── node ── kontiki-mc ══ WireGuard, UDP 51823 ══ kontiki-mc ── remote node ── pod 10.2.0.2
//! ```
//!
//! The tunnel's WireGuard device is independent of the pod network backend. The pod CIDRs of other clusters
//! are routed to it, and it drops packets for which it has no peer key. Pod traffic keeps its source address;
//! all other traffic uses the node's gateway address.
//!
//! The tunnel fails closed (invariant N3): nftables rules prevent packets for other clusters from leaving
//! through any other interface. While the rules are missing, routes of type `unreachable` block those
//! packets. Traffic from the device can reach only local pods. [`Probes`] track which remote nodes are
//! reachable.

mod nft;
mod plan;
mod probes;

use std::{
    collections::BTreeSet,
    net::IpAddr,
    path::PathBuf,
    sync::atomic::{AtomicU32, Ordering},
};

use async_recursion::async_recursion as boxed;
use client::remote_nodes::PORT;
use ipnet::IpNet;
use parking_lot::Mutex;

pub use plan::Plan;
pub use probes::Probes;

use crate::{
    limits,
    nftables::{self, Table},
    pod::{
        Error, Result, links, routes, underlay,
        wireguard::{self, Device},
    },
};

/// Name of the WireGuard device for cross-cluster traffic; see [`wireguard::device_name`].
const DEVICE: &str = "kontiki-mc";

/// Configuration of a [`Tunnel`].
#[derive(Clone, Debug)]
pub struct Options {
    /// Name of the nftables table.
    pub table: String,
    /// The node's private key, in base64.
    pub key_file: PathBuf,
    /// The node's own addresses.
    pub node_addresses: Vec<IpAddr>,
    /// The interface group of the pods' veths.
    pub interface_group: u32,
}

/// One node's WireGuard device, routes and nftables rules for cross-cluster traffic. They stay in the kernel
/// after the process exits.
#[derive(Debug)]
pub struct Tunnel {
    options: Options,
    device: String,
    table: Table,
    /// The rules currently loaded in the kernel, if known.
    rules: Mutex<Option<String>>,
    /// The device's interface index at its last setup, or 0 if it is not set up.
    index: AtomicU32,
}

impl Tunnel {
    /// Creates a tunnel for the calling thread's network namespace, without changing kernel state.
    pub fn new(options: Options) -> Self {
        let (table, device) = (Table::new(None, &options.table), wireguard::device_name(DEVICE));
        Self { options, device, table, rules: Mutex::default(), index: AtomicU32::default() }
    }

    /// Returns the name of the tunnel's WireGuard device.
    pub fn device(&self) -> &str {
        &self.device
    }

    /// The public key that remote nodes need.
    #[boxed]
    pub async fn public_key(&self) -> Result<String> {
        wireguard::public_key(&self.options.key_file).await
    }

    /// Installs the nftables rules, and an `unreachable` route for each CIDR in `closed`, which includes the
    /// CIDRs of the plan's clusters. Does not require WireGuard.
    #[boxed]
    pub async fn guard(&self, plan: &Plan, closed: &BTreeSet<IpNet>) -> Result<()> {
        let routed = routes::refuse_clusters(closed.clone()).await;
        let rules = nft::rules(&self.options, &self.device, plan);
        let loaded = self.rules.lock().take();
        if loaded.as_ref() != Some(&rules) {
            self.table.change(&rules).await?;
        }
        *self.rules.lock() = Some(rules);
        routed
    }

    /// Sets up the WireGuard device with its peers and routes. Call it after [`Tunnel::guard`]. If
    /// `tries_next` is set, peers without a WireGuard session switch to their next endpoint.
    #[boxed]
    pub async fn connect(&self, plan: &Plan, tries_next: bool) -> Result<()> {
        self.index.store(0, Ordering::Relaxed);
        // Cap the MTU at the Ethernet default, because jumbo frames do not cross the routers between sites.
        let mtu = underlay::mtu_of(&self.options.node_addresses).await?;
        let mtu = mtu.map(|mtu| mtu.min(wireguard::DEFAULT_MTU));
        let index = wireguard::ensure(DEVICE, plan.own_cidrs.clone(), mtu).await?;
        self.index.store(index, Ordering::Relaxed);
        let device = Device { name: &self.device, port: PORT, key_file: &self.options.key_file };
        device.configure(|current| plan.peers(current, tries_next)).await?;
        routes::route_clusters(index, plan.cluster_cidrs.clone()).await
    }

    /// Waits until another program changes the rules or the device disappears, as when `wireguard-go` exits.
    /// Cancel-safe.
    #[boxed]
    pub async fn changed_externally(&self) {
        let vanished = async {
            loop {
                tokio::time::sleep(limits::PROBE_INTERVAL).await;
                let index = self.index.load(Ordering::Relaxed);
                if index != 0 && nix::net::if_::if_nametoindex(self.device.as_str()) != Ok(index) {
                    return;
                }
            }
        };
        tokio::select! {
            () = self.table.changed_by_others() => *self.rules.lock() = None,
            () = vanished => {}
        }
    }

    /// Removes the WireGuard device, the nftables rules and the routes. Keeps the `unreachable` routes that
    /// block the CIDRs in `closed`.
    #[boxed]
    pub async fn remove(&self, closed: &BTreeSet<IpNet>) -> Result<()> {
        self.index.store(0, Ordering::Relaxed);
        *self.rules.lock() = None;
        links::delete(self.device.clone()).await?;
        routes::refuse_clusters(closed.clone()).await?;
        self.table.change(&nftables::removal(&self.options.table)).await.map_err(Error::from)
    }
}
