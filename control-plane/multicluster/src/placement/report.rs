//! Reads and aggregates replica counts. Performs no I/O. Member clusters are untrusted, so the counts that
//! they report are capped based on the number of replicas assigned to them.

use api::pointer::items;
use client::placement::LOCAL_REPLICAS;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::{
    kinds::{Manifest, Work},
    limits,
};

/// The reasons of a Deployment's `Progressing` condition.
const COMPLETE: &str = "NewReplicaSetAvailable";
const TIMED_OUT: &str = "ProgressDeadlineExceeded";
const UPDATING: &str = "ReplicaSetUpdated";

/// A Deployment's replica counts, for one cluster or summed over all clusters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Counts {
    pub(super) replicas: i32,
    pub(super) updated: i32,
    pub(super) ready: i32,
    pub(super) available: i32,
}

impl Counts {
    /// Reads the counts from a Deployment or ReplicaSet status or a Work status entry, capped at `max`.
    pub(super) fn read(status: &Value, max: i32) -> Self {
        let count =
            |field: &str, max: i32| status[field].as_i64().unwrap_or(0).clamp(0, max.max(0).into()) as i32;
        let replicas = count("replicas", max);
        let ready = count("readyReplicas", replicas);
        Self {
            replicas,
            updated: count("updatedReplicas", replicas),
            ready,
            available: count("availableReplicas", ready),
        }
    }

    /// Returns a member's reported counts for a Deployment, capped at twice its `share` to allow for
    /// rollouts.
    pub(super) fn reported_counts(work: &Work, name: &str, share: i32) -> Self {
        let entry =
            work.status["deployments"].as_array().into_iter().flatten().find(|one| one["name"] == name);
        entry.map(|entry| Self::read(entry, share.saturating_mul(2))).unwrap_or_default()
    }

    /// Counts the hub's own replicas from the ReplicaSets, because its Deployment status holds the aggregate.
    pub(super) fn local(deployment: &Value, sets: &[Value]) -> Self {
        let count = |set: &Value| {
            let mut template = set["spec"]["template"].clone();
            if let Some(Value::Object(labels)) = template.pointer_mut("/metadata/labels") {
                labels.remove("pod-template-hash");
            }
            let counts = Self::read(&set["status"], i32::MAX);
            // Compare decoded templates, so that empty and absent fields are equal.
            let decoded = |template: &Value| {
                api::json::from_value::<k8s_openapi::api::core::v1::PodTemplateSpec>(template.clone()).ok()
            };
            let is_new = decoded(&template) == decoded(&deployment["spec"]["template"]);
            Self { updated: if is_new { counts.replicas } else { 0 }, ..counts }
        };
        sets.iter().filter(|set| is_owned(set, deployment)).map(count).fold(Self::default(), Self::plus)
    }

    pub(super) fn plus(self, other: Self) -> Self {
        Self {
            replicas: self.replicas.saturating_add(other.replicas),
            updated: self.updated.saturating_add(other.updated),
            ready: self.ready.saturating_add(other.ready),
            available: self.available.saturating_add(other.available),
        }
    }

    /// Returns whether a rollout to `wanted` replicas is complete.
    pub(super) fn is_complete(self, wanted: i32) -> bool {
        self.updated == self.replicas && self.available >= wanted.max(self.replicas)
    }
}

fn is_owned(set: &Value, deployment: &Value) -> bool {
    items(set, "/metadata/ownerReferences").any(|owner| owner["uid"] == api::meta::uid(deployment))
}

/// Returns a workload with the replica count and status of the hub alone. Those of a placed Deployment are
/// for the whole set.
pub(super) fn local_view(source: &Manifest, sets: &[Value]) -> Value {
    let (object, mut view) = (&source.object, source.object.clone());
    let share = api::meta::annotation(object, LOCAL_REPLICAS).and_then(|text| text.parse::<i64>().ok());
    if let Some(share) = share.filter(|_| source.of.is_deployments()) {
        let counts = Counts::local(object, sets);
        let owned = sets.iter().filter(|set| is_owned(set, object));
        let conditions: Vec<&Value> = owned.flat_map(|set| items(set, "/status/conditions")).collect();
        view["spec"]["replicas"] = json!(share.min(object["spec"]["replicas"].as_i64().unwrap_or(1)));
        view["status"] = json!({"observedGeneration": api::meta::generation(object), "conditions": conditions,
            "replicas": counts.replicas, "updatedReplicas": counts.updated, "availableReplicas": counts.available});
    }
    view
}

