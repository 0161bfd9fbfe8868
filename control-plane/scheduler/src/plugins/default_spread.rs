//! PodTopologySpread, where a pod states no constraints of its own: pods of the same controller keep apart, on nodes and in zones.

use std::collections::HashMap;

use super::{Local, Normalize, Prepared, Reason};
use crate::{
    cluster::{Cluster, Node, Slot},
    pod::Requirements,
    storage::Storage,
};

/// Label of a node's zone.
pub const ZONE: &str = "topology.kubernetes.io/zone";

/// Prefers nodes with fewer pods of the same controller.
pub struct NodeSpread;

impl Local for NodeSpread {
    fn name(&self) -> &'static str {
        "PodTopologySpread"
    }

    fn score(&self, pod: &Requirements, node: &Node) -> Option<i64> {
        if pod.controller.is_empty() || !pod.spread.is_empty() {
            return None;
        }
        Some(siblings(node, &pod.controller))
    }

    fn normalize(&self) -> Normalize {
        Normalize::Less
    }
}

fn siblings(node: &Node, controller: &str) -> i64 {
    let count = node.siblings.get(controller).copied().unwrap_or(0);
    i64::try_from(count).unwrap_or(i64::MAX)
}

/// Prefers zones with fewer pods of the same controller.
pub struct ZoneSpread {
    controller: String,
}

impl ZoneSpread {
    /// Has an opinion only if there are zones.
    pub fn prepare(pod: &Requirements, cluster: &Cluster) -> Option<Self> {
        let applies = !pod.controller.is_empty() && pod.spread.is_empty();
        (applies && cluster.has_zones()).then(|| Self { controller: pod.controller.clone() })
    }
}

impl Prepared for ZoneSpread {
    fn name(&self) -> &'static str {
        "PodTopologySpread"
    }

    fn filter(&self, _node: &Node, _storage: &Storage) -> Option<Reason> {
        None
    }

    fn score(&self, feasible: &[Slot], cluster: &Cluster) -> Option<Vec<i64>> {
        let mut zones: HashMap<&str, i64> = HashMap::new();
        for node in &cluster.nodes {
            if let Some(zone) = &node.zone {
                *zones.entry(zone).or_default() += siblings(node, &self.controller);
            }
        }
        // A node without a zone is as good as the worst.
        let most = zones.values().copied().max().unwrap_or(0);
        let crowd =
            |slot: &Slot| cluster.nodes[*slot].zone.as_ref().map_or(most, |zone| zones[zone.as_str()]);
        let mut scores: Vec<i64> = feasible.iter().map(crowd).collect();
        Normalize::Less.apply(&mut scores);
        Some(scores)
    }
}
