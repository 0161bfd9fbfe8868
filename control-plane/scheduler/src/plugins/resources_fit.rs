//! NodeResourcesFit: what is asked for must be free. By default nodes with more left are preferred.

use super::{Local, Reason, SCORE_MAX};
use crate::{cluster::Node, pod::Requirements};

/// Which nodes are preferred.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Strategy {
    /// The emptier ones.
    LeastAllocated,
    /// The fuller ones: bin packing.
    MostAllocated,
    /// As a line through these points says: percent in use, rising, and the score there from 0 to [`SCORE_MAX`].
    RequestedToCapacityRatio(Vec<(i64, i64)>),
}

/// The settings of the plugin NodeResourcesFit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResourcesFit {
    /// Which nodes are preferred.
    pub strategy: Strategy,
    /// The resources that are scored, with their weights.
    pub resources: Vec<(String, i64)>,
    /// Extended resources that somebody else accounts for.
    pub ignored: Vec<String>,
    /// Domains of such resources.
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
        // DynamicResources counts what a DeviceClass provides.
        let extended = extended.filter(|name| !self.is_ignored(name) && node.provider_of(name).is_none());
        for name in ["cpu", "memory", "ephemeral-storage"].into_iter().chain(extended) {
            if reasons.len() >= crate::limits::INSUFFICIENT_REASONS_MAX {
                return;
            }
            let (asked, all) = (pod.requests.get(name), node.allocatable.get(name));
            if asked > 0 && asked > all - node.requested.get(name) {
                // More than the node ever has: nobody needs to go for that.
                reasons.push(Reason {
                    text: format!("Insufficient {name}").into(),
                    is_resolvable: asked <= all,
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
                Strategy::RequestedToCapacityRatio(shape) => match along(shape, percent(used)) {
                    // As in kube-scheduler, such a resource does not lower the mean.
                    0 => continue,
                    score => score,
                },
            };
            sum += score * weight;
            weights += weight;
        }
        Some(sum.checked_div(weights).unwrap_or(0))
    }
}

/// The height of a line through points; it is flat before the first and behind the last.
fn along(shape: &[(i64, i64)], x: i64) -> i64 {
    let next = shape.partition_point(|point| point.0 < x);
    match (shape[..next].last(), shape.get(next)) {
        (Some(a), Some(b)) => a.1 + (b.1 - a.1) * (x - a.0) / (b.0 - a.0),
        (Some(only), None) | (None, Some(only)) => only.1,
        (None, None) => 0,
    }
}
