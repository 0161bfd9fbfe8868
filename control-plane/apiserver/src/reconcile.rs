//! A list-and-watch reconcile loop for the few objects that the API server itself manages.

use std::time::Duration;

use api::{
    GroupVersionResource, Status,
    objects::{Scope, Target},
};
use futures::{StreamExt as _, stream};
use registry::{Caller, ListOptions, Registry, WatchOptions, WriteOptions};
use serde_json::Value;

use crate::limits;

/// Returns the user for the server's own writes.
pub fn caller() -> Caller {
    Caller::server()
}

/// Returns write options with this field manager.
pub fn managed_by(manager: &str) -> WriteOptions {
    WriteOptions { field_manager: manager.into(), ..WriteOptions::default() }
}

/// Updates the status of a cluster-scoped object. Fails if the object has changed since it was read.
pub async fn write_status(
    registry: &Registry,
    resource: &GroupVersionResource,
    manager: &str,
    object: Value,
) -> Result<(), Status> {
    let target = Target::new(resource.clone(), "", api::meta::name(&object)).subresource("status");
    registry.update(&caller(), &target, object, &managed_by(manager)).await.map(drop)
}

/// Returns all objects of a resource, and the revision of the list.
pub async fn list(registry: &Registry, resource: &GroupVersionResource) -> Result<(Vec<Value>, i64), Status> {
    let scope = Scope { resource: resource.clone(), namespace: String::new() };
    let listed = registry.list(&scope, &ListOptions::default()).await?;
    let objects =
        listed.items.iter().filter_map(|item| api::json::trusted::from_slice(&item.json.bytes()).ok());
    Ok((objects.collect(), listed.revision))
}

/// Calls `act` with all objects of each resource: initially, after every change, and with backoff after a
/// failure. Never returns.
pub async fn run_loop<const N: usize, F: Future<Output = Result<(), Status>>>(
    registry: &Registry,
    resources: &[GroupVersionResource; N],
    act: impl Fn([Vec<Value>; N]) -> F,
) {
    let (mut pause, mut backoff) = (limits::RECONCILE_PAUSE, limits::RECONCILE_RETRY.backoff());
    loop {
        pause = match reconcile_and_wait(registry, resources, pause, &act).await {
            Ok(()) => {
                backoff.reset();
                limits::RECONCILE_PAUSE
            }
            Err(why) => {
                tracing::debug!(resource = resources.first().map(|first| &first.resource), %why, "failed to reconcile objects");
                backoff.next_delay()
            }
        };
        // This delay also serves as the backoff after a failed read, which has a lower maximum than the
        // backoff after a failed write.
        tokio::time::sleep(pause.min(limits::RECONCILE_READ_PAUSE_MAX)).await;
    }
}

/// Reconciles once and waits for the next change. If `act` fails, waits at most `pause`.
async fn reconcile_and_wait<const N: usize, F: Future<Output = Result<(), Status>>>(
    registry: &Registry,
    resources: &[GroupVersionResource; N],
    pause: Duration,
    act: &impl Fn([Vec<Value>; N]) -> F,
) -> Result<(), Status> {
    let (mut objects, mut watches) = ([const { Vec::new() }; N], Vec::new());
    for (resource, objects) in resources.iter().zip(&mut objects) {
        let revision;
        (*objects, revision) = list(registry, resource).await?;
        let scope = Scope { resource: resource.clone(), namespace: String::new() };
        let from = WatchOptions { resource_version: revision.to_string(), ..WatchOptions::default() };
        // Treat the end of a watch as a change, so that the loop lists and watches again. Otherwise, later
        // updates would be missed.
        watches.push(registry.watch(&scope, &from).await?.map(drop).chain(stream::iter([()])));
    }
    let mut changes = stream::select_all(watches);
    let acted = act(objects).await;
    match acted {
        Ok(()) => _ = changes.next().await,
        Err(_) => _ = tokio::time::timeout(pause, changes.next()).await,
    }
    acted
}
