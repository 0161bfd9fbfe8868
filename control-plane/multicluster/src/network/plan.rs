//! Selects the local nodes to publish, and validates those of other clusters. Performs no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use client::remote_nodes::{self, ENDPOINT, PORT, PUBLIC_KEY, RemoteNode};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;

use super::limits;
use crate::Cluster;

/// Returns the nodes that have a WireGuard key and pod CIDRs, oldest first.
pub fn own_nodes(mut nodes: Vec<Arc<Node>>) -> Vec<RemoteNode> {
    nodes.sort_by_key(|node| node.metadata.creation_timestamp.as_ref().map(|time| time.0));
    let mut own: Vec<_> = nodes.iter().filter_map(|node| own_node(node)).collect();
    if own.len() > limits::CLUSTER_NODES_MAX {
        let limit = limits::CLUSTER_NODES_MAX;
        tracing::warn!(limit, "too many nodes to publish; other clusters cannot reach the newest ones");
        own.truncate(limit);
    }
    own
}

/// Builds a node's entry. Endpoints come from the annotation if set, and otherwise from its external and then
/// internal addresses.
fn own_node(node: &Node) -> Option<RemoteNode> {
    let annotations = node.metadata.annotations.as_ref()?;
    // Nodes write their own keys, and an invalid one must not make the hub reject the whole list.
    let public_key = annotations.get(PUBLIC_KEY).filter(|key| is_key(key))?.clone();
    let pod_cidrs = node.spec.as_ref()?.pod_cidrs.as_ref()?.iter().filter_map(|cidr| cidr.parse().ok());
    let addresses = |kind: &'static str| {
        let all = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
        all.filter(move |address| address.type_ == kind).map(|address| address.address.as_str())
    };
    let texts: Vec<&str> = match annotations.get(ENDPOINT) {
        Some(list) => list.split(',').map(str::trim).collect(),
        None => addresses("ExternalIP").chain(addresses("InternalIP")).collect(),
    };
    let endpoint = |text: &str| {
        text.parse::<SocketAddr>().ok().or_else(|| Some(SocketAddr::new(text.parse::<IpAddr>().ok()?, PORT)))
    };
    let endpoints = texts.into_iter().filter_map(endpoint).take(limits::ENDPOINTS_MAX).collect();
    Some(RemoteNode { public_key, endpoints, pod_cidrs: pod_cidrs.collect() })
}

/// Returns the other members with their valid nodes. If the total exceeds `REMOTE_NODES_MAX`, the longest
/// node lists are truncated.
pub fn remote_clusters(others: &[Cluster], claims: &remote_nodes::Clusters) -> remote_nodes::Clusters {
    let nodes = |cluster: &Cluster| claims.get(&cluster.name).map(|claim| valid(cluster, &claim.nodes));
    let mut all: Vec<_> =
        others.iter().map(|cluster| (cluster, nodes(cluster).unwrap_or_default())).collect();
    all.sort_by_key(|(_, nodes)| nodes.len());
    let (count, mut left, mut clusters) = (all.len(), limits::REMOTE_NODES_MAX, BTreeMap::new());
    for (position, (cluster, mut nodes)) in all.into_iter().enumerate() {
        let limit = left / (count - position);
        if nodes.len() > limit {
            tracing::warn!(cluster = %cluster.name, limit, "too many remote nodes; some are unreachable");
            nodes.truncate(limit);
        }
        left -= nodes.len();
        let pod_cidrs = cluster.pod_cidrs.clone();
        clusters.insert(cluster.name.clone(), remote_nodes::Cluster { pod_cidrs, nodes });
    }
    clusters
}

/// Returns the valid nodes. Their pod CIDRs must be within the cluster's, and must not overlap those of an
/// earlier node.
fn valid(cluster: &Cluster, nodes: &[RemoteNode]) -> Vec<RemoteNode> {
    let (mut taken, mut claims) = (BTreeSet::<IpNet>::new(), BTreeMap::<&str, usize>::new());
    let mut valid = Vec::new();
    for node in nodes.iter().take(limits::CLUSTER_NODES_MAX) {
        let is_free = |cidr: &IpNet| {
            // The taken CIDRs are sorted and disjoint, so only the two adjacent ones can overlap this one.
            let mut neighbors =
                taken.range(..*cidr).next_back().into_iter().chain(taken.range(*cidr..).next());
            let overlaps = neighbors.any(|other| other.contains(cidr) || cidr.contains(other));
            *cidr == cidr.trunc() && cluster.owns_cidr(*cidr) && !overlaps
        };
        let has_one_per_family = match node.pod_cidrs[..] {
            [_] => true,
            [one, other] => one.addr().is_ipv4() != other.addr().is_ipv4(),
            _ => false,
        };
        let claimed = claims.entry(&node.public_key).or_default();
        if is_key(&node.public_key)
            && *claimed < limits::KEY_CLAIMS_MAX
            && node.endpoints.len() <= limits::ENDPOINTS_MAX
            && has_one_per_family
            && node.pod_cidrs.iter().all(is_free)
        {
            *claimed += 1;
            taken.extend(&node.pod_cidrs);
            valid.push(node.clone());
        }
    }
    valid
}

