//! Writes allocations and `reservedFor` to a pod's ResourceClaims before binding, because a node rejects a
//! pod whose claims are not reserved for it.
//!
//! Every write has a resource version precondition, so it cannot overwrite changes by the controller or
//! another scheduler.

use std::sync::Arc;

use client::{Error, ObjectKey, error::chain, refs};
use k8s_openapi::api::{
    core::v1::Pod as KubePod,
    resource::v1::{AllocationResult, ResourceClaim, ResourceClaimConsumerReference},
};
use serde_json::{Value, json};
use tokio::time::Instant;
use tracing::debug;

use crate::{
    bind::AssumedPod,
    claims::{Claims, next_poll},
    devices::{Reservation, allocation},
    limits::{CLAIM_RETRY, CREATED_POLL, RELEASE_TIMEOUT},
    pod::{Pod, extended_claim},
};

/// What happens to a claim when its last consumer is released.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Allocation {
    Free,
    /// The claim is left unchanged, because a Binding may still take effect.
    Keep,
}

impl Claims {
    /// Reserves the pod's claims and waits until its devices are ready.
    pub(crate) async fn reserve(&self, pod: &Pod, devices: &mut [Reservation]) -> Result<(), String> {
        let outcome = tokio::time::timeout(self.timeout, self.reserve_all(pod, devices)).await;
        let outcome = outcome.unwrap_or_else(|_| Err("device binding timeout".to_owned()));
        outcome.map_err(|why| format!("running PreBind plugin \"DynamicResources\": {why}"))
    }

    /// Tries to release the claims of a pod that was not bound.
    pub(crate) async fn unreserve(&self, placed: &mut AssumedPod, allocation: Allocation) {
        for reservation in &mut placed.devices {
            if let Some(claim) = self.release(&placed.pod, &reservation.key, allocation).await {
                reservation.latest = Some(claim);
            }
        }
    }

    async fn reserve_all(&self, pod: &Pod, reservations: &mut [Reservation]) -> Result<(), String> {
        for reservation in reservations.iter_mut() {
            let mut backoff = CLAIM_RETRY.backoff();
            // A write that got no response may have succeeded. Keep retrying, because the scheduler must
            // count the devices as in use until the outcome is known.
            loop {
                match self.write_reservation(pod, reservation).await {
                    Ok(outcome) => break outcome?,
                    Err(error) if error.is_conflict() => tokio::task::yield_now().await,
                    Err(error) if error.status().is_some_and(|status| status.code >= 429) => {
                        backoff.wait().await
                    }
                    Err(error) => return Err(chain(&error)),
                }
            }
        }
        let since = Instant::now();
        while !self.are_ready(reservations)? {
            self.check_alive(pod)?;
            next_poll(since).await;
        }
        Ok(())
    }

    /// Makes one attempt to write a reservation. The inner error is a permanent failure.
    async fn write_reservation(
        &self,
        pod: &Pod,
        reservation: &mut Reservation,
    ) -> Result<Result<(), String>, Error> {
        let _permit = self.write_permit().await;
        if let Some(extended) = reservation.extended.as_ref().filter(|_| reservation.uid.is_empty()) {
            let Some(uid) = self.create(pod, &extended.claim).await? else {
                return Ok(Err(format!("claim {} belongs to another pod", reservation.key)));
            };
            reservation.uid = uid;
        }
        let key = &reservation.key;
        let mut claim: ResourceClaim = self.client.namespaced(&key.namespace).get(&key.name).await?;
        if refs::uid(&claim) != reservation.uid || refs::is_terminating(&claim) {
            return Ok(Err(format!("claim {key} got deleted in the meantime")));
        }
        let mut status = json!({});
        match allocation::of(&claim) {
            Some(present) if allocation::is_same(present, &reservation.allocation) => {}
            Some(_) => return Ok(Err(format!("claim {key} got allocated elsewhere in the meantime"))),
            None if reservation.was_allocated => {
                return Ok(Err(format!("claim {key} got deallocated elsewhere in the meantime")));
            }
            None => {
                if !allocation::is_protected(&claim) {
                    let mut finalizers = claim.metadata.finalizers.clone().unwrap_or_default();
                    finalizers.push(allocation::FINALIZER.to_owned());
                    claim = self
                        .client
                        .merge_if_unchanged(&claim, json!({"metadata": {"finalizers": finalizers}}))
                        .await?;
                }
                let allocation_timestamp = Some(client::clock::time());
                status["allocation"] =
                    json!(AllocationResult { allocation_timestamp, ..(*reservation.allocation).clone() });
            }
        }
        let mut consumers = allocation::consumers(&claim).to_vec();
        if consumers.iter().all(|consumer| consumer.uid != pod.uid) {
            let (name, uid) = (pod.name.clone(), pod.uid.clone());
            consumers.push(ResourceClaimConsumerReference {
                api_group: None,
                resource: "pods".to_owned(),
                name,
                uid,
            });
            status["reservedFor"] = json!(consumers);
            claim = self.write_status(&claim, status).await?;
        }
        reservation.latest = Some(Arc::new(claim));
        if let Some(extended) = &reservation.extended {
            let status = json!({"resourceClaimName": key.name, "requestMappings": extended.mappings});
            let patch =
                json!({"metadata": {"uid": pod.uid}, "status": {"extendedResourceClaimStatus": status}});
            // A conflict means that the pod was replaced, so retrying would never succeed.
            match self.client.namespaced::<KubePod>(&pod.namespace).merge_status(&pod.name, &patch).await {
                Err(error) if error.is_conflict() => return Ok(Err(chain(&error))),
                written => drop(written?),
            }
        }
        Ok(Ok(()))
    }

