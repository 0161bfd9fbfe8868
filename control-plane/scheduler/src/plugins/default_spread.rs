//! PodTopologySpread, where a pod states no constraints of its own: the pods of one [workload](crate::workloads) keep apart.

use k8s_openapi::api::core::v1::TopologySpreadConstraint;

use super::{SCORE_MAX, node_affinity};
use crate::{
    cluster::{Cluster, Slot},
    pod::Requirements,
};

/// Name, as in kube-scheduler's configuration.
pub const NAME: &str = "PodTopologySpread";

/// `maxSkew` of the system's constraint for hosts.
const HOST_SKEW: f64 = 3.0;
/// `maxSkew` of the system's constraint for zones.
const ZONE_SKEW: f64 = 5.0;

/// How such pods are spread: `defaultingType`.
#[derive(Clone, Debug, PartialEq)]
pub enum Defaults {
    /// Over hosts and zones, as far as nothing else speaks against it. Nearly every pod is judged so, so it is done from counts that are kept.
    System,
    /// By these constraints, which have no selectors. They cost as much as those that a pod states.
    List(Vec<TopologySpreadConstraint>),
}

impl Defaults {
    /// What the list means for a pod.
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

    /// Whether they can keep a pod from a node.
    pub fn can_refuse(&self) -> bool {
        matches!(self, Self::List(list) if list.iter().any(|one| one.when_unsatisfiable == "DoNotSchedule"))
    }
}

/// Scores of the feasible nodes by the system's constraints, or `None` if the pod belongs to no workload or states its own.
pub fn score(pod: &Requirements, feasible: &[Slot], cluster: &Cluster) -> Option<Vec<i64>> {
    if !pod.spread.is_empty() {
        return None;
    }
    let census = &cluster.census;
    let on_host = census.count(&pod.namespace, &cluster.workloads.selector(pod)?, cluster.nodes.len());
    let mut in_zone = vec![0_u32; census.zones()];
    for (slot, count) in on_host.iter().enumerate().filter(|(_, count)| **count > 0) {
        // Pods on nodes to which this one cannot go crowd no zone.
        if let Some(zone) = census.location(slot).zone
            && node_affinity::matches(pod, &cluster.nodes[slot])
        {
            in_zone[zone] += count;
        }
    }
    // The more domains there are, the more one pod weighs. All nodes without a zone are one more.
    let mut is_feasible = vec![false; census.zones() + 1];
    feasible
        .iter()
        .for_each(|slot| is_feasible[census.location(*slot).zone.unwrap_or(census.zones())] = true);
    let weight = |domains: usize| (domains as f64 + 2.0).ln();
    let (host_weight, zone_weight) =
        (weight(feasible.len()), weight(is_feasible.iter().filter(|is| **is).count()));
    // A node that lacks one of the labels is judged by the other alone.
    let crowd = |slot: &Slot| {
        let location = census.location(*slot);
        let host = if location.has_hostname {
            f64::from(on_host[*slot]) * host_weight + HOST_SKEW - 1.0
        } else {
            0.0
        };
        let zone = location.zone.map_or(0.0, |zone| f64::from(in_zone[zone]) * zone_weight + ZONE_SKEW - 1.0);
        (host + zone + 0.5) as i64
    };
    let mut scores: Vec<i64> = feasible.iter().map(crowd).collect();
    let (least, most) = (*scores.iter().min()?, *scores.iter().max()?);
    for score in &mut scores {
        *score = if *score == least { SCORE_MAX } else { SCORE_MAX * (most + least - *score) / most };
    }
    Some(scores)
}
