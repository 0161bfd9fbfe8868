//! Computes the replica count for one metric. Performs no I/O. Missing pod metrics dampen scaling, as in
//! upstream's replica calculator.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use api::quantity::Quantity;
use client::refs;
use jiff::{SignedDuration, Timestamp};

use crate::pods::{self, Container, Pod, Requests};

/// A metric sample for one pod.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct PodSample {
    /// The value in milli-units.
    pub(super) value: i64,
    /// The time of the sample.
    pub(super) at: Timestamp,
    /// The sampling window.
    pub(super) window: SignedDuration,
}

/// Metric samples by pod name.
pub(super) type Readings = BTreeMap<String, PodSample>;

/// The target average per pod.
#[derive(Clone, Copy, Debug)]
pub(super) enum Goal<'a> {
    /// A percentage of the resource request of one container, or of all if `container` is empty.
    Utilization { percent: i32, resource: &'a str, container: &'a str },
    /// An absolute value in milli-units.
    Amount(i64),
}

/// The replica count proposed for a per-pod metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Proposal {
    pub(super) replicas: i32,
    /// The average usage per pod, in milli-units.
    pub(super) average: i64,
    /// The usage as a percentage of requests, for a utilization target.
    pub(super) utilization: Option<i32>,
}

/// The relative deviation from the target that is tolerated without scaling.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Tolerances {
    pub(super) up: f64,
    pub(super) down: f64,
}

impl Tolerances {
    fn allow(self, ratio: f64) -> bool {
        (1.0 - self.down..=1.0 + self.up).contains(&ratio)
    }
}

/// The inputs to the replica calculation, other than the metric.
#[derive(Clone, Copy, Debug)]
pub(super) struct Calculator<'a> {
    pub(super) pods: &'a [Arc<Pod>],
    /// The target's `spec.replicas`.
    pub(super) wanted: i32,
    /// The target's `status.replicas`.
    pub(super) running: i32,
    /// The number of replicas that each pod in this cluster represents. Greater than one if replicas also run
    /// in other clusters of a cluster set.
    pub(super) weight: f64,
    pub(super) tolerances: Tolerances,
    /// The period after pod start in which CPU usage may reflect initialization.
    pub(super) cpu_initialization: SignedDuration,
    /// A pod that became unready within this period after starting is treated as never having been ready.
    pub(super) readiness_delay: SignedDuration,
    pub(super) now: Timestamp,
}

/// The ratio of usage to its target.
struct Ratio {
    ratio: f64,
    average: i64,
    utilization: Option<i32>,
}

#[derive(Debug, Default)]
struct Groups<'a> {
    ready: usize,
    unready: BTreeSet<&'a str>,
    missing: BTreeSet<&'a str>,
    ignored: BTreeSet<&'a str>,
}

