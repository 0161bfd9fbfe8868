//! Decides which pods to create or delete, and computes the status. Performs no I/O.

use std::{collections::HashMap, sync::Arc, time::Duration};

use client::labels;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{ReplicaSet, ReplicaSetStatus};

use super::rank;
use crate::{
    limits,
    pods::{self, Pod, number},
};

/// The scaling action for a ReplicaSet.
#[derive(Debug, PartialEq)]
pub(super) enum Action {
    /// The pod count is correct.
    Keep,
    /// Create this many pods.
    Create(usize),
    /// Pods are missing, but nodes keep rejecting them. Plan again after this delay.
    BackOff(Duration),
    /// Delete these pods.
    Delete(Vec<Arc<Pod>>),
}

/// Compares the active pods with the desired count. `neighbors` returns the number of related pods per node,
/// so that deletion prefers nodes with more of them.
pub(super) fn plan(
    set: &ReplicaSet,
    pods: &[Arc<Pod>],
    neighbors: impl FnOnce() -> HashMap<String, usize>,
    now: Timestamp,
) -> Action {
    if set.metadata.deletion_timestamp.is_some() {
        return Action::Keep;
    }
    let active: Vec<Arc<Pod>> = pods.iter().filter(|p| pods::is_active(p)).cloned().collect();
    let wanted = desired_replicas(set);
    if active.len() < wanted {
        let missing = (wanted - active.len()).min(limits::BURST_PODS);
        return backoff(pods, missing, now).map_or(Action::Create(missing), Action::BackOff);
    }
    let surplus = (active.len() - wanted).min(limits::BURST_PODS);
    if surplus == 0 {
        Action::Keep
    } else {
        Action::Delete(rank::pods_to_delete(active, &neighbors(), surplus, now))
    }
}

/// Returns the delay before pods that a node rejected or evicted are replaced. The first replacement
/// is immediate, and the delay then doubles. Otherwise, a node that is shutting down or under pressure would
/// cause a flood of failed pods.
fn backoff(pods: &[Arc<Pod>], missing: usize, now: Timestamp) -> Option<Duration> {
    // A pod that was terminated by a node shutdown had been running normally.
    let failed =
        pods.iter().filter(|pod| pods::failure_reason(pod).is_some_and(|reason| reason != "Terminated"));
    let created = failed.filter_map(|pod| pod.metadata.creation_timestamp.as_ref());
    let ages = created.map(|at| now.duration_since(at.0).unsigned_abs());
    let ages: Vec<Duration> = ages.filter(|age| *age < limits::REJECTED_PODS_WINDOW).collect();
    let rounds = u32::try_from(ages.len() / missing).unwrap_or(u32::MAX);
    let delay = limits::REJECTED_PODS_BACKOFF.delay(rounds).saturating_sub(ages.into_iter().min()?);
    (rounds > 1 && !delay.is_zero()).then_some(delay)
}

/// Returns the desired replica count.
pub(super) fn desired_replicas(set: &ReplicaSet) -> usize {
    let replicas = set.spec.replicas.unwrap_or(1);
    usize::try_from(replicas).unwrap_or(0)
}

/// Computes the status from the pods, preserving the conditions.
pub(super) fn status(set: &ReplicaSet, pods: &[Arc<Pod>], now: Timestamp) -> ReplicaSetStatus {
    let min_ready = min_ready_seconds(set);
    let template = set.spec.template.as_ref();
    let template_labels = template.and_then(|t| t.metadata.as_ref()).and_then(|m| m.labels.as_ref());
    let active: Vec<&Arc<Pod>> = pods.iter().filter(|p| pods::is_active(p)).collect();
    let count = |test: &dyn Fn(&Pod) -> bool| number(active.iter().filter(|p| test(p)).count());
    ReplicaSetStatus {
        replicas: number(active.len()),
        fully_labeled_replicas: Some(count(&|p| labels::matches_map(template_labels, p.labels()))),
        ready_replicas: Some(count(&pods::is_ready)),
        available_replicas: Some(count(&|p| pods::is_available(p, min_ready, now))),
        terminating_replicas: Some(number(pods.iter().filter(|p| pods::is_terminating(p)).count())),
        observed_generation: set.metadata.generation,
        conditions: set.status.as_ref().and_then(|s| s.conditions.clone()),
    }
}

