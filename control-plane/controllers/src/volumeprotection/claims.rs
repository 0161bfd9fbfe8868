//! Protects PVCs that pods use.

use std::sync::Arc;

use client::{Context, Error, ObjectKey, Permissions, driver::After, informer::Change, refs};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;

use crate::{
    Options,
    catalog::READ,
    pods::{self, Pod, claim_of},
};

const FINALIZER: &str = "kubernetes.io/pvc-protection";

pub(crate) fn permissions() -> Permissions {
    Permissions::new().allow(READ, "", &["persistentvolumeclaims", "pods"]).allow(
        &["patch"],
        "",
        &["persistentvolumeclaims"],
    )
}

pub(crate) fn start(context: &Context, _: &Options) {
    let pods = context.informers.get::<Pod>();
    pods.add_index(pods::BY_CLAIM, pods::claims);
    context
        .controller("pvc-protection")
        .reconciles(&context.informers.get::<PersistentVolumeClaim>())
        .watches(&pods, released_claims)
        .run_fn(reconcile);
}

/// Returns the PVCs that the pod may have stopped using with this change.
fn released_claims(change: &Change<Pod>) -> Vec<ObjectKey> {
    let Some(old) = &change.old else { return Vec::new() };
    let is_over = |new: &Pod| refs::uid(new) != refs::uid(&**old) || is_shut_down(new);
    if change.new.as_ref().is_some_and(|new| !is_over(new)) {
        return Vec::new();
    }
    let volumes = old.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let names = volumes.filter_map(|volume| claim_of(old, volume));
    names.map(|name| ObjectKey::new(refs::namespace(&**old), &name)).collect()
}

/// Returns whether the pod was stopped by its node or force-deleted, so that only finalizers remain.
fn is_shut_down(pod: &Pod) -> bool {
    refs::is_terminating(pod) && pod.metadata.deletion_grace_period_seconds == Some(0)
}

/// Returns whether the pod uses the claim. Unscheduled pods do not count, because nodes do not start pods
/// with terminating claims.
fn uses(pod: &Pod, claim: &PersistentVolumeClaim) -> bool {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    !pods::node_name(pod).is_empty()
        && volumes.filter(|volume| claim_of(pod, volume).as_deref() == Some(refs::name(claim))).any(
            |volume| {
                volume.persistent_volume_claim.is_some()
                    || !is_shut_down(pod) && refs::is_controlled_by(&claim.metadata, refs::uid(pod))
            },
        )
}

async fn reconcile(claim: Arc<PersistentVolumeClaim>, context: Context) -> Result<After, Error> {
    super::protect(&context.client, &*claim, FINALIZER, Box::pin(is_used(&context, &claim))).await
}

/// Returns whether any pod uses the claim. Confirms a negative result with the server, because the cache
/// may not yet show that a pod was scheduled.
async fn is_used(context: &Context, claim: &PersistentVolumeClaim) -> Result<bool, Error> {
    let known =
        context.informers.get::<Pod>().by_index(pods::BY_CLAIM, &ObjectKey::of(&claim.metadata).to_string());
    if known.iter().any(|pod| uses(pod, claim)) {
        return Ok(true);
    }
    let present = context.client.namespaced::<Pod>(refs::namespace(claim)).list().await?;
    Ok(present.iter().any(|pod| uses(pod, claim)))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn a_claim_is_used_by_pods_that_have_a_node() {
        let claim: PersistentVolumeClaim = serde_json::from_value(json!({"metadata": {
            "name": "web-data", "namespace": "ns",
            "ownerReferences": [{"apiVersion": "v1", "kind": "Pod", "name": "web", "uid": "u", "controller": true}],
        }}))
        .unwrap();
        let named = json!({"name": "x", "persistentVolumeClaim": {"claimName": "web-data"}});
        let ephemeral = json!({"name": "data", "ephemeral": {}});
        for (volume, node, grace, uid, used) in [
            (&named, "n", None, "u", true),
            (&named, "", None, "u", false),
            (&named, "n", Some(0), "u", true),
            (&ephemeral, "n", None, "u", true),
            (&ephemeral, "n", None, "other", false),
            (&ephemeral, "n", Some(0), "u", false),
            (&json!({"name": "x", "emptyDir": {}}), "n", None, "u", false),
        ] {
            let deleted = grace.map_or(Value::Null, |_| json!("2026-01-01T00:00:00Z"));
            let pod: Pod = serde_json::from_value(json!({
                "metadata": {"name": "web", "namespace": "ns", "uid": uid, "deletionTimestamp": deleted,
                             "deletionGracePeriodSeconds": grace},
                "spec": {"nodeName": node, "containers": [], "volumes": [volume]},
            }))
            .unwrap();
            assert_eq!(uses(&pod, &claim), used, "{volume} {node:?} {grace:?} {uid}");
        }
    }
}
