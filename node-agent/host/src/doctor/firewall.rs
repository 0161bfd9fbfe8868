//! Checks that this machine's firewall and kernel settings pass the packets that the cluster depends on.
//!
//! The rules are read instead of probed, because no packet from this machine arrives like a client's.

use std::{fs, net::IpAddr};

use api::listeners::{AGENT, STORE_PEERS};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Service;
use kontiki::{Component, PodEncryption};
use network::{
    Family,
    firewall::{self, Dropped, Endpoint, Needs, Packet, Route},
    pod::{Probe, VXLAN_PORT, WIREGUARD_PORT},
};
use operations::settings::ranges;

use super::{Fault, Finding, Skip, Subject, Verdict, ingress, interface};
use crate::{config::Role, status::Node};

/// Maximum number of node ports to check.
const NODE_PORTS_MAX: usize = 16;
/// A port for packets that can have any.
const ANY_PORT: u16 = 40_000;

/// What this machine does, which determines the packets that it needs.
struct Duties<'a> {
    pods: IpNet,
    address: Option<IpAddr>,
    interface: Option<&'a str>,
    api_port: u16,
    is_server: bool,
    has_peers: bool,
    /// Whether the cluster has no other machine, so that closing the API port may be intended.
    is_alone: bool,
    /// The agent's port, on a node.
    agent_port: Option<u16>,
    /// Whether the built-in network connects pods here.
    has_pods: bool,
    dns: Option<IpAddr>,
    /// The port of the tunnel, if one is in use.
    tunnel_port: Option<u16>,
    ingress_ports: Vec<u16>,
    node_ports: Vec<u16>,
}

/// A packet that must pass.
struct Need<'a> {
    name: String,
    packet: Packet<'a>,
    /// The consequence of a drop, or `None` if applications keep working.
    fault: Option<Fault>,
}

pub(super) fn check(subject: &Subject) -> Result<Verdict, Skip> {
    let node = subject.installed().map(|()| subject.node.as_ref()).or_else(|_| subject.node().map(Some))?;
    let (rules, all, address) = (firewall::list(), interface::list().unwrap_or_default(), subject.address());
    let interface = address.and_then(|address| Some(interface::with(&all, address)?.name.as_str()));
    let cidrs = node.map_or(ranges::defaults()[0], |node| node.cluster_cidr);
    let mut findings = Vec::new();
    if let Some(node) = node {
        let needs =
            Needs { ranges: cidrs.iter().collect(), ports: vec![format!("{}/udp", tunnel_port(node))] };
        findings.extend(firewall::detect(&rules, &needs).into_iter().map(|obstacle| {
            let problem = format!("The firewall of {} drops pod traffic", obstacle.firewall);
            Finding::new(problem, obstacle.command).of(Fault::Forwarding)
        }));
    }
    let has_tunnel =
        all.iter().any(|it| ["kontiki-vxlan", "kontiki-wg"].iter().any(|name| it.name.starts_with(name)));
    let built_in = node.filter(|node| node.has_built_in_network());
    let status = subject.status().ok();
    let has_peers = subject.config.get("join").or(subject.config.get("peer")).is_some()
        || status.is_some_and(|status| status.servers.len() > 1);
    let is_own = |node: &Node| node.name == subject.name;
    let has_no_other_node = status.and_then(|it| it.nodes.as_ref()).is_some_and(|all| all.iter().all(is_own));
    let duties = Duties {
        pods: address.and_then(|address| cidrs.of(Family::of(address))).unwrap_or(cidrs.primary()),
        address,
        interface,
        api_port: subject.config.api_port(),
        is_server: subject.config.has(Role::Server) && subject.local.is_none(),
        has_peers,
        is_alone: subject.local.is_some()
            || subject.config.has(Role::Server) && !has_peers && has_no_other_node,
        agent_port: node.map(|node| node.port),
        // The command for a recognized firewall already allows all pod traffic.
        has_pods: built_in.is_some() && findings.is_empty(),
        dns: node
            .filter(|it| !it.disable.contains(&Component::Dns))
            .map(|it| ranges::dns_address(it.service_cidr)),
        tunnel_port: built_in.filter(|_| has_tunnel).map(tunnel_port),
        ingress_ports: ingress::ports(),
        node_ports: node.and_then(|_| node_ports(subject).ok()).unwrap_or_default(),
    };
    let mut verdict = judge(&rules, &needs(&duties));
    let settings = cidrs.iter().filter(|_| node.is_some()).filter_map(|cidr| forwarding(cidr, interface));
    verdict.findings.splice(..0, findings.into_iter().chain(settings));
    Ok(verdict)
}

