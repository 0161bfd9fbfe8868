//! NodeVolumeLimits: how many volumes of a CSI driver a node takes, as the driver says in the CSINode.

use std::collections::{HashMap, HashSet};

use client::{ObjectKey, volumes};

use super::{Prepared, Reason};
use crate::{
    cluster::{Cluster, Node},
    pod::Requirements,
    storage::{Storage, volume_name},
};

/// A driver, and what identifies the volume to it.
type Volume = (String, String);

/// The CSI volumes of the pod.
struct Wanted(HashSet<Volume>);

/// The CSI volumes of a pod. One that is not made yet goes by the name of its claim.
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

/// Nodes may only have room for some of the pod's volumes.
pub fn prepare(pod: &Requirements, storage: &Storage) -> Option<Box<dyn Prepared>> {
    let wanted = of_pod(pod, storage);
    let has_limits = !wanted.is_empty() && !storage.drivers.is_empty();
    has_limits.then(|| Box::new(Wanted(wanted)) as Box<dyn Prepared>)
}

impl Wanted {
    fn is_too_much(&self, node: &Node, storage: &Storage) -> bool {
        let limits = limits(node, storage);
        if !self.0.iter().any(|(driver, _)| limits.contains_key(driver)) {
            return false;
        }
        let present: HashSet<Volume> = node.requirements().flat_map(|other| of_pod(other, storage)).collect();
        let count =
            |volumes: &HashSet<Volume>, of: &str| volumes.iter().filter(|(driver, _)| driver == of).count();
        // What another pod has there already needs no more room.
        let new: HashSet<Volume> = self.0.difference(&present).cloned().collect();
        let is_over = |driver: &str, limit: usize| count(&present, driver) + count(&new, driver) > limit;
        new.iter().any(|(driver, _)| limits.get(driver).is_some_and(|limit| is_over(driver, *limit)))
    }
}

impl Prepared for Wanted {
    fn filter(&self, node: &Node, cluster: &Cluster) -> Option<Reason> {
        self.is_too_much(node, &cluster.storage)
            .then(|| Reason::resolvable("node(s) exceed max volume count"))
    }
}
