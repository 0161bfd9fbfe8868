//! Chooses the pods that make room for a static or system-critical pod. Pure.
//!
//! As with the kubelet, Guaranteed pods are spared if possible, then Burstable ones. Within a class, few
//! large pods are preferred to many small ones.

use std::collections::BTreeMap;

use super::{
    fit::{Footprint, Quantities},
    resources::Qos,
};

/// The pods to preempt.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Victims {
    /// The pods' UIDs. Empty if there is room already.
    pub uids: Vec<String>,
    /// The first insufficient resource.
    pub resource: String,
}

/// Returns the UIDs of pods that together free the `missing` resources, or `None` if there is no such set.
pub(super) fn choose(
    critical: &Footprint,
    others: &BTreeMap<&str, Footprint>,
    missing: &Quantities,
) -> Option<Vec<String>> {
    let outranks = |other: &Footprint| critical.priority.zip(other.priority).is_some_and(|(a, b)| a > b);
    let mut rest: Vec<(&str, &Footprint)> = others.iter().map(|(uid, other)| (*uid, other)).collect();
    rest.retain(|(_, other)| !other.is_critical || outranks(other));
    let mut victims: Vec<(&str, &Footprint)> = Vec::new();
    for class in [Qos::Guaranteed, Qos::Burstable, Qos::BestEffort] {
        let mut candidates = rest.clone();
        candidates.retain(|(_, other)| other.qos == class);
        rest.retain(|(_, other)| other.qos != class);
        // This class has to free only what all lower classes together cannot.
        let mut needed =
            victims.iter().chain(&rest).fold(missing.clone(), |left, (_, pod)| without(left, pod));
        while !needed.is_empty() {
            let cost = |pod: &Footprint| (distance(&needed, pod), pod.request("memory"), pod.request("cpu"));
            let best = (0..candidates.len()).min_by_key(|at| cost(candidates[*at].1))?;
            let victim = candidates.remove(best);
            needed = without(needed, victim.1);
            victims.push(victim);
        }
    }
    Some(victims.into_iter().map(|(uid, _)| uid.to_owned()).collect())
}

/// Returns the resources that are still needed once a pod is gone.
fn without(mut needed: Quantities, pod: &Footprint) -> Quantities {
    needed.retain(|resource, amount| {
        *amount = amount.saturating_sub(pod.request(resource));
        *amount > 0
    });
    needed
}

/// Returns the sum of the squares of the needs that a pod leaves unmet, each in billionths of that need.
fn distance(needed: &Quantities, pod: &Footprint) -> i128 {
    let unmet = |(resource, &amount): (&String, &i64)| {
        i128::from((amount - pod.request(resource)).max(0)) * 1_000_000_000 / i128::from(amount)
    };
    needed.iter().map(unmet).map(|share| share * share).sum()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const CRITICAL: i32 = crate::limits::PRIORITY_SYSTEM;

    fn footprint(qos: Qos, priority: i32, memory: i64) -> Footprint {
        let container = json!({"name": "a", "resources": {"requests": {"memory": memory.to_string()}}});
        let pod = json!({"spec": {"priority": priority, "containers": [container]}});
        let mut footprint = Footprint::of(&serde_json::from_value(pod).unwrap());
        footprint.qos = qos;
        footprint
    }

    #[test]
    fn the_fewest_pods_of_the_lowest_classes_are_preempted() {
        let others = BTreeMap::from([
            ("free", footprint(Qos::BestEffort, 0, 0)),
            ("small", footprint(Qos::Burstable, 0, 10)),
            ("large", footprint(Qos::Burstable, 0, 30)),
            ("guaranteed", footprint(Qos::Guaranteed, 0, 100)),
            ("critical", footprint(Qos::Guaranteed, CRITICAL, 1_000)),
        ]);
        for (priority, memory, pods, expected) in [
            (CRITICAL, 0, 1, Some("free")),
            (CRITICAL, 5, 0, Some("small")),
            (CRITICAL, 20, 1, Some("large")),
            (CRITICAL, 20, 2, Some("large free")),
            (CRITICAL, 35, 0, Some("large small")),
            (CRITICAL, 50, 0, Some("guaranteed")),
            (CRITICAL, 105, 0, Some("guaranteed small")),
            (CRITICAL, 141, 0, None),
            (CRITICAL + 1, 141, 0, Some("critical")),
        ] {
            let mut missing = Quantities::from([("memory".into(), memory), ("pods".into(), pods)]);
            missing.retain(|_, amount| *amount > 0);
            let victims = choose(&footprint(Qos::Burstable, priority, 1), &others, &missing);
            assert_eq!(victims.map(|uids| uids.join(" ")).as_deref(), expected, "{missing:?}");
        }
    }
}
