//! Renders the tunnel's nftables rules as one transaction that replaces the table.

use std::fmt::Write as _;

use client::remote_nodes::PORT;

use super::{Options, Plan};
use crate::{Family, nftables::removal};

/// Renders the table. Packets traverse its chains in this order:
///
/// - `arriving` runs before connection tracking. It accepts remote source addresses only from the device, and
///   packets from the device only for this node's pod CIDRs. WireGuard's own packets are untracked, so no
///   host port or Service can capture them.
/// - `to-node` runs before DNAT. It protects the node's gateway address, which is in the pod CIDR and would
///   otherwise expose node ports and host processes to other clusters.
/// - `forward` admits only pods and Service clients to the tunnel, not neighbors that use the node as a
///   router.
/// - `leaving` keeps traffic for other clusters off all other interfaces.
/// - `source` runs before the pod network's masquerading. Only the first translation applies, so translating
///   a pod's source address to itself prevents masquerading.
pub fn rules(options: &Options, device: &str, plan: &Plan) -> String {
    let Options { table, interface_group: group, .. } = options;
    let (from, into) = (format!("iifname \"{device}\""), format!("oifname \"{device}\""));
    let [mut forged, mut clear, mut for_pods, mut of_pods] = [const { String::new() }; 4];
    // Writing to a string cannot fail.
    for cidr in &plan.cluster_cidrs {
        let ip = Family::of(cidr.addr()).nft();
        let _ = writeln!(forged, "{ip} saddr {cidr} iifname != \"{device}\" counter drop");
        let _ = writeln!(clear, "{ip} daddr {cidr} oifname != \"{device}\" counter drop");
    }
    for cidr in &plan.own_cidrs {
        let ip = Family::of(cidr.addr()).nft();
        let _ = writeln!(for_pods, "{from} {ip} daddr {cidr} accept");
        let _ = writeln!(of_pods, "{into} {ip} saddr {cidr} snat {ip} to {ip} saddr");
    }
    removal(table)
        + &format!(
            "table inet {table} {{
chain arriving {{
type filter hook prerouting priority raw; policy accept;
{forged}{for_pods}{from} counter drop
udp dport {PORT} fib daddr type local notrack
}}
chain own {{
type filter hook output priority raw; policy accept;
udp sport {PORT} notrack
}}
chain to-node {{
type filter hook prerouting priority mangle; policy accept;
iifname != \"{device}\" accept
fib daddr type unicast accept
ct direction reply accept
ct state related accept
icmp type echo-request accept
icmpv6 type echo-request accept
counter drop
}}
chain forward {{
type filter hook forward priority filter; policy accept;
oifname != \"{device}\" accept
tcp flags syn tcp option maxseg size set rt mtu
iifgroup {group} accept
ct status dnat accept
counter drop
}}
chain leaving {{
type filter hook postrouting priority filter; policy accept;
{clear}}}
chain source {{
type nat hook postrouting priority srcnat - 2; policy accept;
{of_pods}{into} masquerade
}}
}}
"
        )
}
