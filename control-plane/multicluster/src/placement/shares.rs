//! Divides a Deployment's replicas among clusters, and decides when to fail over. Performs no I/O.

use std::collections::BTreeMap;

use client::clock::whole_seconds;
use jiff::Timestamp;

use super::kinds::{Capacity, ClusterStatus, Failover, Shares, Spec, State, Strategy};

/// The planning input for one Deployment.
pub(super) struct Workload<'a> {
    pub(super) replicas: i32,
    pub(super) has_volumes: bool,
    /// The replica count that the previous reconcile assigned to each cluster.
    pub(super) previous: &'a Shares,
    /// Available replicas in the reachable clusters that have applied the last plan.
    pub(super) available: &'a Shares,
    /// The clusters that cannot run their share.
    pub(super) capacity: &'a [Capacity],
}

/// Returns whether more than half of the clusters appear lost, which suggests that the hub itself is
/// partitioned.
pub(super) fn most_are_lost(lost: usize, all: usize) -> bool {
    lost * 2 > all
}

/// Returns a cluster's next state. Timers stop while `is_suspended` is set, and restart from zero afterward.
pub(super) fn step(
    previous: &ClusterStatus,
    is_healthy: bool,
    is_suspended: bool,
    failover: Option<Failover>,
    now: Timestamp,
) -> ClusterStatus {
    let state = match (failover.is_some() && is_replaced(previous.state), is_healthy) {
        (false, true) => State::Healthy,
        (false, false) => State::Unreachable,
        (true, false) => State::FailedOver,
        (true, true) => State::Returning,
    };
    let timer = failover.filter(|_| !is_suspended).and_then(|failover| match state {
        State::Unreachable => Some((failover.after_seconds, State::FailedOver)),
        State::Returning => Some((failover.return_after_seconds, State::Healthy)),
        State::Healthy | State::FailedOver => None,
    });
    let status = |state, since| ClusterStatus { state, since, ..previous.clone() };
    let Some((seconds, next)) = timer else { return status(state, None) };
    // A start time in the future means that the clock was set back.
    let since = previous.since.clone().filter(|since| state == previous.state && since.0 <= now);
    let since = since.unwrap_or_else(|| whole_seconds(now));
    match now.duration_since(since.0).as_secs() >= seconds {
        true => status(next, None),
        false => status(state, Some(since)),
    }
}

/// Returns whether a cluster in this state has its replicas running in other clusters.
pub(super) fn is_replaced(state: State) -> bool {
    match state {
        State::FailedOver | State::Returning => true,
        State::Healthy | State::Unreachable => false,
    }
}

/// Computes the next replica count for each cluster. If `clusters` is empty, all replicas return to the hub.
///
/// Assigned replica counts increase immediately, but decrease only to the extent that the other clusters'
/// assigned replicas are available.
pub(super) fn plan(spec: &Spec, clusters: &[ClusterStatus], hub: &str, workload: &Workload<'_>) -> Shares {
    let replaced = |name: &str| {
        !workload.has_volumes && clusters.iter().any(|one| one.name == name && is_replaced(one.state))
    };
    let targets = match clusters.is_empty() {
        true => Shares::from([(hub.to_owned(), workload.replicas)]),
        false => targets(spec, clusters, workload, &replaced),
    };
    let of = |shares: &Shares, name: &str| shares.get(name).copied().unwrap_or(0);
    let missing = |name: &str| {
        (of(&targets, name) - of(workload.available, name).min(of(workload.previous, name))).max(0)
    };
    let mut shares = targets.clone();
    for (name, previous) in workload.previous {
        let others = targets.keys().filter(|other| *other != name && !replaced(other));
        let needed = others.map(|other| missing(other)).fold(of(&targets, name), i32::saturating_add);
        let kept = needed.min(*previous);
        if kept > of(&targets, name) {
            shares.insert(name.clone(), kept);
        }
    }
    shares
}

