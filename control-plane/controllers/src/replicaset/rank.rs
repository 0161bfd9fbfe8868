//! Scale-down order.
//!
//! Ranks pods so that the least valuable are deleted first. Matches upstream.

use std::{cmp::Ordering, cmp::Reverse, collections::HashMap, sync::Arc};

use jiff::Timestamp;

use crate::pods::{self, Pod};

const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";

/// Returns the `count` pods to delete first.
pub(super) fn pods_to_delete(
    mut candidates: Vec<Arc<Pod>>,
    neighbors: &HashMap<String, usize>,
    count: usize,
    now: Timestamp,
) -> Vec<Arc<Pod>> {
    candidates.sort_by(|a, b| compare(a, b, neighbors, now));
    candidates.truncate(count);
    candidates
}

fn compare(a: &Pod, b: &Pod, neighbors: &HashMap<String, usize>, now: Timestamp) -> Ordering {
    let crowd = |pod: &Pod| neighbors.get(pods::node_name(pod)).copied().unwrap_or(0);
    let standing = |pod: &Pod| {
        (
            !pods::node_name(pod).is_empty(),
            phase_rank(pod),
            pods::is_ready(pod),
            deletion_cost(pod),
            Reverse(crowd(pod)),
        )
    };
    // Prefer deleting pods that became ready more recently, restarted more often, or are newer.
    // Similar ages count as equal, and the random UID breaks the tie. The newest pods are often the ones that
    // restored the spread across zones after an outage.
    let magnitude = |since: Option<Timestamp>| now.duration_since(since?).as_nanos().checked_ilog2();
    let record = |pod: &Pod| {
        let created = pod.metadata.creation_timestamp.as_ref().map(|t| t.0);
        (magnitude(pods::ready_since(pod)), Reverse(pods::restarts_max(pod)), magnitude(created))
    };
    standing(a)
        .cmp(&standing(b))
        .then_with(|| (record(a), &a.metadata.uid).cmp(&(record(b), &b.metadata.uid)))
}

fn phase_rank(pod: &Pod) -> u8 {
    match pods::phase(pod) {
        "Running" => 2,
        "Unknown" => 1,
        _ => 0,
    }
}

fn deletion_cost(pod: &Pod) -> i32 {
    let cost = pod.annotation(DELETION_COST);
    cost.and_then(|c| c.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn order(pods: &[(&str, Value)]) -> Vec<String> {
        let pods: Vec<Arc<Pod>> = pods
            .iter()
            .map(|(name, pod)| {
                let mut pod = pod.clone();
                pod["metadata"]["name"] = json!(name);
                Arc::new(serde_json::from_value(pod).unwrap())
            })
            .collect();
        let neighbors = HashMap::from([("crowded".to_owned(), 3), ("lonely".to_owned(), 1)]);
        let count = pods.len();
        let sorted = pods_to_delete(pods, &neighbors, count, "2026-01-02T00:00:00Z".parse().unwrap());
        sorted.iter().map(|p| p.metadata.name.clone().unwrap()).collect()
    }

    fn running(node: &str, ready: Option<&str>, cost: &str, created: &str) -> Value {
        let conditions = ready.map(|t| json!([{"type": "Ready", "status": "True", "lastTransitionTime": t}]));
        json!({
            "metadata": {"annotations": {DELETION_COST: cost}, "creationTimestamp": created},
            "spec": {"nodeName": node, "containers": []},
            "status": {"phase": "Running", "conditions": conditions}
        })
    }

    #[test]
    fn the_least_useful_pod_is_deleted_first() {
        let (early, late) = ("2026-01-01T00:00:00Z", "2026-01-01T10:00:00Z");
        let pods = [
            ("7 old", running("lonely", Some(early), "0", early)),
            ("6 young", running("lonely", Some(early), "0", late)),
            ("5 just ready", running("lonely", Some(late), "0", early)),
            ("4 crowded", running("crowded", Some(early), "0", early)),
            ("3 cheap", running("lonely", Some(early), "-5", early)),
            ("2 not ready", running("lonely", None, "0", early)),
            (
                "1 pending",
                json!({"metadata": {}, "spec": {"nodeName": "n", "containers": []}, "status": {"phase": "Pending"}}),
            ),
            ("0 unbound", json!({"metadata": {}, "status": {"phase": "Pending"}})),
        ];
        let names: String = order(&pods).iter().map(|n| n[..1].to_owned()).collect();
        assert_eq!(names, "01234567");
    }

    #[test]
    fn pods_of_similar_age_are_ranked_by_sidecar_restarts_and_then_randomly() {
        let pod = |uid: &str, since: &str, restarts: i32| {
            let mut pod = running("lonely", Some(since), "0", since);
            pod["metadata"]["uid"] = json!(uid);
            pod["spec"]["initContainers"] = json!([{"name": "proxy", "restartPolicy": "Always"}]);
            pod["status"]["initContainerStatuses"] = json!([{"name": "proxy", "restartCount": restarts}]);
            pod
        };
        let (early, late) = ("2026-01-01T00:00:00Z", "2026-01-01T00:10:00Z");
        let pods = [("2", pod("b", late, 0)), ("1", pod("a", early, 0)), ("0", pod("c", early, 1))];
        assert_eq!(order(&pods).concat(), "012");
    }
}
