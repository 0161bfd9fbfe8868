//! Adoption and release by controller reference.
//!
//! An owner adopts orphans that match its selector, and releases children that no longer match.
//!
//! The decision performs no I/O and follows upstream's controller reference rules. Owners are matched by UID,
//! never by name.

use std::sync::Arc;

use client::{
    Client, Error, Informer, Object, ObjectKey,
    informer::{Cached, Change},
    labels::{self, Labels},
    refs::{self, controller_of},
};
use k8s_openapi::{
    api::apps::v1::ReplicaSet,
    apimachinery::pkg::apis::meta::v1::{LabelSelector, OwnerReference},
};
use serde_json::{Value, json};

use crate::{pods::Pod, writes::if_found};

/// An object that can be adopted.
pub(crate) trait Child: Object {
    /// `metadata.labels`.
    fn labels(&self) -> Option<&Labels> {
        self.metadata().labels.as_ref()
    }
}

impl Child for ReplicaSet {}

impl Child for Pod {
    fn labels(&self) -> Option<&Labels> {
        Pod::labels(self)
    }
}

/// Returns whether a workload's selector matches the labels. An empty or missing selector matches nothing.
pub(crate) fn selects(selector: Option<&LabelSelector>, labels: Option<&Labels>) -> bool {
    selector.is_some_and(|s| !labels::is_empty(s) && labels::matches(s, labels))
}

/// Returns the workloads affected by a pod change: the old and new owner, and every potential adopter of a
/// new or relabeled orphan.
pub(crate) fn concerned<O: Object, K: Cached>(
    candidates: &Informer<K>,
    change: &Change<Pod>,
    selects: impl Fn(&K, Option<&Labels>) -> bool,
) -> Vec<ObjectKey> {
    let mut keys = change.owners::<O>();
    let was_offered = |old: &Pod, new: &Pod| {
        old.metadata.uid == new.metadata.uid
            && controller_of(&old.metadata).is_none()
            && old.labels() == new.labels()
    };
    if let Some(pod) = change.new.as_deref()
        && controller_of(&pod.metadata).is_none()
        && pod.labels().is_some()
        && !change.old.as_deref().is_some_and(|old| was_offered(old, pod))
    {
        let candidates = candidates.in_namespace(refs::namespace(pod));
        let fitting = candidates.iter().filter(|c| selects(c, pod.labels()));
        keys.extend(fitting.map(|c| ObjectKey::of(c.meta())));
    }
    keys
}

/// An owner's candidate children, grouped by action.
pub(crate) struct Claim<K> {
    /// Owned children that match the selector.
    pub(crate) mine: Vec<Arc<K>>,
    /// Orphans that match the selector.
    pub(crate) adopt: Vec<Arc<K>>,
    /// Children that no longer match the owner's selector.
    pub(crate) release: Vec<Arc<K>>,
}

/// Sorts candidate children into those that the owner with this UID keeps, adopts or releases.
pub(crate) fn claim<K: Child>(
    owner_uid: &str,
    owner_ends: bool,
    selector: &LabelSelector,
    candidates: Vec<Arc<K>>,
) -> Claim<K> {
    let mut claim = Claim { mine: Vec::new(), adopt: Vec::new(), release: Vec::new() };
    for object in candidates {
        let meta = object.metadata();
        let selected = labels::matches(selector, object.labels());
        match controller_of(meta) {
            Some(owner) if owner.uid != owner_uid => {}
            Some(_) if selected => claim.mine.push(object),
            Some(_) if owner_ends => {}
            Some(_) => claim.release.push(object),
            None if selected && !owner_ends && meta.deletion_timestamp.is_none() => claim.adopt.push(object),
            None => {}
        }
    }
    claim
}

/// Applies the adoptions and releases, and returns all children. Rereads the owner before the first adoption,
/// so that a stale cache cannot cause adoption by a deleted owner.
pub(crate) async fn settle<O: Object, K: Object>(
    client: &Client,
    owner: &O,
    claim: Claim<K>,
) -> Result<Vec<Arc<K>>, Error> {
    settle_holding(client, owner, claim, None).await
}

