//! VolumeZone: matches the zone and region labels of volumes against nodes. Newer volumes use node affinity,
//! which VolumeBinding handles.

use client::ObjectKey;

use super::{Prepared, Reason};
use crate::{
    cluster::{Cluster, Node},
    pod::Requirements,
    storage::Storage,
};

/// Topology labels, each paired with its GA name.
const TOPOLOGY_LABELS: [(&str, &str); 4] = [
    ("failure-domain.beta.kubernetes.io/zone", "topology.kubernetes.io/zone"),
    ("failure-domain.beta.kubernetes.io/region", "topology.kubernetes.io/region"),
    ("topology.kubernetes.io/zone", "topology.kubernetes.io/zone"),
    ("topology.kubernetes.io/region", "topology.kubernetes.io/region"),
];
/// Separates the zones in a multi-zone label value.
const SEPARATOR: &str = "__";

/// The topology labels of a pod's volumes, as `(label, GA label, allowed values)`.
struct VolumeZones(Vec<(&'static str, &'static str, Vec<String>)>);

/// Reads the labels of the pod's volumes.
pub fn prepare(pod: &Requirements, storage: &Storage) -> Option<Box<dyn Prepared>> {
    let volume = |claim: &crate::pod::Claim| {
        let claim = storage.claims.get(&ObjectKey::new(&pod.namespace, &claim.name))?;
        storage.volumes.get(claim.spec.as_ref()?.volume_name.as_deref()?)
    };
    let mut places = Vec::new();
    for volume in pod.claims.iter().filter_map(volume) {
        for (name, newer) in TOPOLOGY_LABELS {
            let label = volume.metadata.labels.as_ref().and_then(|labels| labels.get(name));
            let zones =
                label.iter().flat_map(|label| label.split(SEPARATOR)).map(|zone| zone.trim().to_owned());
            let zones: Vec<String> = zones.collect();
            // Ignore malformed labels, as upstream does.
            if !zones.is_empty() && !zones.iter().any(String::is_empty) {
                places.push((name, newer, zones));
            }
        }
    }
    (!places.is_empty()).then(|| Box::new(VolumeZones(places)) as Box<dyn Prepared>)
}

impl Prepared for VolumeZones {
    fn filter(&self, node: &Node, _cluster: &Cluster) -> Option<Reason> {
        // Nodes in a single-zone cluster may have no topology labels.
        if !TOPOLOGY_LABELS.iter().any(|(name, _)| node.labels.contains_key(*name)) {
            return None;
        }
        let is_there = |(name, newer, zones): &(&str, &str, Vec<String>)| {
            node.labels
                .get(*name)
                .or_else(|| node.labels.get(*newer))
                .is_some_and(|zone| zones.contains(zone))
        };
        let all = self.0.iter().all(is_there);
        (!all).then(|| Reason::unresolvable("node(s) had no available volume zone"))
    }
}
