//! Decides which claims a pod still needs, and when to release a claim. Performs no I/O.

use std::sync::Arc;

use client::refs;
use k8s_openapi::{
    api::{
        core::v1::PodResourceClaim,
        resource::v1::{ResourceClaim, ResourceClaimConsumerReference, ResourceClaimTemplate},
    },
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference},
};

use crate::pods::{self, Pod};

/// The finalizer on claims allocated by the scheduler.
pub(super) const FINALIZER: &str = "resource.kubernetes.io/delete-protection";
/// The annotation on a generated ResourceClaim that names its entry in the pod's `spec.resourceClaims`.
const POD_CLAIM_NAME: &str = "resource.kubernetes.io/pod-claim-name";
/// The maximum `generateName` length in bytes, so that the full name fits in a label.
const PREFIX_BYTES_MAX: usize = 57;

/// Returns the resource claims listed in the pod's spec.
pub(super) fn pod_claims(pod: &Pod) -> &[PodResourceClaim] {
    pod.spec.as_ref().and_then(|spec| spec.resource_claims.as_deref()).unwrap_or_default()
}

/// Returns the ResourceClaim's name, or `None` if it is not created yet or not needed.
pub(super) fn claim_name<'a>(pod: &'a Pod, wanted: &'a PodResourceClaim) -> Option<&'a str> {
    wanted.resource_claim_name.as_deref().or_else(|| recorded_claim_name(pod, wanted)?)
}

/// Returns whether the pod names the claim, and owns it if it was generated.
pub(crate) fn uses(pod: &Pod, claim: &ResourceClaim) -> bool {
    let (name, is_owned) = (refs::name(claim), refs::is_controlled_by(&claim.metadata, refs::uid(pod)));
    let names_it = |wanted: &PodResourceClaim| {
        claim_name(pod, wanted) == Some(name) && (is_owned || wanted.resource_claim_name.is_some())
    };
    let extended = pod.status.as_ref().and_then(|status| status.extended_resource_claim_status.as_ref());
    pod_claims(pod).iter().any(names_it)
        || is_owned && extended.is_some_and(|one| one.resource_claim_name == name)
}

/// Returns the generated claim's name from the pod status. `Some(None)` means that no claim is needed.
fn recorded_claim_name<'a>(pod: &'a Pod, wanted: &PodResourceClaim) -> Option<Option<&'a str>> {
    let statuses = pod.status.as_ref()?.resource_claim_statuses.as_ref()?;
    Some(statuses.iter().find(|status| status.name == wanted.name)?.resource_claim_name.as_deref())
}

/// Returns whether a pod will never use its devices again. A terminating pod uses them until its node reports
/// otherwise.
pub(super) fn is_done(pod: &Pod) -> bool {
    pods::is_terminal(pod) || refs::is_terminating(pod) && pods::node_name(pod).is_empty()
}

/// The action for one of a pod's claims.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Need<'a> {
    Nothing,
    /// Record this existing claim in the pod's status.
    Record(&'a str),
    /// Create a claim from this template.
    Create(&'a str),
}

/// Returns the action for one claim. `owned` lists the claims that the pod controls.
pub(super) fn need<'a>(pod: &Pod, wanted: &'a PodResourceClaim, owned: &'a [Arc<ResourceClaim>]) -> Need<'a> {
    let Some(template) = &wanted.resource_claim_template_name else { return Need::Nothing };
    let exists = |name: &str| owned.iter().any(|claim| refs::name(&**claim) == name);
    if recorded_claim_name(pod, wanted).is_some_and(|name| name.is_none_or(exists)) {
        return Need::Nothing;
    }
    let is_for_it = |claim: &&Arc<ResourceClaim>| {
        claim.metadata.annotations.as_ref().and_then(|all| all.get(POD_CLAIM_NAME)) == Some(&wanted.name)
    };
    owned.iter().find(is_for_it).map_or(Need::Create(template), |claim| Need::Record(refs::name(&**claim)))
}

/// Builds a ResourceClaim for the pod from a template.
pub(super) fn from_template(pod: &Pod, name: &str, template: &ResourceClaimTemplate) -> ResourceClaim {
    let template = template.spec.clone().unwrap_or_default();
    let written = template.metadata.unwrap_or_default();
    let mut annotations = written.annotations.unwrap_or_default();
    annotations.insert(POD_CLAIM_NAME.to_owned(), name.to_owned());
    ResourceClaim {
        metadata: ObjectMeta {
            generate_name: Some(prefix(refs::name(pod), name)),
            namespace: pod.metadata.namespace.clone(),
            labels: written.labels,
            annotations: Some(annotations),
            // Leave `blockOwnerDeletion` unset. Otherwise, in foreground deletion, the pod and the claim
            // would wait for each other.
            owner_references: Some(vec![OwnerReference {
                block_owner_deletion: None,
                ..refs::controller_reference(pod)
            }]),
            ..ObjectMeta::default()
        },
        spec: template.spec,
        status: None,
    }
}

/// Joins the pod and claim names, truncating both proportionally if needed.
fn prefix(pod: &str, claim: &str) -> String {
    let whole = (pod.len() + claim.len() + 2).max(PREFIX_BYTES_MAX);
    let part = |name: &str| {
        let kept: String = name.chars().take((name.len() * PREFIX_BYTES_MAX / whole).max(1)).collect();
        kept.trim_end_matches(['.', '-']).to_owned()
    };
    format!("{}-{}-", part(pod), part(claim))
}

/// Returns the claim's `status.reservedFor`.
pub(super) fn consumers(claim: &ResourceClaim) -> &[ResourceClaimConsumerReference] {
    claim.status.as_ref().and_then(|status| status.reserved_for.as_deref()).unwrap_or_default()
}

pub(super) fn is_allocated(claim: &ResourceClaim) -> bool {
    claim.status.as_ref().is_some_and(|status| status.allocation.is_some())
}

/// The writes that release a claim, in order.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Release {
    pub(super) writes_status: bool,
    pub(super) deallocates: bool,
    pub(super) removes_finalizer: bool,
}

