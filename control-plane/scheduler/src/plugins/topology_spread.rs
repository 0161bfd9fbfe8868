//! PodTopologySpread: a pod's own constraints, or the defaults listed in its profile.

use std::{
    cell::OnceCell,
    collections::{HashMap, HashSet},
};

use client::taints::tolerates;
use k8s_openapi::{
    api::core::v1::TopologySpreadConstraint, apimachinery::pkg::apis::meta::v1::LabelSelector,
};

use super::{Move, Prepared, Reason, SCORE_MAX, node_affinity};
use crate::{
    cluster::{Cluster, Node, Slot},
    pod::Requirements,
    selectors::labels_match,
};

struct Constraint {
    key: String,
    /// Topology keys of all constraints evaluated together. A node is counted only if it has all of them.
    keys: Vec<String>,
    /// Whether to count only nodes that match the pod's node affinity.
    honors_affinity: bool,
    /// Whether to include only nodes whose taints the pod tolerates.
    honors_taints: bool,
    selector: Option<LabelSelector>,
    max_skew: i64,
    min_domains: usize,
    /// The number of matching pods on eligible nodes, per topology domain.
    domains: HashMap<String, i64>,
    /// The cached minimum of the counts in `domains`. Reset whenever a count changes.
    fewest: OnceCell<i64>,
    counts_itself: i64,
}

/// The pod's constraints, with matching pods counted per domain.
pub struct Spread {
    /// The `DoNotSchedule` constraints.
    hard: Vec<Constraint>,
    /// The `ScheduleAnyway` constraints.
    soft: Vec<Constraint>,
}

impl Spread {
    /// Counts matching pods.
    pub fn prepare(pod: &Requirements, constraints: &[TopologySpreadConstraint], cluster: &Cluster) -> Self {
        let of = |action: &str| {
            let written: Vec<_> = constraints.iter().filter(|c| c.when_unsatisfiable == action).collect();
            written.iter().map(|one| count(one, &written, pod, cluster)).collect()
        };
        Self { hard: of("DoNotSchedule"), soft: of("ScheduleAnyway") }
    }
}

/// Merges the pod's values for `matchLabelKeys` into the selector. A missing selector matches nothing,
/// regardless of the keys.
fn selector(written: &TopologySpreadConstraint, pod: &Requirements) -> Option<LabelSelector> {
    let mut selector = written.label_selector.clone()?;
    let keys = written.match_label_keys.iter().flatten();
    let own: Vec<_> = keys.filter_map(|key| Some((key.clone(), pod.labels.get(key)?.clone()))).collect();
    if !own.is_empty() {
        selector.match_labels.get_or_insert_default().extend(own);
    }
    Some(selector)
}

/// Counts matching pods per domain for one constraint. `all` holds the constraints evaluated together with
/// it.
fn count(
    written: &TopologySpreadConstraint,
    all: &[&TopologySpreadConstraint],
    pod: &Requirements,
    cluster: &Cluster,
) -> Constraint {
    let selector = selector(written, pod);
    let honors = |policy: Option<&str>, default: &str| policy.unwrap_or(default) == "Honor";
    let mut constraint = Constraint {
        key: written.topology_key.clone(),
        keys: all.iter().map(|constraint| constraint.topology_key.clone()).collect(),
        honors_affinity: honors(written.node_affinity_policy.as_deref(), "Honor"),
        honors_taints: honors(written.node_taints_policy.as_deref(), "Ignore"),
        max_skew: i64::from(written.max_skew),
        min_domains: usize::try_from(written.min_domains.unwrap_or(1)).unwrap_or(1),
        domains: HashMap::new(),
        fewest: OnceCell::new(),
        counts_itself: i64::from(labels_match(selector.as_ref(), &pod.labels)),
        selector,
    };
    // For spreading, an empty selector counts no existing pods.
    let selector = constraint.selector.as_ref().filter(|selector| !client::labels::is_empty(selector));
    let counts =
        selector.map(|selector| cluster.pod_counts.count(&pod.namespace, selector, cluster.nodes.len()));
    for (slot, node) in cluster.nodes.iter().enumerate() {
        let domain = node.labels.get(&constraint.key).filter(|_| constraint.counts(pod, node));
        let Some(domain) = domain else { continue };
        let matching = counts.as_ref().map_or(0, |counts| i64::from(counts[slot]));
        match constraint.domains.get_mut(domain) {
            Some(count) => *count += matching,
            None => drop(constraint.domains.insert(domain.clone(), matching)),
        }
    }
    constraint
}

