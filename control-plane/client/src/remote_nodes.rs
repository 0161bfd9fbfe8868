//! What nodes know of the nodes in the other clusters of their cluster set.
//!
//! It is one ConfigMap, so a cluster that never joined pays for one idle watch on each node. A node takes part while the ConfigMap exists.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use api::protected::{Protected, REMOTE_NODES};
use ipnet::IpNet;
use k8s_openapi::{api::core::v1::ConfigMap, apimachinery::pkg::apis::meta::v1::ObjectMeta};
use serde::{Deserialize, Serialize};

/// The namespace of the ConfigMap.
pub const NAMESPACE: &str = REMOTE_NODES.namespace;
/// Its name. It has one key for each other cluster, with a [`Cluster`] in JSON.
pub const NAME: &str = REMOTE_NODES.name;
/// On a Node, written by its agent: its WireGuard public key for other clusters, in base64.
pub const PUBLIC_KEY: &str = "multicluster.kontiki.io/wireguard-public-key";
/// On a Node, written by an administrator: where other clusters reach it, as `address` or `address:port` with commas between them.
pub const ENDPOINT: &str = "multicluster.kontiki.io/wireguard-endpoint";
/// The type of the Node condition that says whether the node's tunnel is set up.
pub const CONDITION: &str = "ClusterSetNetworkReady";
/// The UDP port of the tunnel. The one below is for WireGuard within a cluster.
pub const PORT: u16 = api::listeners::CLUSTER_SET.port;
/// On an imported EndpointSlice: the name of the cluster that its endpoints are in.
pub const SOURCE_CLUSTER: &str = "multicluster.kubernetes.io/source-cluster";

/// The other clusters, by name.
pub type Clusters = BTreeMap<String, Cluster>;

/// Another cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    /// The pod CIDRs of the whole cluster.
    #[serde(rename = "podCIDRs")]
    pub pod_cidrs: Vec<IpNet>,
    /// Its nodes. Their pod CIDRs are within those of the cluster, and do not overlap.
    pub nodes: Vec<RemoteNode>,
}

/// A node of another cluster, as a WireGuard peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RemoteNode {
    /// Its public key, in base64.
    pub public_key: String,
    /// Where it may be reached, the most likely first.
    #[serde(default)]
    pub endpoints: Vec<SocketAddr>,
    /// At most one of each family.
    #[serde(rename = "podCIDRs")]
    pub pod_cidrs: Vec<IpNet>,
}

/// The clusters in the ConfigMap. One that cannot be read is left out.
pub fn read(map: &Protected<ConfigMap>) -> Clusters {
    let entries = map.data.iter().flatten();
    entries.filter_map(|(name, text)| Some((name.clone(), serde_json::from_str(text).ok()?))).collect()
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

/// Which pods of other clusters one node reaches. Its proxies avoid the others.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reachability {
    /// The pod CIDRs of the other clusters.
    pub clusters: BTreeSet<IpNet>,
    /// The pod CIDRs of the remote nodes that answer probes. They do not overlap.
    pub answering: BTreeSet<IpNet>,
    /// The names of the clusters whose pod CIDRs overlap with addresses here. They are not routed into the tunnel, so their endpoints are
    /// never used: the packets would go to other machines, unencrypted.
    pub refused: BTreeSet<String>,
}

impl Reachability {
    /// Whether the address is in another cluster, and not on a node that answers.
    pub fn is_unreachable(&self, address: IpAddr) -> bool {
        let has = |cidrs: &BTreeSet<IpNet>| {
            cidrs.range(..=IpNet::from(address)).next_back().is_some_and(|cidr| cidr.contains(&address))
        };
        has(&self.clusters) && !has(&self.answering)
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
            answering: cidrs(&["10.1.0.0/24", "10.1.2.0/24", "fd01:0:0:1::/64"]),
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