impl Calculator<'_> {
    /// Computes the replica count for a per-pod metric.
    pub(super) fn by_pods(
        &self,
        readings: &Readings,
        goal: Goal<'_>,
        is_cpu: bool,
    ) -> Result<Proposal, String> {
        if self.pods.is_empty() {
            return Err("no pods returned by selector while calculating replica count".into());
        }
        let groups = self.group(readings, is_cpu);
        let left_out = |name: &str| groups.ignored.contains(name) || groups.unready.contains(name);
        let mut used: BTreeMap<&str, i64> =
            readings.iter().map(|(name, reading)| (name.as_str(), reading.value)).collect();
        used.retain(|name, _| !left_out(name));
        if used.is_empty() {
            return Err("did not receive metrics for targeted pods (pods might be unready)".into());
        }
        let requests = match goal {
            Goal::Utilization { resource, container, .. } => requests(self.pods, resource, container)?,
            Goal::Amount(_) => BTreeMap::new(),
        };
        let Ratio { ratio, average, utilization } = usage_ratio(&used, &requests, goal)?;
        let proposal = |replicas| Ok(Proposal { replicas, average, utilization });
        let grows_unready = ratio > 1.0 && !groups.unready.is_empty();
        if !grows_unready && groups.missing.is_empty() {
            let is_right = self.tolerances.allow(ratio);
            return proposal(if is_right {
                self.wanted
            } else {
                ceil(ratio * groups.ready as f64 * self.weight)
            });
        }
        for name in &groups.missing {
            if ratio < 1.0 {
                let all = match goal {
                    Goal::Utilization { percent, .. } => {
                        requests.get(name).copied().unwrap_or(0).saturating_mul(percent.max(100).into()) / 100
                    }
                    Goal::Amount(amount) => amount,
                };
                used.insert(*name, all);
            } else if ratio > 1.0 {
                used.insert(*name, 0);
            }
        }
        if grows_unready {
            used.extend(groups.unready.iter().map(|name| (*name, 0)));
        }
        let careful = usage_ratio(&used, &requests, goal)?.ratio;
        let replicas = ceil(careful * used.len() as f64 * self.weight);
        let turns = (ratio < 1.0 && careful > 1.0)
            || (ratio > 1.0 && careful < 1.0)
            || (careful < 1.0 && replicas > self.wanted)
            || (careful > 1.0 && replicas < self.wanted);
        proposal(if turns || self.tolerances.allow(careful) { self.wanted } else { replicas })
    }

    /// Computes the replica count for a `Value` target.
    pub(super) fn by_value(&self, value: i64, goal: i64) -> Result<i32, String> {
        let ratio = value as f64 / goal as f64;
        if self.wanted == 0 {
            return Ok(ceil(ratio));
        }
        if self.tolerances.allow(ratio) {
            return Ok(self.wanted);
        }
        if self.pods.is_empty() {
            let why = "no pods returned by selector while calculating replica count";
            return Err(format!("unable to calculate ready pods: {why}"));
        }
        let is_ready = |pod: &&Arc<Pod>| pods::phase(pod) == "Running" && pods::is_ready(pod);
        let replicas = ceil(ratio * self.pods.iter().filter(is_ready).count() as f64 * self.weight);
        // A target with pending work must not return to zero while its first pod starts.
        Ok(replicas.max(i32::from(value > 0)))
    }

    /// Computes the replica count for an `AverageValue` target. Also returns the current value per pod.
    pub(super) fn by_share(&self, value: i64, goal: i64) -> (i32, i64) {
        let (value, goal) = (value as f64, goal as f64);
        let is_right = self.tolerances.allow(value / (goal * f64::from(self.running)));
        let replicas = if is_right { self.running } else { ceil(value / goal) };
        (replicas, (value / f64::from(self.running.max(1))).ceil() as i64)
    }

    fn group<'a>(&'a self, readings: &Readings, is_cpu: bool) -> Groups<'a> {
        let mut groups = Groups::default();
        for pod in self.pods {
            let name = refs::name(&**pod);
            if refs::is_terminating(&**pod) || pods::phase(pod) == "Failed" {
                groups.ignored.insert(name);
            } else if pods::phase(pod) == "Pending" {
                groups.unready.insert(name);
            } else if let Some(reading) = readings.get(name) {
                if is_cpu && self.is_starting(pod, reading) {
                    groups.unready.insert(name);
                } else {
                    groups.ready += 1;
                }
            } else {
                groups.missing.insert(name);
            }
        }
        groups
    }

    /// Returns whether the pod's CPU sample may reflect startup instead of load.
    fn is_starting(&self, pod: &Pod, reading: &PodSample) -> bool {
        let started = pod.status.as_ref().and_then(|status| status.start_time.as_ref());
        let (Some(ready), Some(started)) = (pods::condition(pod, "Ready"), started) else { return true };
        let changed = ready.last_transition_time.as_ref().map_or(Timestamp::UNIX_EPOCH, |time| time.0);
        let is_unready = ready.status == "False";
        if self.now.duration_since(started.0) < self.cpu_initialization {
            is_unready || reading.at.duration_since(changed) < reading.window
        } else {
            is_unready && changed.duration_since(started.0) < self.readiness_delay
        }
    }
}

fn usage_ratio(
    used: &BTreeMap<&str, i64>,
    requests: &BTreeMap<&str, i64>,
    goal: Goal<'_>,
) -> Result<Ratio, String> {
    match goal {
        Goal::Amount(amount) => {
            let average = used.values().copied().fold(0, i64::saturating_add) / used.len() as i64;
            Ok(Ratio { ratio: average as f64 / amount as f64, average, utilization: None })
        }
        Goal::Utilization { percent, .. } => {
            // Deleted pods still have metrics for a while.
            let known = used.iter().filter_map(|(name, value)| Some((*value, *requests.get(name)?)));
            let (mut total, mut requested, mut count) = (0_i64, 0_i64, 0);
            for (value, request) in known {
                (total, requested, count) =
                    (total.saturating_add(value), requested.saturating_add(request), count + 1);
            }
            if requested == 0 {
                return Err("no metrics returned matched known pods".into());
            }
            let utilization = i128::from(total) * 100 / i128::from(requested);
            let utilization = i32::try_from(utilization).unwrap_or(i32::MAX);
            let ratio = f64::from(utilization) / f64::from(percent);
            Ok(Ratio { ratio, average: total / count, utilization: Some(utilization) })
        }
    }
}

