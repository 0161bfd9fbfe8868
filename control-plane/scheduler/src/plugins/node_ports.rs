//! NodePorts: prevents host port conflicts.

use super::{Local, Reason};
use crate::{
    cluster::Node,
    pod::{HostPort, Requirements},
};

/// Rejects nodes on which a requested host port is in use.
pub struct NodePorts;

impl Local for NodePorts {
    fn reads_only_local_class(&self) -> bool {
        true
    }

    fn filter(&self, pod: &Requirements, node: &Node, reasons: &mut Vec<Reason>) {
        if !node.host_ports.is_empty() && pod.host_ports.iter().any(|wanted| is_taken(node, wanted)) {
            reasons.push(Reason::resolvable("node(s) didn't have free ports for the requested pod ports"));
        }
    }
}

/// Looks up both wildcard addresses and the wanted one. The empty address sorts first, so its lookup also
/// finds any use that conflicts with a wanted wildcard.
fn is_taken(node: &Node, wanted: &HostPort) -> bool {
    ["", "0.0.0.0", &wanted.ip].into_iter().any(|ip| {
        let from = HostPort { protocol: wanted.protocol.clone(), port: wanted.port, ip: ip.to_owned() };
        node.host_ports.range(from..).next().is_some_and(|(used, _)| used.conflicts(wanted))
    })
}
