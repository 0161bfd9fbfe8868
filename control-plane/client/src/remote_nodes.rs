//! Network information about nodes in the other clusters of a cluster set.
//!
//! The list of remote nodes is stored in one ConfigMap, so the only cost to a standalone cluster is one idle
//! watch per node. Nodes take part in the cluster set network while the ConfigMap exists.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use api::protected::{Protected, REMOTE_NODES};
use ipnet::IpNet;
use k8s_openapi::{api::core::v1::ConfigMap, apimachinery::pkg::apis::meta::v1::ObjectMeta};
use serde::{Deserialize, Serialize};

/// The namespace of the ConfigMap that lists remote clusters' nodes.
pub const NAMESPACE: &str = REMOTE_NODES.namespace;
/// The name of the ConfigMap. It has one key per remote cluster, with a [`Cluster`] in JSON.
pub const NAME: &str = REMOTE_NODES.name;
/// Node annotation set by the agent: its base64-encoded WireGuard public key for cross-cluster traffic.
pub const PUBLIC_KEY: &str = "multicluster.kontiki.io/wireguard-public-key";
/// Node annotation set by an administrator: comma-separated `address` or `address:port` endpoints at which
/// other clusters reach the node.
pub const ENDPOINT: &str = "multicluster.kontiki.io/wireguard-endpoint";
/// The Node condition type that reports whether the node's cluster set tunnel is set up.
pub const CONDITION: &str = "ClusterSetNetworkReady";
/// The UDP port of the cross-cluster WireGuard tunnel, one above the in-cluster WireGuard port.
pub const PORT: u16 = api::listeners::CLUSTER_SET.port;
/// Identifies the source cluster of an imported EndpointSlice.
pub const SOURCE_CLUSTER: &str = "multicluster.kubernetes.io/source-cluster";

/// The other clusters, by name.
pub type Clusters = BTreeMap<String, Cluster>;

/// A remote cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    /// The pod CIDRs of the whole cluster.
    #[serde(rename = "podCIDRs")]
    pub pod_cidrs: Vec<IpNet>,
    /// The cluster's nodes. Their pod CIDRs are within the cluster's and do not overlap.
    pub nodes: Vec<RemoteNode>,
}

/// A node of another cluster, as a WireGuard peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RemoteNode {
    /// The base64-encoded WireGuard public key.
    pub public_key: String,
    /// The endpoints at which the node may be reachable, ordered from most to least likely to work.
    #[serde(default)]
    pub endpoints: Vec<SocketAddr>,
    /// The node's pod CIDRs, at most one per IP family.
    #[serde(rename = "podCIDRs")]
    pub pod_cidrs: Vec<IpNet>,
}

/// Parses the clusters in the ConfigMap, skipping malformed entries.
pub fn read(map: &Protected<ConfigMap>) -> Clusters {
    let entries = map.data.iter().flatten();
    entries.filter_map(|(name, text)| Some((name.clone(), api::json::from_str(text).ok()?))).collect()
}

/// The ConfigMap for these clusters.
pub fn config_map(clusters: &Clusters) -> ConfigMap {
    let json = |cluster: &Cluster| serde_json::to_string(cluster).expect("addresses and strings are JSON");
    ConfigMap {
        metadata: ObjectMeta {
            namespace: Some(NAMESPACE.into()),
            name: Some(NAME.into()),
            ..ObjectMeta::default()
        },
        data: Some(clusters.iter().map(|(name, cluster)| (name.clone(), json(cluster))).collect()),
        ..ConfigMap::default()
    }
}

/// The pods in other clusters that a node can reach. The node's proxies do not send traffic to any other
/// remote pods.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reachability {
    /// The pod CIDRs of the other clusters.
    pub clusters: BTreeSet<IpNet>,
    /// The pod CIDRs of the remote nodes that answer probes. They do not overlap.
    pub responsive: BTreeSet<IpNet>,
    /// The names of clusters whose pod CIDRs overlap with local addresses. These CIDRs are not routed into
    /// the tunnel. Endpoints in these clusters are therefore never used, because packets sent to them would
    /// reach the wrong machines unencrypted.
    pub refused: BTreeSet<String>,
}

impl Reachability {
    /// Whether the address is in another cluster and not on a node that responds to probes.
    pub fn is_unreachable(&self, address: IpAddr) -> bool {
        let has = |cidrs: &BTreeSet<IpNet>| {
            cidrs.range(..=IpNet::from(address)).next_back().is_some_and(|cidr| cidr.contains(&address))
        };
        has(&self.clusters) && !has(&self.responsive)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_remote_addresses_without_an_answering_node_are_unreachable() {
        let cidrs = |all: &[&str]| all.iter().map(|cidr| cidr.parse().unwrap()).collect();
        let reachability = Reachability {
            clusters: cidrs(&["10.1.0.0/16", "10.3.0.0/16", "fd01::/48"]),
            responsive: cidrs(&["10.1.0.0/24", "10.1.2.0/24", "fd01:0:0:1::/64"]),
            ..Reachability::default()
        };
        for (address, expect) in [
            ("10.0.0.5", false),
            ("10.1.0.0", false),
            ("10.1.1.5", true),
            ("10.1.2.255", false),
            ("10.2.0.5", false),
            ("10.3.0.5", true),
            ("fd00::5", false),
            ("fd01::5", true),
            ("fd01:0:0:1::5", false),
        ] {
            assert_eq!(reachability.is_unreachable(address.parse().unwrap()), expect, "{address}");
        }
    }
}
