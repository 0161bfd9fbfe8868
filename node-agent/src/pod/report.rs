//! Writes each pod's latest status to the API server, with batching and retries.
//!
//! Patches contain only changed fields that the agent owns, so other writers' fields are preserved.
//! Superseded statuses are never sent. A new pod's first status is delayed briefly, because the next one
//! follows soon and each write loads the API server and all pod watchers.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use api::{
    Reason,
    objects::{PatchType, Target, Write},
};
use client::{refs, typed::resource_of};
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use tokio::{sync::Notify, time::Instant};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use super::conditions;
use crate::{limits, spec};

/// Status fields that the agent always writes in full.
const FIELDS: [&str; 11] = [
    "phase",
    "hostIP",
    "podIP",
    "startTime",
    "initContainerStatuses",
    "containerStatuses",
    "ephemeralContainerStatuses",
    "qosClass",
    "allocatedResources",
    "resources",
    "observedGeneration",
];
/// Lists that the API merges by key, so removals need an explicit patch directive.
const ADDRESSES: [&str; 2] = ["hostIPs", "podIPs"];

/// A handle for submitting pod statuses. Cheap to clone.
#[derive(Clone, Default)]
pub struct Handle {
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    pods: Mutex<BTreeMap<String, Entry>>,
    /// The UIDs of mirror pods, by the UIDs of their static pods. Locked after `pods`.
    mirrors: Mutex<BTreeMap<String, String>>,
    work: Notify,
    written: Notify,
}

struct Entry {
    target: Target,
    /// Whether the status is written to a mirror pod, which has a different UID.
    is_static: bool,
    written: Encoded,
    desired: Encoded,
    /// The revision of the last status write, kept until the watch catches up. A copy of the pod with an
    /// older revision is stale.
    written_revision: u64,
    /// The newest version of the Pod that the watch delivered while a status write was pending.
    observed: Option<Arc<Pod>>,
    /// Delays writes until this time, while the status [`is_starting`] or after a failure.
    held_until: Option<Instant>,
    /// The number of consecutive failed writes.
    failures: u32,
}

/// A JSON-encoded status, which uses a tenth of the memory of the parsed form.
type Encoded = Arc<str>;

impl Entry {
    fn is_due(&self) -> bool {
        self.written != self.desired
    }

    fn back_off(&mut self) {
        self.failures = self.failures.saturating_add(1);
        self.held_until = Some(Instant::now() + retry::REQUEST.delay(self.failures));
    }

    /// Adopts a newer status from another writer as the baseline for diffs, unless a write is pending.
    fn take_observed(&mut self) {
        if self.is_due() {
            return;
        }
        let Some(pod) = self.observed.take() else { return };
        let revision = refs::revision(&pod.metadata);
        if revision > self.written_revision {
            self.written = encode(spec::status(&pod));
            // The worker is about to adopt a terminal phase from another writer. Its older status must not
            // undo that phase in the meantime.
            let has_other_phase = || decode(&self.desired)["phase"] != json!(spec::status(&pod).phase);
            if !self.is_static && spec::is_terminal(&pod) && has_other_phase() {
                self.desired = Arc::clone(&self.written);
            }
        }
        if revision >= self.written_revision {
            self.written_revision = 0;
        }
        if !self.is_due() {
            self.written = Arc::clone(&self.desired);
        }
    }
}

/// Whether a status reports only that containers are being created. False once there is a pod IP: network
/// policies depend on it, so its write must not be delayed.
fn is_starting(status: &PodStatus) -> bool {
    let mut containers = status.init_container_statuses.iter().chain(&status.container_statuses).flatten();
    status.phase.as_deref() == Some("Pending")
        && status.pod_ip.is_none()
        && containers.all(|container| {
            let waiting = container.state.as_ref().and_then(|state| state.waiting.as_ref());
            let reason = waiting.and_then(|waiting| waiting.reason.as_deref());
            matches!(reason, Some("ContainerCreating" | "PodInitializing"))
        })
}

impl Handle {
    /// Submits a pod's status to be written. The first time that a pod is reported, the patch is computed
    /// against the status in `pod`.
    pub fn report(&self, pod: &Pod, status: &PodStatus) {
        let desired = encode(status);
        let mut pods = self.shared.pods.lock();
        let entry = pods.entry(spec::uid(pod).to_owned()).or_insert_with(|| Entry {
            target: target(pod),
            is_static: spec::is_static(pod),
            written: encode(spec::status(pod)),
            desired: Encoded::default(),
            written_revision: 0,
            observed: None,
            held_until: Some(Instant::now() + limits::STATUS_HOLD),
            failures: 0,
        });
        if entry.desired != desired {
            entry.held_until = entry.held_until.filter(|_| is_starting(status));
            entry.desired = desired;
            self.shared.work.notify_one();
        }
    }

