//! Computes the number of disruptions that a budget allows. Performs no I/O.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use client::{clock::whole_seconds, refs};
use jiff::Timestamp;
use k8s_openapi::{
    api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetStatus},
    apimachinery::pkg::{
        apis::meta::v1::{Condition, Time},
        util::intstr::IntOrString,
    },
};

use crate::pods::{self, Pod, number};

/// How long to wait for a pod's deletion after its eviction was granted. Matches upstream.
pub(super) const DISRUPTION_MAX: Duration = Duration::from_secs(120);
/// Why the expected pod count can be unknown.
pub(super) const UNKNOWN_SCALE: &str = "the controller of a selected pod does not exist or has no scale";

/// Returns the status and the delay until the next pending disruption expires. `wanted` is the controllers'
/// total desired replicas, if known. `ages` has the age of each `disruptedPods` entry.
pub(super) fn plan(
    budget: &PodDisruptionBudget,
    selected: &[Arc<Pod>],
    wanted: Option<i32>,
    ages: &BTreeMap<String, Duration>,
    now: Timestamp,
) -> (PodDisruptionBudgetStatus, Option<Duration>) {
    let before = budget.status.clone().unwrap_or_default();
    let Some((expected, desired)) = expected_and_desired(budget, number(selected.len()), wanted) else {
        return (blocked(before, now), None);
    };
    let (disrupted, recheck) = pending_disruptions(before.disrupted_pods.unwrap_or_default(), selected, ages);
    let counts = |pod: &&Arc<Pod>| {
        let is_leaving =
            pod.metadata.deletion_timestamp.is_some() || disrupted.contains_key(refs::name(&***pod));
        pods::is_ready(pod) && !is_leaving
    };
    let healthy = number(selected.iter().filter(counts).count());
    let allowed = if expected == 0 { 0 } else { (healthy - desired).max(0) };
    let status = PodDisruptionBudgetStatus {
        current_healthy: Some(healthy),
        desired_healthy: Some(desired),
        expected_pods: Some(expected),
        disruptions_allowed: Some(allowed),
        disrupted_pods: Some(disrupted).filter(|d| !d.is_empty()),
        observed_generation: budget.metadata.generation,
        conditions: Some(conditions(before.conditions, budget.metadata.generation, Some(allowed), now)),
    };
    (status, recheck)
}

/// Returns the status of a budget whose expected pod count is unknown. It allows no disruptions, and keeps the
/// last counts and the generation that they belong to.
fn blocked(before: PodDisruptionBudgetStatus, now: Timestamp) -> PodDisruptionBudgetStatus {
    PodDisruptionBudgetStatus {
        disruptions_allowed: Some(0),
        current_healthy: before.current_healthy.or(Some(0)),
        desired_healthy: before.desired_healthy.or(Some(0)),
        expected_pods: before.expected_pods.or(Some(0)),
        conditions: Some(conditions(before.conditions, before.observed_generation, None, now)),
        ..before
    }
}

/// Returns the `disruptedPods` entries whose eviction was granted but whose pod has not been deleted yet.
fn pending_disruptions(
    before: BTreeMap<String, Time>,
    selected: &[Arc<Pod>],
    ages: &BTreeMap<String, Duration>,
) -> (BTreeMap<String, Time>, Option<Duration>) {
    let mut recheck = None;
    let mut left = BTreeMap::new();
    for (name, at) in before {
        let alive = selected.iter().any(|p| refs::name(&**p) == name && !refs::is_terminating(&**p));
        let wait = DISRUPTION_MAX.saturating_sub(ages.get(&name).copied().unwrap_or_default());
        if alive && !wait.is_zero() {
            recheck = Some(recheck.map_or(wait, |other: Duration| other.min(wait)));
            left.insert(name, at);
        }
    }
    (left, recheck)
}

/// Returns the expected pod count and the desired healthy count, if they are known.
fn expected_and_desired(
    budget: &PodDisruptionBudget,
    present: i32,
    wanted: Option<i32>,
) -> Option<(i32, i32)> {
    let spec = budget.spec.as_ref();
    if let Some(max_unavailable) = spec.and_then(|s| s.max_unavailable.as_ref()) {
        return wanted.map(|expected| {
            (expected, (expected - resolve_int_or_percent(max_unavailable, expected)).max(0))
        });
    }
    match spec.and_then(|s| s.min_available.as_ref()) {
        Some(IntOrString::Int(least)) => Some((present, *least)),
        Some(share) => wanted.map(|expected| (expected, resolve_int_or_percent(share, expected))),
        None => Some((0, 0)),
    }
}

fn resolve_int_or_percent(value: &IntOrString, total: i32) -> i32 {
    match value {
        IntOrString::Int(n) => *n,
        IntOrString::String(text) => {
            let percent = text.strip_suffix('%').and_then(|p| p.parse::<i64>().ok()).unwrap_or(0).max(0);
            i32::try_from((percent * i64::from(total)).unsigned_abs().div_ceil(100)).unwrap_or(i32::MAX)
        }
    }
}

