//! Renders idempotent nftables transactions for source validation, masquerading, host ports and tunnels.

use std::net::IpAddr;

use ipnet::IpNet;

use super::PortMapping;
use super::links::HOST_END_PREFIX;
use super::options::Options;
use super::peers::Peer;
use super::{vxlan, wireguard};
use crate::{Family, IngressProxy, nftables::Transaction};

/// Bytes of the pod ID used in its chain names, which nftables limits to 127 bytes.
const CHAIN_ID_BYTES: usize = 40;

/// Renders anti-spoofing rules: a pod may use only its own source addresses, and no other sender may use
/// them. The rules run before connection tracking, so that spoofed packets cannot alter conntrack state.
pub fn source_rules(options: &Options, cidrs: &[IpNet]) -> String {
    let group = options.interface_group();
    let mut nft = begin(options);
    nft.reset_chain("sources", "filter hook prerouting priority raw");
    nft.rule(&format!("sources iifgroup {group} fib saddr . iif oif missing drop"));
    nft.rule(&format!("sources iifgroup {group} icmpv6 type {{ nd-router-advert, nd-redirect }} drop"));
    for cidr in cidrs {
        let of_pod = format!("{} saddr {}", Family::of(cidr.addr()).nft(), cidr.trunc());
        // Pods of a CNI plugin use other interfaces and are not affected.
        let rule = format!("iifgroup != {group} {of_pod} fib saddr oifname \"{HOST_END_PREFIX}*\" drop");
        nft.rule(&format!("sources {rule}"));
    }
    nft.text
}

/// Renders rules that masquerade traffic leaving the cluster.
pub fn masquerade_rules(options: &Options, cidrs: &[IpNet], peers: &[Peer]) -> String {
    let mut nft = begin(options);
    nft.reset_chain("postrouting", "nat hook postrouting priority srcnat");
    for cidr in cidrs {
        let family = Family::of(cidr.addr()).nft();
        let inside =
            cidrs.iter().chain(peers.iter().flat_map(|peer| &peer.pod_cidrs)).chain(&options.no_masquerade);
        let inside: Vec<String> = inside
            .filter(|other| other.addr().is_ipv4() == cidr.addr().is_ipv4())
            .map(|cidr| cidr.trunc().to_string())
            .collect();
        let multicast = if cidr.addr().is_ipv4() { "224.0.0.0/4" } else { "ff00::/8" };
        // Use one rule per range, because sets do not allow overlapping ranges.
        for range in inside.iter().map(String::as_str).chain([multicast]) {
            nft.rule(&format!("postrouting {family} saddr {} {family} daddr {range} return", cidr.trunc()));
        }
        nft.rule(&format!("postrouting {family} saddr {} masquerade", cidr.trunc()));
    }
    nft.text
}

/// Renders SNAT rules that give the ingress proxy its source address in each of `cidrs`. They run before
/// tunnel masquerading.
pub fn ingress_proxy_rules(options: &Options, cidrs: &[IpNet]) -> String {
    let Some(IngressProxy { user, priority }) = options.ingress_proxy else { return String::new() };
    let mut nft = begin(options);
    nft.reset_chain("ingress-proxy", "nat hook postrouting priority srcnat - 1");
    for cidr in cidrs {
        let (family, address) = (Family::of(cidr.addr()), IngressProxy::address(cidr));
        let inside = [cidr].into_iter().chain(&options.no_masquerade);
        for range in inside.filter(|range| Family::of(range.addr()) == family) {
            let (ip, range) = (family.nft(), range.trunc());
            let rule = format!(
                "meta skuid {user} meta priority 0:{priority:x} {ip} daddr {range} snat {ip} to {address}"
            );
            nft.rule(&format!("ingress-proxy {rule}"));
        }
    }
    nft.text
}

/// A transaction that adds the table if it does not exist.
fn begin(options: &Options) -> Transaction {
    let mut nft = Transaction::new("inet", &options.table());
    nft.text = format!("add table inet {}\n", options.table());
    nft
}

