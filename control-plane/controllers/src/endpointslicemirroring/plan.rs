//! Plans the EndpointSlices that mirror an Endpoints object. Performs no I/O.
//!
//! There is one slice per port set and address family. Ports served by the same addresses form one set,
//! regardless of how the subsets group them.

use std::{
    collections::{BTreeMap, HashMap},
    net::IpAddr,
    sync::Arc,
};

use client::refs;
use k8s_openapi::{
    api::{
        core::v1::{EndpointAddress, Endpoints},
        discovery::v1::{Endpoint, EndpointConditions, EndpointSlice},
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};

use super::MANAGER;
use crate::{
    endpoints::{MANAGED_BY, Port, SERVICE_NAME, slice_port, slice_ports},
    limits,
};

/// Annotations that describe the Endpoints object itself and are not mirrored.
const OWN_ANNOTATIONS: [&str; 2] =
    ["endpoints.kubernetes.io/last-change-trigger-time", "kubectl.kubernetes.io/last-applied-configuration"];

/// The slices to write, and counts of the skipped addresses.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Plan {
    pub(super) create: Vec<EndpointSlice>,
    pub(super) update: Vec<EndpointSlice>,
    pub(super) delete: Vec<Arc<EndpointSlice>>,
    /// The number of invalid addresses.
    pub(super) invalid: usize,
    /// The number of addresses over the per-subset or per-object limit.
    pub(super) beyond: usize,
}

/// An IP address and the UID of its target, if any.
type Backend = (String, Option<String>);
/// Maps each backend to its readiness.
type Backends = BTreeMap<Backend, bool>;

/// Compares the desired slices with the existing ones.
pub(super) fn plan(endpoints: &Endpoints, existing: &[Arc<EndpointSlice>]) -> Plan {
    let mut plan = Plan { delete: existing.to_vec(), ..Plan::default() };
    let mut new = Vec::new();
    let (subsets, addresses) = repack_subsets(endpoints, &mut plan.beyond);
    let mut slices_left = slices_max(endpoints);
    for (backends, ports) in subsets {
        let mut families: BTreeMap<&str, Vec<Endpoint>> = BTreeMap::new();
        let mut room = limits::MIRRORED_ADDRESSES;
        // Ready addresses come first, so that they are the last to be skipped.
        let mut backends: Vec<(Backend, bool)> = backends.into_iter().collect();
        backends.sort_by_key(|(_, ready)| !ready);
        for (backend, ready) in backends {
            let Ok(ip) = backend.0.parse::<IpAddr>() else {
                plan.invalid += 1;
                continue;
            };
            if room == 0 {
                plan.beyond += 1;
                continue;
            }
            room -= 1;
            let family = if ip.is_ipv4() { "IPv4" } else { "IPv6" };
            families.entry(family).or_default().push(endpoint(ip, addresses[&backend], ready));
        }
        for (family, list) in families {
            if slices_left == 0 {
                plan.beyond += list.len();
                continue;
            }
            slices_left -= 1;
            let fits =
                |slice: &Arc<EndpointSlice>| slice.address_type == family && slice_ports(slice) == ports;
            match plan.delete.iter().position(fits) {
                Some(at) => {
                    let known = plan.delete.remove(at);
                    let wanted = slice(endpoints, family, &ports, list, known.metadata.clone());
                    if wanted != *known {
                        plan.update.push(wanted);
                    }
                }
                None => new.push(slice(endpoints, family, &ports, list, ObjectMeta::default())),
            }
        }
    }
    // Reuse obsolete slices for new ones, so that the Service is never left without a slice.
    for slice in new {
        match plan.delete.iter().position(|old| old.address_type == slice.address_type) {
            Some(at) => {
                let old = plan.delete.remove(at).metadata.clone();
                plan.update.push(EndpointSlice { metadata: metadata(endpoints, old), ..slice });
            }
            None => plan.create.push(slice),
        }
    }
    plan
}

/// Returns the maximum number of slices, given that each carries a copy of the Endpoints' labels and
/// annotations.
fn slices_max(endpoints: &Endpoints) -> usize {
    let entries = endpoints.metadata.labels.iter().chain(&endpoints.metadata.annotations).flatten();
    let bytes: usize = entries.map(|(key, value)| key.len() + value.len() + 2 * size_of::<String>()).sum();
    (limits::MIRRORED_METADATA_BYTES / bytes.max(1)).clamp(2, limits::MIRRORED_SLICES)
}

