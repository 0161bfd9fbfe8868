//! Decides whether each peer's pods are reached through a direct route or a tunnel. Performs no I/O.

use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::Family;

/// Another node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Peer {
    /// The node's addresses.
    pub addresses: Vec<IpAddr>,
    /// The node's pod CIDRs.
    pub pod_cidrs: Vec<IpNet>,
    /// The base64 WireGuard public key that the node reported.
    pub public_key: Option<String>,
}

/// When to encapsulate cross-node pod traffic in VXLAN. Must be the same on all nodes of a cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Encapsulation {
    /// Only if there is a router between the two nodes.
    #[default]
    CrossSubnet,
    /// Always. Use this on networks that drop packets with pod addresses, as most clouds do.
    Always,
    /// Never. Routers must have routes to each node's pod CIDRs.
    Never,
}

/// A route to one node's pods in one IP family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route {
    /// The destination pod CIDR.
    pub cidr: IpNet,
    /// The address of the destination node.
    pub node: IpAddr,
    /// Whether the route uses a tunnel.
    pub tunneled: bool,
}

/// Plans the routes for a node with the addresses `own`. Any two nodes choose the same IP family for traffic
/// between them.
pub fn plan(
    own: &[IpAddr],
    peers: &[Peer],
    encapsulation: Encapsulation,
    is_on_link: impl Fn(IpAddr) -> bool,
) -> Vec<Route> {
    let is_usable = |address: &IpAddr| {
        let shares_family = own.iter().any(|own| Family::of(*own) == Family::of(*address));
        shares_family && !address.is_loopback() && !own.contains(address)
    };
    let route = |peer: &Peer, cidr: IpNet| {
        let usable = || peer.addresses.iter().copied().filter(is_usable);
        let same_family = usable().find(|address| Family::of(*address) == Family::of(cidr.addr()));
        let node = same_family.or_else(|| usable().next())?;
        let is_direct = same_family.is_some() && is_on_link(node);
        match encapsulation {
            Encapsulation::CrossSubnet => Some(Route { cidr, node, tunneled: !is_direct }),
            Encapsulation::Always => Some(Route { cidr, node, tunneled: true }),
            Encapsulation::Never => is_direct.then_some(Route { cidr, node, tunneled: false }),
        }
    };
    let ranges = peers.iter().flat_map(|peer| peer.pod_cidrs.iter().map(move |cidr| (peer, cidr.trunc())));
    ranges.filter_map(|(peer, cidr)| route(peer, cidr)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the plan for one peer. Addresses ending in 2 are treated as on-link.
    fn check(own: &str, other: &str, encapsulation: Encapsulation, expect: &[&str]) {
        let addresses = |text: &str| text.split(',').map(|one| one.parse().unwrap()).collect::<Vec<IpAddr>>();
        let pod_cidrs = vec!["10.1.0.0/24".parse().unwrap(), "fd01::/64".parse().unwrap()];
        let peers = [Peer { addresses: addresses(other), pod_cidrs, public_key: None }];
        let routes =
            plan(&addresses(own), &peers, encapsulation, |address| address.to_string().ends_with('2'));
        let render =
            |route: &Route| format!("{} {}", if route.tunneled { "tunnel" } else { "via" }, route.node);
        assert_eq!(routes.iter().map(render).collect::<Vec<_>>(), expect, "{own} to {other}");
    }

    #[test]
    fn a_tunnel_is_used_only_where_a_route_cannot_be() {
        let (own, auto) = ("192.0.2.1,fd00::1", Encapsulation::CrossSubnet);
        check(own, "fd00::2,192.0.2.2", auto, &["via 192.0.2.2", "via fd00::2"]);
        check(own, "192.0.2.2,fd09::3", auto, &["via 192.0.2.2", "tunnel fd09::3"]);
        check(own, "192.0.2.2", auto, &["via 192.0.2.2", "tunnel 192.0.2.2"]);
        check("192.0.2.1", "fd00::2,192.0.2.2", auto, &["via 192.0.2.2", "tunnel 192.0.2.2"]);
        check("192.0.2.1", "fd00::2", auto, &[]);
        check(own, "127.0.0.1", auto, &[]);
    }

    #[test]
    fn the_encapsulation_mode_overrides_detection() {
        let own = "192.0.2.1,fd00::1";
        check(own, "192.0.2.2,fd09::3", Encapsulation::Always, &["tunnel 192.0.2.2", "tunnel fd09::3"]);
        check(own, "192.0.2.2,fd09::3", Encapsulation::Never, &["via 192.0.2.2"]);
    }
}
