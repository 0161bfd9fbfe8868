//! Reads and aggregates replica counts. Performs no I/O. Member clusters are untrusted, so the counts that
//! they report are capped based on the number of replicas assigned to them.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::{kinds::Work, limits};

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
        let is_owned = |set: &&Value| {
            let mut owners = set["metadata"]["ownerReferences"].as_array().into_iter().flatten();
            owners.any(|owner| owner["uid"] == api::meta::uid(deployment))
        };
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
        sets.iter().filter(is_owned).map(count).fold(Self::default(), Self::plus)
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
        self.updated == self.replicas && self.available >= wanted
    }
}

/// Builds the Work status entry for a Deployment in the member cluster.
pub(super) fn entry(deployment: &Value) -> Value {
    let counts = Counts::read(&deployment["status"], i32::MAX);
    let is_observed = deployment["status"]["observedGeneration"] == api::meta::generation(deployment);
    json!({"name": api::meta::name(deployment), "replicas": counts.replicas, "readyReplicas": counts.ready,
        "availableReplicas": counts.available, "updatedReplicas": if is_observed { counts.updated } else { 0 }})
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
    let condition = |kind: &str, holds: bool, reason: &str| {
        let status = if holds { "True" } else { "False" };
        let mut known = old["conditions"].as_array().into_iter().flatten();
        let same =
            known.find(|one| one["type"] == kind && one["status"] == status && one["reason"] == reason);
        let now = client::clock::whole_seconds(now);
        same.cloned().unwrap_or_else(|| {
            json!({"type": kind, "status": status, "reason": reason, "message": "Aggregated across all clusters.",
                "lastUpdateTime": now, "lastTransitionTime": now})
        })
    };
    let available = match sum.available >= wanted - max_unavailable(deployment, wanted) {
        true => condition("Available", true, "MinimumReplicasAvailable"),
        false => condition("Available", false, "MinimumReplicasUnavailable"),
    };
    let progress = if sum.is_complete(wanted) { "NewReplicaSetAvailable" } else { "ReplicaSetUpdated" };
    let nonzero = |count: i32| (count > 0).then_some(count);
    let status = json!({
        "observedGeneration": api::meta::generation(deployment),
        "replicas": nonzero(sum.replicas),
        "updatedReplicas": nonzero(sum.updated),
        "readyReplicas": nonzero(sum.ready),
        "availableReplicas": nonzero(sum.available),
        "unavailableReplicas": nonzero(wanted - sum.available),
        "terminatingReplicas": null,
        "conditions": [available, condition("Progressing", true, progress)],
    });
    let differs =
        |(field, value): (&String, &Value)| old[field] != *value && !(value.is_null() && old[field] == 0);
    let is_stale = status.as_object().into_iter().flatten().any(differs);
    is_stale.then(|| json!({"metadata": {"uid": api::meta::uid(deployment)}, "status": status}))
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
