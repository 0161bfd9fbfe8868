//! Deletes preemption victims.

use std::sync::Arc;

use api::objects::PatchType;
use client::{Client, Error, typed::DeleteParams};
use futures::{StreamExt, stream};
use k8s_openapi::api::core::v1::Pod as KubePod;
use serde_json::json;

use crate::{
    limits::EVICTION_TIMEOUT,
    pod::{PREEMPTED, Pod},
};

/// Maximum concurrent deletions per preemptor.
const CONCURRENT_DELETES_MAX: usize = 16;

/// A preemptor and its victims.
pub(crate) struct Eviction {
    pub(crate) preemptor: Pod,
    pub(crate) node: String,
    pub(crate) victims: Vec<Arc<Pod>>,
}

/// The result of deleting each victim that still existed.
pub(crate) struct Evicted {
    pub(crate) preemptor: Pod,
    pub(crate) node: String,
    pub(crate) victims: Vec<(Arc<Pod>, Result<(), Error>)>,
}

/// Sets the `DisruptionTarget` condition on each victim and deletes it gracefully. Skips pods that are
/// already terminating.
pub(crate) async fn evict(client: Client, eviction: Eviction) -> Evicted {
    let Eviction { preemptor, node, victims } = eviction;
    let living = victims.into_iter().filter(|victim| !victim.terminating);
    let deletions = living.map(|victim| {
        let (client, scheduler) = (client.clone(), preemptor.scheduler.clone());
        async move {
            let deleted = tokio::time::timeout(EVICTION_TIMEOUT, delete(&client, &victim, &scheduler)).await;
            let outcome =
                match deleted.unwrap_or_else(|late| Err(Error::internal("evict", victim.key(), late))) {
                    // The pod was already deleted, or replaced by another with the same name.
                    Err(error) if error.is_not_found() || error.is_conflict() => return None,
                    outcome => outcome,
                };
            Some((victim, outcome))
        }
    });
    let outcomes: Vec<_> = stream::iter(deletions).buffer_unordered(CONCURRENT_DELETES_MAX).collect().await;
    Evicted { preemptor, node, victims: outcomes.into_iter().flatten().collect() }
}

async fn delete(client: &Client, victim: &Pod, scheduler: &str) -> Result<(), Error> {
    let now = client::clock::time();
    let condition = json!({
        "type": "DisruptionTarget", "status": "True", "reason": PREEMPTED, "lastTransitionTime": now,
        "observedGeneration": victim.generation,
        "message": format!("{scheduler}: preempting to accommodate a higher priority pod"),
    });
    let patch = json!({"metadata": {"uid": victim.uid}, "status": {"conditions": [condition]}});
    client
        .namespaced::<KubePod>(&victim.namespace)
        .patch_status(&victim.name, PatchType::Strategic, &patch)
        .await?;
    client
        .namespaced::<KubePod>(&victim.namespace)
        .delete_with(&victim.name, &DeleteParams::of_uid(&victim.uid))
        .await
}
