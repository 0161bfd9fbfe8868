//! Changes of the API.

use std::{collections::BTreeSet, sync::Arc};

use client::{ObjectKey, informer::Cached, isolation::isolated};
use k8s_openapi::{api::core::v1::Pod as KubePod, apimachinery::pkg::apis::meta::v1::ObjectMeta};
use tokio::time::Instant;

use super::Work;
use crate::{bind::Placed, pod::Pod, storage::Decision};

impl Work {
    /// Takes in everything that is there.
    pub(crate) fn read_all(&mut self) {
        let caches = &self.caches;
        let of = ObjectKey::of;
        let nodes: Vec<ObjectKey> = caches.nodes.list().iter().map(|one| of(&one.metadata)).collect();
        let namespaces: Vec<ObjectKey> =
            caches.namespaces.list().iter().map(|one| of(&one.metadata)).collect();
        let claims = caches.claims.list().iter().map(|one| of(&one.metadata)).collect();
        let volumes = caches.volumes.list().iter().map(|one| of(&one.metadata)).collect();
        let classes = caches.classes.list().iter().map(|one| of(&one.metadata)).collect();
        let drivers = caches.drivers.list().iter().map(|one| of(&one.metadata)).collect();
        let provisioners = caches.provisioners.list().iter().map(|one| of(&one.metadata)).collect();
        let capacities = caches.capacities.list().iter().map(|one| of(&one.metadata)).collect();
        let device_classes = caches.device_classes.list().iter().map(|one| of(&one.metadata)).collect();
        let slices = caches.slices.list().iter().map(|one| of(&one.metadata)).collect();
        let device_claims = caches.device_claims.list().iter().map(|one| of(&one.metadata)).collect();
        let pods: Vec<ObjectKey> = caches.pods.list().iter().map(|one| of(&one.metadata)).collect();
        nodes.iter().for_each(|key| self.node_changed(key));
        namespaces.iter().for_each(|key| self.namespace_changed(key));
        self.claims_changed(&claims);
        self.volumes_changed(&volumes);
        self.classes_changed(&classes);
        self.drivers_changed(&drivers);
        self.provisioners_changed(&provisioners);
        self.capacities_changed(&capacities);
        self.device_classes_changed(&device_classes);
        self.taint_rules_changed();
        self.slices_changed(&slices);
        self.device_claims_changed(&device_claims);
        for which in 0..self.caches.workloads.len() {
            let keys = self.caches.workloads[which].1.list().iter().map(|one| of(one.meta())).collect();
            self.workloads_changed(which, &keys);
        }
        pods.iter().for_each(|key| self.pod_changed(key));
    }

    /// `which` is a position among the caches of workloads.
    pub(crate) fn workloads_changed(&mut self, which: usize, keys: &BTreeSet<ObjectKey>) {
        let (kind, informer) = &self.caches.workloads[which];
        keys.iter().for_each(|key| self.cluster.workloads.put(*kind, key, informer.get(key)));
    }

