//! Eviction rate limits by zone.
//!
//! Derives a zone's eviction rate from its share of lost nodes, following upstream. Performs no I/O.

use std::time::Duration;

use k8s_openapi::api::core::v1::Node;

use crate::NodeEviction;

/// Label that excludes a node from its zone's health calculation.
const EXCLUDE_DISRUPTION: &str = "node.kubernetes.io/exclude-disruption";

/// Returns the node's region and zone. Nodes without these labels form one zone.
pub(super) fn of(node: &Node) -> (&str, &str) {
    let label = |beta: &str, stable: &str| {
        let labels = node.metadata.labels.as_ref()?;
        labels.get(beta).or_else(|| labels.get(stable)).map(String::as_str)
    };
    (
        label("failure-domain.beta.kubernetes.io/region", "topology.kubernetes.io/region")
            .unwrap_or_default(),
        label("failure-domain.beta.kubernetes.io/zone", "topology.kubernetes.io/zone").unwrap_or_default(),
    )
}

pub(super) fn is_counted(node: &Node) -> bool {
    node.metadata.labels.as_ref().is_none_or(|labels| !labels.contains_key(EXCLUDE_DISRUPTION))
}

/// The total and lost node counts of a zone or the cluster.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct NodeCounts {
    pub(super) nodes: usize,
    pub(super) lost: usize,
}

/// A zone's disruption state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Disruption {
    /// Individual nodes have failed, or one whole zone while others are healthy. Pods are evicted at the
    /// normal rate.
    None,
    /// Most nodes are lost, which suggests a network failure.
    Partial,
    /// All nodes in all zones are lost, which suggests a control plane failure.
    Full,
}

impl NodeCounts {
    pub(super) fn add(&mut self, is_lost: bool) {
        self.nodes += 1;
        self.lost += usize::from(is_lost);
    }

    pub(super) fn is_all_lost(self) -> bool {
        self.nodes > 0 && self.lost == self.nodes
    }

    pub(super) fn disruption(self, cluster: Self, options: &NodeEviction) -> Disruption {
        let is_unhealthy =
            self.lost > 2 && self.lost as f64 / self.nodes as f64 >= options.unhealthy_zone_threshold;
        match () {
            () if cluster.is_all_lost() => Disruption::Full,
            () if is_unhealthy && !self.is_all_lost() => Disruption::Partial,
            () => Disruption::None,
        }
    }

    /// Returns the zone's eviction rate in nodes per second.
    pub(super) fn rate(self, cluster: Self, options: &NodeEviction) -> f64 {
        match self.disruption(cluster, options) {
            Disruption::None => options.rate,
            Disruption::Partial if self.nodes > options.large_cluster_size_threshold => {
                options.secondary_rate
            }
            Disruption::Partial | Disruption::Full => 0.0,
        }
    }
}

/// A token bucket. It starts empty, so that leader changes do not increase the eviction rate.
#[derive(Default)]
pub(super) struct Limiter {
    tokens: f64,
}

impl Limiter {
    /// Adds the tokens earned at `rate` during the interval `step`. The bucket holds at most that many
    /// tokens, or one token if that is more.
    pub(super) fn refill(&mut self, rate: f64, step: Duration) {
        let earned = rate * step.as_secs_f64();
        self.tokens = if rate > 0.0 { (self.tokens + earned).min(earned.max(1.0)) } else { 0.0 };
    }

    pub(super) fn take(&mut self) -> bool {
        let has_token = self.tokens >= 1.0;
        if has_token {
            self.tokens -= 1.0;
        }
        has_token
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_follows_the_share_of_lost_nodes_and_the_size_of_the_zone() {
        // Each case is (lost nodes in the zone, total nodes in the zone, healthy nodes elsewhere, expected
        // rate).
        let cases = [
            (1, 60, 0, 0.1),
            (32, 60, 0, 0.1),
            (33, 60, 0, 0.01),
            (55, 100, 0, 0.01),
            (48, 51, 0, 0.01),
            (48, 50, 0, 0.0),
            (3, 5, 100, 0.0),
            (2, 3, 0, 0.1),
            (60, 60, 1, 0.1),
            (60, 60, 0, 0.0),
            (0, 0, 0, 0.1),
        ];
        for (lost, nodes, elsewhere, expect) in cases {
            let cluster = NodeCounts { nodes: nodes + elsewhere, lost };
            assert_eq!(
                NodeCounts { nodes, lost }.rate(cluster, &NodeEviction::default()),
                expect,
                "{lost} of {nodes}"
            );
        }
    }
}