    /// Records a pod update from the API, and writes the computed status again if the stored one differs.
    /// `uid` is the pod's UID on the node, which for a static pod differs from its mirror pod's UID.
    pub fn observed(&self, uid: &str, pod: &Arc<Pod>) {
        if let Some(entry) = self.shared.pods.lock().get_mut(uid) {
            entry.observed = Some(Arc::clone(pod));
            entry.take_observed();
            if entry.is_due() {
                self.shared.work.notify_one();
            }
        }
    }

    /// Sets the UIDs of the mirror pods, by the UIDs of their static pods. Without a mirror pod, a status is
    /// not written, because another pod may have the name.
    pub fn set_mirrors(&self, mirrors: BTreeMap<String, String>) {
        let mut pods = self.shared.pods.lock();
        let mut known = self.shared.mirrors.lock();
        for (uid, mirror) in &mirrors {
            if let Some(entry) = pods.get_mut(uid).filter(|_| known.get(uid) != Some(mirror)) {
                (entry.written, entry.held_until) = (encode(&PodStatus::default()), None);
                self.shared.work.notify_one();
            }
        }
        *known = mirrors;
    }

    /// Returns a pod's latest status, which may not have reached the API.
    pub(crate) fn latest(&self, uid: &str) -> Option<PodStatus> {
        let status = Arc::clone(&self.shared.pods.lock().get(uid)?.desired);
        api::json::trusted::from_str(&status).ok()
    }

    /// Forgets a pod.
    pub fn forget(&self, uid: &str) {
        self.shared.pods.lock().remove(uid);
        self.shared.written.notify_waiters();
    }

    /// Waits until the pod's latest status is written or the pod is no longer tracked.
    pub async fn flushed(&self, uid: &str) {
        loop {
            let written = self.shared.written.notified();
            tokio::pin!(written);
            written.as_mut().enable();
            let done = self.shared.pods.lock().get(uid).is_none_or(|e| !e.is_due());
            if done {
                return;
            }
            written.await;
        }
    }

    /// Writes statuses until shutdown.
    pub async fn run(self, client: client::Client, shutdown: CancellationToken) {
        let work = async {
            let mut failures = 0_u32;
            loop {
                if failures > 0 {
                    tokio::time::sleep(retry::REQUEST.delay(failures)).await;
                } else if let Some(end) = self.next_end_of_hold() {
                    _ = tokio::time::timeout_at(end, self.shared.work.notified()).await;
                } else {
                    self.shared.work.notified().await;
                }
                failures = if self.write_all(&client).await { 0 } else { failures.saturating_add(1) };
            }
        };
        shutdown.run_until_cancelled(work).await;
    }

    fn next_end_of_hold(&self) -> Option<Instant> {
        self.shared.pods.lock().values().filter_map(|entry| entry.held_until).min()
    }

    /// Writes all pending statuses. Returns false if a whole batch failed.
    async fn write_all(&self, client: &client::Client) -> bool {
        let mut tried = BTreeSet::new();
        let mut complete = true;
        loop {
            let batch = self.next_batch(&tried);
            if batch.is_empty() {
                self.shared.written.notify_waiters();
                return complete;
            }
            tried.extend(batch.iter().map(|(uid, _, _)| uid.clone()));
            let writes = batch.iter().map(|(_, _, write)| write.clone()).collect();
            match client.objects().batch(writes, client.write_options()).await {
                Ok(outcomes) => {
                    for ((uid, desired, _), outcome) in batch.into_iter().zip(outcomes) {
                        self.settle(&uid, desired, outcome.map(|pod| revision_of(&pod)));
                    }
                }
                Err(status) => {
                    warn!(error = %status, "pod statuses could not be written");
                    complete = false;
                }
            }
            self.shared.written.notify_waiters();
        }
    }

