//! The annotations by which node agents and the node lifecycle controller find dead nodes before their Leases expire.

use std::{fmt, net::SocketAddr};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

/// On a node's Lease, written by the controller: the nodes that it probes, as `name=address:port` with commas between them.
pub const ASSIGNED: &str = "kontiki.io/neighbors";
/// On a node's Lease, written by the node: the names of those that have stopped answering. A node without it takes no part.
pub const UNREACHABLE: &str = "kontiki.io/unreachable";
/// On a Node, written by the controller. The node renews its Lease at once when the value changes.
pub const HEARTBEAT_REQUESTED: &str = "kontiki.io/heartbeat-requested";
/// Nodes that each node probes. With four, a dead node nearly always has two live observers when a tenth of all are lost.
pub const COUNT: usize = 4;

/// A node that is probed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Neighbor {
    /// The name of its Node.
    pub name: String,
    /// Where its agent listens.
    pub address: SocketAddr,
}

impl fmt::Display for Neighbor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.name, self.address)
    }
}

/// The neighbors that a Lease assigns to its node.
pub fn assigned(lease: &ObjectMeta) -> Vec<Neighbor> {
    let parse = |entry: &str| {
        let (name, address) = entry.split_once('=')?;
        Some(Neighbor { name: name.to_owned(), address: address.parse().ok()? })
    };
    annotation(lease, ASSIGNED).unwrap_or_default().split(',').take(COUNT).filter_map(parse).collect()
}

/// The value of an annotation.
pub fn annotation<'a>(meta: &'a ObjectMeta, name: &str) -> Option<&'a str> {
    meta.annotations.as_ref()?.get(name).map(String::as_str)
}
