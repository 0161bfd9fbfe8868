//! NodePorts: prevents host port conflicts.

use super::{Local, Reason};
use crate::{cluster::Node, pod::Requirements};

/// Rejects nodes on which a requested host port is in use.
pub struct NodePorts;

impl Local for NodePorts {
    fn reads_only_local_class(&self) -> bool {
        true
    }

    fn filter(&self, pod: &Requirements, node: &Node, reasons: &mut Vec<Reason>) {
        let taken = |wanted| node.host_ports.iter().any(|used| used.conflicts(wanted));
        if pod.host_ports.iter().any(taken) {
            reasons.push(Reason::resolvable("node(s) didn't have free ports for the requested pod ports"));
        }
    }
}
