//! What a local cluster needs of the machine's network: free ports and CIDRs, a bridge, namespaces, cables.
//!
//! Set up once and rarely, it uses the `ip` and `nft` binaries, which every Debian machine has or gets by `make up`.
//! Every step is idempotent, so that `up` mends what a reboot took away.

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
    plan::{Agent, Cluster, Offer, Segment, ipv6_beside},
};

/// Port of the API when it is free, as everywhere.
const API_PORT: u16 = api::listeners::API_SERVER.port;
/// The usual port of the web console.
const CONSOLE_PORT: u16 = api::listeners::CONSOLE.port;
/// Port of the first agent when it is free, as everywhere.
const AGENT_PORT: u16 = api::listeners::AGENT.port;

/// Whether we may make namespaces and containers.
pub fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// What the machine offers a new cluster.
pub fn offer(servers: u16, agents: u16) -> Result<Offer, Error> {
    Ok(Offer {
        id: format!("{:04x}", uuid::Uuid::new_v4().as_u128() & 0xffff),
        ports: free_ports(usize::from(servers > 1) + usize::from(servers) * 3, usize::from(agents))?,
        routed: routed(),
        address: own_address(),
        hostname: operations::join::hostname(),
    })
}

/// The console's usual port if it is free, or else a free one that is not `offered` for something else.
pub fn console_port(offered: &[u16]) -> Option<u16> {
    let free =
        |port: u16| Some(TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).ok()?.local_addr().ok()?.port());
    [CONSOLE_PORT, 0, 0, 0].into_iter().filter_map(free).find(|port| !offered.contains(port))
}

fn free_ports(servers: usize, agents: usize) -> Result<Vec<u16>, Error> {
    // All are held until all are known, so that none is offered twice.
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

/// Enters the network namespace of a node that has one, and takes its name as the host name, which pods on the host network show.
/// Only the calling thread is affected, so call this before any other thread exists.
pub fn enter(node: &kontiki::agent::Options) -> Result<(), Error> {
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
fn routed() -> Vec<Ipv4Net> {
    let mut ranges = Vec::new();
    let routes = output(&["ip", "-4", "route", "show", "table", "all"], "").unwrap_or_default();
    let words = routes.lines().flat_map(|line| line.split_whitespace().take(2));
    for word in words {
        let range = word.parse::<Ipv4Net>().or_else(|_| word.parse::<Ipv4Addr>().map(Ipv4Net::from));
        ranges.extend(range.ok().filter(|range| range.prefix_len() > 0));
    }
    ranges
}

/// The address others would reach this machine by; loopback when it has no network.
pub fn own_address() -> Ipv4Addr {
    match operations::join::address::source_towards(Ipv4Addr::new(203, 0, 113, 1).into()) {
        Some(IpAddr::V4(address)) if !address.is_unspecified() => address,
        _ => Ipv4Addr::LOCALHOST,
    }
}

/// Makes the bridge, and a namespace with a cable to it for each agent.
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

/// IPv6 joins the nodes and the machine, and leads no further: images are pulled by IPv4.
fn add_ipv6(segment: &Segment, agents: &[Agent]) -> Result<(), Error> {
    let gateway = ipv6_beside(segment.gateway());
    run(&["ip", "addr", "replace", &gateway.to_string(), "dev", &segment.bridge, "nodad"])?;
    for agent in agents {
        let Some(namespace) = &agent.namespace else { continue };
        let address = ipv6_beside(agent.address).to_string();
        run(&["ip", "-n", namespace, "addr", "replace", &address, "dev", "eth0", "nodad"])?;
        run(&["ip", "-n", namespace, "route", "replace", "default", "via", &gateway.addr().to_string()])?;
    }
    Ok(())
}

/// The firewalls of the machine that would drop the cluster's traffic.
pub fn firewalls(cluster: &Cluster) -> Vec<firewall::Obstacle> {
    let mut ranges: Vec<IpNet> = cluster.cluster_cidr.iter().collect();
    if let Some(segment) = &cluster.segment {
        ranges.push(segment.subnet.into());
        ranges.extend(cluster.has_ipv6().then(|| IpNet::V6(ipv6_beside(segment.gateway()).trunc())));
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

/// Leads from the machine to the pods of each node: the servers run here, and call webhooks and the API servers of others in pods. The routes
/// go with the bridge.
pub fn route(agents: &[Agent], pods: &BTreeMap<String, Vec<String>>) -> Result<(), Error> {
    for agent in agents.iter().filter(|agent| agent.namespace.is_some()) {
        for range in pods.get(&agent.name).into_iter().flatten() {
            let node: IpAddr = if range.contains(':') {
                ipv6_beside(agent.address).addr().into()
            } else {
                agent.address.into()
            };
            run(&["ip", "route", "replace", range, "via", &node.to_string()])?;
        }
    }
    Ok(())
}

/// Leads from the machine to Services, through the first node. A Gateway that gets no other address has that of a Service.
pub fn route_services(cluster: &Cluster) -> Result<(), Error> {
    let Some(agent) = cluster.agents.first() else { return Ok(()) };
    for (range, node) in cluster.service_cidr.iter().zip(cluster.addresses(agent.address)) {
        run(&["ip", "route", "replace", &range.to_string(), "via", &node.to_string()])?;
    }
    Ok(())
}

/// Lets the nodes reach the world through the machine, for pulling images.
fn masquerade(table: &str, subnet: Ipv4Net) -> Result<(), Error> {
    let rules = format!(
        "add table ip {table}\ndelete table ip {table}\n\
         table ip {table} {{\n\tchain postrouting {{\n\t\ttype nat hook postrouting priority srcnat;\n\
         \t\tip saddr {subnet} ip daddr != {subnet} masquerade\n\t}}\n}}\n"
    );
    output(&["nft", "-f", "-"], &rules).map(drop)
}

/// Takes everything away that [`prepare`] made. That it is not there is success.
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

/// Not by `/sys/class/net`: that shows the network namespace of whoever mounted it, which need not be ours.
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
    let written = child.stdin.take().expect("stdin was asked to be a pipe").write_all(input.as_bytes());
    let output = child.wait_with_output().map_err(|why| failed(why.to_string()))?;
    if !output.status.success() {
        return Err(failed(String::from_utf8_lossy(&output.stderr).trim().to_owned()));
    }
    written.map_err(|why| failed(why.to_string()))?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
