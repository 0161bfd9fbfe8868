//! Annotations that node agents and the node lifecycle controller use to detect failed nodes before their
//! Leases expire.

use std::{fmt, net::SocketAddr};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::volumes::annotation;

/// Node Lease annotation set by the controller: the neighbors to probe, as comma-separated
/// `name=address:port` entries.
pub const ASSIGNED: &str = "kontiki.io/neighbors";
/// Annotation in which a node lists its unresponsive neighbors by name, on its own Lease. Nodes without this
/// annotation do not participate in neighbor probing.
pub const UNREACHABLE: &str = "kontiki.io/unreachable";
/// Node annotation set by the controller. The node renews its Lease immediately when the value changes.
pub const HEARTBEAT_REQUESTED: &str = "kontiki.io/heartbeat-requested";
/// Number of neighbors that each node probes. With four, a dead node almost always has two live observers
/// even if 10% of nodes fail.
pub const COUNT: usize = 4;

/// A node that another node probes for liveness.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Neighbor {
    /// The node name.
    pub name: String,
    /// The node agent's address.
    pub address: SocketAddr,
}

impl fmt::Display for Neighbor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.name, self.address)
    }
}

/// Returns the neighbors that a node should probe, as listed on its Lease.
pub fn assigned(lease: &ObjectMeta) -> Vec<Neighbor> {
    let parse = |entry: &str| {
        let (name, address) = entry.split_once('=')?;
        Some(Neighbor { name: name.to_owned(), address: address.parse().ok()? })
    };
    annotation(lease, ASSIGNED).unwrap_or_default().split(',').take(COUNT).filter_map(parse).collect()
}
