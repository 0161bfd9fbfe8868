//! The rules around the tunnel, as one transaction that replaces the table. Pure.

use std::fmt::Write as _;

use client::remote_nodes::PORT;

use super::{Options, Plan};
use crate::{Family, nftables::removal};

/// The chains, in the order in which a packet meets them:
///
/// - `arriving` comes before connection tracking. Remote addresses come only from the device, and from the device comes only what is for
///   this node's pod CIDRs. WireGuard's own packets are not tracked, so no host port or Service can take them.
/// - `to-node` comes before destination NAT. The gateway address is in the pod CIDR, and would lead to node ports and host processes.
/// - `forward` lets in only pods and the clients of Services, not a neighbour that uses the node as its router.
/// - `leaving` keeps what is for other clusters off all other interfaces.
/// - `source` comes before the masquerading of the pod network, and the first translation wins: that of a pod changes nothing.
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
