//! Renders the desired maps, and diffs between them, as `nft -f` transactions.

use std::{collections::BTreeMap, fmt::Write as _, net::IpAddr};

use async_trait::async_trait;
use ipnet::IpNet;

use super::{
    Loader, Options,
    affinity::{self, Affinity, Entry},
    plan::{Backend, Desired, Frontend, LOCAL_INDEX, NodeFrontend, Pick},
};
pub use crate::nftables::Error;
use crate::{
    Family, limits,
    nftables::{Table, Transaction},
    pod::links::HOST_END_PREFIX,
};

#[async_trait]
impl Loader for Table {
    async fn load(&self, transaction: String) -> Result<(), Error> {
        self.change(&transaction).await
    }

    async fn list(&self, _: &Options) -> Option<String> {
        self.outline().await
    }

    async fn tampered(&self) {
        self.changed_by_others().await;
    }

    fn route_localhost(&self, options: &Options, is_allowed: bool) {
        let (name, value) = ("ipv4/conf/all/route_localnet", if is_allowed { "1" } else { "0" });
        if options.family() == Family::V4
            && let Err(error) = crate::forwarding::set(name, value)
        {
            tracing::warn!(name, value, %error, "cannot set the sysctl for node ports on localhost");
        }
    }
}

/// Returns a transaction that deletes the table.
pub fn removal(options: &Options) -> String {
    // Add the table first, so that deleting it succeeds even if it did not exist.
    format!("add table {0} {1}\ndelete table {0} {1}\n", options.family().nft(), options.table)
}

/// Returns a transaction that replaces the whole table.
pub fn whole(options: &Options, desired: &Desired) -> String {
    removal(options) + &creation(options, desired)
}

/// Like [`whole`], but preserves the affinity client sets that are still needed. `listing` is nft's listing
/// of the current table.
pub fn whole_keeping_clients(options: &Options, desired: &Desired, listing: &str) -> String {
    let (table, kept) =
        (format!("{} {}", options.family().nft(), options.table), affinity::sets(&desired.affinity));
    let named = |kind: &'static str| {
        listing.lines().filter_map(move |line| line.trim().strip_prefix(kind)?.strip_suffix(" {"))
    };
    // Only unreferenced objects can be deleted. Rules reference maps and sets, and maps reference chains.
    let mut text = format!("flush table {table}\n");
    for map in named("map ") {
        let _ = writeln!(text, "flush map {table} {map}\ndelete map {table} {map}");
    }
    for set in named("set ").filter(|set| !kept.contains(*set)) {
        let _ = writeln!(text, "delete set {table} {set}");
    }
    for chain in named("chain ") {
        let _ = writeln!(text, "delete chain {table} {chain}");
    }
    text + &creation(options, desired)
}

fn creation(options: &Options, desired: &Desired) -> String {
    let mut text = String::new();
    skeleton(&mut text, options, chains(desired));
    text + &elements(options, &Desired::default(), desired)
}

/// Minimum number of `pick` chains. Each selects an endpoint for the Services with a given endpoint count,
/// and most Services have fewer endpoints than this.
const CHAINS_MIN: usize = 64;

/// Returns the largest number of endpoints for which a table created for `desired` has an endpoint selection
/// chain.
pub(super) fn chains(desired: &Desired) -> usize {
    let picks = desired.services.values().chain(desired.node_ports.values());
    let picks = picks.chain(desired.local_services.values()).chain(desired.local_node_ports.values());
    picks.map(|pick| pick.count).max().unwrap_or(0).next_power_of_two().max(CHAINS_MIN)
}

/// Marks packets for masquerading, using the same bit as kube-proxy. Packets translated elsewhere, such as
/// for host ports, keep their source address.
const MARK: &str = "meta mark set meta mark | 0x4000";
/// Clears the masquerade mark. Otherwise a tunnel's outer packet would inherit the mark and also be
/// masqueraded.
const UNMARK: &str = "meta mark set meta mark ^ 0x4000";

/// The lookup key of the `node-ports` map.
const NODE_KEY: &str = "meta l4proto . th dport";

/// Returns the lookup key of the `services` map.
fn key(family: Family) -> String {
    format!("{} daddr . {NODE_KEY}", family.nft())
}

/// Returns the lookup key of the `sources` set. It avoids `meta l4proto`, because in a set of ranges, nft
/// 1.0.6 swaps its bytes in a way that new kernels reject.
fn source_key(family: Family) -> &'static str {
    match family {
        Family::V4 => "ip daddr . ip protocol . th dport . ip saddr",
        Family::V6 => "ip6 daddr . ip6 nexthdr . th dport . ip6 saddr",
    }
}