/// Names a chain that may drop the packets of pods on `route`, as a clause to append to a problem.
pub(super) fn suspect(pods: IpNet, route: Route, port: u16) -> String {
    let destination = if route == Route::Forward { Endpoint::Pod } else { Endpoint::Other };
    let (rules, source) = (firewall::list(), Endpoint::Pod);
    let packet = |protocol| Packet {
        pods,
        route,
        interface: None,
        source,
        destination,
        protocol,
        port,
        is_reply: false,
    };
    let dropped = ["tcp", "udp"].into_iter().find_map(|protocol| firewall::trace(&rules, &packet(protocol)));
    dropped.map(|dropped| format!("; the cause may be the {}", describe(&dropped))).unwrap_or_default()
}

pub(super) fn tunnel_port(node: &node::Options) -> u16 {
    if node.pod_encryption == Some(PodEncryption::WireGuard) { WIREGUARD_PORT } else { VXLAN_PORT }
}

fn forwarding(cidr: IpNet, interface: Option<&str>) -> Option<Finding> {
    let mut settings = match (cidr, interface) {
        (IpNet::V4(_), Some(name)) => {
            vec!["net/ipv4/ip_forward".into(), format!("net/ipv4/conf/{name}/forwarding")]
        }
        (IpNet::V4(_), None) => vec!["net/ipv4/ip_forward".into()],
        (IpNet::V6(_), _) => vec!["net/ipv6/conf/all/forwarding".into()],
    };
    settings.retain(|name| fs::read_to_string(format!("/proc/sys/{name}")).is_ok_and(|is| is.trim() == "0"));
    // In sysctl's notation, dots and slashes are swapped.
    let setting =
        settings.first()?.split('/').map(|part| part.replace('.', "/")).collect::<Vec<_>>().join(".");
    let problem = format!("This machine does not forward pod traffic, because {setting} is 0");
    Some(Finding::new(problem, format!("sysctl -w {setting}=1")).of(Fault::Forwarding))
}

fn node_ports(subject: &Subject) -> Result<Vec<u16>, Skip> {
    let services = subject.list::<Service>()?.into_iter().filter_map(|service| service.spec?.ports);
    let ports = services.flatten().filter(|port| port.protocol.as_deref() == Some("TCP"));
    Ok(ports.filter_map(|port| u16::try_from(port.node_port?).ok()).take(NODE_PORTS_MAX).collect())
}

