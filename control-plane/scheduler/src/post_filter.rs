//! The extension point PostFilter: what a plugin can ask about a pod that fits nowhere, and what it can answer.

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

/// Who must go from where. The scheduler evicts them and nominates the pod for the node.
#[derive(Clone, Debug)]
pub struct Candidate {
    /// The node.
    pub slot: Slot,
    /// Pods of that node.
    pub victims: Vec<Arc<Pod>>,
}

/// Nobody must go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NoVictims {
    /// Why, as events show it.
    pub why: String,
    /// The pod still waits for others to leave the node that it was promised.
    pub keeps_waiting: bool,
}

/// Pods that are nominated for a node and go before the pod of the cycle.
type Ahead = HashMap<Slot, Vec<Arc<Pod>>>;

/// A scheduling cycle in which no node fitted.
pub struct FailedCycle<'a> {
    scheduler: &'a Scheduler,
    pod: &'a Pod,
    refused: &'a Unschedulable,
    budgets: &'a [Arc<PodDisruptionBudget>],
    cluster: &'a mut Cluster,
    /// Made for the first dry run. Most pods that wait need none.
    prepared: Option<(Vec<Active>, Ahead)>,
}

impl<'a> FailedCycle<'a> {
    /// The pod that fits nowhere.
    pub fn pod(&self) -> &'a Pod {
        self.pod
    }

    /// What the filters said.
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

    /// Grows with each cycle. It stands in for a random number and keeps runs repeatable.
    pub fn number(&self) -> u64 {
        self.scheduler.clock()
    }

    /// Begins to try what the filters say of a node with other pods on it.
    pub fn dry_run(&mut self, slot: Slot) -> DryRun<'_> {
        let (scheduler, pod, cluster) = (self.scheduler, self.pod, &mut *self.cluster);
        let (global, ahead) = self.prepared.get_or_insert_with(|| {
            (scheduler.prepare(pod, cluster), cluster.ahead_of(pod, 0..cluster.nodes.len()))
        });
        let ahead = ahead.get(&slot).map_or(&[][..], Vec::as_slice);
        DryRun { scheduler, trial: Trial::new(pod, slot, cluster, global), ahead }
    }
}

/// A node as it would be if some pods came and others went. All is as before when this is dropped.
pub struct DryRun<'a> {
    scheduler: &'a Scheduler,
    trial: Trial<'a>,
    ahead: &'a [Arc<Pod>],
}

impl DryRun<'_> {
    /// The node as it would be.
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

    /// Why the pod of the cycle would not fit, without or with those that are nominated ahead of it. Empty if it would.
    pub fn filter(&mut self) -> Vec<Reason> {
        let reasons = self.scheduler.refusals(&self.trial);
        if reasons.is_empty() && !self.ahead.is_empty() {
            return self.scheduler.refusals_beside(&mut self.trial, self.ahead);
        }
        reasons
    }
}

impl Scheduler {
    /// The first candidate of any plugin, or else the last refusal. `refused` is what [`Scheduler::choose`] just said. The cluster is
    /// as before afterwards.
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
                    let why = format!("the victims of {:?} are not on the node that it chose", plugin.name());
                    refusal = Some(NoVictims { why, keeps_waiting: false });
                }
                // Room is being made already, so no later plugin may evict more.
                Some(Err(nobody)) if nobody.keeps_waiting => return Some(Err(nobody)),
                Some(Err(nobody)) => refusal = Some(nobody),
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