/// Returns the time until the next ready pod becomes available.
pub(super) fn recheck(set: &ReplicaSet, pods: &[Arc<Pod>], now: Timestamp) -> Option<Duration> {
    let min_ready = min_ready_seconds(set);
    let waits = pods.iter().filter(|p| pods::is_active(p) && !pods::is_available(p, min_ready, now));
    let seconds = waits.filter_map(|p| pods::available_in_seconds(p, min_ready, now)).min()?;
    Some(Duration::from_secs(u64::try_from(seconds).unwrap_or(0).max(1)))
}

fn min_ready_seconds(set: &ReplicaSet) -> i32 {
    set.spec.min_ready_seconds.unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn set(replicas: i32, min_ready: i32) -> ReplicaSet {
        serde_json::from_value(json!({
            "metadata": {"name": "s", "uid": "u", "generation": 3},
            "spec": {"replicas": replicas, "minReadySeconds": min_ready, "selector": {"matchLabels": {"a": "b"}},
                     "template": {"metadata": {"labels": {"a": "b"}}}}
        }))
        .unwrap()
    }

    fn pod(name: &str, ready: Option<&str>, extra: Value) -> Arc<Pod> {
        let mut pod = json!({
            "metadata": {"name": name, "uid": name, "labels": {"a": "b"}},
            "spec": {"nodeName": "n", "containers": []},
            "status": {"phase": "Running"}
        });
        if let Some(since) = ready {
            pod["status"]["conditions"] =
                json!([{"type": "Ready", "status": "True", "lastTransitionTime": since}]);
        }
        for (path, value) in extra.as_object().into_iter().flatten() {
            *pod.pointer_mut(path).unwrap() = value.clone();
        }
        Arc::new(serde_json::from_value(pod).unwrap())
    }

    fn now() -> Timestamp {
        "2026-01-01T00:01:00Z".parse().unwrap()
    }

    #[test]
    fn the_difference_is_created_or_deleted() {
        let old = Some("2026-01-01T00:00:00Z");
        let pods = [
            pod("a", old, json!({})),
            pod("b", None, json!({})),
            pod("c", None, json!({"/status/phase": "Failed"})),
        ];
        let plan = |n| plan(&set(n, 0), &pods, HashMap::new, now());
        assert_eq!(plan(2), Action::Keep);
        assert_eq!(plan(5), Action::Create(3));
        assert_eq!(plan(100_000), Action::Create(limits::BURST_PODS));
        assert_eq!(plan(1), Action::Delete(vec![pods[1].clone()]));
    }

    #[test]
    fn status_counts_active_ready_and_available_pods() {
        let pods = [
            pod("a", Some("2026-01-01T00:00:00Z"), json!({})),
            pod("b", Some("2026-01-01T00:00:55Z"), json!({})),
            pod("c", None, json!({"/metadata/labels": {"a": "b", "c": "d"}})),
            pod("d", None, json!({"/status/phase": "Succeeded"})),
        ];
        let status = status(&set(3, 30), &pods, now());
        let counts = (
            status.replicas,
            status.fully_labeled_replicas,
            status.ready_replicas,
            status.available_replicas,
        );
        assert_eq!(counts, (3, Some(3), Some(2), Some(1)));
        assert_eq!(status.observed_generation, Some(3));
        assert_eq!(recheck(&set(3, 30), &pods, now()), Some(Duration::from_secs(25)));
        assert_eq!(recheck(&set(3, 0), &pods, now()), None);
    }

    #[test]
    fn replacements_of_rejected_pods_back_off() {
        let wait = |seconds| Action::BackOff(Duration::from_secs(seconds));
        for (replicas, reason, count, age_s, expected) in [
            (1, "NodeShutdown", 1, 0, Action::Create(1)),
            (1, "NodeShutdown", 2, 0, wait(2)),
            (1, "Evicted", 4, 3, wait(5)),
            (1, "Evicted", 4, 8, Action::Create(1)),
            (1, "OutOfcpu", 100, 0, wait(32)),
            (4, "NodeShutdown", 4, 0, Action::Create(4)),
            (1, "Terminated", 4, 0, Action::Create(1)),
        ] {
            let metadata = json!({"creationTimestamp": (now() - Duration::from_secs(age_s)).to_string()});
            let failed = pod(
                "a",
                None,
                json!({"/metadata": metadata, "/status": {"phase": "Failed", "reason": reason}}),
            );
            assert_eq!(plan(&set(replicas, 0), &vec![failed; count], HashMap::new, now()), expected);
        }
    }
}