/// Repacks the subsets so that each port appears in exactly one subset, and indexes the addresses by backend.
/// Adds the number of skipped addresses to `beyond`.
fn repack_subsets<'a>(
    endpoints: &'a Endpoints,
    beyond: &mut usize,
) -> (BTreeMap<Backends, Vec<Port>>, HashMap<Backend, &'a EndpointAddress>) {
    let mut pairs_left = limits::MIRRORED_PAIRS;
    let mut addresses: HashMap<Backend, &EndpointAddress> = HashMap::new();
    // `None` represents a subset without ports, as used by headless Services.
    let mut by_port: BTreeMap<Option<Port>, Backends> = BTreeMap::new();
    for subset in endpoints.subsets.iter().flatten() {
        let mut ports: Vec<Option<Port>> = subset
            .ports
            .iter()
            .flatten()
            .map(|port| {
                Some(Port {
                    name: port.name.clone().unwrap_or_default(),
                    number: port.port,
                    protocol: port.protocol.clone().unwrap_or_else(|| "TCP".to_owned()),
                    app_protocol: port.app_protocol.clone(),
                })
            })
            .collect();
        if ports.is_empty() {
            ports.push(None);
        }
        let ready = subset.addresses.iter().flatten().map(|address| (address, true));
        let not_ready = subset.not_ready_addresses.iter().flatten().map(|address| (address, false));
        for (address, ready) in ready.chain(not_ready) {
            // An address with a long `targetRef` UID counts more toward the mirroring limit, because every
            // address-port pair holds a copy of the UID.
            let uid_bytes =
                address.target_ref.as_ref().and_then(|target| target.uid.as_ref()).map_or(0, String::len);
            let Some(left) = pairs_left.checked_sub(ports.len() * (1 + uid_bytes / 64)) else {
                *beyond += 1;
                continue;
            };
            pairs_left = left;
            let uid = address.target_ref.as_ref().and_then(|target| target.uid.clone());
            let backend = (address.ip.clone(), uid);
            addresses.entry(backend.clone()).or_insert(address);
            for port in &ports {
                let backends = by_port.entry(port.clone()).or_default();
                *backends.entry(backend.clone()).or_insert(true) &= ready;
            }
        }
    }
    let mut subsets: BTreeMap<Backends, Vec<Port>> = BTreeMap::new();
    for (port, backends) in by_port {
        subsets.entry(backends).or_default().extend(port);
    }
    (subsets, addresses)
}

fn endpoint(ip: IpAddr, address: &EndpointAddress, ready: bool) -> Endpoint {
    Endpoint {
        addresses: vec![ip.to_string()],
        conditions: Some(EndpointConditions { ready: Some(ready), ..EndpointConditions::default() }),
        hostname: address.hostname.clone().filter(|hostname| !hostname.is_empty()),
        node_name: address.node_name.clone(),
        target_ref: address.target_ref.clone(),
        ..Endpoint::default()
    }
}

fn slice(
    endpoints: &Endpoints,
    family: &str,
    ports: &[Port],
    list: Vec<Endpoint>,
    known: ObjectMeta,
) -> EndpointSlice {
    EndpointSlice {
        metadata: metadata(endpoints, known),
        address_type: family.to_owned(),
        endpoints: Some(list),
        ports: Some(ports.iter().map(slice_port).collect()).filter(|ports: &Vec<_>| !ports.is_empty()),
    }
}

