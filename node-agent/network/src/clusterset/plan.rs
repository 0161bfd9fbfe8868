//! Decides which remote clusters and nodes this node routes to, and through which endpoints. Performs no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use client::remote_nodes::{Clusters, RemoteNode};
use ipnet::IpNet;

use crate::{
    Family,
    pod::wireguard::{Current, Entry, is_key},
};

/// One node's routing plan for the other clusters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The pod CIDRs of this node.
    pub own_cidrs: Vec<IpNet>,
    /// The pod CIDRs of the other clusters, limited to this cluster's IP families.
    pub cluster_cidrs: BTreeSet<IpNet>,
    /// The remote nodes, paired with their cluster names. Includes only the pod CIDRs and endpoints that this
    /// node can use.
    pub nodes: Vec<(String, RemoteNode)>,
    /// The rejected clusters by name, each with the reason.
    pub refused: BTreeMap<String, String>,
}

impl Plan {
    /// Builds the plan for a node with the addresses `own` and pod CIDRs `own_cidrs`. `internal` holds the
    /// local cluster's pod and Service CIDRs, and `hosts` its server addresses. A cluster that overlaps any
    /// of them is rejected.
    pub fn new(
        clusters: &Clusters,
        own: &[IpAddr],
        own_cidrs: &[IpNet],
        internal: &[IpNet],
        hosts: &[IpAddr],
    ) -> Self {
        let mut plan = Self { own_cidrs: own_cidrs.iter().map(IpNet::trunc).collect(), ..Self::default() };
        let routable = |cidrs: &[IpNet]| -> Vec<IpNet> {
            // Even a node without pod CIDRs needs the rules for remote CIDRs, because processes in its host
            // network can connect to Services.
            let has_family = |cidr: &&IpNet| internal.iter().any(|own| same_family(own.addr(), cidr.addr()));
            cidrs.iter().filter(has_family).map(IpNet::trunc).collect()
        };
        let hosts = own.iter().chain(hosts).map(|address| IpNet::from(*address));
        let mut taken: Vec<IpNet> = internal.iter().copied().chain(hosts).collect();
        for (name, cluster) in clusters {
            let cidrs = routable(&cluster.pod_cidrs);
            let overlap = cidrs.iter().find_map(|cidr| {
                Some((cidr, *taken.iter().find(|other| cidr.contains(*other) || other.contains(cidr))?))
            });
            if let Some((cidr, other)) = overlap {
                let why = format!("the pod CIDR {cidr} of cluster {name} overlaps {other}");
                plan.refused.insert(name.clone(), why);
                continue;
            }
            taken.extend(&cidrs);
            plan.cluster_cidrs.extend(cidrs);
            for node in cluster.nodes.iter().filter(|node| is_key(&node.public_key)) {
                let node = RemoteNode { pod_cidrs: routable(&node.pod_cidrs), ..node.clone() };
                plan.nodes.extend((!node.pod_cidrs.is_empty()).then(|| (name.clone(), node)));
            }
        }
        let is_usable = |endpoint: &SocketAddr| {
            let address = endpoint.ip().to_canonical();
            // An endpoint in a pod CIDR would route the encrypted packets back into a tunnel.
            let is_inside = internal.iter().chain(&plan.cluster_cidrs).any(|cidr| cidr.contains(&address));
            let is_on_link = match address {
                IpAddr::V4(address) => address.is_link_local() || address.is_broadcast(),
                IpAddr::V6(address) => address.is_unicast_link_local(),
            };
            let is_special =
                is_on_link || address.is_loopback() || address.is_unspecified() || address.is_multicast();
            let is_foreign = !is_inside && !is_special && !own.contains(&address);
            is_foreign && endpoint.port() != 0 && own.iter().any(|own| same_family(*own, endpoint.ip()))
        };
        for (_, node) in &mut plan.nodes {
            node.endpoints.retain(is_usable);
        }
        plan
    }

    /// Returns the desired WireGuard peers, by public key.
    ///
    /// A peer with a session keeps the endpoint that WireGuard learned. Otherwise its endpoints are tried in
    /// turn.
    ///
    /// If a cluster publishes the key of another cluster's node, the endpoints of both entries are tried, and
    /// only the holder of the private key can complete a handshake. Rejecting one of the two entries instead
    /// could reject the legitimate one.
    pub(super) fn peers(&self, current: &Current, tries_next: bool) -> BTreeMap<String, Entry> {
        let mut claims: BTreeMap<&String, (Vec<SocketAddr>, BTreeSet<IpNet>)> = BTreeMap::new();
        for (_, node) in &self.nodes {
            let (endpoints, allowed) = claims.entry(&node.public_key).or_default();
            for endpoint in &node.endpoints {
                if !endpoints.contains(endpoint) {
                    endpoints.push(*endpoint);
                }
            }
            allowed.extend(&node.pod_cidrs);
        }
        let mut peers = BTreeMap::new();
        for (key, (endpoints, allowed)) in claims {
            let last = current.entries.get(key).and_then(|entry| entry.endpoint);
            let position = endpoints.iter().position(|endpoint| Some(*endpoint) == last);
            let next = position.map_or(0, |at| (at + usize::from(tries_next)) % endpoints.len());
            let endpoint =
                if current.live.contains(key) { last } else { endpoints.get(next).copied().or(last) };
            peers.insert(key.clone(), Entry { endpoint, allowed });
        }
        peers
    }
}