/// Returns the rule that marks connections to a Service address. A pod keeps its source address, because its
/// own node translates the connection and therefore sees the replies.
fn mark_service(options: &Options) -> String {
    format!("{} saddr != {} {MARK}", options.family().nft(), options.cluster_cidr)
}

/// Returns the rules that mark connections to a node port. Only local pods of the built-in network are
/// exempt. With a CNI plugin, a pod may be on another node, and replies would then bypass this one.
fn mark_node_port(options: &Options) -> Vec<String> {
    let (ip, pods) = (options.family().nft(), options.cluster_cidr);
    let sources = [format!("{ip} saddr != {pods}"), format!("iifname != \"{HOST_END_PREFIX}*\"")];
    sources.map(|source| format!("{source} {MARK}")).into()
}

/// Returns a rule that rejects packets still addressed to a Service CIDR after DNAT, since no endpoint serves
/// them.
fn refusal(family: Family, range: IpNet) -> String {
    let icmp = if family == Family::V4 { "icmp" } else { "icmpv6" };
    format!("{} daddr {range} fib daddr type != local reject with {icmp} type port-unreachable", family.nft())
}

fn skeleton(text: &mut String, options: &Options, chains: usize) {
    let Options { table, service_cidr, cluster_cidr, .. } = options;
    let refusal = refusal(options.family(), *service_cidr);
    let (ip, address) = (options.family().nft(), options.family().nft_address());
    // Node ports are reachable on localhost only with IPv4. The kernel cannot route IPv6 loopback packets off
    // the node.
    let (icmp, node, localhost_source, localhost_destination) = match options.family() {
        Family::V4 => (
            "icmp",
            "fib daddr type local",
            "ct status dnat ip saddr 127.0.0.0/8 masquerade",
            "iifname != \"lo\" ip daddr 127.0.0.0/8 drop",
        ),
        Family::V6 => ("icmpv6", "ip6 daddr != ::1 fib daddr type local", "", ""),
    };
    let (key, node_key) = (key(options.family()), NODE_KEY);
    let external = format!("{ip} saddr != {cluster_cidr} fib saddr type != local");
    // A pod that may be on another node can keep its source address only with an endpoint on this node.
    let elsewhere = format!("iifname != \"{HOST_END_PREFIX}*\" fib saddr type != local");
    let dead = format!("ct status & dnat == 0 {key} @dead-services reject with {icmp} type port-unreachable");
    // An address from a load balancer pool is assigned to a node interface, but must expose only its Service.
    // `guard` drops packets for other ports. `node` translates any remaining packet, such as one for a
    // port without endpoints, to its own destination, which makes the kernel skip the host port chains.
    let at_pool = format!("{ip} daddr @pool-addresses meta l4proto {{ tcp, udp, sctp }}");
    let source_key = source_key(options.family());
    let _ = write!(
        text,
        "table {ip} {table} {{
\tmap services {{ typeof {key} : verdict; }}
\tmap endpoints {{ typeof {key} . numgen random mod 2 : {ip} daddr . th dport; }}
\tmap node-ports {{ typeof {node_key} : verdict; }}
\tmap node-endpoints {{ typeof {node_key} . numgen random mod 2 : {ip} daddr . th dport; }}
\tmap local-services {{ typeof {key} : verdict; }}
\tmap local-node-ports {{ typeof {node_key} : verdict; }}
\tset hairpin {{ type {address} . {address}; }}
\tset keep-source {{ type inet_proto . inet_service; }}
\tset dead-node-ports {{ type inet_proto . inet_service; }}
\tset dead-services {{ type {address} . inet_proto . inet_service; }}
\tset guarded {{ type {address} . inet_proto . inet_service; }}
\tset pool-addresses {{ typeof {ip} daddr; }}
\tset pool-ports {{ type {address} . inet_proto . inet_service; }}
\tset sources {{ type {address} . inet_proto . inet_service . {address}; flags interval; }}
"
    );
    pick_chains(text, options, chains);
    let _ = write!(
        text,
        "\tchain node {{
\t\t{ip} daddr @pool-addresses dnat {ip} to {ip} daddr
\t\t{node} {external} {node_key} vmap @local-node-ports
\t\t{node} {node_key} @keep-source {elsewhere} {node_key} vmap @local-node-ports
\t\t{node} {node_key} vmap @node-ports
\t}}
\tchain dispatch {{
\t\t{external} {key} vmap @local-services
\t\t{key} vmap @services
\t\tgoto node
\t}}
\tchain prerouting {{
\t\ttype nat hook prerouting priority -101; policy accept;
\t\tjump dispatch
\t}}
\tchain output {{
\t\ttype nat hook output priority -101; policy accept;
\t\tjump dispatch
\t}}
\tchain postrouting {{
\t\ttype nat hook postrouting priority srcnat; policy accept;
\t\tmeta mark & 0x4000 != 0 {UNMARK} masquerade fully-random
\t\t{localhost_source}
\t\tct status dnat {ip} saddr . {ip} daddr @hairpin masquerade fully-random
\t}}
\tchain refuse {{
\t\t{refusal}
\t}}
\tchain forward {{
\t\ttype filter hook forward priority filter; policy accept;
\t\tct state new jump refuse
\t\tct state new {dead}
\t}}
\tchain output-filter {{
\t\ttype filter hook output priority filter; policy accept;
\t\tct state new jump refuse
\t\tct state new {dead}
\t}}
\tchain input {{
\t\ttype filter hook input priority filter; policy accept;
\t\tct state new {node_key} @dead-node-ports reject with {icmp} type port-unreachable
\t\tct state new {dead}
\t\tct state new {at_pool} reject with {icmp} type port-unreachable
\t}}
\tchain guard {{
\t\ttype filter hook prerouting priority mangle; policy accept;
\t\tct state new {key} @guarded {source_key} != @sources drop
\t\tct state new {at_pool} {key} != @pool-ports drop
\t}}
\tchain output-guard {{
\t\ttype filter hook output priority mangle; policy accept;
\t\tct state new {key} @guarded {source_key} != @sources drop
\t}}
\tchain martian {{
\t\ttype filter hook prerouting priority raw; policy accept;
\t\t{localhost_destination}
\t}}
}}
"
    );
}

