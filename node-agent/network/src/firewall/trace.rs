//! Predicts what the rules of other programs do to a packet.
//!
//! Only the common conditions of nftables and iptables are evaluated: protocol, destination port, addresses,
//! input interface and connection state. Any other condition may or may not match, so a drop is certain only
//! if no rule that might accept the packet precedes it.

use std::net::IpAddr;

use ipnet::IpNet;

use super::{Line, with_chains};

/// Maximum depth of jumps, as in the kernel.
const JUMPS_MAX: usize = 16;
/// The priority at which Services are translated. Later chains see a pod's port instead of a node port.
const SERVICE_NAT_PRIORITY: i32 = -101;

/// The hooks that a packet passes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// To a process on this machine.
    Input,
    /// From a process on this machine.
    Output,
    /// Through this machine.
    Forward,
    /// To a node port, until it is translated.
    NodePort,
}

/// The source or the destination of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Endpoint {
    /// Any pod.
    Pod,
    /// Exactly this address.
    Address(IpAddr),
    /// An unknown address outside the pod CIDR.
    Other,
}

/// A packet that the cluster depends on.
#[derive(Clone, Copy, Debug)]
pub struct Packet<'a> {
    /// The pod CIDR of the cluster, which also selects the IP family.
    pub pods: IpNet,
    /// The hooks that the packet passes.
    pub route: Route,
    /// The input interface, if it is known.
    pub interface: Option<&'a str>,
    /// The source address.
    pub source: Endpoint,
    /// The destination address.
    pub destination: Endpoint,
    /// `tcp` or `udp`.
    pub protocol: &'a str,
    /// The destination port.
    pub port: u16,
    /// Whether the packet belongs to an established connection, instead of starting one.
    pub is_reply: bool,
}

/// A base chain that drops a packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dropped {
    /// The family and name of the table, such as `inet filter`.
    pub table: String,
    /// The name of the base chain.
    pub chain: String,
    /// The rule that drops the packet, or `None` if the chain's policy does.
    pub rule: Option<String>,
    /// Whether the drop depends only on conditions that were evaluated.
    pub is_certain: bool,
}

impl Dropped {
    /// Returns the shell command that makes the chain accept the packet.
    pub fn remedy(&self, packet: &Packet<'_>) -> String {
        let (Self { table, chain, .. }, Packet { pods, protocol, port, .. }) = (self, packet);
        let (ip, iptables) = if pods.addr().is_ipv4() { ("ip", "iptables") } else { ("ip6", "ip6tables") };
        let name = table.rsplit(' ').next().unwrap_or_default();
        let (for_nft, for_iptables) = if packet.is_reply {
            ("ct state established,related".into(), "-m conntrack --ctstate ESTABLISHED,RELATED".into())
        } else if packet.source == Endpoint::Pod {
            (format!("{ip} saddr {pods}"), format!("-s {pods}"))
        } else if packet.destination == Endpoint::Pod {
            (format!("{ip} daddr {pods}"), format!("-d {pods}"))
        } else if name == "firewalld" {
            return format!("firewall-cmd --permanent --add-port={port}/{protocol} && firewall-cmd --reload");
        } else {
            (format!("{protocol} dport {port}"), format!("-p {protocol} --dport {port}"))
        };
        if matches!(chain.as_str(), "PREROUTING" | "INPUT" | "FORWARD" | "OUTPUT" | "POSTROUTING")
            && !table.starts_with("inet ")
        {
            format!("{iptables} -t {name} -I {chain} {for_iptables} -j ACCEPT")
        } else {
            format!("nft insert rule {table} {chain} {for_nft} accept")
        }
    }
}

