//! Informer event handlers.

use std::{
    collections::{BTreeSet, HashMap},
    hash::Hash,
    sync::Arc,
};

use client::{Informer, ObjectKey, events::EventType, informer::Cached, isolation::isolated};
use k8s_openapi::{api::core::v1::Pod as KubePod, apimachinery::pkg::apis::meta::v1::ObjectMeta};

use super::Work;
use crate::{
    bind::AssumedPod,
    cluster::{Node, Slot},
    limits::EARLY_RETRIES_MAX,
    pod::Pod,
    storage::Decision,
};

impl Work {
    /// Loads the initial state from all informers.
    pub(crate) fn read_all(&mut self) {
        keys_of(&self.caches.nodes).iter().for_each(|key| self.node_changed(key));
        keys_of(&self.caches.namespaces).iter().for_each(|key| self.namespace_changed(key));
        self.claims_changed(&keys_of(&self.caches.claims));
        self.volumes_changed(&keys_of(&self.caches.volumes));
        self.classes_changed(&keys_of(&self.caches.classes));
        self.drivers_changed(&keys_of(&self.caches.drivers));
        self.provisioners_changed(&keys_of(&self.caches.provisioners));
        self.capacities_changed(&keys_of(&self.caches.capacities));
        self.attachments_changed(&keys_of(&self.caches.attachments));
        self.device_classes_changed(&keys_of(&self.caches.device_classes));
        self.taint_rules_changed();
        self.slices_changed(&keys_of(&self.caches.slices));
        self.device_claims_changed(&keys_of(&self.caches.device_claims));
        for which in 0..self.caches.workloads.len() {
            self.workloads_changed(which, &keys_of(&self.caches.workloads[which].1));
        }
        keys_of(&self.caches.pods).iter().for_each(|key| self.pod_changed(key));
    }

    /// Handles workload changes. `which` is an index into the workload informers.
    pub(crate) fn workloads_changed(&mut self, which: usize, keys: &BTreeSet<ObjectKey>) {
        let (kind, informer) = &self.caches.workloads[which];
        keys.iter().for_each(|key| self.cluster.workloads.put(*kind, key, informer.get(key)));
    }

    pub(crate) fn node_changed(&mut self, key: &ObjectKey) {
        self.requeue_rejected_by_extenders();
        let needs_requeue = match self.caches.nodes.get(key) {
            Some(node) => {
                let is_new = self.cluster.slot_of(&key.name).is_none();
                let may_fit = self.cluster.put_node(&node);
                if is_new {
                    self.nominate_to(&key.name);
                }
                if self.pending_pods.is_some()
                    && let Some(slot) = self.cluster.slot_of(&key.name)
                {
                    // Plugins that read full objects may depend on any field of the Node, so requeue their
                    // pods on every change.
                    self.cluster.nodes[slot].object = Some(node);
                    self.requeue(|pod| pod.object.is_some());
                }
                may_fit
            }
            None => {
                self.cluster.remove_node(&key.name);
                // A topology domain may be gone, and the node's pods no longer count.
                self.requeue_dependent_pods();
                false
            }
        };
        if needs_requeue && let Some(slot) = self.cluster.slot_of(&key.name) {
            self.requeue_for(slot);
            self.offer_capacity(&key.name);
        }
    }

    /// Nominates the pending pods that named a node before it registered.
    fn nominate_to(&mut self, node: &str) {
        let Some(slot) = self.cluster.slot_of(node) else { return };
        for pod in self.waiting.values().filter(|pod| pod.nominated == node) {
            if !self.cluster.is_placed(&pod.uid) && self.cluster.nomination(&pod.uid).is_none() {
                self.cluster.nominate(pod, slot);
            }
        }
    }