/// Appends the chains that select one of up to `chains` endpoints. Those for local endpoints mark nothing,
/// so clients keep their source address.
fn pick_chains(text: &mut String, options: &Options, chains: usize) {
    let (ip, key) = (options.family().nft(), key(options.family()));
    for (prefix, key, marks) in [
        ("", key.as_str(), mark_service(options)),
        ("node-", NODE_KEY, mark_node_port(options).join("\n\t\t")),
    ] {
        for count in 1..=chains {
            let (dnat, map) = (
                format!("dnat {ip} to {key} . numgen random mod {count}"),
                format!("map @{prefix}endpoints"),
            );
            let _ = writeln!(text, "\tchain {prefix}pick-{count} {{\n\t\t{marks}\n\t\t{dnat} {map}\n\t}}");
            if count <= limits::LOCAL_ENDPOINTS_MAX {
                let rule = format!("{dnat} offset {LOCAL_INDEX} {map}");
                let _ = writeln!(text, "\tchain local-{prefix}pick-{count} {{\n\t\t{rule}\n\t}}");
            }
        }
    }
}

/// Returns a transaction that changes `before` into `after`; empty if they are equal.
///
/// Chains cannot be added later, because nft 1.0.6 rejects a rule that references a map with computed keys
/// unless both are in one transaction. Chains are therefore preallocated up to a power of two. Returns `None`
/// if more are needed, which requires a full rewrite.
pub fn difference(options: &Options, before: &Desired, after: &Desired) -> Option<String> {
    (chains(after) <= chains(before)).then(|| elements(options, before, after))
}

/// Like [`difference`], for callers that know that the table already has a chain for every endpoint count in
/// `after`.
pub(super) fn elements(options: &Options, before: &Desired, after: &Desired) -> String {
    let mut writer = Transaction::new(options.family().nft(), &options.table);
    // Delete old elements first, because an existing key cannot be added. Verdict maps are updated first on
    // deletion and last on addition, so that no verdict refers to a missing endpoint.
    verdicts(&mut writer, "delete", before, after);
    targets(&mut writer, "delete", before, after);
    let fronts = [
        ("dead-services", &before.dead_services, &after.dead_services),
        ("guarded", &before.guarded, &after.guarded),
        ("pool-ports", &before.pool_ports, &after.pool_ports),
    ];
    for (set, before, after) in fronts {
        writer.elements("delete", set, before.difference(after).map(front));
        writer.elements("add", set, after.difference(before).map(front));
    }
    let (pooled_before, pooled) = (&before.pool_addresses, &after.pool_addresses);
    writer.elements("delete", "pool-addresses", pooled_before.difference(pooled).map(IpAddr::to_string));
    writer.elements("add", "pool-addresses", pooled.difference(pooled_before).map(IpAddr::to_string));
    writer.elements("delete", "sources", before.sources.difference(&after.sources).map(source));
    writer.elements("add", "sources", after.sources.difference(&before.sources).map(source));
    targets(&mut writer, "add", after, before);
    let rules = |entry: Entry, affinity: &Affinity| affinity_rules(options, entry, affinity);
    affinity::difference(&mut writer, options, &before.affinity, &after.affinity, rules);
    verdicts(&mut writer, "add", after, before);
    if before.added_cidrs != after.added_cidrs {
        writer.push("flush chain", "refuse");
        for range in [&options.service_cidr].into_iter().chain(&after.added_cidrs) {
            writer.rule(&format!("refuse {}", refusal(options.family(), *range)));
        }
    }
    writer.text
}