/// Returns the chain in the [listed](super::list) `rules` that drops `packet`, or else one that may drop it.
pub fn trace(rules: &str, packet: &Packet<'_>) -> Option<Dropped> {
    let family = if packet.pods.addr().is_ipv4() { "ip" } else { "ip6" };
    let mut lines = with_chains(rules);
    lines.retain(|line| [family, "inet", "netdev"].contains(&line.family));
    lines.retain(|line| !line.table.starts_with("kontiki-"));
    let dropped = lines.iter().filter(|line| is_passed(line, packet.route)).filter_map(|base| {
        let is_its = |line: &&Line<'_>| {
            (line.is_iptables, line.family, line.table) == (base.is_iptables, base.family, base.table)
        };
        let table: Vec<&Line<'_>> = lines.iter().filter(is_its).collect();
        if table.iter().any(|line| line.text == "flags dormant") {
            return None;
        }
        let mut walk = Walk { table: &table, packet, may_be_accepted: false, dropped: None };
        if !walk.chain(base.chain, true, 0) && base.has_drop_policy() {
            walk.record(None, true);
        }
        let (rule, is_certain) = walk.dropped?;
        let (table, chain) = (format!("{} {}", base.family, base.table), base.chain.to_owned());
        Some(Dropped { table, chain, rule: rule.map(str::to_owned), is_certain })
    });
    dropped.min_by_key(|dropped| !dropped.is_certain)
}

/// Whether `line` declares a base chain on `route`.
fn is_passed(line: &Line<'_>, route: Route) -> bool {
    let words: Vec<&str> = line.text.split([' ', ';']).collect();
    let (hook, priority) = match words[..] {
        ["type", _, "hook", hook, "priority", priority, ..] => (hook, priority),
        ["type", _, "hook", hook, ..] => (hook, "raw"),
        // The tables of iptables are named like their priorities.
        [_, "ACCEPT" | "DROP", ..] if line.text.starts_with(':') => (line.chain, line.table),
        _ => return false,
    };
    let is_before_nat = matches!(priority, "raw" | "mangle")
        || priority.parse().is_ok_and(|number: i32| number < SERVICE_NAT_PRIORITY);
    let hooks: &[&str] = match route {
        Route::Input => &["ingress", "prerouting", "input"],
        Route::Output => &["output", "postrouting"],
        Route::Forward => &["prerouting", "forward", "postrouting"],
        Route::NodePort if is_before_nat => &["ingress", "prerouting"],
        Route::NodePort => &[],
    };
    hooks.iter().any(|passed| passed.eq_ignore_ascii_case(hook))
}

/// Whether a condition holds for a packet. A rule matches as well as its worst condition.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Match {
    No,
    Maybe,
    Yes,
}

impl From<bool> for Match {
    fn from(holds: bool) -> Self {
        if holds { Self::Yes } else { Self::No }
    }
}

