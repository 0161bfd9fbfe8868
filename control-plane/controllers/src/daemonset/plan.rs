//! Decides which nodes get a pod, which pods are deleted, and how an update proceeds. Performs no I/O.

use std::{collections::BTreeMap, sync::Arc};

use client::refs;
use jiff::Timestamp;
use k8s_openapi::{
    api::{
        apps::v1::{DaemonSet, DaemonSetStatus},
        core::v1::{Node, Toleration},
    },
    apimachinery::pkg::util::intstr::IntOrString,
};

use crate::{
    fit, history, limits,
    pods::{self, Pod, number},
};

/// The pod label that records the DaemonSet's [`template_generation`].
pub(super) const GENERATION_LABEL: &str = "pod-template-generation";
/// The keys and effects of the taints that all DaemonSet pods tolerate.
const TOLERATED: [(&str, &str); 6] = [
    ("node.kubernetes.io/not-ready", "NoExecute"),
    ("node.kubernetes.io/unreachable", "NoExecute"),
    ("node.kubernetes.io/disk-pressure", "NoSchedule"),
    ("node.kubernetes.io/memory-pressure", "NoSchedule"),
    ("node.kubernetes.io/pid-pressure", "NoSchedule"),
    ("node.kubernetes.io/unschedulable", "NoSchedule"),
];
const NETWORK_UNAVAILABLE: &str = "node.kubernetes.io/network-unavailable";

/// The actions for one reconcile of a DaemonSet.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// Nodes that need a pod.
    pub(super) create: Vec<String>,
    pub(super) delete: Vec<Arc<Pod>>,
    /// Terminated pods on eligible nodes. They are deleted subject to their node's backoff.
    pub(super) ended: Vec<Arc<Pod>>,
    pub(super) status: DaemonSetStatus,
}

/// Counts of the nodes that need no planning: each is eligible and has exactly one pod, which is available.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SettledCounts {
    pub(super) nodes: usize,
    /// The number of nodes counted in `nodes` whose pod has the DaemonSet's current revision.
    pub(super) updated: usize,
}

/// Whether a DaemonSet pod can be scheduled on a node, and whether it can keep running there.
pub(super) struct Fit {
    may_stay: bool,
    pub(super) may_run: bool,
}

/// Evaluates a node's eligibility. `tolerations` must come from [`tolerations`].
pub(super) fn fits(set: &DaemonSet, tolerations: &[Toleration], node: &Node) -> Fit {
    let selected = set.spec.template.spec.as_ref().is_none_or(|s| fit::selects(s, node));
    let may_stay = selected && fit::tolerates_all(tolerations, node, &["NoExecute"]);
    Fit { may_stay, may_run: may_stay && fit::tolerates_all(tolerations, node, &["NoSchedule"]) }
}

/// Returns the pod's revision hash, or an empty string.
pub(super) fn hash_of(pod: &Pod) -> &str {
    pod.labels().and_then(|labels| labels.get(history::HASH_LABEL)).map_or("", String::as_str)
}

/// Returns the API server's count of changes to the template.
pub(super) fn template_generation(set: &DaemonSet) -> Option<&String> {
    set.metadata.annotations.as_ref()?.get("deprecated.daemonset.template.generation")
}

/// Returns whether the pod has the current template, whose revision is `hash`. The generation identifies pods
/// whose revision was lost and recreated with another hash.
pub(super) fn is_current(set: &DaemonSet, hash: &str, pod: &Pod) -> bool {
    let generation = pod.labels().and_then(|labels| labels.get(GENERATION_LABEL));
    hash_of(pod) == hash || (generation.is_some() && generation == template_generation(set))
}

