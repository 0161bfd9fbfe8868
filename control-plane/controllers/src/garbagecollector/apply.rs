//! Looks up owners, deletes dependents, and removes finalizers.

use api::{
    Reason, Status,
    discovery::ApiResource,
    objects::{PatchType, Target},
};
use bytes::Bytes;
use client::{
    Error,
    driver::After,
    events::EventType,
    typed::{DeleteParams, Propagation, decode},
};
use k8s_openapi::{
    api::core::v1::ObjectReference,
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference},
};
use serde_json::{Value, json};

use super::{Controller, Item, plan};
use crate::{bare::BareObject, discovery, limits};

impl Controller {
    pub(super) async fn apply(&self, item: &Item, meta: &ObjectMeta) -> Result<After, Error> {
        if plan::orphans_dependents(meta) {
            return self.orphan(item, meta).await;
        }
        if plan::waits_for_dependents(meta) {
            self.wait_for_caches().await;
            return self.finish_foreground(item, meta).await;
        }
        if meta.deletion_timestamp.is_some() {
            return Ok(After::Change);
        }
        let mut owners = Vec::new();
        let mut needs_recheck = false;
        for owner in meta.owner_references.iter().flatten() {
            let cached = self.cached_state(meta, owner);
            let state = if cached.is_some() { cached } else { self.live_state(meta, owner).await? };
            // If the owner is not cached, its deletion may never trigger a reconcile, so poll it.
            needs_recheck |= cached.is_none() && state != Some(plan::Owner::Absent);
            if state == Some(plan::Owner::Absent) || item.key.namespace.is_empty() {
                self.report_elsewhere(item, meta, owner);
            }
            // If the owner's kind is not in discovery, it may appear later. Assume that the owner exists.
            owners.push((owner, state.unwrap_or(plan::Owner::Solid)));
        }
        let has_dependents = owners.iter().any(|(_, state)| *state == plan::Owner::Waiting)
            && !self.graph.dependents(meta.uid.as_deref().unwrap_or("")).is_empty();
        match plan::decide(meta, &owners, has_dependents) {
            plan::Verdict::Keep => {}
            plan::Verdict::Unlink(uids) => self.unlink(item, meta, &uids).await?,
            plan::Verdict::Delete(propagation) => self.delete(item, meta, propagation).await?,
        }
        Ok(if needs_recheck { After::Delay(limits::OWNER_RECHECK) } else { After::Change })
    }

    /// Deletes an object unless its owners have changed since it was read, for example by an orphan deletion.
    async fn delete(&self, item: &Item, meta: &ObjectMeta, propagation: Propagation) -> Result<(), Error> {
        let (objects, options, target) = (self.client.objects(), self.client.write_options(), target(item));
        let deletion = DeleteParams::of_uid(meta.uid.as_deref().unwrap_or("")).propagation(propagation);
        let unconditional = deletion.body();
        let conditional = deletion.resource_version(meta.resource_version.clone()).body();
        let mut outcome = objects.delete(&target, conditional, options).await;
        // An object that is updated faster than the cache follows would never meet the precondition.
        if outcome.as_ref().is_err_and(|status| status.is(Reason::Conflict))
            && let Ok(body) = objects.get(&target).await
            && decode::<BareObject>(&body)?.metadata.owner_references == meta.owner_references
        {
            outcome = objects.delete(&target, unconditional, options).await;
        }
        match outcome {
            Err(status) if !status.is(Reason::NotFound) => Err(failed(item, "delete", status)),
            _ => Ok(()),
        }
    }

    /// Returns the owner's state if it needs no request. The cache can confirm that an owner exists, but only the
    /// API can confirm its absence.
    fn cached_state(&self, meta: &ObjectMeta, owner: &OwnerReference) -> Option<plan::Owner> {
        let kind = self.graph.kind_of(owner)?;
        let item = owner_item(&kind, meta, owner);
        if kind.namespaced && item.key.namespace.is_empty() {
            // A cluster-scoped object cannot have a namespaced owner, so the reference is ignored.
            return Some(plan::Owner::Solid);
        }
        let cached = self.graph.get(&item).filter(|o| o.bare().uid.as_ref() == Some(&owner.uid))?;
        Some(existing_owner(cached.bare()))
    }

    /// Reads the owner's state from the API. Returns `None` if its kind is unknown.
    async fn live_state(
        &self,
        meta: &ObjectMeta,
        owner: &OwnerReference,
    ) -> Result<Option<plan::Owner>, Error> {
        let Some(kind) = self.graph.kind_of(owner) else { return Ok(None) };
        let item = owner_item(&kind, meta, owner);
        if kind.namespaced && item.key.namespace.is_empty() {
            // The kind has just appeared in discovery.
            return Ok(None);
        }
        match self.client.objects().get(&target(&item)).await {
            Ok(body) => {
                let found: BareObject = decode(&body)?;
                let same = found.metadata.uid.as_ref() == Some(&owner.uid);
                Ok(Some(if same { existing_owner(&found.metadata) } else { plan::Owner::Absent }))
            }
            // Do not treat a 404 that names no object as proof that the owner is gone. An aggregated API
            // server that is being removed or replaced returns 404 for the whole resource.
            Err(status) if kind.aggregated && !discovery::names_object(&status) => {
                Err(failed(&item, "get owner", status))
            }
            Err(status)
                if discovery::proves_absence(&**self.client.objects(), &item.resource, &status).await =>
            {
                Ok(Some(plan::Owner::Absent))
            }
            Err(status) => Err(failed(&item, "get owner", status)),
        }
    }