/// Adds or deletes the verdict map elements that are in `of` but not in `against`.
fn verdicts(writer: &mut Transaction, verb: &str, of: &Desired, against: &Desired) {
    for (map, of, against, entry) in [
        ("services", &of.services, &against.services, Entry::Address as fn(_) -> _),
        ("local-services", &of.local_services, &against.local_services, Entry::LocalAddress as fn(_) -> _),
    ] {
        let element =
            |(to, pick): (&Frontend, &Pick)| format!("{} : {}", front(to), verdict(entry(*to), *pick));
        writer.elements(verb, map, changed(of, against).map(element));
    }
    for (map, of, against, entry) in [
        ("node-ports", &of.node_ports, &against.node_ports, Entry::NodePort as fn(_) -> _),
        (
            "local-node-ports",
            &of.local_node_ports,
            &against.local_node_ports,
            Entry::LocalNodePort as fn(_) -> _,
        ),
    ] {
        let element = |(to, pick): (&NodeFrontend, &Pick)| {
            format!("{} : {}", node_front(to), verdict(entry(*to), *pick))
        };
        writer.elements(verb, map, changed(of, against).map(element));
    }
}

/// Adds or deletes the endpoints and related set elements that `of` has and `against` lacks.
fn targets(writer: &mut Transaction, verb: &str, of: &Desired, against: &Desired) {
    writer.elements(verb, "endpoints", changed(&of.endpoints, &against.endpoints).map(endpoint));
    let node_endpoints = changed(&of.node_endpoints, &against.node_endpoints);
    writer.elements(verb, "node-endpoints", node_endpoints.map(node_endpoint));
    writer.elements(verb, "hairpin", of.hairpin.difference(&against.hairpin).map(hairpin));
    writer.elements(verb, "keep-source", of.keep_source.difference(&against.keep_source).map(node_front));
    let dead_ports = of.dead_node_ports.difference(&against.dead_node_ports);
    writer.elements(verb, "dead-node-ports", dead_ports.map(node_front));
}

/// Returns the entries of `of` that are missing or different in `against`.
fn changed<'a, K: Ord, V: PartialEq>(
    of: &'a BTreeMap<K, V>,
    against: &'a BTreeMap<K, V>,
) -> impl Iterator<Item = (&'a K, &'a V)> {
    of.iter().filter(move |(key, value)| against.get(*key) != Some(*value))
}

/// Returns the rules of a session affinity chain. It marks packets for masquerading like the `pick` chains,
/// which choose a random endpoint, and falls back to one of those chains.
fn affinity_rules(options: &Options, entry: Entry, affinity: &Affinity) -> Vec<String> {
    let marks = match entry {
        Entry::Address(_) => vec![mark_service(options)],
        Entry::NodePort(_) => mark_node_port(options),
        Entry::LocalAddress(_) | Entry::LocalNodePort(_) => Vec::new(),
    };
    let any = format!("goto {}", entry.pick_chain(affinity.backends.len()));
    marks.into_iter().chain(affinity.rules(options)).chain([any]).collect()
}

fn verdict(entry: Entry, pick: Pick) -> String {
    match pick {
        Pick { count: 0, .. } => "drop".to_owned(),
        Pick { has_affinity: true, .. } => format!("goto {}", entry.chain()),
        Pick { count, .. } => format!("goto {}", entry.pick_chain(count)),
    }
}

fn front((address, protocol, port): &Frontend) -> String {
    format!("{address} . {} . {port}", protocol.name())
}

fn source((to, range): &(Frontend, IpNet)) -> String {
    format!("{} . {range}", front(to))
}

fn endpoint((((address, protocol, port), at), (pod, target)): (&(Frontend, usize), &Backend)) -> String {
    format!("{address} . {} . {port} . {at} : {pod} . {target}", protocol.name())
}

fn node_endpoint((((protocol, port), at), (pod, target)): (&(NodeFrontend, usize), &Backend)) -> String {
    format!("{} . {port} . {at} : {pod} . {target}", protocol.name())
}

fn hairpin(address: &IpAddr) -> String {
    format!("{address} . {address}")
}

fn node_front((protocol, port): &NodeFrontend) -> String {
    format!("{} . {port}", protocol.name())
}
