//! The checks of the network around this machine.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::{IpAddr, SocketAddr, UdpSocket},
    path::PathBuf,
};

use client::error::chain;
use http::Uri;
use jiff::{Timestamp, fmt::rfc2822::DateTimeParser};
use kontiki::{Component, PodEncryption, agent};
use network::{
    firewall::{Needs, obstacles},
    pod::{VXLAN_PORT, WIREGUARD_PORT},
};
use serde::Deserialize;
use serde_json::Value;

use super::{Finding, RESTART, Skip, Subject, Verdict, probe};
use crate::{
    config::Role,
    status::{Node, State},
};

/// Largest difference to a server's clock, in seconds. The `Date` header has whole seconds.
const SKEW_MAX_S: i64 = 5;
/// Most nodes, and most registries, that are tried.
const TARGETS_MAX: usize = 16;
/// Size of a ping that fits through any link.
const SMALL_BYTES: usize = 84;
/// Where images without a registry in their name come from.
const DOCKER_HUB: &str = "registry-1.docker.io";

pub(super) fn firewall(subject: &Subject) -> Result<Verdict, Skip> {
    let node = subject.node()?;
    let needs = Needs {
        ranges: node.cluster_cidr.iter().collect(),
        ports: vec![format!("{}/udp", tunnel_port(node))],
    };
    let mut findings = Vec::new();
    for obstacle in obstacles(&needs) {
        findings.push(Finding::new(
            format!("The firewall of {} drops the traffic of pods", obstacle.firewall),
            obstacle.command,
        ));
    }
    for range in &needs.ranges {
        let setting =
            if range.addr().is_ipv4() { "net.ipv4.ip_forward" } else { "net.ipv6.conf.all.forwarding" };
        if fs::read_to_string(format!("/proc/sys/{}", setting.replace('.', "/")))
            .is_ok_and(|is| is.trim() == "0")
        {
            findings.push(Finding::new(
                "This machine does not forward the packets of pods",
                format!("sysctl -w {setting}=1"),
            ));
        }
    }
    Ok(Verdict::new("forwarding is on; no Docker, ufw or firewalld is in the way", findings))
}

pub(super) fn clock(subject: &Subject) -> Result<Verdict, Skip> {
    let servers =
        subject.status()?.servers.iter().filter(|server| !matches!(server.state, State::Unreachable(_)));
    let addresses: Vec<&str> = servers.map(|server| server.address.as_str()).collect();
    let skews = probe::each(&addresses, |address| {
        let before = Timestamp::now().as_second();
        let answer = probe::get(&format!("https://{address}").parse::<Uri>().ok()?, "/livez").ok()?;
        let theirs = DateTimeParser::new().parse_timestamp(answer.headers.get("date")?.as_bytes()).ok()?;
        Some((skew(before, theirs.as_second(), Timestamp::now().as_second()), address.to_string()))
    });
    let worst = skews.into_iter().flatten().max_by_key(|(skew, _)| skew.abs());
    let (skew, address) = worst.ok_or(Skip::NoServerTime)?;
    let finding = (skew.abs() > SKEW_MAX_S).then(|| {
        let side = if skew > 0 { "ahead of" } else { "behind" };
        let problem = format!("This machine's clock is {} s {side} that of the server {address}", skew.abs());
        Finding::new(problem, "timedatectl set-ntp true   # on both")
    });
    Ok(Verdict::new(format!("within {} s of the servers", skew.abs() + 1), finding))
}

/// By how much this clock is at least ahead. The other was read between `before` and `after`, so a slow answer is no skew.
fn skew(before: i64, theirs: i64, after: i64) -> i64 {
    theirs.min(after).max(before) - theirs
}