/// Like [`settle`], for owners that put a finalizer on each child.
pub(crate) async fn settle_holding<O: Object, K: Object>(
    client: &Client,
    owner: &O,
    claim: Claim<K>,
    finalizer: Option<&str>,
) -> Result<Vec<Arc<K>>, Error> {
    let mut mine = claim.mine;
    // Ignore children in other namespaces. The owner index is keyed by UID alone, and a tenant can put any
    // UID in an owner reference.
    mine.retain(|child| child.metadata().namespace == owner.metadata().namespace);
    for child in &claim.release {
        let owners = without(child.metadata().owner_references.as_deref().unwrap_or(&[]), refs::uid(owner));
        if_found(client.merge_if_unchanged(&**child, links(&**child, owners, finalizer, false)).await)?;
    }
    if !claim.adopt.is_empty() && may_adopt(client, owner).await? {
        for orphan in &claim.adopt {
            let mut owners = orphan.metadata().owner_references.clone().unwrap_or_default();
            owners.push(refs::controller_reference(owner));
            let adopted =
                client.merge_if_unchanged(&**orphan, links(&**orphan, owners, finalizer, true)).await;
            mine.extend(if_found(adopted)?.map(Arc::new));
        }
    }
    Ok(mine)
}

/// Builds a patch of a child's owner references and finalizers.
fn links<K: Object>(child: &K, owners: Vec<OwnerReference>, finalizer: Option<&str>, held: bool) -> Value {
    let mut metadata = json!({"ownerReferences": owners});
    if let Some(finalizer) = finalizer {
        let mut finalizers = child.metadata().finalizers.clone().unwrap_or_default();
        finalizers.retain(|f| f != finalizer);
        finalizers.extend(held.then(|| finalizer.to_owned()));
        metadata["finalizers"] = json!(finalizers);
    }
    json!({"metadata": metadata})
}

async fn may_adopt<O: Object>(client: &Client, owner: &O) -> Result<bool, Error> {
    let fresh = client.find::<O>(refs::namespace(owner), refs::name(owner)).await?;
    Ok(fresh.is_some_and(|fresh| refs::uid(&fresh) == refs::uid(owner) && !refs::is_terminating(&fresh)))
}

fn without(owners: &[OwnerReference], uid: &str) -> Vec<OwnerReference> {
    owners.iter().filter(|o| o.uid != uid).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn children_are_matched_by_uid_and_selector() {
        let selector: LabelSelector = serde_json::from_value(json!({"matchLabels": {"app": "web"}})).unwrap();
        let owned = |uid: &str| json!([{"apiVersion": "v1", "kind": "X", "name": "x", "uid": uid, "controller": true}]);
        let cases = [
            ("mine", json!({"labels": {"app": "web"}, "ownerReferences": owned("me")}), false, "mine"),
            ("foreign", json!({"labels": {"app": "web"}, "ownerReferences": owned("other")}), false, "none"),
            ("relabeled", json!({"labels": {"app": "db"}, "ownerReferences": owned("me")}), false, "release"),
            (
                "relabeled, owner ends",
                json!({"labels": {"app": "db"}, "ownerReferences": owned("me")}),
                true,
                "none",
            ),
            ("orphan", json!({"labels": {"app": "web"}}), false, "adopt"),
            ("orphan, owner ends", json!({"labels": {"app": "web"}}), true, "none"),
            (
                "ending",
                json!({"labels": {"app": "web"}, "deletionTimestamp": "2026-01-01T00:00:00Z"}),
                false,
                "none",
            ),
            ("unrelated", json!({"labels": {"app": "db"}}), false, "none"),
        ];
        for (name, metadata, owner_ends, expect) in cases {
            let pod: Pod = serde_json::from_value(json!({"metadata": metadata})).unwrap();
            let claim = claim("me", owner_ends, &selector, vec![Arc::new(pod)]);
            let lists =
                [("mine", claim.mine.len()), ("adopt", claim.adopt.len()), ("release", claim.release.len())];
            let found = lists.iter().find(|(_, n)| *n == 1).map_or("none", |(list, _)| list);
            assert_eq!(found, expect, "{name}");
        }
    }

    #[test]
    fn a_held_child_gets_its_finalizer_and_loses_it_with_its_owner() {
        let pod: Pod = serde_json::from_value(json!({"metadata": {"finalizers": ["other"]}})).unwrap();
        let held = links(&pod, Vec::new(), Some("count"), true);
        assert_eq!(held["metadata"]["finalizers"], json!(["other", "count"]));
        let pod: Pod = serde_json::from_value(held).unwrap();
        assert_eq!(links(&pod, Vec::new(), Some("count"), false)["metadata"]["finalizers"], json!(["other"]));
        assert!(links(&pod, Vec::new(), None, false)["metadata"].get("finalizers").is_none());
    }
}
