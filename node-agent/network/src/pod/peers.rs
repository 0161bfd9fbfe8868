//! Decides how the pods of each other node are reached: by a plain route, or through a tunnel. Pure.

use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::Family;

/// Another node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Peer {
    /// Its own addresses.
    pub addresses: Vec<IpAddr>,
    /// Those of its pods.
    pub pod_cidrs: Vec<IpNet>,
    /// Its public key for WireGuard, in base64, as the node has reported it.
    pub public_key: Option<String>,
}

/// When packets between the pods of two nodes are wrapped in VXLAN. All nodes of a cluster must be told the same.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Encapsulation {
    /// When a router is between the two.
    #[default]
    CrossSubnet,
    /// Always. This is for networks that drop packets with the addresses of pods, as those of most clouds do.
    Always,
    /// Never. The routers must know where the pods of each node are.
    Never,
}

/// The way to the pods of one node, in one family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route {
    /// The pods.
    pub cidr: IpNet,
    /// The address of their node.
    pub node: IpAddr,
    /// Whether it leads through a tunnel.
    pub tunneled: bool,
}

/// The routes of a node with the addresses `own`. Two nodes choose the same family for what they send each other.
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

    /// Addresses that end in 2 are on the link.
    fn check(own: &str, other: &str, encapsulation: Encapsulation, expect: &[&str]) {
        let addresses = |text: &str| text.split(',').map(|one| one.parse().unwrap()).collect::<Vec<IpAddr>>();
        let pod_cidrs = vec!["10.1.0.0/24".parse().unwrap(), "fd01::/64".parse().unwrap()];
        let peers = [Peer { addresses: addresses(other), pod_cidrs, public_key: None }];
        let routes =
            plan(&addresses(own), &peers, encapsulation, |address| address.to_string().ends_with('2'));
        let shown =
            |route: &Route| format!("{} {}", if route.tunneled { "tunnel" } else { "via" }, route.node);
        assert_eq!(routes.iter().map(shown).collect::<Vec<_>>(), expect, "{own} to {other}");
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
    fn the_administrator_may_decide() {
        let own = "192.0.2.1,fd00::1";
        check(own, "192.0.2.2,fd09::3", Encapsulation::Always, &["tunnel 192.0.2.2", "tunnel fd09::3"]);
        check(own, "192.0.2.2,fd09::3", Encapsulation::Never, &["via 192.0.2.2"]);
    }
}
