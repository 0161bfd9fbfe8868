//! The cluster zone.
//!
//! Resolves names in the cluster domain. Performs no I/O: Services and endpoints come from a [`Source`].

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use hickory_server::proto::rr::{
    Name, RData, Record, RecordType,
    rdata::{CNAME, NS, PTR, SOA, SRV, TXT},
};

use crate::limits::{SRV_RECORDS_MAX, TTL_S};

/// A port of a service or endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Port {
    /// The port name; empty if unnamed.
    pub name: String,
    /// The lowercase protocol: `tcp`, `udp` or `sctp`.
    pub protocol: String,
    /// The port number.
    pub port: u16,
}

/// The DNS view of a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Service {
    /// A Service with a cluster IP.
    Cluster {
        /// One cluster IP per IP family.
        ips: Vec<IpAddr>,
        /// The Service's ports.
        ports: Arc<[Port]>,
    },
    /// A headless Service, which resolves to its endpoints.
    Headless,
    /// An ExternalName Service, with its target name.
    External(String),
}

/// One address of an endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// The address.
    pub ip: IpAddr,
    /// `hostname` of the endpoint, if set.
    pub hostname: Option<String>,
    /// The ports of the endpoint's slice. There can be thousands, so a query must not copy them.
    pub ports: Arc<[Port]>,
}

impl Endpoint {
    /// Returns the endpoint's DNS label: its hostname, or else its address with dashes.
    pub(crate) fn label(&self) -> String {
        self.hostname.clone().unwrap_or_else(|| address_label(self.ip))
    }
}

/// Converts an address to a DNS label. A label cannot end with a dash, so `fd00::` becomes `fd00--0`.
pub(crate) fn address_label(ip: IpAddr) -> String {
    let label = ip.to_string().replace(['.', ':'], "-");
    if label.ends_with('-') { label + "0" } else { label }
}

/// Provides the Services and endpoints of a zone.
pub trait Source {
    /// Looks up a Service.
    fn service(&self, namespace: &str, name: &str) -> Option<Service>;
    /// Returns the endpoints of a Service that may be published to clients.
    fn endpoints(&self, namespace: &str, service: &str) -> Vec<Endpoint>;
    /// Whether a namespace exists.
    fn has_namespace(&self, namespace: &str) -> bool;
    /// Returns the names of an address, relative to the cluster domain, such as `web.default.svc`. Names in
    /// other domains end with a dot.
    fn names_of(&self, ip: IpAddr) -> Vec<String>;
}

/// The result of a zone lookup.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Answer {
    /// Whether the name exists.
    pub exists: bool,
    /// Records of the requested type.
    pub answers: Vec<Record>,
    /// Address records for the names in `answers`.
    pub additionals: Vec<Record>,
    /// A CNAME target that the caller must resolve.
    pub resolve: Option<Name>,
}

/// The DNS zone of a cluster.
#[derive(Clone, Debug)]
pub struct Zone {
    /// The fully qualified domain, such as `cluster.local.`.
    pub domain: Name,
}

/// The SRV records of a Service that a name selects.
#[derive(Clone, Copy)]
enum Selection<'a> {
    All,
    /// Those of the endpoint with this label.
    Host(&'a str),
    /// Those with this port name and protocol.
    Port(&'a str, &'a str),
}

impl Zone {
    /// Answers a query for a name in the domain, or a reverse lookup. Returns `None` if the zone is not
    /// authoritative for the name.
    pub fn answer(&self, source: &dyn Source, name: &Name, kind: RecordType) -> Option<Answer> {
        if self.domain.zone_of(name) {
            let labels = labels(name, usize::from(self.domain.num_labels()));
            let answer = labels.map(|labels| self.resolve_in_domain(source, name, kind, &labels));
            return Some(answer.unwrap_or_default());
        }
        self.reverse(source, name, kind)
    }

