//! Resolves a pod's addresses, ports and state for a Service. Performs no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv6Addr,
    sync::Arc,
};

use client::refs;
use k8s_openapi::{
    api::core::v1::{ObjectReference, Service},
    apimachinery::pkg::util::intstr::IntOrString,
};

use crate::{
    limits,
    pods::{self, Pod},
};

/// One port, resolved for a pod.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Port {
    pub(crate) name: String,
    pub(crate) number: i32,
    pub(crate) protocol: String,
    pub(crate) app_protocol: Option<String>,
}

/// Returns a Service's IP families as EndpointSlice address types.
pub(super) fn families(service: &Service) -> Vec<&'static str> {
    let families = service.spec.as_ref().and_then(|s| s.ip_families.as_ref());
    let named: Vec<&'static str> =
        families.into_iter().flatten().map(|f| if f == "IPv6" { "IPv6" } else { "IPv4" }).collect();
    if !named.is_empty() {
        return named;
    }
    let ip = service.spec.as_ref().and_then(|s| s.cluster_ip.as_deref()).unwrap_or("");
    if ip.contains(':') { vec!["IPv6"] } else { vec!["IPv4"] }
}

/// Returns the pod's IP address in the given IP family, in canonical form.
pub(super) fn address(pod: &Pod, family: &str) -> Option<String> {
    let ip = addresses(pod).find(|ip| ip.contains(':') == (family == "IPv6"))?;
    Some(ip.parse::<Ipv6Addr>().map_or_else(|_| ip.to_owned(), |ip| ip.to_string()))
}

pub(super) fn has_address(pod: &Pod) -> bool {
    addresses(pod).next().is_some()
}

fn addresses(pod: &Pod) -> impl Iterator<Item = &str> {
    let all = pod.status.iter().flat_map(|status| {
        status.pod_ips.iter().flatten().map(|ip| ip.ip.as_str()).chain(status.pod_ip.as_deref())
    });
    all.filter(|ip| !ip.is_empty())
}

/// Returns whether the pod is eligible to be an endpoint.
fn counts(pod: &Pod, with_terminating: bool) -> bool {
    !pods::is_terminal(pod) && (with_terminating || pod.metadata.deletion_timestamp.is_none())
}

/// Returns whether the Service sets `publishNotReadyAddresses`.
pub(super) fn publishes_not_ready(service: &Service) -> bool {
    service.spec.as_ref().and_then(|s| s.publish_not_ready_addresses) == Some(true)
}

/// Returns whether the Service is headless (`clusterIP: None`).
pub(super) fn is_headless(service: &Service) -> bool {
    service.spec.as_ref().and_then(|s| s.cluster_ip.as_deref()) == Some("None")
}

/// A pod's port numbers, keyed by name and protocol.
type Named<'a> = BTreeMap<(&'a str, &'a str), i32>;

/// A Service's pods, grouped by resolved ports.
#[derive(Default)]
pub(super) struct Groups<'a> {
    pub(super) by_ports: Vec<(Vec<Port>, Vec<&'a Pod>)>,
    /// The number of pods omitted because of [`limits::SERVICE_PORTS`].
    pub(super) left_out: usize,
}

/// Groups the eligible pods. The Service's ports are resolved once per group instead of once per pod.
pub(super) fn groups<'a>(service: &Service, pods: &'a [Arc<Pod>], with_terminating: bool) -> Groups<'a> {
    let ports = service.spec.as_ref().and_then(|s| s.ports.as_deref()).unwrap_or_default();
    let mut wanted = BTreeSet::new();
    for port in ports {
        if let Some(IntOrString::String(name)) = &port.target_port {
            wanted.insert((name.as_str(), port.protocol.as_deref().unwrap_or("TCP")));
        }
    }
    let mut by_numbers: BTreeMap<Named<'a>, Vec<&'a Pod>> = BTreeMap::new();
    for pod in pods.iter().filter(|pod| counts(pod, with_terminating)) {
        let mut named = if wanted.is_empty() { Named::new() } else { named_ports(pod) };
        named.retain(|name, _| wanted.contains(name));
        by_numbers.entry(named).or_default().push(pod);
    }
    let mut groups = Groups::default();
    for (named, pods) in by_numbers {
        if groups.by_ports.len() * ports.len() < limits::SERVICE_PORTS {
            groups.by_ports.push((resolve_ports(service, &named), pods));
        } else {
            groups.left_out += pods.len();
        }
    }
    groups
}

/// Resolves the Service's target ports, omitting named ports that are not in `named`.
fn resolve_ports(service: &Service, named: &Named<'_>) -> Vec<Port> {
    let mut ports = Vec::new();
    for port in service.spec.iter().flat_map(|s| s.ports.iter().flatten()) {
        let protocol = port.protocol.clone().unwrap_or_else(|| "TCP".to_owned());
        let number = match &port.target_port {
            Some(IntOrString::String(name)) => named.get(&(name.as_str(), protocol.as_str())).copied(),
            Some(IntOrString::Int(number)) if *number != 0 => Some(*number),
            _ => Some(port.port),
        };
        let name = port.name.clone().unwrap_or_default();
        ports.extend(number.map(|number| Port {
            name,
            number,
            protocol,
            app_protocol: port.app_protocol.clone(),
        }));
    }
    ports
}

fn named_ports(pod: &Pod) -> Named<'_> {
    let mut named = Named::new();
    let Some(spec) = &pod.spec else { return named };
    let sidecars =
        spec.init_containers.iter().flatten().filter(|c| c.restart_policy.as_deref() == Some("Always"));
    for port in spec.containers.iter().chain(sidecars).flat_map(|c| c.ports.iter().flatten()) {
        if let Some(name) = port.name.as_deref() {
            named.entry((name, port.protocol.as_deref().unwrap_or("TCP"))).or_insert(port.container_port);
        }
    }
    named
}

/// Returns the pod's hostname if its subdomain is this Service.
pub(super) fn hostname(service: &Service, pod: &Pod) -> Option<String> {
    let spec = pod.spec.as_ref()?;
    let below = spec.subdomain.as_deref() == Some(refs::name(service));
    spec.hostname.clone().filter(|h| below && !h.is_empty())
}

/// Builds an endpoint's `targetRef`.
pub(super) fn target(pod: &Pod) -> ObjectReference {
    ObjectReference {
        kind: Some("Pod".to_owned()),
        namespace: pod.metadata.namespace.clone(),
        name: pod.metadata.name.clone(),
        uid: pod.metadata.uid.clone(),
        ..ObjectReference::default()
    }
}
