//! Predicts where the replacements of existing pods would fit, for a controller that is about to move them.
//!
//! Runs the built-in plugins with each pod's profile. Extenders, registered plugins and ResourceClaims are not
//! considered, and no pod is preempted.

use std::{collections::HashMap, sync::Arc};

use client::{Informer, Informers, Object, ObjectKey, Permissions, informer::Cached as _, refs};
use k8s_openapi::api::core::v1::{Pod as KubePod, PodSpec};

use crate::{
    Profile, Registry,
    caches::Caches,
    cluster::{Cluster, Slot},
    cycle::Scheduler,
    pod::Pod,
};

/// The number of nodes that are ranked. Each costs a scheduling cycle.
const NODES_MAX: usize = 32;

/// A private copy of the scheduler's cache, in which pods can be replaced.
pub struct Relocation {
    cluster: Cluster,
    profiles: Vec<Profile>,
}

impl Relocation {
    /// The permissions that [`Self::read`] needs.
    pub fn permissions() -> Permissions {
        Caches::permissions()
    }

    /// Reads the cluster's state from the informers that the scheduler also uses.
    pub async fn read(informers: &Informers, profiles: Vec<Profile>) -> Self {
        let informers = informers.separate();
        let caches = Caches::new(&informers);
        informers.wait_synced().await;
        let mut cluster = Cluster::default();
        for node in caches.nodes.list() {
            cluster.put_node(&node);
        }
        for (name, namespace) in by_name(&caches.namespaces) {
            cluster.namespaces.insert(name, namespace.metadata.labels.clone().unwrap_or_default());
        }
        cluster.storage.claims =
            caches.claims.list().into_iter().map(|one| (ObjectKey::of(&one.metadata), one)).collect();
        cluster.storage.volumes = by_name(&caches.volumes);
        cluster.storage.classes = by_name(&caches.classes);
        cluster.storage.drivers = by_name(&caches.drivers);
        cluster.storage.provisioners = by_name(&caches.provisioners);
        cluster.storage.capacities =
            caches.capacities.list().into_iter().map(|one| (ObjectKey::of(&one.metadata), one)).collect();
        for (name, class) in by_name(&caches.device_classes) {
            cluster.devices.put_class(&name, Some(class));
        }
        cluster.update_providers();
        for (kind, informer) in &caches.workloads {
            for workload in informer.list() {
                cluster.workloads.put(*kind, &ObjectKey::of(workload.meta()), Some(workload));
            }
        }
        for cached in caches.pods.list().iter().filter(|cached| !cached.pod.node.is_empty()) {
            cluster.place_shared(&cached.pod, &cached.pod.node);
        }
        Self { cluster, profiles }
    }

    /// Assumes that `pods` have been replaced on `node`.
    pub fn assume(&mut self, pods: &[KubePod], node: &str) {
        for pod in self.replace(pods) {
            self.cluster.place(&pod, node);
        }
    }

    /// Returns the best of `nodes` for the replacements of all `pods`, in order, each with the reason if they do
    /// not fit. Without pods, ranks the nodes for a pod that has no requests or tolerations.
    pub fn rank(mut self, pods: &[KubePod], nodes: &[String]) -> Vec<(String, Option<String>)> {
        let mut pods = self.replace(pods);
        if pods.is_empty() {
            let mut plain = KubePod { spec: Some(PodSpec::default()), ..KubePod::default() };
            plain.metadata.name = Some(String::new());
            pods.extend(Pod::read(&plain));
        }
        // A pod may require the presence of another one.
        pods.sort_by_key(|pod| pod.requirements.affinity.pod_affinity.is_some());
        let mut untried: Vec<Slot> = nodes.iter().filter_map(|node| self.cluster.slot_of(node)).collect();
        let mut ranked = Vec::new();
        while !untried.is_empty() && ranked.len() < NODES_MAX {
            let slot = self.choose(&pods[0], &untried).unwrap_or(untried[0]);
            untried.retain(|other| *other != slot);
            let refusal = pods.iter().find_map(|pod| self.place(pod, slot));
            pods.iter().for_each(|pod| _ = self.cluster.displace(&pod.uid));
            ranked.push((self.cluster.nodes[slot].name.clone(), refusal));
        }
        ranked
    }

    /// Removes `pods` from their nodes, and returns the pods that their controllers would create instead.
    fn replace(&mut self, pods: &[KubePod]) -> Vec<Pod> {
        let mut replacements = Vec::new();
        for old in pods {
            self.cluster.displace(refs::uid(old));
            let is_successor = |other: &KubePod| {
                !refs::is_terminating(other)
                    && refs::controller_of(&other.metadata) == refs::controller_of(&old.metadata)
            };
            if refs::is_terminating(old) && pods.iter().any(is_successor) {
                continue;
            }
            let mut new = KubePod { status: None, ..old.clone() };
            new.metadata.deletion_timestamp = None;
            if let Some(spec) = &mut new.spec {
                (spec.node_name, spec.resource_claims) = (None, None);
                spec.volumes.get_or_insert_default().retain(|volume| volume.ephemeral.is_none());
            }
            replacements.extend(Pod::read(&new).map(|pod| Pod { shares: Vec::new(), ..pod }));
        }
        replacements
    }

    fn choose(&mut self, pod: &Pod, slots: &[Slot]) -> Option<Slot> {
        let (mut scheduler, all) = (self.scheduler(pod), 0..self.cluster.nodes.len());
        let mut feasible = scheduler.filter(pod, &mut self.cluster, all, None).ok()?;
        feasible.slots.retain(|slot| slots.contains(slot));
        (!feasible.slots.is_empty()).then(|| scheduler.select_node(pod, feasible, &self.cluster, None))
    }

    /// Places the pod on the node, or returns why it does not fit.
    fn place(&mut self, pod: &Pod, slot: Slot) -> Option<String> {
        if let Err(why) = self.scheduler(pod).filter(pod, &mut self.cluster, slot..slot + 1, None) {
            let reasons: Vec<_> = why.reasons.into_keys().chain(why.blocker).chain(why.error).collect();
            return Some(reasons.join(", "));
        }
        let node = self.cluster.nodes[slot].name.clone();
        self.cluster.place(pod, &node);
        None
    }

    fn scheduler(&self, pod: &Pod) -> Scheduler {
        let profile = self.profiles.iter().find(|profile| profile.name == pod.scheduler);
        Scheduler::with_plugins(profile.cloned().unwrap_or_default(), &Registry::default())
    }
}

fn by_name<K: Object>(informer: &Informer<K>) -> HashMap<String, Arc<K>> {
    informer.list().into_iter().map(|object| (refs::name(&*object).to_owned(), object)).collect()
}