    fn next_batch(&self, tried: &BTreeSet<String>) -> Vec<(String, Encoded, Write)> {
        let mut pods = self.shared.pods.lock();
        let now = Instant::now();
        let mirrors = self.shared.mirrors.lock();
        // The hold of a pod that has had its turn must remain, because its end starts the next round.
        for (_, entry) in pods.iter_mut().filter(|(uid, _)| !tried.contains(*uid)) {
            entry.held_until = entry.held_until.filter(|end| *end > now);
        }
        let fresh = pods
            .iter_mut()
            .filter(|(uid, entry)| entry.held_until.is_none() && entry.is_due() && !tried.contains(*uid));
        let mut bytes = 0;
        let write = |(uid, entry): (&String, &mut Entry)| {
            // An oversized batch would fail for all of its pods.
            if bytes >= limits::STATUS_BYTES_MAX {
                return None;
            }
            let Some(status) = diff(&decode(&entry.written), &decode(&entry.desired)) else {
                // The statuses differ only in fields that the agent does not own.
                let desired = Arc::clone(&entry.desired);
                self.mark_written(entry, desired);
                return None;
            };
            let api_uid = if entry.is_static { mirrors.get(uid)? } else { uid };
            let body = json!({"metadata": {"uid": api_uid}, "status": status}).to_string();
            if body.len() > limits::STATUS_BYTES_MAX {
                warn!(uid = uid.as_str(), bytes = body.len(), "a pod's status is too large to be written");
                entry.back_off();
                return None;
            }
            bytes += body.len();
            let write = Write::Patch(entry.target.clone(), PatchType::Strategic, body.into());
            Some((uid.clone(), entry.desired.clone(), write))
        };
        fresh.filter_map(write).take(limits::STATUS_BATCH_MAX).collect()
    }

    fn mark_written(&self, entry: &mut Entry, status: Encoded) {
        entry.written = status;
        entry.take_observed();
        if entry.is_due() {
            self.shared.work.notify_one();
        }
    }

    /// Records the result of a write. A failure delays only this pod, because a webhook, a policy or the
    /// pod's own status can be the cause.
    fn settle(&self, uid: &str, desired: Encoded, outcome: Result<u64, api::Status>) {
        let mut pods = self.shared.pods.lock();
        match outcome {
            Ok(revision) => {
                if let Some(entry) = pods.get_mut(uid) {
                    (entry.written_revision, entry.failures) = (revision, 0);
                    self.mark_written(entry, desired);
                }
            }
            // The pod is gone: its status no longer matters.
            Err(status) if status.is(Reason::NotFound) => {
                debug!(uid, error = %status, "dropping the status of a deleted pod");
                pods.remove(uid);
            }
            Err(status) => {
                warn!(uid, error = %status, "a pod's status could not be written");
                if let Some(entry) = pods.get_mut(uid) {
                    entry.back_off();
                }
            }
        }
    }
}

fn target(pod: &Pod) -> Target {
    Target::new(resource_of::<Pod>(), spec::namespace(pod), spec::name(pod)).subresource("status")
}

fn encode(status: &PodStatus) -> Encoded {
    serde_json::to_string(status).unwrap_or_default().into()
}

fn decode(status: &str) -> Value {
    api::json::trusted::from_str(status).unwrap_or_default()
}

