//! Rules for stuck rollouts, failed Jobs and stuck deletions.

use jiff::Timestamp;

use super::{
    limits::{DELETION_GRACE_S, JOB_MEMORY_S},
    object::{Object, age_s, items, text, time},
    pods::Fault,
    problem::{Kind, Problem, Severity},
};

/// Whether a StatefulSet or DaemonSet has fewer pods than desired. The reason is available only from Events.
pub(super) fn lacks_pods(kind: Kind, set: &Object) -> bool {
    match kind {
        Kind::STATEFUL_SET => set.count("replicas") < set.spec.replicas,
        Kind::DAEMON_SET => set.count("currentNumberScheduled") < set.count("desiredNumberScheduled"),
        _ => false,
    }
}

/// Returns a workload's problem, if any. `fault` is the failure of its pods, and `refusal` is the message of
/// its latest `FailedCreate` Event.
pub(super) fn problem(
    kind: Kind,
    workload: &Object,
    fault: Option<&Fault>,
    refusal: Option<&str>,
    now: Timestamp,
) -> Option<Problem> {
    let object = workload.reference(kind);
    let critical = |reason, summary| Problem::of(object.clone(), Severity::Critical, reason, summary);
    let cannot_create = || critical("CannotCreatePods", format!("{object} cannot create pods."));
    if let Some(failed) = workload.condition("Failed", "True").filter(|_| kind == Kind::JOB) {
        let since = time(&failed["lastTransitionTime"]);
        let problem =
            Problem::of(object.clone(), Severity::Warning, "JobFailed", format!("{object} has failed."));
        return (age_s(since, now) < JOB_MEMORY_S)
            .then(|| problem.because(text(&failed["message"])).since(since));
    }
    if let Some(failure) = workload.condition("ReplicaFailure", "True") {
        return Some(
            cannot_create().because(text(&failure["message"])).since(time(&failure["lastTransitionTime"])),
        );
    }
    // Use the `FailedCreate` Event only if no pod is failing. A StatefulSet also has too few pods while it
    // waits for a failing one, and the Event may then be stale.
    if let Some(refusal) = refusal.filter(|_| fault.is_none() && lacks_pods(kind, workload)) {
        return Some(Problem {
            sources: vec![kind.any(), Kind::EVENT.any()],
            ..cannot_create().because(refusal)
        });
    }
    let is_rolling = match kind {
        Kind::DEPLOYMENT => workload.count("updatedReplicas") < workload.count("replicas"),
        Kind::STATEFUL_SET => workload.status["currentRevision"] != workload.status["updateRevision"],
        Kind::DAEMON_SET => {
            workload.count("updatedNumberScheduled") < workload.count("currentNumberScheduled")
        }
        _ => false,
    };
    if let Some(fault) = fault.filter(|_| is_rolling) {
        let problem =
            critical("RolloutStuck", format!("The rollout of {object} is stuck: {}.", fault.clause()));
        let problem = problem.because(&fault.cause).since(fault.since);
        return Some(Problem {
            pod: Some(fault.pod.clone()),
            sources: vec![kind.any(), Kind::POD.any()],
            topic: fault.topic.clone(),
            ..problem
        });
    }
    let late = workload.condition("Progressing", "False").filter(|_| fault.is_none())?;
    let problem = critical("RolloutStuck", format!("The rollout of {object} is stuck."));
    Some(problem.because(text(&late["message"])).since(time(&late["lastTransitionTime"])))
}

