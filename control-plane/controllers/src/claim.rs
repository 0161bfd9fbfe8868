//! Selects, adopts and releases the children of an owner.
//!
//! A restore from an export gives every object a new UID, and drops or invalidates its owner references. As
//! upstream, what a controller then does with a child depends on the child's kind:
//!
//! | Children | Found by | An orphan is |
//! |---|---|---|
//! | pods, ReplicaSets, ControllerRevisions, a Gateway's Service | [`Claimant`] | adopted if the selector matches |
//! | a CronJob's Jobs, a pod's ResourceClaims | [`owned`] | ignored |
//! | EndpointSlices | [`crate::endpoints::managed`] | replaced or overwritten |
//!
//! Owners are matched by UID, never by name. The garbage collector deletes the children of an earlier owner.

use std::{collections::BTreeSet, sync::Arc};

use api::{Reason, Status};
use client::{
    Client, Error, Informer, Object, ObjectKey,
    informer::{Cached, Change},
    labels::{self, Labels},
    refs::{self, controller_of},
};
use k8s_openapi::{
    api::{
        apps::v1::{ControllerRevision, ReplicaSet},
        core::v1::Service,
    },
    apimachinery::pkg::apis::meta::v1::{LabelSelector, OwnerReference},
};
use serde_json::{Value, json};

use crate::{label_index, pods::Pod, writes::if_found};

/// Label index of the objects that have no controller. [`Claimant::candidates`] requires it.
pub(crate) const ORPHANS: &str = "orphans";

/// An object that can be adopted.
pub(crate) trait Child: Object {
    /// `metadata.labels`.
    fn labels(&self) -> Option<&Labels> {
        self.metadata().labels.as_ref()
    }
}

impl Child for ControllerRevision {}
impl Child for ReplicaSet {}
impl Child for Service {}

impl Child for Pod {
    fn labels(&self) -> Option<&Labels> {
        Pod::labels(self)
    }
}

/// Returns an object's entries in the [`ORPHANS`] index.
pub(crate) fn orphan_entries<K: Child>(object: &K) -> Vec<String> {
    match controller_of(object.metadata()) {
        Some(_) => Vec::new(),
        None => label_index::entries(refs::namespace(object), object.labels()),
    }
}

/// Returns whether a workload's selector matches the labels. An empty or missing selector matches nothing.
pub(crate) fn selects(selector: Option<&LabelSelector>, labels: Option<&Labels>) -> bool {
    selector.is_some_and(|s| !labels::is_empty(s) && labels::matches(s, labels))
}

/// Returns the workloads affected by a child's change: the old and new owner, and every potential adopter of
/// a new or relabeled orphan.
pub(crate) fn affected_owners<O: Object, W: Cached, K: Child>(
    workloads: &Informer<W>,
    change: &Change<K>,
    selects: impl Fn(&W, Option<&Labels>) -> bool,
) -> Vec<ObjectKey> {
    let mut keys = change.owners::<O>();
    let was_offered = |old: &K, new: &K| {
        refs::uid(old) == refs::uid(new)
            && controller_of(old.metadata()).is_none()
            && old.labels() == new.labels()
    };
    if let Some(child) = change.new.as_deref()
        && controller_of(child.metadata()).is_none()
        && child.labels().is_some()
        && !change.old.as_deref().is_some_and(|old| was_offered(old, child))
    {
        let workloads = workloads.in_namespace(refs::namespace(child));
        let fitting = workloads.iter().filter(|workload| selects(workload, child.labels()));
        keys.extend(fitting.map(|workload| ObjectKey::of(workload.meta())));
    }
    keys
}

/// Returns the objects that the owner controls. Ignores other namespaces, because a tenant can put any UID in
/// an owner reference.
pub(crate) fn owned<O: Object, C: Cached>(cache: &Informer<C>, owner: &O) -> Vec<Arc<C>> {
    let mut found = cache.owned_by(refs::uid(owner));
    found.retain(|child| {
        child.meta().namespace == owner.metadata().namespace
            && refs::is_controlled_by(child.meta(), refs::uid(owner))
    });
    found
}

/// An owner that adopts the orphans that match its selector, and releases children that no longer match.
pub(crate) struct Claimant<'a, O, K> {
    pub(crate) owner: &'a O,
    pub(crate) selector: &'a LabelSelector,
    /// A condition that a child must meet in addition to the selector.
    pub(crate) is_member: fn(&O, &K) -> bool,
    /// Whether an object may be adopted or released.
    pub(crate) is_transferable: fn(&K) -> bool,
    /// The finalizer that the owner puts on each child.
    pub(crate) finalizer: Option<&'static str>,
}

#[derive(Debug, PartialEq)]
enum Decision {
    Keep,
    Adopt,
    Release,
    Ignore,
}

impl<'a, O: Object, K: Child> Claimant<'a, O, K> {
    pub(crate) fn new(owner: &'a O, selector: &'a LabelSelector) -> Self {
        Self { owner, selector, is_member: |_, _| true, is_transferable: |_| true, finalizer: None }
    }

    /// Adopts and releases objects of the cache, and returns all children.
    pub(crate) async fn claim(&self, client: &Client, cache: &Informer<K>) -> Result<Vec<Arc<K>>, Error> {
        self.claim_among(client, self.candidates(cache)).await
    }

    /// Returns the owner's children, and the orphans that its selector may match.
    pub(crate) fn candidates<C: Cached>(&self, cache: &Informer<C>) -> Vec<Arc<C>> {
        // An object can be adopted or orphaned between two reads. If it were missed, it would be replaced.
        let (before, mut found, after) = (self.orphans(cache), owned(cache, self.owner), self.orphans(cache));
        if !before.is_empty() || !after.is_empty() {
            let mut names: BTreeSet<_> = found.iter().map(|child| child.meta().name.clone()).collect();
            found.extend(
                after.into_iter().chain(before).filter(|orphan| names.insert(orphan.meta().name.clone())),
            );
        }
        found
    }

