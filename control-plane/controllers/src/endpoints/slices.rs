//! Plans the changes to a Service's EndpointSlices. Performs no I/O.
//!
//! Endpoints stay in their current slice, so that a pod change updates only one slice.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use client::refs;
use k8s_openapi::{
    api::{
        core::v1::Service,
        discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice},
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};

use super::{
    backends::{self, Port},
    hints::{self, Topology},
};
use crate::{
    limits,
    pods::{self, Pod},
};

pub(crate) const SERVICE_NAME: &str = "kubernetes.io/service-name";
pub(crate) const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
pub(super) const MANAGER: &str = "endpointslice-controller.k8s.io";
const HEADLESS: &str = "service.kubernetes.io/headless";

/// The EndpointSlice writes for one Service.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Plan {
    pub(super) create: Vec<EndpointSlice>,
    pub(super) update: Vec<EndpointSlice>,
    pub(super) delete: Vec<Arc<EndpointSlice>>,
    /// The number of pods omitted because the Service has too many distinct port sets.
    pub(super) left_out: usize,
    /// Whether any endpoint has topology hints.
    pub(super) has_hints: bool,
}

type Group = (&'static str, Vec<Port>);

/// Compares the desired slices with the existing ones.
pub(super) fn plan(
    service: &Service,
    selected: &[Arc<Pod>],
    existing: &[Arc<EndpointSlice>],
    topology: &Topology,
) -> Plan {
    let mut wanted: BTreeMap<Group, Vec<Endpoint>> = BTreeMap::new();
    let groups = backends::groups(service, selected, true);
    for family in backends::families(service) {
        for (ports, pods) in &groups.by_ports {
            let of =
                |pod: &&Pod| Some(endpoint(service, pod, backends::address(pod, family)?, &topology.zones));
            let endpoints: Vec<Endpoint> = pods.iter().filter_map(of).collect();
            if !endpoints.is_empty() {
                wanted.insert((family, ports.clone()), endpoints);
            }
        }
        let of_family = wanted.iter_mut().filter(|((of, _), _)| *of == family);
        hints::add(service, topology, of_family.flat_map(|(_, endpoints)| endpoints));
        // A Service without pods gets one empty placeholder slice.
        if !wanted.keys().any(|(f, _)| *f == family) {
            wanted.insert((family, Vec::new()), Vec::new());
        }
    }
    let has_hints = wanted.values().flatten().any(|endpoint| endpoint.hints.is_some());
    let mut plan = Plan { left_out: groups.left_out, has_hints, ..Plan::default() };
    let mut unused: BTreeMap<(String, Vec<Port>), Vec<Arc<EndpointSlice>>> = BTreeMap::new();
    for slice in existing {
        unused.entry((slice.address_type.clone(), slice_ports(slice))).or_default().push(slice.clone());
    }
    for (group, endpoints) in wanted {
        let own = unused.remove(&(group.0.to_owned(), group.1.clone())).unwrap_or_default();
        pack(service, &group, endpoints, own, &mut plan);
    }
    plan.delete.extend(unused.into_values().flatten());
    reuse_obsolete(service, &mut plan);
    // The garbage collector may be deleting the slices of a terminating Service, and would never finish.
    if refs::is_terminating(service) {
        plan.create.clear();
    }
    plan
}

/// Turns the creation of one slice and the deletion of another into an update, which proxies see as one step.
fn reuse_obsolete(service: &Service, plan: &mut Plan) {
    for slice in std::mem::take(&mut plan.create) {
        match plan.delete.iter().position(|old| old.address_type == slice.address_type) {
            Some(at) => {
                let metadata = metadata(service, &plan.delete.swap_remove(at).metadata);
                plan.update.push(EndpointSlice { metadata, ..slice });
            }
            None => plan.create.push(slice),
        }
    }
}

/// Distributes endpoints with the same address family and ports across EndpointSlices. Existing endpoints
/// stay in their slice. New ones go where they cause the fewest writes, because every node receives each write:
/// first into slices that change anyway, then into full new slices, and the remainder into a single slice.
fn pack(
    service: &Service,
    group: &Group,
    endpoints: Vec<Endpoint>,
    own: Vec<Arc<EndpointSlice>>,
    plan: &mut Plan,
) {
    // An endpoint group without endpoints is the placeholder of a Service without pods.
    let mut needs_placeholder = endpoints.is_empty();
    let mut left: HashMap<String, Endpoint> = endpoints.into_iter().map(|e| (identity(&e), e)).collect();
    let mut slices: Vec<(Arc<EndpointSlice>, Vec<Endpoint>)> = Vec::with_capacity(own.len());
    for slice in own {
        let known = slice.endpoints.iter().flatten();
        let kept: Vec<Endpoint> = known.filter_map(|e| left.remove(&identity(e))).collect();
        slices.push((slice, kept));
    }
    let mut left: Vec<Endpoint> = left.into_values().collect();
    left.sort_by_key(identity);
    let mut left = left.into_iter();
    slices.sort_by_key(|(_, kept)| Reverse(kept.len()));
    for (slice, kept) in slices.iter_mut().filter(|(_, kept)| !kept.is_empty()) {
        if slice.endpoints.as_ref() != Some(&*kept) || metadata(service, &slice.metadata) != slice.metadata {
            let room = limits::SLICE_ENDPOINTS.saturating_sub(kept.len());
            kept.extend(left.by_ref().take(room));
        }
    }
    let mut rest: Vec<Endpoint> = left.collect();
    let remainder = rest.len() % limits::SLICE_ENDPOINTS;
    let fitting = 1..=limits::SLICE_ENDPOINTS - remainder;
    if let Some((_, kept)) = slices.iter_mut().find(|(_, kept)| fitting.contains(&kept.len())) {
        let whole = rest.len() - remainder;
        kept.extend(rest.drain(whole..));
    }
    for (slice, endpoints) in slices {
        if endpoints.is_empty() && !std::mem::take(&mut needs_placeholder) {
            plan.delete.push(slice);
            continue;
        }
        let changed = new_slice(service, group, endpoints, &slice.metadata);
        if changed != *slice {
            plan.update.push(changed);
        }
    }
    if needs_placeholder {
        plan.create.push(new_slice(service, group, Vec::new(), &ObjectMeta::default()));
    }
    for chunk in rest.chunks(limits::SLICE_ENDPOINTS) {
        plan.create.push(new_slice(service, group, chunk.to_vec(), &ObjectMeta::default()));
    }
}

fn identity(endpoint: &Endpoint) -> String {
    let uid = endpoint.target_ref.as_ref().and_then(|t| t.uid.clone()).unwrap_or_default();
    format!("{uid}/{}", endpoint.addresses.join(","))
}

fn endpoint(service: &Service, pod: &Pod, address: String, zones: &HashMap<String, String>) -> Endpoint {
    let terminating = refs::is_terminating(pod);
    let serving = pods::is_ready(pod);
    let ready = backends::publishes_not_ready(service) || serving && !terminating;
    let node = Some(pods::node_name(pod).to_owned()).filter(|n| !n.is_empty());
    Endpoint {
        addresses: vec![address],
        conditions: Some(EndpointConditions {
            ready: Some(ready),
            serving: Some(serving),
            terminating: Some(terminating),
        }),
        hostname: backends::hostname(service, pod),
        zone: node.as_ref().and_then(|n| zones.get(n)).cloned(),
        node_name: node,
        target_ref: Some(backends::target(pod)),
        ..Endpoint::default()
    }
}

fn new_slice(
    service: &Service,
    group: &Group,
    endpoints: Vec<Endpoint>,
    known: &ObjectMeta,
) -> EndpointSlice {
    EndpointSlice {
        metadata: metadata(service, known),
        address_type: group.0.to_owned(),
        // The API server returns empty lists as null.
        endpoints: (!endpoints.is_empty()).then_some(endpoints),
        ports: (!group.1.is_empty()).then(|| group.1.iter().map(slice_port).collect()),
    }
}

/// Builds a slice's metadata. Of an existing slice, only the labels are replaced.
fn metadata(service: &Service, known: &ObjectMeta) -> ObjectMeta {
    let mut labels = service.metadata.labels.clone().unwrap_or_default();
    labels.insert(SERVICE_NAME.to_owned(), refs::name(service).to_owned());
    labels.insert(MANAGED_BY.to_owned(), MANAGER.to_owned());
    labels.remove(HEADLESS);
    if backends::is_headless(service) {
        labels.insert(HEADLESS.to_owned(), String::new());
    }
    let mut metadata = known.clone();
    if metadata.name.is_none() {
        metadata.generate_name = Some(format!("{}-", refs::name(service)));
        metadata.namespace.clone_from(&service.metadata.namespace);
        metadata.owner_references = Some(vec![refs::controller_reference(service)]);
    }
    metadata.labels = Some(labels);
    metadata
}

/// Converts a port to its EndpointSlice form.
pub(crate) fn slice_port(port: &Port) -> EndpointPort {
    EndpointPort {
        name: Some(port.name.clone()),
        port: Some(port.number),
        protocol: Some(port.protocol.clone()),
        app_protocol: port.app_protocol.clone(),
    }
}

/// The ports of a slice.
pub(crate) fn slice_ports(slice: &EndpointSlice) -> Vec<Port> {
    let port = |p: &EndpointPort| Port {
        name: p.name.clone().unwrap_or_default(),
        number: p.port.unwrap_or(0),
        protocol: p.protocol.clone().unwrap_or_else(|| "TCP".to_owned()),
        app_protocol: p.app_protocol.clone(),
    };
    slice.ports.iter().flatten().map(port).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn service() -> Service {
        serde_json::from_value(json!({
            "metadata": {"name": "web", "namespace": "ns", "uid": "s", "labels": {"team": "a"}},
            "spec": {"clusterIP": "10.0.0.1", "selector": {"app": "web"},
                     "ports": [{"name": "http", "port": 80, "targetPort": "web"}]}
        }))
        .unwrap()
    }

    fn pod(i: usize, ready: bool) -> Arc<Pod> {
        let ready = if ready { "True" } else { "False" };
        Arc::new(
            serde_json::from_value(json!({
                "metadata": {"name": format!("p{i}"), "namespace": "ns", "uid": format!("u{i:03}")},
                "spec": {"nodeName": "n", "containers": [{"name": "c", "ports": [{"name": "web", "containerPort": 8080}]}]},
                "status": {"phase": "Running", "podIP": format!("10.1.0.{i}"), "conditions": [{"type": "Ready", "status": ready}]}
            }))
            .unwrap(),
        )
    }

    fn stored(plan: &Plan) -> Vec<Arc<EndpointSlice>> {
        let name = |(i, slice): (usize, &EndpointSlice)| {
            let mut slice = slice.clone();
            slice.metadata.name = Some(format!("web-{i}"));
            Arc::new(slice)
        };
        plan.create.iter().enumerate().map(name).collect()
    }

    #[test]
    fn pods_become_endpoints_with_resolved_ports_and_conditions() {
        let mut ending = (*pod(3, true)).clone();
        ending.metadata.deletion_timestamp = Some(client::clock::time());
        let pods = [pod(1, true), pod(2, false), Arc::new(ending)];
        let node = json!({"metadata": {"name": "n", "labels": {"topology.kubernetes.io/zone": "z"}}});
        let topology = Topology::of(&[Arc::new(serde_json::from_value(node).unwrap())]);
        let plan = plan(&service(), &pods, &[], &topology);
        let slice = &plan.create[0];
        assert_eq!(slice.ports.as_ref().unwrap()[0].port, Some(8080));
        let conditions: Vec<_> = slice
            .endpoints
            .iter()
            .flatten()
            .map(|e| {
                assert_eq!(e.zone.as_deref(), Some("z"));
                let c = e.conditions.clone().unwrap();
                (c.ready.unwrap(), c.serving.unwrap(), c.terminating.unwrap())
            })
            .collect();
        assert_eq!(conditions, [(true, true, false), (false, false, false), (false, true, true)]);
        let labels = slice.metadata.labels.as_ref().unwrap();
        assert_eq!((labels[SERVICE_NAME].as_str(), labels["team"].as_str()), ("web", "a"));
    }

    #[test]
    fn unchanged_slices_are_not_written() {
        let pods: Vec<_> = (1..=150).map(|i| pod(i, true)).collect();
        let first = plan(&service(), &pods, &[], &Topology::default());
        let sizes: Vec<usize> = first.create.iter().map(|s| s.endpoints.as_ref().unwrap().len()).collect();
        assert_eq!(sizes, [100, 50]);
        let slices = stored(&first);
        assert_eq!(plan(&service(), &pods, &slices, &Topology::default()), Plan::default());
        let fewer = plan(&service(), &pods[..100], &slices, &Topology::default());
        assert_eq!((fewer.create.len(), fewer.update.len(), fewer.delete.len()), (0, 0, 1));
        let changed =
            plan(&service(), &[&pods[1..], &[pod(200, true)]].concat(), &slices, &Topology::default());
        assert_eq!((changed.create.len(), changed.update.len(), changed.delete.len()), (0, 1, 0));
    }

    #[test]
    fn a_change_causes_the_fewest_writes_and_leaves_no_empty_slice() {
        let mut service = service();
        service.spec.as_mut().unwrap().ports = None;
        let pods: Vec<_> = (1..=200).map(|i| pod(i, true)).collect();
        let slice_of = |pods: &[Arc<Pod>]| stored(&plan(&service, pods, &[], &Topology::default()));
        let slices = [slice_of(&pods[..95]), slice_of(&pods[95..190])].concat();
        for (range, expected) in [(0..195, (0, 1, 0)), (0..200, (1, 0, 0)), (95..190, (0, 0, 1))] {
            let plan = plan(&service, &pods[range], &slices, &Topology::default());
            assert_eq!((plan.create.len(), plan.update.len(), plan.delete.len()), expected);
        }
    }

    #[test]
    fn a_service_without_pods_keeps_one_empty_slice() {
        let first = plan(&service(), &[], &[], &Topology::default());
        assert_eq!(first.create.len(), 1);
        assert_eq!(plan(&service(), &[], &stored(&first), &Topology::default()), Plan::default());
        let with_pod = plan(&service(), &[pod(1, true)], &stored(&first), &Topology::default());
        assert_eq!((with_pod.create.len(), with_pod.update.len(), with_pod.delete.len()), (0, 1, 0));
    }

    #[test]
    fn a_slice_keeps_its_other_owners() {
        let pods = [pod(1, true)];
        let mut slices = stored(&plan(&service(), &pods, &[], &Topology::default()));
        Arc::make_mut(&mut slices[0]).metadata.owner_references.as_mut().unwrap().push(Default::default());
        assert_eq!(plan(&service(), &pods, &slices, &Topology::default()), Plan::default());
    }

    #[test]
    fn a_terminating_service_gets_no_new_slice() {
        let mut service = service();
        service.metadata.deletion_timestamp = Some(client::clock::time());
        assert_eq!(plan(&service, &[pod(1, true)], &[], &Topology::default()), Plan::default());
    }

    #[test]
    fn the_product_of_ports_and_pods_is_bounded() {
        let mut service = service();
        let ports = service.spec.as_mut().unwrap().ports.as_mut().unwrap();
        *ports = vec![ports[0].clone(); limits::SERVICE_PORTS / 4];
        let numbered = |i: usize| {
            let mut pod = (*pod(i, true)).clone();
            let spec = pod.spec.as_mut().unwrap();
            let mut containers = spec.containers.to_vec();
            containers[0].ports.as_mut().unwrap()[0].container_port += i as i32;
            spec.containers = containers.into();
            Arc::new(pod)
        };
        let alike: Vec<_> = (0..10).map(|i| pod(i, true)).collect();
        for (pods, expected) in [(alike, (1, 0)), ((0..10).map(numbered).collect(), (4, 6))] {
            let plan = plan(&service, &pods, &[], &Topology::of(&[]));
            assert_eq!((plan.create.len(), plan.left_out), expected);
        }
    }
}
