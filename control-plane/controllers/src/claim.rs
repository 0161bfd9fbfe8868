//! Adoption and release by controller reference.
//!
//! Which children belong to an owner: adoption of orphans that match, release of children that no longer do.
//!
//! Pure; the rules are upstream's controller reference rules. A child is known by its owner's UID, never by name.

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

/// What can be adopted.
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

/// Whether a workload's selector selects the labels. One that is empty or absent selects nothing.
pub(crate) fn selects(selector: Option<&LabelSelector>, labels: Option<&Labels>) -> bool {
    selector.is_some_and(|s| !labels::is_empty(s) && labels::matches(s, labels))
}

/// The owner of a pod, before and after a change; of an orphan that is new to them, everybody who might adopt it.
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

/// What an owner should do about the objects that might be its children.
pub(crate) struct Claim<K> {
    /// Its children.
    pub(crate) mine: Vec<Arc<K>>,
    /// Orphans that match its selector.
    pub(crate) adopt: Vec<Arc<K>>,
    /// Children that no longer match.
    pub(crate) release: Vec<Arc<K>>,
}

/// Sorts candidates for the owner with this UID.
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

/// Makes the adoptions and releases true, and answers all children. The owner is read again before the first
/// adoption: a stale cache must not adopt for an owner that is gone.
pub(crate) async fn settle<O: Object, K: Object>(
    client: &Client,
    owner: &O,
    claim: Claim<K>,
) -> Result<Vec<Arc<K>>, Error> {
    settle_holding(client, owner, claim, None).await
}

/// As [`settle`], for owners that hold each child by a finalizer.
pub(crate) async fn settle_holding<O: Object, K: Object>(
    client: &Client,
    owner: &O,
    claim: Claim<K>,
    finalizer: Option<&str>,
) -> Result<Vec<Arc<K>>, Error> {
    let mut mine = claim.mine;
    // The index of owners knows only UIDs, and a tenant of another namespace can name any.
    mine.retain(|child| child.metadata().namespace == owner.metadata().namespace);
    for child in &claim.release {
        let owners = without(child.metadata().owner_references.as_deref().unwrap_or(&[]), refs::uid(owner));
        if_found(client.merge_seen(&**child, links(&**child, owners, finalizer, false)).await)?;
    }
    if !claim.adopt.is_empty() && may_adopt(client, owner).await? {
        for orphan in &claim.adopt {
            let mut owners = orphan.metadata().owner_references.clone().unwrap_or_default();
            owners.push(refs::controller_reference(owner));
            let adopted = client.merge_seen(&**orphan, links(&**orphan, owners, finalizer, true)).await;
            mine.extend(if_found(adopted)?.map(Arc::new));
        }
    }
    Ok(mine)
}

/// A patch of what ties a child to its owners.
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