fn conditions(
    all: Option<Vec<Condition>>,
    observed_generation: Option<i64>,
    allowed: Option<i32>,
    now: Timestamp,
) -> Vec<Condition> {
    let (status, reason, message) = match allowed {
        Some(1..) => ("True", "SufficientPods", ""),
        Some(_) => ("False", "InsufficientPods", ""),
        None => ("False", "SyncFailed", UNKNOWN_SCALE),
    };
    let mut all = all.unwrap_or_default();
    let known = all.iter().position(|c| c.type_ == "DisruptionAllowed").map(|i| all.remove(i));
    let since = known.filter(|c| c.status == status).map(|c| c.last_transition_time);
    all.push(Condition {
        type_: "DisruptionAllowed".to_owned(),
        status: status.to_owned(),
        reason: reason.to_owned(),
        message: message.to_owned(),
        observed_generation,
        last_transition_time: since.unwrap_or_else(|| whole_seconds(now)),
    });
    all
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn check(spec: Value, ready: usize, all: usize, wanted: Option<i32>) -> (i32, i32, i32) {
        let pod = |i: usize| {
            let ready = if i < ready { "True" } else { "False" };
            let status = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": ready}]});
            Arc::new(
                serde_json::from_value(json!({"metadata": {"name": format!("p{i}")}, "status": status}))
                    .unwrap(),
            )
        };
        let pods: Vec<Arc<Pod>> = (0..all).map(pod).collect();
        let budget = serde_json::from_value(json!({"metadata": {"generation": 1}, "spec": spec})).unwrap();
        let (status, _) = plan(&budget, &pods, wanted, &BTreeMap::new(), Timestamp::UNIX_EPOCH);
        (status.expected_pods.unwrap(), status.desired_healthy.unwrap(), status.disruptions_allowed.unwrap())
    }

    #[test]
    fn allowed_disruptions_equal_surplus_healthy_pods() {
        let cases = [
            (json!({"minAvailable": 2}), 3, 3, Some(3), (3, 2, 1)),
            (json!({"minAvailable": 2}), 2, 3, Some(3), (3, 2, 0)),
            (json!({"minAvailable": 2}), 3, 3, None, (3, 2, 1)),
            (json!({"minAvailable": "50%"}), 5, 5, Some(5), (5, 3, 2)),
            (json!({"maxUnavailable": 1}), 4, 4, Some(5), (5, 4, 0)),
            (json!({"maxUnavailable": "20%"}), 5, 5, Some(5), (5, 4, 1)),
            (json!({"maxUnavailable": 1}), 3, 3, None, (0, 0, 0)),
            (json!({}), 3, 3, None, (0, 0, 0)),
            (json!({"minAvailable": 0}), 0, 0, Some(0), (0, 0, 0)),
        ];
        for (spec, ready, all, wanted, expect) in cases {
            assert_eq!(check(spec.clone(), ready, all, wanted), expect, "{spec} {ready} of {all}");
        }
    }

    #[test]
    fn only_the_ready_condition_decides_whether_a_finished_pod_is_healthy() {
        let budget = serde_json::from_value(json!({"spec": {"minAvailable": 0}})).unwrap();
        let status = json!({"phase": "Succeeded", "conditions": [{"type": "Ready", "status": "True"}]});
        let pods = [Arc::new(serde_json::from_value(json!({"status": status})).unwrap())];
        let (status, _) = plan(&budget, &pods, None, &BTreeMap::new(), Timestamp::UNIX_EPOCH);
        assert_eq!(status.current_healthy, Some(1));
    }

    #[test]
    fn an_announced_disruption_counts_until_it_happens_or_takes_too_long() {
        let budget: PodDisruptionBudget = serde_json::from_value(json!({
            "spec": {"minAvailable": 0},
            "status": {"disruptedPods": {"p": "1970-01-01T00:00:00Z", "gone": "1970-01-01T00:00:00Z"}}
        }))
        .unwrap();
        let conditions = json!([{"type": "Ready", "status": "True"}]);
        let pod =
            json!({"metadata": {"name": "p"}, "status": {"phase": "Running", "conditions": conditions}});
        let pods = [Arc::new(serde_json::from_value(pod).unwrap())];
        // The local clock is an hour ahead of the clock that timestamped the entries.
        let now = Timestamp::from_second(3600).unwrap();
        let at =
            |age_s| plan(&budget, &pods, None, &[("p".to_owned(), Duration::from_secs(age_s))].into(), now);
        let (early, recheck) = at(20);
        assert_eq!((early.current_healthy, recheck), (Some(0), Some(Duration::from_secs(100))));
        assert_eq!(early.disrupted_pods.unwrap().len(), 1);
        assert_eq!(at(120).0.current_healthy, Some(1));
    }
}