/// What gets through to the pod CIDR of another node.
pub(super) struct PodPath {
    node: String,
    /// The interface that leads there, and its MTU.
    device: String,
    mtu: usize,
    reach: Reach,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Reach {
    Everything,
    OnlySmallPackets,
    /// The node answers, and its pod CIDR does not.
    Blocked,
    /// Nothing gets through, as is to be expected across NAT.
    Unknown,
}

pub(super) fn pods(subject: &Subject) -> Result<Verdict, Skip> {
    let (paths, port) = (paths(subject)?, tunnel_port(subject.node()?));
    let findings =
        paths.iter().filter(|path| path.reach == Reach::Blocked).map(|PodPath { node, device, .. }| {
            let problem = format!("The node {node} answers, but its pods are not reached through {device}");
            let open = if device.starts_with("kontiki-") {
                format!("open {port}/udp")
            } else {
                "let the pod CIDR pass".to_owned()
            };
            Finding::new(
                problem,
                format!("nft list ruleset   # on both nodes, and in any firewall between them: {open}"),
            )
        });
    let unknown: Vec<&str> =
        paths.iter().filter(|path| path.reach == Reach::Unknown).map(|path| path.node.as_str()).collect();
    let mut seen = format!("reached on {} of {} other nodes", paths.len() - unknown.len(), paths.len());
    if !unknown.is_empty() {
        seen += &format!(
            "; not on {}, as expected across NAT (without NAT, open {port}/udp)",
            unknown.join(", ")
        );
    }
    if unknown.len() == paths.len() {
        Err(Skip::BehindNat { summary: seen })
    } else {
        Ok(Verdict::new(seen, findings))
    }
}

pub(super) fn mtu(subject: &Subject) -> Result<Verdict, Skip> {
    let paths = paths(subject)?;
    let findings = paths.iter().filter(|path| path.reach == Reach::OnlySmallPackets).map(|PodPath { node, device, mtu, .. }| {
        let problem = format!("Small packets reach the pods of {node}, but those of {mtu} bytes, the MTU of {device}, are lost");
        Finding::new(problem, format!("ip link set dev INTERFACE mtu BYTES && {RESTART}   # the smallest MTU between the nodes"))
    });
    let findings: Vec<Finding> = findings.collect();
    match paths.iter().filter(|path| path.reach == Reach::Everything).map(|path| path.mtu).min() {
        None if findings.is_empty() => Err(Skip::NoPodReached),
        mtu => {
            Ok(Verdict::new(format!("packets of {} bytes get through", mtu.unwrap_or_default()), findings))
        }
    }
}

fn paths(subject: &Subject) -> Result<&[PodPath], Skip> {
    super::cached(&subject.paths, || try_paths(subject)).map(Vec::as_slice)
}

fn try_paths(subject: &Subject) -> Result<Vec<PodPath>, Skip> {
    let own = subject.node()?;
    if own.container_runtime_endpoint.is_some() {
        return Err(Skip::ExternalNetwork);
    }
    subject.api()?;
    let status = subject.status()?;
    let nodes = status.nodes.as_ref().ok_or_else(|| Skip::Status { errors: status.errors.clone() })?;
    let others: Vec<&Node> =
        nodes.iter().filter(|node| node.ready && node.name != own.name).take(TARGETS_MAX).collect();
    if others.is_empty() {
        return Err(Skip::NoOtherNode);
    }
    let mut servers = status.servers.iter().filter_map(|server| server.address.parse::<SocketAddr>().ok());
    let is_beside_server = subject.config.has(Role::Server) || servers.any(|server| is_on_link(server.ip()));
    let paths = probe::each(&others, |node| try_path(own.address, is_beside_server, node));
    Ok(paths.into_iter().collect::<Result<Vec<_>, _>>()?.into_iter().flatten().collect())
}

/// The first address of a pod CIDR is the node's end of every pod's link. It takes the same way as a pod's, and no NetworkPolicy covers it.
fn try_path(own: IpAddr, is_beside_server: bool, node: &Node) -> Result<Option<PodPath>, Skip> {
    let Some(cidr) = node.pod_cidr else { return Ok(None) };
    let gateway = cidr.hosts().find(|host| *host != cidr.network());
    let address = node.addresses.iter().copied().find(|address| address.is_ipv4() == cidr.addr().is_ipv4());
    let (Some(gateway), Some(address)) = (gateway, address) else { return Ok(None) };
    let device = ip(&["route", "get", &gateway.to_string()]).unwrap_or_default()["dev"]
        .as_str()
        .unwrap_or("any interface")
        .to_owned();
    let mtu =
        ip(&["link", "show", "dev", &device]).and_then(|link| usize::try_from(link["mtu"].as_u64()?).ok());
    let mtu = mtu.unwrap_or(SMALL_BYTES);
    let ping =
        |to: IpAddr, bytes: usize| probe::ping(to, address, bytes).map_err(|why| Skip::Send("ICMP", why));
    let answers = probe::each(&[gateway, address], |to| ping(*to, SMALL_BYTES));
    let answers = answers.into_iter().collect::<Result<Vec<bool>, Skip>>()?;
    let reach = if answers[0] {
        if ping(gateway, mtu)? { Reach::Everything } else { Reach::OnlySmallPackets }
    } else if answers[1] && (is_on_link(address) || !may_be_behind_nat(own, address, is_beside_server)) {
        Reach::Blocked
    } else {
        Reach::Unknown
    };
    Ok(Some(PodPath { node: node.name.clone(), device, mtu, reach }))
}

/// Whether a node that reaches another through a router may be unreachable from there. No NAT hides a server's network from a private one.
fn may_be_behind_nat(own: IpAddr, other: IpAddr, is_beside_server: bool) -> bool {
    let is_private = |address: IpAddr| match address {
        // The second is 100.64.0.0/10, of carrier-grade NAT.
        IpAddr::V4(address) => address.is_private() || matches!(address.octets(), [100, 64..128, ..]),
        IpAddr::V6(address) => address.is_unique_local(),
    };
    is_private(own) && !(is_beside_server && is_private(other))
}

fn is_on_link(address: IpAddr) -> bool {
    ip(&["route", "get", &address.to_string()]).is_some_and(|route| route["gateway"].is_null())
}

/// The first object that `ip` shows.
fn ip(arguments: &[&str]) -> Option<Value> {
    let output = probe::run(&[&["ip", "-json"][..], arguments].concat()).ok()?;
    serde_json::from_str::<Vec<Value>>(&output).ok()?.into_iter().next()
}

fn tunnel_port(node: &agent::Options) -> u16 {
    if node.pod_encryption == Some(PodEncryption::WireGuard) { WIREGUARD_PORT } else { VXLAN_PORT }
}

pub(super) fn dns(subject: &Subject) -> Result<Verdict, Skip> {
    let node = subject.node()?;
    if node.disable.contains(&Component::Dns) {
        return Err(Skip::DnsDisabled);
    }
    let (server, name) =
        (kontiki::ranges::dns_address(node.service_cidr), format!("kubernetes.default.svc.{}", node.domain));
    // RFC 1035: an ID, "recursion desired" and one question, for A or AAAA in the class IN.
    let mut query = vec![b'K', b'T', 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.').filter(|label| !label.is_empty()) {
        query.push(u8::try_from(label.len()).unwrap_or(u8::MAX));
        query.extend_from_slice(label.as_bytes());
    }
    query.extend_from_slice(&[0, 0, if server.is_ipv4() { 1 } else { 28 }, 0, 1]);
    let answer = UdpSocket::bind(if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })
        .and_then(|socket| {
            probe::exchange(&socket, (server, 53), &query, |_, answer| answer.starts_with(b"KT"))
        })
        .map_err(|why| Skip::Send("a query", why))?;
    let finding = match answer.as_deref() {
        // No error, and at least one record.
        Some([_, _, _, code, _, _, _, 1..=u8::MAX, ..]) if code.trailing_zeros() >= 4 => None,
        Some(_) => Some(Finding::new(format!("Cluster DNS at {server} does not know {name}"), RESTART)),
        None => Some(Finding::new(
            format!("Cluster DNS at {server} does not answer"),
            format!("{RESTART}   # and let no firewall of this machine drop 53/udp"),
        )),
    };
    Ok(Verdict::new(format!("{server} resolves {name}"), finding))
}