    /// Ends the backoff of the first pods that fit the node's free capacity. kube-scheduler retries all pods
    /// early if it is idle, which would cost one cycle per pending pod for every pod that terminates.
    fn offer_capacity(&mut self, node: &str) {
        let Some(node) = self.cluster.slot_of(node).map(|slot| &self.cluster.nodes[slot]) else { return };
        let mut candidates: Vec<_> = self.queue.backing_off().collect();
        if candidates.len() > EARLY_RETRIES_MAX {
            candidates.select_nth_unstable(EARLY_RETRIES_MAX);
            candidates.truncate(EARLY_RETRIES_MAX);
        }
        candidates.sort_unstable();
        let (mut filled, mut chosen) = (None::<Node>, Vec::new());
        for pod in candidates.into_iter().filter_map(|(_, uid)| self.waiting.get(uid)) {
            let scheduler = &self.schedulers[&pod.scheduler];
            let fits = || scheduler.fits_locally(&pod.requirements, filled.as_ref().unwrap_or(node));
            if isolated("running a Filter plugin", fits) == Some(true) {
                filled.get_or_insert_with(|| node.clone()).place(Arc::new(pod.clone()));
                chosen.push(pod.uid.clone());
            }
        }
        chosen.iter().for_each(|uid| self.queue.end_wait(uid));
    }

    /// Releases the resources of a pod that has finished or is gone, and offers them to pending pods.
    fn vacate(&mut self, uid: &str) {
        let node = self.cluster.placed(uid).map(|pod| pod.node.clone());
        self.release(uid);
        if let Some(node) = node {
            self.offer_capacity(&node);
        }
    }

    pub(crate) fn namespace_changed(&mut self, key: &ObjectKey) {
        match self.caches.namespaces.get(key) {
            Some(namespace) => {
                let labels = namespace.metadata.labels.clone().unwrap_or_default();
                self.cluster.namespaces.insert(key.name.clone(), labels);
            }
            None => {
                self.cluster.namespaces.remove(&key.name);
            }
        }
    }

    pub(crate) fn claims_changed(&mut self, keys: &BTreeSet<ObjectKey>) {
        mirror(&self.caches.claims, keys, &mut self.cluster.storage.claims, ObjectKey::clone);
        let uses = |pod: &Pod| {
            let mut names = pod.requirements.claims.iter();
            names.any(|claim| keys.contains(&ObjectKey::new(&pod.namespace, &claim.name)))
        };
        self.requeue(uses);
    }

    pub(crate) fn volumes_changed(&mut self, keys: &BTreeSet<ObjectKey>) {
        mirror(&self.caches.volumes, keys, &mut self.cluster.storage.volumes, |key| key.name.clone());
        self.storage_changed();
    }

    pub(crate) fn classes_changed(&mut self, keys: &BTreeSet<ObjectKey>) {
        mirror(&self.caches.classes, keys, &mut self.cluster.storage.classes, |key| key.name.clone());
        self.storage_changed();
    }

    pub(crate) fn drivers_changed(&mut self, keys: &BTreeSet<ObjectKey>) {
        mirror(&self.caches.drivers, keys, &mut self.cluster.storage.drivers, |key| key.name.clone());
        self.storage_changed();
    }

    pub(crate) fn provisioners_changed(&mut self, keys: &BTreeSet<ObjectKey>) {
        mirror(&self.caches.provisioners, keys, &mut self.cluster.storage.provisioners, |key| {
            key.name.clone()
        });
        self.storage_changed();
    }

    pub(crate) fn capacities_changed(&mut self, keys: &BTreeSet<ObjectKey>) {
        mirror(&self.caches.capacities, keys, &mut self.cluster.storage.capacities, ObjectKey::clone);
        self.storage_changed();
    }

    pub(crate) fn attachments_changed(&mut self, keys: &BTreeSet<ObjectKey>) {
        let mut is_detached = false;
        for key in keys {
            let attachment = self.caches.attachments.get(key);
            is_detached |= attachment.is_none();
            self.cluster.storage.put_attachment(&key.name, attachment);
        }
        if is_detached {
            self.storage_changed();
        }
    }

