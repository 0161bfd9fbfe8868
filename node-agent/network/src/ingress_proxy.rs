//! The network identity of the ingress proxy, which is a host process on each node and not a pod.
//!
//! Network policies identify pods by IP address, so the proxy's connections to pods get a unique source
//! address: the network address of the node's pod CIDR. The node IP is unsuitable because NodePort traffic
//! also uses it.

use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// The properties that identify the proxy's packets.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct IngressProxy {
    /// The proxy's UID.
    pub user: u32,
    /// The `SO_PRIORITY` that marks the ingress proxy's sockets whose traffic gets its dedicated source
    /// address. The proxy's other sockets use a node address.
    pub priority: u8,
}

impl IngressProxy {
    /// The proxy's address on the node that has this pod CIDR.
    pub fn address(pod_cidr: &IpNet) -> IpAddr {
        pod_cidr.network()
    }
}
