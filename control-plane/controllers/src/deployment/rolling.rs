//! Rolling updates.
//!
//! Computes the surge and unavailability limits, and which old ReplicaSets to scale down. Performs no I/O.

use jiff::Timestamp;
use k8s_openapi::{
    api::apps::v1::{Deployment, ReplicaSet, RollingUpdateDeployment},
    apimachinery::pkg::util::intstr::IntOrString,
};

/// The limits of the rollout strategy, in pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Bounds {
    /// The desired number of replicas.
    pub(super) desired: i32,
    /// The resolved `maxSurge`.
    pub(super) surge: i32,
    /// The resolved `maxUnavailable`.
    pub(super) unavailable: i32,
}

/// Returns whether the strategy is Recreate, which deletes old pods before creating new ones.
pub(super) fn is_recreate(deployment: &Deployment) -> bool {
    let strategy = deployment.spec.strategy.as_ref();
    strategy.and_then(|s| s.type_.as_deref()) == Some("Recreate")
}

/// Resolves the rollout limits, rounding surge up and unavailability down. If both are zero, one pod may be
/// unavailable.
pub(super) fn bounds(deployment: &Deployment) -> Bounds {
    let spec = &deployment.spec;
    let desired = spec.replicas.unwrap_or(1);
    if is_recreate(deployment) {
        return Bounds { desired, surge: 0, unavailable: 0 };
    }
    let strategy = spec.strategy.as_ref().and_then(|s| s.rolling_update.clone());
    let RollingUpdateDeployment { max_surge, max_unavailable } = strategy.unwrap_or_default();
    let quarter = || IntOrString::String("25%".to_owned());
    let surge = resolve_int_or_percent(&max_surge.unwrap_or_else(quarter), desired, f64::ceil);
    let unavailable = resolve_int_or_percent(&max_unavailable.unwrap_or_else(quarter), desired, f64::floor);
    let unavailable = if surge == 0 && unavailable == 0 { 1 } else { unavailable };
    // `desired + surge` is also a replica count and must fit in an `i32`.
    Bounds {
        desired,
        surge: surge.min(i32::MAX.saturating_sub(desired)),
        unavailable: unavailable.min(desired),
    }
}

fn resolve_int_or_percent(value: &IntOrString, total: i32, round: fn(f64) -> f64) -> i32 {
    match value {
        IntOrString::Int(count) => *count,
        IntOrString::String(text) => {
            let percent = text.strip_suffix('%').and_then(|p| p.parse::<i32>().ok()).unwrap_or(0);
            round(f64::from(percent) * f64::from(total) / 100.0) as i32
        }
    }
}

/// Returns a ReplicaSet's `spec.replicas`.
pub(super) fn size(set: &ReplicaSet) -> i32 {
    set.spec.replicas.unwrap_or(1)
}

pub(super) fn available(set: &ReplicaSet) -> i32 {
    set.status.as_ref().and_then(|s| s.available_replicas).unwrap_or(0).max(0)
}

pub(super) fn total_size<'a>(sets: impl IntoIterator<Item = &'a ReplicaSet>) -> i32 {
    sets.into_iter().map(size).fold(0, i32::saturating_add)
}

/// A sort key that orders by creation time, then by name.
pub(super) fn by_age(set: &ReplicaSet) -> (Timestamp, String) {
    let created = set.metadata.creation_timestamp.as_ref().map_or(Timestamp::MAX, |t| t.0);
    (created, set.metadata.name.clone().unwrap_or_default())
}

/// Returns the replica count currently allowed for the new ReplicaSet. `total` is the sum over all
/// ReplicaSets.
pub(super) fn size_of_new(bounds: Bounds, recreate: bool, new: i32, total: i32) -> i32 {
    let Bounds { desired, surge, .. } = bounds;
    if recreate || new >= desired {
        return desired;
    }
    let room = desired + surge - total;
    if room <= 0 { new } else { new + room.min(desired - new) }
}

