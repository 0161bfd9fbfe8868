//! Plans one node's load balancer addresses and health checks. Performs no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use client::{ObjectKey, refs};
use k8s_openapi::api::{
    core::v1::{Node, Service},
    discovery::v1::EndpointSlice,
};
use sha2::{Digest, Sha256};

use crate::proxy::plan::service::{announced, has_other_proxy};

/// The upstream label that excludes a node from announcing addresses.
const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// The label that names an EndpointSlice's Service.
pub(super) const SERVICE_NAME: &str = "kubernetes.io/service-name";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Plan {
    /// The load balancer addresses that this node may announce, each with the agent addresses of the nodes
    /// that have priority for it.
    pub addresses: BTreeMap<IpAddr, Vec<SocketAddr>>,
    /// Maps each `healthCheckNodePort` to its Service and the number of ready local pods.
    pub health_checks: BTreeMap<u16, (ObjectKey, usize)>,
}

pub(super) fn is_balanced(service: &Service) -> bool {
    service.spec.as_ref().is_some_and(|spec| spec.type_.as_deref() == Some("LoadBalancer"))
}

/// Whether the plan depends on the endpoints of a Service.
pub(super) fn needs_slices(service: &Service) -> bool {
    is_balanced(service)
        && service.spec.as_ref().is_some_and(|spec| spec.external_traffic_policy.as_deref() == Some("Local"))
}

/// Whether this Service has an address to announce, in which case planning needs the list of nodes.
pub(super) fn needs_nodes(service: &Service) -> bool {
    announced(service).next().is_some()
}

impl Plan {
    /// Builds the plan for the node `own`. `slices_of` returns the EndpointSlices of a namespace.
    pub fn new(
        own: &str,
        services: &[Arc<Service>],
        slices_of: &dyn Fn(&str) -> Vec<Arc<EndpointSlice>>,
        nodes: &[Arc<Node>],
    ) -> Self {
        let mut plan = Self::default();
        let candidates: Vec<Candidate<'_>> = nodes.iter().filter_map(|node| Candidate::of(node)).collect();
        for service in services {
            let Some(spec) = &service.spec else { continue };
            let is_local = spec.external_traffic_policy.as_deref() == Some("Local");
            let slices = if is_local { slices_of(refs::namespace(&**service)) } else { Vec::new() };
            let pods = ready_pods(refs::name(&**service), &slices);
            if let Some(port) =
                spec.health_check_node_port.and_then(|port| u16::try_from(port).ok()).filter(|port| *port > 0)
                && !has_other_proxy(service)
            {
                plan.health_checks
                    .insert(port, (ObjectKey::of(&service.metadata), pods.get(own).map_or(0, BTreeSet::len)));
            }
            for address in announced(service) {
                let mut order: Vec<_> =
                    candidates.iter().filter(|node| !is_local || pods.contains_key(node.name)).collect();
                // Rendezvous hashing: adding or removing a node moves only that node's addresses.
                order.sort_by_cached_key(|node| {
                    (!node.is_ready, Sha256::digest(format!("{} {address}", node.name)))
                });
                if let Some(place) = order.iter().position(|node| node.name == own) {
                    plan.addresses.insert(address, order[..place].iter().map(|node| node.agent).collect());
                }
            }
        }
        plan
    }
}

/// A node that may announce addresses. NotReady nodes rank last but remain candidates, because the failure
/// may be in the control plane.
struct Candidate<'a> {
    name: &'a str,
    is_ready: bool,
    agent: SocketAddr,
}

impl<'a> Candidate<'a> {
    fn of(node: &'a Node) -> Option<Self> {
        let is_excluded = node.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(EXCLUDED));
        let status = node.status.as_ref().filter(|_| !is_excluded && !refs::is_terminating(node))?;
        let address = status.addresses.iter().flatten().find(|address| address.type_ == "InternalIP")?;
        let port = status.daemon_endpoints.as_ref()?.kubelet_endpoint.as_ref()?.port;
        Some(Self {
            name: refs::name(node),
            is_ready: client::nodes::is_ready(node),
            agent: SocketAddr::new(
                address.address.parse().ok()?,
                u16::try_from(port).ok().filter(|port| *port > 0)?,
            ),
        })
    }
}

