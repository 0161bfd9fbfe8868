//! Device taint eviction.
//!
//! Evicts pods whose devices have a `NoExecute` taint from their driver or a DeviceTaintRule, as soon as
//! their claims no longer tolerate it.

mod plan;
mod status;

use std::{collections::HashSet, sync::Arc};

use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, Permissions, clock,
    driver::{After, Reconcile, after},
    events::{EventType, Recorder},
    refs,
};
use k8s_openapi::api::{
    core::v1::ObjectReference,
    resource::v1::{DeviceTaintRule, ResourceClaim, ResourceClaimConsumerReference, ResourceSlice},
};
use parking_lot::Mutex;

use crate::{
    Options,
    catalog::READ,
    limits,
    pods::{self, Pod},
    resourceclaim,
};

/// Index of ResourceSlices and ResourceClaims, keyed by `driver/pool`.
const BY_POOL: &str = "pool";

struct Controller {
    client: Client,
    recorder: Recorder,
    claims: Informer<ResourceClaim>,
    slices: Informer<ResourceSlice>,
    rules: Informer<DeviceTaintRule>,
    evictions: Arc<status::Evictions>,
    /// The claims whose pods will be evicted when a toleration expires.
    pending: Mutex<HashSet<ObjectKey>>,
}

pub(crate) fn permissions() -> Permissions {
    Permissions::new()
        .allow(READ, "resource.k8s.io", &["devicetaintrules", "resourceclaims", "resourceslices"])
        .allow(&["update"], "resource.k8s.io", &["devicetaintrules/status"])
        .allow(&["get", "list", "watch", "delete"], "", &["pods"])
        .allow(&["patch"], "", &["pods/status"])
}

pub(crate) fn start(context: &Context, _: &Options) {
    let controller = Controller {
        client: context.client.clone(),
        recorder: context.recorder("device-taint-eviction-controller"),
        claims: context.informers.get(),
        slices: context.informers.get(),
        // Do not wait for this cache to sync. The resource is absent when emulating Kubernetes 1.36, and
        // seeing a rule late only delays an eviction.
        rules: context.informers.separate().get::<DeviceTaintRule>().usually_absent(),
        evictions: Arc::default(),
        pending: Mutex::default(),
    };
    controller.claims.add_index(BY_POOL, pools_of);
    controller.slices.add_index(BY_POOL, |slice| vec![pool_of(slice)]);
    let claims = controller.claims.clone();
    let all_claims = controller.claims.clone();
    status::start(context, &controller);
    context
        .controller("device-taint-eviction")
        .reconciles(&controller.claims)
        .watches(&controller.slices, move |change| {
            let affected = claims.by_index(BY_POOL, &pool_of(change.object()));
            affected.iter().map(|claim| ObjectKey::of(&claim.metadata)).collect()
        })
        .watches(&controller.rules, move |change| {
            let all = all_claims.list();
            let affected = all.iter().filter(|claim| {
                let mut states = change.old.iter().chain(&change.new);
                states.any(|rule| plan::matching_devices(claim, rule).next().is_some())
            });
            affected.map(|claim| ObjectKey::of(&claim.metadata)).collect()
        })
        .run(controller);
}

fn pool_of(slice: &ResourceSlice) -> String {
    format!("{}/{}", slice.spec.driver, slice.spec.pool.name)
}

fn pools_of(claim: &ResourceClaim) -> Vec<String> {
    let mut pools: Vec<String> =
        plan::devices(claim).iter().map(|one| format!("{}/{}", one.driver, one.pool)).collect();
    pools.sort();
    pools.dedup();
    pools
}

#[async_trait]
impl Reconcile for Controller {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        let was_pending = self.pending.lock().remove(key);
        let Some(claim) = self.claims.get(key) else { return Ok(After::Change) };
        let consumers = claim.status.iter().flat_map(|status| status.reserved_for.iter().flatten());
        let consumers = consumers.filter(|consumer| consumer.resource == "pods");
        let slices: Vec<_> =
            pools_of(&claim).iter().flat_map(|pool| self.slices.by_index(BY_POOL, pool)).collect();
        let rules = self.rules.list().into_iter().filter(|rule| plan::evicts(rule));
        let rules: Vec<_> =
            rules.filter_map(|rule| Some((plan::rule_deadline(&claim, &rule)?, rule))).collect();
        match rules.iter().map(|(at, _)| *at).chain(plan::deadline(&claim, &slices)).min() {
            None => {
                if was_pending {
                    consumers.for_each(|consumer| self.report_cancellation(&key.namespace, consumer));
                }
                return Ok(After::Change);
            }
            Some(at) if at > clock::now() => {
                self.pending.lock().insert(key.clone());
                return Ok(after(at));
            }
            Some(_) => {}
        }
        let (mut result, mut next) = (Ok(()), After::Change);
        for consumer in consumers {
            // Read the pod from the API server, because the cache may lack a pod that the ResourceClaim
            // already references. Evictions are rare, so the extra request is cheap.
            let pod = self.client.namespaced::<Pod>(&key.namespace).get_opt(&consumer.name).await?;
            if let Some(pod) = pod.filter(|pod| refs::uid(pod) == consumer.uid && pods::is_active(pod)) {
                // A pod that is not bound yet may still get other devices.
                if pods::node_name(&pod).is_empty() {
                    next = After::Delay(limits::TAINTED_BINDING_RECHECK);
                    continue;
                }
                if !resourceclaim::uses(&pod, &claim) {
                    continue;
                }
                if let Err(error) = self.evict(&pod).await {
                    result = Err(error);
                    continue;
                }
                for (_, rule) in &rules {
                    self.evictions.count(rule);
                }
            }
        }
        result.map(|()| next)
    }
}

impl Controller {
    fn report_cancellation(&self, namespace: &str, pod: &ResourceClaimConsumerReference) {
        let about = ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("Pod".to_owned()),
            namespace: Some(namespace.to_owned()),
            name: Some(pod.name.clone()),
            uid: Some(pod.uid.clone()),
            ..ObjectReference::default()
        };
        self.recorder.event(&about, EventType::Normal, "DeviceTaintManagerEviction", "Cancelling deletion");
    }

    async fn evict(&self, pod: &Pod) -> Result<(), Error> {
        // The condition lets the pod's owner distinguish eviction from pod failure.
        let message = "Device Taint manager: deleting due to NoExecute taint";
        let marked = pods::with_disruption_target(pod, "DeletionByDeviceTaintManager", message, clock::now());
        pods::write_state(&self.client, &marked).await?;
        self.client.delete_seen(pod).await?;
        self.recorder.normal(pod, "DeviceTaintManagerEviction", "Marking for deletion");
        Ok(())
    }
}
