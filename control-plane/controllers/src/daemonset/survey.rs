//! Tracks which nodes a DaemonSet reconcile must examine. Performs no I/O.
//!
//! Most nodes are *settled*: they have exactly one pod, which is available. They are only counted until the
//! node or one of its pods changes, so the cost of an update step is independent of cluster size.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use client::{labels, refs};
use jiff::Timestamp;
use k8s_openapi::api::{apps::v1::DaemonSet, core::v1::Node};

use super::plan::{self, SettledCounts};
use crate::{
    limits,
    pods::{self, Pod},
};

/// Tracks which nodes the next reconcile must examine, for one generation of a DaemonSet.
pub(super) struct Survey {
    /// The DaemonSet's UID, generation and revision hash.
    basis: (String, Option<i64>, String),
    /// Nodes that need no planning, grouped by their pod's revision hash.
    settled: BTreeMap<String, BTreeSet<String>>,
    /// Nodes to examine in the next reconcile.
    open: BTreeSet<String>,
    /// The number of recently deleted failed pods and the time of the last deletion, by node.
    failures: BTreeMap<String, (u32, Timestamp)>,
    /// The number of reconciles that failed to create a pod.
    pub(super) failed_creations: usize,
}

/// The nodes and pods from which a DaemonSet reconcile is planned.
#[derive(Default)]
pub(super) struct PlanInputs {
    /// The examined nodes, sorted by name.
    pub(super) nodes: Vec<Arc<Node>>,
    /// The pods on the examined nodes and on deleted nodes.
    pub(super) pods: Vec<Arc<Pod>>,
    /// All other nodes.
    pub(super) rest: SettledCounts,
    /// The hashes of the revisions that still have pods.
    pub(super) live: BTreeSet<String>,
}

/// A node, if it exists, and the DaemonSet's pods on that node.
pub(super) type Observed = (Option<Arc<Node>>, Vec<Arc<Pod>>);

impl Survey {
    /// Creates the initial state, in which the next reconcile must examine all `nodes`.
    pub(super) fn new(set: &DaemonSet, hash: &str, nodes: BTreeSet<String>) -> Self {
        Self {
            basis: basis(set, hash),
            settled: BTreeMap::new(),
            open: nodes,
            failures: BTreeMap::new(),
            failed_creations: 0,
        }
    }

    /// Returns whether this state was built for the DaemonSet's current UID, generation and revision.
    pub(super) fn is_of(&self, set: &DaemonSet, hash: &str) -> bool {
        self.basis == basis(set, hash)
    }

    /// Marks a node for examination after it or one of its pods changed.
    pub(super) fn reopen(&mut self, node: &str) {
        self.settled.retain(|_, nodes| {
            nodes.remove(node);
            !nodes.is_empty()
        });
        self.open.insert(node.to_owned());
    }

    /// Returns how long a failed pod must stay, so that a node that rejects pods does not cause a flood of
    /// replacements. If it may be deleted now, extends the node's backoff and returns `None`.
    pub(super) fn back_off(&mut self, node: &str, now: Timestamp) -> Option<Duration> {
        let (count, last) = self.failures.get(node).copied().unwrap_or((0, now));
        let wait = limits::FAILED_DAEMON_BACKOFF
            .delay(count)
            .saturating_sub(now.duration_since(last).unsigned_abs());
        if count > 0 && !wait.is_zero() {
            return Some(wait);
        }
        self.failures.insert(node.to_owned(), (count.saturating_add(1), now));
        None
    }

    /// Rotates the list of nodes that need a pod after each failure. Creation stops at the first
    /// rejection, so a fixed order would starve the nodes after one whose pod is always rejected.
    pub(super) fn rotate(&self, nodes: &mut [String]) {
        // A prime above any number of nodes, so that every position gets its turn.
        const STRIDE: usize = 1_000_003;
        nodes.rotate_left(self.failed_creations.wrapping_mul(STRIDE) % nodes.len().max(1));
    }

    /// Examines the nodes that are marked for examination (`open`), and as many nodes with outdated pods as
    /// the next update step allows. Nodes that the plan may act on stay marked, so that they are examined
    /// again after the writes.
    pub(super) fn examine(
        &mut self,
        set: &DaemonSet,
        now: Timestamp,
        observe: impl Fn(&str) -> Observed,
    ) -> PlanInputs {
        self.failures
            .retain(|_, (_, last)| now.duration_since(*last).unsigned_abs() < limits::FAILED_DAEMON_WINDOW);
        let (tolerations, mut open) = (plan::tolerations(set), BTreeMap::new());
        for name in std::mem::take(&mut self.open) {
            let (node, own) = observe(&name);
            let may_run = node.as_ref().is_some_and(|node| plan::fits(set, &tolerations, node).may_run);
            match own.as_slice() {
                [] if !may_run => {}
                [pod] if may_run && is_serving(set, pod, now) => {
                    let current = self.basis.2.as_str();
                    let hash = if plan::is_current(set, current, pod) { current } else { plan::hash_of(pod) };
                    self.settled.entry(hash.to_owned()).or_default().insert(name);
                }
                _ => drop(open.insert(name, (node, own))),
            }
        }
        let nodes = open.len() + self.settled.values().map(BTreeSet::len).sum::<usize>();
        let next = plan::update_bounds(set, nodes).map_or(0, |(unavailable, surge)| unavailable.max(surge));
        let outdated =
            self.settled.iter().filter(|(hash, _)| **hash != self.basis.2).flat_map(|(_, nodes)| nodes);
        let outdated: Vec<String> = outdated.take(next.min(limits::BURST_DAEMON_PODS)).cloned().collect();
        for name in outdated {
            self.reopen(&name);
            let observed = observe(&name);
            open.insert(name, observed);
        }

        let mut examined = PlanInputs::default();
        for (name, (node, own)) in open {
            self.open.insert(name);
            examined.nodes.extend(node);
            examined.pods.extend(own);
        }
        examined.rest.nodes = self.settled.values().map(BTreeSet::len).sum();
        examined.rest.updated = self.settled.get(&self.basis.2).map_or(0, BTreeSet::len);
        let of_open = examined.pods.iter().map(|pod| plan::hash_of(pod).to_owned());
        examined.live = self.settled.keys().cloned().chain(of_open).collect();
        examined
    }
}