    /// Returns the orphans that the selector may match.
    pub(crate) fn orphans<C: Cached>(&self, cache: &Informer<C>) -> Vec<Arc<C>> {
        label_index::labeled(cache, ORPHANS, refs::namespace(self.owner), self.selector.match_labels.as_ref())
    }

    /// Like [`Self::claim`], for the given objects of the owner's namespace.
    pub(crate) async fn claim_among(
        &self,
        client: &Client,
        candidates: Vec<Arc<K>>,
    ) -> Result<Vec<Arc<K>>, Error> {
        let (mut children, mut is_owner_checked) = (Vec::new(), false);
        // An object that cannot be changed must not hold up the others.
        let mut outcome = Ok(());
        for object in candidates {
            match self.decide(&object) {
                Decision::Keep => children.push(object),
                Decision::Adopt => {
                    if !std::mem::replace(&mut is_owner_checked, true) {
                        self.check_owner(client).await?;
                    }
                    let adopted = self.link(client, &object, true).await;
                    outcome = outcome.and(adopted.map(|child| children.extend(child.map(Arc::new))));
                }
                Decision::Release => outcome = outcome.and(self.link(client, &object, false).await.map(drop)),
                Decision::Ignore => {}
            }
        }
        outcome.map(|()| children)
    }

    fn decide(&self, object: &K) -> Decision {
        let is_selected =
            labels::matches(self.selector, object.labels()) && (self.is_member)(self.owner, object);
        match controller_of(object.metadata()) {
            Some(owner) if owner.uid != refs::uid(self.owner) => Decision::Ignore,
            Some(_) if is_selected => Decision::Keep,
            _ if refs::is_terminating(self.owner) || !(self.is_transferable)(object) => Decision::Ignore,
            Some(_) => Decision::Release,
            None if is_selected && !refs::is_terminating(object) => Decision::Adopt,
            None => Decision::Ignore,
        }
    }

    /// Fails if the cached owner has been deleted. It must then neither adopt nor replace the children that
    /// its deletion has orphaned.
    async fn check_owner(&self, client: &Client) -> Result<(), Error> {
        let fresh = client.scoped::<O>(refs::namespace(self.owner)).get_opt(refs::name(self.owner)).await?;
        if fresh
            .is_some_and(|fresh| refs::uid(&fresh) == refs::uid(self.owner) && !refs::is_terminating(&fresh))
        {
            return Ok(());
        }
        let source = Box::new(Status::failure(Reason::Conflict, "it has been deleted"));
        Err(Error::Api { doing: "adopt orphans for", what: refs::name(self.owner).to_owned(), source })
    }

    /// Adds or removes the controller reference. Returns `None` if the object no longer exists.
    async fn link(&self, client: &Client, object: &K, is_owned: bool) -> Result<Option<K>, Error> {
        let mut owners = object.metadata().owner_references.clone().unwrap_or_default();
        owners.retain(|owner| owner.uid != refs::uid(self.owner));
        owners.extend(is_owned.then(|| refs::controller_reference(self.owner)));
        if_found(client.merge_if_unchanged(object, links(object, owners, self.finalizer, is_owned)).await)
    }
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

#[cfg(test)]
mod tests {
    use super::{Decision::*, *};

    #[test]
    fn children_are_matched_by_uid_and_selector() {
        let selector: LabelSelector = serde_json::from_value(json!({"matchLabels": {"app": "web"}})).unwrap();
        let owned = |uid: &str| json!([{"apiVersion": "v1", "kind": "X", "name": "x", "uid": uid, "controller": true}]);
        let cases = [
            ("mine", json!({"labels": {"app": "web"}, "ownerReferences": owned("me")}), false, Keep),
            ("foreign", json!({"labels": {"app": "web"}, "ownerReferences": owned("other")}), false, Ignore),
            ("relabeled", json!({"labels": {"app": "db"}, "ownerReferences": owned("me")}), false, Release),
            (
                "relabeled, owner ends",
                json!({"labels": {"app": "db"}, "ownerReferences": owned("me")}),
                true,
                Ignore,
            ),
            ("orphan", json!({"labels": {"app": "web"}}), false, Adopt),
            ("orphan, owner ends", json!({"labels": {"app": "web"}}), true, Ignore),
            (
                "ending",
                json!({"labels": {"app": "web"}, "deletionTimestamp": "2026-01-01T00:00:00Z"}),
                false,
                Ignore,
            ),
            ("unrelated", json!({"labels": {"app": "db"}}), false, Ignore),
        ];
        for (name, metadata, owner_ends, expect) in cases {
            let pod: Pod = serde_json::from_value(json!({"metadata": metadata})).unwrap();
            let deleted = owner_ends.then_some("2026-01-01T00:00:00Z");
            let owner: Service =
                serde_json::from_value(json!({"metadata": {"uid": "me", "deletionTimestamp": deleted}}))
                    .unwrap();
            assert_eq!(Claimant::new(&owner, &selector).decide(&pod), expect, "{name}");
        }
    }

    #[tokio::test]
    async fn a_deleted_owner_does_not_continue_without_its_orphans() {
        let client = Client::new(Arc::new(client::fake::Objects::new()));
        let owner: Service =
            serde_json::from_value(json!({"metadata": {"namespace": "ns", "name": "x"}})).unwrap();
        let (selector, orphans) = (LabelSelector::default(), vec![Arc::new(Service::default())]);
        assert!(
            Claimant::new(&owner, &selector).claim_among(&client, orphans).await.unwrap_err().is_conflict()
        );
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
