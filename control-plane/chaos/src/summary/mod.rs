//! Reduces a run to the facts that faults must not change.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
};

use api::meta;
use base64::{Engine as _, prelude::BASE64_STANDARD};
use jiff::Timestamp;
use regex::Regex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{
    call::LEADER_ANNOTATION,
    limits::ANNOUNCED_RETRY_MS_MAX,
    objects::{self, Change, built_in_kind, kind},
};

/// Kinds and fields that depend on timing or on the number of attempts, even with a correct controller.
const IGNORED: &[&str] = &[
    "ControllerRevision",
    "Event",
    "IPAddress",
    "Lease",
    "*.metadata.generation",
    "*.metadata.managedFields",
    "*.metadata.resourceVersion",
    "DaemonSet.metadata.annotations.deprecated.daemonset.template.generation",
    "Deployment.metadata.annotations.deployment.kubernetes.io/revision",
    "Deployment.status.conditions",
    "Node.metadata.annotations.node.alpha.kubernetes.io/ttl",
    "Node.spec.podCIDR",
    "Node.spec.podCIDRs",
    "Node.status",
    "PersistentVolumeClaim.metadata.annotations.volume.kubernetes.io/selected-node",
    "Pod.metadata.labels.topology.kubernetes.io/region",
    "Pod.metadata.labels.topology.kubernetes.io/zone",
    "Pod.spec.nodeName",
    "Pod.status",
    "Service.spec.clusterIP",
    "Service.spec.clusterIPs",
];
/// Field names that are ignored at any depth.
const IGNORED_NAMES: &[&str] = &["nodePort", "observedGeneration", "resourceVersion"];
/// The fields of a pod's endpoint that depend on the order in which pods were scheduled.
const POD_PLACEMENT: &[&str] = &["addresses", "ip", "nodeName"];

/// The annotation with which the CronJob controller marks its Jobs.
const SCHEDULED_AT: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";

/// The annotation of a dynamically provisioned volume.
const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";

/// The field managers of the control plane.
const CONTROL_PLANE: &[&str] = &[
    "api-priority-and-fairness-config-consumer-v1",
    "api-priority-and-fairness-config-producer-v1",
    "kontiki",
    "kube-apiserver",
    "kube-controller-manager",
];

/// Matches UIDs and RFC 3339 timestamps.
static UNIQUE: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9:.]{8,}([+-][0-9]{2}:[0-9]{2})?")
        .expect("the pattern is valid")
});

/// The objects that changed during a run. Objects with the same `generateName` form one group.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Summary(pub(crate) BTreeMap<String, Group>);

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Group {
    pub(crate) creations: usize,
    pub(crate) deletions: usize,
    /// Whether the workload created it. That is assumed for an object with no fields, which has no manager.
    by_workload: bool,
    /// The UIDs of objects that were created for a deleted owner. They are not counted: any controller with a
    /// stale cache creates them, and the garbage collector removes them.
    pub(crate) garbage: BTreeSet<String>,
    /// The fields of the objects that exist, by UID.
    pub(crate) objects: BTreeMap<String, Fields>,
    /// The initial fields of the objects that predate the run, by UID.
    pub(crate) originals: BTreeMap<String, Fields>,
    /// Every value of the fields that must not be generated again, by path. See [`is_costly_to_change`].
    pub(crate) history: BTreeMap<String, BTreeSet<String>>,
    /// The paths and values that were overwritten or removed. A run that still has one may be unfinished.
    pub(crate) replaced: BTreeSet<(String, String)>,
    /// The labels of the pods of a built-in workload, by UID. These pods are not in `objects`.
    pub(crate) pod_labels: BTreeMap<String, Fields>,
    /// The paths of the labels that were added, changed or removed after such a pod was created.
    pub(crate) edited_labels: BTreeSet<String>,
}

/// Scalar values as JSON, by a path such as `.spec.replicas`.
type Fields = BTreeMap<String, String>;

