//! Taint-based eviction.
//!
//! Decides which pods to evict from a tainted node, and when. Performs no I/O.

use std::{sync::Arc, time::Duration};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Taint};

use super::taints::NO_EXECUTE;
use crate::pods::Pod;

/// The evictions for one node.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Evictions {
    /// The pods to evict immediately.
    pub(super) now: Vec<Arc<Pod>>,
    /// The delay until the next eviction.
    pub(super) next: Option<Duration>,
}

/// Checks each pod's tolerations against the node's NoExecute taints. Pods for which `is_replaced` returns
/// true are evicted without waiting for their tolerations to expire.
pub(super) fn plan(
    node: &Node,
    pods: &[Arc<Pod>],
    now: Timestamp,
    is_replaced: impl Fn(&Pod) -> bool,
) -> Evictions {
    let taints: Vec<&Taint> =
        node.spec.iter().flat_map(|s| s.taints.iter().flatten()).filter(|t| t.effect == NO_EXECUTE).collect();
    let mut evictions = Evictions::default();
    if taints.is_empty() {
        return evictions;
    }
    for pod in pods.iter().filter(|p| p.metadata.deletion_timestamp.is_none()) {
        match seconds_until_eviction(pod, &taints, now) {
            None => {}
            Some(seconds) if seconds <= 0 || is_replaced(pod) => evictions.now.push(pod.clone()),
            Some(seconds) => {
                let wait = Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
                evictions.next = Some(evictions.next.map_or(wait, |next| next.min(wait)));
            }
        }
    }
    evictions
}

/// Returns the seconds until the pod's eviction, or `None` if it tolerates the taints indefinitely.
fn seconds_until_eviction(pod: &Pod, taints: &[&Taint], now: Timestamp) -> Option<i64> {
    let tolerations = pod.spec.as_ref().and_then(|s| s.tolerations.as_deref()).unwrap_or(&[]);
    let mut soonest: Option<i64> = None;
    for taint in taints {
        let mut fitting = tolerations.iter().filter(|t| client::taints::matches(t, taint)).peekable();
        if fitting.peek().is_none() {
            return Some(0);
        }
        // The shortest toleration applies. Tolerations without `tolerationSeconds` set no deadline.
        let Some(seconds) = fitting.filter_map(|t| t.toleration_seconds).min() else { continue };
        let since = taint.time_added.as_ref().map_or(now, |t| t.0);
        let left = (since.as_second() - now.as_second()).saturating_add(seconds.max(0));
        soonest = Some(soonest.map_or(left, |s| s.min(left)));
    }
    soonest
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn check(tolerations: Value) -> Option<i64> {
        let pod: Pod =
            serde_json::from_value(json!({"spec": {"containers": [], "tolerations": tolerations}})).unwrap();
        let taint = |key: &str, added: &str| {
            serde_json::from_value::<Taint>(json!({"key": key, "effect": "NoExecute", "timeAdded": added}))
                .unwrap()
        };
        let taints = [taint("a", "2026-01-01T00:00:00Z"), taint("b", "2026-01-01T00:00:10Z")];
        let now = "2026-01-01T00:01:00Z".parse().unwrap();
        seconds_until_eviction(&pod, &taints.iter().collect::<Vec<_>>(), now)
    }

    #[test]
    fn a_pod_stays_as_long_as_it_tolerates_every_taint() {
        let exists = |key: &str, seconds: Value| json!({"key": key, "operator": "Exists", "tolerationSeconds": seconds});
        let cases = [
            (json!([]), Some(0)),
            (json!([exists("a", Value::Null)]), Some(0)),
            (json!([exists("a", Value::Null), exists("b", Value::Null)]), None),
            (json!([exists("a", json!(300)), exists("b", json!(100))]), Some(50)),
            (json!([exists("", json!(30))]), Some(-30)),
            (json!([exists("", json!(i64::MAX))]), Some(i64::MAX - 60)),
            (json!([{"operator": "Exists"}]), None),
            (json!([{"key": "a", "value": "x"}, exists("b", Value::Null)]), Some(0)),
            (json!([{"operator": "Exists", "effect": "NoSchedule"}]), Some(0)),
        ];
        for (tolerations, expect) in cases {
            assert_eq!(check(tolerations.clone()), expect, "{tolerations}");
        }
    }
}
