//! Builds the derived Service and EndpointSlices of an import. Performs no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use client::refs;
use k8s_openapi::{
    api::{
        core::v1::{ObjectReference, Service, ServicePort, ServiceSpec},
        discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice},
    },
    apimachinery::pkg::{
        apis::meta::v1::{ObjectMeta, OwnerReference},
        util::intstr::IntOrString,
    },
};
use sha2::{Digest, Sha256};

use super::{
    export::target_ports,
    kinds::{
        EndpointState, ExportedEndpoint, FALLBACK, IMPORT_NAME, IMPORTED, ImportSpec, ImportType, Labels,
        Port, SERVICE_NAME, SOURCE_CLUSTER, ServiceImport,
    },
    merge::Export,
};

/// A valid local export, read from this cluster's API server.
pub struct LocalExport {
    pub spec: ImportSpec,
    pub slices: Vec<Arc<EndpointSlice>>,
}

/// Returns the derived Service's name. It is a hash, so that an exporter cannot hijack a `cluster.local` name
/// that clients use.
pub fn service_name(import: &str) -> String {
    format!("derived-{}", digest(import))
}

/// Returns the labels set on every object that belongs to a ServiceImport.
pub fn labels(import: &str) -> Labels {
    Labels::from([(IMPORTED.to_owned(), "true".to_owned()), (IMPORT_NAME.to_owned(), import.to_owned())])
}

/// Returns whether an existing derived Service's immutable address settings match the import.
pub fn fits(service: &Service, import: &ImportSpec) -> bool {
    service.spec.as_ref().is_some_and(|spec| {
        (spec.cluster_ip.as_deref() == Some("None")) == (import.type_ == ImportType::Headless)
            && spec.ip_families.as_ref() == Some(&import.ip_families)
    })
}

/// Builds the derived Service, preserving the allocated and defaulted fields of an existing one that
/// [`fits`].
pub fn service(import: &ServiceImport, existing: Option<&Service>) -> Service {
    let spec = &import.spec;
    let mut service = existing.cloned().unwrap_or_else(|| Service {
        metadata: metadata(import, service_name(refs::name(import)), Labels::new()),
        ..Service::default()
    });
    service.metadata.owner_references = Some(vec![owner(import)]);
    let port = |port: &Port| ServicePort {
        name: Some(port.derived_name().to_owned()),
        protocol: Some(port.protocol.clone()),
        port: port.port,
        target_port: Some(IntOrString::Int(port.port)),
        app_protocol: port.app_protocol.clone(),
        node_port: None,
    };
    let old = service.spec.take().unwrap_or_default();
    let policy = if spec.ip_families.len() > 1 { "RequireDualStack" } else { "SingleStack" };
    let default =
        |value: &Option<String>, default: &str| Some(value.as_deref().unwrap_or(default).to_owned());
    service.spec = Some(ServiceSpec {
        type_: Some("ClusterIP".to_owned()),
        cluster_ip: old
            .cluster_ip
            .or_else(|| (spec.type_ == ImportType::Headless).then(|| "None".to_owned())),
        cluster_ips: old.cluster_ips,
        ip_families: Some(spec.ip_families.clone()),
        ip_family_policy: Some(policy.to_owned()),
        ports: unless_empty(spec.ports.iter().map(port).collect()),
        session_affinity: default(&spec.session_affinity, "None"),
        session_affinity_config: spec.session_affinity_config.clone(),
        internal_traffic_policy: default(&spec.internal_traffic_policy, "Cluster"),
        traffic_distribution: spec.traffic_distribution.clone(),
        ..ServiceSpec::default()
    });
    service
}

/// Builds an import's slices by name, from the local slices and the other members' exports.
pub fn slices(
    import: &ServiceImport,
    own_name: &str,
    local: Option<&LocalExport>,
    exports: &[Export],
) -> BTreeMap<String, EndpointSlice> {
    let (mut healthy, mut unhealthy) = (Vec::new(), Vec::new());
    if let Some(local) = local {
        for source in &local.slices {
            let mut copy = slice(import, own_name, refs::name(&**source), &source.address_type);
            copy.ports = ports(&import.spec, &local.spec, &target_ports(source));
            copy.endpoints = source.endpoints.clone();
            healthy.push(copy);
        }
    }
    for export in exports.iter().filter(|export| export.cluster.name != own_name) {
        let slices = if export.cluster.is_healthy { &mut healthy } else { &mut unhealthy };
        slices.extend(remote(import, export));
    }
    // The hub's health assessment may be wrong, so an unhealthy cluster's endpoints stay ready if there are
    // no alternatives.
    let served: BTreeSet<_> = healthy.iter().filter(|slice| has_ready(slice)).flat_map(uses).collect();
    for slice in unhealthy.iter_mut().filter(|slice| uses(slice).is_subset(&served)) {
        for endpoint in slice.endpoints.iter_mut().flatten() {
            endpoint.conditions = Some(conditions(EndpointState::NotReady));
        }
    }
    let all = healthy.into_iter().chain(unhealthy).filter(|slice| {
        import.spec.ip_families.contains(&slice.address_type)
            && slice.endpoints.iter().flatten().next().is_some()
    });
    all.map(|slice| (refs::name(&slice).to_owned(), slice)).collect()
}