/// Renders rules that accept VXLAN packets only from nodes, because an encapsulated packet can spoof any pod.
/// VXLAN packets that a pod sends, or that are forwarded through a Service, would leave with the node's
/// source address and pass this check, so the sending node drops them.
pub fn tunnel_rules(options: &Options, peers: &[Peer]) -> String {
    let group = options.interface_group();
    // The VNI follows the 64-bit UDP header and 32 bits of flags.
    let wrapped = format!("udp dport {} @th,96,24 {}", vxlan::PORT, vxlan::VNI);
    let devices = format!(
        "{{ \"{}\", \"{}\", \"{}\" }}",
        vxlan::device(Family::V4),
        vxlan::device(Family::V6),
        wireguard::device_name(wireguard::DEVICE)
    );
    let mut nft = begin(options);
    for (chain, hook) in [
        ("tunnel-input", "filter hook input priority filter"),
        ("tunnel-forward", "filter hook forward priority filter"),
        ("tunnel-source", "nat hook postrouting priority srcnat"),
    ] {
        nft.reset_chain(chain, hook);
    }
    for family in [Family::V4, Family::V6] {
        let ip = family.nft();
        nft.push("add set", &format!("nodes-{ip} {{ typeof {ip} saddr; }}"));
        nft.push("flush set", &format!("nodes-{ip}"));
        nft.rule(&format!("tunnel-input {wrapped} {ip} saddr != @nodes-{ip} drop"));
    }
    for node in peers.iter().flat_map(|peer| &peer.addresses) {
        nft.push("add element", &format!("nodes-{} {{ {node} }}", Family::of(*node).nft()));
    }
    for rule in [
        format!("tunnel-input {wrapped} iifgroup {group} drop"),
        format!("tunnel-forward {wrapped} iifgroup {group} drop"),
        format!("tunnel-forward {wrapped} ct status dnat drop"),
        // Masquerade host traffic, because replies to the node's own address would not return through the
        // tunnel.
        format!("tunnel-source oifname {devices} fib saddr type local masquerade"),
    ] {
        nft.rule(&rule);
    }
    // Pods keep the MTU that the node's link had when they started, so clamp the TCP MSS to fit a tunnel or a
    // lower MTU. A link drops larger frames that it receives without telling the sender.
    for traffic in [
        format!("oifname {devices}"),
        format!("iifgroup {group}"),
        format!("oifgroup {group}"),
        "ct status dnat".to_owned(),
    ] {
        nft.rule(&format!("tunnel-forward tcp flags syn {traffic} tcp option maxseg size set rt mtu"));
    }
    nft.text
}

/// If WireGuard is enabled, renders rules that drop unencrypted traffic to and from pods on other nodes.
pub fn wireguard_rules(options: &Options) -> String {
    let Some(settings) = &options.wireguard else { return String::new() };
    let (group, device) = (options.interface_group(), wireguard::device_name(wireguard::DEVICE));
    let mut nft = begin(options);
    for (chain, hook, address, interface) in [
        ("wireguard-in", "prerouting priority raw", "saddr", "iif"),
        ("wireguard-out", "postrouting priority filter", "daddr", "oif"),
    ] {
        nft.reset_chain(chain, &format!("filter hook {hook}"));
        let elsewhere = format!("{interface}group != {group} {interface}name != {{ \"lo\", \"{device}\" }}");
        for cidr in &settings.cluster_cidrs {
            let (ip, cidr) = (Family::of(cidr.addr()).nft(), cidr.trunc());
            nft.rule(&format!("{chain} {ip} {address} {cidr} {elsewhere} counter drop"));
        }
    }
    // Untracked packets bypass NAT, so no host port or Service can capture WireGuard traffic.
    let port = wireguard::PORT;
    nft.rule(&format!("wireguard-in udp dport {port} fib daddr type local notrack"));
    nft.reset_chain("wireguard-own", "filter hook output priority raw");
    nft.rule(&format!("wireguard-own udp sport {port} notrack"));
    nft.text
}

fn chain(id: &str) -> String {
    let id: String = id.chars().filter(char::is_ascii_alphanumeric).take(CHAIN_ID_BYTES).collect();
    format!("ports-{id}")
}

