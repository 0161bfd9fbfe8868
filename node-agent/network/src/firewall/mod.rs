//! Detects host firewalls that would drop cluster traffic, and suggests commands to allow it.
//!
//! A packet must pass every table in the kernel, so our rules cannot allow what another program drops. We
//! never modify another program's rules; we only inform the administrator.

mod trace;

use std::process::{Command, Stdio};

use ipnet::IpNet;

pub use trace::{Dropped, Endpoint, Packet, Route, trace};

/// The traffic that firewalls must allow.
#[derive(Clone, Debug)]
pub struct Needs {
    /// CIDRs whose traffic must be forwarded and allowed to reach the host.
    pub ranges: Vec<IpNet>,
    /// Ports that other machines connect to, such as `10250/tcp`.
    pub ports: Vec<String>,
}

/// A firewall that blocks cluster traffic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Blocker {
    /// The name of the firewall.
    pub firewall: &'static str,
    /// The shell command that allows the traffic.
    pub command: String,
}

/// Commands that list the kernel's rules. Missing binaries are skipped.
const LISTINGS: [&[&str]; 3] =
    [&["nft", "--terse", "list", "ruleset"], &["iptables-save"], &["ip6tables-save"]];

/// Returns the firewalls in the calling thread's network namespace that drop required traffic. This call
/// blocks.
pub fn obstacles(needs: &Needs) -> Vec<Blocker> {
    detect(&list(), needs)
}

/// Lists the nftables and iptables rules of the calling thread's network namespace. This call blocks.
pub fn list() -> String {
    let outputs = LISTINGS.iter().filter_map(|command| {
        let output = Command::new(command[0]).args(&command[1..]).stdin(Stdio::null()).output().ok()?;
        Some(String::from_utf8_lossy(&output.stdout).into_owned())
    });
    outputs.collect()
}

/// Detects firewalls in a rule listing. A CIDR counts as allowed if any of the firewall's rules mentions it.
pub fn detect(rules: &str, needs: &Needs) -> Vec<Blocker> {
    let lines = with_chains(rules);
    let closed = |is_its: &dyn Fn(&Line<'_>) -> bool| -> Vec<IpNet> {
        let its: Vec<_> = lines.iter().filter(|line| is_its(line)).collect();
        let is_named = |range: &IpNet| its.iter().any(|line| line.text.contains(&range.to_string()));
        needs.ranges.iter().copied().filter(|range| !its.is_empty() && !is_named(range)).collect()
    };
    let mut found = Vec::new();
    let mut add =
        |firewall, commands: Vec<String>| found.push(Blocker { firewall, command: commands.join(" && ") });

    let ranges = closed(&|line| line.table == "firewalld");
    if !ranges.is_empty() {
        let sources: String = ranges.iter().map(|range| format!(" --add-source={range}")).collect();
        let ports = needs.ports.iter().map(|port| format!("firewall-cmd --permanent --add-port={port}"));
        let trust = format!("firewall-cmd --permanent --zone=trusted{sources}");
        add("firewalld", [trust].into_iter().chain(ports).chain(["firewall-cmd --reload".into()]).collect());
    }
    // Detect ufw by its user chains. `ufw disable` removes those, but leaves other ufw chains behind.
    let ranges = closed(&|line| line.chain.starts_with("ufw-user-") || line.chain.starts_with("ufw6-user-"));
    if !ranges.is_empty() {
        let ways = ["allow from", "route allow from", "route allow to"];
        let ranges = ranges.iter().flat_map(|range| ways.map(|way| format!("ufw {way} {range}")));
        add("ufw", ranges.chain(needs.ports.iter().map(|port| format!("ufw allow {port}"))).collect());
    }
    let is_open = lines.iter().any(|line| line.text == "-A DOCKER-USER -j ACCEPT");
    let mut commands = Vec::new();
    for range in closed(&|line| line.chain == "DOCKER-USER").into_iter().filter(|_| !is_open) {
        let is_six = range.addr().is_ipv6();
        if lines.iter().any(|line| (line.family == "ip6") == is_six && line.drops_forwarded()) {
            let program = if is_six { "ip6tables" } else { "iptables" };
            commands.extend(
                ["-s", "-d"].map(|side| format!("{program} -I DOCKER-USER {side} {range} -j ACCEPT")),
            );
        }
    }
    if !commands.is_empty() {
        add("Docker", commands);
    }
    found
}