    /// Returns the SOA record included in negative responses (RFC 2308).
    pub fn soa(&self) -> Record {
        let below = |label: &str| Name::from_ascii(label).and_then(|n| n.append_domain(&self.domain));
        let (ns, admin) = (below("ns.dns"), below("hostmaster"));
        let ns = ns.unwrap_or_else(|_| self.domain.clone());
        let admin = admin.unwrap_or_else(|_| self.domain.clone());
        let soa = SOA::new(ns, admin, 1, 7200, 1800, 86400, TTL_S);
        Record::from_rdata(self.domain.clone(), TTL_S, RData::SOA(soa))
    }

    /// Resolves a name in the domain. `labels` excludes the domain itself: `["web", "default", "svc"]`.
    fn resolve_in_domain(
        &self,
        source: &dyn Source,
        name: &Name,
        kind: RecordType,
        labels: &[String],
    ) -> Answer {
        let labels: Vec<&str> = labels.iter().map(String::as_str).collect();
        match labels.as_slice() {
            [] if kind == RecordType::SOA => {
                Answer { exists: true, answers: vec![self.soa()], ..Answer::default() }
            }
            [] if kind == RecordType::NS => {
                let server =
                    Name::from_ascii("kube-dns.kube-system.svc").and_then(|n| n.append_domain(&self.domain));
                let Ok(server) = server else { return exists() };
                let glue = |kind| self.service(source, &server, kind, "kube-system", "kube-dns").answers;
                let additionals = [RecordType::A, RecordType::AAAA].map(glue).concat();
                Answer { additionals, ..only(true, name, vec![RData::NS(NS(server))]) }
            }
            ["ns", "dns"] => self.service(source, name, kind, "kube-system", "kube-dns"),
            [] | ["svc" | "pod"] => exists(),
            ["dns-version"] => {
                let text = RData::TXT(TXT::new(vec!["1.1.0".to_owned()]));
                only(kind == RecordType::TXT, name, vec![text])
            }
            [namespace, "svc" | "pod"] => {
                Answer { exists: source.has_namespace(namespace), ..Answer::default() }
            }
            // As in CoreDNS, a pod's name can have a prefix of up to two labels, such as a virtual host.
            [prefix @ .., dashed, namespace, "pod"] if prefix.len() <= 2 => {
                pod(source, name, kind, dashed, namespace)
            }
            [service, namespace, "svc"] => self.service(source, name, kind, namespace, service),
            [protocol, service, namespace, "svc"] if protocol.starts_with('_') => {
                Answer { exists: source.service(namespace, service).is_some(), ..only(false, name, vec![]) }
            }
            [host, service, namespace, "svc"] if kind == RecordType::SRV => {
                self.ports(source, name, namespace, service, Selection::Host(host))
            }
            [host, service, namespace, "svc"] => endpoint(source, name, kind, namespace, service, host),
            [port, protocol, service, namespace, "svc"] => {
                // As in CoreDNS, the underscores are optional.
                let [port, protocol] = [port, protocol].map(|label| label.strip_prefix('_').unwrap_or(label));
                let answer = self.ports(source, name, namespace, service, Selection::Port(port, protocol));
                if kind == RecordType::SRV {
                    answer
                } else {
                    let ips = answer.additionals.iter().filter_map(|record| record.data.ip_addr());
                    Answer { exists: answer.exists, ..addresses(name, kind, ips) }
                }
            }
            _ => Answer::default(),
        }
    }

    fn service(
        &self,
        source: &dyn Source,
        name: &Name,
        kind: RecordType,
        namespace: &str,
        service: &str,
    ) -> Answer {
        match source.service(namespace, service) {
            None => Answer::default(),
            Some(Service::Headless | Service::Cluster { .. }) if kind == RecordType::SRV => {
                self.ports(source, name, namespace, service, Selection::All)
            }
            Some(Service::Headless) => {
                let endpoints = source.endpoints(namespace, service);
                // As in CoreDNS, a headless Service without endpoints gets NXDOMAIN.
                let mut answer = addresses(name, kind, endpoints.iter().map(|endpoint| endpoint.ip));
                answer.exists = !endpoints.is_empty();
                answer
            }
            Some(Service::Cluster { ips, .. }) => addresses(name, kind, ips),
            // An address is not a name, so it cannot be the target of a CNAME.
            Some(Service::External(target)) if target.parse::<IpAddr>().is_ok() => Answer::default(),
            Some(Service::External(target)) => {
                match Name::from_utf8(format!("{}.", target.trim_end_matches('.'))) {
                    Ok(target) => Answer {
                        resolve: matches!(kind, RecordType::A | RecordType::AAAA).then(|| target.clone()),
                        ..only(true, name, vec![RData::CNAME(CNAME(target))])
                    },
                    Err(_) => exists(),
                }
            }
        }
    }

