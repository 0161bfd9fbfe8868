//! What a local cluster consists of. Pure, but for the free ports and CIDRs that are passed in.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use network::{Cidrs, Family};
use serde::{Deserialize, Serialize};

use crate::simulated::NODES_MAX;

/// Format of `cluster.json`; raised when old files can no longer be read.
pub const FORMAT: u32 = 1;
/// Most servers of a local cluster: more members only slow the quorum down.
pub const SERVERS_MAX: u16 = 7;
/// Most agents of a local cluster.
pub const AGENTS_MAX: u16 = 100;

/// A local cluster, as it is written to `cluster.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Cluster {
    /// [`FORMAT`].
    pub format: u32,
    /// Tells the names this cluster gives to things on the machine from those of others: four hex digits.
    pub id: String,
    /// Addresses of pods; every node gets a /24 of IPv4 and a /64 of IPv6.
    pub cluster_cidr: Cidrs,
    /// Addresses of Services.
    pub service_cidr: Cidrs,
    /// DNS suffix.
    pub domain: String,
    /// Where nodes talk to each other when they have namespaces of their own.
    pub segment: Option<Segment>,
    /// Port of the Kubernetes API on which all servers that are ready listen, if there are several.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shared_port: Option<u16>,
    /// Port of the web console. One server listens there, and another takes over when it ends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub console_port: Option<u16>,
    /// The servers.
    pub servers: Vec<Server>,
    /// The agents.
    pub agents: Vec<Agent>,
    /// How many simulated nodes it has besides.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub simulated_nodes: u32,
    /// Whether the keys existed before the cluster, and so are not deleted with it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_supplied_keys: bool,
}

fn is_zero(number: &u32) -> bool {
    *number == 0
}

impl Cluster {
    /// The port that people use: the shared one, or that of the first server.
    pub fn api_port(&self) -> u16 {
        self.shared_port.or(self.servers.first().map(|server| server.api_port)).unwrap_or_default()
    }

    /// The Kubernetes API at that port.
    pub fn api_url(&self) -> String {
        format!("https://127.0.0.1:{}", self.api_port())
    }

    /// The addresses in the cluster's families, the primary one first, of whoever has this IPv4 address on the machine.
    pub fn addresses(&self, address: Ipv4Addr) -> Vec<IpAddr> {
        let in_family = |family| match family {
            Family::V4 => address.into(),
            Family::V6 => ipv6_beside(address).addr().into(),
        };
        self.service_cidr.families().into_iter().map(in_family).collect()
    }

    /// Says why it cannot have so many simulated nodes.
    pub fn check_room_for(&self, simulated_nodes: u32) -> Result<(), Error> {
        if simulated_nodes > NODES_MAX {
            return Err(Error::SimulatedNodes(simulated_nodes));
        }
        let nodes = u64::from(simulated_nodes) + self.agents.len() as u64;
        for range in self.cluster_cidr.iter() {
            let of_node = kontiki::ranges::node_prefix(range);
            let bits = node_bits(nodes);
            if range.prefix_len() + bits > of_node {
                let needed = of_node - bits;
                return Err(Error::CidrTooSmall { range, nodes, of_node, needed });
            }
        }
        Ok(())
    }

    /// Whether pods have IPv6 addresses.
    pub fn has_ipv6(&self) -> bool {
        self.cluster_cidr.of(Family::V6).is_some()
    }
}

/// The IPv6 address that goes with an IPv4 address of a [`Segment`]: `fd4b:ac1e:1::b/64` with 172.30.1.11. A free
/// range of IPv4 thus gives a free one of IPv6.
pub fn ipv6_beside(address: Ipv4Addr) -> Ipv6Net {
    let [a, b, c, d] = address.octets();
    let address = Ipv6Addr::new(0xfd4b, u16::from_be_bytes([a, b]), c.into(), 0, 0, 0, 0, d.into());
    Ipv6Net::new(address, 64).expect("64 is a prefix length of IPv6")
}

