//! Volume binding.
//!
//! Binds a pod's PVCs before the pod itself, so that a node never receives a pod whose volumes it cannot
//! access.
//!
//! For an existing volume, the scheduler sets its `claimRef`. Otherwise it sets the claim's selected-node
//! annotation, which triggers provisioning. The PV controller completes the binding. If provisioning fails,
//! the provisioner removes the annotation.

use std::{sync::Arc, time::Duration};

use client::{
    Client, Error, Informer, ObjectKey,
    error::chain,
    refs,
    volumes::{self, BOUND_BY_CONTROLLER, SELECTED_NODE, annotation},
};
use k8s_openapi::api::{
    core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod as KubePod},
    resource::v1::ResourceClaim,
};
use serde_json::json;
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::Instant,
};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use crate::{
    bind::AssumedPod,
    cached_pod::CachedPod,
    limits::{BIND_TIMEOUT, CLAIM_POLL_MAX, CLAIM_POLL_MIN, WRITE_RETRY, WRITE_TRIES_MAX},
    pod::Pod,
    storage::{Decision, volume_name},
};

/// Why a pod that was preempted before its binding is requeued.
pub(crate) const PREEMPTED: &str = "preempted by a pod of higher priority";

/// Updates a pod's claims before the pod is bound. The methods for ResourceClaims are in `reserve`.
pub(crate) struct Claims {
    pub(crate) client: Client,
    pub(crate) pods: Informer<CachedPod>,
    pub(crate) claims: Informer<PersistentVolumeClaim>,
    pub(crate) device_claims: Informer<ResourceClaim>,
    pub(crate) volumes: Informer<PersistentVolume>,
    pub(crate) nodes: Informer<Node>,
    /// Limits the concurrent writes of all pods.
    pub(crate) writes: Arc<Semaphore>,
    pub(crate) timeout: Duration,
    /// Canceled when the pod is preempted or cannot be bound. This ends waits, but not writes, whose outcome
    /// must be known.
    pub(crate) canceled: CancellationToken,
}

impl Claims {
    /// Binds all of the pod's PVCs and waits until binding completes, fails or times out.
    pub(crate) async fn bind(&self, placed: &AssumedPod) -> Result<(), String> {
        let outcome = tokio::time::timeout(self.timeout, self.bind_all(placed)).await;
        let outcome = outcome.unwrap_or_else(|_| Err("context deadline exceeded".to_owned()));
        outcome.map_err(|why| format!("running PreBind plugin \"VolumeBinding\": binding volumes: {why}"))
    }

    /// Sets or clears `nominatedNodeName`, which tells node autoscalers that a waiting pod needs the node.
    /// A failure does not prevent the binding.
    pub(crate) async fn nominate(&self, pod: &Pod, node: Option<&str>) {
        let _permit = self.write_permit().await;
        let patch = json!({"metadata": {"uid": pod.uid}, "status": {"nominatedNodeName": node}});
        let pods = self.client.namespaced::<KubePod>(&pod.namespace);
        if let Ok(Err(error)) = tokio::time::timeout(BIND_TIMEOUT, pods.merge_status(&pod.name, &patch)).await
        {
            debug!(pod = %pod.key(), error = chain(&error), "failed to update the nominated node");
        }
    }