    fn ports(
        &self,
        source: &dyn Source,
        name: &Name,
        namespace: &str,
        service: &str,
        selection: Selection<'_>,
    ) -> Answer {
        let (host, only) = match selection {
            Selection::All => (None, None),
            Selection::Host(host) => (Some(host), None),
            Selection::Port(name, protocol) => (None, Some((name, protocol))),
        };
        let wanted =
            |port: &Port| only.is_none_or(|(name, protocol)| port.name == name && port.protocol == protocol);
        let mut exists = false;
        // A dual-stack target gets a single SRV record.
        let (mut targets, mut known) = (Vec::<(String, u16)>::new(), BTreeSet::new());
        let mut ips_of: BTreeMap<String, BTreeSet<IpAddr>> = BTreeMap::new();
        let mut add = |target: String, ips: &[IpAddr], ports: &[Port]| {
            // The name of a Service or endpoint exists even without ports.
            exists |= only.is_none();
            for port in ports.iter().filter(|port| wanted(port)) {
                if targets.len() == SRV_RECORDS_MAX {
                    return;
                }
                ips_of.entry(target.clone()).or_default().extend(ips);
                if known.insert((target.clone(), port.port)) {
                    targets.push((target.clone(), port.port));
                }
            }
        };
        match source.service(namespace, service) {
            Some(Service::Cluster { ips, ports }) if host.is_none() => {
                add(format!("{service}.{namespace}.svc"), &ips, &ports)
            }
            Some(Service::Headless | Service::Cluster { .. }) => {
                let endpoints = source.endpoints(namespace, service).into_iter();
                for endpoint in endpoints.filter(|one| host.is_none_or(|host| one.label() == host)) {
                    add(
                        format!("{}.{service}.{namespace}.svc", endpoint.label()),
                        &[endpoint.ip],
                        &endpoint.ports,
                    );
                }
            }
            Some(Service::External(_)) | None => {}
        }
        let mut answer = Answer { exists: exists || !targets.is_empty(), ..Answer::default() };
        let weight = u16::try_from(100 / targets.len().max(1)).unwrap_or(1).max(1);
        for (target, port) in targets {
            let ips = ips_of.remove(&target).unwrap_or_default();
            let Ok(target) = Name::from_ascii(&target).and_then(|n| n.append_domain(&self.domain)) else {
                continue;
            };
            answer.additionals.extend(ips.into_iter().map(|ip| record(&target, ip.into())));
            answer.answers.push(record(name, RData::SRV(SRV::new(0, weight, port, target))));
        }
        answer
    }

    fn reverse(&self, source: &dyn Source, name: &Name, kind: RecordType) -> Option<Answer> {
        let range =
            name.parse_arpa_name().ok().filter(|range| range.prefix_len() == range.max_prefix_len())?;
        let names = source.names_of(range.addr());
        if names.is_empty() {
            return None;
        }
        let pointers = names
            .iter()
            .filter_map(|text| Name::from_ascii(text).ok())
            .filter_map(
                |name| if name.is_fqdn() { Some(name) } else { name.append_domain(&self.domain).ok() },
            )
            .map(|target| RData::PTR(PTR(target)));
        Some(only(kind == RecordType::PTR, name, pointers.collect()))
    }
}

pub(crate) fn labels(name: &Name, domain_labels: usize) -> Option<Vec<String>> {
    let all: Vec<String> = name
        .iter()
        .map(|label| std::str::from_utf8(label).map(str::to_ascii_lowercase))
        .collect::<Result<_, _>>()
        .ok()?;
    Some(all[..all.len().checked_sub(domain_labels)?].to_vec())
}

