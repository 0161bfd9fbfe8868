//! Simulates adding and removing pods on a node. Dropping the trial reverts all changes.

use std::sync::Arc;

use crate::{
    cluster::{Cluster, Node, Slot},
    framework::{Move, Reason},
    pod::Pod,
    registry::Active,
};

/// Evaluates an incoming pod against a temporarily modified node.
pub(crate) struct Trial<'a> {
    pub(crate) incoming: &'a Pod,
    slot: Slot,
    cluster: &'a mut Cluster,
    global: &'a mut [Active],
    before: Node,
    /// The pods added (1) or removed (-1).
    moved: Vec<(Arc<Pod>, i64)>,
}

impl<'a> Trial<'a> {
    /// Starts a trial. `global` is the plugin state prepared for the incoming pod.
    pub(crate) fn new(
        incoming: &'a Pod,
        slot: Slot,
        cluster: &'a mut Cluster,
        global: &'a mut [Active],
    ) -> Self {
        let before = cluster.nodes[slot].clone();
        Self { incoming, slot, cluster, global, before, moved: Vec::new() }
    }

    pub(crate) fn node(&self) -> &Node {
        &self.cluster.nodes[self.slot]
    }

    pub(crate) fn place(&mut self, other: &Arc<Pod>) {
        if !self.node().pods.contains_key(&other.uid) {
            self.cluster.nodes[self.slot].place(Arc::clone(other));
            self.shift(other, 1);
            self.moved.push((Arc::clone(other), 1));
        }
    }

    pub(crate) fn displace(&mut self, other: &Arc<Pod>) {
        if self.node().pods.contains_key(&other.uid) {
            self.cluster.nodes[self.slot].displace(&other.uid);
            self.shift(other, -1);
            self.moved.push((Arc::clone(other), -1));
        }
    }

    fn shift(&mut self, other: &Pod, by: i64) {
        let moved = Move {
            incoming: &self.incoming.requirements,
            other: &other.requirements,
            node: &self.cluster.nodes[self.slot],
            namespaces: &self.cluster.namespaces,
            by,
        };
        self.global.iter_mut().for_each(|plugin| plugin.shift(&moved));
    }

    /// Runs the prepared filters and returns the first rejection.
    pub(crate) fn refusal(&self) -> Option<Reason> {
        self.global.iter().find_map(|plugin| plugin.filter(self.node(), self.cluster))
    }
}

impl Drop for Trial<'_> {
    fn drop(&mut self) {
        // Do not revert during a panic: the plugins are dropped anyway, and a second panic would abort the
        // process.
        if !std::thread::panicking() {
            for (other, by) in std::mem::take(&mut self.moved) {
                self.shift(&other, -by);
            }
        }
        self.cluster.nodes[self.slot] = std::mem::take(&mut self.before);
    }
}
