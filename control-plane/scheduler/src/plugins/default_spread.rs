//! Default PodTopologySpread constraints, which spread the pods of a [workload](crate::workloads) that
//! specify none.

use k8s_openapi::api::core::v1::TopologySpreadConstraint;

use super::{SCORE_MAX, node_affinity};
use crate::{
    cluster::{Cluster, Slot},
    pod::Requirements,
};

/// The plugin's name in kube-scheduler's configuration.
pub const NAME: &str = "PodTopologySpread";

/// `maxSkew` of the system default hostname constraint.
const HOST_SKEW: f64 = 3.0;
/// `maxSkew` of the system default zone constraint.
const ZONE_SKEW: f64 = 5.0;

/// The `defaultingType` for pods without their own constraints.
#[derive(Clone, Debug, PartialEq)]
pub enum Defaults {
    /// Soft spreading over hosts and zones. It applies to almost every pod, so it uses precomputed counts.
    System,
    /// Explicit constraints without selectors. They cost as much to evaluate as a pod's own.
    List(Vec<TopologySpreadConstraint>),
}

impl Defaults {
    /// Returns the profile's default spread constraints, with the selector of the pod's workload filled in.
    pub fn constraints(&self, pod: &Requirements, cluster: &Cluster) -> Vec<TopologySpreadConstraint> {
        let Self::List(list) = self else { return Vec::new() };
        let selector = if list.is_empty() { None } else { cluster.workloads.selector(pod) };
        let of_pod = |one: &TopologySpreadConstraint| {
            Some(TopologySpreadConstraint {
                label_selector: Some(selector.clone()?),
                match_label_keys: None,
                ..one.clone()
            })
        };
        list.iter().filter_map(of_pod).collect()
    }

    /// Whether any default constraint is `DoNotSchedule`.
    pub fn can_refuse(&self) -> bool {
        matches!(self, Self::List(list) if list.iter().any(|one| one.when_unsatisfiable == "DoNotSchedule"))
    }
}

/// Scores the feasible nodes by the system default constraints. Returns `None` if the pod has no workload or
/// has its own constraints.
pub fn score(pod: &Requirements, feasible: &[Slot], cluster: &Cluster) -> Option<Vec<i64>> {
    if !pod.spread.is_empty() {
        return None;
    }
    let pod_counts = &cluster.pod_counts;
    let on_host = pod_counts.count(&pod.namespace, &cluster.workloads.selector(pod)?, cluster.nodes.len());
    let mut in_zone = vec![0_u32; pod_counts.zones()];
    for (slot, count) in on_host.iter().enumerate().filter(|(_, count)| **count > 0) {
        // A node's pods count toward its zone only if the node matches the incoming pod's node affinity.
        if let Some(zone) = pod_counts.location(slot).zone
            && node_affinity::matches(pod, &cluster.nodes[slot])
        {
            in_zone[zone] += count;
        }
    }
    // The score penalty for each matching pod grows with the number of topology domains. Nodes without a zone
    // form one extra domain.
    let mut is_feasible = vec![false; pod_counts.zones() + 1];
    feasible
        .iter()
        .for_each(|slot| is_feasible[pod_counts.location(*slot).zone.unwrap_or(pod_counts.zones())] = true);
    let weight = |domains: usize| (domains as f64 + 2.0).ln();
    let (host_weight, zone_weight) =
        (weight(feasible.len()), weight(is_feasible.iter().filter(|is| **is).count()));
    // A node that lacks either the hostname label or the zone label is scored by the other alone.
    let raw_score = |slot: &Slot| {
        let location = pod_counts.location(*slot);
        let host = if location.has_hostname {
            f64::from(on_host[*slot]) * host_weight + HOST_SKEW - 1.0
        } else {
            0.0
        };
        let zone = location.zone.map_or(0.0, |zone| f64::from(in_zone[zone]) * zone_weight + ZONE_SKEW - 1.0);
        (host + zone + 0.5) as i64
    };
    let mut scores: Vec<i64> = feasible.iter().map(raw_score).collect();
    let (min, max) = (*scores.iter().min()?, *scores.iter().max()?);
    for score in &mut scores {
        *score = if *score == min { SCORE_MAX } else { SCORE_MAX * (max + min - *score) / max };
    }
    Some(scores)
}
