//! Delays non-urgent changes, so that they are batched into one write.
//!
//! While a workload's pods start or stop, each pod update would rewrite the ReplicaSet and Deployment
//! statuses, an EndpointSlice and the Endpoints. Such updates are batched for [`limits::PROGRESS_DELAY`]. The
//! last pod's final transition and the loss of a pod are never delayed.

use client::{
    Informer, ObjectKey, Queue,
    informer::{Cached, Change},
    refs,
};

use crate::{
    limits,
    pods::{self, Pod},
};

/// Enqueues the keys affected by each pod change. Ignores changes before the first reconcile: all workloads
/// are already queued, and the initial list contains every pod in the cluster.
pub(crate) fn enqueue_pods(
    informer: &Informer<Pod>,
    queue: &Queue<ObjectKey>,
    keys: impl Fn(&Change<Pod>) -> Vec<ObjectKey> + Send + Sync + 'static,
) {
    let (all, queue) = (informer.clone(), queue.clone());
    informer.on_later_change(move |change| {
        let keys = if queue.metrics().started == 0 { Vec::new() } else { keys(change) };
        if keys.is_empty() {
            return;
        }
        let owner = refs::controller_of(&change.object().metadata);
        let more_follow = owner.is_some_and(|owner| all.index_len(pods::IN_TRANSITION, &owner.uid) > 0);
        let may_wait = more_follow && is_progress(change);
        keys.into_iter().for_each(|key| add(&queue, key, may_wait));
    });
}

/// Enqueues changed workloads. Status updates are delayed, because they are nearly always the controller's
/// own, and reconciling immediately would write statuses back to back while pods change.
pub(crate) fn enqueue_workloads<K: Cached>(informer: &Informer<K>, queue: &Queue<ObjectKey>) {
    let queue = queue.clone();
    informer.on_change(move |change| {
        let [old, new] = [&change.old, &change.new].map(|state| {
            let meta = state.as_deref()?.meta();
            Some((&meta.uid, meta.generation, &meta.deletion_timestamp))
        });
        add(&queue, change.key(), old == new);
    });
}

/// Enqueues a key, with a delay if `may_wait` is set. Keys are never delayed before the first reconcile.
/// Otherwise, keys from the initial list would arrive late, be treated as new changes, and be processed ahead
/// of real changes.
pub(crate) fn add(queue: &Queue<ObjectKey>, key: ObjectKey, may_wait: bool) {
    if may_wait && queue.metrics().started > 0 {
        queue.add_after(key, limits::PROGRESS_DELAY);
    } else {
        queue.add(key);
    }
}

/// Returns whether the change is a routine step in the pod's startup or termination.
fn is_progress(change: &Change<Pod>) -> bool {
    match (change.old.as_deref(), change.new.as_deref()) {
        (None, new) => new.is_some_and(pods::is_active),
        (Some(old), None) => refs::is_terminating(old),
        (Some(old), Some(new)) => {
            let starts = pods::is_active(new) && !pods::is_ready(old);
            old.metadata.uid == new.metadata.uid
                && old.metadata.owner_references == new.metadata.owner_references
                && old.labels() == new.labels()
                && (starts || refs::is_terminating(old))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_key_waits_only_after_the_first_pass_has_begun() {
        let queue = Queue::default();
        add(&queue, ObjectKey::new("ns", "listed"), true);
        assert_eq!(queue.metrics().depth, 1);
        queue.next().await;
        add(&queue, ObjectKey::new("ns", "changed"), true);
        assert_eq!(queue.metrics().depth, 0);
    }

    #[test]
    fn the_loss_of_a_pod_never_waits() {
        let pod = |state: &str| {
            let ready = json!([{"type": "Ready", "status": if state == "ready" { "True" } else { "False" }}]);
            let deleted = (state == "terminating").then_some("2026-01-01T00:00:00Z");
            let pod = json!({
                "metadata": {"labels": {"relabeled": (state == "relabeled").to_string()}, "deletionTimestamp": deleted},
                "status": {"phase": if state == "failed" { "Failed" } else { "Running" }, "conditions": ready},
            });
            (state != "absent").then(|| Arc::new(serde_json::from_value::<Pod>(pod).unwrap()))
        };
        for (old, new, may_wait) in [
            ("absent", "unready", true),
            ("unready", "ready", true),
            ("terminating", "absent", true),
            ("ready", "unready", false),
            ("ready", "terminating", false),
            ("ready", "absent", false),
            ("unready", "failed", false),
            ("unready", "relabeled", false),
        ] {
            assert_eq!(is_progress(&Change { old: pod(old), new: pod(new) }), may_wait, "{old} to {new}");
        }
    }
}