fn basis(set: &DaemonSet, hash: &str) -> (String, Option<i64>, String) {
    (refs::uid(set).to_owned(), set.metadata.generation, hash.to_owned())
}

/// Returns whether the pod is available and will remain owned by the DaemonSet.
fn is_serving(set: &DaemonSet, pod: &Pod, now: Timestamp) -> bool {
    pods::is_active(pod)
        && pods::is_available(pod, set.spec.min_ready_seconds.unwrap_or(0), now)
        && labels::matches(&set.spec.selector, pod.labels())
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use serde_json::json;

    use super::*;

    fn pod(node: &str, hash: &str, ready: &str) -> Arc<Pod> {
        let pod = json!({
            "metadata": {"name": format!("{node}-{hash}"), "labels": {"controller-revision-hash": hash}},
            "spec": {"nodeName": node},
            "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": ready}]}
        });
        Arc::new(serde_json::from_value(pod).unwrap())
    }

    #[test]
    fn incremental_plan_matches_a_full_scan() {
        for (unavailable, surge) in [(1, 0), (3, 0), (0, 2)] {
            let set: DaemonSet = serde_json::from_value(json!({"spec": {"selector": {}, "template": {},
                "updateStrategy": {"rollingUpdate": {"maxUnavailable": unavailable, "maxSurge": surge}}}}))
            .unwrap();
            let mut all: BTreeMap<String, Observed> = BTreeMap::new();
            for name in (10..60).map(|number| format!("n{number}")) {
                let node = serde_json::from_value(json!({"metadata": {"name": name}})).unwrap();
                all.insert(name.clone(), (Some(Arc::new(node)), vec![pod(&name, "old", "True")]));
            }
            let (mut survey, now) = (Survey::new(&set, "new", all.keys().cloned().collect()), Timestamp::MAX);
            let mut status = None;
            for step in 0..200 {
                let lookups = Cell::new(0);
                let examined = survey.examine(&set, now, |name| {
                    lookups.set(lookups.get() + 1);
                    all[name].clone()
                });
                assert!(step == 0 || lookups.get() <= 12, "{} nodes in step {step}", lookups.get());
                let plan = plan::plan(&set, &examined.nodes, &examined.pods, examined.rest, "new", now);
                let nodes: Vec<_> = all.values().filter_map(|(node, _)| node.clone()).collect();
                let every: Vec<_> = all.values().flat_map(|(_, own)| own.clone()).collect();
                let whole = plan::plan(&set, &nodes, &every, SettledCounts::default(), "new", now);
                assert_eq!((&plan.create, &plan.delete), (&whole.create, &whole.delete), "step {step}");
                assert_eq!(plan.status, whole.status, "step {step}");

                for (name, (_, own)) in &mut all {
                    let before = own.clone();
                    own.retain(|pod| !plan.delete.contains(pod));
                    own.iter_mut()
                        .filter(|one| !pods::is_ready(one))
                        .for_each(|one| *one = pod(name, "new", "True"));
                    own.extend(plan.create.contains(name).then(|| pod(name, "new", "False")));
                    if *own != before {
                        survey.reopen(name);
                    }
                }
                status = Some(plan.status);
            }
            assert_eq!(status.unwrap().updated_number_scheduled, Some(50));
        }
    }

    #[test]
    fn deletions_of_failed_pods_back_off_on_each_node() {
        let set = DaemonSet::default();
        let mut survey = Survey::new(&set, "new", BTreeSet::new());
        let steps =
            [("a", 0, 0), ("a", 0, 1), ("b", 0, 0), ("a", 1, 0), ("a", 1, 2), ("a", 2000, 0), ("a", 2000, 1)];
        for (node, now_s, wait_s) in steps {
            let now = Timestamp::from_second(now_s).unwrap();
            survey.examine(&set, now, |_| (None, Vec::new()));
            assert_eq!(survey.back_off(node, now).unwrap_or_default().as_secs(), wait_s, "{node} at {now_s}");
        }
    }
}
