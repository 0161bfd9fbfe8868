//! The nftables table of a node's pods, and the host ports that must survive when it is rewritten.

use std::collections::BTreeMap;
use std::net::IpAddr;

use parking_lot::Mutex;
use tracing::warn;

use super::{Options, PortMapping, Result, links, nft};
use crate::{Family, conntrack, nftables::Table};

#[derive(Debug)]
pub struct PodTable {
    options: Options,
    table: Table,
    /// The nftables transaction that installs each pod's host ports, by pod ID.
    host_ports: Mutex<BTreeMap<String, String>>,
    /// Held while the kernel and `host_ports` may disagree.
    changing: tokio::sync::Mutex<()>,
}

impl PodTable {
    pub fn new(options: Options) -> Self {
        let table = Table::new(None, &options.table());
        Self { options, table, host_ports: Mutex::default(), changing: tokio::sync::Mutex::default() }
    }

    /// Applies a transaction that may delete the table, and adds all host ports to it.
    pub async fn write(&self, mut transaction: String) -> Result<()> {
        let _changing = self.changing.lock().await;
        transaction.extend(self.host_ports.lock().values().map(String::as_str));
        self.change(&transaction).await
    }

    pub async fn change(&self, transaction: &str) -> Result<()> {
        Ok(self.table.change(transaction).await?)
    }

    pub async fn changed_by_others(&self) {
        self.table.changed_by_others().await;
    }

    pub fn has_ports(&self, id: &str) -> bool {
        self.host_ports.lock().contains_key(id)
    }

    pub async fn unmap_ports(&self, id: &str) -> Result<()> {
        let _changing = self.changing.lock().await;
        self.table.change(&nft::port_removal(&self.options, id)).await?;
        self.host_ports.lock().remove(id);
        Ok(())
    }

    pub fn adopt_ports(&self, id: &str, addresses: &[IpAddr], mappings: &[PortMapping]) {
        if !mappings.is_empty() {
            self.host_ports
                .lock()
                .insert(id.to_owned(), nft::port_rules(&self.options, id, addresses, mappings));
        }
    }

    pub async fn map_ports(&self, id: &str, addresses: &[IpAddr], mappings: &[PortMapping]) -> Result<()> {
        if mappings.is_empty() {
            return Ok(());
        }
        let _changing = self.changing.lock().await;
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
}
