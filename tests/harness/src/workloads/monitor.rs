//! Passes observations from the watches, the workloads and the caller to the invariant checks, and collects
//! the findings.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::workloads::{
    RunningPod,
    invariants::{
        Verdict,
        addresses::{self, SharedPodAddresses},
        budget::Budget,
        evictions::Evictions,
        history::{self, History},
        jobs::Jobs,
        liveness::{FaultFreeClock, Isolation},
        owners::Owners,
        quota,
        reads::Increments,
        runtimes::Runtimes,
    },
    limits,
    manifests::{CONFIG_MAP, GUARDED, JOB_APP, Kind, NODE, POD, QUOTA_NAMESPACE, SERVICES},
    object::{Object, View},
};

/// An invariant violation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{check} at {at:.1?}: {detail}")]
pub struct Finding {
    /// The name of the check, as `docs/testing.md` lists it.
    pub check: &'static str,
    /// The time of detection, relative to the start of the run.
    pub at: Duration,
    /// A description of the violation.
    pub detail: String,
}

/// A handle for reporting faults and node state, and for reading findings. Cheap to clone.
#[derive(Clone)]
pub struct Monitor {
    begin: Instant,
    state: Arc<Mutex<State>>,
}

impl Monitor {
    pub(crate) fn new() -> Self {
        Self { begin: Instant::now(), state: Arc::default() }
    }

    /// Reports all pods with a running container on a node, or no pods if the machine is off. Call this about
    /// once per second even if nothing changed, because a pod running twice is detected only when the older
    /// instance is reported again.
    pub fn running(&self, node: &str, pods: &[RunningPod]) {
        let state = &mut *self.state();
        let verdict = state.runtimes.report(node, pods, state.now);
        state.verify("runs-twice", verdict);
    }

    /// Reports the start or end of a fault. Faults may overlap. The cluster need not make progress while one
    /// is active.
    pub fn disturbed(&self, begins: bool) {
        let state = &mut *self.state();
        state.calm.disturbed(begins, state.now);
    }

    /// Sets whether a node is powered off in an otherwise healthy cluster. If so, it must be removed from the
    /// endpoints.
    pub fn node_dead(&self, node: &str, is_dead: bool) {
        let state = &mut *self.state();
        match is_dead {
            true => state.dead_nodes.insert(node.to_owned(), state.now),
            false => state.dead_nodes.remove(node),
        };
    }

    /// Sets whether a running server is partitioned from its peers but not from its clients. If so, it must
    /// close its watches.
    pub fn isolated(&self, server: usize, is_isolated: bool) {
        let state = &mut *self.state();
        match is_isolated {
            true => state.isolation.isolated.insert(server, state.now),
            false => state.isolation.isolated.remove(&server),
        };
    }

    /// Adds a finding.
    pub fn report(&self, check: &'static str, detail: String) {
        self.state().verify(check, Err(detail));
    }

    /// Increments a coverage counter.
    pub fn count(&self, what: &'static str) {
        self.state().count(what);
    }

    /// The findings so far, oldest first.
    pub fn findings(&self) -> Vec<Finding> {
        self.state().findings.clone()
    }

    /// Returns the `leaseTransitions` of each Lease in `kube-system`. The values are at most ten seconds old
    /// if a server is reachable.
    pub fn terms(&self) -> BTreeMap<String, i64> {
        self.state().terms.clone()
    }

    /// Returns the time since the start of the run.
    pub fn now(&self) -> Duration {
        self.begin.elapsed()
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        state.now = state.now.max(self.now());
        state
    }
}

/// The type of a watch event.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change {
    Added,
    Modified,
    Deleted,
}

#[derive(Default)]
pub(crate) struct State {
    pub now: Duration,
    pub findings: Vec<Finding>,
    pub counts: BTreeMap<&'static str, u64>,
    pub digest: DefaultHasher,
    /// The condition that each workload is waiting for.
    pub waiting: BTreeMap<&'static str, String>,
    pub terms: BTreeMap<String, i64>,
    /// The failure time of each dead node whose endpoints have not been checked yet.
    pub dead_nodes: BTreeMap<String, Duration>,
    pub calm: FaultFreeClock,
    pub isolation: Isolation,
    pub history: History,
    pub increments: Increments,
    pub runtimes: Runtimes,
    pub jobs: Jobs,
    pub owners: Owners,
    budget: Budget,
    evictions: Evictions,
    pod_addresses: SharedPodAddresses,
    views: BTreeMap<&'static str, View>,
    findings_by_check: BTreeMap<&'static str, u64>,
}

impl State {
    pub fn verify(&mut self, check: &'static str, verdict: Verdict) {
        let Err(detail) = verdict else { return };
        if self.findings.iter().any(|finding| finding.detail == detail) {
            return;
        }
        let count = self.findings_by_check.entry(check).or_default();
        *count += 1;
        if *count <= limits::FINDINGS_PER_CHECK_MAX {
            self.findings.push(Finding { check, at: self.now, detail });
        }
    }

