//! Renders rule sets, and diffs between them, as `nft -f` transactions.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use super::{
    Options,
    rules::{Chain, Direction, Element, Family, Kind, Ports, Rule, RuleSet, Set},
};
pub use crate::nftables::removal;
use crate::{
    nftables::Transaction,
    pod::{Probe, links::bridge_group},
};

/// Returns a transaction that changes the kernel's rules from `before` to `after`, or an empty string if they
/// are equal. `before` is `None` if the kernel's state is unknown.
pub fn transaction(options: &Options, before: Option<&RuleSet>, after: &RuleSet) -> String {
    let table = &options.table;
    match before {
        Some(before) if before == after => String::new(),
        _ if !after.is_enforced => removal(table),
        Some(before) if before.is_enforced => difference(table, before, after),
        _ => removal(table) + &skeleton(options) + &difference(table, &RuleSet::default(), after),
    }
}

/// Renders the base table. Forwarded packets are filtered after Service DNAT, so their destinations are pods.
/// Every packet in a connection's original direction is checked, so a new policy also affects established
/// connections; replies are allowed. Traffic between a node and its pods is always allowed, except that
/// cluster DNS and the ingress proxy are treated as pods. The proxy's traffic is filtered after its SNAT.
///
/// All traffic of unknown pods is dropped. These are new pods, pods that still run after a force deletion, and
/// pods on a CNI plugin's bridge that use an unassigned address. A [`Probe`] counts as a pod that no policy
/// selects.
///
/// On a CNI plugin's bridge, link-local, multicast and broadcast packets cannot be attributed to pods, so
/// they are dropped. Neighbor discovery is always allowed, like ARP.
fn skeleton(
    Options { table, interface_group: group, dns_address: dns, proxy_user: user, .. }: &Options,
) -> String {
    let (ip, family) = (Family::of(*dns).nft(), if dns.is_ipv4() { 4 } else { 6 });
    let (bridges, probe) = (bridge_group(*group), Probe::INTERFACE);
    let pod_links = format!("{{ {group}, {bridges} }}");
    format!(
        "table inet {table} {{
\tset pods-4 {{ typeof ip daddr; }}
\tset pods-6 {{ typeof ip6 daddr; }}
\tset itself-4 {{ type ipv4_addr . ipv4_addr; }}
\tset itself-6 {{ type ipv6_addr . ipv6_addr; }}
\tset proxy-ports {{ type inet_proto . inet_service; }}
\tmap egress-4 {{ typeof ip daddr : verdict; }}
\tmap egress-6 {{ typeof ip6 daddr : verdict; }}
\tmap ingress-4 {{ typeof ip daddr : verdict; }}
\tmap ingress-6 {{ typeof ip6 daddr : verdict; }}
\tchain bridged {{
\t\ticmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert }} ip6 hoplimit 255 accept
\t\tip6 saddr fe80::/10 drop
\t\tip6 daddr fe80::/10 drop
\t\tmeta pkttype {{ broadcast, multicast }} drop
\t\tfib daddr type {{ broadcast, multicast }} drop
\t}}
\tchain forward {{
\t\ttype filter hook forward priority filter + 10; policy accept;
\t\tiifgroup {bridges} oifgroup {bridges} jump bridged
\t\tiifgroup {pod_links} iifname != \"{probe}\" ip saddr != @pods-4 drop
\t\tiifgroup {pod_links} iifname != \"{probe}\" ip6 saddr != @pods-6 drop
\t\toifgroup {pod_links} oifname != \"{probe}\" ip daddr != @pods-4 drop
\t\toifgroup {pod_links} oifname != \"{probe}\" ip6 daddr != @pods-6 drop
\t\tct direction reply accept
\t\tct state related accept
\t\tip saddr . ip daddr @itself-4 accept
\t\tip6 saddr . ip6 daddr @itself-6 accept
\t\tip saddr vmap @egress-4
\t\tip6 saddr vmap @egress-6
\t\tip daddr vmap @ingress-4
\t\tip6 daddr vmap @ingress-6
\t}}
\tchain to-proxy {{
\t\ttype filter hook input priority filter + 10; policy accept;
\t\tmeta l4proto != {{ tcp, udp }} accept
\t\tmeta l4proto . th dport != @proxy-ports accept
\t\tct direction reply accept
\t\tiifgroup {pod_links} ip saddr != @pods-4 drop
\t\tiifgroup {pod_links} ip6 saddr != @pods-6 drop
\t\tip saddr vmap @egress-4
\t\tip6 saddr vmap @egress-6
\t}}
\tchain from-proxy {{
\t\ttype filter hook postrouting priority srcnat + 10; policy accept;
\t\tmeta skuid {user} ct direction original jump proxy-to-pod
\t}}
\tchain proxy-to-pod {{
\t\toifgroup {pod_links} ip daddr != @pods-4 drop
\t\toifgroup {pod_links} ip6 daddr != @pods-6 drop
\t\tip daddr vmap @ingress-4
\t\tip6 daddr vmap @ingress-6
\t}}
\tchain dns {{
\t\ttype filter hook input priority filter + 10; policy accept;
\t\t{ip} daddr != {dns} accept
\t\tiifgroup {pod_links} iifname != \"{probe}\" {ip} saddr != @pods-{family} drop
\t\t{ip} saddr vmap @egress-{family}
\t}}
}}
"
    )
}