    /// Creates a pod's extended resource claim and waits until the informer has it. Returns its UID, or
    /// `None` if the pod does not own it.
    async fn create(&self, pod: &Pod, wanted: &ResourceClaim) -> Result<Option<String>, Error> {
        let key = ObjectKey::of(&wanted.metadata);
        let claim: ResourceClaim = match self.client.create(wanted).await {
            Err(error) if error.is_already_exists() => {
                self.client.namespaced(&key.namespace).get(&key.name).await?
            }
            created => created?,
        };
        while self.device_claims.revision() < refs::revision(&claim.metadata) {
            tokio::time::sleep(CREATED_POLL).await;
        }
        Ok(refs::is_controlled_by(&claim.metadata, &pod.uid).then(|| refs::uid(&claim).to_owned()))
    }

    /// Whether the binding conditions of all reserved devices are met.
    fn are_ready(&self, reservations: &[Reservation]) -> Result<bool, String> {
        let mut are_ready = true;
        for Reservation { key, latest, .. } in reservations {
            let newest = self.device_claims.get(key).into_iter().chain(latest.clone());
            let newest = newest.max_by_key(|claim| refs::revision(&claim.metadata));
            let Some(claim) = newest.filter(|claim| allocation::of(claim).is_some()) else {
                return Err(format!("claim {key} got deallocated elsewhere in the meantime"));
            };
            if allocation::is_ready(&claim)? {
                continue;
            }
            // Count from the allocation. Otherwise, pods that share the claim would time out in turns, and
            // it would never be deallocated.
            if allocation::is_older_than(&claim, self.timeout) {
                return Err(format!("device binding timeout: claim={}", key.name));
            }
            are_ready = false;
        }
        Ok(are_ready)
    }

    /// Removes an unbound pod from a claim's `reservedFor`. Returns the updated claim, or `None` if it is gone
    /// or on failure, in which case the pod's next cycle retries.
    pub(crate) async fn release(
        &self,
        pod: &Pod,
        key: &ObjectKey,
        last: Allocation,
    ) -> Option<Arc<ResourceClaim>> {
        let attempts = async {
            let mut backoff = CLAIM_RETRY.backoff();
            loop {
                match self.leave(pod, key, last).await {
                    Err(error) if error.is_conflict() => backoff.wait().await,
                    outcome => return outcome,
                }
            }
        };
        let released = tokio::time::timeout(RELEASE_TIMEOUT, attempts).await.ok()?;
        released
            .inspect_err(|error| debug!(claim = %key, error = chain(error), "failed to release a claim"))
            .ok()?
            .map(Arc::new)
    }

    async fn leave(
        &self,
        pod: &Pod,
        key: &ObjectKey,
        last: Allocation,
    ) -> Result<Option<ResourceClaim>, Error> {
        let _permit = self.write_permit().await;
        let mut claim = self.client.namespaced::<ResourceClaim>(&key.namespace).get_opt(&key.name).await?;
        // Check that the pod is still unbound, because a binding request that got no response may have
        // succeeded.
        let pods = self.client.namespaced::<KubePod>(&pod.namespace);
        let known = pods.get_opt(&pod.name).await?.filter(|known| refs::uid(known) == pod.uid);
        if known.as_ref().and_then(|known| known.spec.as_ref()?.node_name.as_ref()).is_some() {
            return Ok(claim);
        }
        if let Some(seen) = &claim {
            let others: Vec<_> =
                allocation::consumers(seen).iter().filter(|one| one.uid != pod.uid).collect();
            if others.is_empty() && last == Allocation::Keep {
                return Ok(claim);
            }
            let mut status = json!({"reservedFor": Some(&others).filter(|all| !all.is_empty())});
            if others.is_empty() && allocation::is_protected(seen) {
                status["allocation"] = Value::Null;
            }
            claim = Some(self.write_status(seen, status).await?);
        }
        // Any node would wait for the claim that the status names, even one whose device plugin has the resource.
        if let Some(known) = known.filter(|known| extended_claim(known) == Some(key.name.as_str())) {
            let metadata = json!({"resourceVersion": known.metadata.resource_version});
            let patch = json!({"metadata": metadata, "status": {"extendedResourceClaimStatus": null}});
            pods.merge_status(&pod.name, &patch).await?;
        }
        Ok(claim)
    }

    async fn write_status(&self, seen: &ResourceClaim, status: Value) -> Result<ResourceClaim, Error> {
        let meta = &seen.metadata;
        let patch = json!({"metadata": {"uid": meta.uid, "resourceVersion": meta.resource_version}, "status": status});
        self.client.namespaced(refs::namespace(seen)).merge_status(refs::name(seen), &patch).await
    }
}