    pub fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    /// Runs the time-based checks.
    pub fn tick(&mut self) {
        let verdict = self.isolation.verify(self.now);
        self.verify("watch-silent", verdict);
        let pods = self.views.entry(POD.plural).or_default();
        let verdict = self.pod_addresses.verify(pods, self.calm.elapsed(self.now));
        self.verify("address", verdict);
    }

    /// Handles a list that starts or restarts a watch. Changes since the previous event are unknown.
    pub fn listed(&mut self, kind: Kind, revision: u64, items: Vec<Object>) {
        let view: View = items.into_iter().map(|item| (item.metadata.uid.clone(), item)).collect();
        let before = self.views.remove(kind.plural).unwrap_or_default();
        for old in before.values().filter(|old| !view.contains_key(&old.metadata.uid)) {
            self.check(kind, Some(old), old, true, &view);
        }
        for new in view.values() {
            self.check(kind, Some(new), new, false, &view);
        }
        if kind == POD {
            self.jobs.pods_listed(revision);
            self.budget = Budget::default();
        }
        self.views.insert(kind.plural, view);
    }

    /// Handles an event from a watch that was at revision `position`.
    pub fn changed(&mut self, kind: Kind, change: Change, new: &Object, position: u64) {
        self.count("watch events");
        (self.now, &new.metadata.name, new.metadata.revision).hash(&mut self.digest);
        let mut view = self.views.remove(kind.plural).unwrap_or_default();
        let old = match change {
            Change::Deleted => view.remove(&new.metadata.uid),
            Change::Added | Change::Modified => view.insert(new.metadata.uid.clone(), new.clone()),
        };
        let verdict = history::follows(old.as_ref(), new, change == Change::Added, position);
        self.verify("watch", verdict.map_err(|why| format!("{}: {why}", kind.plural)));
        self.check(kind, old.as_ref(), new, change == Change::Deleted, &view);
        self.views.insert(kind.plural, view);
        if kind == POD {
            let verdict = self.jobs.pods_passed(new.metadata.revision);
            self.verify("job", verdict);
        }
    }

    pub fn digest(&self) -> u64 {
        self.digest.finish()
    }

    fn check(&mut self, kind: Kind, old: Option<&Object>, new: &Object, is_gone: bool, view: &View) {
        if kind == POD {
            self.check_pod(old, new, view);
        } else if kind == CONFIG_MAP {
            if is_gone {
                let verdict = self.owners.removed(new);
                self.verify("owned", verdict);
            }
        } else if !is_gone {
            self.verify("address", addresses::verify(new, view));
        }
        if kind == NODE {
            if new.is_tainted() && old.is_some_and(|old| !old.is_tainted()) {
                self.count("nodes tainted");
                let verdict =
                    self.evictions.tainted(new, self.history.not_before(new.metadata.revision), self.now);
                self.verify("eviction-rate", verdict);
            }
            self.evictions.nodes_changed(view, self.now);
        }
    }

    fn check_pod(&mut self, old: Option<&Object>, new: &Object, pods: &View) {
        if old.is_none() {
            self.count("pods created");
        }
        if new.metadata.namespace == QUOTA_NAMESPACE {
            self.verify("quota", quota::verify(pods));
        }
        match new.label("app") {
            GUARDED => {
                let verdict = self.budget.changed(old, new, pods);
                self.verify("budget", verdict);
            }
            JOB_APP if new.status.phase == "Succeeded" => {
                self.jobs.pod_succeeded(new);
                self.runtimes.succeeded(&new.metadata.uid, self.now);
            }
            app if app == SERVICES[0] && old.is_none() => {
                let verdict = self.owners.steady_pod_added(new);
                self.verify("owned", verdict);
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::workloads::{manifests::SERVICE, object::example};

    #[test]
    fn events_and_lists_reach_the_checks() {
        let mut state = State::default();
        let service = |name| example(name, 2, json!({"spec": {"clusterIP": "10.96.0.5"}}));
        state.changed(SERVICE, Change::Added, &service("a"), 1);
        state.listed(SERVICE, 3, vec![service("b")]);
        assert!(state.findings.is_empty(), "the address was free again: {:?}", state.findings);
        state.changed(SERVICE, Change::Added, &service("c"), 1);

        state.owners.protected.insert("child".into());
        state.changed(CONFIG_MAP, Change::Added, &example("child", 4, json!({})), 1);
        state.listed(CONFIG_MAP, 5, Vec::new());

        for name in ["a", "b", "c", "d"] {
            state.changed(
                POD,
                Change::Added,
                &example(name, 6, json!({"metadata": {"namespace": QUOTA_NAMESPACE}})),
                1,
            );
        }
        state.changed(POD, Change::Modified, &example("e", 7, json!({})), 6);
        let checks: Vec<_> = state.findings.iter().map(|finding| finding.check).collect();
        assert_eq!(checks, ["address", "owned", "quota", "watch"]);
    }
}
