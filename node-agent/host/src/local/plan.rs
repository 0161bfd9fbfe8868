//! Plans the layout of a local cluster. Performs no I/O: free ports and CIDRs are passed in.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use network::{Cidrs, Family};
use serde::{Deserialize, Serialize};

use crate::simulated::NODES_MAX;

/// Format version of `cluster.json`. Incremented on incompatible changes.
pub const FORMAT: u32 = 1;
/// Maximum number of servers in a local cluster. More members only slow down the quorum.
pub const SERVERS_MAX: u16 = 7;
/// Maximum number of agents in a local cluster.
pub const AGENTS_MAX: u16 = 100;

/// A local cluster, as it is written to `cluster.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Cluster {
    /// The file's format version. See [`FORMAT`].
    pub format: u32,
    /// Four hex digits that make the names of this cluster's host resources unique.
    pub id: String,
    /// The pod CIDRs. Each node gets an IPv4 /24 and an IPv6 /64.
    pub cluster_cidr: Cidrs,
    /// The service CIDRs.
    pub service_cidr: Cidrs,
    /// The cluster DNS domain.
    pub domain: String,
    /// The bridge network, if the nodes have their own network namespaces.
    pub segment: Option<Segment>,
    /// The API port that all ready servers share, if there are several servers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shared_port: Option<u16>,
    /// The web console port. One server listens on it, and another takes over when that server exits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub console_port: Option<u16>,
    /// The servers.
    pub servers: Vec<Server>,
    /// The agents.
    pub agents: Vec<Agent>,
    /// Number of simulated nodes, in addition to the agents.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub simulated_nodes: u32,
    /// Whether the cluster's PKI keys existed before the cluster was created. If so, they are kept when the
    /// cluster is deleted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_supplied_keys: bool,
}

fn is_zero(number: &u32) -> bool {
    *number == 0
}

impl Cluster {
    /// Returns the API port for clients: the shared port, or otherwise the first server's.
    pub fn api_port(&self) -> u16 {
        self.shared_port.or(self.servers.first().map(|server| server.api_port)).unwrap_or_default()
    }

    /// Returns the API URL for clients.
    pub fn api_url(&self) -> String {
        format!("https://127.0.0.1:{}", self.api_port())
    }

    /// Maps a local IPv4 address to one address in each of the cluster's IP families, primary family first.
    pub fn addresses(&self, address: Ipv4Addr) -> Vec<IpAddr> {
        let in_family = |family| match family {
            Family::V4 => address.into(),
            Family::V6 => ipv6_for(address).addr().into(),
        };
        self.service_cidr.families().into_iter().map(in_family).collect()
    }

    /// Checks that this number of simulated nodes is within the limit and fits in the cluster CIDR.
    pub fn check_capacity_for(&self, simulated_nodes: u32) -> Result<(), Error> {
        if simulated_nodes > NODES_MAX {
            return Err(Error::SimulatedNodes(simulated_nodes));
        }
        let nodes = u64::from(simulated_nodes) + self.agents.len() as u64;
        for range in self.cluster_cidr.iter() {
            let of_node = api::Family::of(range.addr()).node_prefix();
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

/// Maps an IPv4 address in a [`Segment`] to IPv6, for example 172.30.1.11 to `fd4b:ac1e:1::b/64`. A free IPv4
/// range therefore yields a free IPv6 range.
pub fn ipv6_for(address: Ipv4Addr) -> Ipv6Net {
    let [a, b, c, d] = address.octets();
    let address = Ipv6Addr::new(0xfd4b, u16::from_be_bytes([a, b]), c.into(), 0, 0, 0, 0, d.into());
    Ipv6Net::new(address, 64).expect("64 is a valid IPv6 prefix length")
}

/// An error from planning a local cluster.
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
    Ranges(#[from] operations::settings::InvalidSetting),
}

/// The requested CIDRs.
#[derive(Clone, Copy, Debug, Default)]
pub struct Ranges {
    /// The pod CIDRs.
    pub cluster_cidr: Option<Cidrs>,
    /// The service CIDRs.
    pub service_cidr: Option<Cidrs>,
}

/// Returns the number of bits needed to give each node its own subnet.
fn node_bits(nodes: u64) -> u8 {
    u8::try_from(nodes.next_power_of_two().ilog2()).unwrap_or(u8::MAX)
}

impl Ranges {
    /// Fills in unset CIDRs, with enough room for `nodes` nodes.
    pub fn for_nodes(self, nodes: u32, routed: &[Ipv4Net]) -> Result<Self, Error> {
        // Cap the node count here. An excessive count is rejected later, with a clearer error than "no free
        // range".
        let more_bits = node_bits(nodes.min(NODES_MAX).into()).saturating_sub(8);
        let (pods, services) = self.complete(routed, more_bits)?;
        Ok(Self { cluster_cidr: Some(pods), service_cidr: Some(services) })
    }

    /// Returns the pod and service CIDRs. An unset CIDR uses the IP families of the other. The default pod
    /// CIDR has room for `256 << more_bits` nodes.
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
        operations::settings::ranges::check(pods, services)?;
        Ok((pods, services))
    }
}

/// The bridge that connects the nodes' network namespaces.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Segment {
    /// Name of the bridge.
    pub bridge: String,
    /// The bridge's subnet. The host has the first address.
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
    /// The server name.
    pub name: String,
    /// Port of the Kubernetes API.
    pub api_port: u16,
    /// The store's peer port.
    pub peer_port: u16,
    /// Port of the etcd API, on loopback.
    pub etcd_port: u16,
}

impl Server {
    /// Returns the Kubernetes API URL.
    pub fn api_url(&self) -> String {
        format!("https://127.0.0.1:{}", self.api_port)
    }

