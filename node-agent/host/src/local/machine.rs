//! Host networking for a local cluster: free ports and CIDRs, a bridge, network namespaces and veth pairs.
//!
//! Setup is infrequent, so it runs the `ip` and `nft` binaries, which Debian includes or `make up` installs.
//! Every step is idempotent, so `up` can restore the network after a reboot.

use std::{
    collections::BTreeMap,
    fs,
    net::{IpAddr, Ipv4Addr, TcpListener},
    process::{Command, Stdio},
};

use ipnet::{IpNet, Ipv4Net};
use network::firewall;
use nix::sched::{CloneFlags, setns, unshare};
use operations::files::failed;

use super::{
    Error,
    plan::{Agent, Cluster, HostResources, Segment, ipv6_for},
};

/// The standard API server port, used if it is free.
const API_PORT: u16 = api::listeners::API_SERVER.port;
/// The default port of the web console.
const CONSOLE_PORT: u16 = api::listeners::CONSOLE.port;
/// The standard agent port, used for the first agent if it is free.
const AGENT_PORT: u16 = api::listeners::AGENT.port;

/// Whether this process runs as root, which is required to create namespaces and containers.
pub fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Discovers the host resources that are available to a new cluster.
pub fn offer(servers: u16, agents: u16) -> Result<HostResources, Error> {
    Ok(HostResources {
        id: format!("{:04x}", uuid::Uuid::new_v4().as_u128() & 0xffff),
        ports: free_ports(usize::from(servers > 1) + usize::from(servers) * 3, usize::from(agents))?,
        routed: cidrs_in_use(),
        address: own_address(),
        hostname: operations::join::hostname(),
    })
}

/// Returns the default console port if it is free, or otherwise a free port that is not in `offered`.
pub fn console_port(offered: &[u16]) -> Option<u16> {
    let free =
        |port: u16| Some(TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).ok()?.local_addr().ok()?.port());
    [CONSOLE_PORT, 0, 0, 0].into_iter().filter_map(free).find(|port| !offered.contains(port))
}

fn free_ports(servers: usize, agents: usize) -> Result<Vec<u16>, Error> {
    // Keep every listener open until all ports are chosen, so that no port is returned twice.
    let mut held = Vec::new();
    for n in 0..servers + agents {
        let preferred = match n {
            0 => API_PORT,
            n if n == servers && agents > 0 => AGENT_PORT,
            _ => 0,
        };
        let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, preferred))
            .or_else(|_| TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0)));
        let listener = listener.map_err(Error::NoFreePort)?;
        held.push(listener);
    }
    let port = |listener: &TcpListener| listener.local_addr().map(|address| address.port());
    held.iter().map(port).collect::<Result<_, _>>().map_err(Error::NoFreePort)
}

/// Enters the node's network namespace, if it has one, and sets the hostname to the node name, which
/// host-network pods see. Affects only the calling thread, so call this before spawning other threads.
pub fn enter(node: &node::Options) -> Result<(), Error> {
    let Some(path) = &node.network_namespace else { return Ok(()) };
    let entered = std::fs::File::open(path).and_then(|namespace| {
        setns(namespace, CloneFlags::CLONE_NEWNET)?;
        if !node.name.is_empty() {
            unshare(CloneFlags::CLONE_NEWUTS)?;
            nix::unistd::sethostname(&node.name)?;
        }
        Ok(())
    });
    Ok(entered.map_err(failed("enter the namespace", path))?)
}

/// Every CIDR that has a route or an address on this machine, service CIDRs of other clusters included.
fn cidrs_in_use() -> Vec<Ipv4Net> {
    let mut ranges = Vec::new();
    let routes = output(&["ip", "-4", "route", "show", "table", "all"], "").unwrap_or_default();
    let words = routes.lines().flat_map(|line| line.split_whitespace().take(2));
    for word in words {
        let range = word.parse::<Ipv4Net>().or_else(|_| word.parse::<Ipv4Addr>().map(Ipv4Net::from));
        ranges.extend(range.ok().filter(|range| range.prefix_len() > 0));
    }
    ranges
}

/// Returns this machine's outbound address, or the loopback address if it has no network.
pub fn own_address() -> Ipv4Addr {
    match operations::join::address::source_towards(Ipv4Addr::new(203, 0, 113, 1).into()) {
        Some(IpAddr::V4(address)) if !address.is_unspecified() => address,
        _ => Ipv4Addr::LOCALHOST,
    }
}

/// Creates the bridge and, for each agent, a network namespace attached to it by a veth pair.
pub fn prepare(segment: &Segment, cluster: &Cluster) -> Result<(), Error> {
    let Segment { bridge, subnet } = segment;
    let gateway = segment.gateway();
    if !exists(bridge) {
        run(&["ip", "link", "add", bridge, "type", "bridge"])?;
    }
    run(&["ip", "addr", "replace", &format!("{gateway}/{}", subnet.prefix_len()), "dev", bridge])?;
    run(&["ip", "link", "set", bridge, "up"])?;
    fs::write("/proc/sys/net/ipv4/ip_forward", "1")
        .map_err(failed("write", "/proc/sys/net/ipv4/ip_forward"))?;
    masquerade(bridge, *subnet)?;
    cluster.agents.iter().try_for_each(|agent| connect(agent, bridge, gateway, subnet.prefix_len()))?;
    if cluster.has_ipv6() { add_ipv6(segment, &cluster.agents) } else { Ok(()) }
}