/// Reports an object of any kind that has been terminating for too long.
pub(super) fn deletion(kind: Kind, object: &Object, now: Timestamp) -> Option<Problem> {
    let since = object.metadata.deletion_timestamp;
    if age_s(since, now) < DELETION_GRACE_S {
        return None;
    }
    let remaining =
        items(&object.status["conditions"]).filter(|it| kind == Kind::NAMESPACE && it["status"] == "True");
    let remaining: Vec<&str> = remaining.map(|condition| text(&condition["message"])).collect();
    let cause = match object.metadata.finalizers.as_slice() {
        _ if !remaining.is_empty() => remaining.join(". "),
        [] if kind == Kind::POD => {
            format!("Node {} has not confirmed that the pod has stopped.", object.spec.node_name)
        }
        [] => String::new(),
        [only] if only == "kubernetes.io/pvc-protection" => "A pod still uses it.".to_owned(),
        finalizers => format!("It is waiting for the finalizers {}.", finalizers.join(", ")),
    };
    let reference = object.reference(kind);
    let summary = format!("The deletion of {reference} is stuck.");
    Some(Problem::of(reference, Severity::Warning, "DeletionStuck", summary).because(&cause).since(since))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{super::pods::Symptom, *};

    const THEN: &str = "1970-01-01T00:00:00Z";

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    #[test]
    fn a_rollout_is_stuck_as_soon_as_its_pods_fail() {
        let crash = Fault {
            symptom: Symptom::Crashes,
            cause: "exit".into(),
            since: None,
            pod: "p".into(),
            count: 1,
            topic: None,
        };
        let has = |kind: &str, status: &str| json!({"conditions": [{"type": kind, "status": status, "message": "why", "lastTransitionTime": THEN}]});
        let (rolling, rolled) =
            (json!({"replicas": 3, "updatedReplicas": 1}), json!({"replicas": 2, "updatedReplicas": 2}));
        let cases = [
            (Kind::DEPLOYMENT, rolling.clone(), None, None, ""),
            (
                Kind::DEPLOYMENT,
                rolling,
                Some(&crash),
                None,
                "The rollout of Deployment n/w is stuck: 1 pod is crashing. exit",
            ),
            (Kind::DEPLOYMENT, rolled.clone(), Some(&crash), None, ""),
            (
                Kind::DEPLOYMENT,
                has("Progressing", "False"),
                None,
                None,
                "The rollout of Deployment n/w is stuck. why",
            ),
            (
                Kind::DEPLOYMENT,
                has("ReplicaFailure", "True"),
                None,
                None,
                "Deployment n/w cannot create pods. why",
            ),
            (
                Kind::STATEFUL_SET,
                json!({"replicas": 1}),
                None,
                Some("quota"),
                "StatefulSet n/w cannot create pods. quota",
            ),
            (Kind::STATEFUL_SET, json!({"replicas": 1}), None, None, ""),
            (Kind::STATEFUL_SET, rolled, None, Some("quota"), ""),
            (
                Kind::DAEMON_SET,
                json!({"desiredNumberScheduled": 1}),
                None,
                Some("no"),
                "DaemonSet n/w cannot create pods. no",
            ),
            (Kind::JOB, has("Failed", "True"), None, None, "Job n/w has failed. why"),
        ];
        for (kind, status, fault, refusal, expected) in cases {
            let workload = Object::of(
                json!({"metadata": {"namespace": "n", "name": "w"}, "spec": {"replicas": 2}, "status": status}),
            );
            let found = problem(kind, &workload, fault, refusal, at(60));
            assert_eq!(found.map(|it| format!("{} {}", it.summary, it.cause)).unwrap_or_default(), expected);
            assert!(kind != Kind::JOB || problem(kind, &workload, None, None, at(JOB_MEMORY_S)).is_none());
        }
    }

    #[test]
    fn a_slow_deletion_reports_its_blockers() {
        let object = Object::of(
            json!({"metadata": {"name": "v", "deletionTimestamp": THEN, "finalizers": ["a.io/b"]}}),
        );
        assert_eq!(deletion(Kind::VOLUME, &object, at(DELETION_GRACE_S - 1)), None);
        let problem = deletion(Kind::VOLUME, &object, at(DELETION_GRACE_S)).unwrap();
        assert_eq!(problem.cause, "It is waiting for the finalizers a.io/b.");
        assert_eq!(deletion(Kind::VOLUME, &Object::default(), at(9999)), None);
    }
}