impl Summary {
    /// Records a change and returns its group's name, unless it affects only ignored kinds or fields.
    pub(crate) fn record(&mut self, change: &Change<'_>, ignored: &[String]) -> Option<String> {
        let object = change.after.or(change.before.as_ref())?;
        let built_in = built_in_kind(object);
        let mut paths: Vec<_> = IGNORED.iter().filter_map(|rule| ignored_path(rule, built_in)).collect();
        paths.extend(ignored.iter().filter_map(|rule| ignored_path(rule, kind(object))));
        // A provisioned volume is on the node that the scheduler happened to choose.
        if built_in == "PersistentVolume" && object["metadata"]["annotations"][PROVISIONED_BY].is_string() {
            paths.push(".spec.nodeAffinity");
        }
        if paths.contains(&"") || object["metadata"]["annotations"][LEADER_ANNOTATION].is_string() {
            return None;
        }
        if is_derived(object) {
            return self.record_labels(replica_group(object)?, change, &paths);
        }
        let [before, after] =
            [change.before.as_ref(), change.after].map(|object| Some(fields(object?, &paths)));
        if before == after {
            return None;
        }
        let name = match object["metadata"]["generateName"].as_str() {
            Some(prefix) => objects::describe(object, &format!("{prefix}*")),
            None => objects::describe(object, meta::name(object)),
        };
        let name = UNIQUE.replace_all(&name, "*").into_owned();
        if is_built_in(object) && !self.0.contains_key(&name) && !change.is_direct_deletion() {
            return None;
        }
        let group = self.0.entry(name.clone()).or_default();
        if before.is_none() {
            let is_workload =
                |manager: &str| matches!(manager, "helm" | "workload") || manager.starts_with("kubectl");
            group.by_workload = managers(object).all(is_workload);
            group.garbage.extend(change.is_garbage().then(|| meta::uid(object).to_owned()));
        } else if after.is_some() && !change.is_garbage() && group.garbage.remove(meta::uid(object)) {
            group.creations += 1;
        }
        if !group.garbage.contains(meta::uid(object)) {
            group.creations += usize::from(before.is_none());
            group.deletions += usize::from(after.is_none());
            for (path, value) in
                after.iter().flatten().filter(|(path, _)| is_costly_to_change(built_in, path))
            {
                group.history.entry(path.clone()).or_default().insert(value.clone());
            }
        }
        if let Some(original) = &change.before
            && !group.objects.contains_key(meta::uid(object))
        {
            group.originals.insert(meta::uid(object).to_owned(), fields(&sorted(original), &paths));
        }
        let previous = match after {
            Some(_) => group.objects.insert(meta::uid(object).to_owned(), fields(&sorted(object), &paths)),
            None => group.objects.remove(meta::uid(object)),
        };
        let current = group.objects.get(meta::uid(object));
        for (path, value) in
            previous.as_ref().or(group.originals.get(meta::uid(object))).into_iter().flatten()
        {
            if current.and_then(|fields| fields.get(path)) != Some(value) {
                group.replaced.insert((path.clone(), UNIQUE.replace_all(value, "*").into_owned()));
            }
        }
        Some(name)
    }

    /// Records the labels of a built-in workload's pods. Operators edit them to route a Service to the primary.
    fn record_labels(&mut self, name: String, change: &Change<'_>, ignored: &[&str]) -> Option<String> {
        let labels =
            |pod: &Value| fields(&json!({"metadata": {"labels": pod["metadata"]["labels"]}}), ignored);
        let is_member =
            |pod: &&Value| replica_group(pod).as_ref() == Some(&name) && !meta::is_terminating(pod);
        let members = change.objects.iter().filter(is_member);
        let current: BTreeMap<_, _> = members.map(|pod| (meta::uid(pod).to_owned(), labels(pod))).collect();
        let group = self.0.entry(name.clone()).or_default();
        if let (Some(before), Some(after)) = (change.before.as_ref().map(labels), change.after.map(labels)) {
            let edited =
                before.keys().chain(after.keys()).filter(|path| before.get(*path) != after.get(*path));
            group.edited_labels.extend(edited.cloned());
        }
        let has_changed = current != group.pod_labels;
        group.pod_labels = current;
        (has_changed && !group.edited_labels.is_empty()).then_some(name)
    }

    /// If the workload has deleted all its objects of some kind, returns the objects without an owner that
    /// controllers have created since `startup`. A comparison cannot find a leak that occurs in every run.
    pub fn leftovers(&self, startup: &Self) -> Vec<&str> {
        let mut remaining = BTreeMap::<_, usize>::new();
        for (name, group) in self.0.iter().filter(|(_, group)| group.by_workload) {
            *remaining.entry(name.split(' ').next()).or_default() += group.objects.len();
        }
        if remaining.values().all(|count| *count > 0) {
            return Vec::new();
        }
        let left = self.0.iter().filter(|(name, group)| {
            group.creations > group.deletions
                && !group.by_workload
                && !startup.0.contains_key(*name)
                && group.values(".metadata.ownerReferences.0.uid").is_none()
        });
        left.map(|(name, _)| name.as_str()).collect()
    }

    /// Returns the time until the last timestamp in the near future. Kopf, for example, records in an
    /// annotation that it will retry in a minute.
    pub(crate) fn announced_retry_ms(&self, now: Timestamp) -> Option<u64> {
        let values = self.0.values().flat_map(|group| group.objects.values()).flat_map(Fields::values);
        let waits = values.flat_map(|value| UNIQUE.find_iter(value)).filter_map(|text| {
            let time: Timestamp =
                text.as_str().parse().or_else(|_| format!("{}Z", text.as_str()).parse()).ok()?;
            u64::try_from(time.as_millisecond() - now.as_millisecond()).ok()
        });
        waits.filter(|ms| *ms <= ANNOUNCED_RETRY_MS_MAX).max()
    }