/// Scales down old ReplicaSets, oldest first: unavailable pods first, then as many as availability allows.
/// Returns the index and new size of each ReplicaSet that changes.
pub(super) fn shrink_old(bounds: Bounds, new: &ReplicaSet, old: &[ReplicaSet]) -> Vec<(usize, i32)> {
    let mut sizes: Vec<i32> = old.iter().map(size).collect();
    let of_old = total_size(old);
    let minimum = bounds.desired - bounds.unavailable;
    let mut may_go = (of_old - minimum).saturating_add(available(new));
    if of_old == 0 || may_go <= 0 {
        return Vec::new();
    }
    let mut order: Vec<usize> = (0..old.len()).collect();
    order.sort_by_key(|i| by_age(&old[*i]));
    for i in &order {
        let broken = (sizes[*i] - available(&old[*i])).max(0);
        let go = broken.min(may_go);
        sizes[*i] -= go;
        may_go -= go;
    }
    // The status of a ReplicaSet that has just shrunk still counts the pods that are being deleted.
    let staying = old.iter().map(|set| available(set).min(size(set)));
    let available_now = staying.fold(available(new), i32::saturating_add);
    let mut may_go = (available_now - minimum).max(0);
    for i in &order {
        let go = sizes[*i].min(may_go);
        sizes[*i] -= go;
        may_go -= go;
    }
    order.into_iter().map(|i| (i, sizes[i])).filter(|(i, target)| *target != size(&old[*i])).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn deployment(replicas: i32, surge: Value, unavailable: Value) -> Deployment {
        serde_json::from_value(json!({"spec": {
            "replicas": replicas, "selector": {}, "template": {},
            "strategy": {"rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable}}
        }}))
        .unwrap()
    }

    fn set(name: &str, size: i32, available: i32) -> ReplicaSet {
        serde_json::from_value(json!({
            "metadata": {"name": name},
            "spec": {"replicas": size, "selector": {}},
            "status": {"replicas": size, "availableReplicas": available}
        }))
        .unwrap()
    }

    #[test]
    fn surge_is_rounded_up_and_unavailability_down() {
        let cases = [
            (10, json!("25%"), json!("25%"), (3, 2)),
            (3, json!("25%"), json!("25%"), (1, 0)),
            (1, json!(0), json!("25%"), (0, 1)),
            (4, json!(2), json!(0), (2, 0)),
            (2, json!(0), json!(5), (0, 2)),
            (0, json!("25%"), json!("25%"), (0, 0)),
        ];
        for (replicas, surge, unavailable, expect) in cases {
            let bounds = bounds(&deployment(replicas, surge.clone(), unavailable.clone()));
            assert_eq!((bounds.surge, bounds.unavailable), expect, "{replicas} {surge} {unavailable}");
        }
    }

    #[test]
    fn new_set_scales_up_within_max_surge() {
        let bounds = Bounds { desired: 10, surge: 3, unavailable: 2 };
        let cases = [(0, 10, 3), (3, 13, 3), (3, 11, 5), (8, 9, 10), (12, 12, 10)];
        for (new, total, expect) in cases {
            assert_eq!(size_of_new(bounds, false, new, total), expect, "{new} of {total}");
        }
        assert_eq!(size_of_new(bounds, true, 0, 10), 10);
    }

    #[test]
    fn old_sets_shrink_broken_pods_first_and_never_below_the_minimum() {
        let bounds = Bounds { desired: 10, surge: 3, unavailable: 2 };
        let cases = [
            (set("new", 3, 0), vec![set("old", 10, 10)], vec![(0, 8)]),
            (set("new", 5, 0), vec![set("old", 8, 8)], vec![]),
            (set("new", 5, 5), vec![set("old", 8, 8)], vec![(0, 3)]),
            (set("new", 8, 4), vec![set("old", 5, 8)], vec![(0, 4)]),
            (set("new", 3, 0), vec![set("a", 4, 0), set("b", 6, 6)], vec![(0, 2)]),
            (set("new", 10, 10), vec![set("a", 0, 0), set("b", 1, 1)], vec![(1, 0)]),
        ];
        for (new, old, expect) in cases {
            let sizes: Vec<i32> = old.iter().map(size).collect();
            assert_eq!(shrink_old(bounds, &new, &old), expect, "{} and {sizes:?}", size(&new));
        }
    }

    #[test]
    fn the_largest_numbers_of_replicas_do_not_wrap_around() {
        let bounds = bounds(&deployment(i32::MAX, json!("25%"), json!("25%")));
        assert_eq!(size_of_new(bounds, false, 0, 0), i32::MAX);
        let huge = [set("a", i32::MAX, 0), set("b", i32::MAX, 0)];
        assert_eq!(size_of_new(bounds, false, 0, total_size(&huge)), 0);
    }
}
