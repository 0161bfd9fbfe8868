//! NodeVolumeLimits: enforces the per-driver volume limits in each CSINode, and a CSIDriver's
//! `preventPodSchedulingIfMissing`.

use std::collections::{HashMap, HashSet};

use client::{ObjectKey, volumes};

use super::{Prepared, Reason};
use crate::{
    cluster::{Cluster, Node},
    pod::Requirements,
    storage::{Storage, volume_name},
};

/// A CSI driver name and volume handle.
type Volume = (String, String);

/// The CSI volumes of the pod.
struct PodVolumes(HashSet<Volume>);

/// Returns a pod's CSI volumes. An unprovisioned volume is identified by its claim's name.
fn of_pod(pod: &Requirements, storage: &Storage) -> HashSet<Volume> {
    let volume = |claim: &crate::pod::Claim| {
        let key = ObjectKey::new(&pod.namespace, &claim.name);
        let claim = storage.claims.get(&key)?;
        if let Some(volume) = storage.volumes.get(volume_name(claim)) {
            let source = volume.spec.as_ref()?.csi.as_ref()?;
            return Some((source.driver.clone(), source.volume_handle.clone()));
        }
        let class = storage.classes.get(volumes::class_of_claim(claim)?)?;
        Some((class.provisioner.clone(), key.to_string()))
    };
    pod.claims.iter().filter_map(volume).collect()
}

fn limits(node: &Node, storage: &Storage) -> HashMap<String, usize> {
    let drivers = storage.drivers.get(&node.name).map(|drivers| &drivers.spec.drivers);
    let limit = |driver: &k8s_openapi::api::storage::v1::CSINodeDriver| {
        let count = driver.allocatable.as_ref()?.count?;
        Some((driver.name.clone(), usize::try_from(count).unwrap_or(0)))
    };
    drivers.into_iter().flatten().filter_map(limit).collect()
}

/// Whether pods with this driver's volumes may run only on nodes where it is registered.
fn is_required(driver: &str, storage: &Storage) -> bool {
    storage
        .provisioners
        .get(driver)
        .is_some_and(|driver| driver.spec.prevent_pod_scheduling_if_missing == Some(true))
}

/// Prepares the filter, or returns `None` if it cannot reject any node.
pub fn prepare(pod: &Requirements, storage: &Storage) -> Option<Box<dyn Prepared>> {
    let wanted = of_pod(pod, storage);
    let has_limits = !wanted.is_empty() && !storage.drivers.is_empty();
    let applies = has_limits || wanted.iter().any(|(driver, _)| is_required(driver, storage));
    applies.then(|| Box::new(PodVolumes(wanted)) as Box<dyn Prepared>)
}

impl PodVolumes {
    fn missing_driver(&self, node: &Node, storage: &Storage) -> Option<&str> {
        let registered = storage.drivers.get(&node.name).map(|drivers| &drivers.spec.drivers);
        let is_registered = |name: &str| registered.into_iter().flatten().any(|driver| driver.name == name);
        let drivers = self.0.iter().map(|(driver, _)| driver.as_str());
        drivers.filter(|driver| is_required(driver, storage) && !is_registered(driver)).min()
    }

    fn exceeds_limit(&self, node: &Node, storage: &Storage) -> bool {
        let limits = limits(node, storage);
        if !self.0.iter().any(|(driver, _)| limits.contains_key(driver)) {
            return false;
        }
        // A volume occupies its slot until it is detached, which can be long after its pod is gone.
        let attached = storage.attachments(&node.name).filter_map(|attachment| {
            let volume = storage.volumes.get(attachment.spec.source.persistent_volume_name.as_ref()?)?;
            Some((
                attachment.spec.attacher.clone(),
                volume.spec.as_ref()?.csi.as_ref()?.volume_handle.clone(),
            ))
        });
        let present: HashSet<Volume> =
            node.requirements().flat_map(|other| of_pod(other, storage)).chain(attached).collect();
        let count =
            |volumes: &HashSet<Volume>, of: &str| volumes.iter().filter(|(driver, _)| driver == of).count();
        // Volumes already in use on the node do not count twice.
        let new: HashSet<Volume> = self.0.difference(&present).cloned().collect();
        let is_over = |driver: &str, limit: usize| count(&present, driver) + count(&new, driver) > limit;
        new.iter().any(|(driver, _)| limits.get(driver).is_some_and(|limit| is_over(driver, *limit)))
    }
}

impl Prepared for PodVolumes {
    fn filter(&self, node: &Node, cluster: &Cluster) -> Option<Reason> {
        if let Some(driver) = self.missing_driver(node, &cluster.storage) {
            return Some(Reason::resolvable(format!("{driver} CSI driver is not installed on the node")));
        }
        self.exceeds_limit(node, &cluster.storage)
            .then(|| Reason::resolvable("node(s) exceed max volume count"))
    }
}
