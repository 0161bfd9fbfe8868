//! Judges the health of a workload in one cluster, and finds the cause if it is not healthy.

use api::{GroupVersionResource, meta, objects::Scope, pointer::items, selector::selector_text};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{
    access::Access,
    kinds::{HealthState, Resource, Work},
    limits, report,
};

/// The resources whose health is reported.
const WORKLOADS: [&str; 4] = ["cronjobs.batch", "daemonsets.apps", "deployments.apps", "statefulsets.apps"];
/// The reasons for which a container waits in a normal start.
const STARTING: [&str; 2] = ["ContainerCreating", "PodInitializing"];

/// The health of one workload in one cluster. Members list it in the status of their Works.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Health {
    /// The [ID](super::kinds::Manifest::id) of the workload.
    pub(super) workload: String,
    pub(super) state: HealthState,
    pub(super) message: String,
    /// The revision of the manifest that the member has applied, or empty.
    pub(super) revision: String,
    /// The number of a Deployment's replicas that fit in the cluster, if others do not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) capacity: Option<i32>,
}

impl Health {
    /// Returns a member's last report about a workload.
    pub(super) fn reported(work: &Work, id: &str) -> Option<Self> {
        let entry = items(&work.status, "/workloads").find(|one| one["workload"] == id)?;
        api::json::from_value(entry.clone()).ok()
    }
}

pub(super) fn is_workload(of: &Resource) -> bool {
    WORKLOADS.contains(&of.to_string().as_str())
}

/// Returns the health of an object in the cluster of `api`. Reads its pods only if they may explain a
/// problem.
pub(super) async fn read(api: &Access, of: &Resource, object: &Value) -> Health {
    let jobs: Vec<&str> = items(object, "/status/active").filter_map(|job| job["name"].as_str()).collect();
    let labels = match of.group.as_str() {
        "apps" if shortfall(of, object).is_some() => selector_text(&object["spec"]["selector"]),
        "batch" if !jobs.is_empty() => format!("batch.kubernetes.io/job-name in ({})", jobs.join(",")),
        _ => String::new(),
    };
    let mut pods = Vec::new();
    if !labels.is_empty() {
        let resource = GroupVersionResource::new("", "v1", "pods");
        let scope = Scope { resource, namespace: meta::namespace(object).to_owned() };
        // Without the pods, only the cause is missing from the report.
        pods = api.list_first(&scope, &labels, limits::PODS_MAX).await.unwrap_or_default();
    }
    assess(of, object, &pods, client::clock::now())
}

fn assess(of: &Resource, object: &Value, pods: &[Value], now: Timestamp) -> Health {
    let mut active =
        pods.iter().filter(|pod| !meta::is_terminating(pod) && pod["status"]["phase"] != "Failed");
    let of_pod = active.find_map(|pod| Some(format!("pod {}: {}", meta::name(pod), pod_failure(pod, now)?)));
    let (state, message) = match (of_pod.or_else(|| failure(of, object)), shortfall(of, object)) {
        (Some(cause), _) => (HealthState::Failing, cause),
        (None, Some(shortfall)) => (HealthState::Progressing, shortfall),
        (None, None) => (HealthState::Healthy, String::new()),
    };
    let (workload, message) = (format!("{of}/{}", meta::name(object)), report::printable(&message));
    let capacity = if of.is_deployments() { capacity(object, pods, now) } else { None };
    Health { workload, state, message, capacity, ..Health::default() }
}

/// Returns the number of scheduled replicas, if the scheduler or a quota has been refusing others.
fn capacity(deployment: &Value, pods: &[Value], now: Timestamp) -> Option<i32> {
    let is_over_quota = condition(deployment, "ReplicaFailure", "True")
        .is_some_and(|one| describe(one).contains("exceeded quota") && has_lasted(one, now));
    let active = || pods.iter().filter(|pod| !meta::is_terminating(pod));
    let is_full = is_over_quota || active().any(|pod| unschedulable(pod, now).is_some());
    let pending = active().filter(|pod| condition(pod, "PodScheduled", "False").is_some()).count();
    let present = usize::try_from(deployment["status"]["replicas"].as_i64().unwrap_or(0)).ok()?;
    i32::try_from(present.saturating_sub(pending)).ok().filter(|_| is_full)
}

