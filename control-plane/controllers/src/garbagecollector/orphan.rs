//! Orphan deletion. Removes the owner reference from all dependents before the owner is deleted.
//!
//! A dependent that kept its owner reference would later be garbage collected, so none may be missed. A
//! custom resource's cache is therefore trusted only if it has reached the owner's revision. Otherwise the
//! resource is listed, and the owner keeps its finalizer until the list succeeds. Only the owner's namespace
//! is listed, so an unavailable conversion webhook does not block namespaces that have no objects to convert.
//!
//! Resources of an aggregated API server are always listed, because their resource versions cannot be
//! compared with the cluster's. If the list fails, the cache is used, as in Kubernetes. Otherwise, one
//! unavailable aggregated API server would block every orphan deletion in the cluster.

use std::{collections::HashMap, sync::Arc};

use api::{
    Status,
    discovery::ApiResource,
    objects::{ListOptions, Scope},
};
use client::{Error, ObjectKey, driver::After, error::chain, events::EventType, refs, typed::decode};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::{Controller, Item, plan};
use crate::{
    bare::{Bare, BareObject},
    discovery::{self, proves_absence},
    limits,
};

/// The time of the last list timeout, by resource and namespace. Retries are delayed so that they do not
/// occupy all workers.
#[derive(Default)]
pub(super) struct TimedOut(Mutex<HashMap<Scope, Instant>>);

type Dependent = (Item, Arc<dyn Bare>);

impl Controller {
    pub(super) async fn orphan(&self, item: &Item, meta: &ObjectMeta) -> Result<After, Error> {
        let uid = meta.uid.clone().unwrap_or_default();
        let (mut listed, mut dependents): (Vec<_>, Vec<Dependent>) = (Vec::new(), Vec::new());
        let served = discovery::discover(&self.client).await?;
        let uncertain: Vec<&ApiResource> =
            served.preferred().filter(|kind| self.may_lack_dependents(kind, item, meta)).collect();
        for kind in uncertain {
            let scope = Scope { resource: kind.resource.clone(), namespace: item.key.namespace.clone() };
            match self.list_dependents(&scope, &uid).await {
                Ok(found) => {
                    dependents.extend(found);
                    listed.push(kind.resource.group_resource());
                }
                Err(error) if kind.aggregated => {
                    tracing::warn!(
                        error = chain(&error),
                        "failed to list an aggregated resource; orphaning only cached dependents"
                    );
                }
                Err(error) => {
                    self.report_blocked(item, meta, &error);
                    return Err(error);
                }
            }
        }
        for dependent in self.graph.dependents(&uid) {
            let is_listed = listed.contains(&dependent.resource.group_resource());
            if let Some(object) = self.graph.get(&dependent).filter(|_| !is_listed) {
                dependents.push((dependent, object));
            }
        }
        // A dependent that cannot be written, for example because of a webhook, must not hold up the others.
        let mut outcome = Ok(());
        for (dependent, object) in dependents {
            let unlinked = self.unlink(&dependent, object.bare(), std::slice::from_ref(&uid)).await;
            outcome = outcome.and(unlinked);
        }
        outcome?;
        self.remove_finalizer(item, meta, plan::ORPHAN).await?;
        Ok(After::Change)
    }

    /// Returns whether this resource's cache may be missing some of the owner's dependents.
    fn may_lack_dependents(&self, kind: &ApiResource, owner: &Item, meta: &ObjectMeta) -> bool {
        discovery::is_followed(kind)
            && !discovery::is_built_in(kind)
            && (kind.namespaced || owner.key.namespace.is_empty())
            && (kind.aggregated || !self.graph.has_reached(&kind.resource, refs::revision(meta)))
    }

    /// Lists the objects with an owner reference to this UID from the API.
    async fn list_dependents(&self, scope: &Scope, uid: &str) -> Result<Vec<Dependent>, Error> {
        // Report every failure as an internal error. The reconcile loop would attribute a 404 to a stale
        // cache and log it only at debug level.
        let failed = |why: &str| Error::internal("list", scope.resource.group_resource().to_string(), why);
        if self.timed_out.is_recent(scope) {
            return Err(failed("the last list timed out"));
        }
        let objects = self.client.objects();
        let mut options = ListOptions { limit: client::limits::LIST_PAGE, ..ListOptions::default() };
        let mut dependents: Vec<Dependent> = Vec::new();
        loop {
            let listed = timeout(limits::DEPENDENTS_LIST_TIMEOUT, objects.list(scope, &options)).await;
            let listed = listed.unwrap_or_else(|_| {
                self.timed_out.note(scope);
                Err(Status::unavailable("the list timed out"))
            });
            let page = match listed {
                Ok(page) => page,
                Err(status) if proves_absence(&**objects, &scope.resource, &status).await => {
                    return Ok(Vec::new());
                }
                Err(status) => return Err(failed(&status.message)),
            };
            for body in &page.items {
                // Skipping is safe: the collector never sees undecodable objects, so it never deletes them.
                let Ok(object) = decode::<BareObject>(body) else { continue };
                if object.metadata.owner_references.iter().flatten().any(|owner| owner.uid == uid) {
                    let item =
                        Item { resource: scope.resource.clone(), key: ObjectKey::of(&object.metadata) };
                    dependents.push((item, Arc::new(object)));
                }
            }
            if page.continue_token.is_empty() {
                return Ok(dependents);
            }
            options.continue_token = page.continue_token;
        }
    }

    fn report_blocked(&self, item: &Item, meta: &ObjectMeta, error: &Error) {
        if let Some(about) = self.reference(item, meta) {
            let message = format!("Deletion is blocked until all dependents are listed: {}", chain(error));
            self.recorder.event(&about, EventType::Warning, "FailedOrphan", message);
        }
    }
}

impl TimedOut {
    fn note(&self, scope: &Scope) {
        let mut all = self.0.lock();
        all.retain(|_, at| at.elapsed() < limits::DEPENDENTS_LIST_PAUSE);
        all.insert(scope.clone(), Instant::now());
    }

    fn is_recent(&self, scope: &Scope) -> bool {
        self.0.lock().get(scope).is_some_and(|at| at.elapsed() < limits::DEPENDENTS_LIST_PAUSE)
    }
}