    /// Describes an object whose deletion waits for a finalizer.
    pub(crate) fn stuck_finalizer(&self) -> Option<String> {
        self.0.iter().find_map(|(name, group)| {
            let mut terminating =
                group.objects.values().filter(|fields| fields.contains_key(".metadata.deletionTimestamp"));
            let finalizer = terminating.find_map(|fields| fields.get(".metadata.finalizers.0"))?;
            Some(format!("{name} is terminating, but still has the finalizer {finalizer}"))
        })
    }
}

impl Group {
    /// Whether an object that predates the run was deleted.
    pub(crate) fn removed_existing(&self) -> bool {
        self.deletions > self.creations
    }

    /// Whether the objects are as they were before the run.
    pub(crate) fn is_unchanged(&self) -> bool {
        self.objects == self.originals
    }

    pub(crate) fn paths(&self) -> BTreeSet<&str> {
        self.objects.values().flat_map(Fields::keys).map(String::as_str).collect()
    }

    /// Returns the sorted values of one field in all objects, with UIDs and timestamps masked.
    pub(crate) fn values(&self, path: &str) -> Option<String> {
        let values = self.objects.values().filter_map(|fields| fields.get(path));
        let mut values: Vec<_> = values.map(|value| UNIQUE.replace_all(value, "*")).collect();
        values.sort();
        (!values.is_empty()).then(|| values.join(", "))
    }

    /// Whether a field has a value that `other` has had and replaced.
    pub(crate) fn is_behind(&self, other: &Self, path: &str) -> bool {
        let mut values = self.objects.values().filter_map(|fields| fields.get(path));
        self.values(path) != other.values(path)
            && values
                .any(|value| other.replaced.contains(&(path.into(), UNIQUE.replace_all(value, "*").into())))
    }

    /// Like [`Self::values`], for a key of a Secret. Nothing is masked.
    pub(crate) fn decoded(&self, path: &str) -> Option<String> {
        let values = self.objects.values().filter_map(|fields| fields.get(path));
        let mut values: Vec<_> =
            values.filter_map(|it| BASE64_STANDARD.decode(it.trim_matches('"')).ok()).collect();
        values.sort();
        (!values.is_empty()).then(|| String::from_utf8_lossy(&values.concat()).into_owned())
    }
}

/// Whether a rule ignores the object or any of its fields.
pub(crate) fn is_matched(rule: &str, object: &Value) -> bool {
    ignored_path(rule, kind(object)).is_some_and(|path| {
        let object = sorted(object);
        fields(&object, &[path]) != fields(&object, &[])
    })
}

/// Returns the field that a rule ignores in objects of a kind. An empty path stands for the whole object.
fn ignored_path<'a>(rule: &'a str, kind: &str) -> Option<&'a str> {
    let (selected, path) = rule.split_at(rule.find('.').unwrap_or(rule.len()));
    (selected == kind || selected == "*").then_some(path)
}

fn managers(object: &Value) -> impl Iterator<Item = &str> {
    let entries = object["metadata"]["managedFields"].as_array().into_iter().flatten();
    entries.map(|entry| entry["manager"].as_str().unwrap_or_default())
}

/// Whether only the control plane has written the object. A run may start before such an object exists.
fn is_built_in(object: &Value) -> bool {
    let is_candidate = match (built_in_kind(object), meta::name(object)) {
        // A StatefulSet's volumes hold the application's data, and operators delete them.
        ("PersistentVolume" | "PersistentVolumeClaim", _) => false,
        // Otherwise, it would matter whether the node had already written the status.
        ("Pod", _) => false,
        // It is created with no fields, and therefore with no manager.
        ("ServiceAccount", "default") => true,
        _ => managers(object).next().is_some(),
    };
    is_candidate && managers(object).all(|manager| CONTROL_PLANE.contains(&manager))
}

fn is_controlled_by(object: &Value, kinds: &[&str]) -> bool {
    let mut owners = object["metadata"]["ownerReferences"].as_array().into_iter().flatten();
    owners.any(|owner| owner["controller"] == true && kinds.contains(&built_in_kind(owner)))
}

/// Returns the group of a long-running pod of a built-in workload. All revisions of a Deployment form one group.
fn replica_group(pod: &Value) -> Option<String> {
    if kind(pod) != "Pod" || !is_controlled_by(pod, &["DaemonSet", "ReplicaSet", "StatefulSet"]) {
        return None;
    }
    let prefix = pod["metadata"]["generateName"].as_str()?;
    let hash = pod["metadata"]["labels"]["pod-template-hash"].as_str();
    let prefix = hash.and_then(|hash| prefix.strip_suffix('-')?.strip_suffix(hash)).unwrap_or(prefix);
    Some(objects::describe(pod, &format!("{prefix}*")))
}