/// Returns each cluster's steady-state replica count. A failed-over cluster keeps its replicas, because it
/// may still be serving clients.
fn targets(
    spec: &Spec,
    clusters: &[ClusterStatus],
    workload: &Workload<'_>,
    replaced: &dyn Fn(&str) -> bool,
) -> Shares {
    if spec.strategy == Strategy::Copy {
        return clusters.iter().map(|one| (one.name.clone(), workload.replicas)).collect();
    }
    let weight = |name: &str| spec.weights.get(name).copied().unwrap_or(1);
    let mut weights: BTreeMap<&str, u16> =
        clusters.iter().map(|one| (one.name.as_str(), weight(&one.name))).collect();
    // Volume data does not move with a replica, so a cluster that is selected later gets no replicas.
    if workload.has_volumes && weights.keys().any(|name| workload.previous.contains_key(*name)) {
        weights.retain(|name, _| workload.previous.contains_key(*name));
    }
    let mut shares = divide(workload.replicas, &weights);
    weights.retain(|name, _| !replaced(name));
    shares.extend(divide_within(workload.replicas, &weights, workload.capacity));
    shares
}

/// Like [`divide`], but the other clusters divide the replicas that do not fit in a cluster. If all clusters
/// are full, the limits are ignored, so that the missing replicas stay pending where they belong.
fn divide_within(replicas: i32, weights: &BTreeMap<&str, u16>, capacity: &[Capacity]) -> Shares {
    let (mut open, mut shares) = (weights.clone(), Shares::new());
    while !open.is_empty() {
        let rest = divide(replicas - shares.values().sum::<i32>(), &open);
        let exceeds = |one: &&Capacity| rest.get(&one.cluster).is_some_and(|share| *share > one.replicas);
        let Some(full) = capacity.iter().find(exceeds) else {
            shares.extend(rest);
            return shares;
        };
        open.remove(full.cluster.as_str());
        shares.insert(full.cluster.clone(), full.replicas);
    }
    divide(replicas, weights)
}

