//! Deletes pods that must make room for one of higher priority.

use std::sync::Arc;

use api::objects::PatchType;
use client::{Client, Error, typed::Deletion};
use futures::{StreamExt, stream};
use k8s_openapi::api::core::v1::Pod as KubePod;
use serde_json::json;

use crate::{
    limits::EVICTION_TIMEOUT,
    pod::{PREEMPTED, Pod},
};

/// Pods that are deleted at the same time for one other.
const AT_ONCE: usize = 16;

/// Who goes for whom.
pub(crate) struct Eviction {
    pub(crate) preemptor: Pod,
    pub(crate) node: String,
    pub(crate) victims: Vec<Arc<Pod>>,
}

/// What became of each victim.
pub(crate) struct Evicted {
    pub(crate) preemptor: Pod,
    pub(crate) node: String,
    pub(crate) victims: Vec<(Arc<Pod>, Result<(), Error>)>,
}

/// Tells the victims why, and deletes them with their grace. Those that end already are left alone.
pub(crate) async fn evict(client: Client, eviction: Eviction) -> Evicted {
    let Eviction { preemptor, node, victims } = eviction;
    let living = victims.into_iter().filter(|victim| !victim.terminating);
    let deletions = living.map(|victim| {
        let (client, scheduler) = (client.clone(), preemptor.scheduler.clone());
        async move {
            let deleted = tokio::time::timeout(EVICTION_TIMEOUT, delete(&client, &victim, &scheduler)).await;
            let outcome =
                match deleted.unwrap_or_else(|late| Err(Error::internal("evict", victim.key(), late))) {
                    // Somebody was faster, or the name belongs to another pod by now.
                    Err(error) if error.is_not_found() || error.is_conflict() => Ok(()),
                    outcome => outcome,
                };
            (victim, outcome)
        }
    });
    let victims = stream::iter(deletions).buffer_unordered(AT_ONCE).collect().await;
    Evicted { preemptor, node, victims }
}

async fn delete(client: &Client, victim: &Pod, scheduler: &str) -> Result<(), Error> {
    let now = client::clock::time();
    let condition = json!({
        "type": "DisruptionTarget", "status": "True", "reason": PREEMPTED, "lastTransitionTime": now,
        "message": format!("{scheduler}: preempting to accommodate a higher priority pod"),
    });
    let patch = json!({"metadata": {"uid": victim.uid}, "status": {"conditions": [condition]}});
    client.patch::<KubePod>(&victim.namespace, &victim.name, "status", PatchType::Strategic, &patch).await?;
    client.delete::<KubePod>(&victim.namespace, &victim.name, &Deletion::of_uid(&victim.uid)).await
}