/// Builds the Work status entry for a Deployment in the member cluster.
pub(super) fn entry(deployment: &Value) -> Value {
    let counts = Counts::read(&deployment["status"], i32::MAX);
    json!({"name": api::meta::name(deployment), "replicas": counts.replicas, "readyReplicas": counts.ready,
        "availableReplicas": counts.available, "updatedReplicas": if is_observed(deployment) { counts.updated } else { 0 }})
}

/// Returns whether the status reflects the Work's current generation.
pub(super) fn is_current(work: &Work) -> bool {
    work.status["observedGeneration"].as_i64() == work.metadata.generation
}

/// Returns whether the member has applied the Work's current generation without errors.
pub(super) fn is_applied(work: &Work) -> bool {
    is_current(work) && work.status["message"] == ""
}

/// Strips control characters and truncates the text, so that it is safe to store and to print on a terminal.
pub(super) fn printable(text: &str) -> String {
    text.chars().filter(|one| !one.is_control()).take(limits::MESSAGE_CHARS_MAX).collect()
}

/// Returns the merge patch that writes the aggregated counts to the hub Deployment's status, or `None` if
/// unchanged.
pub(super) fn deployment_status(
    deployment: &Value,
    sum: Counts,
    wanted: i32,
    now: Timestamp,
) -> Option<Value> {
    let old = &deployment["status"];
    let condition = |kind: &str, status: &str, reason: &str| {
        let same = items(old, "/conditions")
            .find(|one| one["type"] == kind && one["status"] == status && one["reason"] == reason);
        let now = client::clock::whole_seconds(now);
        same.cloned().unwrap_or_else(|| {
            json!({"type": kind, "status": status, "reason": reason, "lastUpdateTime": now, "lastTransitionTime": now,
                "message": "Aggregated across all clusters. The Placement's status has the details."})
        })
    };
    let available = match sum.available >= wanted - max_unavailable(deployment, wanted) {
        true => condition("Available", "True", "MinimumReplicasAvailable"),
        false => condition("Available", "False", "MinimumReplicasUnavailable"),
    };
    let (holds, reason) = progress(deployment, sum, wanted, now);
    let mut progressing = condition("Progressing", holds, reason);
    if reason == UPDATING && has_progressed(deployment, sum) {
        progressing["lastUpdateTime"] = json!(client::clock::whole_seconds(now));
    }
    let nonzero = |count: i32| (count > 0).then_some(count);
    let status = json!({
        "observedGeneration": api::meta::generation(deployment),
        "replicas": nonzero(sum.replicas),
        "updatedReplicas": nonzero(sum.updated),
        "readyReplicas": nonzero(sum.ready),
        "availableReplicas": nonzero(sum.available),
        "unavailableReplicas": nonzero(wanted - sum.available),
        "terminatingReplicas": null,
        "conditions": [available, progressing],
    });
    let differs =
        |(field, value): (&String, &Value)| old[field] != *value && !(value.is_null() && old[field] == 0);
    let is_stale = status.as_object().into_iter().flatten().any(differs);
    is_stale.then(|| json!({"metadata": {"uid": api::meta::uid(deployment)}, "status": status}))
}

/// Returns the status and reason of the `Progressing` condition, by the rules of the Deployment controller.
fn progress(deployment: &Value, sum: Counts, wanted: i32, now: Timestamp) -> (&'static str, &'static str) {
    let known = items(deployment, "/status/conditions").find(|one| one["type"] == "Progressing");
    let known = known.filter(|_| is_observed(deployment)).unwrap_or(&Value::Null);
    let since = known["lastUpdateTime"].as_str().and_then(|text| text.parse::<Timestamp>().ok());
    let deadline = deployment["spec"]["progressDeadlineSeconds"].as_i64().unwrap_or(i64::MAX);
    let is_overdue = known["reason"] == TIMED_OUT
        || (known["reason"] == UPDATING
            && since.is_some_and(|since| now.duration_since(since).as_secs() > deadline));
    if deployment["spec"]["paused"] == true {
        ("Unknown", "DeploymentPaused")
    } else if sum.is_complete(wanted) || (known["reason"] == COMPLETE && sum.updated == sum.replicas) {
        ("True", COMPLETE)
    } else if is_overdue && !has_progressed(deployment, sum) {
        ("False", TIMED_OUT)
    } else {
        ("True", UPDATING)
    }
}

