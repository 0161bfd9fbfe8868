//! Converts a Service and its endpoints to their exported form. Performs no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use k8s_openapi::api::{
    core::v1::{Service, ServicePort},
    discovery::v1::{Endpoint, EndpointSlice},
};

use super::{
    kinds::{
        EndpointState, ExportedEndpoint, ExportedSlice, ImportSpec, ImportType, Port, Verdict, import_of,
    },
    limits,
};
use crate::Cluster;

/// Returns a Service's exported spec, or a false `Valid` condition if it cannot be exported.
pub fn spec(service: Option<&Service>) -> Result<ImportSpec, Verdict> {
    let Some((metadata, spec)) = service.and_then(|one| Some((&one.metadata, one.spec.as_ref()?))) else {
        return Err(Verdict::new(false, "NoService", "there is no Service of this name"));
    };
    let invalid = |why: &str| Err(Verdict::new(false, "InvalidServiceType", why));
    if spec.type_.as_deref() == Some("ExternalName") {
        return invalid("a Service of type ExternalName cannot be exported");
    }
    if import_of(metadata).is_some() {
        return invalid("the derived Service of an import cannot be exported");
    }
    let port = |port: &ServicePort| Port {
        name: port.name.clone().unwrap_or_default(),
        protocol: protocol(port.protocol.as_deref()),
        port: port.port,
        app_protocol: port.app_protocol.clone(),
    };
    let ports: Vec<Port> = spec.ports.iter().flatten().map(port).collect();
    if ports.len() > limits::PORTS_MAX {
        let why = format!("a Service with more than {} ports cannot be exported", limits::PORTS_MAX);
        return Err(Verdict::new(false, "TooManyPorts", why));
    }
    let is_headless = spec.cluster_ip.as_deref() == Some("None");
    Ok(ImportSpec {
        type_: if is_headless { ImportType::Headless } else { ImportType::ClusterSetIp },
        ports,
        ips: Vec::new(),
        ip_families: spec.ip_families.clone().unwrap_or_default(),
        session_affinity: spec.session_affinity.clone(),
        session_affinity_config: spec.session_affinity_config.clone(),
        internal_traffic_policy: spec.internal_traffic_policy.clone(),
        traffic_distribution: spec.traffic_distribution.clone(),
    })
}

/// Returns the endpoints that other clusters can reach, and the number of omitted endpoints.
pub fn slices(own: &Cluster, slices: &[Arc<EndpointSlice>]) -> (Vec<ExportedSlice>, usize) {
    let mut groups: BTreeMap<(String, Vec<Port>), Vec<ExportedEndpoint>> = BTreeMap::new();
    let mut left_out = 0;
    for slice in slices {
        let group = groups.entry((slice.address_type.clone(), target_ports(slice))).or_default();
        for one in slice.endpoints.iter().flatten() {
            match endpoint(one).filter(|one| slice.address_type != "FQDN" && own.owns_address(one.address)) {
                Some(one) => group.push(one),
                None => left_out += 1,
            }
        }
    }
    let mut exported = Vec::new();
    for ((address_type, ports), mut endpoints) in groups {
        // An endpoint can briefly appear in two slices while it moves between them.
        let mut seen = BTreeSet::new();
        endpoints.sort_by_key(|one| (one.state, one.address));
        endpoints.retain(|one| seen.insert(one.address));
        let fits = exported.len() < limits::SLICES_MAX && ports.len() <= limits::PORTS_MAX;
        let count_max = if fits { limits::SLICE_ENDPOINTS_MAX } else { 0 };
        left_out += endpoints.len().saturating_sub(count_max);
        endpoints.truncate(count_max);
        if !endpoints.is_empty() {
            exported.push(ExportedSlice { address_type, ports, endpoints });
        }
    }
    (exported, left_out)
}

/// Returns a slice's target ports, named after the Service's ports.
pub fn target_ports(slice: &EndpointSlice) -> Vec<Port> {
    let ports = slice.ports.iter().flatten().filter_map(|port| {
        Some(Port {
            name: port.name.clone().unwrap_or_default(),
            protocol: protocol(port.protocol.as_deref()),
            port: port.port.filter(|number| (1..=65_535).contains(number))?,
            app_protocol: None,
        })
    });
    ports.collect::<BTreeSet<_>>().into_iter().collect()
}

fn protocol(protocol: Option<&str>) -> String {
    protocol.unwrap_or("TCP").to_owned()
}

fn endpoint(endpoint: &Endpoint) -> Option<ExportedEndpoint> {
    let conditions = endpoint.conditions.clone().unwrap_or_default();
    let state = match (conditions.ready, conditions.serving, conditions.terminating) {
        (None | Some(true), ..) => EndpointState::Ready,
        (_, Some(true), Some(true)) => EndpointState::Terminating,
        _ => EndpointState::NotReady,
    };
    let hostname = endpoint.hostname.clone().filter(|name| !name.is_empty());
    Some(ExportedEndpoint { address: endpoint.addresses.first()?.parse().ok()?, hostname, state })
}
