//! Redirects port 53 of the cluster DNS address to the port on which the server listens.
//!
//! A socket on port 53 of any local address conflicts with a name server that listens on all addresses, such
//! as dnsmasq on the host or Pi-hole in a `hostNetwork` pod.
//!
//! The port is rewritten statelessly, after all input filters and before all output filters. Unlike with DNAT,
//! network policies and host firewalls therefore see port 53, and no conntrack entry can become stale.

use std::net::IpAddr;

use async_recursion::async_recursion as boxed;

use crate::{
    Family, Outages,
    nftables::{self, Table, Transaction},
    outages::restore,
};

/// The port to listen on. It is below the ranges of node ports and ephemeral ports.
pub const PORT: u16 = 10_253;

/// The redirection rules of one node.
#[derive(Debug)]
pub struct DnsRedirect {
    name: String,
    table: Table,
}

impl DnsRedirect {
    /// Creates a handle for the table of the node `instance`.
    pub fn new(instance: &str) -> Self {
        let name = format!("kontiki-dns-{instance}");
        Self { table: Table::new(None, &name), name }
    }

    /// Loads the rules, and restores them whenever another program changes them. Never returns.
    #[boxed]
    pub async fn maintain(&self, address: IpAddr, outages: &Outages) {
        let rules = self.rules(address);
        // A transparent proxy, such as Cilium's for DNS policies, must see the original port. The mark
        // distinguishes intercepted queries from those that merely match a host's socket on all addresses.
        let exemption =
            format!("insert rule inet {} queries mark != 0 socket transparent 1 accept", self.name);
        let preferred = format!("{rules}{exemption}\n");
        // The exemption needs `nft_socket`, which is optional.
        let load = || async {
            match self.table.change(&preferred).await {
                Ok(()) => Ok(()),
                Err(_) => self.table.change(&rules).await,
            }
        };
        loop {
            restore("cluster DNS rules", outages, load).await;
            self.table.changed_by_others().await;
        }
    }

    /// Removes the rules. Succeeds if there are none.
    #[boxed]
    pub async fn remove(&self) -> Result<(), nftables::Error> {
        self.table.change(&nftables::removal(&self.name)).await
    }

    fn rules(&self, address: IpAddr) -> String {
        let (ip, mut nft) = (Family::of(address).nft(), Transaction::new("inet", &self.name));
        nft.text = nftables::removal(&self.name);
        nft.push("add table", "");
        nft.reset_chain("queries", "filter hook input priority 1000");
        nft.reset_chain("responses", "filter hook output priority -1000");
        for protocol in ["udp", "tcp"] {
            nft.rule(&format!(
                "queries {ip} daddr {address} {protocol} dport 53 {protocol} dport set {PORT}"
            ));
            nft.rule(&format!(
                "responses {ip} saddr {address} {protocol} sport {PORT} {protocol} sport set 53"
            ));
        }
        // A CNI plugin's host port 53 would capture every local address. Translating the address to itself
        // makes the kernel skip later NAT chains.
        for hook in ["prerouting", "output"] {
            nft.reset_chain(hook, &format!("nat hook {hook} priority -102"));
            nft.rule(&format!("{hook} {ip} daddr {address} dnat {ip} to {address}"));
        }
        nft.text
    }
}
