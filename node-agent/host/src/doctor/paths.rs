//! Probes what pods must reach: cluster DNS, the API's Service, and the pods of each node.
//!
//! The probes start in a [`Probe`] namespace, so they pass the same firewall hooks as a pod's packets. Only a
//! real pod lies behind another node's forward hook, so they go to a closed port of Service endpoints.

use std::{
    collections::BTreeSet,
    fs,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
};

use ipnet::IpNet;
use k8s_openapi::api::{discovery::v1::EndpointSlice, networking::v1::NetworkPolicy};
use kontiki::Component;
use network::{
    Family,
    firewall::Route,
    pod::{self, HOST_END_PREFIX, Probe},
};
use operations::settings::ranges;

use super::{
    Fault, Finding, JOURNAL, RESTART, Skip, Subject, Verdict, firewall, interface,
    probe::{self, Contact, Lookup, PING_BYTES, TARGETS_MAX},
};
use crate::{
    config::Role,
    status::{Node, OBJECTS_MAX},
};

/// Maximum number of pods to probe on each node. One that responds is enough.
const PODS_MAX: usize = 3;
/// Connections to the API's Service. Each selects a random server, and `servers` reports those that are down.
const API_CONNECTIONS: usize = 8;
/// The discard port, where a pod's kernel refuses a connection without involving the application.
const CLOSED_PORT: u16 = 9;

/// The results of all probes.
pub(super) struct Paths {
    /// Why the probes did not start from a pod, if they did not.
    detour: Option<Skip>,
    /// The lookups of a cluster name over UDP and TCP, and of an external name.
    dns: Vec<Lookup>,
    reaches_api: Option<bool>,
    nodes: Vec<PodPath>,
    /// Whether reverse path filtering dropped packets during the probes.
    has_reverse_path_drops: bool,
}

