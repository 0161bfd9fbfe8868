//! DefaultPreemption: selects lower-priority pods to evict for an unschedulable pod. No I/O.
//!
//! The algorithm follows kube-scheduler. On each node where the pod would fit if all lower-priority pods were
//! evicted, it spares as many of those pods as possible: first those whose eviction would violate a
//! PodDisruptionBudget, then the rest, each group in order of importance. It then picks the node with the
//! least disruption.

use std::{cmp::Reverse, sync::Arc};

use jiff::Timestamp;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;

use crate::framework::{
    Candidate, Cluster, DryRun, FailedCycle, NoVictims, PodInfo as Pod, Reason, Slot, Unschedulable,
};

/// Minimum number of candidate nodes to look for, as in kube-scheduler. More would rarely yield better
/// victims.
const CANDIDATES_MIN: usize = 100;
/// Percentage of nodes to collect as candidates in a large cluster, as in kube-scheduler.
const CANDIDATES_PERCENT: usize = 10;

/// A candidate and its number of PDB violations. Victims are sorted with the most important first.
type ScoredCandidate = (Candidate, usize);

/// Selects a node and victims for the pod.
pub(super) fn preempt(cycle: &mut FailedCycle<'_>) -> Result<Candidate, NoVictims> {
    let (pod, refused, budgets) = (cycle.pod(), cycle.unschedulable(), cycle.budgets());
    if let Some(why) = ineligible(pod, refused, cycle.cluster()) {
        return Err(NoVictims { why: why.to_owned(), keeps_waiting: true });
    }
    let (all, mut statuses) =
        (&refused.resolvable_nodes, Unschedulable { nodes: refused.nodes, ..Unschedulable::default() });
    let enough = (all.len() * CANDIDATES_PERCENT / 100).max(CANDIDATES_MIN);
    // Rotate the starting point, so that preemption does not always hit the same nodes.
    let offset = usize::try_from(cycle.number()).unwrap_or(0) % all.len().max(1);
    let mut found: Vec<ScoredCandidate> = Vec::new();
    if !cycle.cluster().has_less_than(pod.priority) {
        // Fast path for the common case: no node has a lower-priority pod.
        all.iter().for_each(|_| statuses.add(&no_victims()));
        return Err(preemption_failure(refused, statuses));
    }
    for slot in all[offset..].iter().chain(&all[..offset]) {
        match victims(cycle.dry_run(*slot), *slot, pod.priority, budgets) {
            Ok(candidate) => found.push(candidate),
            Err(reasons) => reasons.iter().for_each(|reason| statuses.add(reason)),
        }
        if found.len() >= enough && found.iter().any(|(_, violations)| *violations == 0) {
            break;
        }
    }
    // Ties go to the first candidate.
    let best = found.into_iter().min_by_key(cost);
    best.map(|(candidate, _)| candidate).ok_or_else(|| preemption_failure(refused, statuses))
}

/// Finds a minimal set of victims below `priority` on a node, or the reasons why preemption does not help.
fn victims(
    mut trial: DryRun<'_>,
    slot: Slot,
    priority: i32,
    budgets: &[Arc<PodDisruptionBudget>],
) -> Result<ScoredCandidate, Vec<Reason>> {
    let pods = trial.node().pods.values();
    let mut lesser: Vec<Arc<Pod>> = pods.filter(|other| other.priority < priority).cloned().collect();
    if lesser.is_empty() {
        return Err(vec![no_victims()]);
    }
    lesser.sort_by_key(|other| importance(other));
    lesser.iter().for_each(|other| trial.remove_pod(other));
    let reasons = trial.filter();
    if !reasons.is_empty() {
        return Err(reasons);
    }
    let (protected, free) = by_budget(lesser, budgets);
    let (mut victims, mut violations) = (Vec::<Arc<Pod>>::new(), 0);
    for (is_protected, other) in
        protected.into_iter().map(|p| (true, p)).chain(free.into_iter().map(|p| (false, p)))
    {
        trial.add_pod(&other);
        if !trial.filter().is_empty() {
            trial.remove_pod(&other);
            violations += usize::from(is_protected);
            victims.push(other);
        }
    }
    victims.sort_by_key(|other| importance(other));
    Ok((Candidate { slot, victims }, violations))
}

