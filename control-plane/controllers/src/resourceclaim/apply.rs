//! Reconciles pods and their ResourceClaims.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use client::{
    Client, Error, Informer, ObjectKey, Written,
    driver::{After, Reconcile},
    error::chain,
    events::Recorder,
    refs,
};
use k8s_openapi::api::{
    core::v1::PodResourceClaimStatus,
    resource::v1::{ResourceClaim, ResourceClaimConsumerReference, ResourceClaimTemplate},
};
use serde_json::{Value, json};

use super::plan::{self, Need};
use crate::{
    claim,
    pods::{self, Pod},
    writes::merge_status,
};

/// Requeue delay while waiting for a new claim to appear in the cache. The watch notification usually comes
/// first.
const CACHE_RECHECK: Duration = Duration::from_secs(1);

/// Creates and reserves the claims of pods.
pub(super) struct ForPods {
    pub(super) client: Client,
    pub(super) recorder: Recorder,
    pub(super) pods: Informer<Pod>,
    pub(super) claims: Informer<ResourceClaim>,
    pub(super) templates: Informer<ResourceClaimTemplate>,
    /// Tracks created ResourceClaims until they appear in the cache. Their names are generated, so acting on
    /// a stale cache would create duplicates.
    pub(super) created: Written,
}

#[async_trait]
impl Reconcile for ForPods {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        let Some(pod) = self.pods.get(key).filter(|pod| pods::is_active(pod)) else {
            self.created.forget(key);
            return Ok(After::Change);
        };
        if !self.created.is_seen(key, self.claims.revision()) {
            return Ok(After::Delay(CACHE_RECHECK));
        }
        self.provide(key, &pod).await?;
        if !pods::node_name(&pod).is_empty() {
            self.reserve(&pod).await?;
        }
        Ok(After::Change)
    }
}

impl ForPods {
    async fn provide(&self, key: &ObjectKey, pod: &Pod) -> Result<(), Error> {
        let owned = claim::owned(&self.claims, pod);
        let before =
            pod.status.as_ref().and_then(|status| status.resource_claim_statuses.clone()).unwrap_or_default();
        let mut statuses = before.clone();
        for wanted in plan::pod_claims(pod) {
            let name = match plan::need(pod, wanted, &owned) {
                Need::Nothing => continue,
                Need::Record(name) => name.to_owned(),
                Need::Create(template) => {
                    self.create(key, pod, &wanted.name, template).await.inspect_err(|error| {
                        let message = format!("PodResourceClaim {}: {}", wanted.name, chain(error));
                        self.recorder.warning(pod, "FailedResourceClaimCreation", message);
                    })?
                }
            };
            statuses.retain(|status| status.name != wanted.name);
            statuses
                .push(PodResourceClaimStatus { name: wanted.name.clone(), resource_claim_name: Some(name) });
        }
        if statuses != before {
            let patch =
                json!({"metadata": {"uid": pod.metadata.uid}, "status": {"resourceClaimStatuses": statuses}});
            self.client.namespaced::<Pod>(&key.namespace).merge_status(&key.name, &patch).await?;
        }
        Ok(())
    }

    /// Creates a claim from the template and returns its name.
    async fn create(&self, key: &ObjectKey, pod: &Pod, name: &str, template: &str) -> Result<String, Error> {
        let template = match self.templates.find(&key.namespace, template) {
            Some(template) => template,
            // The template may have been applied with the pod and not be cached yet.
            None => Arc::new(self.client.namespaced(&key.namespace).get(template).await?),
        };
        let claim = self.client.create(&plan::from_template(pod, name, &template)).await?;
        self.created.note(key, refs::revision(&claim.metadata));
        Ok(refs::name(&claim).to_owned())
    }

