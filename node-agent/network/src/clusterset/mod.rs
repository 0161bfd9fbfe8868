//! The tunnel from one node to the nodes of the other clusters in its cluster set.
//!
//! ```text
//!   pod 10.1.0.2 ── node ── kontiki-mc ══ WireGuard, UDP 51823 ══ kontiki-mc ── remote node ── pod 10.2.0.2
//! ```
//!
//! The device is independent of how the nodes of one cluster are connected. The pod CIDRs of the other clusters are routed into it, and it
//! drops what it has no key for. Pods keep their addresses; everything else is sent from the node's gateway address.
//!
//! It fails closed (invariant N3): rules keep these packets off every other interface, and unreachable routes do so while the rules are
//! gone. What comes out of the device reaches only the pods of this node. [`Probes`] tell which remote nodes answer.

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

/// Name of the device, see [`wireguard::device_name`].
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

/// The device, routes and rules of one node. They outlive the process.
#[derive(Debug)]
pub struct Tunnel {
    options: Options,
    device: String,
    table: Table,
    /// The rules that are in the kernel, if that is known.
    rules: Mutex<Option<String>>,
    /// The interface index of the device when it was last set up; 0 for none.
    index: AtomicU32,
}

impl Tunnel {
    /// For the network namespace of the calling thread. Nothing is changed in the kernel yet.
    pub fn new(options: Options) -> Self {
        let (table, device) = (Table::new(None, &options.table), wireguard::device_name(DEVICE));
        Self { options, device, table, rules: Mutex::default(), index: AtomicU32::default() }
    }

    /// Name of the device.
    pub fn device(&self) -> &str {
        &self.device
    }

    /// The public key that remote nodes need.
    #[boxed]
    pub async fn public_key(&self) -> Result<String> {
        wireguard::public_key(&self.options.key_file).await
    }

    /// Makes the rules, and the unreachable routes for `closed`, which includes the clusters of the plan. This needs no WireGuard.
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

    /// Makes the device with its peers and routes, after [`Tunnel::guard`]. With `tries_next`, peers without a session get the next
    /// of their endpoints.
    #[boxed]
    pub async fn connect(&self, plan: &Plan, tries_next: bool) -> Result<()> {
        self.index.store(0, Ordering::Relaxed);
        // Jumbo frames end at the site's router.
        let mtu = underlay::mtu_of(&self.options.node_addresses).await?;
        let mtu = mtu.map(|mtu| mtu.min(wireguard::USUAL_MTU));
        let index = wireguard::ensure(DEVICE, plan.own_cidrs.clone(), mtu).await?;
        self.index.store(index, Ordering::Relaxed);
        let device = Device { name: &self.device, port: PORT, key_file: &self.options.key_file };
        device.configure(|current| plan.peers(current, tries_next)).await?;
        routes::route_clusters(index, plan.cluster_cidrs.clone()).await
    }

    /// Waits until another program has changed the rules, or the device is gone, as when `wireguard-go` has died. Cancel-safe.
    #[boxed]
    pub async fn disturbed(&self) {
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

    /// Removes the device, the rules, and all routes but the unreachable ones for `closed`.
    #[boxed]
    pub async fn remove(&self, closed: &BTreeSet<IpNet>) -> Result<()> {
        self.index.store(0, Ordering::Relaxed);
        *self.rules.lock() = None;
        links::delete(self.device.clone()).await?;
        routes::refuse_clusters(closed.clone()).await?;
        self.table.change(&nftables::removal(&self.options.table)).await.map_err(Error::from)
    }
}