/// Why the requested cluster is not possible.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("a local cluster has 1 to {SERVERS_MAX} servers, not {0}")]
    Servers(u16),
    #[error("a local cluster has at most {AGENTS_MAX} agents, not {0}")]
    Agents(u16),
    #[error("a local cluster has at most {NODES_MAX} simulated nodes, not {0}")]
    SimulatedNodes(u32),
    #[error(
        "the cluster CIDR {range} is too small for {nodes} nodes: each gets a /{of_node}, so they need a /{needed}"
    )]
    CidrTooSmall { range: IpNet, nodes: u64, of_node: u8, needed: u8 },
    #[error("no free range for {0}")]
    NoFreeRange(&'static str),
    #[error("the machine has no free ports left")]
    NoFreePorts,
    #[error(transparent)]
    Address(#[from] ipnet::AddrParseError),
    #[error(transparent)]
    Cidrs(#[from] network::CidrsError),
    #[error(transparent)]
    Ranges(#[from] kontiki::ranges::Error),
}

/// The CIDRs that were asked for.
#[derive(Clone, Copy, Debug, Default)]
pub struct Ranges {
    /// The pod CIDRs.
    pub cluster_cidr: Option<Cidrs>,
    /// The service CIDRs.
    pub service_cidr: Option<Cidrs>,
}

/// Bits that tell so many nodes apart.
fn node_bits(nodes: u64) -> u8 {
    u8::try_from(nodes.next_power_of_two().ilog2()).unwrap_or(u8::MAX)
}

impl Ranges {
    /// With what is not given chosen so that so many nodes have room.
    pub fn for_nodes(self, nodes: u32, routed: &[Ipv4Net]) -> Result<Self, Error> {
        // Too many are refused later, in better words than that no range is free.
        let more_bits = node_bits(nodes.min(NODES_MAX).into()).saturating_sub(8);
        let (pods, services) = self.complete(routed, more_bits)?;
        Ok(Self { cluster_cidr: Some(pods), service_cidr: Some(services) })
    }

    /// Those of pods and of Services. One that is not given is chosen in the families of the other. That of pods then has
    /// room for 256 nodes, doubled with each of `more_bits`.
    fn complete(self, routed: &[Ipv4Net], more_bits: u8) -> Result<(Cidrs, Cidrs), Error> {
        let families = self.cluster_cidr.or(self.service_cidr).map_or(vec![Family::V4], Cidrs::families);
        let choose =
            |given: Option<Cidrs>, first: (u8, u8), prefix: u8, prefix_ipv6: u8, what: &'static str| {
                if let Some(given) = given {
                    return Ok(given);
                }
                let free = free_range(routed, first, prefix).ok_or(Error::NoFreeRange(what))?;
                let [a, b, ..] = free.addr().octets();
                let in_family = |family: &Family| match family {
                    Family::V4 => Ok(IpNet::V4(free)),
                    Family::V6 => {
                        format!("fd00:{a}:{b}::/{prefix_ipv6}").parse::<IpNet>().map_err(Error::from)
                    }
                };
                let ranges = families.iter().map(in_family).collect::<Result<Vec<_>, _>>()?;
                Cidrs::try_from(ranges.as_slice()).map_err(Error::from)
            };
        let pods = choose(
            self.cluster_cidr,
            (10, if more_bits == 0 { 244 } else { 128 }),
            16 - more_bits,
            56 - more_bits,
            "pods",
        )?;
        let services = choose(self.service_cidr, (10, 96), 16, 112, "services")?;
        kontiki::ranges::check(pods, services)?;
        Ok((pods, services))
    }
}

/// The bridge that joins the nodes' namespaces.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Segment {
    /// Name of the bridge.
    pub bridge: String,
    /// Its range; the machine has the first address.
    pub subnet: Ipv4Net,
}

impl Segment {
    /// The machine's address on the bridge.
    pub fn gateway(&self) -> Ipv4Addr {
        host(self.subnet, 1)
    }
}

/// One server process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Server {
    /// Its name.
    pub name: String,
    /// Port of the Kubernetes API.
    pub api_port: u16,
    /// Port of the store's peers.
    pub peer_port: u16,
    /// Port of the etcd API, on loopback.
    pub etcd_port: u16,
}

impl Server {
    /// The Kubernetes API.
    pub fn api_url(&self) -> String {
        format!("https://127.0.0.1:{}", self.api_port)
    }

    /// The store's peers.
    pub fn peer_url(&self) -> String {
        format!("https://127.0.0.1:{}", self.peer_port)
    }
}