/// The resource version of an encoded object; 0 if it has none.
fn revision_of(object: &[u8]) -> u64 {
    #[derive(Deserialize)]
    struct Object {
        metadata: Metadata,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Metadata {
        resource_version: String,
    }
    api::json::trusted::from_slice::<Object>(object)
        .ok()
        .and_then(|o| o.metadata.resource_version.parse().ok())
        .unwrap_or(0)
}

/// Returns the patch from `written` to `desired`, or `None` if it would be empty.
fn diff(written: &Value, desired: &Value) -> Option<Value> {
    let mut patch = Map::new();
    for field in FIELDS {
        let (before, after) = (value(written, field), value(desired, field));
        if before != after {
            patch.insert(field.to_owned(), after);
        }
    }
    // Another writer's reason and message last until the phase changes.
    let is_reset = patch.contains_key("phase") || is_resumed(written, desired);
    for field in ["reason", "message"] {
        let after = value(desired, field);
        if is_reset || (!after.is_null() && after != value(written, field)) {
            patch.insert(field.to_owned(), after);
        }
    }
    for field in ADDRESSES {
        let (before, after) = (value(written, field), value(desired, field));
        if before != after {
            patch.insert(field.to_owned(), replace_list_patch(before, after));
        }
    }
    let conditions = changed_conditions(written, desired);
    if !conditions.is_empty() {
        patch.insert("conditions".into(), Value::Array(conditions));
    }
    (!patch.is_empty()).then_some(Value::Object(patch))
}

/// Whether a pod runs again although its status says that the agent is stopping it. Earlier versions reported
/// that before the pod had stopped.
fn is_resumed(written: &Value, desired: &Value) -> bool {
    let is_ours = |c: &Value| c["type"] == conditions::DISRUPTED && c["reason"] == conditions::TERMINATION;
    desired["reason"].is_null() && written["conditions"].as_array().is_some_and(|all| all.iter().any(is_ours))
}

fn value(status: &Value, field: &str) -> Value {
    match status.get(field) {
        Some(Value::Array(items)) if items.is_empty() => Value::Null,
        other => other.cloned().unwrap_or_default(),
    }
}

/// Builds a patch that replaces a list instead of merging it by key.
fn replace_list_patch(before: Value, after: Value) -> Value {
    match (before, after) {
        (Value::Array(_), Value::Array(items)) => {
            Value::Array(std::iter::once(json!({"$patch": "replace"})).chain(items).collect())
        }
        (_, after) => after,
    }
}

/// Returns the patch for the agent's conditions if any changed. Removed fields are set to null.
fn changed_conditions(written: &Value, desired: &Value) -> Vec<Value> {
    let of = |status: &Value, r#type: &str| {
        let list = status.get("conditions").and_then(Value::as_array);
        list.and_then(|l| l.iter().find(|c| c["type"] == r#type)).cloned().unwrap_or_default()
    };
    let types = conditions::OWNED
        .iter()
        .chain(&conditions::TRANSIENT)
        .chain([&conditions::DISRUPTED, &conditions::RESTARTING]);
    let own = types.map(|t| (of(written, t), of(desired, t)));
    let (pairs, gone): (Vec<_>, Vec<_>) = own.partition(|(_, after)| !after.is_null());
    let is_ours = |before: &Value| {
        (before["type"] == conditions::DISRUPTED && is_resumed(written, desired))
            || conditions::TRANSIENT.iter().any(|t| before["type"] == **t)
    };
    let gone = gone.into_iter().filter(|(before, _)| is_ours(before));
    let gone: Vec<Value> =
        gone.map(|(before, _)| json!({"type": before["type"], "$patch": "delete"})).collect();
    let differs = |(before, after): &(Value, Value)| before != after;
    if gone.is_empty() && !pairs.iter().any(differs) {
        return Vec::new();
    }
    let complete = |(before, mut after): (Value, Value)| {
        if let (Some(before), Some(after)) = (before.as_object(), after.as_object_mut()) {
            for key in before.keys().filter(|k| *k != "lastProbeTime") {
                after.entry(key.clone()).or_insert(Value::Null);
            }
        }
        after
    };
    pairs.into_iter().map(complete).chain(gone).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_by_another_writer_is_undone_also_when_it_is_seen_before_our_write_returns() {
        let pod = |revision: u64, ready: &str| -> Arc<Pod> {
            let status = json!({"conditions": [{"type": "Ready", "status": ready}]});
            let metadata = json!({"uid": "u", "resourceVersion": revision.to_string()});
            Arc::new(serde_json::from_value(json!({"metadata": metadata, "status": status})).unwrap())
        };
        // The agent's write gets revision 5, so a copy of the pod with an earlier revision is stale and
        // triggers no rewrite.
        for (seen, writes) in [(4, 0), (6, 1)] {
            let reporter = Handle::default();
            reporter.report(&pod(1, "False"), spec::status(&pod(1, "True")));
            let (uid, status, _) = reporter.next_batch(&BTreeSet::new()).remove(0);
            reporter.observed("u", &pod(seen, "False"));
            reporter.settle(&uid, status, Ok(5));
            assert_eq!(reporter.next_batch(&BTreeSet::new()).len(), writes, "{seen}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_starting_status_is_deferred_until_progress_or_timeout() {
        let pod: Pod = serde_json::from_value(json!({"metadata": {"uid": "u"}})).unwrap();
        let waiting = |reason: &str| -> PodStatus {
            let container = json!({"name": "c", "state": {"waiting": {"reason": reason}}});
            serde_json::from_value(json!({"phase": "Pending", "containerStatuses": [container]})).unwrap()
        };
        let with_init = |reason: &str| PodStatus {
            init_container_statuses: waiting(reason).container_statuses,
            ..waiting("PodInitializing")
        };
        assert!(is_starting(&with_init("PodInitializing")) && !is_starting(&with_init("ErrImagePull")));
        let starting = waiting("ContainerCreating");
        let with_address = PodStatus { pod_ip: Some("10.0.0.1".into()), ..starting.clone() };
        for next in [Some(with_address), Some(waiting("ErrImagePull")), None] {
            let reporter = Handle::default();
            reporter.report(&pod, &starting);
            assert!(reporter.next_batch(&BTreeSet::new()).is_empty());
            match next {
                Some(status) => reporter.report(&pod, &status),
                None => tokio::time::sleep_until(reporter.next_end_of_hold().unwrap()).await,
            }
            assert_eq!(reporter.next_batch(&BTreeSet::new()).len(), 1);
            assert_eq!(reporter.next_end_of_hold(), None);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_or_rejected_status_does_not_hold_up_other_pods() {
        let reporter = Handle::default();
        let max = limits::STATUS_BYTES_MAX;
        for (uid, bytes) in [("a", max), ("b", max * 2 / 3), ("c", max * 2 / 3), ("d", 1)] {
            let pod: Pod = serde_json::from_value(json!({"metadata": {"uid": uid}})).unwrap();
            reporter.report(&pod, &PodStatus { message: Some("x".repeat(bytes)), ..PodStatus::default() });
        }
        let mut batches = Vec::new();
        for _ in 0..3 {
            let mut uids = String::new();
            for (uid, status, _) in reporter.next_batch(&BTreeSet::new()) {
                let outcome = if uid == "b" { Err(api::Status::internal("a webhook failed")) } else { Ok(5) };
                reporter.settle(&uid, status, outcome);
                uids.push_str(&uid);
            }
            batches.push(uids);
        }
        assert_eq!(batches, ["bc", "d", ""]);
        tokio::time::sleep(retry::REQUEST.max()).await;
        assert_eq!(reporter.next_batch(&BTreeSet::new())[0].0, "b");
    }

    #[test]
    fn the_status_of_a_static_pod_is_written_only_to_its_mirror_pod() {
        let pod = json!({"metadata": {"uid": "u", "annotations": {(crate::manifest::SOURCE): "file"}}});
        let reporter = Handle::default();
        let status = PodStatus { phase: Some("Running".into()), ..PodStatus::default() };
        reporter.report(&serde_json::from_value(pod).unwrap(), &status);
        assert!(reporter.next_batch(&BTreeSet::new()).is_empty());
        reporter.set_mirrors([("u".to_owned(), "mirror".to_owned())].into());
        let Write::Patch(_, _, body) = reporter.next_batch(&BTreeSet::new()).remove(0).2 else {
            panic!("no patch")
        };
        assert!(String::from_utf8_lossy(&body).contains(r#""uid":"mirror""#));
    }

    #[test]
    fn only_what_changed_is_patched() {
        let written = json!({"phase": "Pending", "hostIP": "1.1.1.1", "nominatedNodeName": "x",
            "conditions": [{"type": "Ready", "status": "False", "reason": "ContainersNotReady"}, {"type": "Gate"}]});
        assert_eq!(diff(&written, &written), None);
        assert_eq!(diff(&json!({"phase": "Running", "reason": "Other"}), &json!({"phase": "Running"})), None);
        let mut desired = written.clone();
        desired["phase"] = json!("Running");
        desired["nominatedNodeName"] = Value::Null;
        assert_eq!(
            diff(&written, &desired),
            Some(json!({"phase": "Running", "reason": null, "message": null}))
        );
        desired["conditions"] = json!([{"type": "Ready", "status": "True"}]);
        let patch = diff(&written, &desired).unwrap();
        assert_eq!(patch["conditions"], json!([{"type": "Ready", "status": "True", "reason": null}]));
    }

    #[test]
    fn conditions_that_no_longer_hold_are_deleted_if_they_are_ours() {
        let with = |types: &[&str]| {
            let rows: Vec<Value> = types.iter().map(|t| json!({"type": t, "status": "True"})).collect();
            json!({"conditions": rows})
        };
        let patch = diff(&with(&["PodResizePending", "DisruptionTarget"]), &with(&[])).unwrap();
        assert_eq!(patch["conditions"], json!([{"type": "PodResizePending", "$patch": "delete"}]));
        assert_eq!(diff(&with(&["DisruptionTarget"]), &with(&[])), None);
        let disrupted = json!({"type": "DisruptionTarget", "reason": "TerminationByKubelet"});
        let stopped = json!({"reason": "Terminated", "conditions": [disrupted]});
        assert_eq!(diff(&stopped, &json!({"reason": "Terminated"})), None);
        let patch = diff(&stopped, &json!({})).unwrap();
        assert_eq!(patch["conditions"], json!([{"type": "DisruptionTarget", "$patch": "delete"}]));
    }

    #[test]
    fn addresses_are_replaced_not_merged() {
        let at = |ip: &str| json!({"podIPs": [{"ip": ip}]});
        let patch = diff(&at("10.0.0.1"), &at("10.0.0.2")).unwrap();
        assert_eq!(patch["podIPs"], json!([{"$patch": "replace"}, {"ip": "10.0.0.2"}]));
        assert_eq!(diff(&json!({}), &at("10.0.0.1")).unwrap(), at("10.0.0.1"));
    }
}