/// Returns all tolerations for this DaemonSet's pods.
pub(super) fn tolerations(set: &DaemonSet) -> Vec<Toleration> {
    let spec = set.spec.template.spec.as_ref();
    let mut all = spec.and_then(|s| s.tolerations.clone()).unwrap_or_default();
    let host_network = spec.and_then(|s| s.host_network) == Some(true);
    let extra = host_network.then_some((NETWORK_UNAVAILABLE, "NoSchedule"));
    for (key, effect) in TOLERATED.into_iter().chain(extra) {
        let unlimited = Toleration {
            key: Some(key.to_owned()),
            operator: Some("Exists".to_owned()),
            effect: Some(effect.to_owned()),
            ..Toleration::default()
        };
        // The first matching toleration decides when a pod is evicted, so a time limit must not precede.
        let is_same = |t: &Toleration| {
            (&t.key, &t.operator, &t.effect) == (&unlimited.key, &unlimited.operator, &unlimited.effect)
        };
        if !all.iter().any(is_same) {
            all.push(unlimited.clone());
        }
        all.iter_mut().filter(|t| is_same(t)).for_each(|t| t.toleration_seconds = None);
    }
    all
}

/// Returns the node that a pod is bound to or targets.
pub(super) fn node_of(pod: &Pod) -> &str {
    let bound = pods::node_name(pod);
    if !bound.is_empty() {
        return bound;
    }
    let affinity = pod.spec.as_ref().and_then(|s| s.affinity.as_ref()).and_then(|a| a.node_affinity.as_ref());
    let required = affinity.and_then(|a| a.required_during_scheduling_ignored_during_execution.as_ref());
    let mut fields =
        required.iter().flat_map(|r| &r.node_selector_terms).flat_map(|t| t.match_fields.iter().flatten());
    fields
        .find(|f| f.key == "metadata.name" && f.operator == "In")
        .and_then(|f| f.values.as_ref()?.first())
        .map_or("", String::as_str)
}

/// Returns `maxUnavailable` and `maxSurge` as node counts, or `None` for the `OnDelete` strategy.
pub(super) fn update_bounds(set: &DaemonSet, desired: usize) -> Option<(usize, usize)> {
    let strategy = set.spec.update_strategy.as_ref();
    if strategy.and_then(|s| s.type_.as_deref()) == Some("OnDelete") {
        return None;
    }
    let rolling = strategy.and_then(|s| s.rolling_update.clone()).unwrap_or_default();
    let scaled = |value: Option<IntOrString>, default: usize| match value {
        None => default,
        Some(IntOrString::Int(n)) => usize::try_from(n).unwrap_or(0),
        Some(IntOrString::String(text)) => {
            let percent = text.strip_suffix('%').and_then(|p| p.parse::<usize>().ok()).unwrap_or(0);
            percent.saturating_mul(desired).div_ceil(100)
        }
    };
    let surge = scaled(rolling.max_surge, 0);
    let unavailable = scaled(rolling.max_unavailable, usize::from(surge == 0));
    Some(if surge == 0 && unavailable == 0 { (1, 0) } else { (unavailable, surge) })
}

