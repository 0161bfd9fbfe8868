//! NodeResourcesFit: checks that a node has enough free resources. By default, it prefers the least allocated
//! nodes.

use super::{Local, Reason, SCORE_MAX};
use crate::{cluster::Node, pod::Requirements};

/// The scoring strategy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Strategy {
    /// Prefers nodes with lower utilization.
    LeastAllocated,
    /// Prefers nodes with higher utilization (bin packing).
    MostAllocated,
    /// Interpolates between `(utilization in percent, score)` points, sorted by utilization. Scores range
    /// from 0 to [`SCORE_MAX`].
    RequestedToCapacityRatio(Vec<(i64, i64)>),
}

/// The arguments of the NodeResourcesFit plugin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResourcesFit {
    /// The scoring strategy.
    pub strategy: Strategy,
    /// The resources that are scored, with their weights.
    pub resources: Vec<(String, i64)>,
    /// Extended resources that the filter ignores because they are managed elsewhere.
    pub ignored: Vec<String>,
    /// Domain prefixes of extended resources that the filter ignores.
    pub ignored_groups: Vec<String>,
}

impl Default for ResourcesFit {
    fn default() -> Self {
        let resources = vec![("cpu".to_owned(), 1), ("memory".to_owned(), 1)];
        Self {
            strategy: Strategy::LeastAllocated,
            resources,
            ignored: Vec::new(),
            ignored_groups: Vec::new(),
        }
    }
}

impl ResourcesFit {
    fn is_ignored(&self, name: &str) -> bool {
        name.split_once('/').is_some_and(|(group, _)| {
            self.ignored.iter().any(|one| one == name) || self.ignored_groups.iter().any(|one| one == group)
        })
    }
}

impl Local for ResourcesFit {
    fn reads_only_local_class(&self) -> bool {
        true
    }

    fn filter(&self, pod: &Requirements, node: &Node, reasons: &mut Vec<Reason>) {
        let pods = i64::try_from(node.pods.len()).unwrap_or(i64::MAX);
        if pods + 1 > node.pods_max {
            reasons.push(Reason::resolvable("Too many pods"));
        }
        let extended = pod.requests.extended.keys().map(String::as_str);
        // DynamicResources handles resources provided by a DeviceClass.
        let extended = extended.filter(|name| !self.is_ignored(name) && node.provider_of(name).is_none());
        for name in ["cpu", "memory", "ephemeral-storage"].into_iter().chain(extended) {
            if reasons.len() >= crate::limits::INSUFFICIENT_REASONS_MAX {
                return;
            }
            let (request, all) = (pod.requests.get(name), node.allocatable.get(name));
            if request > 0 && request > all - node.requested.get(name) {
                // Preemption cannot help if the request exceeds the node's allocatable amount.
                reasons.push(Reason {
                    text: format!("Insufficient {name}").into(),
                    is_resolvable: request <= all,
                });
            }
        }
    }

    fn score(&self, pod: &Requirements, node: &Node) -> Option<i64> {
        let (mut sum, mut weights) = (0, 0);
        for (name, weight) in &self.resources {
            let Some((used, all)) = pod.scored.share_after(&node.scored, &node.allocatable, name) else {
                continue;
            };
            let percent = |part: i64| {
                i64::try_from(i128::from(part) * i128::from(SCORE_MAX) / i128::from(all)).unwrap_or(0)
            };
            let score = match &self.strategy {
                Strategy::LeastAllocated => percent(all - used),
                Strategy::MostAllocated => percent(used),
                Strategy::RequestedToCapacityRatio(shape) => match interpolate(shape, percent(used)) {
                    // As in kube-scheduler, a zero score is excluded from the mean.
                    0 => continue,
                    score => score,
                },
            };
            sum += score * weight;
            weights += weight;
        }
        if matches!(self.strategy, Strategy::RequestedToCapacityRatio(_)) {
            // Only this strategy rounds the mean to the nearest integer.
            sum += weights / 2;
        }
        Some(sum.checked_div(weights).unwrap_or(0))
    }
}

/// Interpolates linearly between the points of `shape`, clamping at both ends.
fn interpolate(shape: &[(i64, i64)], x: i64) -> i64 {
    let next = shape.partition_point(|point| point.0 < x);
    match (shape[..next].last(), shape.get(next)) {
        (Some(a), Some(b)) => a.1 + (b.1 - a.1) * (x - a.0) / (b.0 - a.0),
        (Some(only), None) | (None, Some(only)) => only.1,
        (None, None) => 0,
    }
}
