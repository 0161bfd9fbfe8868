//! Network connectivity checks.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::{IpAddr, SocketAddr, UdpSocket},
    path::PathBuf,
};

use client::error::chain;
use http::Uri;
use jiff::{Timestamp, fmt::rfc2822::DateTimeParser};
use kontiki::{Component, PodEncryption};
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

/// Maximum clock skew relative to a server, in seconds. The `Date` header has a resolution of one second.
const SKEW_MAX_S: i64 = 5;
/// Maximum number of nodes, and of registries, to probe.
const TARGETS_MAX: usize = 16;
/// Size of a ping that is below any link's MTU.
const SMALL_BYTES: usize = 84;
/// The default registry for unqualified image names.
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
            format!("The firewall of {} drops pod traffic", obstacle.firewall),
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
                "This machine does not forward pod traffic",
                format!("sysctl -w {setting}=1"),
            ));
        }
    }
    Ok(Verdict::new("forwarding is enabled; not blocked by Docker, ufw or firewalld", findings))
}

pub(super) fn clock(subject: &Subject) -> Result<Verdict, Skip> {
    let servers =
        subject.status()?.servers.iter().filter(|server| !matches!(server.state, State::Unreachable(_)));
    let addresses: Vec<&str> = servers.map(|server| server.address.as_str()).collect();
    let skews = probe::each(&addresses, |address| {
        let before = Timestamp::now().as_second();
        let response = probe::get(&format!("https://{address}").parse::<Uri>().ok()?, "/livez").ok()?;
        let theirs = DateTimeParser::new().parse_timestamp(response.headers.get("date")?.as_bytes()).ok()?;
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

/// Returns a lower bound on the clock skew, positive if the local clock is ahead. The remote clock was read
/// between `before` and `after`, so response latency does not count as skew.
fn skew(before: i64, theirs: i64, after: i64) -> i64 {
    theirs.min(after).max(before) - theirs
}

/// The reachability of another node's pod CIDR.
pub(super) struct PodPath {
    node: String,
    /// The outgoing interface and its MTU.
    device: String,
    mtu: usize,
    reach: Reach,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Reach {
    Everything,
    OnlySmallPackets,
    /// The node responds, but its pod CIDR is unreachable.
    Blocked,
    /// The pod CIDR is unreachable, which is expected across NAT.
    Unknown,
}

pub(super) fn pods(subject: &Subject) -> Result<Verdict, Skip> {
    let (paths, port) = (paths(subject)?, tunnel_port(subject.node()?));
    let findings =
        paths.iter().filter(|path| path.reach == Reach::Blocked).map(|PodPath { node, device, .. }| {
            let problem = format!("The node {node} responds, but its pods are unreachable through {device}");
            let open = if device.starts_with("kontiki-") {
                format!("open {port}/udp")
            } else {
                "allow the pod CIDR".to_owned()
            };
            Finding::new(
                problem,
                format!("nft list ruleset   # on both nodes, and in any firewall between them: {open}"),
            )
        });
    let unknown: Vec<&str> =
        paths.iter().filter(|path| path.reach == Reach::Unknown).map(|path| path.node.as_str()).collect();
    let mut observed = format!("reachable on {} of {} other nodes", paths.len() - unknown.len(), paths.len());
    if !unknown.is_empty() {
        observed += &format!(
            "; not on {}, as expected across NAT (without NAT, open {port}/udp)",
            unknown.join(", ")
        );
    }
    if unknown.len() == paths.len() {
        Err(Skip::BehindNat { summary: observed })
    } else {
        Ok(Verdict::new(observed, findings))
    }
}

pub(super) fn mtu(subject: &Subject) -> Result<Verdict, Skip> {
    let paths = paths(subject)?;
    let findings = paths.iter().filter(|path| path.reach == Reach::OnlySmallPackets).map(|PodPath { node, device, mtu, .. }| {
        let problem = format!("Small packets reach the pods of {node}, but packets of {mtu} bytes, the MTU of {device}, are lost");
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
    if own.container_runtime_endpoint.is_some() || own.disable.contains(&Component::PodNetwork) {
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

/// Pings the first address of a node's pod CIDR, which is the host side of every pod's veth pair. It is
/// routed like a pod address, and no NetworkPolicy applies to it.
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
    let replies = probe::each(&[gateway, address], |to| ping(*to, SMALL_BYTES));
    let replies = replies.into_iter().collect::<Result<Vec<bool>, Skip>>()?;
    let reach = if replies[0] {
        if ping(gateway, mtu)? { Reach::Everything } else { Reach::OnlySmallPackets }
    } else if replies[1] && (is_on_link(address) || !may_be_behind_nat(own, address, is_beside_server)) {
        Reach::Blocked
    } else {
        Reach::Unknown
    };
    Ok(Some(PodPath { node: node.name.clone(), device, mtu, reach }))
}

/// Whether NAT may make this node unreachable from `other`, which it reaches through a router. A server's
/// network is assumed to be reachable from private networks without NAT.
fn may_be_behind_nat(own: IpAddr, other: IpAddr, is_beside_server: bool) -> bool {
    let is_private = |address: IpAddr| match address {
        // 100.64.0.0/10 is the carrier-grade NAT range.
        IpAddr::V4(address) => address.is_private() || matches!(address.octets(), [100, 64..128, ..]),
        IpAddr::V6(address) => address.is_unique_local(),
    };
    is_private(own) && !(is_beside_server && is_private(other))
}

fn is_on_link(address: IpAddr) -> bool {
    ip(&["route", "get", &address.to_string()]).is_some_and(|route| route["gateway"].is_null())
}

/// Runs `ip -json` and returns the first object in its output.
fn ip(arguments: &[&str]) -> Option<Value> {
    let output = probe::run(&[&["ip", "-json"][..], arguments].concat()).ok()?;
    api::json::from_str::<Vec<Value>>(&output).ok()?.into_iter().next()
}

fn tunnel_port(node: &node::Options) -> u16 {
    if node.pod_encryption == Some(PodEncryption::WireGuard) { WIREGUARD_PORT } else { VXLAN_PORT }
}

pub(super) fn dns(subject: &Subject) -> Result<Verdict, Skip> {
    let node = subject.node()?;
    if node.disable.contains(&Component::Dns) {
        return Err(Skip::DnsDisabled);
    }
    let (server, name) = (
        operations::settings::ranges::dns_address(node.service_cidr),
        format!("kubernetes.default.svc.{}", node.domain),
    );
    // An RFC 1035 query: an ID, the "recursion desired" flag, and one A or AAAA question of class IN.
    let mut query = vec![b'K', b'T', 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.').filter(|label| !label.is_empty()) {
        query.push(u8::try_from(label.len()).unwrap_or(u8::MAX));
        query.extend_from_slice(label.as_bytes());
    }
    query.extend_from_slice(&[0, 0, if server.is_ipv4() { 1 } else { 28 }, 0, 1]);
    let response = UdpSocket::bind(if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })
        .and_then(|socket| {
            probe::exchange(&socket, (server, 53), &query, |_, response| response.starts_with(b"KT"))
        })
        .map_err(|why| Skip::Send("a query", why))?;
    let finding = match response.as_deref() {
        // The response code is NOERROR and there is at least one answer record.
        Some([_, _, _, code, _, _, _, 1..=u8::MAX, ..]) if code.trailing_zeros() >= 4 => None,
        Some(_) => Some(Finding::new(format!("Cluster DNS at {server} cannot resolve {name}"), RESTART)),
        None => Some(Finding::new(
            format!("Cluster DNS at {server} does not respond"),
            format!("{RESTART}   # and allow 53/udp in this machine's firewall"),
        )),
    };
    Ok(Verdict::new(format!("{server} resolves {name}"), finding))
}

/// The subset of registries.yaml that the registry check reads.
#[derive(Deserialize)]
struct Mirrors {
    mirrors: Option<BTreeMap<String, Option<Mirror>>>,
}

#[derive(Deserialize)]
struct Mirror {
    endpoint: Option<Vec<String>>,
}

/// The registries file that the agent reads.
pub(super) fn registries_file(node: &node::Options) -> Option<PathBuf> {
    let usual = ["/etc/kontiki/registries.yaml", "/etc/rancher/k3s/registries.yaml"].map(PathBuf::from);
    node.private_registry.iter().cloned().chain(usual).find(|file| file.exists())
}

/// Checks that configured mirrors respond. An unreachable Docker Hub is not a finding, because the cluster
/// may be air-gapped.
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
        let parsed = api::yaml::from_str::<Option<Mirrors>>(&fs::read_to_string(&file).unwrap_or_default());
        let listed = parsed.ok().flatten().and_then(|file| file.mirrors).unwrap_or_default();
        mirrors.extend(listed.into_values().flatten().flat_map(|mirror| mirror.endpoint.unwrap_or_default()));
    }
    let proxies: Vec<Uri> =
        node.https_proxy.iter().chain(&node.http_proxy).filter_map(|text| url(text, "http")).collect();
    if let Some(proxy) = proxies.first() {
        let (name, remedy) = (host(proxy), "kontiki install --https-proxy URL --http-proxy URL");
        let silent = probe::get(proxy, "/")
            .err()
            .map(|why| Finding::new(format!("The proxy {name} does not respond: {}", chain(&why)), remedy));
        return Ok(Verdict::new(
            format!("the proxy {name} responds; registries behind it were not checked"),
            silent,
        ));
    }
    let fetch = |registry: &Uri| match probe::get(registry, "/v2/")?.status {
        status if status.is_server_error() => Err(probe::Error::Status(status)),
        _ => Ok(()),
    };
    let mirrors: Vec<Uri> = mirrors.iter().filter_map(|text| url(text, "https")).take(TARGETS_MAX).collect();
    if mirrors.is_empty() {
        fetch(&Uri::from_static(DOCKER_HUB)).map_err(Skip::Offline)?;
        return Ok(Verdict::new("Docker Hub is reachable", None));
    }
    let findings = mirrors.iter().zip(probe::each(&mirrors, fetch)).filter_map(|(mirror, response)| {
        let problem = format!(
            "The registry {} is unavailable ({}): start it, or configure another",
            host(mirror),
            chain(&response.err()?)
        );
        Some(Finding::new(problem, remedy.as_str()))
    });
    Ok(Verdict::new(format!("reached {}", mirrors.iter().map(host).collect::<Vec<_>>().join(", ")), findings))
}

fn url(text: &str, scheme: &str) -> Option<Uri> {
    if text.contains("://") { text.parse().ok() } else { format!("{scheme}://{text}").parse().ok() }
}

/// Returns the host and port of a URL, without credentials.
fn host(url: &Uri) -> String {
    url.authority().and_then(|authority| authority.as_str().rsplit('@').next()).unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_latency_is_not_clock_skew() {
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