/// Renders rules that forward host ports to a pod, for both incoming and locally generated packets.
pub fn port_rules(options: &Options, id: &str, addresses: &[IpAddr], mappings: &[PortMapping]) -> String {
    let chain = chain(id);
    let mut nft = begin(options);
    if addresses.iter().any(IpAddr::is_ipv4) {
        // These chains are shared by all pods. Without `localhost-guard`, `route_localnet` would let a pod
        // reach the node's loopback listeners.
        let group = options.interface_group();
        nft.reset_chain("localhost-guard", "filter hook prerouting priority raw");
        nft.rule(&format!("localhost-guard iifgroup {group} ip daddr 127.0.0.0/8 drop"));
        nft.reset_chain("localhost-source", "nat hook postrouting priority srcnat");
        nft.rule(&format!("localhost-source oifgroup {group} ip saddr 127.0.0.0/8 masquerade"));
    }
    for (suffix, hook) in [("in", "prerouting"), ("out", "output")] {
        // Run after the service proxy (-101), so that node ports and load balancer addresses take precedence.
        nft.reset_chain(&format!("{chain}-{suffix}"), &format!("nat hook {hook} priority -100"));
        for cidr in &options.service_cidrs {
            let (ip, cidr) = (Family::of(cidr.addr()).nft(), cidr.trunc());
            nft.rule(&format!("{chain}-{suffix} {ip} daddr {cidr} return"));
        }
        for mapping in mappings {
            for address in addresses {
                if let Some(rule) = port_rule(mapping, *address) {
                    nft.rule(&format!("{chain}-{suffix} {rule}"));
                }
            }
        }
    }
    // A pod that connects to its own host port would drop packets that arrive from its own address.
    nft.reset_chain(&format!("{chain}-hairpin"), "nat hook postrouting priority srcnat");
    for address in addresses {
        let ip = Family::of(*address).nft();
        nft.rule(&format!("{chain}-hairpin {ip} saddr {address} {ip} daddr {address} masquerade"));
    }
    nft.text
}

fn port_rule(mapping: &PortMapping, address: IpAddr) -> Option<String> {
    let name = Family::of(address).nft();
    let host = match mapping.host_ip {
        Some(host) if host.is_ipv4() != address.is_ipv4() => return None,
        Some(host) if !host.is_unspecified() => format!("{name} daddr {host}"),
        // The kernel does not route packets from `::1` off the node.
        _ if address.is_ipv6() => "ip6 daddr != ::1".to_owned(),
        // The machine's resolver often listens on loopback. Image pulls and cluster DNS depend on it.
        _ if mapping.host_port == 53 => "ip daddr != 127.0.0.0/8".to_owned(),
        _ => "meta nfproto ipv4".to_owned(),
    };
    let target = if address.is_ipv4() { format!("{address}") } else { format!("[{address}]") };
    let PortMapping { protocol, host_port, container_port, .. } = mapping;
    // A pod can set any `hostIP`, including the address of another pod or machine.
    Some(format!(
        "{host} fib daddr type local {protocol} dport {host_port} dnat {name} to {target}:{container_port}"
    ))
}

/// Removes a pod's host ports.
pub fn port_removal(options: &Options, id: &str) -> String {
    let (table, chain) = (options.table(), chain(id));
    // Add the chains first, so that deleting them succeeds even if they did not exist.
    let deletion =
        ["in", "out", "hairpin"].map(|suffix| format!("delete chain inet {table} {chain}-{suffix}\n"));
    port_rules(options, id, &[], &[]) + &deletion.concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_keep_their_address_inside_the_cluster_only() {
        let mut options = Options::new("n1", "/state".into());
        options.no_masquerade = vec!["10.99.0.0/16".parse().unwrap()];
        let peers = [Peer {
            addresses: Vec::new(),
            pod_cidrs: vec!["10.1.1.0/24".parse().unwrap()],
            public_key: None,
        }];
        let text = masquerade_rules(&options, &["10.1.0.0/24".parse().unwrap()], &peers);
        let rules: Vec<_> = text
            .lines()
            .filter_map(|line| line.split_once(" postrouting ip "))
            .map(|(_, rule)| rule)
            .collect();
        assert_eq!(
            rules,
            [
                "saddr 10.1.0.0/24 ip daddr 10.1.0.0/24 return",
                "saddr 10.1.0.0/24 ip daddr 10.1.1.0/24 return",
                "saddr 10.1.0.0/24 ip daddr 10.99.0.0/16 return",
                "saddr 10.1.0.0/24 ip daddr 224.0.0.0/4 return",
                "saddr 10.1.0.0/24 masquerade",
            ]
        );
    }

    #[test]
    fn host_ports_lead_to_the_pod() {
        let mapping =
            PortMapping { protocol: "tcp".into(), host_ip: None, host_port: 80, container_port: 8080 };
        let v4 = port_rule(&mapping, "10.1.0.2".parse().unwrap()).unwrap();
        assert_eq!(v4, "meta nfproto ipv4 fib daddr type local tcp dport 80 dnat ip to 10.1.0.2:8080");
        let bound = PortMapping { host_ip: Some("127.0.0.1".parse().unwrap()), ..mapping };
        assert!(port_rule(&bound, "fd00::2".parse().unwrap()).is_none());
    }
}
