//! Validates a Service's exports and merges them into an import. Performs no I/O.

use std::{collections::BTreeSet, sync::Arc};

use api::names::{is_dns_label, is_label_value, is_qualified_name};

use super::{
    kinds::{ExportedMetadata, ExportedService, ExportedSpec, ImportSpec, ImportType, Labels, Port, Verdict},
    limits,
};
use crate::Cluster;

/// An export at the hub, with the member that wrote it.
#[derive(Clone, Debug)]
pub struct Export {
    pub cluster: Cluster,
    pub object: Arc<ExportedService>,
}

/// Returns the valid exports, oldest first. Exports that an API server would reject are dropped, so that they
/// do not block the others.
///
/// Age is based on the creation time on the hub, which members cannot control.
pub fn ranked(mut exports: Vec<Export>) -> Vec<Export> {
    exports.retain(|export| is_valid(&export.object.spec));
    exports.sort_by_cached_key(|export| {
        (export.object.metadata.creation_timestamp.as_ref().map(|time| time.0), export.cluster.name.clone())
    });
    exports
}

/// Truncates each slice, and returns whether any endpoints were dropped.
pub fn reduce(export: &mut Export) -> bool {
    let count_max = limits::REDUCED_SLICE_ENDPOINTS_MAX;
    let is_large = export.object.spec.slices.iter().any(|slice| slice.endpoints.len() > count_max);
    if is_large {
        let slices = &mut Arc::make_mut(&mut export.object).spec.slices;
        slices.iter_mut().for_each(|slice| slice.endpoints.truncate(count_max));
    }
    is_large
}

/// Merges a Service's exports, sorted oldest first, into an import. The import has the properties of the
/// oldest export and the ports of all of them.
pub fn import(exports: &[Export], own: &Cluster) -> Option<(ImportSpec, ExportedMetadata)> {
    let oldest = &exports.first()?.object.spec;
    let mut ports: Vec<Port> = Vec::new();
    for port in exports.iter().flat_map(|export| &export.object.spec.service.ports) {
        let collides =
            |known: &Port| known.derived_name() == port.derived_name() || known.has_same_port_as(port);
        if ports.len() < limits::PORTS_MAX && !ports.iter().any(collides) {
            ports.push(port.clone());
        }
    }
    // Order the IP families as in this cluster instead of as in the oldest export, so that the cluster set IP
    // does not change when another export becomes the oldest.
    let families = own.pod_cidrs.iter().map(|cidr| api::Family::of(cidr.addr()).name().to_owned());
    let ip_families = families.filter(|family| oldest.service.ip_families.contains(family)).collect();
    let spec = ImportSpec { ports, ip_families, ips: Vec::new(), ..oldest.service.clone() };
    Some((spec, allowed(&oldest.exported)))
}

/// Computes the `Conflict` condition shared by `exports`, which must be in precedence order.
pub fn conflict(exports: &[Export]) -> Verdict {
    type Agree = fn(&ExportedSpec, &ExportedSpec) -> bool;
    const PROPERTIES: [(&str, Agree); 9] = [
        ("PortConflict", |a, b| set(&a.service.ports) == set(&b.service.ports)),
        ("TypeConflict", |a, b| a.service.type_ == b.service.type_),
        ("SessionAffinityConflict", |a, b| a.service.session_affinity == b.service.session_affinity),
        ("SessionAffinityConfigConflict", |a, b| {
            a.service.session_affinity_config == b.service.session_affinity_config
        }),
        ("LabelsConflict", |a, b| a.exported.exported_labels == b.exported.exported_labels),
        ("AnnotationsConflict", |a, b| a.exported.exported_annotations == b.exported.exported_annotations),
        ("InternalTrafficPolicyConflict", |a, b| {
            a.service.internal_traffic_policy == b.service.internal_traffic_policy
        }),
        ("TrafficDistributionConflict", |a, b| {
            a.service.traffic_distribution == b.service.traffic_distribution
        }),
        ("IPFamilyConflict", |a, b| set(&a.service.ip_families) == set(&b.service.ip_families)),
    ];
    let none = Verdict::new(false, "NoConflicts", "all exports of the Service agree");
    let Some((oldest, others)) = exports.split_first() else { return none };
    let (mut reasons, mut clusters) = (Vec::new(), BTreeSet::new());
    for (reason, agree) in PROPERTIES {
        for other in others.iter().filter(|other| !agree(&oldest.object.spec, &other.object.spec)) {
            reasons.push(reason);
            clusters.insert(other.cluster.name.as_str());
        }
    }
    if reasons.is_empty() {
        return none;
    }
    reasons.dedup();
    let (winner, losers) = (&oldest.cluster.name, Vec::from_iter(clusters).join(", "));
    let message =
        format!("the export of cluster {winner} is the oldest, and wins where these differ: {losers}");
    Verdict::new(true, &reasons.join(","), message)
}