/// Configures IPv6 between the nodes and the host only. Images are pulled over IPv4.
fn add_ipv6(segment: &Segment, agents: &[Agent]) -> Result<(), Error> {
    let gateway = ipv6_for(segment.gateway());
    run(&["ip", "addr", "replace", &gateway.to_string(), "dev", &segment.bridge, "nodad"])?;
    for agent in agents {
        let Some(namespace) = &agent.namespace else { continue };
        let address = ipv6_for(agent.address).to_string();
        run(&["ip", "-n", namespace, "addr", "replace", &address, "dev", "eth0", "nodad"])?;
        run(&["ip", "-n", namespace, "route", "replace", "default", "via", &gateway.addr().to_string()])?;
    }
    Ok(())
}

/// Returns the host firewalls that would drop the cluster's traffic.
pub fn firewalls(cluster: &Cluster) -> Vec<firewall::Blocker> {
    let mut ranges: Vec<IpNet> = cluster.cluster_cidr.iter().collect();
    if let Some(segment) = &cluster.segment {
        ranges.push(segment.subnet.into());
        ranges.extend(cluster.has_ipv6().then(|| IpNet::V6(ipv6_for(segment.gateway()).trunc())));
    }
    firewall::obstacles(&firewall::Needs { ranges, ports: Vec::new() })
}

fn connect(agent: &Agent, bridge: &str, gateway: Ipv4Addr, prefix: u8) -> Result<(), Error> {
    let (Some(namespace), Some(cable)) = (&agent.namespace, &agent.cable) else { return Ok(()) };
    if !std::path::Path::new("/run/netns").join(namespace).exists() {
        run(&["ip", "netns", "add", namespace])?;
    }
    if !exists(cable) {
        run(&["ip", "link", "add", cable, "type", "veth", "peer", "name", "eth0", "netns", namespace])?;
    }
    run(&["ip", "link", "set", cable, "master", bridge, "up"])?;
    let address = format!("{}/{prefix}", agent.address);
    run(&["ip", "-n", namespace, "addr", "replace", &address, "dev", "eth0"])?;
    run(&["ip", "-n", namespace, "link", "set", "eth0", "up"])?;
    run(&["ip", "-n", namespace, "link", "set", "lo", "up"])?;
    run(&["ip", "-n", namespace, "route", "replace", "default", "via", &gateway.to_string()])
}

/// Adds host routes to each node's pod CIDRs, because the servers run on the host and call webhooks and
/// aggregated API servers in pods. Deleting the bridge deletes the routes.
pub fn route(agents: &[Agent], pods: &BTreeMap<String, Vec<String>>) -> Result<(), Error> {
    for agent in agents.iter().filter(|agent| agent.namespace.is_some()) {
        for range in pods.get(&agent.name).into_iter().flatten() {
            let node: IpAddr = if range.contains(':') {
                ipv6_for(agent.address).addr().into()
            } else {
                agent.address.into()
            };
            run(&["ip", "route", "replace", range, "via", &node.to_string()])?;
        }
    }
    Ok(())
}

/// Adds host routes for the service CIDRs through the first node. This lets the host reach a Gateway whose
/// only address is that of its Service.
pub fn route_services(cluster: &Cluster) -> Result<(), Error> {
    let Some(agent) = cluster.agents.first() else { return Ok(()) };
    for (range, node) in cluster.service_cidr.iter().zip(cluster.addresses(agent.address)) {
        run(&["ip", "route", "replace", &range.to_string(), "via", &node.to_string()])?;
    }
    Ok(())
}

/// Masquerades the nodes' outbound traffic, so that they can pull images. The table is named after the bridge.
///
/// With `br_netfilter`, the rule also sees traffic between the nodes, whose destination may be a pod.
fn masquerade(bridge: &str, subnet: Ipv4Net) -> Result<(), Error> {
    let rules = format!(
        "add table ip {bridge}\ndelete table ip {bridge}\n\
         table ip {bridge} {{\n\tchain postrouting {{\n\t\ttype nat hook postrouting priority srcnat;\n\
         \t\tip saddr {subnet} oifname != \"{bridge}\" masquerade\n\t}}\n}}\n"
    );
    output(&["nft", "-f", "-"], &rules).map(drop)
}

/// Removes everything that [`prepare`] created. Succeeds if it is already gone.
pub fn remove(segment: &Segment, agents: &[Agent]) -> Result<(), Error> {
    for agent in agents {
        if let Some(cable) = agent.cable.as_deref().filter(|cable| exists(cable)) {
            run(&["ip", "link", "del", cable])?;
        }
        if let Some(namespace) = &agent.namespace
            && std::path::Path::new("/run/netns").join(namespace).exists()
        {
            run(&["ip", "netns", "del", namespace])?;
        }
    }
    if exists(&segment.bridge) {
        run(&["ip", "link", "del", &segment.bridge])?;
    }
    output(&["nft", "-f", "-"], &format!("add table ip {0}\ndelete table ip {0}\n", segment.bridge)).map(drop)
}

/// Whether a link exists. Does not use `/sys/class/net`, which reflects the network namespace of the process
/// that mounted sysfs.
fn exists(link: &str) -> bool {
    run(&["ip", "link", "show", "dev", link]).is_ok()
}

fn run(command: &[&str]) -> Result<(), Error> {
    output(command, "").map(drop)
}

fn output(command: &[&str], input: &str) -> Result<String, Error> {
    use std::io::Write as _;
    let failed = |why: String| Error::Command { command: command.join(" "), why };
    let mut child = Command::new(command[0])
        .args(&command[1..])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|why| failed(why.to_string()))?;
    let written = child.stdin.take().expect("stdin is piped").write_all(input.as_bytes());
    let output = child.wait_with_output().map_err(|why| failed(why.to_string()))?;
    if !output.status.success() {
        return Err(failed(String::from_utf8_lossy(&output.stderr).trim().to_owned()));
    }
    written.map_err(|why| failed(why.to_string()))?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
