//! Protects PVCs that pods use, and maintains their `Unused` condition.

use std::sync::Arc;

use client::{Context, Error, ObjectKey, Permissions, clock, driver::After, informer::Change, refs};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimCondition};
use serde_json::json;

use crate::{
    Options,
    catalog::READ,
    pods::{self, Pod, claim_of},
    writes::{if_found, merge_status},
};

const FINALIZER: &str = "kubernetes.io/pvc-protection";
const UNUSED: &str = "Unused";

pub(crate) fn permissions() -> Permissions {
    Permissions::new().allow(READ, "", &["persistentvolumeclaims", "pods"]).allow(
        &["patch"],
        "",
        &["persistentvolumeclaims", "persistentvolumeclaims/status"],
    )
}

pub(crate) fn start(context: &Context, _: &Options) {
    let pods = context.informers.get::<Pod>();
    pods.add_index(pods::BY_CLAIM, pods::claims);
    context
        .controller("pvc-protection")
        .reconciles(&context.informers.get::<PersistentVolumeClaim>())
        .watches(&pods, affected_claims)
        .run_fn(reconcile);
}

/// Returns the PVCs that the pod may have started or stopped using with this change.
fn affected_claims(change: &Change<Pod>) -> Vec<ObjectKey> {
    if let (Some(old), Some(new)) = (&change.old, &change.new)
        && refs::uid(&**old) == refs::uid(&**new)
        && pods::is_terminal(old) == pods::is_terminal(new)
        && !is_shut_down(new)
    {
        return Vec::new();
    }
    let mut keys = Vec::new();
    for pod in change.old.iter().chain(&change.new) {
        let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        let names = volumes.filter_map(|volume| claim_of(pod, volume));
        keys.extend(names.map(|name| ObjectKey::new(refs::namespace(&**pod), &name)));
    }
    keys
}

/// Returns whether the pod was stopped by its node or force-deleted, so that only finalizers remain.
fn is_shut_down(pod: &Pod) -> bool {
    refs::is_terminating(pod) && pod.metadata.deletion_grace_period_seconds == Some(0)
}

/// Returns whether the pod uses the claim. Unscheduled pods do not count, because nodes do not start pods
/// with terminating claims.
fn uses(pod: &Pod, claim: &PersistentVolumeClaim) -> bool {
    !pods::node_name(pod).is_empty() && references(pod, claim)
}

fn references(pod: &Pod, claim: &PersistentVolumeClaim) -> bool {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.filter(|volume| claim_of(pod, volume).as_deref() == Some(refs::name(claim))).any(|volume| {
        volume.persistent_volume_claim.is_some()
            || !is_shut_down(pod) && refs::is_controlled_by(&claim.metadata, refs::uid(pod))
    })
}

async fn reconcile(claim: Arc<PersistentVolumeClaim>, context: Context) -> Result<After, Error> {
    let is_protected = claim.metadata.finalizers.iter().flatten().any(|name| name == FINALIZER);
    if is_protected && !refs::is_terminating(&*claim) {
        return report_use(&context, &claim).await.map(|()| After::Change);
    }
    super::protect(&context.client, &*claim, FINALIZER, Box::pin(is_used(&context, &claim))).await
}

/// Updates the `Unused` condition of a bound claim. Unscheduled pods count as users, unlike finished pods.
async fn report_use(context: &Context, claim: &PersistentVolumeClaim) -> Result<(), Error> {
    let Some(bound) = claim.status.as_ref().filter(|status| status.phase.as_deref() == Some("Bound")) else {
        return Ok(());
    };
    let known = cached_pods(context, claim);
    let is_referenced = known.iter().any(|pod| !pods::is_terminal(pod) && references(pod, claim));
    let (status, reason, message) = match is_referenced {
        true => ("False", "PodUsingPVC", "A pod is currently referencing this PVC"),
        false => ("True", "NoPodsUsingPVC", "No pods are currently referencing this PVC"),
    };
    let mut conditions = bound.conditions.clone().unwrap_or_default();
    if conditions.iter().any(|condition| condition.type_ == UNUSED && condition.status == status) {
        return Ok(());
    }
    conditions.retain(|condition| condition.type_ != UNUSED);
    conditions.push(PersistentVolumeClaimCondition {
        type_: UNUSED.to_owned(),
        status: status.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_transition_time: Some(clock::time()),
        last_probe_time: None,
    });
    if_found(merge_status(&context.client, claim, json!({"conditions": conditions})).await).map(drop)
}

/// Returns whether any pod uses the claim. Confirms a negative result with the server, because the cache
/// may not yet show that a pod was scheduled.
async fn is_used(context: &Context, claim: &PersistentVolumeClaim) -> Result<bool, Error> {
    if cached_pods(context, claim).iter().any(|pod| uses(pod, claim)) {
        return Ok(true);
    }
    let present = context.client.namespaced::<Pod>(refs::namespace(claim)).list().await?;
    Ok(present.iter().any(|pod| uses(pod, claim)))
}

fn cached_pods(context: &Context, claim: &PersistentVolumeClaim) -> Vec<Arc<Pod>> {
    context.informers.get::<Pod>().by_index(pods::BY_CLAIM, &ObjectKey::of(&claim.metadata).to_string())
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