    /// Returns an error if the pod was preempted or deleted.
    pub(crate) fn check_alive(&self, pod: &Pod) -> Result<(), &'static str> {
        if self.canceled.is_cancelled() {
            return Err(PREEMPTED);
        }
        let known = self.pods.find(&pod.namespace, &pod.name);
        known.filter(|known| known.is_alive(&pod.uid)).map(drop).ok_or("pod does not exist any more")
    }

    /// Waits for a turn to write. The permit must not be held while waiting for a provisioner or a device.
    pub(crate) async fn write_permit(&self) -> SemaphorePermit<'_> {
        self.writes.acquire().await.expect("the semaphore is never closed")
    }

    async fn bind_all(&self, placed: &AssumedPod) -> Result<(), String> {
        let mut written = Vec::with_capacity(placed.claims.len());
        for (key, decision) in &placed.claims {
            let mut backoff = WRITE_RETRY.backoff();
            written.push(loop {
                match self.write(key, decision).await {
                    // A new pod changes the `Unused` condition of its claims, so the cached claim is often stale.
                    Err(error) if error.is_conflict() && backoff.failures() + 1 < WRITE_TRIES_MAX => {
                        backoff.wait().await
                    }
                    outcome => break outcome.map_err(|error| chain(&error))?,
                }
            });
        }
        let since = Instant::now();
        loop {
            self.check_alive(&placed.pod)?;
            let node = self.nodes.by_name(&placed.node);
            let node = node.ok_or_else(|| format!("failed to get node {:?}: not found", placed.node))?;
            let mut are_bound = true;
            for ((key, decision), revision) in placed.claims.iter().zip(&written) {
                are_bound &= self.is_bound(key, decision, *revision, &node)?;
            }
            if are_bound {
                return Ok(());
            }
            next_poll(since).await;
        }
    }

    /// Writes a binding decision and returns its revision. Fails if the claim or volume has since been
    /// assigned elsewhere or replaced by an incompatible one.
    async fn write(&self, key: &ObjectKey, decision: &Decision) -> Result<u64, Error> {
        let _permit = self.write_permit().await;
        let stale = |why: &str| Error::internal("bind", key.to_string(), why);
        let claim = self.claims.get(key).ok_or_else(|| stale("the claim no longer exists"))?;
        if !volume_name(&claim).is_empty() {
            return Ok(refs::revision(&claim.metadata));
        }
        match decision {
            Decision::Volume(name) => {
                let volume = self
                    .volumes
                    .by_name(name)
                    .ok_or_else(|| stale("the selected volume no longer exists"))?;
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
                Ok(refs::revision(&self.client.merge_if_unchanged(&*volume, patch).await?.metadata))
            }
            Decision::Node(name) if annotation(&claim.metadata, SELECTED_NODE) == Some(name.as_str()) => {
                Ok(refs::revision(&claim.metadata))
            }
            Decision::Node(_) if annotation(&claim.metadata, SELECTED_NODE).is_some() => {
                Err(stale("another node was selected for it"))
            }
            Decision::Node(name) => {
                let patch = json!({"metadata": {"annotations": {SELECTED_NODE: name}}});
                Ok(refs::revision(&self.client.merge_if_unchanged(&*claim, patch).await?.metadata))
            }
        }
    }

    /// Whether a claim is bound. Returns an error if binding can no longer succeed.
    fn is_bound(
        &self,
        key: &ObjectKey,
        decision: &Decision,
        written: u64,
        node: &Node,
    ) -> Result<bool, String> {
        let claim =
            self.claims.get(key).ok_or_else(|| format!("persistentvolumeclaim {:?} not found", key.name))?;
        if volumes::is_fully_bound(&claim) {
            return self.is_reached(&claim, node);
        }
        match decision {
            Decision::Volume(name) => {
                let volume = self.volumes.by_name(name);
                let volume = volume.ok_or_else(|| format!("persistentvolume {name:?} not found"))?;
                if refs::revision(&volume.metadata) >= written && !volumes::is_bound_to(&volume, &claim) {
                    return Err(format!("volume {name:?} was given to another claim, not {:?}", key.name));
                }
            }
            Decision::Node(name) => {
                let is_observed = refs::revision(&claim.metadata) >= written;
                if is_observed && annotation(&claim.metadata, SELECTED_NODE) != Some(name.as_str()) {
                    return Err(format!("provisioning failed for PVC {:?}", key.name));
                }
            }
        }
        Ok(false)
    }

    /// Checks the node affinity of the bound volume, which may differ from the selected one.
    fn is_reached(&self, claim: &PersistentVolumeClaim, node: &Node) -> Result<bool, String> {
        let name = volume_name(claim);
        // The PV cache may lag behind the PVC cache.
        let Some(volume) = self.volumes.by_name(name) else { return Ok(false) };
        if volumes::reaches(&volume, node.metadata.labels.as_ref().unwrap_or(&Default::default())) {
            return Ok(true);
        }
        let (node, why) = (refs::name(node), "no matching NodeSelectorTerms");
        Err(format!("pv {name:?} node affinity doesn't match node {node:?}: {why}"))
    }
}

/// Sleeps until the next check of claims that a pod has awaited `since` then. The interval grows with the
/// wait, so a fast provisioner is noticed promptly and a stuck one costs little. Subscribing to the informer
/// instead would copy each changed key to every waiting pod.
pub(crate) async fn next_poll(since: Instant) {
    tokio::time::sleep((since.elapsed() / 8).clamp(CLAIM_POLL_MIN, CLAIM_POLL_MAX)).await;
}
