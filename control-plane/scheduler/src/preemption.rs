//! Preemption: which pods must go so that one of higher priority can come. Pure.
//!
//! The rules are those of kube-scheduler's DefaultPreemption. On each node that could fit without its pods of lower priority, as many
//! of them stay as possible: first those whose disruption budgets would be broken, then the others, the more important ones
//! first. Of the nodes, that is chosen which loses least.

use std::{cmp::Reverse, sync::Arc};

use jiff::Timestamp;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;

use crate::{
    cluster::{Cluster, Slot},
    cycle::{Scheduler, Unschedulable},
    framework::Reason,
    pod::Pod,
    trial::Trial,
};

/// Nodes that are tried at least, if there are so many: more would cost time and hardly find better victims. kube-scheduler's default.
const CANDIDATES_MIN: usize = 100;
/// Nodes that are tried in a large cluster, in percent. kube-scheduler's default.
const CANDIDATES_PERCENT: usize = 10;

/// Who must go from where.
#[derive(Clone, Debug)]
pub struct Candidate {
    /// The node.
    pub slot: Slot,
    /// The pods, the most important first.
    pub victims: Vec<Arc<Pod>>,
    /// How many of them have budgets that do not allow it.
    pub violations: usize,
}

/// Nobody must go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NoVictims {
    /// Why, as events show it.
    pub why: String,
    /// The pod still waits for others to leave the node that it was promised.
    pub keeps_waiting: bool,
}

impl Scheduler {
    /// Finds who must go so that the pod can come. `refused` is what [`Scheduler::choose`] just said. The cluster is as before
    /// afterwards.
    pub fn preempt(
        &self,
        pod: &Pod,
        refused: &Unschedulable,
        budgets: &[Arc<PodDisruptionBudget>],
        cluster: &mut Cluster,
    ) -> Result<Candidate, NoVictims> {
        if let Some(why) = ineligible(pod, refused, cluster) {
            return Err(NoVictims { why: why.to_owned(), keeps_waiting: true });
        }
        let (all, mut statuses) =
            (&refused.curable, Unschedulable { nodes: refused.nodes, ..Unschedulable::default() });
        let enough = (all.len() * CANDIDATES_PERCENT / 100).max(CANDIDATES_MIN);
        // Begins elsewhere each time, lest the same nodes always lose their pods.
        let offset = usize::try_from(self.clock()).unwrap_or(0) % all.len().max(1);
        let mut found: Vec<Candidate> = Vec::new();
        if !cluster.has_less_than(pod.priority) {
            // As each node would say; most pods that wait end here.
            all.iter().for_each(|_| statuses.add(&nobody()));
            return Err(hopeless(refused, statuses));
        }
        let ahead = cluster.ahead_of(pod, 0..cluster.nodes.len());
        let mut global = self.prepare(pod, cluster);
        for slot in all[offset..].iter().chain(&all[..offset]) {
            let ahead = ahead.get(slot).map_or(&[][..], Vec::as_slice);
            match self.victims(Trial::new(pod, *slot, cluster, &mut global), *slot, ahead, budgets) {
                Ok(candidate) => found.push(candidate),
                Err(reasons) => reasons.iter().for_each(|reason| statuses.add(reason)),
            }
            if found.len() >= enough && found.iter().any(|candidate| candidate.violations == 0) {
                break;
            }
        }
        // The first of equal ones.
        found.into_iter().min_by_key(cost).ok_or_else(|| hopeless(refused, statuses))
    }

    /// The fewest pods that must leave a node, or why that does not help. `ahead` are those that are to come there first.
    fn victims(
        &self,
        mut trial: Trial<'_>,
        slot: Slot,
        ahead: &[Arc<Pod>],
        budgets: &[Arc<PodDisruptionBudget>],
    ) -> Result<Candidate, Vec<Reason>> {
        let priority = trial.incoming.priority;
        let pods = trial.node().pods.values();
        let mut lesser: Vec<Arc<Pod>> = pods.filter(|other| other.priority < priority).cloned().collect();
        if lesser.is_empty() {
            return Err(vec![nobody()]);
        }
        lesser.sort_by_key(|other| importance(other));
        let refusals = |trial: &mut Trial<'_>| match self.refusals(trial) {
            none if none.is_empty() && !ahead.is_empty() => self.refusals_beside(trial, ahead),
            reasons => reasons,
        };
        lesser.iter().for_each(|other| trial.displace(other));
        let reasons = refusals(&mut trial);
        if !reasons.is_empty() {
            return Err(reasons);
        }
        let (protected, free) = by_budget(lesser, budgets);
        let mut candidate = Candidate { slot, victims: Vec::new(), violations: 0 };
        for (is_protected, other) in
            protected.into_iter().map(|p| (true, p)).chain(free.into_iter().map(|p| (false, p)))
        {
            trial.place(&other);
            if !refusals(&mut trial).is_empty() {
                trial.displace(&other);
                candidate.violations += usize::from(is_protected);
                candidate.victims.push(other);
            }
        }
        candidate.victims.sort_by_key(|other| importance(other));
        Ok(candidate)
    }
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
fn cost(candidate: &Candidate) -> (usize, i32, i64, usize, Reverse<Timestamp>) {
    let victims = &candidate.victims;
    let highest = victims.first().map_or(i32::MIN, |pod| pod.priority);
    // Never below 0, so that one pod more never costs less.
    let weight = |pod: &Arc<Pod>| i64::from(pod.priority) - i64::from(i32::MIN);
    let top = victims.iter().filter(|pod| pod.priority == highest);
    let since = top.map(|pod| pod.started.unwrap_or(Timestamp::MAX)).min().unwrap_or(Timestamp::MAX);
    (candidate.violations, highest, victims.iter().map(weight).sum(), victims.len(), Reverse(since))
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