#[derive(Clone, Copy)]
enum Action<'a> {
    Accept,
    Drop,
    Return,
    Jump(&'a str),
    Goto(&'a str),
}

/// The progress of a packet through one table.
struct Walk<'a> {
    table: &'a [&'a Line<'a>],
    packet: &'a Packet<'a>,
    may_be_accepted: bool,
    /// The rule that drops the packet, and whether that is certain.
    dropped: Option<(Option<&'a str>, bool)>,
}

impl<'a> Walk<'a> {
    /// Follows a chain, which the packet enters for certain if `is_entered`. Returns whether the packet's fate
    /// is then decided.
    fn chain(&mut self, name: &str, mut is_entered: bool, depth: usize) -> bool {
        let table = self.table;
        for line in table.iter().filter(|line| line.chain == name && depth < JUMPS_MAX) {
            let Some((matched, action)) = evaluate(line.text, self.packet) else { continue };
            let is_certain = is_entered && matched == Match::Yes;
            match action {
                Action::Accept => self.may_be_accepted = true,
                Action::Drop => self.record(Some(line.text), is_certain),
                Action::Jump(to) | Action::Goto(to) if self.chain(to, is_certain, depth + 1) => return true,
                Action::Jump(_) => continue,
                Action::Return | Action::Goto(_) if matched == Match::Yes => return false,
                Action::Return | Action::Goto(_) => is_entered = false,
            }
            if matched == Match::Yes {
                return is_certain;
            }
        }
        false
    }

    fn record(&mut self, rule: Option<&'a str>, is_reached: bool) {
        // An unconditional drop explains more than a rule that may match.
        if is_reached || self.dropped.is_none() {
            self.dropped = Some((rule, is_reached && !self.may_be_accepted));
        }
    }
}

/// Returns how well a rule matches, and its action. Returns `None` if it has no effect on the packet.
fn evaluate<'a>(rule: &'a str, packet: &Packet<'_>) -> Option<(Match, Action<'a>)> {
    if rule.starts_with("type ") {
        return None;
    }
    let (mut words, mut matched, mut is_negated) = (words(rule).into_iter().peekable(), Match::Yes, false);
    let action = loop {
        let word = words.next()?;
        is_negated |= word == "!" || words.next_if_eq(&"!=").is_some();
        match word {
            "accept" => break Action::Accept,
            "drop" | "reject" => break Action::Drop,
            "return" => break Action::Return,
            "jump" => break Action::Jump(words.next()?),
            "goto" | "-g" => break Action::Goto(words.next()?),
            "-j" => match words.next()? {
                "ACCEPT" | "NFQUEUE" => break Action::Accept,
                "DROP" | "REJECT" => break Action::Drop,
                "RETURN" => break Action::Return,
                chain => break Action::Jump(chain),
            },
            "state" if words.next_if_eq(&"vmap").is_some() => {
                matched = matched.min(words.next()?.contains(state(packet)).into()).min(Match::Maybe);
                break Action::Accept;
            }
            _ if word == "vmap" || word == "queue" || words.peek() == Some(&"vmap") => {
                matched = matched.min(Match::Maybe);
                break Action::Accept;
            }
            "!" | "counter" | "log" | "meta" | "ct" | "th" => {}
            "-A" | "-m" | "packets" | "bytes" | "prefix" | "--comment" => _ = words.next(),
            _ => {
                let holds = match condition(word, &mut words, packet) {
                    Match::Yes if is_negated => Match::No,
                    Match::No if is_negated => Match::Yes,
                    holds => holds,
                };
                (matched, is_negated) = (matched.min(holds), false);
            }
        }
    };
    (matched != Match::No).then_some((matched, action))
}

/// Evaluates the condition that starts with `key`, and consumes its value.
fn condition<'a>(key: &str, words: &mut impl Iterator<Item = &'a str>, packet: &Packet<'_>) -> Match {
    let mut any = |test: &dyn Fn(&str) -> Match| {
        let values = words.next().unwrap_or_default().split([',', ' ', '{', '}', '"']);
        // Named sets and concatenations are not evaluated.
        let test = |value: &str| if value.starts_with(['@', '.']) { Match::Maybe } else { test(value) };
        values.filter(|value| !value.is_empty()).map(test).max().unwrap_or(Match::Maybe)
    };
    match key {
        "ip" | "ip6" => (packet.pods.addr().is_ipv4() == (key == "ip")).into(),
        "tcp" | "udp" | "sctp" | "icmp" | "icmpv6" => (key == packet.protocol).into(),
        "l4proto" | "protocol" | "nexthdr" | "-p" => {
            let number = if packet.protocol == "tcp" { "6" } else { "17" };
            any(&|value| (value == packet.protocol || value == number).into())
        }
        "dport" | "--dport" | "--dports" => any(&|value| {
            let (first, last) = value.split_once(['-', ':']).unwrap_or((value, value));
            let range = first.parse::<u16>().ok().zip(last.parse().ok());
            range.map_or(Match::Maybe, |(first, last)| (first..=last).contains(&packet.port).into())
        }),
        "state" | "--state" | "--ctstate" => any(&|value| match value {
            "DNAT" | "SNAT" => Match::Maybe,
            _ => value.eq_ignore_ascii_case(state(packet)).into(),
        }),
        "iif" | "iifname" | "-i" => any(&|value| match (packet.interface, value.strip_suffix(['*', '+'])) {
            (Some(name), Some(prefix)) => name.starts_with(prefix).into(),
            (Some(name), None) => (name == value).into(),
            (None, _) => Match::Maybe.min((value != "lo").into()),
        }),
        "oif" | "oifname" | "-o" => any(&|value| Match::Maybe.min((value != "lo").into())),
        "saddr" | "-s" => any(&|value| covers(value, packet.source, packet.pods)),
        "daddr" | "-d" => any(&|value| covers(value, packet.destination, packet.pods)),
        _ => Match::Maybe,
    }
}