/// Returns each pod's request for a resource in milli-units: the effective request if it has pod-level
/// requests, or else the sum over its containers.
fn requests<'a>(
    pods: &'a [Arc<Pod>],
    resource: &str,
    container: &str,
) -> Result<BTreeMap<&'a str, i64>, String> {
    let of = |resources: Option<&Requests>| {
        let quantity = resources?.get(resource)?;
        quantity.0.parse::<Quantity>().ok().map(Quantity::millis)
    };
    let request = |pod: &Pod| -> Result<i64, String> {
        let Some(spec) = pod.spec.as_ref() else { return Ok(0) };
        let lasts = |c: &&Container| c.restart_policy.as_deref() == Some("Always");
        if container.is_empty() && spec.resources.as_ref().is_some_and(|requests| !requests.is_empty()) {
            let add = |a: Option<i64>, b: Option<i64>| a.into_iter().chain(b).reduce(i64::saturating_add);
            let (mut sidecars, mut peak) = (None, None);
            for init in spec.init_containers.iter().flatten() {
                let during = add(sidecars, of(init.resources.as_ref()));
                peak = during.max(peak);
                if lasts(&init) {
                    sidecars = during;
                }
            }
            let running = spec.containers.iter().map(|c| of(c.resources.as_ref())).fold(sidecars, add);
            let overhead =
                spec.overhead.as_ref().and_then(|all| all.get(resource)?.0.parse::<Quantity>().ok());
            return add(of(spec.resources.as_ref()).or(running.max(peak)), overhead.map(Quantity::millis))
                .ok_or_else(|| {
                    format!("missing pod-level request for {resource} in Pod {}", refs::name(pod))
                });
        }
        let sidecars = spec.init_containers.iter().flatten().filter(lasts);
        let mut counted = spec.containers.iter().chain(sidecars);
        if !container.is_empty() && !counted.clone().any(|c| c.name == container) {
            return Err(format!("container {container} not found in Pod {}", refs::name(pod)));
        }
        counted.try_fold(0, |sum, c| {
            if !container.is_empty() && c.name != container {
                return Ok(sum);
            }
            let request = of(c.resources.as_ref()).ok_or_else(|| {
                format!("missing request for {resource} in container {} of Pod {}", c.name, refs::name(pod))
            })?;
            Ok(request.saturating_add(sum))
        })
    };
    pods.iter().map(|pod| Ok((refs::name(&**pod), request(pod)?))).collect()
}