/// Renders a diff. Sets and chains are added before their references and deleted after them.
fn difference(table: &str, before: &RuleSet, after: &RuleSet) -> String {
    let mut writer = Transaction::new("inet", table);
    let nothing = BTreeSet::new();
    for (name, set) in &after.sets {
        let known = before.sets.get(name);
        if known.is_none() {
            writer.push("add set", &format!("{name} {{ {} }}", set_type(set)));
        }
        let known = known.map_or(&nothing, |set| &set.elements);
        writer.elements("delete", name, known.difference(&set.elements).map(element));
        writer.elements("add", name, set.elements.difference(known).map(element));
    }
    for (name, chain) in after.chains.iter().filter(|(name, _)| !before.chains.contains_key(*name)) {
        writer.push("add chain", name);
        for rule in &chain.rules {
            writer.rule(&format!("{name} {}", rule_text(rule, chain, &after.sets)));
        }
        writer.rule(&format!("{name} drop"));
    }
    isolated(&mut writer, "delete", &before.isolated, &after.isolated);
    isolated(&mut writer, "add", &after.isolated, &before.isolated);
    for (verb, of, against) in [("delete", before, after), ("add", after, before)] {
        let changed = of.proxy_ports.difference(&against.proxy_ports);
        writer.elements(
            verb,
            "proxy-ports",
            changed.map(|(protocol, port)| format!("{} . {port}", protocol.name())),
        );
    }
    pods(&mut writer, "delete", &before.pods, &after.pods);
    pods(&mut writer, "add", &after.pods, &before.pods);
    for name in before.chains.keys().filter(|name| !after.chains.contains_key(*name)) {
        writer.push("flush chain", name);
        writer.push("delete chain", name);
    }
    for name in before.sets.keys().filter(|name| !after.sets.contains_key(*name)) {
        writer.push("delete set", name);
    }
    writer.text
}

/// Adds or deletes the addresses whose chain in `of` differs from that in `against`.
fn isolated(
    writer: &mut Transaction,
    verb: &str,
    of: &BTreeMap<(Direction, IpAddr), String>,
    against: &BTreeMap<(Direction, IpAddr), String>,
) {
    for (direction, way) in [(Direction::Egress, "egress"), (Direction::Ingress, "ingress")] {
        for (family, suffix) in FAMILIES {
            let changed = of.iter().filter(|((to, address), chain)| {
                *to == direction
                    && Family::of(*address) == family
                    && against.get(&(direction, *address)) != Some(*chain)
            });
            let rendered = changed.map(|((_, address), chain)| format!("{address} : jump {chain}"));
            writer.elements(verb, &format!("{way}-{suffix}"), rendered);
        }
    }
}

/// Adds or deletes the pod addresses that are in `of` but not in `against`. A pod's traffic to itself is
/// never filtered.
fn pods(writer: &mut Transaction, verb: &str, of: &BTreeSet<IpAddr>, against: &BTreeSet<IpAddr>) {
    for (family, suffix) in FAMILIES {
        let changed = of.difference(against).filter(|address| Family::of(**address) == family);
        writer.elements(verb, &format!("pods-{suffix}"), changed.clone().map(IpAddr::to_string));
        writer.elements(
            verb,
            &format!("itself-{suffix}"),
            changed.map(|address| format!("{address} . {address}")),
        );
    }
}

const FAMILIES: [(Family, &str); 2] = [(Family::V4, "4"), (Family::V6, "6")];

fn set_type(set: &Set) -> String {
    match set.kind {
        Kind::Addresses(family) => format!("typeof {} daddr;", family.nft()),
        Kind::Ranges(family) => format!("typeof {} daddr; flags interval;", family.nft()),
        Kind::Endpoints(family) => format!("type {} . inet_proto . inet_service;", family.nft_address()),
        Kind::Ports => "typeof th dport; flags interval;".to_owned(),
    }
}

/// Formats a range, or a single value if the bounds are equal, because nft rejects one-element ranges.
fn range<T: PartialEq + std::fmt::Display>(first: &T, last: &T) -> String {
    if first == last { first.to_string() } else { format!("{first}-{last}") }
}

fn element(element: &Element) -> String {
    match element {
        Element::Address(address) => address.to_string(),
        Element::Range(first, last) => range(first, last),
        Element::Ports(first, last) => range(first, last),
        Element::Endpoint(address, protocol, port) => {
            format!("{address} . {} . {port}", protocol.name())
        }
    }
}

/// Renders a rule. Allowed packets `return` instead of being accepted, because the other pod's policies may
/// also apply.
fn rule_text(rule: &Rule, chain: &Chain, sets: &BTreeMap<String, Set>) -> String {
    let ports = match &rule.ports {
        Ports::Any => String::new(),
        Ports::Set(protocol, set) => format!("meta l4proto {} th dport @{set} ", protocol.name()),
        Ports::Range(protocol, first, last) => {
            format!("meta l4proto {} th dport {} ", protocol.name(), range(first, last))
        }
    };
    let Some(name) = &rule.set else { return format!("{ports}return") };
    let side = match chain.direction {
        Direction::Ingress => "saddr",
        Direction::Egress => "daddr",
    };
    let key = match sets[name].kind {
        Kind::Addresses(family) | Kind::Ranges(family) => format!("{} {side}", family.nft()),
        Kind::Endpoints(family) => format!("{} {side} . meta l4proto . th dport", family.nft()),
        Kind::Ports => "th dport".to_owned(),
    };
    format!("{ports}{key} @{name} return")
}