/// Whether a built-in controller derives the object from another, which is compared instead.
fn is_derived(object: &Value) -> bool {
    let has_owner = |kinds: &[&str]| is_controlled_by(object, kinds);
    match built_in_kind(object) {
        "Pod" => has_owner(&["DaemonSet", "Job", "ReplicaSet", "StatefulSet"]),
        "ReplicaSet" => has_owner(&["Deployment"]),
        // A Job that an operator starts from a CronJob has the same owner, but no scheduled time.
        "Job" => has_owner(&["CronJob"]) && object["metadata"]["annotations"][SCHEDULED_AT].is_string(),
        "Endpoints" | "EndpointSlice" => managers(object).any(|manager| CONTROL_PLANE.contains(&manager)),
        _ => false,
    }
}

/// Whether a field holds a credential, which may already be in use, or restarts pods when it changes.
fn is_costly_to_change(built_in_kind: &str, path: &str) -> bool {
    match built_in_kind {
        "Secret" => path.starts_with(".data."),
        "DaemonSet" | "Deployment" | "StatefulSet" => path.starts_with(".spec.template."),
        _ => false,
    }
}

/// Sorts lists by name or address. A list that is built from a Go map usually has the same order, so the
/// fault-free runs do not show that it is random. Reordering still counts as a change: it can cause a write loop.
fn sorted(value: &Value) -> Value {
    match value {
        Value::Object(map) => map
            .iter()
            .map(|(name, value)| match value {
                // Init containers run in this order.
                Value::Array(items) if name == "initContainers" => {
                    (name.clone(), items.iter().map(sorted).collect())
                }
                _ => (name.clone(), sorted(value)),
            })
            .collect(),
        Value::Array(items) => {
            let mut items: Vec<_> = items.iter().collect();
            items.sort_by_key(|item| {
                ["/name", "/targetRef/name", "/ip", "/addresses/0"].map(|key| item.pointer(key)?.as_str())
            });
            items.into_iter().map(sorted).collect()
        }
        scalar => scalar.clone(),
    }
}

/// Returns the fields that are compared.
fn fields(object: &Value, ignored: &[&str]) -> Fields {
    let mut fields = Fields::new();
    flatten(object, String::new(), ignored, &mut fields);
    // Generations depend on the number of attempts, but the status must catch up with the last one.
    let conditions = object["status"]["conditions"].as_array();
    let conditions = conditions.filter(|_| !ignored.contains(&".status.conditions")).into_iter().flatten();
    let observed = |it: &Value| it["observedGeneration"].as_i64();
    if let Some(observed) = observed(&object["status"]).or_else(|| conditions.filter_map(observed).max())
        && !ignored.contains(&".status")
        && !meta::is_terminating(object)
    {
        let state = if object["metadata"]["generation"] == observed { "current" } else { "outdated" };
        flatten(&state.into(), ".status.observedGeneration".to_owned(), ignored, &mut fields);
    }
    fields
}

fn flatten(value: &Value, path: String, ignored: &[&str], fields: &mut Fields) {
    if ignored.contains(&path.as_str()) {
        return;
    }
    match value {
        Value::Null => {}
        Value::Object(map) if map.is_empty() && matters_if_empty(&path) => {
            _ = fields.insert(path, value.to_string())
        }
        Value::Object(map) => {
            let is_pod = value["targetRef"]["kind"] == "Pod";
            let is_ignored =
                |name: &str| IGNORED_NAMES.contains(&name) || is_pod && POD_PLACEMENT.contains(&name);
            for (name, value) in map.iter().filter(|(name, _)| !is_ignored(name)) {
                flatten(value, format!("{path}.{name}"), ignored, fields);
            }
        }
        Value::Array(items) => {
            // Conditions and finalizers are listed in the order in which they happened to be added.
            let mut items: Vec<_> = items.iter().collect();
            if path.ends_with(".finalizers") {
                items.sort_by_key(|item| item.as_str());
            }
            for (index, item) in items.into_iter().enumerate() {
                let condition = item["type"].as_str().filter(|_| path.ends_with(".conditions"));
                flatten(item, format!("{path}.{}", condition.unwrap_or(&index.to_string())), ignored, fields);
            }
        }
        scalar => _ = fields.insert(path, scalar.to_string()),
    }
}

/// Whether `{}` differs from an absent value. An empty NetworkPolicy rule or selector matches everything.
fn matters_if_empty(path: &str) -> bool {
    let name = path.rsplit('.').next().unwrap_or_default();
    name.parse::<usize>().is_ok() || matches!(name, "namespaceSelector" | "podSelector")
}