/// The path to one node's pods.
#[derive(Default)]
struct PodPath {
    node: String,
    is_own: bool,
    /// The outgoing interface, or `None` if the route is missing.
    device: Option<String>,
    /// Whether a ping from this machine reaches the node's pod CIDR. The ingress proxy takes this path.
    from_host: bool,
    /// Whether a pod reaches the node's pods. `None` if it has none that must respond.
    from_pod: Option<bool>,
    /// The size of the largest packets, and whether they arrive.
    large: (usize, bool),
    responds_to_ping: bool,
    responds_to_tcp: bool,
    is_on_link: bool,
    may_be_behind_nat: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reach {
    Everything,
    OnlySmallPackets,
    NoRoute,
    Blocked,
    /// The pods are unreachable, which is expected across NAT, or the node ignores pings.
    Unknown,
}

impl PodPath {
    fn reach(&self) -> Reach {
        let is_near = self.is_on_link || !self.may_be_behind_nat;
        let is_blocked = match self.from_pod {
            Some(false) => {
                self.from_host
                    || self.is_on_link
                    || is_near && (self.responds_to_ping || self.responds_to_tcp)
            }
            Some(true) | None => !self.from_host && is_near && self.responds_to_ping,
        };
        match (is_blocked, self.from_host) {
            (true, _) if self.device.is_none() => Reach::NoRoute,
            (true, _) => Reach::Blocked,
            (false, true) if !self.large.1 => Reach::OnlySmallPackets,
            (false, false) if self.from_pod != Some(true) => Reach::Unknown,
            (false, _) => Reach::Everything,
        }
    }
}

pub(super) fn pods(subject: &Subject) -> Result<Verdict, Skip> {
    let (own, paths) = (built_in(subject)?, paths(subject)?);
    let (cidr, port) = (own.cluster_cidr.primary(), firewall::tunnel_port(own));
    let with = |reach: Reach| paths.nodes.iter().filter(move |path| path.reach() == reach);
    let names = |reach| with(reach).map(|path| path.node.as_str()).collect::<Vec<_>>().join(", ");
    let mut findings = Vec::new();
    if with(Reach::NoRoute).next().is_some() {
        let nodes = names(Reach::NoRoute);
        let problem =
            format!("This machine has no route to the pods of {nodes}, and the agent has not restored it");
        findings.push(Finding::new(problem, JOURNAL).of(Fault::Forwarding));
    }
    for PodPath { node, device, is_own, responds_to_ping, responds_to_tcp, .. } in with(Reach::Blocked) {
        let device = device.as_deref().unwrap_or_default();
        let problem = match (is_own, *responds_to_ping || *responds_to_tcp) {
            (true, _) => "Pods cannot reach other pods on this machine".to_owned(),
            (false, true) => {
                format!("The node {node} responds, but its pods are unreachable through {device}")
            }
            (false, false) => {
                format!("The node {node} and its pods are unreachable: it is off or disconnected")
            }
        };
        let open =
            if device.starts_with("kontiki-") { format!("open {port}/udp and ") } else { String::new() };
        let remedy = match is_own {
            true => format!("nft list ruleset   # allow {cidr}"),
            false => format!("kontiki doctor   # on {node}; in any firewall on the way, {open}allow {cidr}"),
        };
        let problem = problem + &firewall::suspect(cidr, Route::Forward, CLOSED_PORT);
        findings.push(Finding::new(problem, remedy).of(Fault::Path).on(subject.other(node)));
    }
    if paths.reaches_api == Some(false) {
        let route = if subject.config.has(Role::Server) { Route::Input } else { Route::Forward };
        let (address, suspect) =
            (own.service_cidr.host(1), firewall::suspect(cidr, route, subject.config.api_port()));
        let problem = format!("Pods cannot reach the API at its Service address {address}{suspect}");
        findings.push(Finding::new(problem, format!("nft list ruleset   # allow {cidr}")).of(Fault::Path));
    }
    if !findings.is_empty() && paths.has_reverse_path_drops {
        let remedy = "sysctl -w net.ipv4.conf.all.rp_filter=2   # if the routes are asymmetric on purpose";
        findings.insert(
            0,
            Finding::new("Reverse path filtering (rp_filter) drops packets", remedy).of(Fault::Path),
        );
    }
    let others = paths.nodes.iter().filter(|path| !path.is_own).count();
    let unknown = with(Reach::Unknown).count();
    let mut observed = format!("reachable on {} of {others} other nodes", others.saturating_sub(unknown));
    if unknown > 0 {
        observed += &format!(
            "; not on {}, as expected across NAT (without NAT, open {port}/udp)",
            names(Reach::Unknown)
        );
    }
    if findings.is_empty() {
        subject.api()?;
        if others == 0 {
            "reachable on this node; no other node is ready".clone_into(&mut observed);
        } else if unknown == others {
            return Err(Skip::BehindNat { summary: observed });
        }
    }
    let warnings =
        paths.detour.iter().map(|why| format!("Not probed from a pod: {}", client::error::chain(why)));
    Ok(Verdict { warnings: warnings.collect(), ..Verdict::new(observed, findings) })
}

pub(super) fn mtu(subject: &Subject) -> Result<Verdict, Skip> {
    let own = built_in(subject)?;
    let others =
        || paths(subject).map(|paths| paths.nodes.iter().filter(|path| !path.is_own && path.from_host));
    let bytes = others()?.map(|path| path.large.0).min().ok_or(Skip::NoPodReached)?;
    let (all, mut findings) = (interface::list()?, Vec::new());
    for PodPath { node, large: (bytes, _), .. } in
        others()?.filter(|it| it.reach() == Reach::OnlySmallPackets)
    {
        let problem =
            format!("Small packets reach the pods of {node}, but packets of {bytes} bytes are lost");
        let remedy =
            format!("ip link   # on both: give all machines and switches the same MTU, then: {RESTART}");
        findings.push(Finding::new(problem, remedy).of(Fault::Path).on(Some(node)));
    }
    let (lost, of_pods) = (!findings.is_empty(), pod_mtu(&all));
    if let Some(link) = interface::with(&all, own.address).filter(|link| lost && link.mtu < of_pods) {
        let (name, mtu) = (&link.name, link.mtu);
        let problem = format!("Large packets are lost: the MTU of {name} is {mtu}, but pods use {of_pods}");
        findings.insert(
            0,
            Finding::new(problem, format!("ip link set dev {name} mtu {of_pods}")).of(Fault::Forwarding),
        );
    }
    Ok(Verdict::new(format!("packets of {bytes} bytes get through"), findings))
}

pub(super) fn dns(subject: &Subject) -> Result<Verdict, Skip> {
    let node = subject.node()?;
    let [over_udp, over_tcp, external] = paths(subject)?.dns[..] else { return Err(Skip::DnsDisabled) };
    let (server, name) = (ranges::dns_address(node.service_cidr), api_name(node));
    let silent = match (over_udp, over_tcp) {
        (Lookup::Silent, Lookup::Silent) => Some("UDP or TCP"),
        (Lookup::Silent, _) => Some("UDP"),
        (_, Lookup::Silent) => Some("TCP"),
        _ => None,
    };
    let finding = if let Some(protocols) = silent {
        let suspect = firewall::suspect(node.cluster_cidr.primary(), Route::Input, 53);
        let problem = format!("Cluster DNS at {server} does not respond to pods over {protocols}{suspect}");
        Some(Finding::new(
            problem,
            format!("{RESTART}   # and allow port 53 from pods in this machine's firewall"),
        ))
    } else {
        let problem = format!("Cluster DNS at {server} cannot resolve {name}");
        (over_udp != Lookup::Found).then(|| Finding::new(problem, RESTART))
    };
    let mut verdict = Verdict::new(format!("{server} resolves {name}"), finding.map(|it| it.of(Fault::Path)));
    // This is not a finding, because the cluster may be air-gapped.
    if matches!(external, Lookup::Silent | Lookup::Failed) {
        let file = node.resolv_conf.clone().unwrap_or_else(|| "/etc/resolv.conf".into());
        verdict
            .warnings
            .push(format!("External names do not resolve: check the name servers in {}", file.display()));
    }
    Ok(verdict)
}

fn built_in(subject: &Subject) -> Result<&node::Options, Skip> {
    Some(subject.node()?).filter(|node| node.has_built_in_network()).ok_or(Skip::ExternalNetwork)
}

fn api_name(node: &node::Options) -> String {
    format!("kubernetes.default.svc.{}", node.domain)
}

fn paths(subject: &Subject) -> Result<&Paths, Skip> {
    super::cached(&subject.paths, || try_paths(subject))
}

fn try_paths(subject: &Subject) -> Result<Paths, Skip> {
    let own = subject.node()?;
    let status = subject.status().ok().filter(|status| status.api.is_some() && own.has_built_in_network());
    let mut nodes: Vec<&Node> = status.iter().flat_map(|status| status.nodes.iter().flatten()).collect();
    nodes.retain(|node| node.ready && node.pod_cidr.is_some());
    nodes.sort_by_key(|node| node.name != own.name);
    nodes.truncate(TARGETS_MAX + 1);
    let (endpoints, drops_before) = (endpoints(subject).unwrap_or_default(), reverse_path_drops());
    let mut servers =
        status.iter().flat_map(|it| &it.servers).filter_map(|it| it.address.parse::<SocketAddr>().ok());
    let is_beside_server = subject.config.has(Role::Server) || servers.any(|it| probe::is_on_link(it.ip()));
    let all = interface::list().unwrap_or_default();
    let from_host = || probe::each(&nodes, |node| try_path(own, is_beside_server, &all, node));
    let from_pod = || {
        let lookups = || lookups(own);
        let reach = |node: &&Node| {
            let pods = endpoints.iter().filter(|pod| node.pod_cidr.is_some_and(|cidr| cidr.contains(*pod)));
            probe::each(&pods.take(PODS_MAX).collect::<Vec<_>>(), |pod| is_reachable(**pod)).into_iter().max()
        };
        let api = SocketAddr::new(own.service_cidr.host(1), 443);
        let has_api = status.is_some() && !own.disable.contains(&Component::ServiceProxy);
        let to_api = || has_api.then(|| probe::each(&[api; API_CONNECTIONS], |api| probe::contact(*api)));
        let all = || probe::both(lookups, || probe::both(to_api, || probe::each(&nodes, reach)));
        match in_pod(subject, all) {
            Ok(found) => (found, None),
            Err(why) => ((lookups(), (None, Vec::new())), Some(why)),
        }
    };
    let (nodes, ((dns, (api, reached)), detour)) = probe::both(from_host, from_pod);
    let mut nodes = nodes.into_iter().collect::<Result<Vec<PodPath>, Skip>>()?;
    nodes.iter_mut().zip(reached).for_each(|(path, reached)| path.from_pod = reached);
    let reaches_api = api.map(|contacts| contacts.contains(&Contact::Open));
    Ok(Paths { detour, dns, reaches_api, nodes, has_reverse_path_drops: reverse_path_drops() > drops_before })
}

/// Runs `work` in a network namespace that is attached like a pod.
fn in_pod<T: Send>(subject: &Subject, work: impl FnOnce() -> T + Send) -> Result<T, Skip> {
    let own = built_in(subject)?;
    let mut options = pod::Options::new(own.instance(), PathBuf::new());
    options.node_addresses = vec![own.address];
    let attach = async {
        let mut backoff = retry::BRIEF.backoff();
        loop {
            match Probe::attach(&options, Family::of(own.cluster_cidr.primary().addr())).await {
                Ok(None) => backoff.wait().await,
                Ok(Some(attached)) => return Ok(attached),
                Err(why) => return Err(why),
            };
        }
    };
    let attached = probe::within(probe::COMMAND_TIMEOUT, attach)??;
    let done = attached.run(work);
    probe::wait(attached.detach())??;
    Ok(done?)
}

fn lookups(node: &node::Options) -> Vec<Lookup> {
    if node.disable.contains(&Component::Dns) {
        return Vec::new();
    }
    let (server, name) = (ranges::dns_address(node.service_cidr), api_name(node));
    let queries = [(name.as_str(), false), (name.as_str(), true), ("a.root-servers.net", false)];
    probe::each(&queries, |(name, over_tcp)| probe::lookup(server, name, *over_tcp))
}

/// Whether both TCP and ICMP arrive. Firewalls often allow ICMP alone, and can refuse TCP like a closed port.
fn is_reachable(pod: IpAddr) -> bool {
    let (contact, echo) =
        probe::both(|| probe::contact((pod, CLOSED_PORT).into()), || probe::ping(pod, pod, PING_BYTES));
    contact != Contact::Silent && echo.unwrap_or(true)
}

/// Returns the addresses of ready Service endpoints that no NetworkPolicy can isolate.
fn endpoints(subject: &Subject) -> Result<BTreeSet<IpAddr>, Skip> {
    Ok(unisolated(subject.list()?, &subject.list::<NetworkPolicy>()?))
}

fn unisolated(mut slices: Vec<EndpointSlice>, policies: &[NetworkPolicy]) -> BTreeSet<IpAddr> {
    let isolated: BTreeSet<_> = policies.iter().map(|policy| &policy.metadata.namespace).collect();
    slices.retain(|slice| policies.len() < OBJECTS_MAX && !isolated.contains(&slice.metadata.namespace));
    let mut found = BTreeSet::new();
    for slice in slices {
        // A tenant can write any address into a slice without a pod.
        let pods = slice.endpoints.into_iter().flatten().filter(|endpoint| {
            let is_ready = endpoint.conditions.as_ref().is_some_and(|is| is.serving == Some(true));
            is_ready
                && endpoint.target_ref.as_ref().is_some_and(|pod| pod.namespace == slice.metadata.namespace)
        });
        found.extend(pods.flat_map(|pod| pod.addresses).filter_map(|address| address.parse::<IpAddr>().ok()));
    }
    found
}

/// Probes a node from this machine. The first address of its pod CIDR is the host side of every pod's veth
/// pair. It is routed like a pod address, and no NetworkPolicy applies to it.
fn try_path(
    own: &node::Options,
    is_beside_server: bool,
    interfaces: &[interface::Interface],
    node: &Node,
) -> Result<PodPath, Skip> {
    let path = PodPath { node: node.name.clone(), ..PodPath::default() };
    if node.name == own.name {
        return Ok(PodPath {
            is_own: true,
            device: Some(String::new()),
            from_host: true,
            large: (0, true),
            ..path
        });
    }
    let Some((cidr, gateway)) = node.pod_cidr.and_then(|cidr| Some((cidr, pod::gateway(&cidr)?))) else {
        return Ok(path);
    };
    let address = node.addresses.iter().copied().find(|address| address.is_ipv4() == gateway.is_ipv4());
    let Some(address) = address else { return Ok(path) };
    let device = route_device(cidr);
    let mtu = interfaces.iter().find(|it| Some(&it.name) == device.as_ref()).map_or(0, |it| it.mtu);
    let bytes = mtu.max(pod_mtu(interfaces)).max(PING_BYTES);
    let pings = [(gateway, PING_BYTES), (gateway, bytes), (address, PING_BYTES)];
    let (replies, contact) = probe::both(
        || probe::each(&pings, |(to, bytes)| probe::ping(*to, address, *bytes)),
        || probe::contact((address, own.port).into()),
    );
    let replies =
        replies.into_iter().collect::<Result<Vec<bool>, _>>().map_err(|why| Skip::Send("ICMP", why))?;
    Ok(PodPath {
        device,
        from_host: replies[0],
        large: (bytes, replies[1]),
        responds_to_ping: replies[2],
        responds_to_tcp: contact != Contact::Silent,
        is_on_link: probe::is_on_link(address),
        may_be_behind_nat: may_be_behind_nat(own.address, address, is_beside_server),
        ..path
    })
}

fn route_device(cidr: IpNet) -> Option<String> {
    let family = if cidr.addr().is_ipv4() { "-4" } else { "-6" };
    Some(probe::ip(&[family, "route", "show", "exact", &cidr.to_string()])?["dev"].as_str()?.to_owned())
}

/// Returns the largest MTU of this machine's pods, which keep it when the machine's MTU changes.
fn pod_mtu(interfaces: &[interface::Interface]) -> usize {
    let is_pod =
        |name: &str| name.strip_prefix(HOST_END_PREFIX).is_some_and(|id| u64::from_str_radix(id, 16).is_ok());
    let of_pods = interfaces.iter().filter(|interface| is_pod(&interface.name));
    of_pods.map(|interface| interface.mtu).max().unwrap_or(0)
}

/// Returns the number of packets that reverse path filtering has dropped since boot.
fn reverse_path_drops() -> Option<u64> {
    let text = fs::read_to_string("/proc/net/netstat").ok()?;
    let mut lines = text.lines().map(str::split_whitespace);
    lines.next()?.zip(lines.next()?).find(|(name, _)| *name == "IPReversePathFilter")?.1.parse().ok()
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

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_path_fails_unless_nat_or_ignored_pings_explain_the_silence() {
        for (observed, from_pod, expected) in [
            ("route host large ping link", Some(true), Reach::Everything),
            ("route host large ping link", None, Reach::Everything),
            ("route host large ping nat", Some(false), Reach::Blocked),
            ("route host ping link", Some(true), Reach::OnlySmallPackets),
            ("route ping link", None, Reach::Blocked),
            ("route link", Some(false), Reach::Blocked),
            ("route tcp", Some(false), Reach::Blocked),
            ("ping link", Some(false), Reach::NoRoute),
            ("route tcp link", Some(true), Reach::Everything),
            ("route tcp link", None, Reach::Unknown),
            ("route ping tcp nat", Some(false), Reach::Unknown),
            ("route", Some(false), Reach::Unknown),
        ] {
            let has = |word| observed.contains(word);
            let path = PodPath {
                device: has("route").then(String::new),
                from_host: has("host"),
                from_pod,
                large: (1500, has("large")),
                responds_to_ping: has("ping"),
                responds_to_tcp: has("tcp"),
                is_on_link: has("link"),
                may_be_behind_nat: has("nat"),
                ..PodPath::default()
            };
            assert_eq!(path.reach(), expected, "{observed}, {from_pod:?}");
        }
    }

    #[test]
    fn only_ready_pods_in_namespaces_without_policies_must_respond() {
        let slices = [
            ("a", "a", true, 1),
            ("a", "a", false, 2),
            ("a", "closed", true, 3),
            ("closed", "closed", true, 4),
        ];
        let slices = slices.map(|(namespace, of_pod, serving, host)| {
            let (addresses, target) = ([format!("10.0.0.{host}")], json!({"namespace": of_pod}));
            let endpoint =
                json!({"addresses": addresses, "conditions": {"serving": serving}, "targetRef": target});
            let slice =
                json!({"metadata": {"namespace": namespace}, "addressType": "IPv4", "endpoints": [endpoint]});
            from_value::<EndpointSlice>(slice).unwrap()
        });
        let policy: NetworkPolicy = from_value(json!({"metadata": {"namespace": "closed"}})).unwrap();
        let found = unisolated(slices.to_vec(), std::slice::from_ref(&policy));
        assert_eq!(found, BTreeSet::from([IpAddr::from([10, 0, 0, 1])]));
        assert!(unisolated(slices.to_vec(), &vec![policy; OBJECTS_MAX]).is_empty());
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