    fn storage_changed(&mut self) {
        self.requeue(|pod| !pod.requirements.claims.is_empty());
    }

    /// Returns the volumes selected or provisioned for a pod's claims.
    pub(super) fn volumes_of(&self, placed: &AssumedPod) -> BTreeSet<ObjectKey> {
        let volume = |(key, decision): &(ObjectKey, Decision)| match decision {
            Decision::Volume(name) => Some(name.clone()),
            Decision::Node(_) => self.caches.claims.get(key)?.spec.as_ref()?.volume_name.clone(),
        };
        placed.claims.iter().filter_map(volume).map(|name| ObjectKey::cluster(&name)).collect()
    }

    pub(crate) fn pod_changed(&mut self, key: &ObjectKey) {
        isolated("handling a pod change", || self.follow_pod(key));
    }

    fn follow_pod(&mut self, key: &ObjectKey) {
        let pod = self.caches.pods.get(key).map(|known| known.pod.clone());
        let before = self.uids.get(key).cloned();
        if let Some(before) = before.filter(|before| pod.as_ref().is_none_or(|pod| pod.uid != *before)) {
            self.forget(&before);
        }
        let Some(pod) = pod else {
            self.uids.remove(key);
            return;
        };
        self.uids.insert(key.clone(), pod.uid.clone());
        // The pod must be accounted for on its node even if a plugin panics.
        let membership =
            isolated("running a Permit plugin", || self.options.registry.permit(&pod, &self.cluster));
        self.gangs.put(&pod, membership.flatten());
        if !pod.node.is_empty() {
            self.is_placed(&pod);
        } else if self.is_ours(&pod) && pod.gated {
            self.queue.gate(&pod.uid);
        } else if self.is_ours(&pod) {
            if let Some(pod) = self.with_object(key, Arc::unwrap_or_clone(pod)) {
                self.enqueue_pending(pod);
            }
        } else {
            if pod.terminating && self.waiting.contains_key(&pod.uid) && !self.cluster.is_placed(&pod.uid) {
                let message = format!("skip schedule deleting pod: {}", pod.key());
                self.reporter.event(&pod, EventType::Warning, "FailedScheduling", "Scheduling", message);
            }
            self.stop_waiting(&pod.uid);
            // An assumed pod that is being deleted can no longer be bound.
            self.release(&pod.uid);
        }
    }

    /// Attaches the full Pod object if a plugin needs it. Returns `None` if the informer for full Pod objects
    /// has not caught up yet. That informer's next event triggers a retry.
    fn with_object(&self, key: &ObjectKey, mut pod: Pod) -> Option<Pod> {
        if let Some(pending) = &self.pending_pods
            && self.schedulers[&pod.scheduler].reads_objects()
        {
            let revision = |meta: &ObjectMeta| meta.resource_version.as_ref()?.parse::<u64>().ok();
            let (object, known) = (pending.get(key)?, self.caches.pods.get(key)?);
            let is_same = object.metadata.uid.as_deref() == Some(pod.uid.as_str());
            if !is_same || revision(&object.metadata) < revision(&known.metadata) {
                return None;
            }
            pod.object = Some(object);
        }
        Some(pod)
    }

    fn is_placed(&mut self, pod: &Arc<Pod>) {
        self.stop_waiting(&pod.uid);
        if pod.finished {
            return self.vacate(&pod.uid);
        }
        self.requeue_rejected_by_extenders();
        let before = self.cluster.placed(&pod.uid).map(|known| Arc::clone(&known.requirements));
        self.cluster.place_shared(pod, &pod.node);
        let (before, now) = (before.as_deref(), &pod.requirements);
        if before.is_some_and(|before| before.requests.exceeds(&now.requests))
            && let Some(slot) = self.cluster.slot_of_pod(&pod.uid)
        {
            // The pod was resized down, which frees resources for pending pods.
            self.requeue_for(slot);
            self.offer_capacity(&pod.node);
        } else if before
            .is_none_or(|before| before.labels != now.labels || before.terminating != now.terminating)
        {
            // A new or changed pod on a node may affect pending pods with affinity or spread constraints.
            self.requeue_dependent_pods();
        }
    }