    /// Reserves a pod's claims. A pod created with `nodeName` bypasses the scheduler, which normally does
    /// this.
    async fn reserve(&self, pod: &Pod) -> Result<(), Error> {
        for wanted in plan::pod_claims(pod) {
            let claim =
                plan::claim_name(pod, wanted).and_then(|name| self.claims.find(refs::namespace(pod), name));
            let Some(claim) = claim else { continue };
            let mut consumers = plan::consumers(&claim).to_vec();
            let may_use = wanted.resource_claim_name.is_some()
                || refs::is_controlled_by(&claim.metadata, refs::uid(pod));
            let is_open = plan::is_allocated(&claim) && !refs::is_terminating(&*claim);
            if may_use && is_open && consumers.iter().all(|consumer| consumer.uid != refs::uid(pod)) {
                let (name, uid) = (refs::name(pod).to_owned(), refs::uid(pod).to_owned());
                consumers.push(ResourceClaimConsumerReference {
                    api_group: None,
                    resource: "pods".to_owned(),
                    name,
                    uid,
                });
                merge_status(&self.client, &*claim, json!({"reservedFor": consumers})).await?;
            }
        }
        Ok(())
    }
}

/// Releases claims that pods no longer need.
pub(super) struct Release {
    pub(super) client: Client,
    pub(super) pods: Informer<Pod>,
    pub(super) claims: Informer<ResourceClaim>,
}

#[async_trait]
impl Reconcile for Release {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        let Some(mut claim) = self.claims.get(key) else { return Ok(After::Change) };
        let (mut remaining, mut after) = (Vec::new(), After::Change);
        for consumer in plan::consumers(&claim) {
            let is_pod =
                consumer.resource == "pods" && consumer.api_group.as_deref().unwrap_or("").is_empty();
            if !is_pod || self.is_needed_by(&key.namespace, consumer, &mut after).await? {
                remaining.push(consumer.clone());
            }
        }
        let release = plan::release(&claim, remaining.len());
        if release.writes_status {
            let mut status = json!({"reservedFor": Some(&remaining).filter(|all| !all.is_empty())});
            if release.deallocates {
                status["allocation"] = Value::Null;
            }
            claim = Arc::new(merge_status(&self.client, &*claim, status).await?);
        }
        if release.removes_finalizer {
            let others: Vec<&String> =
                claim.metadata.finalizers.iter().flatten().filter(|name| *name != plan::FINALIZER).collect();
            self.client.merge_if_unchanged(&*claim, json!({"metadata": {"finalizers": others}})).await?;
        }
        // Delete the claims of finished pods, which Jobs can retain for a long time. The garbage collector
        // handles the claims of deleted pods.
        let owner = refs::controller_of(&claim.metadata)
            .filter(|owner| owner.kind == "Pod" && owner.api_version == "v1");
        let has_ended = owner.is_some_and(|owner| {
            let pod = self.pods.find(&key.namespace, &owner.name);
            pod.is_some_and(|pod| refs::uid(&*pod) == owner.uid && plan::is_done(&pod))
        });
        if has_ended && remaining.is_empty() && !refs::is_terminating(&*claim) {
            self.client.delete_seen(&*claim).await?;
        }
        Ok(after)
    }
}

impl Release {
    /// Returns whether the consumer still needs the claim. Confirms a cache miss with the API, because a
    /// lagging pod cache would otherwise release devices in use.
    async fn is_needed_by(
        &self,
        namespace: &str,
        consumer: &ResourceClaimConsumerReference,
        after: &mut After,
    ) -> Result<bool, Error> {
        if let Some(pod) =
            self.pods.find(namespace, &consumer.name).filter(|pod| refs::uid(&**pod) == consumer.uid)
        {
            return Ok(!plan::is_done(&pod));
        }
        let pod = self.client.namespaced::<Pod>(namespace).get_opt(&consumer.name).await?;
        let is_needed = pod.is_some_and(|pod| refs::uid(&pod) == consumer.uid && !plan::is_done(&pod));
        if is_needed {
            // Recheck later: if the cache relists, it may never deliver a notification for this pod.
            *after = After::Delay(CACHE_RECHECK);
        }
        Ok(is_needed)
    }
}
