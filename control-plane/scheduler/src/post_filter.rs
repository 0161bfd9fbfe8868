//! The inputs and results of the PostFilter extension point.

use std::{collections::HashMap, sync::Arc};

use k8s_openapi::api::policy::v1::PodDisruptionBudget;

use crate::{
    cluster::{Cluster, Node, Slot},
    cycle::{Scheduler, Unschedulable},
    framework::Reason,
    pod::Pod,
    registry::Active,
    trial::Trial,
};

/// A preemption candidate. The scheduler evicts the victims and nominates the pod to the node.
#[derive(Clone, Debug)]
pub struct Candidate {
    /// The node.
    pub slot: Slot,
    /// The pods to evict from the node.
    pub victims: Vec<Arc<Pod>>,
}

/// A PostFilter result that evicts no pods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NoVictims {
    /// The explanation shown in events.
    pub why: String,
    /// Whether the pod keeps its nomination, for example while earlier victims terminate.
    pub keeps_waiting: bool,
}

/// Nominated pods that take precedence over the incoming pod, by node.
type Ahead = HashMap<Slot, Vec<Arc<Pod>>>;

/// A scheduling cycle that found no feasible node.
pub struct FailedCycle<'a> {
    scheduler: &'a Scheduler,
    pod: &'a Pod,
    refused: &'a Unschedulable,
    budgets: &'a [Arc<PodDisruptionBudget>],
    cluster: &'a mut Cluster,
    /// The plugin state and nominated pods that preemption dry runs need. Computed on first use, because most
    /// unschedulable pods need no dry run.
    prepared: Option<(Vec<Active>, Ahead)>,
}

impl<'a> FailedCycle<'a> {
    /// The unschedulable pod.
    pub fn pod(&self) -> &'a Pod {
        self.pod
    }

    /// The results of the filter phase.
    pub fn unschedulable(&self) -> &'a Unschedulable {
        self.refused
    }

    /// All PodDisruptionBudgets.
    pub fn budgets(&self) -> &'a [Arc<PodDisruptionBudget>] {
        self.budgets
    }

    /// All nodes and pods.
    pub fn cluster(&self) -> &Cluster {
        self.cluster
    }

    /// Returns the number of scheduling cycles so far. Use it instead of a random number to keep scheduling
    /// deterministic.
    pub fn number(&self) -> u64 {
        self.scheduler.clock()
    }

    /// Starts a dry run that evaluates the filters with pods added to or removed from a node.
    pub fn dry_run(&mut self, slot: Slot) -> DryRun<'_> {
        let (scheduler, pod, cluster) = (self.scheduler, self.pod, &mut *self.cluster);
        let (global, ahead) = self.prepared.get_or_insert_with(|| {
            (scheduler.prepare(pod, cluster), cluster.nominated_ahead_of(pod, 0..cluster.nodes.len()))
        });
        let ahead = ahead.get(&slot).map_or(&[][..], Vec::as_slice);
        DryRun { scheduler, trial: Trial::new(pod, slot, cluster, global), ahead }
    }
}

/// A simulation of adding and removing pods on a node. Dropping it reverts all changes.
pub struct DryRun<'a> {
    scheduler: &'a Scheduler,
    trial: Trial<'a>,
    ahead: &'a [Arc<Pod>],
}

impl DryRun<'_> {
    /// The node in its simulated state.
    pub fn node(&self) -> &Node {
        self.trial.node()
    }

    /// Puts a pod on the node.
    pub fn add_pod(&mut self, pod: &Arc<Pod>) {
        self.trial.place(pod);
    }

    /// Takes a pod off the node.
    pub fn remove_pod(&mut self, pod: &Arc<Pod>) {
        self.trial.displace(pod);
    }

    /// Runs the filters both without and with the nominated pods that take precedence. Returns no reasons if
    /// the pod fits.
    pub fn filter(&mut self) -> Vec<Reason> {
        let reasons = self.scheduler.refusals(&self.trial);
        if reasons.is_empty() && !self.ahead.is_empty() {
            return self.scheduler.filter_with_nominated(&mut self.trial, self.ahead);
        }
        reasons
    }
}

impl Scheduler {
    /// Runs the PostFilter plugins and returns the first candidate, or else the last failure. `refused` is
    /// the result of [`Scheduler::choose`]. `cluster` is unchanged on return.
    pub(crate) fn post_filter(
        &self,
        pod: &Pod,
        refused: &Unschedulable,
        budgets: &[Arc<PodDisruptionBudget>],
        cluster: &mut Cluster,
    ) -> Option<Result<Candidate, NoVictims>> {
        let mut cycle = FailedCycle { scheduler: self, pod, refused, budgets, cluster, prepared: None };
        let mut refusal = None;
        for plugin in self.post_filters.iter().rev() {
            match plugin.post_filter(&mut cycle) {
                Some(Ok(candidate)) if exists(&candidate, cycle.cluster()) => return Some(Ok(candidate)),
                Some(Ok(_)) => {
                    let why = format!("plugin {:?} chose victims outside its nominated node", plugin.name());
                    refusal = Some(NoVictims { why, keeps_waiting: false });
                }
                // Preemption is already in progress, so later plugins must not evict more pods.
                Some(Err(no_victims)) if no_victims.keeps_waiting => return Some(Err(no_victims)),
                Some(Err(no_victims)) => refusal = Some(no_victims),
                None => {}
            }
        }
        refusal.map(Err)
    }
}

fn exists(Candidate { slot, victims }: &Candidate, cluster: &Cluster) -> bool {
    let has_all = |node: &Node| victims.iter().all(|victim| node.pods.contains_key(&victim.uid));
    cluster.nodes.get(*slot).is_some_and(|node| node.known && has_all(node))
}
