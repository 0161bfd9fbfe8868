//! No pod or StatefulSet ordinal runs twice at the same time (invariant N2), according to the nodes'
//! container runtimes.
//!
//! Nodes report at different times, so two pods count as running concurrently only if the older pod is
//! reported again after the newer pod has been reported.

use std::{collections::BTreeMap, time::Duration};

use super::Verdict;
use crate::workloads::{
    limits,
    manifests::{NAMESPACE, STATEFUL_SET},
};

/// A pod that has a running container.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RunningPod {
    /// The pod's namespace.
    pub namespace: String,
    /// The pod's name.
    pub name: String,
    /// The pod's UID.
    pub uid: String,
}

#[derive(Default)]
pub(crate) struct Runtimes {
    reports: u64,
    /// Each node's pods, with the sequence number of the first report that included them.
    nodes: BTreeMap<String, Vec<(RunningPod, u64)>>,
    /// When pods were first seen to have succeeded, by UID.
    succeeded: BTreeMap<String, Duration>,
}

impl Runtimes {
    pub fn report(&mut self, node: &str, pods: &[RunningPod], now: Duration) -> Verdict {
        self.reports += 1;
        let before = self.nodes.get(node).map_or(&[][..], Vec::as_slice);
        let since =
            |pod: &RunningPod| before.iter().find(|(old, _)| old == pod).map_or(self.reports, |old| old.1);
        let pods: Vec<_> = pods.iter().map(|pod| (pod.clone(), since(pod))).collect();
        let verdict = pods.iter().try_for_each(|(pod, since)| self.verify(node, pod, *since, now));
        self.nodes.insert(node.to_owned(), pods);
        verdict
    }

    pub fn succeeded(&mut self, uid: &str, now: Duration) {
        self.succeeded.retain(|_, at| *at + limits::SUCCEEDED_MEMORY > now);
        self.succeeded.entry(uid.to_owned()).or_insert(now);
    }

    /// Iterates over all running pods, each with its node and the number of the first report that listed it.
    pub fn all(&self) -> impl Iterator<Item = (&String, &RunningPod, u64)> {
        self.nodes.iter().flat_map(|(node, pods)| pods.iter().map(move |(pod, since)| (node, pod, *since)))
    }

    fn verify(&self, node: &str, pod: &RunningPod, since: u64, now: Duration) -> Verdict {
        if let Some(at) = self.succeeded.get(&pod.uid).filter(|at| **at + limits::REPORT_AGE_MAX < now) {
            return Err(format!("{pod:?} runs on {node}, although it had succeeded at {at:.1?}"));
        }
        let is_ordinal = pod.namespace == NAMESPACE && pod.name.starts_with(STATEFUL_SET);
        for (other_node, other, other_since) in self.all() {
            let is_itself = other_node == node && other.uid == pod.uid;
            let is_twin =
                other.uid == pod.uid || is_ordinal && other.namespace == NAMESPACE && other.name == pod.name;
            if is_twin && !is_itself && since <= other_since {
                return Err(format!(
                    "{pod:?} still runs on {node}, and {other:?} has started on {other_node}"
                ));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(name: &str, uid: &str) -> [RunningPod; 1] {
        [RunningPod { namespace: NAMESPACE.into(), name: name.into(), uid: uid.into() }]
    }

    #[test]
    fn a_pod_or_ordinal_on_two_nodes_is_found_once_the_first_is_confirmed() {
        for (first, second) in [(pod("db-0", "1"), pod("db-0", "2")), (pod("web", "1"), pod("web", "1"))] {
            let mut runtimes = Runtimes::default();
            runtimes.report("a", &first, Duration::ZERO).unwrap();
            runtimes.report("b", &second, Duration::ZERO).unwrap();
            runtimes.report("b", &second, Duration::ZERO).unwrap();
            assert!(runtimes.report("a", &first, Duration::ZERO).is_err());
        }
    }

    #[test]
    fn an_ordinal_may_move() {
        let mut runtimes = Runtimes::default();
        runtimes.report("a", &pod("db-0", "1"), Duration::ZERO).unwrap();
        runtimes.report("b", &pod("db-0", "2"), Duration::ZERO).unwrap();
        runtimes.report("a", &pod("db-1", "3"), Duration::ZERO).unwrap();
        runtimes.report("b", &pod("db-0", "4"), Duration::ZERO).unwrap();
    }

    #[test]
    fn a_pod_that_has_succeeded_must_not_run_again() {
        let mut runtimes = Runtimes::default();
        runtimes.succeeded("1", Duration::ZERO);
        runtimes.report("a", &pod("job", "1"), Duration::from_secs(1)).unwrap();
        assert!(runtimes.report("a", &pod("job", "1"), Duration::from_secs(60)).is_err());
    }
}
