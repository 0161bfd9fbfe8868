//! Diagnoses pod failures and summarizes them per workload.

use std::{collections::BTreeSet, sync::LazyLock};

use api::names::is_dns_subdomain;
use jiff::Timestamp;
use regex::bytes::Regex;
use serde_json::Value;

use super::{
    limits::{CRASH_MEMORY_S, SCHEDULING_GRACE_S, START_GRACE_S, USES_MAX},
    object::{Object, age_s, items, text, time},
    problem::{Kind, Problem, Reference, Severity, Topic, truncate_cause},
};

/// Pod failure modes in priority order. Only the first that occurs in a workload is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Symptom {
    Crashes,
    CannotPull,
    CannotStart,
    Unschedulable,
    Waits,
    NotReady,
}

/// A pod failure and the number of pods in the workload with the same symptom.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Fault {
    pub(super) symptom: Symptom,
    pub(super) cause: String,
    pub(super) since: Option<Timestamp>,
    pub(super) pod: String,
    pub(super) count: usize,
    pub(super) topic: Option<Topic>,
}

/// Returns whether a pod may be unhealthy and must therefore be parsed. Skipping all other pods keeps the
/// cluster scan fast.
pub(super) fn is_suspect(phase: &str, json: &[u8]) -> bool {
    // Matching on the raw text is safe: stored JSON has no whitespace, and quotes inside strings are escaped.
    static SIGNS: LazyLock<[Regex; 2]> = LazyLock::new(|| {
        [r#"deletionTimestamp":"#, r#"deletionTimestamp":|status":"False"|lastState":\{"terminated"#]
            .map(|pattern| Regex::new(pattern).expect("the pattern is a constant"))
    });
    match phase {
        "Succeeded" | "Failed" => SIGNS[0].is_match(json),
        "Running" => SIGNS[1].is_match(json),
        _ => true,
    }
}

/// Diagnoses a pod that has not terminated and is not being deleted.
pub(super) fn diagnose(pod: &Object, now: Timestamp) -> Option<Fault> {
    let created = pod.metadata.creation_timestamp;
    let unready = pod.condition("Ready", "False");
    let since = unready.and_then(|condition| time(&condition["lastTransitionTime"])).or(created);
    let found = |(symptom, cause): (Symptom, String)| Fault {
        symptom,
        cause: truncate_cause(&cause),
        since,
        pod: pod.metadata.name.clone(),
        count: 1,
        topic: None,
    };
    let containers =
        || items(&pod.status["initContainerStatuses"]).chain(items(&pod.status["containerStatuses"]));
    let faults = containers().filter_map(|container| {
        let probe = restarting_probe(pod, text(&container["name"]));
        Some((of_container(container, probe, now)?, probe))
    });
    if let Some((worst, probe)) = faults.min() {
        let topic = (worst.0 == Symptom::Crashes && probe.is_some())
            .then(|| Topic { uid: pod.metadata.uid.clone(), reason: "Unhealthy" });
        return Some(Fault { topic, ..found(worst) });
    }
    if let Some(condition) = pod.condition("PodScheduled", "False") {
        let is_late = age_s(created, now) >= SCHEDULING_GRACE_S && condition["reason"] != "SchedulingGated";
        return is_late.then(|| found((Symptom::Unschedulable, text(&condition["message"]).to_owned())));
    }
    if age_s(since, now) < START_GRACE_S {
        return None;
    }
    if pod.status["phase"] == "Pending" {
        let waiting = containers().map(|container| &container["state"]["waiting"]).find(|it| it.is_object());
        let cause = match waiting {
            Some(waiting) => format!("{} {}", text(&waiting["reason"]), text(&waiting["message"])),
            None if pod.spec.node_name.is_empty() => "No scheduler has processed the pod.".to_owned(),
            None => format!("Node {} has not started the pod.", pod.spec.node_name),
        };
        return Some(found((Symptom::Waits, cause)));
    }
    unready.map(|condition| found((Symptom::NotReady, text(&condition["message"]).to_owned())))
}

/// Names the probes that can restart a container.
fn restarting_probe(pod: &Object, name: &str) -> Option<&'static str> {
    let container = pod.spec.containers.iter().chain(&pod.spec.init_containers).find(|it| it.name == name)?;
    match (container.liveness_probe.is_some(), container.startup_probe.is_some()) {
        (true, true) => Some("liveness or startup"),
        (true, false) => Some("liveness"),
        (false, true) => Some("startup"),
        (false, false) => None,
    }
}