/// Builds the desired metadata, preserving server-assigned fields.
fn metadata(endpoints: &Endpoints, known: ObjectMeta) -> ObjectMeta {
    let mut labels = endpoints.metadata.labels.clone().unwrap_or_default();
    labels.insert(SERVICE_NAME.to_owned(), refs::name(endpoints).to_owned());
    labels.insert(MANAGED_BY.to_owned(), MANAGER.to_owned());
    let mut annotations = endpoints.metadata.annotations.clone().unwrap_or_default();
    annotations.retain(|name, _| !OWN_ANNOTATIONS.contains(&name.as_str()));
    let mut metadata = known;
    if metadata.name.is_none() {
        metadata.generate_name = Some(format!("{}-", refs::name(endpoints)));
        metadata.namespace.clone_from(&endpoints.metadata.namespace);
    }
    metadata.labels = Some(labels);
    metadata.annotations = Some(annotations).filter(|annotations| !annotations.is_empty());
    metadata.owner_references = Some(vec![refs::controller_reference(endpoints)]);
    metadata
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn endpoints(subsets: Value) -> Endpoints {
        let metadata = json!({"name": "web", "namespace": "ns", "uid": "e", "labels": {"team": "a"},
            "annotations": {"note": "x", "kubectl.kubernetes.io/last-applied-configuration": "{}"}});
        serde_json::from_value(json!({"metadata": metadata, "subsets": subsets})).unwrap()
    }

    fn stored(plan: &Plan) -> Vec<Arc<EndpointSlice>> {
        let name = |(at, slice): (usize, &EndpointSlice)| {
            let mut slice = slice.clone();
            slice.metadata.name = Some(format!("web-{at}"));
            Arc::new(slice)
        };
        plan.create.iter().enumerate().map(name).collect()
    }

    /// Formats each slice like `IPv4 80,81: 10.0.0.1 !10.0.0.2`.
    fn render(slices: &[EndpointSlice]) -> Vec<String> {
        let ports = |slice: &EndpointSlice| {
            slice_ports(slice).iter().map(|port| port.number.to_string()).collect::<Vec<_>>().join(",")
        };
        let one = |endpoint: &Endpoint| {
            let ready = endpoint.conditions.as_ref().unwrap().ready == Some(true);
            format!(" {}{}", if ready { "" } else { "!" }, endpoint.addresses[0])
        };
        let slice = |slice: &EndpointSlice| {
            let all: String = slice.endpoints.iter().flatten().map(one).collect();
            format!("{} {}:{all}", slice.address_type, ports(slice))
        };
        slices.iter().map(slice).collect()
    }

    #[test]
    fn slices_mirror_endpoints() {
        let check = |subsets: Value, expect: &[&str]| {
            assert_eq!(render(&plan(&endpoints(subsets.clone()), &[]).create), expect, "{subsets}");
        };
        check(json!([{"ports": [{"port": 80}], "addresses": [{"ip": "10.0.0.1"}]}]), &["IPv4 80: 10.0.0.1"]);
        check(json!([{"addresses": [{"ip": "10.0.0.1"}]}]), &["IPv4 : 10.0.0.1"]);
        check(
            json!([{"ports": [{"port": 80}], "addresses": [{"ip": "10.0.0.1"}, {"ip": "fd00::1"}],
                    "notReadyAddresses": [{"ip": "10.0.0.2"}]}]),
            &["IPv4 80: 10.0.0.1 !10.0.0.2", "IPv6 80: fd00::1"],
        );
        // Two ports with the same address share a slice, even if they are in separate subsets.
        check(
            json!([{"ports": [{"name": "a", "port": 80}], "addresses": [{"ip": "10.0.0.1"}]},
                   {"ports": [{"name": "b", "port": 81}], "addresses": [{"ip": "10.0.0.1"}]}]),
            &["IPv4 80,81: 10.0.0.1"],
        );
        check(
            json!([{"addresses": [{"ip": "10.0.0.2"}], "notReadyAddresses": [{"ip": "10.0.0.1"}]}]),
            &["IPv4 : 10.0.0.2 !10.0.0.1"],
        );
        check(json!([]), &[]);
    }

    #[test]
    fn labels_and_annotations_are_mirrored_too() {
        let subsets = json!([{"ports": [{"port": 80}], "addresses": [{"ip": "10.0.0.1"}]}]);
        let slice = plan(&endpoints(subsets), &[]).create.remove(0);
        let labels = slice.metadata.labels.unwrap();
        assert_eq!((labels["team"].as_str(), labels[SERVICE_NAME].as_str()), ("a", "web"));
        assert_eq!(slice.metadata.annotations, Some([("note".to_owned(), "x".to_owned())].into()));
    }

    #[test]
    fn only_differences_are_written() {
        let of =
            |port: u16, ip: &str| endpoints(json!([{"ports": [{"port": port}], "addresses": [{"ip": ip}]}]));
        let slices = stored(&plan(&of(80, "10.0.0.1"), &[]));
        assert_eq!(plan(&of(80, "10.0.0.1"), &slices), Plan::default());
        let counts = |plan: Plan| (plan.create.len(), plan.update.len(), plan.delete.len());
        assert_eq!(counts(plan(&of(80, "10.0.0.2"), &slices)), (0, 1, 0));
        assert_eq!(counts(plan(&of(81, "10.0.0.1"), &slices)), (0, 1, 0));
        assert_eq!(counts(plan(&of(80, "fd00::1"), &slices)), (1, 0, 1));
        assert_eq!(counts(plan(&endpoints(json!([])), &slices)), (0, 0, 1));
    }

    #[test]
    fn what_cannot_be_mirrored_is_counted() {
        let mut addresses: Vec<Value> =
            (0..1002).map(|i| json!({"ip": format!("10.0.{}.{}", i / 250, i % 250)})).collect();
        addresses.push(json!({"ip": "nonsense"}));
        let plan = plan(&endpoints(json!([{"ports": [{"port": 80}], "addresses": addresses}])), &[]);
        assert_eq!(plan.create[0].endpoints.as_ref().unwrap().len(), 1000);
        assert_eq!((plan.invalid, plan.beyond), (1, 2));
    }

    #[test]
    fn the_product_of_ports_and_addresses_is_bounded() {
        let ports: Vec<Value> = (1..=10_000).map(|n| json!({"name": format!("p{n}"), "port": n})).collect();
        let addresses: Vec<Value> =
            (0..10_000).map(|n| json!({"ip": format!("10.0.{}.{}", n / 250, n % 250)})).collect();
        let wide = plan(&endpoints(json!([{"ports": ports, "addresses": addresses}])), &[]);
        assert_eq!((wide.create.len(), wide.beyond), (1, 9_990));
        let apart = ports
            .iter()
            .zip(&addresses)
            .map(|(port, address)| json!({"ports": [port], "addresses": [address]}));
        let many = plan(&endpoints(apart.collect()), &[]);
        assert_eq!((many.create.len(), many.beyond), (limits::MIRRORED_SLICES, 9_000));
    }
}
