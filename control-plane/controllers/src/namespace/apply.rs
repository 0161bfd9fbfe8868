//! Deletes the content of a terminating namespace and removes its finalizer.

use api::{
    Reason, Status,
    discovery::{ApiResource, Discovery},
    meta,
    objects::{ListOptions, Scope, Target},
};
use bytes::Bytes;
use client::{Error, clock, driver::After, error::chain, refs, typed};
use futures::StreamExt;
use k8s_openapi::api::core::v1::Namespace;
use serde_json::Value;

use super::{
    Controller,
    plan::{self, RemainingContent},
};
use crate::{
    discovery::{self, proves_absence},
    writes::if_found,
};

/// The number of resources deleted concurrently.
const CONCURRENCY: usize = 8;

impl Controller {
    pub(super) async fn apply(&self, mut namespace: Namespace) -> Result<After, Error> {
        let remains = self.delete_content(refs::name(&namespace)).await;
        // Other finalizers can keep an empty namespace, so its conditions must also report success.
        let changed = plan::with_status(&namespace, &remains, clock::now());
        if changed != namespace {
            namespace = self.client.update_status(&changed).await?;
        }
        if !remains.is_nothing() {
            return Ok(After::Delay(plan::recheck_delay(&namespace, clock::now())));
        }
        let finalized = plan::without_finalizer(&namespace);
        if finalized != namespace {
            if_found(self.client.replace(&finalized, "finalize").await)?;
        }
        Ok(After::Change)
    }

    async fn delete_content(&self, namespace: &str) -> RemainingContent {
        let served = match discovery::discover(&self.client).await {
            Ok(served) => served,
            Err(error) => {
                return RemainingContent { undiscovered: vec![chain(&error)], ..RemainingContent::default() };
            }
        };
        // Delete pods first, because their policies, Secrets and volumes must outlive them.
        let (pods, others) = content(&served).into_iter().partition(is_pods);
        let mut remains = self.delete_kinds(pods, namespace).await;
        if remains.is_nothing() {
            remains = self.delete_kinds(others, namespace).await;
        }
        let failed = served.failed.iter();
        remains.undiscovered =
            failed.map(|one| format!("{}/{}: {}", one.group, one.version, one.message)).collect();
        remains
    }

    async fn delete_kinds(&self, kinds: Vec<ApiResource>, namespace: &str) -> RemainingContent {
        let outcomes: Vec<(ApiResource, Result<Vec<Bytes>, Status>)> = futures::stream::iter(kinds)
            .map(|kind| async move {
                let left = self.delete_all(&kind, namespace).await;
                (kind, left)
            })
            .buffered(CONCURRENCY)
            .collect()
            .await;
        let mut remains = RemainingContent::default();
        for (kind, outcome) in outcomes {
            let name = format!("{}.{}", kind.resource.resource, kind.resource.group);
            match outcome {
                Ok(left) if left.is_empty() => {}
                Ok(left) => record_remaining(&mut remains, name, &left),
                // A resource that is not served has no objects.
                Err(status) if status.is(Reason::MethodNotAllowed) => {}
                Err(status) if proves_absence(&**self.client.objects(), &kind.resource, &status).await => {}
                Err(status) => remains.failures.push(format!("{name}: {status}")),
            }
        }
        remains
    }

    /// Deletes all objects of a kind, and returns those that remain.
    async fn delete_all(&self, kind: &ApiResource, namespace: &str) -> Result<Vec<Bytes>, Status> {
        let objects = self.client.objects();
        let scope = Scope { resource: kind.resource.clone(), namespace: namespace.to_owned() };
        let all = ListOptions::default();
        let body = typed::DeleteParams::background().body();
        let options = self.client.write_options();
        if !kind.supports("list") {
            return objects.delete_collection(&scope, &all, body, options).await.map(|()| Vec::new());
        }
        let (found, _) = typed::list_all(&**objects, &scope, &all).await?;
        if found.is_empty() {
            return Ok(found);
        }
        // An aggregated API server may advertise a verb that it does not implement.
        let is_unserved =
            |status: &Status| status.is(Reason::NotFound) || status.is(Reason::MethodNotAllowed);
        let is_deleted = kind.supports("deletecollection")
            && match objects.delete_collection(&scope, &all, body.clone(), options).await {
                Err(status) if !is_unserved(&status) => return Err(status),
                outcome => outcome.is_ok(),
            };
        if !is_deleted {
            for object in found {
                let object: Value = api::json::from_slice(&object).map_err(Status::internal)?;
                let target = Target::new(kind.resource.clone(), namespace, meta::name(&object));
                match objects.delete(&target, body.clone(), options).await {
                    Err(status) if !is_unserved(&status) => return Err(status),
                    Ok(_) | Err(_) => {}
                }
            }
        }
        Ok(typed::list_all(&**objects, &scope, &all).await?.0)
    }
}

/// Returns the resources to delete with a namespace. Events come last, because they record what happened to
/// other objects.
fn content(served: &Discovery) -> Vec<ApiResource> {
    // `events.k8s.io` serves the same objects as core Events.
    let is_content = |kind: &&ApiResource| {
        kind.namespaced
            && (kind.supports("list") || kind.supports("deletecollection"))
            && kind.supports("delete")
            && kind.resource.group != "events.k8s.io"
    };
    let mut kinds: Vec<ApiResource> = served.preferred().filter(is_content).cloned().collect();
    kinds.sort_by_key(|kind| kind.resource.resource == "events");
    kinds
}

fn is_pods(kind: &ApiResource) -> bool {
    kind.resource.group.is_empty() && kind.resource.resource == "pods"
}

fn record_remaining(remains: &mut RemainingContent, resource: String, left: &[Bytes]) {
    remains.objects.insert(resource, left.len());
    for body in left {
        let Ok(object) = api::json::from_slice::<Value>(body) else { continue };
        for finalizer in meta::finalizers(&object) {
            *remains.finalizers.entry(finalizer.to_owned()).or_insert(0) += 1;
        }
    }
}
