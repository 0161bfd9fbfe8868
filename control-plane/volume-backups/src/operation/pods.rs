//! Finds, evicts and deletes the pods of volumes.

use api::{
    Reason,
    objects::{Target, WriteOptions},
};
use client::{
    Error, refs,
    typed::{DeleteParams, resource_of},
};
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use serde_json::json;

use crate::{controller::Shared, objects, tasks};

/// Reads the pods that use any of the volumes, which are in one namespace, from the API server.
pub(super) async fn users(shared: &Shared, volumes: Vec<&PersistentVolume>) -> Result<Vec<Pod>, Error> {
    let claims: Vec<_> = volumes.into_iter().filter_map(|volume| shared.claim(volume)).collect();
    let Some(first) = claims.first() else { return Ok(Vec::new()) };
    let mut pods = shared.client.namespaced::<Pod>(refs::namespace(&**first)).list().await?;
    pods.retain(|pod| claims.iter().any(|claim| objects::uses(pod, refs::name(&**claim))));
    Ok(pods)
}

/// Evicts a pod. Returns false if its disruption budget does not allow that.
pub(super) async fn evict(shared: &Shared, pod: &Pod, dry_run: bool) -> Result<bool, Error> {
    if refs::is_terminating(pod) {
        return Ok(true);
    }
    let (namespace, name) = (refs::namespace(pod), refs::name(pod));
    let target = Target::new(resource_of::<Pod>(), namespace, name).subresource("eviction");
    let eviction = json!({
        "apiVersion": "policy/v1",
        "kind": "Eviction",
        "metadata": {"namespace": namespace, "name": name},
        "deleteOptions": {"preconditions": {"uid": refs::uid(pod)}},
    });
    let options = WriteOptions { dry_run, fence: shared.context.fence().cloned(), ..WriteOptions::default() };
    match shared.client.objects().create(&target, eviction.to_string().into(), &options).await {
        Err(status) if status.is(Reason::TooManyRequests) => Ok(false),
        Err(status) if !status.is(Reason::NotFound) => {
            Err(Error::Api { doing: "evict", what: format!("pod {name}"), source: Box::new(status) })
        }
        _ => Ok(true),
    }
}

/// Deletes a pod. The grace period is skipped if `force` is set, or if the pod's node cannot respond.
pub(super) async fn delete(shared: &Shared, pod: &Pod, force: bool) -> Result<(), Error> {
    let node = objects::node_of(pod).and_then(|name| shared.nodes.by_name(name));
    let force = force || node.is_none_or(|node| !client::nodes::is_ready(&node));
    if refs::is_terminating(pod) && !force {
        return Ok(());
    }
    let deletion = DeleteParams::default().grace_period(force.then_some(0));
    tasks::ignore_missing(shared.client.delete_seen_with(pod, deletion).await)
}