/// Returns the slice updated to the desired state, or `None` if unchanged. Preserves unrelated labels.
pub fn updated(existing: &EndpointSlice, wanted: EndpointSlice) -> Option<EndpointSlice> {
    let mut slice = existing.clone();
    let labels = slice.metadata.labels.get_or_insert_default();
    labels.retain(|key, _| key != FALLBACK && key != HEADLESS);
    labels.extend(wanted.metadata.labels.into_iter().flatten());
    slice.metadata.owner_references = wanted.metadata.owner_references;
    slice.endpoints = wanted.endpoints;
    if slice.ports.as_deref().unwrap_or_default() != wanted.ports.as_deref().unwrap_or_default() {
        slice.ports = wanted.ports;
    }
    (slice != *existing).then_some(slice)
}

/// The label that makes the service proxy ignore a slice.
const HEADLESS: &str = "service.kubernetes.io/headless";

fn remote(import: &ServiceImport, export: &Export) -> Vec<EndpointSlice> {
    let (cluster, spec) = (&export.cluster, &export.object.spec);
    // Omit node, zone and pod names, which are meaningless in this cluster.
    let endpoint = |one: &ExportedEndpoint| Endpoint {
        addresses: vec![one.address.to_string()],
        hostname: one.hostname.clone(),
        conditions: Some(conditions(one.state)),
        target_ref: Some(ObjectReference { kind: Some("Pod".to_owned()), ..ObjectReference::default() }),
        ..Endpoint::default()
    };
    let mut slices = Vec::new();
    for source in &spec.slices {
        let id: String = source.ports.iter().map(|port| format!("{}:{} ", port.name, port.port)).collect();
        let mut slice = slice(import, &cluster.name, &id, &source.address_type);
        let trusted = source.endpoints.iter().filter(|one| {
            cluster.owns_address(one.address) && api::Family::of(one.address).name() == source.address_type
        });
        slice.ports = ports(&import.spec, &spec.service, &source.ports);
        slice.endpoints = Some(trusted.map(endpoint).collect());
        if import.spec.traffic_distribution.is_some() {
            slice.metadata.labels.get_or_insert_default().insert(FALLBACK.to_owned(), "true".to_owned());
        }
        slices.push(slice);
    }
    slices
}

/// Builds a slice without ports or endpoints. `id` distinguishes it from the source cluster's other slices.
fn slice(import: &ServiceImport, cluster: &str, id: &str, address_type: &str) -> EndpointSlice {
    let service = service_name(refs::name(import));
    let name = format!("{service}-{cluster}-{}", digest(&format!("{address_type} {id}")));
    let mut labels = Labels::from([
        (SERVICE_NAME.to_owned(), service),
        (SOURCE_CLUSTER.to_owned(), cluster.to_owned()),
        ("endpointslice.kubernetes.io/managed-by".to_owned(), crate::names::GROUP.to_owned()),
    ]);
    if import.spec.type_ == ImportType::Headless {
        labels.insert(HEADLESS.to_owned(), String::new());
    }
    EndpointSlice {
        metadata: metadata(import, name, labels),
        address_type: address_type.to_owned(),
        ..EndpointSlice::default()
    }
}

/// Returns the target ports for the import's ports that the exporting cluster's Service also has.
fn ports(import: &ImportSpec, exported: &ImportSpec, targets: &[Port]) -> Option<Vec<EndpointPort>> {
    let ports = import.ports.iter().filter_map(|port| {
        let own = exported.ports.iter().find(|own| own.has_same_port_as(port))?;
        let target =
            targets.iter().find(|target| target.name == own.name && target.protocol == own.protocol)?;
        Some(EndpointPort {
            name: Some(port.derived_name().to_owned()),
            protocol: Some(port.protocol.clone()),
            port: Some(target.port),
            app_protocol: port.app_protocol.clone(),
        })
    });
    unless_empty(ports.collect())
}

/// Returns the traffic that a slice can serve: its address family, and each port in that family.
fn uses(slice: &EndpointSlice) -> BTreeSet<(String, Option<String>)> {
    let ports = slice.ports.iter().flatten().map(|port| port.name.clone());
    ports.chain([None]).map(|port| (slice.address_type.clone(), port)).collect()
}

fn has_ready(slice: &EndpointSlice) -> bool {
    let mut endpoints = slice.endpoints.iter().flatten();
    endpoints.any(|one| one.conditions.as_ref().is_none_or(|conditions| conditions.ready != Some(false)))
}

fn conditions(state: EndpointState) -> EndpointConditions {
    EndpointConditions {
        ready: Some(state == EndpointState::Ready),
        serving: Some(state != EndpointState::NotReady),
        terminating: Some(state == EndpointState::Terminating),
    }
}

fn metadata(import: &ServiceImport, name: String, mut more_labels: Labels) -> ObjectMeta {
    more_labels.extend(labels(refs::name(import)));
    ObjectMeta {
        namespace: import.metadata.namespace.clone(),
        name: Some(name),
        labels: Some(more_labels),
        owner_references: Some(vec![owner(import)]),
        ..ObjectMeta::default()
    }
}

/// Builds the owner reference that cluster DNS and the ingress proxy use to find the derived Service.
fn owner(import: &ServiceImport) -> OwnerReference {
    OwnerReference { block_owner_deletion: None, ..refs::controller_reference(import) }
}

/// Returns an 80-bit hash, long enough that a member cannot craft a collision with another import.
fn digest(text: &str) -> String {
    Sha256::digest(text)[..10].iter().map(|byte| format!("{byte:02x}")).collect()
}

fn unless_empty<T>(items: Vec<T>) -> Option<Vec<T>> {
    (!items.is_empty()).then_some(items)
}