fn state(packet: &Packet<'_>) -> &'static str {
    if packet.is_reply { "established" } else { "new" }
}

/// Whether the address or CIDR `value` covers `endpoint`.
fn covers(value: &str, endpoint: Endpoint, pods: IpNet) -> Match {
    let Ok(range) = value.parse::<IpNet>().or_else(|_| value.parse::<IpAddr>().map(IpNet::from)) else {
        return Match::Maybe;
    };
    match endpoint {
        Endpoint::Pod if range.contains(&pods) => Match::Yes,
        Endpoint::Pod => Match::Maybe.min(pods.contains(&range).into()),
        Endpoint::Address(address) if range.contains(&address) => Match::Yes,
        // A machine can have more addresses, such as a virtual IP.
        Endpoint::Address(_) | Endpoint::Other => Match::Maybe.min((!pods.contains(&range)).into()),
    }
}

/// Splits a rule at the spaces that are outside quotes and braces.
fn words(rule: &str) -> Vec<&str> {
    let (mut is_quoted, mut is_set) = (false, false);
    let is_separator = |character| {
        match character {
            '"' => is_quoted = !is_quoted,
            '{' | '}' if !is_quoted => is_set = character == '{',
            _ => {}
        }
        character == ' ' && !is_quoted && !is_set
    };
    rule.split(is_separator).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packet(name: &str) -> Packet<'static> {
        let web = Packet {
            pods: "10.244.0.0/16".parse().unwrap(),
            route: Route::Input,
            interface: Some("eth0"),
            source: Endpoint::Other,
            destination: Endpoint::Address([192, 0, 2, 1].into()),
            protocol: "tcp",
            port: 80,
            is_reply: false,
        };
        let of_pod = Packet { source: Endpoint::Pod, interface: Some("kv0"), ..web };
        match name {
            "web" => web,
            "reply" => Packet { is_reply: true, port: 40_000, ..web },
            "node-port" => Packet { route: Route::NodePort, port: 30_080, ..web },
            "dns" => Packet { protocol: "udp", port: 53, destination: Endpoint::Other, ..of_pod },
            "pod" => Packet { route: Route::Forward, destination: Endpoint::Pod, ..of_pod },
            _ => unreachable!(),
        }
    }

    /// Lists the packets that are dropped. A question mark follows those that only may be.
    fn dropped(rules: &str) -> String {
        let verdicts = ["web", "reply", "node-port", "dns", "pod"].into_iter().filter_map(|name| {
            Some(format!("{name}{}", if trace(rules, &packet(name))?.is_certain { "" } else { "?" }))
        });
        verdicts.collect::<Vec<_>>().join(" ")
    }

    fn nftables(hook: &str, policy: &str, rules: &str) -> String {
        format!(
            "table inet filter {{\nchain c {{\ntype filter hook {hook}; policy {policy};\n{rules}\n}}\n}}\n"
        )
    }

    #[test]
    fn nftables_rules_are_followed_in_order() {
        const INPUT: &str = "input priority filter";
        const FORWARD: &str = "forward priority filter";
        for (hook, policy, rules, expected) in [
            (INPUT, "accept", "", ""),
            (INPUT, "drop", "iif \"lo\" accept\nmeta l4proto icmp accept", "web reply dns"),
            (INPUT, "drop", "ct state established,related accept\ntcp dport { 22, 79-81 } accept", "dns"),
            (INPUT, "drop", "ct state vmap { invalid : drop, established : accept }", "web reply? dns"),
            (INPUT, "drop", "ip saddr 10.244.0.0/16 counter packets 1 bytes 2 accept", "web reply"),
            (INPUT, "drop", "iifname \"kv*\" accept\nip saddr 192.0.2.0/24 accept", "web? reply?"),
            (INPUT, "drop", "iifname . tcp dport { \"eth0\" . 80 } accept", "web? reply? dns"),
            (INPUT, "drop", "tcp dport @open accept", "web? reply? dns"),
            (INPUT, "accept", "iifname \"eth0\" tcp dport 80 reject with tcp reset", "web"),
            (INPUT, "accept", "iifname != \"lo\" ip daddr 192.0.2.1 tcp dport != 40000 drop", "web"),
            (INPUT, "accept", "tcp dport 80 accept comment \"or drop\"\ntcp dport 80 drop", ""),
            (INPUT, "accept", "ip saddr 203.0.113.7 drop\nip6 saddr ::/0 drop", "web? reply?"),
            (INPUT, "accept", "tcp dport 80 limit rate over 9/second drop", "web?"),
            (
                INPUT,
                "accept",
                "jump d\nudp dport 53 drop\n}\nchain d {\nudp dport 53 return\ndrop",
                "web reply dns",
            ),
            (INPUT, "accept", "tcp dport 80 goto d\ndrop\n}\nchain d {", "reply dns"),
            (INPUT, "accept", "meta mark 0x1 jump d\n}\nchain d {\ndrop", "web? reply? dns?"),
            (FORWARD, "drop", "", "pod"),
            (FORWARD, "drop", "ip saddr 10.0.0.0/8 accept", ""),
            (FORWARD, "drop", "ip saddr 172.17.0.0/16 accept\niifname \"docker0\" accept", "pod"),
            ("prerouting priority raw", "accept", "tcp dport 30000-32767 drop", "node-port"),
            ("prerouting priority filter", "accept", "tcp dport 30000-32767 drop", ""),
        ] {
            assert_eq!(dropped(&nftables(hook, policy, rules)), expected, "{hook}, {policy}: {rules}");
        }
        let closed = nftables(INPUT, "drop", "");
        for table in ["inet kontiki-pods {", "ip6 filter {", "inet filter {\nflags dormant"] {
            assert_eq!(dropped(&closed.replace("inet filter {", table)), "", "{table}");
        }
    }

    #[test]
    fn the_remedy_uses_the_tool_that_owns_the_chain() {
        let saved = "# Generated by iptables-save v1.8.9\n*filter\n:INPUT ACCEPT [0:0]\n:FORWARD DROP [0:0]\n\
                     -A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT\n\
                     -A INPUT -p udp -m multiport --dports 50:60,123 -j ACCEPT\n\
                     -A INPUT ! -i lo -j REJECT --reject-with icmp-host-prohibited\n";
        assert_eq!(dropped(saved), "web pod");
        let closed = nftables("input priority filter", "drop", "");
        for (rules, name, expected) in [
            (saved, "web", "iptables -t filter -I INPUT -p tcp --dport 80 -j ACCEPT"),
            (saved, "pod", "iptables -t filter -I FORWARD -s 10.244.0.0/16 -j ACCEPT"),
            (&closed, "dns", "nft insert rule inet filter c ip saddr 10.244.0.0/16 accept"),
            (&closed, "reply", "nft insert rule inet filter c ct state established,related accept"),
        ] {
            assert_eq!(trace(rules, &packet(name)).unwrap().remedy(&packet(name)), expected);
        }
    }
}