/// Plans one reconcile. `hash` identifies the current revision.
pub(super) fn plan(
    set: &DaemonSet,
    nodes: &[Arc<Node>],
    all: &[Arc<Pod>],
    rest: SettledCounts,
    hash: &str,
    now: Timestamp,
) -> Plan {
    let min_ready = set.spec.min_ready_seconds.unwrap_or(0);
    let mut by_node: BTreeMap<&str, Vec<Arc<Pod>>> = BTreeMap::new();
    for pod in all.iter().filter(|p| !refs::is_terminating(&***p) || !pods::is_terminal(p)) {
        by_node.entry(node_of(pod)).or_default().push(pod.clone());
    }
    let (mut plan, mut counts) = (Plan::default(), Counts::of(rest));
    let mut rollout = Vec::new();
    let tolerations = tolerations(set);
    let is_new = |p: &Pod| is_current(set, hash, p);
    let surges = update_bounds(set, 1).is_some_and(|(_, surge)| surge > 0);
    for node in nodes {
        let mut own = by_node.remove(refs::name(&**node)).unwrap_or_default();
        let Fit { may_stay, may_run } = fits(set, &tolerations, node);
        own.sort_by_key(|p| {
            (pods::node_name(p).is_empty(), p.metadata.creation_timestamp.clone(), p.metadata.name.clone())
        });
        counts.count_node(may_run, &own, min_ready, now, is_new);
        let (ended, mut own): (Vec<_>, Vec<_>) = own.into_iter().partition(|p| pods::is_terminal(p));
        // Terminated pods are deleted, and replaced once they are gone.
        let replaced_later = !ended.is_empty();
        if may_stay {
            plan.ended.extend(ended)
        } else {
            plan.delete.extend(ended)
        }
        // Without surge, a node never has two pods, even if one of them is terminating.
        let has_room = surges || own.is_empty();
        own.retain(|p| !refs::is_terminating(&**p));
        if !may_stay {
            plan.delete.extend(own);
            continue;
        }
        if own.is_empty() {
            if may_run && has_room && !replaced_later {
                plan.create.push(refs::name(&**node).to_owned());
            }
            continue;
        }
        // Keep the oldest pod, or with surge the oldest current and the oldest outdated one.
        if !surges {
            plan.delete.extend(own.drain(1..));
        }
        let (new, old): (Vec<_>, Vec<_>) = own.into_iter().partition(|p| is_new(p));
        plan.delete.extend(new.iter().skip(1).chain(old.iter().skip(1)).cloned());
        if let Some(old) = old.into_iter().next() {
            rollout.push(Outdated {
                node: refs::name(&**node).to_owned(),
                may_run,
                old,
                new: new.into_iter().next(),
            });
        }
    }
    // An adopted pod without a target node is left to the scheduler.
    by_node.remove("");
    // Delete unbound pods that target deleted nodes. The pod garbage collector handles bound pods.
    let lost = by_node.into_values().flatten();
    plan.delete.extend(lost.filter(|p| pods::node_name(p).is_empty() && !refs::is_terminating(&**p)));
    update(set, rollout, &counts, min_ready, now, &mut plan);
    plan.create.truncate(limits::BURST_DAEMON_PODS);
    plan.delete.truncate(limits::BURST_DAEMON_PODS);
    plan.status = counts.status(set);
    plan
}

/// A node that has an outdated pod.
struct Outdated {
    node: String,
    may_run: bool,
    old: Arc<Pod>,
    new: Option<Arc<Pod>>,
}

/// Replaces outdated pods within the limits of the update strategy.
fn update(
    set: &DaemonSet,
    nodes: Vec<Outdated>,
    counts: &Counts,
    min_ready: i32,
    now: Timestamp,
    plan: &mut Plan,
) {
    let Some((unavailable, surge)) = update_bounds(set, counts.desired) else { return };
    let available = |pod: &Arc<Pod>| pods::is_available(pod, min_ready, now);
    let mut surging = nodes.iter().filter(|node| node.new.is_some()).count();
    let mut missing = counts.desired.saturating_sub(counts.serving);
    let mut spare = (counts.serving + counts.serving_misscheduled).saturating_sub(counts.desired);
    for Outdated { node, may_run, old, new } in nodes {
        match new {
            Some(new) if available(&new) || !pods::is_ready(&old) => plan.delete.push(old),
            Some(_) => {}
            None if !available(&old) => {
                // The old pod is unavailable, so replacing it does not reduce availability.
                if surge > 0 && may_run { plan.create.push(node) } else { plan.delete.push(old) }
            }
            // A replacement could not be scheduled on this node, and would hold up the update.
            None if surge > 0 && !may_run => {
                plan.delete.extend((spare > 0).then_some(old));
                spare = spare.saturating_sub(1);
            }
            None if surge > 0 && surging < surge => {
                surging += 1;
                plan.create.push(node);
            }
            None if surge == 0 && missing < unavailable => {
                missing += 1;
                plan.delete.push(old);
            }
            None => {}
        }
    }
}

#[derive(Default)]
struct Counts {
    desired: usize,
    current: usize,
    misscheduled: usize,
    ready: usize,
    available: usize,
    updated: usize,
    /// Eligible nodes with an available pod that is not terminating.
    serving: usize,
    /// Other nodes with such a pod.
    serving_misscheduled: usize,
}

impl Counts {
    fn of(SettledCounts { nodes, updated }: SettledCounts) -> Self {
        Self {
            desired: nodes,
            current: nodes,
            ready: nodes,
            available: nodes,
            updated,
            serving: nodes,
            ..Self::default()
        }
    }