fn of_container(container: &Value, probe: Option<&str>, now: Timestamp) -> Option<(Symptom, String)> {
    let (name, state) = (text(&container["name"]), &container["state"]);
    let message = text(&state["waiting"]["message"]);
    let reason = text(&state["waiting"]["reason"]);
    match reason {
        "ErrImagePull" | "ImagePullBackOff" | "ErrImageNeverPull" | "InvalidImageName" => {
            return Some((Symptom::CannotPull, format!("{}: {message}", text(&container["image"]))));
        }
        "CreateContainerConfigError" | "CreateContainerError" | "RunContainerError" => {
            return Some((Symptom::CannotStart, format!("Container {name}: {message}")));
        }
        _ => {}
    }
    let has_ended = state["terminated"].is_object();
    let end = if has_ended { &state["terminated"] } else { &container["lastState"]["terminated"] };
    let (code, restarts) = (end["exitCode"].as_i64()?, container["restartCount"].as_u64().unwrap_or(0));
    let is_killed = end["reason"] == "OOMKilled";
    let is_recent = has_ended || age_s(time(&end["finishedAt"]), now) < CRASH_MEMORY_S;
    // A container that is running again after its first failure has probably recovered.
    let repeats = restarts >= if has_ended { 1 } else { 2 };
    // The container status does not record whether a failed probe stopped the container. Attribute the exit
    // to the probe only if the exit code indicates a graceful exit, SIGKILL or SIGTERM.
    let probe = probe.filter(|_| !is_killed && matches!(code, 0 | 137 | 143));
    let has_failed = code != 0 || (probe.is_some() && !has_ended);
    if reason != "CrashLoopBackOff" && !(has_failed && is_recent && (repeats || is_killed)) {
        return None;
    }
    let how = match probe {
        Some(probe) => format!("probably failed its {probe} probe"),
        None if is_killed => "ran out of memory".to_owned(),
        None => format!("exited with code {code}"),
    };
    let times = if restarts == 1 { "once".to_owned() } else { format!("{restarts} times") };
    let cause = format!("Container {name} {how} and was restarted {times}. {}", text(&end["message"]));
    Some((Symptom::Crashes, cause.trim_end().to_owned()))
}

/// Returns the pod's top-level workload, or the pod itself if no built-in controller owns it.
pub(super) fn workload(pod: &Object) -> Reference {
    // Ignore an owner with an invalid name. The API does not validate names in owner references, so they may
    // be megabytes long.
    let controller = pod.metadata.owner_references.iter().find(|owner| owner.controller);
    let owned = controller.filter(|owner| is_dns_subdomain(&owner.name)).and_then(|owner| {
        let kinds = [Kind::REPLICA_SET, Kind::STATEFUL_SET, Kind::DAEMON_SET, Kind::JOB];
        let group = owner.api_version.split('/').next();
        let kind = kinds.into_iter().find(|kind| kind.kind == owner.kind && Some(kind.group) == group)?;
        let base = owner.name.strip_suffix(&pod.metadata.labels.pod_template_hash);
        Some(match base.and_then(|base| base.strip_suffix('-')).filter(|_| kind == Kind::REPLICA_SET) {
            Some(deployment) => Kind::DEPLOYMENT.named(&pod.metadata.namespace, deployment),
            None => kind.named(&pod.metadata.namespace, &owner.name),
        })
    });
    owned.unwrap_or_else(|| pod.reference(Kind::POD))
}

/// Returns the ConfigMaps and Secrets that a pod spec references.
pub(super) fn uses(pod: &Value) -> Vec<Reference> {
    let spec = &pod["spec"];
    let mut names = Vec::new();
    for volume in items(&spec["volumes"]) {
        names.push((Kind::CONFIG_MAP, &volume["configMap"]["name"]));
        names.push((Kind::SECRET, &volume["secret"]["secretName"]));
    }
    for container in items(&spec["initContainers"]).chain(items(&spec["containers"])) {
        for source in items(&container["envFrom"]) {
            names.push((Kind::CONFIG_MAP, &source["configMapRef"]["name"]));
            names.push((Kind::SECRET, &source["secretRef"]["name"]));
        }
        for variable in items(&container["env"]) {
            names.push((Kind::CONFIG_MAP, &variable["valueFrom"]["configMapKeyRef"]["name"]));
            names.push((Kind::SECRET, &variable["valueFrom"]["secretKeyRef"]["name"]));
        }
    }
    let namespace = api::meta::namespace(pod);
    let named = names.into_iter().filter_map(|(kind, name)| {
        Some(kind.named(namespace, name.as_str().filter(|name| is_dns_subdomain(name))?))
    });
    named.collect::<BTreeSet<_>>().into_iter().take(USES_MAX).collect()
}