    /// Returns the store's peer URL.
    pub fn peer_url(&self) -> String {
        format!("https://127.0.0.1:{}", self.peer_port)
    }
}

/// One agent process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Agent {
    /// The name of the agent and its Node.
    pub name: String,
    /// The node's address.
    pub address: Ipv4Addr,
    /// The agent's HTTPS port.
    pub port: u16,
    /// The agent's network namespace, or `None` for the host's.
    pub namespace: Option<String>,
    /// The name of the host side of the agent's veth pair.
    pub cable: Option<String>,
}

/// The host resources that are available to a new cluster.
#[derive(Clone, Debug)]
pub struct HostResources {
    /// A new cluster ID of four hex digits.
    pub id: String,
    /// Free TCP ports, in order: one shared port if there are multiple servers, three per server, and one per
    /// agent.
    pub ports: Vec<u16>,
    /// CIDRs that are already routed on the host.
    pub routed: Vec<Ipv4Net>,
    /// The machine's own address.
    pub address: Ipv4Addr,
    /// The machine's hostname.
    pub hostname: String,
}

/// The `n`th address of a range.
pub fn host(range: Ipv4Net, n: u32) -> Ipv4Addr {
    Ipv4Addr::from(u32::from(range.network()) + n)
}

/// Plans a cluster. `isolated` gives each agent its own network namespace. It is implied by multiple agents,
/// and by IPv6, which the host may lack.
pub fn cluster(
    servers: u16,
    agents: u16,
    isolated: bool,
    ranges: Ranges,
    offer: &HostResources,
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

/// Returns the preferred range, or the next one that overlaps no routed range. Increments the second octet
/// for /16 and larger ranges, and the third for /24.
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

    fn offer() -> HostResources {
        HostResources {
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
            cluster.check_capacity_for(nodes).unwrap();
        }
        let given = Ranges { cluster_cidr: Some("10.244.0.0/16".parse().unwrap()), service_cidr: None };
        assert!(
            planned(given, 257).check_capacity_for(257).unwrap_err().to_string().ends_with("they need a /15")
        );
    }

    #[test]
    fn a_single_agent_uses_the_host_network() {
        let cluster = cluster(1, 1, false, Ranges::default(), &offer()).unwrap();
        assert_eq!(cluster.segment, None);
        assert_eq!((cluster.shared_port, cluster.api_port()), (None, cluster.servers[0].api_port));
        assert_eq!(
            (cluster.agents[0].name.as_str(), cluster.agents[0].address),
            ("box", [192, 0, 2, 2].into())
        );
        assert_eq!(
            operations::settings::ranges::dns_address(cluster.service_cidr),
            Ipv4Addr::new(10, 96, 0, 10)
        );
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
    fn one_range_determines_the_cluster_ip_families() {
        let ranges = Ranges { cluster_cidr: "fd01::/56,10.1.0.0/16".parse().ok(), service_cidr: None };
        let cluster = cluster(1, 1, false, ranges, &offer()).unwrap();
        assert_eq!(cluster.service_cidr.to_string(), "fd00:10:96::/112,10.96.0.0/16");
        assert_eq!(
            operations::settings::ranges::dns_address(cluster.service_cidr).to_string(),
            "fd00:10:96::a"
        );
        let addresses: Vec<_> =
            cluster.addresses(cluster.agents[0].address).iter().map(ToString::to_string).collect();
        assert_eq!(addresses, ["fd4b:ac1e::b", "172.30.0.11"]);
    }

    #[test]
    fn invalid_cluster_sizes_are_rejected() {
        assert!(cluster(0, 1, false, Ranges::default(), &offer()).is_err());
        assert!(cluster(8, 1, false, Ranges::default(), &offer()).is_err());
        assert!(cluster(1, 101, false, Ranges::default(), &offer()).is_err());
        assert!(
            cluster(40, 0, false, Ranges::default(), &HostResources { ports: vec![], ..offer() }).is_err()
        );
    }
}
