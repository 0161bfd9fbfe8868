//! DefaultPreemption: which pods must go so that one of higher priority can come. Pure.
//!
//! The rules are those of kube-scheduler's DefaultPreemption. On each node that could fit without its pods of lower priority, as many
//! of them stay as possible: first those whose disruption budgets would be broken, then the others, the more important ones
//! first. Of the nodes, that is chosen which loses least.

use std::{cmp::Reverse, sync::Arc};

use jiff::Timestamp;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;

use crate::framework::{
    Candidate, Cluster, DryRun, FailedCycle, NoVictims, PodInfo as Pod, Reason, Slot, Unschedulable,
};

/// Nodes that are tried at least, if there are so many: more would cost time and hardly find better victims. kube-scheduler's default.
const CANDIDATES_MIN: usize = 100;
/// Nodes that are tried in a large cluster, in percent. kube-scheduler's default.
const CANDIDATES_PERCENT: usize = 10;

/// A candidate, and how many of its victims have budgets that do not allow it. The most important victim is the first.
type Found = (Candidate, usize);

/// Finds who must go so that the pod can come.
pub(super) fn preempt(cycle: &mut FailedCycle<'_>) -> Result<Candidate, NoVictims> {
    let (pod, refused, budgets) = (cycle.pod(), cycle.unschedulable(), cycle.budgets());
    if let Some(why) = ineligible(pod, refused, cycle.cluster()) {
        return Err(NoVictims { why: why.to_owned(), keeps_waiting: true });
    }
    let (all, mut statuses) =
        (&refused.curable, Unschedulable { nodes: refused.nodes, ..Unschedulable::default() });
    let enough = (all.len() * CANDIDATES_PERCENT / 100).max(CANDIDATES_MIN);
    // Begins elsewhere each time, lest the same nodes always lose their pods.
    let offset = usize::try_from(cycle.number()).unwrap_or(0) % all.len().max(1);
    let mut found: Vec<Found> = Vec::new();
    if !cycle.cluster().has_less_than(pod.priority) {
        // As each node would say; most pods that wait end here.
        all.iter().for_each(|_| statuses.add(&nobody()));
        return Err(hopeless(refused, statuses));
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
    // The first of equal ones.
    let best = found.into_iter().min_by_key(cost);
    best.map(|(candidate, _)| candidate).ok_or_else(|| hopeless(refused, statuses))
}

/// The fewest pods below a priority that must leave a node, or why that does not help.
fn victims(
    mut trial: DryRun<'_>,
    slot: Slot,
    priority: i32,
    budgets: &[Arc<PodDisruptionBudget>],
) -> Result<Found, Vec<Reason>> {
    let pods = trial.node().pods.values();
    let mut lesser: Vec<Arc<Pod>> = pods.filter(|other| other.priority < priority).cloned().collect();
    if lesser.is_empty() {
        return Err(vec![nobody()]);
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

fn nobody() -> Reason {
    Reason::unresolvable("No preemption victims found for incoming pod")
}

/// `statuses` are those of the nodes that were tried.
fn hopeless(refused: &Unschedulable, mut statuses: Unschedulable) -> NoVictims {
    let others = refused.nodes - refused.curable.len();
    if others > 0 {
        statuses.reasons.insert("Preemption is not helpful for scheduling".to_owned(), others);
    }
    NoVictims { why: statuses.to_string(), keeps_waiting: false }
}

/// Orders pods by how much they matter, the most important first: by priority, then by how long they run.
fn importance(pod: &Pod) -> (Reverse<i32>, Timestamp, String) {
    (Reverse(pod.priority), pod.started.unwrap_or(Timestamp::MAX), pod.uid.clone())
}

/// What a candidate costs, by what matters most: broken budgets, the highest priority that is lost, the sum of priorities, the number
/// of pods, and how long the most important of them have run.
fn cost((candidate, violations): &Found) -> (usize, i32, i64, usize, Reverse<Timestamp>) {
    let victims = &candidate.victims;
    let highest = victims.first().map_or(i32::MIN, |pod| pod.priority);
    // Never below 0, so that one pod more never costs less.
    let weight = |pod: &Arc<Pod>| i64::from(pod.priority) - i64::from(i32::MIN);
    let top = victims.iter().filter(|pod| pod.priority == highest);
    let since = top.map(|pod| pod.started.unwrap_or(Timestamp::MAX)).min().unwrap_or(Timestamp::MAX);
    (*violations, highest, victims.iter().map(weight).sum(), victims.len(), Reverse(since))
}

/// Why a pod may not make others go now.
fn ineligible(pod: &Pod, refused: &Unschedulable, cluster: &Cluster) -> Option<&'static str> {
    if !pod.may_preempt {
        return Some("not eligible due to preemptionPolicy=Never.");
    }
    // If pods that leave cannot help there any more, it need not wait for them.
    let slot = cluster.nomination(&pod.uid).filter(|slot| refused.curable.contains(slot))?;
    let makes_room = |other: &Arc<Pod>| other.priority < pod.priority && cluster.is_leaving(other);
    let waits = cluster.nodes[slot].pods.values().any(makes_room);
    waits.then_some("not eligible due to a terminating pod on the nominated node.")
}

/// Sorts pods into those whose budgets forbid that they go together with those before them, and the others.
fn by_budget(pods: Vec<Arc<Pod>>, budgets: &[Arc<PodDisruptionBudget>]) -> (Vec<Arc<Pod>>, Vec<Arc<Pod>>) {
    let allowed = |budget: &Arc<PodDisruptionBudget>| {
        budget.status.as_ref().and_then(|status| status.disruptions_allowed).unwrap_or(0)
    };
    let mut allowed: Vec<i32> = budgets.iter().map(allowed).collect();
    pods.into_iter().partition(|pod| {
        let mut is_violated = false;
        for (budget, allowed) in budgets.iter().zip(&mut allowed).filter(|(budget, _)| covers(budget, pod)) {
            // Whoever the budget already knows to go is counted there.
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