/// Apportions replicas by the D'Hondt method, so that no share shrinks when the total grows or a cluster is
/// removed. Ties go to the first name. Clusters with weight 0 get replicas only if all weights are 0.
fn divide(replicas: i32, weights: &BTreeMap<&str, u16>) -> Shares {
    let least = u16::from(weights.values().all(|weight| *weight == 0));
    let weights: Vec<(&str, i64)> =
        weights.iter().map(|(name, weight)| (*name, i64::from(least.max(*weight)))).collect();
    let total: i64 = weights.iter().map(|(_, weight)| weight).sum();
    let mut counts: Vec<i64> =
        weights.iter().map(|(_, weight)| i64::from(replicas) * weight / total).collect();
    let left = i64::from(replicas) - counts.iter().sum::<i64>();
    for _ in 0..left {
        let by_quotient = |a: &usize, b: &usize| {
            (weights[*b].1 * (counts[*a] + 1)).cmp(&(weights[*a].1 * (counts[*b] + 1)))
        };
        let Some(next) = (0..weights.len()).min_by(by_quotient) else { break };
        counts[next] += 1;
    }
    let shares = weights.iter().zip(counts);
    shares.map(|((name, _), count)| ((*name).to_owned(), i32::try_from(count).unwrap_or(replicas))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAILOVER: Failover = Failover { after_seconds: 10, return_after_seconds: 30 };

    /// Parses shorthand: `a2 b3` means two replicas in cluster `a` and three in `b`.
    fn shares(text: &str) -> Shares {
        text.split_whitespace().map(|one| (one[..1].to_owned(), one[1..].parse().unwrap())).collect()
    }

    /// Parses cluster names with state suffixes: `a` is healthy, `b?` unreachable, `c!` failed over and `d~`
    /// returning.
    fn clusters(text: &str) -> Vec<ClusterStatus> {
        let state = |mark: &str| match mark {
            "?" => State::Unreachable,
            "!" => State::FailedOver,
            "~" => State::Returning,
            _ => State::Healthy,
        };
        let cluster = |one: &str| ClusterStatus {
            name: one[..1].to_owned(),
            state: state(&one[1..]),
            ..ClusterStatus::default()
        };
        text.split_whitespace().map(cluster).collect()
    }

    fn divided(weights: &str) -> Spec {
        let weights = shares(weights).into_iter().map(|(name, weight)| (name, weight as u16)).collect();
        Spec { strategy: Strategy::Divide, weights, ..Spec::default() }
    }

    #[test]
    fn shares_grow_at_once_and_shrink_when_the_others_are_available() {
        // Each case is (description, weights, clusters, replicas, has volumes, previous shares, available
        // replicas, expected shares). The hub is `a`.
        let rows = [
            ("new", "", "a b c", 6, false, "", "", "a2 b2 c2"),
            ("weights", "a3 c0", "a b c", 9, false, "", "", "a7 b2 c0"),
            ("ties", "", "a b c", 4, false, "", "", "a2 b1 c1"),
            ("huge", "a1000", "a b", i32::MAX, false, "", "", "a2145338309 b2145338"),
            ("running at the hub", "", "a b c", 6, false, "a6", "a6", "a6 b2 c2"),
            ("half handed over", "", "a b c", 6, false, "a6 b2 c2", "a6 b2 c1", "a3 b2 c2"),
            ("handed over", "", "b c", 6, false, "a6 b3 c3", "a6 b3 c3", "b3 c3"),
            ("a liar covers only itself", "", "a b c", 6, false, "a6 b2 c2", "a6 b99", "a4 b2 c2"),
            ("scaled down", "", "a b c", 3, false, "a2 b2 c2", "a2 b2 c2", "a1 b1 c1"),
            ("scaled to zero", "", "a b c?", 0, false, "a2 b2 c2", "", "a0 b0 c0"),
            ("not yet failed over", "", "a b c?", 6, false, "a2 b2 c2", "a2 b2", "a2 b2 c2"),
            ("failed over", "", "a b c!", 6, false, "a2 b2 c2", "a2 b2", "a3 b3 c2"),
            ("quiet time", "", "a b c~", 6, false, "a3 b3 c2", "a3 b3 c2", "a3 b3 c2"),
            ("back without pods", "", "a b c", 6, false, "a3 b3 c2", "a3 b3 c0", "a3 b3 c2"),
            ("back", "", "a b c", 6, false, "a3 b3 c2", "a3 b3 c2", "a2 b2 c2"),
            ("standby", "c0", "b! c", 4, false, "b4 c0", "", "b4 c4"),
            ("nowhere to go", "", "b! c!", 4, false, "b2 c2", "", "b2 c2"),
            ("volumes do not fail over", "", "a b c!", 6, true, "a2 b2 c2", "a2 b2", "a2 b2 c2"),
            ("volumes ignore a new cluster", "", "a b c", 1, true, "b1 c0", "b1", "b1 c0"),
            ("deleted", "", "", 6, false, "a2 b2 c2", "a2 b2 c2", "a6 b2 c2"),
            ("deleted and taken back", "", "", 6, false, "a6 b2 c2", "a6 b2", "a6"),
        ];
        for (why, weights, selected, replicas, has_volumes, previous, available, expected) in rows {
            let workload = Workload {
                replicas,
                has_volumes,
                previous: &shares(previous),
                available: &shares(available),
                capacity: &[],
            };
            assert_eq!(
                plan(&divided(weights), &clusters(selected), "a", &workload),
                shares(expected),
                "{why}"
            );
        }
    }

    #[test]
    fn a_cluster_without_capacity_gives_up_what_does_not_fit() {
        // Each case is (weights, replicas that fit, previous shares, available replicas, expected shares).
        for (weights, fit, previous, available, expected) in [
            ("", "b0", "a2 b2 c2", "a2 c2", "a3 b2 c3"),
            ("", "b0", "a3 b2 c3", "a3 c3", "a3 b0 c3"),
            ("", "b0 c1", "a5 b0 c1", "a5 c1", "a5 b0 c1"),
            ("c0", "a1 b1", "a1 b1 c4", "a1 b1 c4", "a1 b1 c4"),
            ("", "a1 b1 c1", "a2 b2 c2", "a1 b1 c1", "a2 b2 c2"),
        ] {
            let since = whole_seconds(Timestamp::UNIX_EPOCH);
            let limit = |(cluster, replicas)| Capacity {
                cluster,
                replicas,
                message: String::new(),
                since: since.clone(),
            };
            let capacity: Vec<Capacity> = shares(fit).into_iter().map(limit).collect();
            let (previous, available) = (&shares(previous), &shares(available));
            let workload =
                Workload { replicas: 6, has_volumes: false, previous, available, capacity: &capacity };
            assert_eq!(
                plan(&divided(weights), &clusters("a b c"), "a", &workload),
                shares(expected),
                "{fit}"
            );
        }
    }

    #[test]
    fn copies_are_whole_and_the_hub_waits_for_them() {
        for (available, expected) in [("a3 b3", "a3 b3 c3"), ("a3 b3 c3", "b3 c3")] {
            let (previous, available) = (&shares("a3 b3 c3"), &shares(available));
            let workload = Workload { replicas: 3, has_volumes: false, previous, available, capacity: &[] };
            assert_eq!(plan(&Spec::default(), &clusters("b c"), "a", &workload), shares(expected));
        }
    }

    #[test]
    fn interrupted_timers_restart() {
        // Each step is (time in seconds, healthy, suspended, expected state).
        let script = [
            (0, false, false, State::Unreachable),
            (9, true, false, State::Healthy),
            (10, false, false, State::Unreachable),
            (19, false, true, State::Unreachable),
            (500, false, true, State::Unreachable),
            (501, false, false, State::Unreachable),
            (511, false, false, State::FailedOver),
            (520, true, false, State::Returning),
            (549, false, false, State::FailedOver),
            (550, true, false, State::Returning),
            (579, true, false, State::Returning),
            (580, true, false, State::Healthy),
        ];
        let (mut with, mut without) = (ClusterStatus::default(), ClusterStatus::default());
        for (second, is_healthy, is_suspended, expected) in script {
            let now = Timestamp::from_second(second).unwrap();
            with = step(&with, is_healthy, is_suspended, Some(FAILOVER), now);
            without = step(&without, is_healthy, is_suspended, None, now);
            assert_eq!(with.state, expected, "{second}");
            assert!(!is_replaced(without.state));
        }
    }

    /// Simulates random partitions and slow pod starts. The stored status is the hub's only state between
    /// reconciles.
    #[test]
    fn invariants_hold_under_random_partitions() {
        for seed in 1..=60_u64 {
            let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
            let mut random = move |bound: u64| {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                (state >> 33) % bound
            };
            let mut states = clusters(&"a b c d e"[..[5, 7, 9][random(3) as usize]]);
            let spec = divided(&format!("a{} b{} c{}", random(4), random(4), 1 + random(3)));
            let (replicas, has_volumes, none) = (1 + random(20) as i32, random(4) == 0, Shares::new());
            let home = plan(
                &spec,
                &states,
                "a",
                &Workload { replicas, has_volumes, previous: &none, available: &none, capacity: &[] },
            );
            let (mut assigned, mut running) = (home.clone(), home.clone());
            let mut healthy = vec![true; states.len()];
            for second in 0..400 {
                for one in &mut healthy[1..] {
                    *one = second >= 300 || *one != (random(25) == 0);
                }
                let is_suspended = most_are_lost(healthy.iter().filter(|one| !**one).count(), healthy.len());
                let now = Timestamp::from_second(second).unwrap();
                let mut available = Shares::new();
                for (cluster, is_healthy) in states.iter_mut().zip(&healthy) {
                    let stored = serde_json::from_value(serde_json::json!(cluster)).unwrap();
                    *cluster = step(&stored, *is_healthy, is_suspended, Some(FAILOVER), now);
                    if *is_healthy {
                        let pods = running.get_mut(&cluster.name).unwrap();
                        *pods = assigned[&cluster.name].min(*pods + random(3) as i32);
                        available.insert(cluster.name.clone(), *pods);
                    }
                }
                let workload = Workload {
                    replicas,
                    has_volumes,
                    previous: &assigned,
                    available: &available,
                    capacity: &[],
                };
                let next = plan(&spec, &states, "a", &workload);
                let at = format!("seed {seed}, second {second}: {assigned:?} to {next:?}, {available:?}");
                let serving = |shares: &Shares| {
                    available.iter().map(|(name, pods)| shares[name].min(*pods)).sum::<i32>()
                };
                assert!(home.iter().all(|(name, share)| next[name] >= *share), "{at}");
                assert!(!has_volumes || next == home, "{at}");
                assert!(!is_suspended || next.iter().all(|(name, share)| *share <= assigned[name]), "{at}");
                assert!(serving(&next) >= serving(&assigned).min(replicas), "{at}");
                assigned = next;
            }
            assert_eq!(assigned, home, "seed {seed}");
        }
    }
}