    pub(crate) fn node_changed(&mut self, key: &ObjectKey) {
        let helped = match self.caches.nodes.get(key) {
            Some(node) => {
                let may_fit = self.cluster.put_node(&node);
                if self.pending_pods.is_some()
                    && let Some(slot) = self.cluster.slot_of(&key.name)
                {
                    // A plugin may look at any field.
                    self.cluster.nodes[slot].object = Some(node);
                    self.help(|pod| pod.object.is_some());
                }
                may_fit
            }
            None => {
                self.cluster.remove_node(&key.name);
                false
            }
        };
        if helped {
            self.queue.help(Instant::now());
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
        for key in keys {
            let claims = &mut self.cluster.storage.claims;
            match self.caches.claims.get(key) {
                Some(claim) => drop(claims.insert(key.clone(), claim)),
                None => drop(claims.remove(key)),
            }
        }
        let uses = |pod: &Pod| {
            let mut names = pod.requirements.claims.iter();
            names.any(|claim| keys.contains(&ObjectKey::new(&pod.namespace, &claim.name)))
        };
        self.help(uses);
    }

    pub(crate) fn volumes_changed(&mut self, keys: &BTreeSet<ObjectKey>) {
        for key in keys {
            let volumes = &mut self.cluster.storage.volumes;
            match self.caches.volumes.get(key) {
                Some(volume) => drop(volumes.insert(key.name.clone(), volume)),
                None => drop(volumes.remove(&key.name)),
            }
        }
        self.storage_changed();
    }

    pub(crate) fn classes_changed(&mut self, keys: &BTreeSet<ObjectKey>) {
        for key in keys {
            let classes = &mut self.cluster.storage.classes;
            match self.caches.classes.get(key) {
                Some(class) => drop(classes.insert(key.name.clone(), class)),
                None => drop(classes.remove(&key.name)),
            }
        }
        self.storage_changed();
    }

    pub(crate) fn drivers_changed(&mut self, keys: &BTreeSet<ObjectKey>) {
        for key in keys {
            let drivers = &mut self.cluster.storage.drivers;
            match self.caches.drivers.get(key) {
                Some(node) => drop(drivers.insert(key.name.clone(), node)),
                None => drop(drivers.remove(&key.name)),
            }
        }
        self.storage_changed();
    }

    pub(crate) fn provisioners_changed(&mut self, keys: &BTreeSet<ObjectKey>) {
        for key in keys {
            let provisioners = &mut self.cluster.storage.provisioners;
            match self.caches.provisioners.get(key) {
                Some(driver) => drop(provisioners.insert(key.name.clone(), driver)),
                None => drop(provisioners.remove(&key.name)),
            }
        }
        self.storage_changed();
    }

    pub(crate) fn capacities_changed(&mut self, keys: &BTreeSet<ObjectKey>) {
        for key in keys {
            let capacities = &mut self.cluster.storage.capacities;
            match self.caches.capacities.get(key) {
                Some(capacity) => drop(capacities.insert(key.clone(), capacity)),
                None => drop(capacities.remove(key)),
            }
        }
        self.storage_changed();
    }

    fn storage_changed(&mut self) {
        self.help(|pod| !pod.requirements.claims.is_empty());
    }

    /// The volumes that a pod's claims got or were to get.
    pub(super) fn volumes_of(&self, placed: &Placed) -> BTreeSet<ObjectKey> {
        let volume = |(key, decision): &(ObjectKey, Decision)| match decision {
            Decision::Volume(name) => Some(name.clone()),
            Decision::Node(_) => self.caches.claims.get(key)?.spec.as_ref()?.volume_name.clone(),
        };
        placed.claims.iter().filter_map(volume).map(|name| ObjectKey::new("", &name)).collect()
    }

    pub(crate) fn pod_changed(&mut self, key: &ObjectKey) {
        isolated("following the change of a pod", || self.follow_pod(key));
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
        // A pod must count on its node whatever a plugin does.
        let membership =
            isolated("running a Permit plugin", || self.options.registry.permit(&pod, &self.cluster));
        self.gangs.put(&pod, membership.flatten());
        if !pod.node.is_empty() {
            self.is_placed(&pod);
        } else if self.is_ours(&pod) {
            if let Some(pod) = self.with_object(key, Arc::unwrap_or_clone(pod)) {
                self.waits(pod);
            }
        } else {
            self.waiting.remove(&pod.uid);
            self.queue.remove(&pod.uid);
            self.cluster.withdraw(&pod.uid);
        }
    }

    /// Adds the whole object if a plugin reads it. `None` while that informer is behind; its change brings the pod here again.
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
        self.waiting.remove(&pod.uid);
        self.queue.remove(&pod.uid);
        self.cluster.withdraw(&pod.uid);
        if pod.finished {
            return self.release(&pod.uid);
        }
        let before = self.cluster.placed(&pod.uid).map(|known| Arc::clone(&known.requirements));
        self.cluster.place_shared(pod, &pod.node);
        let (before, now) = (before.as_deref(), &pod.requirements);
        if before.is_some_and(|before| before.requests.exceeds(&now.requests)) {
            // It was resized, and others may have what it gave back.
            self.queue.help(Instant::now());
        } else if before
            .is_none_or(|before| before.labels != now.labels || before.terminating != now.terminating)
        {
            // Who wants to be near it, or spreads, may count it now, or does not any more.
            self.help_those_who_count_others();
        }
    }

    fn waits(&mut self, mut pod: Pod) {
        // We have bound it, and the cache still shows what was written to it before.
        if self.cluster.is_placed(&pod.uid) && !self.waiting.contains_key(&pod.uid) {
            return;
        }
        let rank =
            isolated("running a QueueSort plugin", || self.schedulers[&pod.scheduler].queue_sort(&pod));
        pod.rank = rank.flatten().unwrap_or(0);
        // Our own report that a pod fits nowhere changes the pod, but nothing that could make it fit.
        let judged =
            |known: &Pod| (known.requirements.class, known.priority, known.rank, known.device_claims.clone());
        let known = self.waiting.get(&pod.uid).map(judged);
        let before = self.waiting.get(&pod.uid).and_then(|known| known.object.as_deref());
        let has_changed =
            before.zip(pod.object.as_deref()).is_some_and(|(before, now)| is_edited(before, now));
        if known != Some(judged(&pod)) || has_changed {
            self.queue.add(&pod.uid, pod.rank);
        }
        // Later it is we who know best: the API may still show what we changed since.
        let nominated = match known {
            None => self.cluster.slot_of(&pod.nominated),
            // It may need another place than before.
            Some(_) => self.cluster.nomination(&pod.uid),
        };
        if let Some(slot) = nominated {
            self.cluster.nominate(&pod, slot);
        }
        self.waiting.insert(pod.uid.clone(), pod);
    }

    fn is_ours(&self, pod: &Pod) -> bool {
        self.schedulers.contains_key(&pod.scheduler) && !pod.terminating && !pod.finished && !pod.gated
    }

    fn forget(&mut self, uid: &str) {
        self.gangs.remove(uid);
        self.waiting.remove(uid);
        self.queue.remove(uid);
        self.cluster.withdraw(uid);
        self.release(uid);
    }
}

/// Whether a pod changed in more than its status.
fn is_edited(before: &KubePod, now: &KubePod) -> bool {
    let resource_version = now.metadata.resource_version.clone();
    before.spec != now.spec || ObjectMeta { resource_version, ..before.metadata.clone() } != now.metadata
}
