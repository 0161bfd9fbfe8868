//! Taint-based eviction.
//!
//! Decides which pods to evict from a tainted node, and when. Performs no I/O.
//!
//! As in Kubernetes, a toleration counts from when the controller first sees the pod on the tainted node, and
//! a taint's `timeAdded` is ignored. The deadlines are not stored, so a new leader starts them again.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use client::refs;
use k8s_openapi::api::core::v1::{ObjectReference, Taint};
use tokio::time::Instant;

use crate::pods::{self, Pod};

/// The reason of an evicted pod's `DisruptionTarget` condition.
pub(super) const REASON: &str = "DeletionByTaintManager";

/// When the tolerations of one node's pods expire, by pod UID.
pub(super) type Deadlines = BTreeMap<String, (Instant, ObjectReference)>;

/// The evictions for one node.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Evictions {
    /// The pods to evict immediately.
    pub(super) now: Vec<Arc<Pod>>,
    /// The pods that no longer wait for their deadline.
    pub(super) canceled: Vec<ObjectReference>,
    /// The delay until the next eviction.
    pub(super) next: Option<Duration>,
    /// The deadlines to pass to the node's next plan.
    pub(super) deadlines: Deadlines,
}

/// Checks each pod's tolerations against the node's NoExecute `taints`. Pods for which `is_replaced` returns
/// true are evicted without waiting for their tolerations to expire.
///
/// A deadline in `previous` never moves, even if the taints or `tolerationSeconds` change, so a node that
/// alternates between `not-ready` and `unreachable` still loses its pods. The deadline is canceled once the
/// pod may stay indefinitely.
pub(super) fn plan(
    taints: &[&Taint],
    pods: &[Arc<Pod>],
    previous: &Deadlines,
    now: Instant,
    is_replaced: impl Fn(&Pod) -> bool,
) -> Evictions {
    let mut evictions = Evictions::default();
    let mut canceled: BTreeMap<&str, _> = previous.iter().map(|(uid, entry)| (uid.as_str(), entry)).collect();
    for pod in pods {
        let uid = refs::uid(&**pod);
        if refs::is_terminating(&**pod) && is_marked(pod) {
            canceled.remove(uid);
            continue;
        }
        let Some(periods) = toleration_periods(pod, taints) else {
            evictions.now.push(pod.clone());
            continue;
        };
        let Some(fresh) = periods.into_iter().min().and_then(|period| now.checked_add(period)) else {
            continue;
        };
        let deadline = canceled.remove(uid).map_or(fresh, |(deadline, _)| *deadline);
        evictions.deadlines.insert(uid.to_owned(), (deadline, refs::object_reference(&**pod)));
        if deadline <= now || is_replaced(pod) {
            evictions.now.push(pod.clone());
        } else {
            let wait = deadline - now;
            evictions.next = Some(evictions.next.map_or(wait, |next| next.min(wait)));
        }
    }
    let pending = canceled.into_values().filter(|(deadline, _)| *deadline > now);
    evictions.canceled = pending.map(|(_, pod)| pod.clone()).collect();
    evictions
}

/// Returns whether the pod has the condition that an eviction adds.
pub(super) fn is_marked(pod: &Pod) -> bool {
    pods::condition(pod, "DisruptionTarget")
        .is_some_and(|condition| condition.status == "True" && condition.reason.as_deref() == Some(REASON))
}

/// Returns the period of each taint that the pod tolerates for a limited time, or `None` if the pod does not
/// tolerate all taints. Only the first toleration that matches a taint applies.
fn toleration_periods(pod: &Pod, taints: &[&Taint]) -> Option<Vec<Duration>> {
    let tolerations = pod.spec.as_ref().and_then(|s| s.tolerations.as_deref()).unwrap_or(&[]);
    let mut periods = Vec::new();
    for taint in taints {
        let seconds = tolerations.iter().find(|t| client::taints::matches(t, taint))?.toleration_seconds;
        periods.extend(seconds.map(|seconds| Duration::from_secs(u64::try_from(seconds).unwrap_or(0))));
    }
    Some(periods)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Plans one step every ten seconds, each with the given taint keys and tolerations. Returns the seconds
    /// that the pod has left at the last step.
    fn check(steps: &[(&str, Value)]) -> Option<u64> {
        let (mut now, mut evictions) = (Instant::now(), Evictions::default());
        for (keys, tolerations) in steps {
            let pod =
                json!({"metadata": {"uid": "u"}, "spec": {"containers": [], "tolerations": tolerations}});
            let pods = [Arc::new(serde_json::from_value::<Pod>(pod).unwrap())];
            let taint = |key: char| {
                let taint = json!({"key": key, "effect": "NoExecute", "timeAdded": "2020-01-01T00:00:00Z"});
                serde_json::from_value::<Taint>(taint).unwrap()
            };
            let taints: Vec<Taint> = keys.chars().map(taint).collect();
            evictions = plan(&taints.iter().collect::<Vec<_>>(), &pods, &evictions.deadlines, now, |_| false);
            now += Duration::from_secs(10);
        }
        if evictions.now.is_empty() { evictions.next.map(|wait| wait.as_secs()) } else { Some(0) }
    }

    fn exists(key: &str, seconds: Option<i64>) -> Value {
        json!({"key": key, "operator": "Exists", "tolerationSeconds": seconds})
    }

    #[test]
    fn a_pod_stays_as_long_as_it_tolerates_every_taint() {
        let cases = [
            (json!([]), Some(0)),
            (json!([exists("a", None)]), Some(0)),
            (json!([exists("a", None), exists("b", None)]), None),
            (json!([exists("a", Some(300)), exists("b", Some(100))]), Some(100)),
            (json!([exists("", Some(30))]), Some(30)),
            (json!([exists("", Some(-1))]), Some(0)),
            (json!([exists("", Some(i64::MAX))]), None),
            (json!([exists("", Some(300)), exists("a", Some(30))]), Some(300)),
            (json!([exists("", None), exists("a", Some(30))]), None),
            (json!([{"operator": "Exists"}]), None),
            (json!([{"key": "a", "value": "x"}, exists("b", None)]), Some(0)),
            (json!([{"operator": "Exists", "effect": "NoSchedule"}]), Some(0)),
        ];
        for (tolerations, expect) in cases {
            assert_eq!(check(&[("ab", tolerations.clone())]), expect, "{tolerations}");
        }
    }

    #[test]
    fn a_deadline_does_not_move_until_it_is_canceled() {
        let any = |seconds: i64| json!([exists("", Some(seconds))]);
        let only_a = json!([exists("a", Some(60))]);
        let b_forever = json!([exists("a", Some(60)), exists("b", None)]);
        let cases = [
            (vec![("a", any(60)), ("a", any(60))], Some(50)),
            (vec![("a", any(10)), ("a", any(10))], Some(0)),
            (vec![("a", any(60)), ("b", any(60))], Some(50)),
            (vec![("a", any(60)), ("a", any(600))], Some(50)),
            (vec![("a", any(60)), ("a", any(5))], Some(50)),
            (vec![("a", only_a.clone()), ("ab", only_a)], Some(0)),
            (vec![("a", any(60)), ("", any(60)), ("a", any(60))], Some(60)),
            (vec![("a", b_forever.clone()), ("b", b_forever.clone()), ("ab", b_forever)], Some(60)),
        ];
        for (steps, expect) in cases {
            assert_eq!(check(&steps), expect, "{steps:?}");
        }
    }
}