fn has_progressed(deployment: &Value, sum: Counts) -> bool {
    let before = Counts::read(&deployment["status"], i32::MAX);
    !is_observed(deployment)
        || sum.updated > before.updated
        || sum.ready > before.ready
        || sum.available > before.available
        || sum.replicas - sum.updated < before.replicas - before.updated
}

fn is_observed(deployment: &Value) -> bool {
    deployment["status"]["observedGeneration"] == api::meta::generation(deployment)
}

fn max_unavailable(deployment: &Value, wanted: i32) -> i32 {
    let bound = &deployment["spec"]["strategy"]["rollingUpdate"]["maxUnavailable"];
    let percent = bound.as_str().and_then(|text| text.strip_suffix('%')?.parse::<u8>().ok());
    let count = percent.map(|percent| i64::from(wanted) * i64::from(percent) / 100).or(bound.as_i64());
    count.unwrap_or(0).clamp(0, wanted.max(0).into()) as i32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_cannot_claim_more_than_its_share_allows() {
        let counts = |replicas, updated, ready, available| Counts { replicas, updated, ready, available };
        let rows = [
            (
                json!([{"name": "web", "replicas": 3, "updatedReplicas": 1, "readyReplicas": 2}]),
                counts(3, 1, 2, 0),
            ),
            (
                json!([{"name": "web", "replicas": i64::MAX, "readyReplicas": 99, "availableReplicas": -1}]),
                counts(4, 0, 4, 0),
            ),
            (json!([{"name": "web", "replicas": "many", "availableReplicas": 2}]), Counts::default()),
            (json!([{"name": "other", "replicas": 2}, 7]), Counts::default()),
            (json!("nonsense"), Counts::default()),
        ];
        for (deployments, expected) in rows {
            let work = json!({"metadata": {}, "spec": {}, "status": {"deployments": deployments}});
            assert_eq!(Counts::reported_counts(&serde_json::from_value(work).unwrap(), "web", 2), expected);
        }
        assert_eq!(
            printable(&format!("\u{1b}[2J{}", "é".repeat(9999))).chars().count(),
            limits::MESSAGE_CHARS_MAX
        );
    }

    #[test]
    fn a_rollout_without_progress_exceeds_its_deadline() {
        let mut deployment = json!({"metadata": {"uid": "1"}, "spec": {"progressDeadlineSeconds": 10}});
        // Each step is (time in seconds, generation, available replicas of five, expected reason). The hub
        // runs the three that are wanted while two fail in members.
        for (second, generation, available, expected) in [
            (0, 1, 2, UPDATING),
            (9, 1, 3, UPDATING),
            (19, 1, 3, UPDATING),
            (20, 1, 3, TIMED_OUT),
            (21, 1, 3, TIMED_OUT),
            (22, 2, 3, UPDATING),
            (23, 2, 5, COMPLETE),
            (99, 2, 1, COMPLETE),
        ] {
            deployment["metadata"]["generation"] = json!(generation);
            let sum = Counts { replicas: 5, updated: 5, ready: available, available };
            if let Some(patch) =
                deployment_status(&deployment, sum, 3, Timestamp::from_second(second).unwrap())
            {
                deployment = api::patch::merge(&deployment, &patch).unwrap();
            }
            assert_eq!(deployment["status"]["conditions"][1]["reason"], expected, "{second}");
        }
    }

    #[test]
    fn the_sum_is_written_once() {
        let deployment =
            json!({"metadata": {"uid": "1", "generation": 4}, "status": {"unavailableReplicas": 1}});
        let sum = Counts { replicas: 6, updated: 6, ready: 6, available: 6 };
        let patch = deployment_status(&deployment, sum, 6, Timestamp::UNIX_EPOCH).unwrap();
        let patched = api::patch::merge(&deployment, &patch).unwrap();
        assert_eq!(
            (&patched["status"]["readyReplicas"], patched["status"].get("unavailableReplicas")),
            (&json!(6), None)
        );
        assert_eq!(deployment_status(&patched, sum, 6, Timestamp::MAX), None);
    }
}
