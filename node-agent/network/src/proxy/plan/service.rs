//! Extracts the Service fields needed for planning, for one IP family.

use std::{collections::BTreeSet, net::IpAddr};

use api::traffic_claims::EXTERNAL_PORTS_MAX;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};

use super::Protocol;
use crate::Family;

/// A Service port, without its endpoints.
#[derive(Clone, Debug)]
pub(super) struct Port {
    pub(super) name: String,
    pub(super) protocol: Protocol,
    pub(super) port: u16,
    pub(super) node_port: Option<u16>,
}

#[derive(Clone, Debug)]
pub(super) struct Frontends {
    /// The cluster IPs.
    pub(super) cluster: Vec<IpAddr>,
    /// The external IPs. Load balancer addresses are in `balanced`.
    pub(super) external: Vec<IpAddr>,
    pub(super) balanced: Vec<IpAddr>,
    /// All load balancer addresses, including those that this proxy does not translate.
    pub(super) balancers: Vec<IpAddr>,
    /// The load balancer addresses allocated from a pool.
    pub(super) announced: Vec<IpAddr>,
    /// The creation time in Unix seconds.
    pub(super) created: i64,
    /// The source ranges allowed to use the load balancer addresses; `None` allows all.
    pub(super) sources: Option<Vec<IpNet>>,
    pub(super) ports: Vec<Port>,
    /// The session affinity timeout, if affinity is enabled.
    pub(super) affinity_seconds: Option<u32>,
    pub(super) local_outside: bool,
    pub(super) local_inside: bool,
}

impl Frontends {
    /// Whether the Service has an address other than its cluster IP.
    pub(super) fn is_exposed(&self) -> bool {
        [&self.external, &self.balanced, &self.balancers, &self.announced]
            .iter()
            .any(|addresses| !addresses.is_empty())
    }
}

/// The condition that the controller sets on Services whose addresses come from a pool.
pub(crate) const ANNOUNCED: &str = "kontiki.io/Announced";

/// The default session affinity timeout: three hours, as in the Kubernetes API.
const AFFINITY_SECONDS_DEFAULT: u32 = 10_800;

pub(super) fn address_of(text: &str, family: Family) -> Option<IpAddr> {
    text.parse().ok().filter(|address| Family::of(*address) == family)
}

/// Returns a Service's frontends in one IP family, or `None` if it is headless, an ExternalName, or handled
/// by another proxy.
pub(super) fn fronts(service: &Service, family: Family) -> Option<Frontends> {
    let spec = service.spec.as_ref()?;
    if has_other_proxy(service) || spec.type_.as_deref() == Some("ExternalName") {
        return None;
    }
    let cluster: Vec<IpAddr> = match &spec.cluster_ips {
        Some(ips) => ips.iter().filter_map(|ip| address_of(ip, family)).collect(),
        None => spec.cluster_ip.iter().filter_map(|ip| address_of(ip, family)).collect(),
    };
    if cluster.is_empty() {
        return None;
    }
    let ranges = spec.load_balancer_source_ranges.as_deref().unwrap_or_default();
    // Fail closed: an invalid range allows no clients.
    let is_guarded = !ranges.is_empty();
    let ranges = ranges.iter().filter_map(|range| range.trim().parse::<IpNet>().ok());
    let ranges: Vec<IpNet> = ranges.filter(|range| Family::of(range.addr()) == family).collect();
    let ports: Vec<Port> = spec.ports.iter().flatten().filter_map(port).collect();
    let mut external: BTreeSet<IpAddr> =
        spec.external_ips.iter().flatten().filter_map(|ip| ip.parse().ok()).collect();
    // Exceeding this limit is reported by the traffic claims controller, so it is not reported here.
    let is_too_large = external.len() * ports.len() > EXTERNAL_PORTS_MAX;
    external.retain(|address| !is_too_large && Family::of(*address) == family);
    let status = service.status.as_ref().and_then(|s| s.load_balancer.as_ref());
    let ingress = || status.into_iter().flat_map(|lb| lb.ingress.iter().flatten());
    let balanced = ingress()
        // A load balancer in `Proxy` mode may terminate TLS or add headers, so pods must not bypass it.
        .filter(|i| i.ip_mode.as_deref() != Some("Proxy"))
        .filter_map(|i| address_of(i.ip.as_ref()?, family));
    let is = |policy: &Option<String>| policy.as_deref() == Some("Local");
    Some(Frontends {
        cluster,
        external: external.into_iter().collect(),
        balanced: balanced.collect(),
        balancers: ingress().filter_map(|i| address_of(i.ip.as_ref()?, family)).collect(),
        announced: announced(service).filter(|address| Family::of(*address) == family).collect(),
        created: service.metadata.creation_timestamp.as_ref().map_or(0, |time| time.0.as_second()),
        // Merge overlapping ranges for the kernel's interval set.
        sources: (is_guarded && ranges.iter().all(|range| range.prefix_len() > 0))
            .then(|| IpNet::aggregate(&ranges)),
        ports,
        affinity_seconds: affinity_seconds(spec),
        local_outside: is(&spec.external_traffic_policy),
        local_inside: is(&spec.internal_traffic_policy),
    })
}

/// Whether another service proxy implements the Service.
pub(crate) fn has_other_proxy(service: &Service) -> bool {
    service
        .metadata
        .labels
        .as_ref()
        .is_some_and(|all| all.contains_key("service.kubernetes.io/service-proxy-name"))
}

/// Returns the Service's addresses that were allocated from a pool.
pub(crate) fn announced(service: &Service) -> impl Iterator<Item = IpAddr> {
    let status = service.status.as_ref().filter(|status| {
        status.conditions.iter().flatten().any(|one| one.type_ == ANNOUNCED && one.status == "True")
    });
    let ingress = status.and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref());
    ingress.into_iter().flatten().filter_map(|one| one.ip.as_ref()?.parse().ok())
}

fn port(port: &ServicePort) -> Option<Port> {
    Some(Port {
        name: port.name.clone().unwrap_or_default(),
        protocol: Protocol::read(port.protocol.as_deref())?,
        port: u16::try_from(port.port).ok()?,
        node_port: port.node_port.and_then(|port| u16::try_from(port).ok()).filter(|port| *port != 0),
    })
}

fn affinity_seconds(spec: &ServiceSpec) -> Option<u32> {
    let config = spec.session_affinity_config.as_ref().and_then(|config| config.client_ip.as_ref());
    let seconds = config.and_then(|config| u32::try_from(config.timeout_seconds?).ok());
    (spec.session_affinity.as_deref() == Some("ClientIP"))
        .then(|| seconds.filter(|seconds| *seconds > 0).unwrap_or(AFFINITY_SECONDS_DEFAULT))
}
