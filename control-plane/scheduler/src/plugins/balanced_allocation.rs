//! NodeResourcesBalancedAllocation: prefers nodes on which the pod improves the balance of resource
//! utilization.

use super::{Local, SCORE_MAX};
use crate::{cluster::Node, pod::Requirements};

/// The arguments of the NodeResourcesBalancedAllocation plugin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BalancedAllocation {
    /// The resources whose utilization is balanced.
    pub resources: Vec<String>,
}

impl Default for BalancedAllocation {
    fn default() -> Self {
        Self { resources: vec!["cpu".to_owned(), "memory".to_owned()] }
    }
}

impl Local for BalancedAllocation {
    fn reads_only_local_class(&self) -> bool {
        true
    }

    fn score(&self, pod: &Requirements, node: &Node) -> Option<i64> {
        if self.resources.iter().all(|name| pod.requests.get(name) == 0) {
            return None;
        }
        let shares = self.resources.iter().filter_map(|name| {
            let (after, all) = pod.requests.share_after(&node.requested, &node.allocatable, name)?;
            Some((node.requested.get(name).min(all) as f64 / all as f64, after as f64 / all as f64))
        });
        let (before, after): (Vec<f64>, Vec<f64>) = shares.unzip();
        // As in kube-scheduler, a node scores 75 if the pod leaves the balance of its resource utilization
        // unchanged.
        Some(SCORE_MAX / 2 + (SCORE_MAX / 2 + balance(&after) - balance(&before)) / 2)
    }
}

/// Scores how evenly a node's resources are utilized: [`SCORE_MAX`] if utilization is equal, and less as the
/// standard deviation grows.
fn balance(shares: &[f64]) -> i64 {
    let deviation = match shares {
        [] | [_] => 0.0,
        [a, b] => (a - b).abs() / 2.0,
        _ => {
            let count = shares.len() as f64;
            let mean = shares.iter().sum::<f64>() / count;
            (shares.iter().map(|share| (share - mean).powi(2)).sum::<f64>() / count).sqrt()
        }
    };
    ((1.0 - deviation) * SCORE_MAX as f64) as i64
}