/// Describes how the status of a workload with replicas falls short of its spec.
fn shortfall(of: &Resource, object: &Value) -> Option<String> {
    let count = |path: &str| object.pointer(path).and_then(Value::as_i64).unwrap_or(0);
    let [wanted, present, updated, available] = match of.to_string().as_str() {
        "deployments.apps" | "statefulsets.apps" => {
            ["/spec/replicas", "/status/replicas", "/status/updatedReplicas", "/status/availableReplicas"]
        }
        "daemonsets.apps" => [
            "/status/desiredNumberScheduled",
            "/status/currentNumberScheduled",
            "/status/updatedNumberScheduled",
            "/status/numberAvailable",
        ],
        _ => return None,
    }
    .map(count);
    // The owner of the workload decides when these pods are updated.
    let exempt = match object["spec"]["updateStrategy"]["type"] == "OnDelete" {
        true => present,
        false => count("/spec/updateStrategy/rollingUpdate/partition"),
    };
    if count("/status/observedGeneration") < meta::generation(object) {
        Some("its controller has not seen the change yet".to_owned())
    } else if available < wanted {
        Some(format!("{available} of {wanted} replicas are available"))
    } else {
        (updated.saturating_add(exempt) < present)
            .then(|| format!("{updated} of {present} replicas are updated"))
    }
}

/// Describes a failure that the status of the workload reports.
fn failure(of: &Resource, object: &Value) -> Option<String> {
    let status = &object["status"];
    if of.group == "batch" {
        // These times have the same format, so they compare as text.
        let has_failed = items(status, "/active").next().is_none()
            && status["lastSuccessfulTime"].as_str() < status["lastScheduleTime"].as_str();
        return has_failed.then(|| "its last Job did not succeed".to_owned());
    }
    let failed =
        condition(object, "ReplicaFailure", "True").or_else(|| condition(object, "Progressing", "False"));
    failed.filter(|_| shortfall(of, object).is_some()).map(describe)
}

fn pod_failure(pod: &Value, now: Timestamp) -> Option<String> {
    let containers =
        items(pod, "/status/initContainerStatuses").chain(items(pod, "/status/containerStatuses"));
    let failed = containers.map(|one| &one["state"]).find_map(|state| {
        let is_stuck = state["waiting"]["reason"].as_str().is_some_and(|reason| !STARTING.contains(&reason));
        let has_crashed = state["terminated"]["exitCode"].as_i64().is_some_and(|code| code != 0);
        is_stuck.then(|| &state["waiting"]).or_else(|| has_crashed.then(|| &state["terminated"]))
    });
    failed.or_else(|| unschedulable(pod, now)).map(describe)
}

fn unschedulable(pod: &Value, now: Timestamp) -> Option<&Value> {
    condition(pod, "PodScheduled", "False")
        .filter(|one| one["reason"] == "Unschedulable" && has_lasted(one, now))
}

fn condition<'a>(object: &'a Value, kind: &str, status: &str) -> Option<&'a Value> {
    items(object, "/status/conditions").find(|one| one["type"] == kind && one["status"] == status)
}

fn has_lasted(condition: &Value, now: Timestamp) -> bool {
    let since = condition["lastTransitionTime"].as_str().and_then(|text| text.parse::<Timestamp>().ok());
    since.is_none_or(|since| now.duration_since(since).as_secs() >= limits::PENDING_SECONDS_MIN)
}