/// What is needed of registries.yaml.
#[derive(Deserialize)]
struct Mirrors {
    mirrors: Option<BTreeMap<String, Option<Mirror>>>,
}

#[derive(Deserialize)]
struct Mirror {
    endpoint: Option<Vec<String>>,
}

/// The registries file that the agent reads.
pub(super) fn registries_file(node: &agent::Options) -> Option<PathBuf> {
    let usual = ["/etc/kontiki/registries.yaml", "/etc/rancher/k3s/registries.yaml"].map(PathBuf::from);
    node.private_registry.iter().cloned().chain(usual).find(|file| file.exists())
}

/// A mirror that was configured must answer. Docker Hub need not: a cluster may have no Internet.
pub(super) fn registry(subject: &Subject) -> Result<Verdict, Skip> {
    let node = subject.node()?;
    if node.container_runtime_endpoint.is_some() {
        return Err(Skip::ExternalPulls);
    }
    let (mut mirrors, mut remedy) = (BTreeSet::new(), String::new());
    if let Some(file) = registries_file(node) {
        remedy = format!("sudoedit {}", file.display());
        if runtime::image::registries::File::new(vec![file.clone()]).read().is_err() {
            return Ok(Verdict::new(
                "",
                [Finding::new(format!("The file {} is not valid", file.display()), remedy)],
            ));
        }
        let parsed =
            serde_saphyr::from_str::<Option<Mirrors>>(&fs::read_to_string(&file).unwrap_or_default());
        let listed = parsed.ok().flatten().and_then(|file| file.mirrors).unwrap_or_default();
        mirrors.extend(listed.into_values().flatten().flat_map(|mirror| mirror.endpoint.unwrap_or_default()));
    }
    let proxies: Vec<Uri> =
        node.https_proxy.iter().chain(&node.http_proxy).filter_map(|text| url(text, "http")).collect();
    if let Some(proxy) = proxies.first() {
        let (name, remedy) = (host(proxy), "kontiki install --https-proxy URL --http-proxy URL");
        let silent = probe::get(proxy, "/")
            .err()
            .map(|why| Finding::new(format!("The proxy {name} does not answer: {}", chain(&why)), remedy));
        return Ok(Verdict::new(
            format!("the proxy {name} answers; registries behind it were not tried"),
            silent,
        ));
    }
    let ask = |registry: &Uri| match probe::get(registry, "/v2/")?.status {
        status if status.is_server_error() => Err(probe::Error::Status(status)),
        _ => Ok(()),
    };
    let mirrors: Vec<Uri> = mirrors.iter().filter_map(|text| url(text, "https")).take(TARGETS_MAX).collect();
    if mirrors.is_empty() {
        ask(&Uri::from_static(DOCKER_HUB)).map_err(Skip::Offline)?;
        return Ok(Verdict::new("Docker Hub answers", None));
    }
    let findings = mirrors.iter().zip(probe::each(&mirrors, ask)).filter_map(|(mirror, answer)| {
        let problem = format!(
            "The registry {} does not work ({}): start it, or name another",
            host(mirror),
            chain(&answer.err()?)
        );
        Some(Finding::new(problem, remedy.as_str()))
    });
    Ok(Verdict::new(format!("reached {}", mirrors.iter().map(host).collect::<Vec<_>>().join(", ")), findings))
}

fn url(text: &str, scheme: &str) -> Option<Uri> {
    if text.contains("://") { text.parse().ok() } else { format!("{scheme}://{text}").parse().ok() }
}

/// With its port, and without a password.
fn host(url: &Uri) -> String {
    url.authority().and_then(|authority| authority.as_str().rsplit('@').next()).unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_answer_is_no_skew() {
        assert_eq!([skew(100, 107, 110), skew(100, 40, 110), skew(100, 170, 110)], [0, 60, -60]);
    }

    #[test]
    fn a_private_node_may_be_behind_nat_unless_it_is_beside_a_server_and_the_other_is_private_too() {
        for (own, other, is_beside_server, expected) in [
            ("192.168.1.2", "10.0.0.2", false, true),
            ("100.64.0.2", "10.0.0.2", false, true),
            ("192.168.1.2", "10.0.0.2", true, false),
            ("192.168.1.2", "203.0.113.2", true, true),
            ("203.0.113.9", "203.0.113.2", false, false),
        ] {
            let found = may_be_behind_nat(own.parse().unwrap(), other.parse().unwrap(), is_beside_server);
            assert_eq!(found, expected, "{own} to {other}");
        }
    }
}