fn needs<'a>(duties: &Duties<'a>) -> Vec<Need<'a>> {
    let &Duties { pods, interface, api_port, is_server, has_peers, is_alone, has_pods, .. } = duties;
    let own = duties.address.map_or(Endpoint::Other, Endpoint::Address);
    let (route, source, protocol) = (Route::Input, Endpoint::Other, "tcp");
    let inbound =
        |port| Packet { pods, route, interface, source, destination: own, protocol, port, is_reply: false };
    let outbound = |port| Packet {
        route: Route::Output,
        interface: None,
        source: own,
        destination: source,
        ..inbound(port)
    };
    let of_pod = |port| Packet { interface: Some(Probe::INTERFACE), source: Endpoint::Pod, ..inbound(port) };
    let mut needs = Vec::new();
    let mut add = |name: &str, packet: Packet<'a>, fault| {
        let name = name.replace("PORT", &format!("{} port {}", packet.protocol.to_uppercase(), packet.port));
        needs.push(Need { name, packet, fault });
    };
    let (link, forwarding, port) = (Some(Fault::Link), Some(Fault::Forwarding), Some(Fault::Port));
    add("replies to this machine", Packet { is_reply: true, ..inbound(ANY_PORT) }, link);
    add("replies from this machine", Packet { is_reply: true, ..outbound(ANY_PORT) }, link);
    if !is_alone {
        add("connections to PORT (API)", outbound(api_port), link);
    }
    if is_server && has_peers {
        add("incoming PORT (Raft)", inbound(STORE_PEERS.port), link);
        add("connections to PORT (Raft)", outbound(STORE_PEERS.port), link);
    }
    if is_server {
        add("incoming PORT (API)", inbound(api_port), port.filter(|_| !is_alone));
    }
    if has_pods {
        let forwarded = Packet { route: Route::Forward, destination: Endpoint::Pod, ..of_pod(ANY_PORT) };
        add("traffic from pods", forwarded, forwarding);
        add("traffic from the pods of other nodes", Packet { interface: None, ..forwarded }, forwarding);
        add("replies to pods", Packet { interface, source, is_reply: true, ..forwarded }, forwarding);
        if !is_alone || !duties.node_ports.is_empty() {
            // Except for node ports, this traffic may arrive only through the tunnel.
            let interface =
                interface.filter(|_| duties.tunnel_port.is_none() || !duties.node_ports.is_empty());
            add("traffic from other machines to pods", Packet { interface, source, ..forwarded }, port);
        }
        if is_server {
            add("PORT (API) from pods", of_pod(api_port), forwarding);
        }
        for (dns, protocol) in duties.dns.iter().flat_map(|dns| [(*dns, "udp"), (*dns, "tcp")]) {
            let query = Packet { destination: Endpoint::Address(dns), protocol, ..of_pod(53) };
            add("PORT (cluster DNS) from pods", query, forwarding);
        }
    }
    if let Some(tunnel) = duties.tunnel_port {
        add("incoming PORT (pod network)", Packet { protocol: "udp", ..inbound(tunnel) }, forwarding);
        add("outgoing PORT (pod network)", Packet { protocol: "udp", ..outbound(tunnel) }, forwarding);
    }
    for ingress in &duties.ingress_ports {
        add("incoming PORT (Ingress)", inbound(*ingress), port);
    }
    for node_port in &duties.node_ports {
        add("incoming PORT (node port)", Packet { route: Route::NodePort, ..inbound(*node_port) }, port);
    }
    if let Some(agent) = duties.agent_port {
        add(&format!("incoming PORT ({})", AGENT.purpose), inbound(agent), None);
    }
    needs
}

