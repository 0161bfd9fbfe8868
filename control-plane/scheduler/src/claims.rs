//! Volume binding.
//!
//! Brings the claims of a pod to their volumes before the pod is bound: a node must not get a pod whose data is not there.
//!
//! A free volume is made to name the claim; for all others the claim is made to name the node, for which the provisioner then makes a
//! volume. The binder does the rest, and a provisioner that cannot takes the node's name away again.

use std::time::Duration;

use client::{
    Client, Error, Informer, ObjectKey,
    error::chain,
    refs,
    volumes::{self, BOUND_BY_CONTROLLER, SELECTED_NODE, annotation},
};
use k8s_openapi::api::{
    core::v1::{Node, PersistentVolume, PersistentVolumeClaim},
    resource::v1::ResourceClaim,
};
use serde_json::json;

use crate::{
    bind::Placed,
    known::KnownPod,
    pod::Pod,
    storage::{Decision, volume_name},
};

/// How often to see whether the pod is still there. Claims are followed.
const POD_RECHECK: Duration = Duration::from_secs(1);

/// Writes the claims of a pod before it is bound. The methods for ResourceClaims are in `reserve`.
pub(crate) struct Claims {
    pub(crate) client: Client,
    pub(crate) pods: Informer<KnownPod>,
    pub(crate) claims: Informer<PersistentVolumeClaim>,
    pub(crate) device_claims: Informer<ResourceClaim>,
    pub(crate) volumes: Informer<PersistentVolume>,
    pub(crate) nodes: Informer<Node>,
    pub(crate) timeout: Duration,
}

impl Claims {
    /// Returns when all claims of the pod are bound, or says why they are not.
    pub(crate) async fn bind(&self, placed: &Placed) -> Result<(), String> {
        let outcome = tokio::time::timeout(self.timeout, self.bind_all(placed)).await;
        let outcome = outcome.unwrap_or_else(|_| Err("context deadline exceeded".to_owned()));
        outcome.map_err(|why| format!("running PreBind plugin \"VolumeBinding\": binding volumes: {why}"))
    }

    pub(crate) fn check_alive(&self, pod: &Pod) -> Result<(), &'static str> {
        let known = self.pods.find(&pod.namespace, &pod.name);
        known.filter(|known| known.is_alive(&pod.uid)).map(drop).ok_or("pod does not exist any more")
    }

    async fn bind_all(&self, placed: &Placed) -> Result<(), String> {
        let mut written = Vec::with_capacity(placed.claims.len());
        for (key, decision) in &placed.claims {
            written.push(self.write(key, decision).await.map_err(|error| chain(&error))?);
        }
        let mut changes = self.claims.changes();
        loop {
            self.check_alive(&placed.pod)?;
            let mut are_bound = true;
            for ((key, decision), revision) in placed.claims.iter().zip(&written) {
                are_bound &= self.is_bound(key, decision, *revision, &placed.node)?;
            }
            if are_bound {
                return Ok(());
            }
            tokio::select! {
                _ = changes.next_batch() => {}
                () = tokio::time::sleep(POD_RECHECK) => {}
            }
        }
    }

    /// Makes a decision known; answers the revision at which it is. Since it was made, the claim or the volume may have been given to
    /// others, or have made room for others of the same name.
    async fn write(&self, key: &ObjectKey, decision: &Decision) -> Result<u64, Error> {
        let stale = |why: &str| Error::internal("bind", key.to_string(), why);
        let claim = self.claims.get(key).ok_or_else(|| stale("it is gone"))?;
        if !volume_name(&claim).is_empty() {
            return Ok(refs::revision(&claim.metadata));
        }
        match decision {
            Decision::Volume(name) => {
                let volume = self.volumes.find("", name).ok_or_else(|| stale("its volume is gone"))?;
                let mut patch = json!({"spec": {"claimRef": refs::object_reference(&*claim)}});
                if !volumes::is_bound_to(&volume, &claim) {
                    if volume.spec.as_ref().is_some_and(|spec| spec.claim_ref.is_some()) {
                        return Err(stale("its volume was given to another claim"));
                    }
                    if let Some(why) = volumes::mismatch(&volume, &claim) {
                        return Err(stale(&why));
                    }
                    patch["metadata"] = json!({"annotations": {BOUND_BY_CONTROLLER: "yes"}});
                }
                Ok(refs::revision(&self.client.merge_seen(&*volume, patch).await?.metadata))
            }
            Decision::Node(name) if annotation(&claim.metadata, SELECTED_NODE) == Some(name.as_str()) => {
                Ok(refs::revision(&claim.metadata))
            }
            Decision::Node(_) if annotation(&claim.metadata, SELECTED_NODE).is_some() => {
                Err(stale("another node was selected for it"))
            }
            Decision::Node(name) => {
                let patch = json!({"metadata": {"annotations": {SELECTED_NODE: name}}});
                Ok(refs::revision(&self.client.merge_seen(&*claim, patch).await?.metadata))
            }
        }
    }

    /// Whether a claim has its volume; an error if it will not get it.
    fn is_bound(
        &self,
        key: &ObjectKey,
        decision: &Decision,
        written: u64,
        node: &str,
    ) -> Result<bool, String> {
        let claim =
            self.claims.get(key).ok_or_else(|| format!("persistentvolumeclaim {:?} not found", key.name))?;
        if volumes::is_fully_bound(&claim) {
            return self.is_reached(&claim, node);
        }
        match decision {
            Decision::Volume(name) => {
                let volume = self.volumes.find("", name);
                let volume = volume.ok_or_else(|| format!("persistentvolume {name:?} not found"))?;
                if refs::revision(&volume.metadata) >= written && !volumes::is_bound_to(&volume, &claim) {
                    return Err(format!("volume {name:?} was given to another claim than {:?}", key.name));
                }
            }
            Decision::Node(name) => {
                let is_shown = refs::revision(&claim.metadata) >= written;
                if is_shown && annotation(&claim.metadata, SELECTED_NODE) != Some(name.as_str()) {
                    return Err(format!("provisioning failed for PVC {:?}", key.name));
                }
            }
        }
        Ok(false)
    }

    /// Whether the node reaches the volume of a claim: that may be another one than was decided.
    fn is_reached(&self, claim: &PersistentVolumeClaim, node: &str) -> Result<bool, String> {
        let name = volume_name(claim);
        // The cache of volumes may be behind that of claims.
        let Some(volume) = self.volumes.find("", name) else { return Ok(false) };
        let found =
            self.nodes.find("", node).ok_or_else(|| format!("failed to get node {node:?}: not found"))?;
        if volumes::reaches(&volume, found.metadata.labels.as_ref().unwrap_or(&Default::default())) {
            return Ok(true);
        }
        let why = "no matching NodeSelectorTerms";
        Err(format!("pv {name:?} node affinity doesn't match node {node:?}: {why}"))
    }
}