/// Formats a condition or the state of a container.
fn describe(state: &Value) -> String {
    let parts: Vec<&str> =
        ["reason", "message"].into_iter().filter_map(|field| state[field].as_str()).collect();
    parts.join(": ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Assesses a workload with two healthy replicas, after `changes`, ten minutes after the epoch.
    fn assessed(resource: &str, changes: &Value, pods: &[&Value]) -> Health {
        let healthy = json!({"metadata": {"name": "web", "generation": 2}, "spec": {"replicas": 2},
            "status": {"observedGeneration": 2, "replicas": 2, "updatedReplicas": 2, "availableReplicas": 2}});
        let pods: Vec<Value> =
            pods.iter().map(|status| json!({"metadata": {"name": "p"}, "status": status})).collect();
        let (object, now) =
            (api::patch::merge(&healthy, changes).unwrap(), Timestamp::from_second(600).unwrap());
        assess(&Resource::parse(resource), &object, &pods, now)
    }

    fn pending(since: &str) -> Value {
        json!({"conditions": [{"type": "PodScheduled", "status": "False", "reason": "Unschedulable",
            "lastTransitionTime": format!("1970-01-01T00:{since}Z")}]})
    }

    #[test]
    fn only_the_scheduler_and_quotas_limit_the_capacity() {
        let refused = |message: &str| json!({"status": {"replicas": 1, "conditions": [{"type": "ReplicaFailure", "status": "True", "message": message}]}});
        let (recent, lasting) = (pending("09:59"), pending("00:00"));
        let rows = [
            (json!({}), vec![&recent], None),
            (json!({}), vec![&lasting], Some(1)),
            (json!({}), vec![&recent, &lasting], Some(0)),
            (refused("forbidden: exceeded quota: pods"), vec![], Some(1)),
            (refused("denied by a policy"), vec![], None),
        ];
        for (changes, pods, expected) in rows {
            assert_eq!(
                assessed("deployments.apps", &changes, &pods).capacity,
                expected,
                "{changes} {pods:?}"
            );
        }
    }

    #[test]
    fn every_kind_of_workload_reports_its_health_and_the_cause() {
        let status = |status: Value| json!({"status": status});
        let waiting =
            |reason: &str| json!({"containerStatuses": [{"state": {"waiting": {"reason": reason}}}]});
        let (creating, failing) = (waiting("ContainerCreating"), waiting("ErrImagePull"));
        let (recent, lasting) = (pending("09:59"), pending("00:00"));
        let down = status(json!({"availableReplicas": 1}));
        let old =
            |strategy: Value| json!({"spec": {"updateStrategy": strategy}, "status": {"updatedReplicas": 1}});
        let late = json!({"type": "Progressing", "status": "False", "reason": "ProgressDeadlineExceeded"});
        let (sets, jobs) = ("statefulsets.apps", "cronjobs.batch");
        let rows = [
            (sets, json!({}), vec![], "Healthy "),
            (sets, status(json!({"observedGeneration": 1})), vec![], "Progressing its controller"),
            (sets, down.clone(), vec![&creating, &recent], "Progressing 1 of 2 replicas are available"),
            (sets, down.clone(), vec![&creating, &failing], "Failing pod p: ErrImagePull"),
            (sets, down, vec![&lasting], "Failing pod p: Unschedulable"),
            (sets, old(json!({})), vec![], "Progressing 1 of 2 replicas are updated"),
            (sets, old(json!({"type": "OnDelete"})), vec![], "Healthy "),
            (sets, old(json!({"rollingUpdate": {"partition": 1}})), vec![], "Healthy "),
            (
                "deployments.apps",
                status(json!({"replicas": 3, "conditions": [late]})),
                vec![],
                "Failing ProgressDeadline",
            ),
            ("daemonsets.apps", status(json!({"desiredNumberScheduled": 1})), vec![], "Progressing 0 of 1"),
            (jobs, json!({}), vec![], "Healthy "),
            (
                jobs,
                status(json!({"lastScheduleTime": "2", "lastSuccessfulTime": "1"})),
                vec![],
                "Failing its last",
            ),
            (jobs, status(json!({"lastScheduleTime": "2", "active": [{}]})), vec![], "Healthy "),
        ];
        for (resource, changes, pods, expected) in rows {
            let Health { state, message, .. } = assessed(resource, &changes, &pods);
            assert!(format!("{state:?} {message}").starts_with(expected), "{changes}: {state:?} {message}");
        }
    }
}
