//! Builds a Service's Endpoints object, for clients without EndpointSlice support. Performs no I/O.

use std::{collections::BTreeMap, sync::Arc};

use client::refs;
use k8s_openapi::api::core::v1::{EndpointAddress, EndpointPort, EndpointSubset, Endpoints, Service};

use super::backends::{self, Port};
use crate::{
    limits,
    pods::{self, Pod},
};

pub(super) const MANAGED_BY: &str = "endpoints.kubernetes.io/managed-by";
const MANAGER: &str = "endpoint-controller";
const HEADLESS: &str = "service.kubernetes.io/headless";
const OVER_CAPACITY: &str = "endpoints.kubernetes.io/over-capacity";

/// Builds the desired Endpoints, preserving server-assigned metadata.
pub(super) fn desired_endpoints(
    service: &Service,
    selected: &[Arc<Pod>],
    known: Option<&Endpoints>,
) -> Endpoints {
    let (subsets, cut) = subsets(service, selected);
    let mut metadata = known.map(|e| e.metadata.clone()).unwrap_or_default();
    metadata.name.clone_from(&service.metadata.name);
    metadata.namespace.clone_from(&service.metadata.namespace);
    let mut labels = service.metadata.labels.clone().unwrap_or_default();
    labels.insert(MANAGED_BY.to_owned(), MANAGER.to_owned());
    labels.remove(HEADLESS);
    if backends::is_headless(service) {
        labels.insert(HEADLESS.to_owned(), String::new());
    }
    metadata.labels = Some(labels);
    if cut {
        metadata.annotations.get_or_insert_default().insert(OVER_CAPACITY.to_owned(), "truncated".to_owned());
    } else if let Some(annotations) = &mut metadata.annotations {
        annotations.remove(OVER_CAPACITY);
    }
    Endpoints { metadata, subsets: Some(subsets).filter(|s| !s.is_empty()) }
}

fn subsets(service: &Service, selected: &[Arc<Pod>]) -> (Vec<EndpointSubset>, bool) {
    let publish = backends::publishes_not_ready(service);
    let family = backends::families(service)[0];
    let mut groups: BTreeMap<Vec<Port>, (Vec<EndpointAddress>, Vec<EndpointAddress>)> = BTreeMap::new();
    let backends::Groups { by_ports, left_out } = backends::groups(service, selected, publish);
    let has_ports = service.spec.iter().flat_map(|spec| &spec.ports).any(|ports| !ports.is_empty());
    for (ports, members) in by_ports {
        if ports.is_empty() && (has_ports || !backends::is_headless(service)) {
            continue;
        }
        let (mut ready, mut not_ready) = (Vec::new(), Vec::new());
        for pod in members {
            let Some(ip) = backends::address(pod, family) else { continue };
            let address = EndpointAddress {
                ip,
                hostname: backends::hostname(service, pod),
                node_name: Some(pods::node_name(pod).to_owned()).filter(|n| !n.is_empty()),
                target_ref: Some(backends::target(pod)),
            };
            if publish || pods::is_ready(pod) { ready.push(address) } else { not_ready.push(address) }
        }
        groups.insert(ports, (ready, not_ready));
    }
    let mut room = limits::ENDPOINTS_ADDRESSES;
    let mut cut = left_out > 0;
    cut |= truncate(groups.values_mut().map(|(ready, _)| ready).collect(), &mut room);
    cut |= truncate(groups.values_mut().map(|(_, not_ready)| not_ready).collect(), &mut room);
    groups.retain(|_, (ready, not_ready)| !ready.is_empty() || !not_ready.is_empty());
    let subset = |(ports, (ready, not_ready)): (Vec<Port>, (Vec<EndpointAddress>, Vec<EndpointAddress>))| {
        EndpointSubset {
            addresses: sorted(ready),
            not_ready_addresses: sorted(not_ready),
            ports: Some(ports.iter().map(port).collect()).filter(|p: &Vec<EndpointPort>| !p.is_empty()),
        }
    };
    (groups.into_iter().map(subset).collect(), cut)
}

/// Shortens the lists in proportion until they fit in `room`, and subtracts what they use. Returns whether any
/// address was dropped.
fn truncate(lists: Vec<&mut Vec<EndpointAddress>>, room: &mut usize) -> bool {
    let (total, available) = (lists.iter().map(|list| list.len()).sum::<usize>(), *room);
    for list in lists {
        list.truncate((list.len() * available).div_ceil(total.max(1)).min(*room));
        *room -= list.len();
    }
    total > available
}

fn sorted(mut addresses: Vec<EndpointAddress>) -> Option<Vec<EndpointAddress>> {
    addresses.sort_by(|a, b| a.ip.cmp(&b.ip));
    Some(addresses).filter(|a| !a.is_empty())
}

fn port(port: &Port) -> EndpointPort {
    EndpointPort {
        name: Some(port.name.clone()).filter(|n| !n.is_empty()),
        port: port.number,
        protocol: Some(port.protocol.clone()),
        app_protocol: port.app_protocol.clone(),
    }
}

/// Returns whether this controller manages the object and it is not already being deleted.
pub(super) fn is_managed(endpoints: &Endpoints) -> bool {
    let labels = endpoints.metadata.labels.as_ref();
    labels.and_then(|l| l.get(MANAGED_BY)).is_some_and(|m| m == MANAGER) && !refs::is_terminating(endpoints)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_headless_service_omits_a_pod_that_has_none_of_its_ports() {
        let pod = json!({"metadata": {"name": "a"}, "status": {"podIP": "10.0.0.1"}});
        let pods = [Arc::new(serde_json::from_value(pod).unwrap())];
        for (ports, count) in [(json!([]), 1), (json!([{"port": 80, "targetPort": "http"}]), 0)] {
            let service =
                serde_json::from_value(json!({"spec": {"clusterIP": "None", "ports": ports}})).unwrap();
            assert_eq!(subsets(&service, &pods).0.len(), count);
        }
    }

    #[test]
    fn truncation_keeps_ready_addresses_in_canonical_form() {
        let pod = |at: usize| {
            let ready = json!({"type": "Ready", "status": if at < 1000 { "False" } else { "True" }});
            let pod = json!({"status": {"podIP": format!("FD00:0::{at}"), "conditions": [ready]}});
            Arc::new(serde_json::from_value(pod).unwrap())
        };
        let service = json!({"spec": {"ipFamilies": ["IPv6"], "ports": [{"port": 80}]}});
        let pods: Vec<_> = (0..1001).map(pod).collect();
        let (kept, cut) = subsets(&serde_json::from_value(service).unwrap(), &pods);
        assert_eq!(kept[0].addresses.as_ref().unwrap()[0].ip, "fd00::1000");
        assert_eq!((kept[0].not_ready_addresses.as_ref().unwrap().len(), cut), (999, true));
    }
}
