//! Redirects port 53 of the cluster DNS address to the port on which the server listens.
//!
//! A socket on port 53 of any local address conflicts with a name server that listens on all addresses, such
//! as dnsmasq on the host or Pi-hole in a `hostNetwork` pod.
//!
//! The port is rewritten statelessly, after all input filters and before all output filters. Unlike with DNAT,
//! network policies and host firewalls therefore see port 53, and no conntrack entry can become stale.

use std::{
    io,
    net::{IpAddr, UdpSocket},
    os::fd::AsRawFd,
};

use async_recursion::async_recursion as boxed;
use nix::{errno::Errno, libc};

use crate::{
    Family, Outages,
    nftables::{self, Table, Transaction},
    outages::restore,
};

/// The port to listen on. It is below the ranges of node ports and ephemeral ports.
pub const PORT: u16 = 10_253;

/// Lets the server's socket receive redirected queries. They have no UDP checksum, which IPv6 rejects by
/// default.
#[expect(unsafe_code, reason = "neither nix nor rustix has UDP_NO_CHECK6_RX")]
pub fn accept_queries(socket: &UdpSocket) -> io::Result<()> {
    if socket.local_addr()?.is_ipv4() {
        return Ok(());
    }
    let (fd, on): (_, libc::c_int) = (socket.as_raw_fd(), 1);
    let length = size_of_val(&on) as libc::socklen_t;
    // SAFETY: the descriptor is borrowed, and the pointer and length describe `on`, which outlives the call.
    Errno::result(unsafe {
        libc::setsockopt(fd, libc::IPPROTO_UDP, libc::UDP_NO_CHECK6_RX, (&raw const on).cast(), length)
    })?;
    Ok(())
}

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
        nft.rule(&format!("queries {ip} daddr {address} tcp dport 53 tcp dport set {PORT}"));
        // These raw writes set the port and clear the checksum, which a query from this machine does not
        // need. `udp dport set` loses queries: with nft 1.0.6, those without a checksum; with 1.1.3, longer
        // ones whose checksum is not offloaded.
        nft.rule(&format!("queries {ip} daddr {address} udp dport 53 @th,16,16 set {PORT} @th,48,16 set 0"));
        for protocol in ["udp", "tcp"] {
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
