//! Event handlers for devices and ResourceClaims.

use std::{collections::BTreeSet, sync::Arc};

use client::ObjectKey;
use k8s_openapi::api::resource::v1::ResourceClaim;

use super::Work;
use crate::pod::Pod;

impl Work {
    pub(crate) fn device_classes_changed(&mut self, keys: &BTreeSet<ObjectKey>) {
        keys.iter()
            .for_each(|key| self.cluster.devices.put_class(&key.name, self.caches.device_classes.get(key)));
        self.cluster.update_providers();
        self.devices_changed();
    }

    pub(crate) fn slices_changed(&mut self, keys: &BTreeSet<ObjectKey>) {
        keys.iter().for_each(|key| self.cluster.devices.put_slice(&key.name, self.caches.slices.get(key)));
        self.devices_changed();
    }

    pub(crate) fn taint_rules_changed(&mut self) {
        self.cluster.devices.taint_rules = self.caches.taint_rules.list();
        self.devices_changed();
    }

    pub(crate) fn device_claims_changed(&mut self, keys: &BTreeSet<ObjectKey>) {
        let mut is_freed = false;
        for key in keys {
            is_freed |= self.cluster.devices.put_claim(key, self.caches.device_claims.get(key));
        }
        // Pods that use these claims skip their backoff, since most were only waiting for the claim to be
        // created.
        for pod in self.waiting.values().filter(|pod| uses(pod, keys)) {
            self.queue.add(&pod.uid, pod.rank);
        }
        if is_freed {
            self.devices_changed();
        }
    }

    /// Handles the result of releasing a claim. `latest` is the updated claim, or `None` on failure.
    pub(crate) fn on_claim_released(&mut self, key: &ObjectKey, latest: Option<&Arc<ResourceClaim>>) {
        self.cluster.devices.releasing.remove(key);
        if latest.is_some_and(|claim| self.cluster.devices.refresh(claim)) {
            self.devices_changed();
        }
        let keys = BTreeSet::from([key.clone()]);
        self.requeue(|pod| uses(pod, &keys));
    }

    pub(super) fn devices_changed(&mut self) {
        self.requeue(|pod| !pod.device_claims.is_empty() || !pod.shares.is_empty());
    }
}

fn uses(pod: &Pod, keys: &BTreeSet<ObjectKey>) -> bool {
    let mut names =
        pod.device_claims.iter().filter_map(|claim| claim.name()).chain(pod.extended_claim.as_deref());
    names.any(|name| keys.contains(&ObjectKey::new(&pod.namespace, name)))
}
