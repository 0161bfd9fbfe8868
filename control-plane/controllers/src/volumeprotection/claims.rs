//! Protects PVCs that pods use, and maintains their `Unused` condition.

use std::{collections::HashSet, sync::Arc};

use client::{Client, Context, Error, ObjectKey, Permissions, clock, driver::After, informer::Change, refs};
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
    let unused = Arc::new(Unused::default());
    context
        .controller("pvc-protection")
        .reconciles(&context.informers.get::<PersistentVolumeClaim>())
        .watches(&pods, affected_claims)
        .run_fn(move |claim, context| reconcile(claim, context, unused.clone()));
}

/// Returns the PVCs that the pod may have started or stopped using with this change.
fn affected_claims(change: &Change<Pod>) -> Vec<ObjectKey> {
    if let (Some(old), Some(new)) = (&change.old, &change.new)
        && refs::uid(&**old) == refs::uid(&**new)
        && pods::has_stopped(old) == pods::has_stopped(new)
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
    let mut named = pod
        .spec
        .iter()
        .flat_map(|spec| spec.volumes.iter().flatten())
        .filter_map(|volume| volume.persistent_volume_claim.as_ref());
    // An ephemeral claim is released once its pod is shut down, because the pod's deletion may wait for it.
    !pods::node_name(pod).is_empty()
        && pods::references(pod, claim)
        && (!is_shut_down(pod) || named.any(|source| source.claim_name == refs::name(claim)))
}

async fn reconcile(
    claim: Arc<PersistentVolumeClaim>,
    context: Context,
    unused: Arc<Unused>,
) -> Result<After, Error> {
    let is_protected = claim.metadata.finalizers.iter().flatten().any(|name| name == FINALIZER);
    if is_protected && !refs::is_terminating(&*claim) {
        return report_use(&context, &claim).await.map(|()| After::Change);
    }
    super::protect(&context.client, &*claim, FINALIZER, Box::pin(is_used(&context, &claim, &unused))).await
}

/// Updates the `Unused` condition of a claim. Unscheduled pods count as users, unlike finished pods.
async fn report_use(context: &Context, claim: &PersistentVolumeClaim) -> Result<(), Error> {
    let known = cached_pods(context, claim);
    let is_referenced = known.iter().any(|pod| !pods::has_stopped(pod) && pods::references(pod, claim));
    let (status, reason, message) = match is_referenced {
        true => ("False", "PodUsingPVC", "A pod is currently referencing this PVC"),
        false => ("True", "NoPodsUsingPVC", "No pods are currently referencing this PVC"),
    };
    let mut conditions =
        claim.status.as_ref().and_then(|status| status.conditions.clone()).unwrap_or_default();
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
async fn is_used(context: &Context, claim: &PersistentVolumeClaim, unused: &Unused) -> Result<bool, Error> {
    if cached_pods(context, claim).iter().any(|pod| uses(pod, claim)) {
        return Ok(true);
    }
    let claims = context.informers.get::<PersistentVolumeClaim>();
    Ok(!unused.confirm(&context.client, claim, || claims.list()).await?)
}

/// The UIDs of terminating claims that a list of pods has shown to be unused. One list serves all claims of its
/// namespace that were terminating before it started.
#[derive(Default)]
struct Unused(tokio::sync::Mutex<HashSet<String>>);

impl Unused {
    /// Returns whether no pod uses the claim. `cached` returns all claims.
    async fn confirm(
        &self,
        client: &Client,
        claim: &PersistentVolumeClaim,
        cached: impl FnOnce() -> Vec<Arc<PersistentVolumeClaim>>,
    ) -> Result<bool, Error> {
        let mut unused = self.0.lock().await;
        if unused.remove(refs::uid(claim)) {
            return Ok(true);
        }
        let mut others = cached();
        others.retain(|other| refs::is_terminating(&**other) && other.metadata.uid != claim.metadata.uid);
        let present = client.namespaced::<Pod>(refs::namespace(claim)).list().await?;
        let is_unused = |claim: &PersistentVolumeClaim| !present.iter().any(|pod| uses(pod, claim));
        others.retain(|other| {
            if other.metadata.namespace == claim.metadata.namespace {
                is_unused(other)
            } else {
                unused.contains(refs::uid(&**other))
            }
        });
        *unused = others.iter().map(|other| refs::uid(&**other).to_owned()).collect();
        Ok(is_unused(claim))
    }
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

    #[tokio::test]
    async fn claims_that_are_deleted_together_share_one_list_of_pods() {
        let (client, unused) = (Client::new(Arc::new(client::fake::Objects::new())), Unused::default());
        let claims = ["a", "b", "used"].map(|name| -> Arc<PersistentVolumeClaim> {
            let metadata =
                json!({"name": name, "namespace": "ns", "uid": name, "deletionTimestamp": clock::time()});
            Arc::new(serde_json::from_value(json!({"metadata": metadata})).unwrap())
        });
        let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": "used"}});
        let pod = json!({"metadata": {"name": "p", "namespace": "ns"},
            "spec": {"nodeName": "n", "containers": [], "volumes": [volume]}});
        client
            .create::<k8s_openapi::api::core::v1::Pod>(&serde_json::from_value(pod).unwrap())
            .await
            .unwrap();
        assert!(unused.confirm(&client, &claims[0], || claims.to_vec()).await.unwrap());
        assert!(unused.confirm(&client, &claims[1], || panic!("listed again")).await.unwrap());
        assert!(!unused.confirm(&client, &claims[2], Vec::new).await.unwrap());
    }
}