fn is_key(text: &str) -> bool {
    STANDARD.decode(text).is_ok_and(|key| key.len() == 32)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn key(number: usize) -> String {
        STANDARD.encode(format!("{number:032}"))
    }

    fn node(number: usize, cidrs: &[&str]) -> RemoteNode {
        let pod_cidrs = cidrs.iter().map(|cidr| cidr.parse().unwrap()).collect();
        RemoteNode { public_key: key(number), endpoints: Vec::new(), pod_cidrs }
    }

    fn cluster(name: &str, cidrs: &[&str]) -> Cluster {
        Cluster { name: name.to_owned(), pod_cidrs: node(0, cidrs).pod_cidrs, ..Cluster::default() }
    }

    #[test]
    fn node_cidrs_must_be_within_the_cluster_cidrs() {
        let b = cluster("b", &["10.2.0.0/16", "fd02::/48"]);
        let first = [node(1, &["10.2.4.0/24"]), node(1, &["10.2.8.0/24"])];
        let free = node(2, &["10.2.1.0/24"]);
        for (claim, is_believed) in [
            (node(2, &["10.2.1.0/24", "fd02::/64"]), true),
            (node(2, &["10.3.1.0/24"]), false),
            (node(2, &["10.2.1.0/24", "fd03::/64"]), false),
            (node(2, &["0.0.0.0/0"]), false),
            (node(2, &["10.2.4.0/24"]), false),
            (node(2, &["10.2.4.128/25"]), false),
            (node(2, &["10.2.0.0/21"]), false),
            (node(2, &["10.2.1.7/24"]), false),
            (node(2, &["10.2.1.0/24", "10.2.2.0/24"]), false),
            (node(2, &[]), false),
            (node(1, &["10.2.1.0/24"]), false),
            (RemoteNode { public_key: "x\n[Peer]".into(), ..free.clone() }, false),
            (RemoteNode { endpoints: vec![([192, 0, 2, 1], 1).into(); 4], ..free.clone() }, false),
        ] {
            let believed = valid(&b, &[&first[..], std::slice::from_ref(&claim)].concat());
            assert_eq!(believed.len(), 2 + usize::from(is_believed), "{claim:?}");
        }
    }

    #[test]
    fn oversized_lists_displace_no_small_cluster_and_fit_in_a_config_map() {
        let (mut members, mut claims) = (Vec::new(), remote_nodes::Clusters::new());
        let longest: SocketAddr =
            "[ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff%4294967295]:65535".parse().unwrap();
        for (at, count) in [2000, 2000, 2000, 2000, 40].into_iter().enumerate() {
            let (four, six) = (format!("10{at}.200"), format!("fd0{at}:ffff:ffff:ffff:ffff:ffff"));
            members.push(cluster(&format!("c{at}"), &[&format!("{four}.0.0/16"), &format!("{six}::/96")]));
            let nodes = (0..count).map(|number: usize| {
                let four = format!("{four}.{}.{}/30", 100 + number / 64, number % 64 * 4);
                let six = format!("{six}:{:x}:ff00/120", 0x1000 + number);
                RemoteNode { endpoints: vec![longest; limits::ENDPOINTS_MAX], ..node(number, &[&four, &six]) }
            });
            claims.entry(format!("c{at}")).or_default().nodes = nodes.collect();
        }
        claims.insert("no-member".to_owned(), remote_nodes::Cluster::default());
        let believed = remote_clusters(&members, &claims);
        let counts: Vec<usize> = believed.values().map(|cluster| cluster.nodes.len()).collect();
        assert_eq!(counts, [740, 740, 740, 740, 40]);
        let map = remote_nodes::config_map(&believed);
        assert!(map.data.iter().flatten().map(|(_, text)| text.len()).sum::<usize>() < 1 << 20);
        let accepted =
            client::protected::accept(&api::protected::REMOTE_NODES, std::sync::Arc::new(map)).unwrap();
        assert_eq!(remote_nodes::read(&accepted), believed);
    }

    #[test]
    fn address_precedence_is_annotation_then_external_then_internal() {
        let endpoints = |annotations| {
            let addresses = json!([
                {"type": "InternalIP", "address": "192.168.0.1"},
                {"type": "ExternalIP", "address": "203.0.113.1"},
            ]);
            let node = json!({
                "metadata": {"annotations": annotations},
                "spec": {"podCIDRs": ["10.1.0.0/24"]},
                "status": {"addresses": addresses},
            });
            own_node(&serde_json::from_value(node).unwrap()).map(|node| json!(node.endpoints))
        };
        let reported = json!(["203.0.113.1:51823", "192.168.0.1:51823"]);
        assert_eq!(endpoints(json!({PUBLIC_KEY: key(1)})), Some(reported));
        let annotated = json!({PUBLIC_KEY: key(1), ENDPOINT: "198.51.100.1:4000, 2001:db8::1"});
        assert_eq!(endpoints(annotated), Some(json!(["198.51.100.1:4000", "[2001:db8::1]:51823"])));
        assert_eq!(endpoints(json!({PUBLIC_KEY: "short"})), None);
    }
}