impl Fault {
    /// Merges in a fault from another pod in the same workload.
    pub(super) fn merge(&mut self, other: Self) {
        if other.symptom < self.symptom {
            *self = other;
        } else if other.symptom == self.symptom {
            self.count += other.count;
            self.since = self.since.into_iter().chain(other.since).min();
        }
    }

    /// Returns the verb phrase for the summary, such as `is crashing` or `are crashing`.
    fn verb(&self) -> &'static str {
        let (one, many) = match self.symptom {
            Symptom::Crashes => ("is crashing", "are crashing"),
            Symptom::CannotPull => ("cannot pull its image", "cannot pull their image"),
            Symptom::CannotStart => ("cannot start", "cannot start"),
            Symptom::Unschedulable => ("cannot be scheduled", "cannot be scheduled"),
            Symptom::Waits => ("is still waiting to start", "are still waiting to start"),
            Symptom::NotReady => ("is not ready", "are not ready"),
        };
        if self.count == 1 { one } else { many }
    }

    fn pods(&self) -> String {
        format!("{} {}", self.count, if self.count == 1 { "pod" } else { "pods" })
    }

    /// Returns a clause such as `2 pods are crashing`.
    pub(super) fn clause(&self) -> String {
        format!("{} {}", self.pods(), self.verb())
    }

    pub(super) fn problem(&self, workload: Reference) -> Problem {
        let summary = match workload.kind == Kind::POD.any() {
            true => format!("{workload} {}.", self.verb()),
            false => format!("{} of {workload} {}.", self.pods(), self.verb()),
        };
        let (severity, reason) = match self.symptom {
            Symptom::Crashes => (Severity::Critical, "Crashing"),
            Symptom::CannotPull => (Severity::Critical, "ImagePull"),
            Symptom::CannotStart => (Severity::Critical, "CannotStart"),
            Symptom::Unschedulable => (Severity::Warning, "Unschedulable"),
            Symptom::Waits => (Severity::Warning, "Waiting"),
            Symptom::NotReady => (Severity::Warning, "NotReady"),
        };
        let problem = Problem::of(workload, severity, reason, summary).because(&self.cause).since(self.since);
        Problem {
            pod: Some(self.pod.clone()),
            sources: vec![Kind::POD.any()],
            topic: self.topic.clone(),
            ..problem
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const CREATED: &str = "2026-01-01T00:00:00Z";

    fn symptom(status: &Value, age_s: i64) -> Option<Symptom> {
        let pod = json!({"metadata": {"name": "p", "creationTimestamp": CREATED}, "status": status});
        let now = Timestamp::from_second(CREATED.parse::<Timestamp>().unwrap().as_second() + age_s).unwrap();
        let found = diagnose(&Object::of(pod.clone()), now).map(|fault| fault.symptom);
        let is_parsed = is_suspect(text(&status["phase"]), pod.to_string().as_bytes());
        assert!(found.is_none() || is_parsed, "the survey would miss {status}");
        found
    }

    #[test]
    fn pods_are_reported_when_they_fail_and_not_while_they_start() {
        let of = |container: Value| json!({"phase": "Running", "containerStatuses": [container]});
        let ended = |code: i64| json!({"terminated": {"exitCode": code, "finishedAt": CREATED}});
        let runs = |restarts: u64| of(json!({"lastState": ended(1), "restartCount": restarts}));
        let waits = |reason: &str| json!({"phase": "Pending", "containerStatuses": [{"state": {"waiting": {"reason": reason}}}]});
        let lacks = |phase: &str, kind: &str, reason: &str| json!({"phase": phase, "conditions": [{"type": kind, "status": "False", "reason": reason}]});
        let backs_off = json!({"state": {"waiting": {"reason": "CrashLoopBackOff"}}, "lastState": ended(0)});
        let initialized =
            json!({"phase": "Running", "initContainerStatuses": [{"state": ended(0), "restartCount": 3}]});
        for (status, age_s, expected) in [
            (of(json!({"state": {"running": {}}})), 9999, None),
            (of(backs_off), 9999, Some(Symptom::Crashes)),
            (runs(1), 5, None),
            (runs(2), 5, Some(Symptom::Crashes)),
            (runs(2), CRASH_MEMORY_S, None),
            (initialized, 5, None),
            (waits("ImagePullBackOff"), 1, Some(Symptom::CannotPull)),
            (waits("CreateContainerConfigError"), 1, Some(Symptom::CannotStart)),
            (waits("ContainerCreating"), 1, None),
            (waits("ContainerCreating"), START_GRACE_S, Some(Symptom::Waits)),
            (lacks("Pending", "PodScheduled", "Unschedulable"), 1, None),
            (lacks("Pending", "PodScheduled", "Unschedulable"), 60, Some(Symptom::Unschedulable)),
            (lacks("Pending", "PodScheduled", "SchedulingGated"), 9999, None),
            (lacks("Running", "Ready", ""), 1, None),
            (lacks("Running", "Ready", ""), START_GRACE_S, Some(Symptom::NotReady)),
        ] {
            assert_eq!(symptom(&status, age_s), expected, "{status} after {age_s} s");
        }
    }

    #[test]
    fn a_probe_is_blamed_only_for_exits_that_it_can_cause() {
        for (probe, code, reason, expected) in [
            ("livenessProbe", 0, "Completed", "probably failed its liveness probe"),
            ("startupProbe", 137, "Error", "probably failed its startup probe"),
            ("livenessProbe", 137, "OOMKilled", "ran out of memory"),
            ("livenessProbe", 1, "Error", "exited with code 1"),
            ("readinessProbe", 143, "Error", "exited with code 143"),
        ] {
            let end = json!({"exitCode": code, "reason": reason, "finishedAt": CREATED});
            let status = json!({"name": "c", "restartCount": 2, "lastState": {"terminated": end}});
            let pod = json!({"spec": {"containers": [{"name": "c", probe: {}}]}, "status": {"containerStatuses": [status]}});
            let cause = diagnose(&Object::of(pod), CREATED.parse().unwrap()).unwrap().cause;
            assert_eq!(cause, format!("Container c {expected} and was restarted 2 times."));
        }
    }

    #[test]
    fn a_pod_is_attributed_to_its_top_level_workload() {
        for (api_version, kind, owner, hash, expected) in [
            ("apps/v1", "ReplicaSet", "web-5d4", "5d4", "Deployment shop/web"),
            ("apps/v1", "ReplicaSet", "web-5d4", "", "ReplicaSet shop/web-5d4"),
            ("apps/v1", "StatefulSet", "db", "", "StatefulSet shop/db"),
            ("apps/v1", "StatefulSet", "no name", "", "Pod shop/p"),
            ("apps.kruise.io/v1", "StatefulSet", "db", "", "Pod shop/p"),
        ] {
            let owner = json!({"apiVersion": api_version, "kind": kind, "name": owner, "controller": true});
            let metadata = json!({"namespace": "shop", "name": "p", "labels": {"pod-template-hash": hash}, "ownerReferences": [owner]});
            assert_eq!(workload(&Object::of(json!({"metadata": metadata}))).to_string(), expected);
        }
    }

    #[test]
    fn the_worst_symptom_of_a_workload_is_counted() {
        let one = |symptom| Fault {
            symptom,
            cause: "x".repeat(999),
            since: None,
            pod: "p".into(),
            count: 1,
            topic: None,
        };
        let mut all = one(Symptom::NotReady);
        for symptom in [Symptom::Crashes, Symptom::Waits, Symptom::Crashes] {
            all.merge(one(symptom));
        }
        let problem = all.problem(Kind::DEPLOYMENT.named("shop", "web"));
        assert_eq!(problem.summary, "2 pods of Deployment shop/web are crashing.");
        assert!(problem.cause.len() < 500 && problem.cause.ends_with('…'));
    }

    #[test]
    fn config_references_are_deduplicated() {
        let container = json!({"envFrom": [{"configMapRef": {"name": "a"}}], "env": [{"valueFrom": {"secretKeyRef": {"name": "b"}}}]});
        let pod = json!({"metadata": {"namespace": "n"}, "spec": {"volumes": [{"configMap": {"name": "a"}}], "containers": [container]}});
        assert_eq!(uses(&pod), [Kind::CONFIG_MAP.named("n", "a"), Kind::SECRET.named("n", "b")]);
    }
}
