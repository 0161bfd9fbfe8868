//! The PVC retention policy.
//!
//! Computes the owner references of a pod's claims. They have none unless the policy is `Delete`. Performs no
//! I/O.
//!
//! The garbage collector deletes a claim with its owner: the StatefulSet, or a pod removed by a scale-down.

use client::{Object, refs};
use k8s_openapi::{
    api::{apps::v1::StatefulSet, core::v1::PersistentVolumeClaim},
    apimachinery::pkg::apis::meta::v1::OwnerReference,
};

use super::plan;
use crate::pods::Pod;

/// The change to a claim's owner references.
#[derive(Debug, PartialEq)]
pub(super) enum Owners {
    /// The references are correct, or must not be changed.
    Keep,
    /// Replace the references with these.
    Change(Vec<OwnerReference>),
    /// Another controller manages the claim. If the claim also has owner references to the StatefulSet or the
    /// pod, the value is its list of owner references with those removed.
    Foreign(Option<Vec<OwnerReference>>),
}

/// Returns whether `whenScaled` and `whenDeleted`, respectively, are `Delete`.
fn policy(set: &StatefulSet) -> (bool, bool) {
    let policy = set.spec.persistent_volume_claim_retention_policy.as_ref();
    let deletes = |word: Option<&String>| word.is_some_and(|w| w == "Delete");
    (
        deletes(policy.and_then(|p| p.when_scaled.as_ref())),
        deletes(policy.and_then(|p| p.when_deleted.as_ref())),
    )
}

fn refers_to<K: Object>(owner: &OwnerReference, object: &K) -> bool {
    owner.api_version == K::api_version(&()) && owner.kind == K::kind(&()) && owner.name == refs::name(object)
}

/// Returns whether the claim is owned by an earlier pod with the same name and awaits garbage collection.
pub(super) fn is_stale(set: &StatefulSet, pod: &str, claim: &PersistentVolumeClaim) -> bool {
    let owners = claim.metadata.owner_references.iter().flatten();
    policy(set).0 && owners.filter(|o| o.kind == "Pod").any(|o| o.name == pod)
}

/// Returns the owner of a claim that is about to be created, so that it has one even if the StatefulSet is
/// deleted before the next reconcile.
pub(super) fn first_owner(set: &StatefulSet) -> Option<OwnerReference> {
    policy(set).1.then(|| refs::controller_reference(set))
}

/// Checks a PVC's owner references against the retention policy.
pub(super) fn owners(set: &StatefulSet, pod: &Pod, claim: &PersistentVolumeClaim) -> Owners {
    let all = claim.metadata.owner_references.as_deref().unwrap_or(&[]);
    let is_ours = |o: &&OwnerReference| refers_to(o, set) || refers_to(o, pod);
    // A PVC owned by an earlier StatefulSet or pod with the same name is left to the garbage collector.
    if all.iter().filter(is_ours).any(|o| o.uid != refs::uid(set) && o.uid != refs::uid(pod)) {
        return Owners::Keep;
    }
    let (with_pod, with_set) = policy(set);
    let (ours, mut others): (Vec<OwnerReference>, Vec<OwnerReference>) =
        all.iter().cloned().partition(|o| is_ours(&o));
    if (with_pod || with_set) && others.iter().any(|o| o.controller == Some(true)) {
        return Owners::Foreign((!ours.is_empty()).then_some(others));
    }
    let scaled_away = !plan::is_wanted(set, refs::name(pod));
    let wanted = if with_pod && scaled_away {
        Some(refs::controller_reference(pod))
    } else if with_set && !(with_pod && scaled_away) {
        Some(refs::controller_reference(set))
    } else {
        None
    };
    let same = |o: &OwnerReference, w: &OwnerReference| o.uid == w.uid && o.controller == Some(true);
    let right =
        ours.len() == usize::from(wanted.is_some()) && ours.iter().zip(&wanted).all(|(o, w)| same(o, w));
    if right {
        return Owners::Keep;
    }
    others.extend(wanted);
    Owners::Change(others)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn claim_owners_follow_the_retention_policy() {
        let set = |scaled: &str, deleted: &str| -> StatefulSet {
            serde_json::from_value(json!({"metadata": {"name": "db", "uid": "set"}, "spec": {
                "replicas": 1, "selector": {}, "serviceName": "s", "template": {},
                "persistentVolumeClaimRetentionPolicy": {"whenScaled": scaled, "whenDeleted": deleted}}}))
            .unwrap()
        };
        let created = |set| super::super::pod::claim(&set, 0, &PersistentVolumeClaim::default()).metadata;
        assert_eq!(created(set("Retain", "Delete")).owner_references.unwrap()[0].uid, "set");
        assert_eq!(created(set("Delete", "Retain")).owner_references, None);
        let owner = |kind: &str, name: &str, uid: &str| {
            let version = if kind == "Pod" { "v1" } else { "apps/v1" };
            json!({"apiVersion": version, "kind": kind, "name": name, "uid": uid, "controller": true, "blockOwnerDeletion": true})
        };
        let by_set = owner("StatefulSet", "db", "set");
        let (first, second) = (owner("Pod", "db-0", "pod"), owner("Pod", "db-1", "pod"));
        let foreign = owner("Backup", "b", "x");
        // Each case is (`whenScaled`, `whenDeleted`, pod, current owners, expected owners).
        let cases: [(&str, &str, &str, Value, Option<Value>); 10] = [
            ("Retain", "Retain", "db-0", json!([]), None),
            ("Retain", "Retain", "db-0", json!([by_set]), Some(json!([]))),
            ("Retain", "Delete", "db-0", json!([]), Some(json!([by_set]))),
            ("Retain", "Delete", "db-1", json!([by_set]), None),
            ("Delete", "Retain", "db-0", json!([first]), Some(json!([]))),
            ("Delete", "Retain", "db-1", json!([]), Some(json!([second]))),
            ("Delete", "Delete", "db-0", json!([by_set]), None),
            ("Delete", "Delete", "db-1", json!([by_set]), Some(json!([second]))),
            ("Retain", "Delete", "db-0", json!([owner("StatefulSet", "db", "earlier")]), None),
            ("Retain", "Retain", "db-0", json!([foreign]), None),
        ];
        for (scaled, deleted, pod, now, expect) in cases {
            let claim = serde_json::from_value(json!({"metadata": {"ownerReferences": now}})).unwrap();
            let pod = serde_json::from_value(json!({"metadata": {"name": pod, "uid": "pod"}})).unwrap();
            let found = owners(&set(scaled, deleted), &pod, &claim);
            let expect = expect.map_or(Owners::Keep, |e| Owners::Change(serde_json::from_value(e).unwrap()));
            assert_eq!(found, expect, "{scaled} {deleted} {now}");
        }
        let claim = serde_json::from_value(json!({"metadata": {"ownerReferences": [foreign]}})).unwrap();
        let pod = serde_json::from_value(json!({"metadata": {"name": "db-0", "uid": "pod"}})).unwrap();
        assert_eq!(owners(&set("Retain", "Delete"), &pod, &claim), Owners::Foreign(None));
    }
}