/// Filters labels and annotations to those that are well-formed and not reserved by Kubernetes or Kontiki.
pub fn allowed(metadata: &ExportedMetadata) -> ExportedMetadata {
    let keep = |all: &Labels, is_value: fn(&str) -> bool| -> Labels {
        let allowed =
            all.iter().filter(|(key, value)| is_qualified_name(key) && !is_reserved(key) && is_value(value));
        allowed.take(limits::METADATA_ENTRIES_MAX).map(|(key, value)| (key.clone(), value.clone())).collect()
    };
    ExportedMetadata {
        exported_labels: keep(&metadata.exported_labels, is_label_value),
        exported_annotations: keep(&metadata.exported_annotations, |value| {
            value.len() <= limits::ANNOTATION_BYTES_MAX
        }),
    }
}

fn is_reserved(key: &str) -> bool {
    let Some((prefix, _)) = key.split_once('/') else { return false };
    let is_in =
        |domain: &str| prefix.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'));
    prefix != "app.kubernetes.io"
        && ["kubernetes.io", "k8s.io", "x-k8s.io", "kontiki.io"].into_iter().any(is_in)
}

fn set<T: Ord>(items: &[T]) -> BTreeSet<&T> {
    items.iter().collect()
}

fn is_valid(spec: &ExportedSpec) -> bool {
    let ExportedSpec { service, slices, .. } = spec;
    let is_one_of =
        |value: &Option<String>, known: &[&str]| value.as_deref().is_none_or(|one| known.contains(&one));
    let has_valid_affinity = service.session_affinity_config.as_ref().is_none_or(|config| {
        let seconds = config.client_ip.as_ref().and_then(|config| config.timeout_seconds);
        service.session_affinity.as_deref() == Some("ClientIP")
            && seconds.is_some_and(|seconds| (1..=limits::AFFINITY_SECONDS_MAX).contains(&seconds))
    });
    let mut hostnames =
        slices.iter().flat_map(|slice| &slice.endpoints).filter_map(|one| one.hostname.as_deref());
    (service.type_ == ImportType::Headless || !service.ports.is_empty())
        && service.ports.iter().chain(slices.iter().flat_map(|slice| &slice.ports)).all(is_valid_port)
        && is_one_of(&service.session_affinity, &["None", "ClientIP"])
        && has_valid_affinity
        && is_one_of(&service.internal_traffic_policy, &["Cluster", "Local"])
        && is_one_of(&service.traffic_distribution, &["PreferClose", "PreferSameZone", "PreferSameNode"])
        && slices.len() <= limits::SLICES_MAX
        && slices.iter().all(|slice| slice.endpoints.len() <= limits::SLICE_ENDPOINTS_MAX)
        && hostnames.all(is_dns_label)
}

fn is_valid_port(port: &Port) -> bool {
    is_dns_label(port.derived_name())
        && ["TCP", "UDP", "SCTP"].contains(&port.protocol.as_str())
        && (1..=65_535).contains(&port.port)
        && port.app_protocol.as_deref().is_none_or(is_qualified_name)
}