    /// Records a warning event if the owner is in a namespace other than the dependent's.
    fn report_elsewhere(&self, item: &Item, meta: &ObjectMeta, owner: &OwnerReference) {
        let kind = self.graph.kind_of(owner);
        if !kind.is_some_and(|kind| self.graph.is_elsewhere(&kind, &owner.name, &owner.uid)) {
            return;
        }
        let Some(about) = self.reference(item, meta) else { return };
        let namespace = &item.key.namespace;
        let message = format!(
            "ownerRef [{}/{}, namespace: {namespace}, name: {}, uid: {}] does not exist in namespace {namespace:?}",
            owner.api_version, owner.kind, owner.name, owner.uid
        );
        self.recorder.event(&about, EventType::Warning, "OwnerRefInvalidNamespace", message);
    }

    /// Builds the object reference for an event.
    pub(super) fn reference(&self, item: &Item, meta: &ObjectMeta) -> Option<ObjectReference> {
        let kind = self.graph.kinds.read().iter().find(|kind| kind.resource == item.resource).cloned()?;
        Some(ObjectReference {
            api_version: Some(kind.api_version()),
            kind: Some(kind.kind.clone()),
            namespace: meta.namespace.clone(),
            name: meta.name.clone(),
            uid: meta.uid.clone(),
            ..ObjectReference::default()
        })
    }

    /// Waits for the custom resource caches to sync. The garbage collector starts without them, but
    /// foreground deletion needs them to find dependents. Timing out is safe: a missed dependent is deleted
    /// after its owner instead of before it.
    async fn wait_for_caches(&self) {
        let wait = || async move {
            let caches: Vec<_> = self.graph.followed.read().values().cloned().collect();
            let synced = async move {
                for cache in caches {
                    cache.synced().await;
                }
            };
            if tokio::time::timeout(limits::DEPENDENTS_SYNC_TIMEOUT, synced).await.is_err() {
                tracing::warn!("timed out listing a resource; its objects are not tracked as dependents");
            }
        };
        self.synced.get_or_init(wait).await;
    }

    /// Performs foreground deletion: deletes the dependents, and removes the finalizer once none blocks the
    /// owner.
    async fn finish_foreground(&self, item: &Item, meta: &ObjectMeta) -> Result<After, Error> {
        let uid = meta.uid.as_deref().unwrap_or("");
        let mut blocked = false;
        for dependent in self.graph.dependents(uid) {
            let Some(object) = self.graph.get(&dependent) else { continue };
            blocked |= plan::blocks(object.bare(), uid) && !self.graph.waits_for(&dependent, uid);
            if object.bare().deletion_timestamp.is_none() {
                // The dependent is also queued, which reports a failure and retries.
                _ = Box::pin(self.apply(&dependent, object.bare())).await;
            }
        }
        if !blocked {
            self.remove_finalizer(item, meta, plan::FOREGROUND).await?;
            return Ok(After::Change);
        }
        Ok(After::Delay(limits::OWNER_RECHECK))
    }

    pub(super) async fn unlink(&self, item: &Item, meta: &ObjectMeta, uids: &[String]) -> Result<(), Error> {
        let left: Vec<&OwnerReference> =
            meta.owner_references.iter().flatten().filter(|o| !uids.contains(&o.uid)).collect();
        self.patch(item, meta, json!({"ownerReferences": left})).await
    }

    pub(super) async fn remove_finalizer(
        &self,
        item: &Item,
        meta: &ObjectMeta,
        finalizer: &str,
    ) -> Result<(), Error> {
        let left: Vec<&String> = meta.finalizers.iter().flatten().filter(|f| *f != finalizer).collect();
        self.patch(item, meta, json!({"finalizers": left})).await
    }

    /// Patches the metadata, with the observed UID and resource version as preconditions.
    async fn patch(&self, item: &Item, meta: &ObjectMeta, mut metadata: Value) -> Result<(), Error> {
        metadata["uid"] = json!(meta.uid);
        metadata["resourceVersion"] = json!(meta.resource_version);
        let body = Bytes::from(json!({"metadata": metadata}).to_string());
        let options = self.client.write_options();
        let objects = self.client.objects();
        let Err(status) = objects.patch(&target(item), PatchType::Merge, body, options).await else {
            return Ok(());
        };
        // A 404 alone does not prove that the object is gone. A server that does not serve the resource yet
        // also returns 404, while the dependent still exists and references its owner.
        let is_gone = discovery::proves_absence(&**objects, &item.resource, &status).await;
        if is_gone { Ok(()) } else { Err(failed(item, "patch", status)) }
    }
}

fn target(item: &Item) -> Target {
    Target::new(item.resource.clone(), &item.key.namespace, &item.key.name)
}

fn owner_item(kind: &ApiResource, dependent: &ObjectMeta, owner: &OwnerReference) -> Item {
    let namespace = if kind.namespaced { dependent.namespace.as_deref().unwrap_or("") } else { "" };
    Item { resource: kind.resource.clone(), key: client::ObjectKey::new(namespace, &owner.name) }
}

fn existing_owner(meta: &ObjectMeta) -> plan::Owner {
    if plan::waits_for_dependents(meta) { plan::Owner::Waiting } else { plan::Owner::Solid }
}

fn failed(item: &Item, doing: &'static str, source: Status) -> Error {
    let what = format!("{} {}", item.resource.group_resource(), item.key);
    Error::Api { doing, what, source: Box::new(source) }
}