    fn enqueue_pending(&mut self, mut pod: Pod) {
        // The pod is already bound, and this update predates the binding.
        if self.cluster.is_placed(&pod.uid) && !self.waiting.contains_key(&pod.uid) {
            return;
        }
        let rank =
            isolated("running a QueueSort plugin", || self.schedulers[&pod.scheduler].queue_sort(&pod));
        pod.rank = rank.flatten().unwrap_or(0);
        // Ignore irrelevant updates, such as the scheduler's own unschedulable condition.
        let scheduling_inputs = |known: &Pod| {
            let claims = (known.device_claims.clone(), known.extended_claim.clone());
            (known.requirements.class, known.priority, known.rank, claims)
        };
        let known = self.waiting.get(&pod.uid).map(scheduling_inputs);
        let before = self.waiting.get(&pod.uid).and_then(|known| known.object.as_deref());
        let has_changed =
            before.zip(pod.object.as_deref()).is_some_and(|(before, now)| is_edited(before, now));
        if known != Some(scheduling_inputs(&pod)) || has_changed {
            self.queue.add(&pod.uid, pod.rank);
        }
        if !self.cluster.is_placed(&pod.uid) {
            let nominated = self.nomination_after(&pod);
            self.set_nomination(&pod, nominated);
        }
        self.waiting.insert(pod.uid.clone(), pod);
    }

    /// Returns a pending pod's nominated node after an update. The nomination in memory can be newer than
    /// `nominatedNodeName`, so only a change of that field overrides it.
    fn nomination_after(&self, pod: &Pod) -> Option<Slot> {
        let before = self.waiting.get(&pod.uid).map_or("", |known| known.nominated.as_str());
        let current = self.cluster.nomination(&pod.uid);
        match pod.nominated.as_str() {
            now if now == before => current,
            "" => current.filter(|slot| self.cluster.nodes[*slot].name != before),
            now => self.cluster.slot_of(now),
        }
    }

    fn is_ours(&self, pod: &Pod) -> bool {
        self.schedulers.contains_key(&pod.scheduler) && !pod.terminating && !pod.finished
    }

    fn forget(&mut self, uid: &str) {
        self.gangs.remove(uid);
        self.stop_waiting(uid);
        self.vacate(uid);
    }

    fn stop_waiting(&mut self, uid: &str) {
        self.rejected_by_extenders.remove(uid);
        self.rejected_locally.remove(uid);
        self.queue.remove(uid);
        if let Some(pod) = self.waiting.remove(uid) {
            self.set_nomination(&pod, None);
        }
    }
}

fn keys_of<K: Cached>(informer: &Informer<K>) -> BTreeSet<ObjectKey> {
    informer.list().iter().map(|object| ObjectKey::of(K::meta(object))).collect()
}

/// Copies the objects with these keys from an informer into a map, and removes those that were deleted.
fn mirror<K: Cached, Id: Eq + Hash>(
    from: &Informer<K>,
    keys: &BTreeSet<ObjectKey>,
    to: &mut HashMap<Id, Arc<K>>,
    id: impl Fn(&ObjectKey) -> Id,
) {
    for key in keys {
        match from.get(key) {
            Some(object) => drop(to.insert(id(key), object)),
            None => drop(to.remove(&id(key))),
        }
    }
}

/// Whether anything other than the pod's status changed.
fn is_edited(before: &KubePod, now: &KubePod) -> bool {
    let resource_version = now.metadata.resource_version.clone();
    before.spec != now.spec || ObjectMeta { resource_version, ..before.metadata.clone() } != now.metadata
}