/// One agent process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Agent {
    /// Its name, also the node's.
    pub name: String,
    /// The node's address.
    pub address: Ipv4Addr,
    /// Port of its HTTPS server.
    pub port: u16,
    /// Network namespace it lives in; none is the machine's own.
    pub namespace: Option<String>,
    /// The machine's end of its cable.
    pub cable: Option<String>,
}

/// What the machine offers.
#[derive(Clone, Debug)]
pub struct Offer {
    /// Four hex digits nobody uses yet.
    pub id: String,
    /// Free TCP ports: one that the servers share if there are several, three for each server, then one for each agent.
    pub ports: Vec<u16>,
    /// Ranges that are routed already.
    pub routed: Vec<Ipv4Net>,
    /// The machine's own address.
    pub address: Ipv4Addr,
    /// The machine's name.
    pub hostname: String,
}

/// The `n`th address of a range.
pub fn host(range: Ipv4Net, n: u32) -> Ipv4Addr {
    Ipv4Addr::from(u32::from(range.network()) + n)
}

/// Puts a cluster together. `isolated` gives every agent a namespace of its own; several agents always have one, and so
/// do agents with IPv6, which the machine itself may not have.
pub fn cluster(
    servers: u16,
    agents: u16,
    isolated: bool,
    ranges: Ranges,
    offer: &Offer,
) -> Result<Cluster, Error> {
    if servers == 0 || servers > SERVERS_MAX {
        return Err(Error::Servers(servers));
    }
    if agents > AGENTS_MAX {
        return Err(Error::Agents(agents));
    }
    let (cluster_cidr, service_cidr) = ranges.complete(&offer.routed, 0)?;
    let isolated = agents > 1 || agents == 1 && (isolated || cluster_cidr.of(Family::V6).is_some());
    let mut ports = offer.ports.iter().copied();
    let mut port = || ports.next().ok_or(Error::NoFreePorts);
    let shared_port = (servers > 1).then(&mut port).transpose()?;
    let mut planned_servers = Vec::new();
    for n in 1..=servers {
        planned_servers.push(Server {
            name: format!("server-{n}"),
            api_port: port()?,
            peer_port: port()?,
            etcd_port: port()?,
        });
    }
    let segment = match isolated {
        true => Some(Segment {
            bridge: format!("kontiki-{}", offer.id),
            subnet: free_range(&offer.routed, (172, 30), 24)
                .ok_or(Error::NoFreeRange("the nodes' network"))?,
        }),
        false => None,
    };
    let mut planned_agents = Vec::new();
    for n in 1..=agents {
        planned_agents.push(match &segment {
            Some(segment) => Agent {
                name: format!("node-{n}"),
                address: host(segment.subnet, 10 + u32::from(n)),
                port: 10250,
                namespace: Some(format!("kontiki-{}-node-{n}", offer.id)),
                cable: Some(format!("kt{}-{n}", offer.id)),
            },
            None => Agent {
                name: offer.hostname.clone(),
                address: offer.address,
                port: port()?,
                namespace: None,
                cable: None,
            },
        });
    }
    Ok(Cluster {
        format: FORMAT,
        id: offer.id.clone(),
        cluster_cidr,
        service_cidr,
        domain: "cluster.local".to_owned(),
        segment,
        shared_port,
        console_port: None,
        has_supplied_keys: false,
        servers: planned_servers,
        agents: planned_agents,
        simulated_nodes: 0,
    })
}