fn same_family(one: IpAddr, other: IpAddr) -> bool {
    Family::of(one) == Family::of(other)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const KEY: &str = "HIgo9xNzJMWLKASShiTqIybxZ0U3wGLiUeJ1PKf8ykw=";

    fn cluster(cidr: &str, endpoints: &[&str]) -> Value {
        let node = json!({"publicKey": KEY, "endpoints": endpoints, "podCIDRs": [cidr, "fd09::/64"]});
        json!({"podCIDRs": [cidr, "fd09::/48"], "nodes": [node]})
    }

    fn plan(clusters: Value) -> Plan {
        let internal = ["10.1.0.0/16", "10.96.0.0/16"].map(|cidr| cidr.parse().unwrap());
        let (own, hosts) = ([IpAddr::from([192, 0, 2, 1])], [IpAddr::from([172, 16, 0, 9])]);
        let clusters = serde_json::from_value(clusters).unwrap();
        Plan::new(&clusters, &own, &["10.1.0.0/24".parse().unwrap()], &internal, &hosts)
    }

    #[test]
    fn a_cluster_cannot_take_addresses_of_this_one_or_of_a_third() {
        for cidr in
            ["0.0.0.0/0", "10.1.7.0/24", "10.96.0.0/12", "192.0.2.0/24", "172.16.0.0/16", "10.2.3.0/24"]
        {
            let plan = plan(json!({"b": cluster("10.2.0.0/16", &[]), "c": cluster(cidr, &[])}));
            assert_eq!(plan.cluster_cidrs, BTreeSet::from(["10.2.0.0/16".parse().unwrap()]), "{cidr}");
            assert_eq!((plan.nodes.len(), plan.refused.len()), (1, 1), "{cidr}");
        }
    }

    #[test]
    fn a_node_without_pod_cidrs_closes_those_of_other_clusters() {
        let clusters = serde_json::from_value(json!({"b": cluster("10.2.0.0/16", &[])})).unwrap();
        let plan = Plan::new(&clusters, &[], &[], &["10.1.0.0/16".parse().unwrap()], &[]);
        assert_eq!(plan.cluster_cidrs, BTreeSet::from(["10.2.0.0/16".parse().unwrap()]));
    }

    #[test]
    fn endpoints_that_lead_to_this_node_or_into_a_tunnel_are_not_tried() {
        let bad = [
            "127.0.0.1:1",
            "192.0.2.1:1",
            "10.2.0.2:1",
            "10.96.0.1:1",
            "224.0.0.1:1",
            "255.255.255.255:1",
            "169.254.169.254:1",
            "[2001:db8::1]:1",
        ];
        let plan = plan(json!({"b": cluster("10.2.0.0/16", &[&bad[..], &["203.0.113.2:1"][..]].concat())}));
        assert_eq!(plan.nodes[0].1.endpoints, ["203.0.113.2:1".parse::<SocketAddr>().unwrap()]);
    }

    #[test]
    fn the_endpoints_of_a_stolen_key_are_tried_in_turn_until_there_is_a_session() {
        let (thief, holder, learned) = ("203.0.113.2:1", "203.0.113.3:1", "198.51.100.1:1024");
        let plan =
            plan(json!({"b": cluster("10.2.0.0/16", &[thief]), "c": cluster("10.3.0.0/16", &[holder])}));
        for (last, is_live, tries_next, expect) in [
            (None, false, true, thief),
            (Some(thief), false, false, thief),
            (Some(thief), false, true, holder),
            (Some(holder), false, true, thief),
            (Some(holder), true, true, holder),
            (Some(learned), true, true, learned),
            (Some(learned), false, false, thief),
        ] {
            let mut current = Current::default();
            let entry = Entry { endpoint: last.map(|last| last.parse().unwrap()), ..Entry::default() };
            current.entries.insert(KEY.to_owned(), entry);
            current.live.extend(is_live.then(|| KEY.to_owned()));
            let endpoint = plan.peers(&current, tries_next)[KEY].endpoint;
            assert_eq!(endpoint.unwrap().to_string(), expect, "{last:?} {is_live} {tries_next}");
        }
    }
}
