//! For the few objects that the API server looks after itself: reads them, acts, and does so again when they change.

use std::time::Duration;

use api::{
    GroupVersionResource, Status,
    objects::{Scope, Target},
};
use futures::{StreamExt as _, stream};
use registry::{Caller, ListOptions, Registry, WatchOptions, WriteOptions};
use serde_json::Value;

use crate::{authn::Identity, authn::MASTERS, limits};

/// Whom the server writes as.
pub fn caller() -> Caller {
    Identity::new("system:apiserver", &[MASTERS]).caller
}

/// Options of a write by this field manager.
pub fn managed_by(manager: &str) -> WriteOptions {
    WriteOptions { field_manager: manager.into(), ..WriteOptions::default() }
}

/// Writes the status of an object without a namespace, unless the object has changed since it was read.
pub async fn write_status(
    registry: &Registry,
    resource: &GroupVersionResource,
    manager: &str,
    object: Value,
) -> Result<(), Status> {
    let target = Target::new(resource.clone(), "", api::meta::name(&object)).subresource("status");
    registry.update(&caller(), &target, object, &managed_by(manager)).await.map(drop)
}

/// Calls `act` with all objects of each resource: now, after every change, and after a pause when it has failed. Never returns.
pub async fn forever<const N: usize, F: Future<Output = Result<(), Status>>>(
    registry: &Registry,
    resources: &[GroupVersionResource; N],
    act: impl Fn([Vec<Value>; N]) -> F,
) {
    let mut pause = limits::RECONCILE_PAUSE;
    loop {
        pause = match once(registry, resources, pause, &act).await {
            Ok(()) => limits::RECONCILE_PAUSE,
            Err(why) => {
                tracing::debug!(resource = resources.first().map(|first| &first.resource), %why, "objects were not brought up to date");
                (pause * 2).min(limits::RECONCILE_PAUSE_MAX)
            }
        };
        // Also when nothing could be read, which is soon tried again.
        tokio::time::sleep(pause.min(limits::RECONCILE_READ_PAUSE_MAX)).await;
    }
}

/// Returns after the next change; if `act` fails, after `pause` at the latest.
async fn once<const N: usize, F: Future<Output = Result<(), Status>>>(
    registry: &Registry,
    resources: &[GroupVersionResource; N],
    pause: Duration,
    act: &impl Fn([Vec<Value>; N]) -> F,
) -> Result<(), Status> {
    let (mut objects, mut watches) = ([const { Vec::new() }; N], Vec::new());
    for (resource, objects) in resources.iter().zip(&mut objects) {
        let scope = Scope { resource: resource.clone(), namespace: String::new() };
        let listed = registry.list(&scope, &ListOptions::default()).await?;
        *objects =
            listed.items.iter().filter_map(|item| serde_json::from_slice(&item.json.bytes()).ok()).collect();
        let from = WatchOptions { resource_version: listed.revision.to_string(), ..WatchOptions::default() };
        // The end of a watch counts as a change: nothing more would be heard of its resource.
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