fn no_victims() -> Reason {
    Reason::unresolvable("No preemption victims found for incoming pod")
}

/// Builds the result for a failed preemption. `statuses` covers the nodes that were tried.
fn preemption_failure(refused: &Unschedulable, mut statuses: Unschedulable) -> NoVictims {
    let others = refused.nodes - refused.resolvable_nodes.len();
    if others > 0 {
        statuses.reasons.insert("Preemption is not helpful for scheduling".to_owned(), others);
    }
    NoVictims { why: statuses.to_string(), keeps_waiting: false }
}

/// Sort key that puts the most important pods first: higher priority, then earlier start time.
fn importance(pod: &Pod) -> (Reverse<i32>, Timestamp, String) {
    (Reverse(pod.priority), pod.started.unwrap_or(Timestamp::MAX), pod.uid.clone())
}

/// Ranks a candidate by PDB violations, highest victim priority, sum of priorities, victim count, and finally
/// the age of the highest-priority victims.
fn cost((candidate, violations): &ScoredCandidate) -> (usize, i32, i64, usize, Reverse<Timestamp>) {
    let victims = &candidate.victims;
    let highest = victims.first().map_or(i32::MIN, |pod| pod.priority);
    // Shift priorities to be non-negative, so that an extra victim never lowers the cost.
    let weight = |pod: &Arc<Pod>| i64::from(pod.priority) - i64::from(i32::MIN);
    let top = victims.iter().filter(|pod| pod.priority == highest);
    let since = top.map(|pod| pod.started.unwrap_or(Timestamp::MAX)).min().unwrap_or(Timestamp::MAX);
    (*violations, highest, victims.iter().map(weight).sum(), victims.len(), Reverse(since))
}

/// Returns why the pod may not preempt now, if there is a reason.
fn ineligible(pod: &Pod, refused: &Unschedulable, cluster: &Cluster) -> Option<&'static str> {
    if !pod.may_preempt {
        return Some("not eligible due to preemptionPolicy=Never.");
    }
    // If preemption can no longer help on the nominated node, do not wait for its victims.
    let slot = cluster.nomination(&pod.uid).filter(|slot| refused.resolvable_nodes.contains(slot))?;
    let makes_room = |other: &Arc<Pod>| other.priority < pod.priority && cluster.is_leaving(other);
    let waits = cluster.nodes[slot].pods.values().any(makes_room);
    waits.then_some("not eligible due to a terminating pod on the nominated node.")
}

/// Partitions pods by whether evicting them, in order, would violate a PodDisruptionBudget.
fn by_budget(pods: Vec<Arc<Pod>>, budgets: &[Arc<PodDisruptionBudget>]) -> (Vec<Arc<Pod>>, Vec<Arc<Pod>>) {
    let allowed = |budget: &Arc<PodDisruptionBudget>| {
        budget.status.as_ref().and_then(|status| status.disruptions_allowed).unwrap_or(0)
    };
    let mut allowed: Vec<i32> = budgets.iter().map(allowed).collect();
    pods.into_iter().partition(|pod| {
        let mut is_violated = false;
        for (budget, allowed) in budgets.iter().zip(&mut allowed).filter(|(budget, _)| covers(budget, pod)) {
            // Pods in `disruptedPods` are already counted in the budget.
            let is_known = budget.status.iter().flat_map(|status| status.disrupted_pods.iter().flatten());
            if !is_known.into_iter().any(|(name, _)| *name == pod.name) {
                *allowed -= 1;
                is_violated |= *allowed < 0;
            }
        }
        is_violated
    })
}

fn covers(budget: &PodDisruptionBudget, pod: &Pod) -> bool {
    let selector = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    let labels = &pod.requirements.labels;
    budget.metadata.namespace.as_deref() == Some(pod.namespace.as_str())
        && !labels.is_empty()
        && selector.is_some_and(|selector| {
            !client::labels::is_empty(selector) && client::labels::matches(selector, Some(labels))
        })
}