fn exists() -> Answer {
    Answer { exists: true, ..Answer::default() }
}

fn record(name: &Name, data: RData) -> Record {
    Record::from_rdata(name.clone(), TTL_S, data)
}

/// Builds the answer for an existing name. Includes `data` only if it has the requested type.
pub(crate) fn only(type_matches: bool, name: &Name, data: Vec<RData>) -> Answer {
    let answers =
        if type_matches { data.into_iter().map(|data| record(name, data)).collect() } else { Vec::new() };
    Answer { exists: true, answers, ..Answer::default() }
}

/// Builds the answer for an existing name from the addresses of the requested type.
pub(crate) fn addresses(name: &Name, kind: RecordType, ips: impl IntoIterator<Item = IpAddr>) -> Answer {
    // An address can be in several EndpointSlices.
    let ips = BTreeSet::from_iter(ips);
    only(true, name, ips.into_iter().map(RData::from).filter(|data| data.record_type() == kind).collect())
}

fn pod(source: &dyn Source, name: &Name, kind: RecordType, dashed: &str, namespace: &str) -> Answer {
    match dashed.replace('-', ".").parse().or_else(|_| dashed.replace('-', ":").parse()) {
        Ok(ip) if source.has_namespace(namespace) => addresses(name, kind, [ip]),
        _ => Answer::default(),
    }
}