/// Plans the release of a ResourceClaim. `remaining` is the number of consumers that still need it. If the
/// claim lacks the scheduler's finalizer, another component allocated it, and the allocation is kept.
pub(super) fn release(claim: &ResourceClaim, remaining: usize) -> Release {
    let some_left = remaining < consumers(claim).len();
    let is_ours = claim.metadata.finalizers.iter().flatten().any(|name| name == FINALIZER);
    // The scheduler adds the finalizer before allocating, so a claim that never had consumers keeps the
    // finalizer until deletion.
    let is_over = is_ours && remaining == 0 && (some_left || refs::is_terminating(claim));
    let deallocates = is_over && is_allocated(claim);
    Release { writes_status: some_left || deallocates, deallocates, removes_finalizer: is_over }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn claim(metadata: Value, status: Value) -> ResourceClaim {
        serde_json::from_value(json!({"metadata": metadata, "spec": {}, "status": status})).unwrap()
    }

    #[test]
    fn a_claim_is_created_once_and_reused_after_a_crash() {
        let created =
            [Arc::new(claim(json!({"name": "p-gpu-x", "annotations": {POD_CLAIM_NAME: "gpu"}}), json!({})))];
        let recorded = json!([{"name": "gpu", "resourceClaimName": "p-gpu-x"}]);
        for (statuses, owned, expect) in [
            (json!([]), &created[..0], Need::Create("t")),
            (json!([]), &created[..], Need::Record("p-gpu-x")),
            (recorded.clone(), &created[..], Need::Nothing),
            (recorded, &created[..0], Need::Create("t")),
            (json!([{"name": "gpu"}]), &created[..0], Need::Nothing),
        ] {
            let pod: Pod = serde_json::from_value(json!({"status": {"resourceClaimStatuses": statuses},
                "spec": {"containers": [], "resourceClaims": [{"name": "gpu", "resourceClaimTemplateName": "t"}]}}))
            .unwrap();
            assert_eq!(need(&pod, &pod_claims(&pod)[0], owned), expect, "{statuses}");
        }
    }

    #[test]
    fn long_names_are_shortened() {
        assert_eq!(prefix("web-0", "gpu"), "web-0-gpu-");
        let long = prefix(&"a.".repeat(126), "b");
        assert!(long.len() <= PREFIX_BYTES_MAX + 2 && long.ends_with("a-b-"), "{long}");
    }

    #[test]
    fn devices_are_deallocated_after_the_last_consumer() {
        let used = |count: usize| json!({"allocation": {}, "reservedFor": vec![json!({"resource": "pods", "name": "p", "uid": "u"}); count]});
        let ours = json!({"finalizers": [FINALIZER]});
        let deleted = json!({"finalizers": [FINALIZER], "deletionTimestamp": "2026-01-01T00:00:00Z"});
        for (metadata, status, remaining, expect) in [
            (&ours, used(2), 2, [false, false, false]),
            (&ours, used(2), 1, [true, false, false]),
            (&ours, used(2), 0, [true, true, true]),
            (&json!({}), used(1), 0, [true, false, false]),
            (&ours, json!({}), 0, [false, false, false]),
            (&deleted, used(1), 1, [false, false, false]),
            (&deleted, used(0), 0, [true, true, true]),
            (&deleted, json!({}), 0, [false, false, true]),
        ] {
            let found = release(&claim(metadata.clone(), status.clone()), remaining);
            let found = [found.writes_status, found.deallocates, found.removes_finalizer];
            assert_eq!(found, expect, "{metadata} {status} {remaining}");
        }
    }
}
