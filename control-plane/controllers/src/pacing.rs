//! Which changes may wait a moment, so that one write reports many.
//!
//! While the pods of a workload start or stop, each of their steps would rewrite the status of the ReplicaSet and of the
//! Deployment, an EndpointSlice and the Endpoints. Such steps are collected for [`limits::PROGRESS_DELAY`]. The step
//! with which the last pod is through does not wait, and neither does the loss of a pod.

use client::{
    Informer, ObjectKey, Queue,
    informer::{Cached, Change},
    refs,
};

use crate::{
    limits,
    pods::{self, Pod},
};

/// Puts the keys that the change of a pod concerns into a queue. Until the first pass it does nothing: each object of the
/// controller's own kind is waiting for one anyway, and the first list has all pods of the cluster.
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

/// Puts the keys of changed workloads into their controller's queue. A new status is nearly always the controller's own.
/// A pass for it would write the next one at once, for as long as pods change.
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

/// Puts a key into a queue, after a moment if it may wait. Nothing waits before the first pass: the keys of the first list would come
/// back as changes, and real changes would queue behind them.
pub(crate) fn add(queue: &Queue<ObjectKey>, key: ObjectKey, may_wait: bool) {
    if may_wait && queue.metrics().started > 0 {
        queue.add_after(key, limits::PROGRESS_DELAY);
    } else {
        queue.add(key);
    }
}

/// Whether the pod only went on with its start, or with its end.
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