pub(crate) fn endpoint(
    source: &dyn Source,
    name: &Name,
    kind: RecordType,
    namespace: &str,
    service: &str,
    host: &str,
) -> Answer {
    let mut endpoints = source.endpoints(namespace, service);
    endpoints.retain(|endpoint| endpoint.label() == host);
    // A Service keeps its slices when its type changes to ExternalName.
    if endpoints.is_empty() || matches!(source.service(namespace, service), None | Some(Service::External(_)))
    {
        return Answer::default();
    }
    addresses(name, kind, endpoints.iter().map(|endpoint| endpoint.ip))
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Fixed;

    fn port(name: &str, port: u16) -> Port {
        Port { name: name.into(), protocol: "tcp".into(), port }
    }

    impl Source for Fixed {
        fn service(&self, namespace: &str, name: &str) -> Option<Service> {
            match (namespace, name) {
                ("default", "web") | ("kube-system", "kube-dns") => Some(Service::Cluster {
                    ips: vec![[10, 96, 0, 5].into()],
                    ports: [port("http", 80)].into(),
                }),
                ("default", "db" | "empty") => Some(Service::Headless),
                ("default", "out") => Some(Service::External("example.com".into())),
                ("default", "address") => Some(Service::External("192.0.2.1".into())),
                _ => None,
            }
        }

        fn endpoints(&self, _: &str, service: &str) -> Vec<Endpoint> {
            let endpoint = |last, hostname: Option<&str>| Endpoint {
                ip: [10, 244, 0, last].into(),
                hostname: hostname.map(str::to_owned),
                ports: [port("sql", 5432)].into(),
            };
            let six = Endpoint { ip: "fd00::2".parse().unwrap(), ..endpoint(2, Some("db-0")) };
            if ["db", "out"].contains(&service) {
                vec![endpoint(2, Some("db-0")), endpoint(3, None), six]
            } else {
                Vec::new()
            }
        }

        fn has_namespace(&self, namespace: &str) -> bool {
            namespace == "default"
        }

        fn names_of(&self, ip: IpAddr) -> Vec<String> {
            if ip == IpAddr::from([10, 96, 0, 5]) { vec!["web.default.svc".into()] } else { Vec::new() }
        }
    }

    fn query(name: &str, kind: RecordType) -> Option<Answer> {
        let zone = Zone { domain: Name::from_ascii("cluster.local.").unwrap() };
        zone.answer(&Fixed, &Name::from_ascii(name).unwrap(), kind)
    }

    fn check(name: &str, kind: RecordType, expect: &[&str]) {
        let answer = query(name, kind).unwrap();
        assert!(answer.exists, "{name} exists");
        let rendered: Vec<String> = answer.answers.iter().map(|record| record.data.to_string()).collect();
        assert_eq!(rendered, expect, "{name} {kind}");
    }

    #[test]
    fn services_answer_with_their_address_or_their_endpoints() {
        check("web.default.svc.cluster.local.", RecordType::A, &["10.96.0.5"]);
        check("WEB.Default.svc.cluster.local.", RecordType::A, &["10.96.0.5"]);
        check("web.default.svc.cluster.local.", RecordType::AAAA, &[]);
        check("db.default.svc.cluster.local.", RecordType::A, &["10.244.0.2", "10.244.0.3"]);
        check("db.default.svc.cluster.local.", RecordType::AAAA, &["fd00::2"]);
        check("out.default.svc.cluster.local.", RecordType::A, &["example.com."]);
    }

    #[test]
    fn endpoints_of_headless_services_have_names() {
        check("db-0.db.default.svc.cluster.local.", RecordType::A, &["10.244.0.2"]);
        check("db-0.db.default.svc.cluster.local.", RecordType::AAAA, &["fd00::2"]);
        check("10-244-0-3.db.default.svc.cluster.local.", RecordType::A, &["10.244.0.3"]);
    }

    #[test]
    fn ports_are_found_by_srv() {
        check(
            "_http._tcp.web.default.svc.cluster.local.",
            RecordType::SRV,
            &["0 100 80 web.default.svc.cluster.local."],
        );
        check(
            "_sql._tcp.db.default.svc.cluster.local.",
            RecordType::SRV,
            &[
                "0 50 5432 db-0.db.default.svc.cluster.local.",
                "0 50 5432 10-244-0-3.db.default.svc.cluster.local.",
            ],
        );
    }

    #[test]
    fn pod_reverse_and_version_queries_resolve() {
        check("10-244-0-9.default.pod.cluster.local.", RecordType::A, &["10.244.0.9"]);
        check("fd00--9.default.pod.cluster.local.", RecordType::AAAA, &["fd00::9"]);
        check("fd00--9.default.pod.cluster.local.", RecordType::A, &[]);
        check("bucket.10-244-0-9.default.pod.cluster.local.", RecordType::A, &["10.244.0.9"]);
        check("5.0.96.10.in-addr.arpa.", RecordType::PTR, &["web.default.svc.cluster.local."]);
        check("dns-version.cluster.local.", RecordType::TXT, &["1.1.0"]);
    }

    #[test]
    fn the_zone_has_a_name_server() {
        check("cluster.local.", RecordType::NS, &["kube-dns.kube-system.svc.cluster.local."]);
        let glue = query("cluster.local.", RecordType::NS).unwrap().additionals;
        assert_eq!(Vec::from_iter(glue.iter().map(|record| record.data.to_string())), ["10.96.0.5"]);
        check("ns.dns.cluster.local.", RecordType::A, &["10.96.0.5"]);
    }

    #[test]
    fn nxdomain_is_distinguished_from_nodata() {
        for name in ["cluster.local.", "svc.cluster.local.", "default.svc.cluster.local."] {
            check(name, RecordType::A, &[]);
        }
        for name in [
            "x.default.svc.cluster.local.",
            "web.other.svc.cluster.local.",
            "empty.default.svc.cluster.local.",
            "nope.cluster.local.",
            "address.default.svc.cluster.local.",
            "db-0.out.default.svc.cluster.local.",
            "_x._tcp.web.default.svc.cluster.local.",
            "1-2.default.pod.cluster.local.",
        ] {
            assert!(!query(name, RecordType::A).unwrap().exists, "{name}");
        }
    }

    #[test]
    fn a_binary_label_in_the_zone_is_not_forwarded() {
        let zone = Zone { domain: Name::from_ascii("cluster.local.").unwrap() };
        let name = Name::from_labels([&[0xff_u8][..], b"cluster", b"local"]).unwrap();
        assert_eq!(zone.answer(&Fixed, &name, RecordType::A), Some(Answer::default()));
    }

    #[test]
    fn names_outside_the_zone_are_not_answered() {
        assert!(query("example.com.", RecordType::A).is_none());
        assert!(query("1.2.3.4.in-addr.arpa.", RecordType::PTR).is_none());
    }
}