/// A line of a rule listing, with its table and chain.
#[derive(Clone, Copy, Default)]
struct Line<'a> {
    is_iptables: bool,
    family: &'a str,
    table: &'a str,
    chain: &'a str,
    text: &'a str,
}

impl Line<'_> {
    fn drops_forwarded(&self) -> bool {
        self.chain == "FORWARD" && self.has_drop_policy()
    }

    fn has_drop_policy(&self) -> bool {
        self.text.starts_with(':') && self.text.contains(" DROP ") || self.text.ends_with("policy drop;")
    }
}

/// Parses rules in either nft or iptables-save format.
fn with_chains(rules: &str) -> Vec<Line<'_>> {
    let mut line = Line::default();
    let place = |text| {
        line.text = str::trim(text);
        match line.text.split(' ').take(4).collect::<Vec<_>>()[..] {
            ["table", family, table, ..] => {
                line = Line { is_iptables: false, family, table, chain: "", ..line }
            }
            ["#", "Generated", "by", program] => {
                let family = if program.starts_with("ip6") { "ip6" } else { "ip" };
                line = Line { is_iptables: true, family, ..Line::default() }
            }
            [table] if table.starts_with('*') => (line.table, line.chain) = (&table[1..], ""),
            ["chain" | "-A", chain, ..] => line.chain = chain,
            [first, ..] if first.starts_with(':') => line.chain = &first[1..],
            _ => {}
        }
        line
    };
    rules.lines().map(place).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(rules: &str, expect: &[(&str, &str)]) {
        let ranges = vec!["10.244.0.0/16".parse().unwrap()];
        let found = detect(rules, &Needs { ranges, ports: vec!["4789/udp".into()] });
        let found: Vec<_> = found.iter().map(|one| (one.firewall, one.command.as_str())).collect();
        assert_eq!(found, expect, "{rules}");
    }

    /// Kontiki's own rules, which mention the CIDR but must not be mistaken for a firewall rule that allows
    /// it.
    const OURS: &str = "table ip kontiki-services-a {\n\tchain postrouting {\n\t\tip saddr != 10.244.0.0/16 masquerade\n\t}\n}\n";

    #[test]
    fn docker_is_reported_if_it_drops_forwarded_packets() {
        let command = "iptables -I DOCKER-USER -s 10.244.0.0/16 -j ACCEPT && iptables -I DOCKER-USER -d 10.244.0.0/16 -j ACCEPT";
        let saved =
            "# Generated by iptables-save v1.8.9\n*filter\n:FORWARD DROP [0:0]\n:DOCKER-USER - [0:0]\n";
        check(&format!("{OURS}{saved}"), &[("Docker", command)]);
        let listed = "table ip filter {\n\tchain FORWARD {\n\t\ttype filter hook forward priority filter; policy drop;\n\t}\n\tchain DOCKER-USER {\n\t}\n}\n";
        check(listed, &[("Docker", command)]);
        check(&saved.replace("DROP", "ACCEPT"), &[]);
        check(&saved.replace("iptables", "ip6tables"), &[]);
        check(&format!("{saved}-A DOCKER-USER -s 10.244.0.0/16 -j ACCEPT\n"), &[]);
        check(&format!("{saved}-A DOCKER-USER -j ACCEPT\n"), &[]);
    }

    #[test]
    fn ufw_and_firewalld_are_reported_until_they_allow_the_cidr() {
        check(OURS, &[]);
        let ufw = "*filter\n:ufw-before-forward - [0:0]\n:ufw-user-forward - [0:0]\n";
        let command = "ufw allow from 10.244.0.0/16 && ufw route allow from 10.244.0.0/16 && \
                       ufw route allow to 10.244.0.0/16 && ufw allow 4789/udp";
        check(ufw, &[("ufw", command)]);
        check(&format!("{ufw}-A ufw-user-forward -s 10.244.0.0/16 -j ACCEPT\n"), &[]);
        check("*filter\n:ufw-before-forward - [0:0]\n", &[]);
        let firewalld = |rule: &str| {
            format!("table inet firewalld {{\n\tchain filter_FORWARD_ZONES {{\n\t\t{rule}\n\t}}\n}}\n{OURS}")
        };
        let command = "firewall-cmd --permanent --zone=trusted --add-source=10.244.0.0/16 && \
                       firewall-cmd --permanent --add-port=4789/udp && firewall-cmd --reload";
        check(&firewalld("goto filter_FWD_public"), &[("firewalld", command)]);
        check(&firewalld("ip saddr 10.244.0.0/16 goto filter_FWD_trusted"), &[]);
    }
}