/// Groups a Service's ready pods by node. A dual-stack pod appears in two slices but counts once.
fn ready_pods<'a>(service: &str, slices: &'a [Arc<EndpointSlice>]) -> BTreeMap<&'a str, BTreeSet<&'a str>> {
    let is_of_service = |slice: &&Arc<EndpointSlice>| {
        let label = |key: &str| slice.metadata.labels.as_ref()?.get(key);
        // A pod that lacks the named target port is in a slice without ports, and gets no traffic.
        let has_port = slice.ports.iter().flatten().any(|port| port.port.is_some_and(|number| number != 0));
        let is_proxied =
            has_port && slice.address_type != "FQDN" && label("service.kubernetes.io/headless").is_none();
        is_proxied && label(SERVICE_NAME).is_some_and(|name| name == service)
    };
    let mut pods: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for endpoint in slices.iter().filter(is_of_service).flat_map(|slice| slice.endpoints.iter().flatten()) {
        let is_ready = endpoint.conditions.as_ref().is_none_or(|conditions| conditions.ready != Some(false));
        let pod =
            endpoint.target_ref.as_ref().and_then(|pod| pod.name.as_ref()).or(endpoint.addresses.first());
        if let Some((node, pod)) = endpoint.node_name.as_ref().zip(pod).filter(|_| is_ready) {
            pods.entry(node).or_default().insert(pod);
        }
    }
    pods
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::proxy::plan::service::ANNOUNCED;

    #[test]
    fn the_health_check_port_of_another_proxy_is_left_free() {
        for (label, expect) in [("app", 1), ("service.kubernetes.io/service-proxy-name", 0)] {
            let service =
                read(json!({"metadata": {"labels": {label: "x"}}, "spec": {"healthCheckNodePort": 30000}}));
            assert_eq!(
                Plan::new("n", &[service], &|_| Vec::new(), &[]).health_checks.len(),
                expect,
                "{label}"
            );
        }
    }

    fn read<T: serde::de::DeserializeOwned>(value: Value) -> Arc<T> {
        Arc::new(serde_json::from_value(value).unwrap())
    }

    /// The node `n1` has the address 10.0.0.1, and so on.
    fn node(number: u8, ready: &str) -> Arc<Node> {
        read(json!({"metadata": {"name": format!("n{number}")}, "status": {
            "addresses": [{"type": "InternalIP", "address": format!("10.0.0.{number}")}],
            "conditions": [{"type": "Ready", "status": ready}], "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}}}}))
    }

    fn service(address: &str, spec: Value, condition: &str) -> Arc<Service> {
        let condition = json!({"type": condition, "status": "True", "reason": "", "message": "", "lastTransitionTime": "2026-01-01T00:00:00Z"});
        read(json!({"metadata": {"namespace": "ns", "name": "web"}, "spec": spec,
            "status": {"conditions": [condition], "loadBalancer": {"ingress": [{"ip": address}]}}}))
    }

    /// Returns the rank of each of the three nodes for the Service's single address.
    fn places(
        service: &Arc<Service>,
        slices: &[Arc<EndpointSlice>],
        nodes: &[Arc<Node>],
    ) -> [Option<usize>; 3] {
        ["n1", "n2", "n3"].map(|own| {
            let plan = Plan::new(own, std::slice::from_ref(service), &|_| slices.to_vec(), nodes);
            plan.addresses.values().next().map(Vec::len)
        })
    }

    #[test]
    fn the_nodes_agree_on_an_order_and_share_the_addresses() {
        let (ready, mut firsts) = ([1, 2, 3].map(|number| node(number, "True")), BTreeSet::new());
        for last in 100..120 {
            let service = service(&format!("10.0.0.{last}"), json!({}), ANNOUNCED);
            let found = places(&service, &[], &ready);
            assert_eq!(BTreeSet::from(found), [Some(0), Some(1), Some(2)].into());
            firsts.insert(found.iter().position(|place| *place == Some(0)));
            let after = places(&service, &[], &[node(1, "Unknown"), node(2, "True"), node(3, "True")]);
            assert_eq!((after[0], after[1] < after[2]), (Some(2), found[1] < found[2]));
        }
        assert_eq!(firsts.len(), 3);
        assert_eq!(
            places(&service("10.0.0.1", json!({}), "Other"), &[], &ready),
            [None; 3],
            "it is from no pool"
        );
    }

    #[test]
    fn local_traffic_is_accepted_on_nodes_with_ready_pods() {
        let service = service(
            "10.0.0.100",
            json!({"externalTrafficPolicy": "Local", "healthCheckNodePort": 31000}),
            ANNOUNCED,
        );
        let slice = |of: &str, endpoints: Value| {
            read(json!({"metadata": {"labels": {SERVICE_NAME: of}}, "addressType": "IPv4",
                    "ports": [{"port": 80}], "endpoints": endpoints}))
        };
        let pod = |address: &str, node: &str, ready: bool| json!({"addresses": [address], "nodeName": node, "conditions": {"ready": ready}, "targetRef": {"name": node}});
        let mut portless: Arc<EndpointSlice> = slice("web", json!([pod("10.3.0.2", "n3", true)]));
        Arc::make_mut(&mut portless).ports = None;
        let slices = [
            portless,
            slice("web", json!([pod("10.1.0.1", "n1", false), pod("10.2.0.1", "n2", true)])),
            slice("web", json!([pod("fd00::1", "n2", true)])),
            slice("other", json!([pod("10.3.0.1", "n3", true)])),
        ];
        let nodes = [1, 2, 3].map(|number| node(number, "True"));
        assert_eq!(places(&service, &slices, &nodes), [None, Some(0), None]);
        let pods = |own| {
            Plan::new(own, std::slice::from_ref(&service), &|_| slices.to_vec(), &nodes).health_checks[&31000]
                .1
        };
        assert_eq!(["n1", "n2", "n3"].map(pods), [0, 1, 0]);
    }
}