/// Rounds up, saturating at `i32::MAX`.
fn ceil(replicas: f64) -> i32 {
    replicas.ceil() as i32
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const NOW: &str = "2026-01-01T01:00:00Z";

    /// Builds a pod that requests one CPU. `since` is the minutes since its start and last readiness
    /// transition.
    fn pod(name: &str, phase: &str, ready: &str, since: i64) -> Arc<Pod> {
        let then = (NOW.parse::<Timestamp>().unwrap() - SignedDuration::from_mins(since)).to_string();
        let resources = json!({"requests": {"cpu": "1"}});
        let object: Value = json!({"metadata": {"name": name},
            "spec": {"containers": [{"name": "c", "resources": resources}]},
            "status": {"phase": phase, "startTime": then,
                "conditions": [{"type": "Ready", "status": ready, "lastTransitionTime": then}]}});
        Arc::new(serde_json::from_value(object).unwrap())
    }

    fn running(name: &str) -> Arc<Pod> {
        pod(name, "Running", "True", 30)
    }

    fn calculator(pods: &[Arc<Pod>], wanted: i32) -> Calculator<'_> {
        Calculator {
            pods,
            wanted,
            running: wanted,
            weight: 1.0,
            tolerances: Tolerances { up: 0.1, down: 0.1 },
            cpu_initialization: SignedDuration::from_mins(5),
            readiness_delay: SignedDuration::from_secs(30),
            now: NOW.parse().unwrap(),
        }
    }

    fn readings(values: &[(&str, i64)]) -> Readings {
        let (at, window) = (NOW.parse().unwrap(), SignedDuration::from_secs(15));
        values
            .iter()
            .map(|(name, value)| ((*name).to_owned(), PodSample { value: *value, at, window }))
            .collect()
    }

    #[test]
    fn replicas_follow_the_use_of_cpu() {
        let [a, b, c] = ["a", "b", "c"].map(running);
        let starting = |ready| pod("c", "Running", ready, 2);
        let all = vec![a.clone(), b.clone(), c];
        let pending = vec![a.clone(), b.clone(), pod("c", "Pending", "False", 1)];
        let unready = vec![a.clone(), b.clone(), starting("False")];
        let young = vec![a.clone(), b.clone(), starting("True")];
        let failed = vec![a, b, pod("c", "Failed", "False", 30)];
        let table = [
            ("twice the goal", &all, vec![("a", 1000), ("b", 1000), ("c", 1000)], 6, 100),
            ("within the tolerance", &all, vec![("a", 540), ("b", 540), ("c", 540)], 3, 54),
            ("half the goal", &all, vec![("a", 250), ("b", 250), ("c", 250)], 2, 25),
            ("a pod that is missing slows growth", &all, vec![("a", 1000), ("b", 1000)], 4, 100),
            ("a pod that is missing may use all it wants", &all, vec![("a", 100), ("b", 100)], 3, 10),
            ("a pod that is pending uses nothing yet", &pending, vec![("a", 900), ("b", 900)], 4, 90),
            ("a pod that is pending does not stop shrinking", &pending, vec![("a", 250), ("b", 250)], 1, 25),
            (
                "a pod that starts is busy with itself",
                &unready,
                vec![("a", 500), ("b", 500), ("c", 3000)],
                3,
                50,
            ),
            ("a young pod that is ready counts", &young, vec![("a", 1000), ("b", 1000), ("c", 1000)], 6, 100),
            ("a pod that failed is no pod", &failed, vec![("a", 1000), ("b", 1000), ("c", 9000)], 4, 100),
        ];
        let goal = Goal::Utilization { percent: 50, resource: "cpu", container: "" };
        for (what, pods, used, replicas, utilization) in table {
            let got = calculator(pods, 3).by_pods(&readings(&used), goal, true).unwrap();
            assert_eq!((got.replicas, got.utilization), (replicas, Some(utilization)), "{what}");
        }
    }

    #[test]
    fn each_direction_has_its_tolerance() {
        let pods = ["a", "b"].map(running);
        let tolerances = Tolerances { up: 0.0, down: 0.5 };
        let calculator = Calculator { tolerances, ..calculator(&pods, 2) };
        for (used, replicas) in [(102, 3), (60, 2), (45, 1)] {
            let got = calculator.by_pods(&readings(&[("a", used), ("b", used)]), Goal::Amount(100), false);
            assert_eq!(got, Ok(Proposal { replicas, average: used, utilization: None }), "{used}");
        }
    }

    #[test]
    fn missing_inputs_are_errors() {
        let pods = [running("a")];
        let used = readings(&[("a", 100)]);
        let why = |pods: &[Arc<Pod>], used: &Readings, resource, container| {
            let goal = Goal::Utilization { percent: 50, resource, container };
            calculator(pods, 1).by_pods(used, goal, true).unwrap_err()
        };
        assert_eq!(
            why(&[], &used, "cpu", ""),
            "no pods returned by selector while calculating replica count"
        );
        let unready = "did not receive metrics for targeted pods (pods might be unready)";
        assert_eq!(why(&pods, &Readings::new(), "cpu", ""), unready);
        assert_eq!(why(&pods, &used, "memory", ""), "missing request for memory in container c of Pod a");
        assert_eq!(why(&pods, &used, "cpu", "x"), "container x not found in Pod a");
    }

    #[test]
    fn value_and_average_value_targets() {
        let pods = ["a", "b"].map(running);
        let calculator = calculator(&pods, 2);
        assert_eq!((calculator.by_value(100, 100), calculator.by_value(250, 100)), (Ok(2), Ok(5)));
        assert_eq!((calculator.by_share(210, 100), calculator.by_share(650, 100)), ((2, 105), (7, 325)));
        assert_eq!(Calculator { running: 0, ..calculator }.by_share(0, 100), (0, 0));
    }

    #[test]
    fn a_pod_with_pod_level_requests_counts_with_its_effective_request() {
        let cpu = |amount: &str| json!({"requests": {"cpu": amount}});
        let memory = json!({"requests": {"memory": "1Gi"}});
        for (own, init, expect) in
            [(cpu("4"), "3", 4100), (memory.clone(), "3", 3100), (memory, "500m", 1100)]
        {
            let spec = json!({"resources": own, "overhead": {"cpu": "100m"},
                "initContainers": [{"name": "i", "resources": cpu(init)}],
                "containers": [{"name": "a", "resources": cpu("1")}, {"name": "b"}]});
            let pod: Pod = serde_json::from_value(json!({"metadata": {"name": "p"}, "spec": spec})).unwrap();
            assert_eq!(requests(&[Arc::new(pod)], "cpu", "").unwrap()["p"], expect, "{spec}");
        }
    }
}
