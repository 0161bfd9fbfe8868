//! The input of the schedule's plans. Times are in seconds.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use client::{labels, refs};
use k8s_openapi::{
    api::{
        core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod},
        policy::v1::PodDisruptionBudget,
    },
    apimachinery::pkg::apis::meta::v1::Time,
};

use crate::{
    objects,
    policy::Policy,
    resources::{VolumeBackup, VolumeOperation},
};

/// The cached state of the cluster.
#[derive(Default)]
pub(super) struct View {
    pub(super) now: i64,
    pub(super) slots_per_namespace: usize,
    pub(super) volumes: BTreeMap<String, Volume>,
    pub(super) operations: Vec<Arc<VolumeOperation>>,
    pub(super) budgets: Vec<Arc<PodDisruptionBudget>>,
}

/// A local volume and the objects that refer to it.
#[derive(Default)]
pub(super) struct Volume {
    pub(super) object: Arc<PersistentVolume>,
    pub(super) claim: Option<Arc<PersistentVolumeClaim>>,
    pub(super) node: Option<Arc<Node>>,
    pub(super) policy: Policy,
    pub(super) pods: Vec<Arc<Pod>>,
    pub(super) backups: Vec<Arc<VolumeBackup>>,
    /// The UIDs of the VolumeSnapshots that wait for a backup.
    pub(super) snapshots: Vec<String>,
    /// The operations that affect the volume, except dry runs. The one that advanced last is first.
    pub(super) operations: Vec<Arc<VolumeOperation>>,
}

impl View {
    pub(super) fn set_operations(&mut self, mut all: Vec<Arc<VolumeOperation>>) {
        all.sort_by_key(|one| (self.idle(one), Reverse(refs::revision(&one.metadata))));
        self.volumes.values_mut().for_each(|volume| volume.operations.clear());
        for operation in all.iter().filter(|one| !one.spec.dry_run) {
            for name in operation.volumes() {
                if let Some(volume) = self.volumes.get_mut(name) {
                    volume.operations.push(operation.clone());
                }
            }
        }
        self.operations = all;
    }

    /// Returns the absolute difference from now, so that setting the clock back does not stop backups.
    pub(super) fn age(&self, time: Option<&Time>) -> i64 {
        time.map_or(0, |time| (self.now - time.0.as_second()).abs())
    }

    /// Returns the time since the operation advanced or finished.
    pub(super) fn idle(&self, operation: &VolumeOperation) -> i64 {
        self.age(operation.status.progress_time.as_ref())
    }

    pub(super) fn in_namespace(&self, namespace: &str) -> impl Iterator<Item = &Volume> {
        self.volumes.values().filter(move |volume| volume.namespace() == namespace)
    }

    /// Returns the volumes that must change nodes together, starting with `volume`. Ephemeral volumes stay
    /// behind, because new pods get new ones.
    pub(super) fn group<'a>(&'a self, volume: &'a Volume) -> Vec<&'a Volume> {
        let neighbors = || self.in_namespace(volume.namespace()).filter(|other| other.is_durable());
        let volumes: Vec<_> = neighbors().map(|other| &*other.object).collect();
        let pods: Vec<_> = neighbors().flat_map(|other| &other.pods).cloned().collect();
        let mut names = objects::group(&volume.object, &volumes, &pods);
        names.remove(volume.name());
        [volume].into_iter().chain(names.iter().map(|name| &self.volumes[name])).collect()
    }

    pub(super) fn budgets_of(&self, pod: &Pod) -> impl Iterator<Item = &PodDisruptionBudget> {
        self.budgets.iter().map(|budget| &**budget).filter(|budget| {
            let selector = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref());
            budget.metadata.namespace == pod.metadata.namespace
                && selector.is_some_and(|selector| labels::matches(selector, pod.metadata.labels.as_ref()))
        })
    }

    /// Names the pod's controller and disruption budgets. Pods that share one are replicas of each other.
    pub(super) fn replica_sets(&self, pod: &Pod) -> BTreeSet<String> {
        let owner = refs::controller_of(&pod.metadata).map(|owner| (&*owner.kind, &*owner.name));
        let budgets = self.budgets_of(pod).map(|budget| ("PodDisruptionBudget", refs::name(budget)));
        let all = budgets.chain([owner.unwrap_or(("Pod", refs::name(pod)))]);
        all.map(|(kind, name)| format!("{kind} {}/{name}", refs::namespace(pod))).collect()
    }
}

impl Volume {
    pub(super) fn name(&self) -> &str {
        refs::name(&*self.object)
    }

    pub(super) fn namespace(&self) -> &str {
        objects::claim_key(&self.object).0
    }

    pub(super) fn node_name(&self) -> &str {
        objects::affinity(&self.object).unwrap_or_default()
    }

    /// Whether the volume has a claim that outlives its pods.
    pub(super) fn is_durable(&self) -> bool {
        self.claim.as_ref().is_some_and(|claim| !objects::is_ephemeral(claim))
    }

    /// Whether the volume's node is ready and has the data.
    pub(super) fn is_live(&self) -> bool {
        self.node
            .as_ref()
            .is_some_and(|node| client::nodes::is_ready(node) && !objects::is_missing(node, self.name()))
    }

    pub(super) fn is_unconfirmed(&self) -> bool {
        objects::is_unconfirmed(&self.object)
    }

    /// Returns the finished operations, newest first.
    pub(super) fn history(&self) -> impl Iterator<Item = &VolumeOperation> {
        self.operations.iter().map(|one| &**one).filter(|one| one.is_finished())
    }
}