/// Reports each rule or policy that certainly drops needed packets.
fn judge(rules: &str, needs: &[Need<'_>]) -> Verdict {
    let mut drops: Vec<(Dropped, Vec<&Need<'_>>)> = Vec::new();
    for need in needs {
        let Some(dropped) = firewall::trace(rules, &need.packet).filter(|it| it.is_certain) else { continue };
        match drops.iter_mut().find(|(known, _)| *known == dropped) {
            Some((_, needs)) => needs.push(need),
            None => drops.push((dropped, vec![need])),
        }
    }
    let mut verdict = Verdict::new("no rule or kernel setting blocks the cluster's traffic", None);
    for (dropped, needs) in drops {
        let names: Vec<&str> = needs.iter().map(|need| need.name.as_str()).collect();
        let problem = format!("The {} drops {}", describe(&dropped), names.join(", "));
        let mut commands: Vec<String> = Vec::new();
        for command in needs.iter().map(|need| dropped.remedy(&need.packet)) {
            if !commands.contains(&command) {
                commands.push(command);
            }
        }
        let remedy = format!("{}   # also in the firewall's configuration", commands.join(" && "));
        let mut faults = [Fault::Link, Fault::Forwarding, Fault::Port].into_iter();
        match faults.find(|fault| needs.iter().any(|need| need.fault == Some(*fault))) {
            Some(fault) => verdict.findings.push(Finding::new(problem, remedy).of(fault)),
            None => verdict.warnings.push(problem),
        }
    }
    verdict
}

fn describe(Dropped { table, chain, rule, .. }: &Dropped) -> String {
    let part = rule.as_ref().map_or_else(|| "policy".to_owned(), |rule| format!("rule `{rule}`"));
    format!("{part} of the chain `{chain}` in the firewall table `{table}`")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server() -> Duties<'static> {
        Duties {
            pods: "10.244.0.0/16".parse().unwrap(),
            address: Some([192, 0, 2, 1].into()),
            interface: Some("eth0"),
            api_port: 6443,
            is_server: true,
            has_peers: true,
            is_alone: false,
            agent_port: Some(10_250),
            has_pods: true,
            dns: Some([10, 96, 0, 10].into()),
            tunnel_port: Some(4789),
            ingress_ports: vec![80],
            node_ports: vec![30_080],
        }
    }

    fn table(hook: &str, policy: &str, rules: &str) -> String {
        let header = format!("type filter hook {hook} priority raw; policy {policy};");
        format!("table inet t {{\nchain c {{\n{header}\n{rules}\n}}\n}}\n")
    }

    #[test]
    fn a_closed_api_port_is_only_a_warning_on_a_single_machine() {
        let duties = Duties { has_peers: false, is_alone: true, ..server() };
        let verdict =
            judge(&table("input", "accept", "iifname \"eth0\" tcp dport 6443 drop"), &needs(&duties));
        assert_eq!((verdict.findings.len(), verdict.warnings.len()), (0, 1));
    }

    #[test]
    fn other_nodes_must_reach_pods_even_without_node_ports() {
        let rules = table("forward", "drop", "ip saddr 10.244.0.0/16 accept\nct state established accept");
        for is_alone in [false, true] {
            let duties = Duties { node_ports: Vec::new(), is_alone, ..server() };
            assert_eq!(judge(&rules, &needs(&duties)).findings.is_empty(), is_alone);
        }
    }

    #[test]
    fn a_chain_is_reported_once_for_everything_that_it_drops() {
        let open = "ct state established accept\ntcp dport { 80, 2380, 6443 } accept\nudp dport 4789 accept";
        let (link, forwarding, port) = (Some(Fault::Link), Some(Fault::Forwarding), Some(Fault::Port));
        for (hook, policy, rules, fault, text) in [
            ("input", "drop", "", link, "drops replies to this machine, incoming TCP port 2380 (Raft)"),
            ("output", "drop", "", link, "drops replies from this machine"),
            ("prerouting", "drop", "", link, "drops replies to this machine"),
            ("postrouting", "drop", "", link, "drops replies from this machine"),
            (
                "forward",
                "drop",
                "",
                forwarding,
                "The policy of the chain `c` in the firewall table `inet t` drops",
            ),
            ("forward", "drop", "ip saddr 10.244.0.0/16 accept", forwarding, "drops replies to pods"),
            (
                "forward",
                "drop",
                "ip saddr 10.244.0.0/16 accept\nct state established accept",
                port,
                "drops traffic from other machines",
            ),
            ("input", "drop", open, forwarding, "drops UDP port 53 (cluster DNS) from pods, TCP port 53"),
            ("input", "drop", &format!("{open}\nth dport 53 accept"), None, ""),
            ("input", "accept", "udp dport 4789 drop", forwarding, "rule `udp dport 4789 drop` of the chain"),
            ("input", "accept", "iifname \"eth0\" tcp dport 6443 drop", port, "incoming TCP port 6443 (API)"),
            ("input", "accept", "tcp dport { 80, 443 } drop", port, "drops incoming TCP port 80 (Ingress)"),
            ("prerouting", "accept", "tcp dport 30000-32767 drop", port, "TCP port 30080 (node port)"),
            ("input", "accept", "tcp dport 30000-32767 drop\nip saddr 203.0.113.7 drop", None, ""),
        ] {
            let rules = table(hook, policy, rules);
            let findings = judge(&rules, &needs(&server())).findings;
            let faults: Vec<Option<Fault>> = findings.iter().map(|finding| finding.fault).collect();
            assert_eq!(faults, Vec::from_iter(fault.map(Some)), "{rules}");
            findings
                .iter()
                .for_each(|finding| assert!(finding.problem.contains(text), "{}", finding.problem));
        }
    }
}