impl Constraint {
    /// Whether the pods on a node count toward this spread constraint.
    fn counts(&self, pod: &Requirements, node: &Node) -> bool {
        let hard = |effect: &str| matches!(effect, "NoSchedule" | "NoExecute");
        node.known
            && self.keys.iter().all(|key| node.labels.contains_key(key))
            && (!self.honors_affinity || node_affinity::matches(pod, node))
            && (!self.honors_taints
                || node.taints.iter().all(|t| !hard(&t.effect) || tolerates(&pod.tolerations, t)))
    }

    /// Whether `other` counts toward this constraint.
    fn matches_pod(&self, pod: &Requirements, other: &Requirements) -> bool {
        // For spreading, an empty selector counts no existing pods.
        self.selector.as_ref().is_some_and(|selector| !client::labels::is_empty(selector))
            && !other.terminating
            && other.namespace == pod.namespace
            && labels_match(self.selector.as_ref(), &other.labels)
    }

    fn min_count(&self) -> i64 {
        if self.domains.len() < self.min_domains {
            0
        } else {
            *self.fewest.get_or_init(|| self.domains.values().copied().min().unwrap_or(0))
        }
    }

    /// Returns the matching pod count in the node's domain, or `None` if the node lacks the topology key.
    fn domain_count(&self, node: &Node) -> Option<i64> {
        node.labels.get(&self.key).map(|domain| self.domains.get(domain).copied().unwrap_or(0))
    }

    /// Returns the penalty for each matching pod, which grows with the number of domains that are scored.
    fn weight(&self, feasible: &[Slot], cluster: &Cluster) -> f64 {
        let nodes = feasible.iter().map(|slot| &cluster.nodes[*slot]);
        let scored = nodes.filter(|node| self.keys.iter().all(|key| node.labels.contains_key(key)));
        let domains: HashSet<&String> = scored.filter_map(|node| node.labels.get(&self.key)).collect();
        (domains.len() as f64 + 2.0).ln()
    }
}

impl Prepared for Spread {
    fn shift(&mut self, moved: &Move<'_>) {
        for constraint in &mut self.hard {
            if constraint.matches_pod(moved.incoming, moved.other)
                && constraint.counts(moved.incoming, moved.node)
                && let Some(domain) = moved.node.labels.get(&constraint.key)
            {
                *constraint.domains.entry(domain.clone()).or_insert(0) += moved.by;
                constraint.fewest.take();
            }
        }
    }

    fn filter(&self, node: &Node, _cluster: &Cluster) -> Option<Reason> {
        for constraint in &self.hard {
            let Some(here) = constraint.domain_count(node) else {
                return Some(Reason::unresolvable(
                    "node(s) didn't match pod topology spread constraints (missing required label)",
                ));
            };
            if here + constraint.counts_itself - constraint.min_count() > constraint.max_skew {
                return Some(Reason::resolvable("node(s) didn't match pod topology spread constraints"));
            }
        }
        None
    }

    fn score(&self, feasible: &[Slot], cluster: &Cluster) -> Option<Vec<i64>> {
        if self.soft.is_empty() {
            return None;
        }
        let weights: Vec<f64> = self.soft.iter().map(|c| c.weight(feasible, cluster)).collect();
        // A node that lacks a topology key gets the lowest score.
        let raw_score = |slot: &Slot| -> Option<i64> {
            let terms = self.soft.iter().zip(&weights);
            let penalties = terms.map(|(c, weight)| {
                Some(c.domain_count(&cluster.nodes[*slot])? as f64 * weight + (c.max_skew - 1) as f64)
            });
            Some(penalties.sum::<Option<f64>>()?.round() as i64)
        };
        let raw_scores: Vec<Option<i64>> = feasible.iter().map(raw_score).collect();
        let min = raw_scores.iter().flatten().copied().min().unwrap_or(0);
        let max = raw_scores.iter().flatten().copied().max().unwrap_or(0);
        let score = |raw_score: Option<i64>| match raw_score {
            None => 0,
            Some(_) if max == 0 => SCORE_MAX,
            Some(raw_score) => SCORE_MAX * (max + min - raw_score) / max,
        };
        Some(raw_scores.into_iter().map(score).collect())
    }
}