/// The preferred range, or the next one that overlaps nothing: /16 and larger ranges step in the second byte, /24 in the
/// third.
fn free_range(routed: &[Ipv4Net], first: (u8, u8), prefix: u8) -> Option<Ipv4Net> {
    let candidates = (0..=255u8).map(|step| match prefix {
        24 => [first.0, first.1, step, 0],
        _ => [first.0, first.1.wrapping_add(step), 0, 0],
    });
    candidates
        .filter_map(|address| Ipv4Net::new(address.into(), prefix).ok())
        .map(|range| range.trunc())
        .find(|range| !routed.iter().any(|other| other.contains(range) || range.contains(other)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offer() -> Offer {
        Offer {
            id: "00ff".into(),
            ports: (7000..7100).collect(),
            routed: vec!["192.0.2.0/24".parse().unwrap()],
            address: [192, 0, 2, 2].into(),
            hostname: "box".into(),
        }
    }

    #[test]
    fn the_cluster_cidr_grows_with_the_simulated_nodes_unless_it_is_given() {
        let planned = |ranges: Ranges, nodes: u32| {
            cluster(1, 0, false, ranges.for_nodes(nodes, &offer().routed).unwrap(), &offer()).unwrap()
        };
        for (nodes, range) in [(256, "10.244.0.0/16"), (257, "10.128.0.0/15"), (5_000, "10.128.0.0/11")] {
            let cluster = planned(Ranges::default(), nodes);
            assert_eq!(cluster.cluster_cidr.to_string(), range);
            cluster.check_room_for(nodes).unwrap();
        }
        let given = Ranges { cluster_cidr: Some("10.244.0.0/16".parse().unwrap()), service_cidr: None };
        assert!(
            planned(given, 257).check_room_for(257).unwrap_err().to_string().ends_with("they need a /15")
        );
    }

    #[test]
    fn one_agent_is_the_machine_itself() {
        let cluster = cluster(1, 1, false, Ranges::default(), &offer()).unwrap();
        assert_eq!(cluster.segment, None);
        assert_eq!((cluster.shared_port, cluster.api_port()), (None, cluster.servers[0].api_port));
        assert_eq!(
            (cluster.agents[0].name.as_str(), cluster.agents[0].address),
            ("box", [192, 0, 2, 2].into())
        );
        assert_eq!(kontiki::ranges::dns_address(cluster.service_cidr), Ipv4Addr::new(10, 96, 0, 10));
    }

    #[test]
    fn several_agents_live_in_namespaces_of_their_own() {
        let cluster = cluster(3, 2, false, Ranges::default(), &offer()).unwrap();
        let segment = cluster.segment.unwrap();
        assert!(
            segment.bridge.len() <= 15
                && cluster.agents.iter().all(|a| a.cable.as_ref().unwrap().len() <= 15)
        );
        assert_eq!(segment.gateway(), Ipv4Addr::new(172, 30, 0, 1));
        let addresses: Vec<_> = cluster.agents.iter().map(|agent| agent.address).collect();
        assert_eq!(addresses, [Ipv4Addr::new(172, 30, 0, 11), Ipv4Addr::new(172, 30, 0, 12)]);
        let mut ports: Vec<_> =
            cluster.servers.iter().flat_map(|s| [s.api_port, s.peer_port, s.etcd_port]).collect();
        assert_eq!(cluster.shared_port, Some(7000), "the first of the offer is the API's usual port");
        ports.extend(cluster.shared_port);
        ports.dedup();
        assert_eq!(ports.len(), 10);
    }

    #[test]
    fn a_second_cluster_keeps_clear_of_the_first() {
        let mut offer = offer();
        offer.routed.extend(["10.244.1.0/24".parse::<Ipv4Net>().unwrap(), "172.30.0.0/24".parse().unwrap()]);
        let cluster = cluster(1, 1, true, Ranges::default(), &offer).unwrap();
        assert_eq!(cluster.cluster_cidr.to_string(), "10.245.0.0/16");
        assert_eq!(cluster.segment.unwrap().subnet.to_string(), "172.30.1.0/24");
    }

    #[test]
    fn one_range_says_which_families_the_cluster_has() {
        let ranges = Ranges { cluster_cidr: "fd01::/56,10.1.0.0/16".parse().ok(), service_cidr: None };
        let cluster = cluster(1, 1, false, ranges, &offer()).unwrap();
        assert_eq!(cluster.service_cidr.to_string(), "fd00:10:96::/112,10.96.0.0/16");
        assert_eq!(kontiki::ranges::dns_address(cluster.service_cidr).to_string(), "fd00:10:96::a");
        let addresses: Vec<_> =
            cluster.addresses(cluster.agents[0].address).iter().map(ToString::to_string).collect();
        assert_eq!(addresses, ["fd4b:ac1e::b", "172.30.0.11"]);
    }

    #[test]
    fn nonsense_is_refused() {
        assert!(cluster(0, 1, false, Ranges::default(), &offer()).is_err());
        assert!(cluster(8, 1, false, Ranges::default(), &offer()).is_err());
        assert!(cluster(1, 101, false, Ranges::default(), &offer()).is_err());
        assert!(cluster(40, 0, false, Ranges::default(), &Offer { ports: vec![], ..offer() }).is_err());
    }
}
