//! Deletes preemption victims.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use client::{Client, Error, typed::DeleteParams};
use futures::{StreamExt, stream};
use k8s_openapi::api::core::v1::{Pod as KubePod, PodCondition};
use serde_json::json;

use crate::{
    limits::EVICTION_TIMEOUT,
    pod::{PREEMPTED, Pod},
    report::patch_status,
};

/// Maximum concurrent deletions per preemptor.
const CONCURRENT_DELETES_MAX: usize = 16;

/// A preemptor and its victims, the most important first.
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
    /// The victims that were not tried, because the deletion of another one failed.
    pub(crate) spared: Vec<Arc<Pod>>,
}

/// Sets the `DisruptionTarget` condition on each victim and deletes it gracefully. Skips pods that are
/// already terminating. Stops at the first failure, because the preemptor then cannot fit.
pub(crate) async fn evict(client: Client, eviction: Eviction) -> Evicted {
    let Eviction { preemptor, node, mut victims } = eviction;
    victims.retain(|victim| !victim.terminating);
    // As upstream, the last victim is deleted only after all others.
    let last = victims.split_off(victims.len().saturating_sub(1));
    let (mut tried, mut spared, has_failed) = (Vec::new(), Vec::new(), AtomicBool::new(false));
    for group in [victims, last] {
        let (client, scheduler, has_failed) = (&client, preemptor.scheduler.as_str(), &has_failed);
        let mut deletions = Vec::new();
        for victim in group {
            deletions.push(async move {
                if has_failed.load(Ordering::Relaxed) {
                    return (victim, None);
                }
                let deleted =
                    tokio::time::timeout(EVICTION_TIMEOUT, delete(client, &victim, scheduler)).await;
                let outcome =
                    deleted.unwrap_or_else(|late| Err(Error::internal("evict", victim.key(), late)));
                has_failed.fetch_or(outcome.as_ref().is_err_and(|error| !is_gone(error)), Ordering::Relaxed);
                (victim, Some(outcome))
            });
        }
        let mut outcomes = stream::iter(deletions).buffer_unordered(CONCURRENT_DELETES_MAX);
        while let Some((victim, outcome)) = outcomes.next().await {
            match outcome {
                None => spared.push(victim),
                Some(Err(error)) if is_gone(&error) => {}
                Some(outcome) => tried.push((victim, outcome)),
            }
        }
    }
    Evicted { preemptor, node, victims: tried, spared }
}

/// Whether the pod was already deleted, or replaced by another with the same name.
fn is_gone(error: &Error) -> bool {
    error.is_not_found() || error.is_conflict()
}

async fn delete(client: &Client, victim: &Pod, scheduler: &str) -> Result<(), Error> {
    let before = victim.disruption.as_deref();
    let since = before.and_then(|before| before.last_transition_time.clone());
    let condition = PodCondition {
        type_: "DisruptionTarget".to_owned(),
        status: "True".to_owned(),
        reason: Some(PREEMPTED.to_owned()),
        message: Some(format!("{scheduler}: preempting to accommodate a higher priority pod")),
        observed_generation: victim.generation,
        last_transition_time: Some(since.unwrap_or_else(client::clock::time)),
        last_probe_time: None,
    };
    if before != Some(&condition) {
        let patch = json!({"metadata": {"uid": victim.uid}, "status": {"conditions": [condition]}});
        patch_status(client, victim, &patch).await?;
    }
    client
        .namespaced::<KubePod>(&victim.namespace)
        .delete_with(&victim.name, &DeleteParams::of_uid(&victim.uid))
        .await
}