    fn count_node(
        &mut self,
        may_run: bool,
        own: &[Arc<Pod>],
        min_ready: i32,
        now: Timestamp,
        is_new: impl Fn(&Pod) -> bool,
    ) {
        let serves = own.iter().any(|p| pods::is_active(p) && pods::is_available(p, min_ready, now));
        if !may_run {
            self.misscheduled += usize::from(!own.is_empty());
            self.serving_misscheduled += usize::from(serves);
            return;
        }
        self.desired += 1;
        self.serving += usize::from(serves);
        // The status describes one pod per node. Otherwise, an available old pod and its pending replacement
        // would together look like a finished update.
        let Some(oldest) = own.first() else { return };
        self.current += 1;
        self.ready += usize::from(pods::is_ready(oldest));
        self.available += usize::from(pods::is_available(oldest, min_ready, now));
        self.updated += usize::from(is_new(oldest));
    }

    fn status(&self, set: &DaemonSet) -> DaemonSetStatus {
        let nonzero = |count: usize| Some(number(count)).filter(|n| *n > 0);
        let before = set.status.clone().unwrap_or_default();
        DaemonSetStatus {
            current_number_scheduled: number(self.current),
            desired_number_scheduled: number(self.desired),
            number_misscheduled: number(self.misscheduled),
            number_ready: number(self.ready),
            number_available: nonzero(self.available),
            number_unavailable: nonzero(self.desired.saturating_sub(self.available)),
            updated_number_scheduled: nonzero(self.updated),
            observed_generation: set.metadata.generation,
            collision_count: before.collision_count,
            conditions: before.conditions,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn set(strategy: Value) -> DaemonSet {
        serde_json::from_value(json!({
            "metadata": {"name": "d", "uid": "u"},
            "spec": {"selector": {"matchLabels": {"a": "b"}}, "updateStrategy": strategy,
                     "template": {"spec": {"containers": [], "nodeSelector": {"os": "linux"}}}}
        }))
        .unwrap()
    }

    fn node(name: &str, os: &str, taint: Option<(&str, &str)>) -> Arc<Node> {
        let taints: Vec<Value> =
            taint.iter().map(|(key, effect)| json!({"key": key, "effect": effect})).collect();
        let node = json!({"metadata": {"name": name, "labels": {"os": os}}, "spec": {"taints": taints}});
        Arc::new(serde_json::from_value(node).unwrap())
    }

    fn pod(name: &str, node: &str, hash: &str, ready: bool) -> Arc<Pod> {
        let ready = if ready { "True" } else { "False" };
        Arc::new(
            serde_json::from_value(json!({
                "metadata": {"name": name, "uid": name, "labels": {"controller-revision-hash": hash}},
                "spec": {"nodeName": node, "containers": []},
                "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": ready}]}
            }))
            .unwrap(),
        )
    }

    fn check(strategy: Value, nodes: &[Arc<Node>], pods: &[Arc<Pod>]) -> (Vec<String>, Vec<String>) {
        let plan = plan(&set(strategy), nodes, pods, SettledCounts::default(), "new", Timestamp::UNIX_EPOCH);
        (plan.create, plan.delete.iter().map(|p| p.metadata.name.clone().unwrap()).collect())
    }

    #[test]
    fn every_node_that_fits_has_one_pod() {
        let nodes = [
            node("a", "linux", None),
            node("b", "other", None),
            node("c", "linux", Some(("mine", "NoSchedule"))),
            node("d", "linux", Some(("node.kubernetes.io/unreachable", "NoExecute"))),
            node("e", "linux", Some(("mine", "NoExecute"))),
        ];
        let (create, delete) = check(json!(null), &nodes, &[]);
        assert_eq!((create, delete), (vec!["a".to_owned(), "d".to_owned()], vec![]));
        let pods = [
            pod("b1", "b", "new", true),
            pod("c1", "c", "new", true),
            pod("e1", "e", "new", true),
            pod("a1", "a", "new", true),
            pod("a2", "a", "new", true),
            pod("unscheduled", "", "new", false),
        ];
        let (create, delete) = check(json!(null), &nodes, &pods);
        assert_eq!(
            (create, delete),
            (vec!["d".to_owned()], vec!["a2".to_owned(), "b1".to_owned(), "e1".to_owned()])
        );
    }

    #[test]
    fn an_update_keeps_within_its_bounds() {
        let nodes: Vec<_> = ["a", "b", "c"].map(|n| node(n, "linux", None)).into();
        let old =
            |ready| [pod("1", "a", "old", true), pod("2", "b", "old", true), pod("3", "c", "old", ready)];
        let rolling = |unavailable: i32, surge: i32| json!({"rollingUpdate": {"maxUnavailable": unavailable, "maxSurge": surge}});
        let names = |names: &[&str]| names.iter().map(|n| (*n).to_owned()).collect::<Vec<_>>();
        assert_eq!(check(rolling(1, 0), &nodes, &old(true)), (vec![], names(&["1"])));
        assert_eq!(check(rolling(1, 0), &nodes, &old(false)), (vec![], names(&["3"])));
        assert_eq!(check(rolling(2, 0), &nodes, &old(true)), (vec![], names(&["1", "2"])));
        assert_eq!(check(rolling(0, 1), &nodes, &old(true)), (names(&["a"]), vec![]));
        assert_eq!(check(json!({"type": "OnDelete"}), &nodes, &old(false)), (vec![], vec![]));
        let mut surged = old(true).to_vec();
        surged.push(pod("4", "a", "new", true));
        assert_eq!(check(rolling(0, 1), &nodes, &surged), (vec![], names(&["1"])));
    }

    fn surge() -> Value {
        json!({"rollingUpdate": {"maxUnavailable": 0, "maxSurge": 1}})
    }

    #[test]
    fn a_node_is_not_updated_while_it_has_its_old_pod() {
        let (nodes, pods) =
            ([node("a", "linux", None)], [pod("1", "a", "old", true), pod("2", "a", "new", false)]);
        let status =
            plan(&set(surge()), &nodes, &pods, SettledCounts::default(), "new", Timestamp::MAX).status;
        assert_eq!((status.number_available, status.updated_number_scheduled), (Some(1), None));
    }

    #[test]
    fn surge_decides_which_pods_share_a_node() {
        let mut terminating = pod("1", "a", "new", true);
        Arc::make_mut(&mut terminating).metadata.deletion_timestamp = Some(client::clock::time());
        let old = |ready| pod("1", "a", "old", ready);
        let (new, taint) = (pod("2", "a", "new", false), Some(("mine", "NoSchedule")));
        // Each case ends with the nodes that get a pod, and the deleted pods.
        let cases = [
            (surge(), None, vec![terminating.clone()], ("a", "")),
            (json!(null), None, vec![terminating], ("", "")),
            (surge(), None, vec![old(false), new.clone()], ("", "1")),
            (json!({"type": "OnDelete"}), None, vec![old(true), new], ("", "2")),
            (surge(), taint, vec![old(true)], ("", "1")),
            (surge(), taint, vec![old(false)], ("", "1")),
        ];
        for (at, (strategy, taint, pods, expected)) in cases.into_iter().enumerate() {
            let (create, delete) = check(strategy, &[node("a", "linux", taint)], &pods);
            assert_eq!((create.concat().as_str(), delete.concat().as_str()), expected, "case {at}");
        }
    }

    #[test]
    fn a_default_toleration_replaces_one_with_a_time_limit() {
        let mut limited = set(json!(null));
        let defaults = tolerations(&limited);
        let own = Toleration { toleration_seconds: Some(300), ..defaults[0].clone() };
        limited.spec.template.spec.as_mut().unwrap().tolerations = Some(vec![own]);
        assert_eq!(tolerations(&limited), defaults);
    }

    #[test]
    fn a_failed_pod_counts_as_scheduled_until_it_is_deleted() {
        let mut failed = pod("1", "a", "new", false);
        Arc::make_mut(&mut failed).status.as_mut().unwrap().phase = Some("Failed".to_owned());
        let (nodes, rest) = ([node("a", "linux", None)], SettledCounts::default());
        let plan = plan(&set(json!(null)), &nodes, &[failed], rest, "new", Timestamp::MAX);
        assert_eq!((plan.status.current_number_scheduled, plan.ended.len(), plan.create.len()), (1, 1, 0));
    }
}
