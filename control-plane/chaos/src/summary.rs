//! Reduces a run to the facts that faults must not change.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
};

use api::meta;
use base64::{Engine as _, prelude::BASE64_STANDARD};
use jiff::Timestamp;
use regex::Regex;
use serde::{Deserialize, Serialize};
use serde_json::Value;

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
    "Deployment.metadata.annotations.deployment.kubernetes.io/revision",
    "Deployment.status.conditions",
    "Node.metadata.annotations.node.alpha.kubernetes.io/ttl",
    "Node.spec.podCIDR",
    "Node.spec.podCIDRs",
    "Node.status",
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
        if paths.contains(&"")
            || object["metadata"]["annotations"][LEADER_ANNOTATION].is_string()
            || is_derived(object)
        {
            return None;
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
        match after {
            Some(_) => group.objects.insert(meta::uid(object).to_owned(), fields(&sorted(object), &paths)),
            None => group.objects.remove(meta::uid(object)),
        };
        Some(name)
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

/// Whether a built-in controller derives the object from another, which is compared instead.
fn is_derived(object: &Value) -> bool {
    let has_owner = |kinds: &[&str]| {
        let mut owners = object["metadata"]["ownerReferences"].as_array().into_iter().flatten();
        owners.any(|owner| owner["controller"] == true && kinds.contains(&built_in_kind(owner)))
    };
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::Objects;

    /// Summarizes writes of the form `KIND NAME MANAGER...`. The manager `-` deletes the object.
    fn summarize(writes: &[&str]) -> Summary {
        let (mut objects, mut summary) = (Objects::default(), Summary::default());
        for write in writes {
            let words: Vec<_> = write.split(' ').collect();
            let managers: Vec<_> = words[2..].iter().map(|name| json!({"manager": name})).collect();
            let owners = (words[1] == "owned").then(|| json!([{"uid": "input"}]));
            let metadata = json!({"name": words[1], "uid": words[1], "managedFields": managers, "ownerReferences": owners});
            let object = json!({"kind": words[0], "metadata": metadata, "data": write});
            let value = if write.ends_with('-') { String::new() } else { format!("KTJ10000{object}") };
            summary.record(&objects.apply(&words[..2].concat().into(), value.as_bytes(), 1).unwrap(), &[]);
        }
        summary
    }

    #[test]
    fn objects_of_the_control_plane_are_compared_once_a_client_writes_them() {
        for (write, is_compared) in [
            ("APIService a kontiki", false),
            ("APIService a operator kube-apiserver", true),
            ("ServiceAccount default", false),
            ("ServiceAccount default operator", true),
            ("ServiceAccount a", true),
            ("Pod a kube-controller-manager", true),
            ("Endpoints a operator", true),
            ("Endpoints a operator kube-controller-manager", false),
            ("PersistentVolumeClaim a kube-controller-manager", true),
        ] {
            assert_eq!(summarize(&[write]).0.len(), usize::from(is_compared), "{write}");
        }
        let summary = summarize(&["Namespace a", "Namespace a kube-controller-manager", "Namespace a -"]);
        assert_eq!(summary.0["Namespace a"].deletions, 1);
    }

    #[test]
    fn a_dependent_is_derived_only_if_its_owner_creates_such_objects() {
        for (kind, version, owner, is_scheduled, expected) in [
            ("Pod", "apps/v1", "StatefulSet", false, true),
            ("Pod", "apps/v1", "Deployment", false, false),
            ("Pod", "example.com/v1", "Job", false, false),
            ("Job", "apps/v1", "Deployment", false, false),
            ("Job", "batch/v1", "CronJob", true, true),
            ("Job", "batch/v1", "CronJob", false, false),
        ] {
            let owners = json!([{"apiVersion": version, "kind": owner, "controller": true}]);
            let annotations = is_scheduled.then(|| json!({SCHEDULED_AT: "noon"}));
            let metadata = json!({"ownerReferences": owners, "annotations": annotations});
            let version = if kind == "Job" { "batch/v1" } else { "v1" };
            let object = json!({"apiVersion": version, "kind": kind, "metadata": metadata});
            assert_eq!(is_derived(&object), expected, "{object}");
        }
    }

    #[test]
    fn the_dependents_of_a_deleted_owner_are_not_counted() {
        for (owner, count) in [("App input workload", 1), ("App input -", 0)] {
            let group = &summarize(&["App input", owner, "Secret owned", "Secret owned -"]).0["Secret owned"];
            assert_eq!((group.creations, group.deletions), (count, count));
        }
    }

    fn summarize_objects(writes: &[(&str, Value)]) -> Summary {
        let (mut objects, mut summary) = (Objects::default(), Summary::default());
        for (key, object) in writes {
            let value = if object.is_null() { String::new() } else { format!("KTJ10000{object}") };
            summary.record(&objects.apply(&key.to_string().into(), value.as_bytes(), 1).unwrap(), &[]);
        }
        summary
    }

    #[test]
    fn a_dependent_counts_if_its_owner_is_unknown_or_replaced() {
        assert_eq!(summarize(&["Secret owned"]).0["Secret owned"].creations, 1);
        let owned =
            |uid| json!({"kind": "Job", "metadata": {"name": "b", "ownerReferences": [{"uid": uid}]}});
        let old = json!({"metadata": {"uid": "old"}});
        let writes = [("a", old), ("a", Value::Null), ("b", owned("old")), ("b", owned("new"))];
        assert_eq!(summarize_objects(&writes).0["Job b"].creations, 1);
    }

    #[test]
    fn a_creation_may_win_the_race_with_the_deletion_of_its_owner() {
        let mut expected = crate::Expected::default();
        expected.add(summarize(&["App input", "App input -", "Secret owned", "Secret owned -"]));
        let run = summarize(&["App input", "Secret owned", "App input -", "Secret owned -"]);
        assert_eq!(expected.check(&run), Ok(()));
    }

    #[test]
    fn the_deletion_of_a_built_in_object_counts_unless_its_namespace_terminates() {
        for time in [None, Some("2027-01-01T00:00:00Z")] {
            let namespace =
                json!({"kind": "Namespace", "metadata": {"name": "a", "deletionTimestamp": time}});
            let account =
                json!({"kind": "ServiceAccount", "metadata": {"namespace": "a", "name": "default"}});
            let summary = summarize_objects(&[("a", namespace), ("b", account), ("b", Value::Null)]);
            assert_eq!(summary.0.contains_key("ServiceAccount a/default"), time.is_none());
        }
    }

    #[test]
    fn an_optional_annotation_masks_no_other_metadata() {
        let run = |metadata: Value| summarize_objects(&[("a", json!({"kind": "App", "metadata": metadata}))]);
        let mut expected = crate::Expected::default();
        expected.add(run(json!({})));
        expected.add(run(json!({"annotations": {"a": "b"}})));
        assert!(expected.check(&run(json!({"annotations": {"c": "d"}}))).is_ok());
        assert!(expected.check(&run(json!({"finalizers": ["a"]}))).is_err());
    }

    #[test]
    fn an_announced_retry_has_any_offset_and_postpones_a_failing_check() {
        for time in ["00:01:00", "00:01:00Z", "02:01:00+02:00"] {
            let summary = summarize(&[&format!("App a 1970-01-01T{time}")]);
            assert_eq!(summary.announced_retry_ms(Timestamp::UNIX_EPOCH), Some(60_000), "{time}");
        }
        let summary =
            summarize(&[&format!("App a {}", Timestamp::now() + jiff::SignedDuration::from_mins(4))]);
        let mut activity = crate::verdict::Activity::default();
        activity.extensions = 1;
        let mut verdict =
            |ms| activity.verdict(ms, &Default::default(), &summary, Err(crate::Failure::new("check", "")));
        assert!(verdict(1).is_none() && verdict(ANNOUNCED_RETRY_MS_MAX).is_some());
    }

    #[test]
    fn init_containers_keep_their_order() {
        let spec = json!({"initContainers": [{"name": "b"}, {"name": "a"}]});
        assert_eq!(sorted(&spec), spec);
    }

    #[test]
    fn only_an_outdated_observed_generation_is_a_difference() {
        let of = |last: u8, seen: u8| {
            fields(
                &json!({"metadata": {"generation": last}, "status": {"observedGeneration": seen}}),
                &[".metadata"],
            )
        };
        assert_eq!(of(2, 2), of(3, 3));
        assert_ne!(of(2, 2), of(2, 1));
    }

    #[test]
    fn leftovers_are_reported_after_the_last_deletion() {
        let writes = [
            "Secret webhook operator",
            "Secret input kubectl-create",
            "App a workload",
            "App b workload",
            "Secret leaked helm-controller",
            "Secret owned operator",
            "Secret cleaned operator",
            "Secret cleaned -",
            "App a -",
            "App b -",
        ];
        let startup = summarize(&writes[..1]);
        assert!(summarize(&writes[..9]).leftovers(&startup).is_empty());
        assert_eq!(summarize(&writes).leftovers(&startup), ["Secret leaked"]);
    }

    #[test]
    fn no_exception_for_a_built_in_kind_applies_to_a_custom_resource() {
        let summary = |version: &str, kind: &str| {
            summarize_objects(&[("a", json!({"apiVersion": version, "kind": kind, "status": 1}))])
        };
        for kind in IGNORED.iter().filter_map(|rule| rule.split('.').next()).chain(["Endpoints"]) {
            let custom = summary("example.com/v1", kind);
            assert!(custom.0.values().any(|group| group.values(".status").is_some()), "{kind}");
        }
        assert!(summary("networking.k8s.io/v1", "IPAddress").0.is_empty());
    }

    #[test]
    fn empty_list_items_and_selectors_are_compared() {
        let spec = json!({"egress": [{}], "from": [{"podSelector": {}}], "labels": {}});
        assert!(fields(&spec, &[]).keys().eq([".egress.0", ".from.0.podSelector"]));
    }

    #[test]
    fn a_misspelled_rule_matches_nothing() {
        let matches = |rule: &str| is_matched(rule, &json!({"kind": "App", "status": {"attempts": 1}}));
        assert!(["App", "*.status", "App.status.attempts"].into_iter().all(matches));
        assert!(!["app", "Apps", "App a", "App.status.attempt", ".status"].into_iter().any(matches));
    }

    /// Checks the writes of a run against two fault-free runs. Each write has a key and an object.
    fn check(fault_free: [&[(&str, Value)]; 2], run: &[(&str, Value)]) -> Option<String> {
        let mut expected = crate::Expected::default();
        for writes in fault_free {
            expected.add(summarize_objects(writes));
        }
        expected.check(&summarize_objects(run)).err().map(|failure| failure.detail)
    }

    fn passes(wanted: &Value, found: &Value) -> bool {
        let wanted = [("a", wanted.clone())];
        check([&wanted, &wanted], &[("a", found.clone())]).is_none()
    }

    #[test]
    fn endpoints_are_compared_without_their_order_and_the_addresses_of_pods() {
        let of = |addresses: Value| json!({"kind": "Endpoints", "subsets": [{"addresses": addresses}]});
        let pod = |name: &str, ip: &str| json!({"ip": ip, "targetRef": {"kind": "Pod", "name": name}});
        let external = of(json!([{"ip": "a"}, {"ip": "b"}]));
        assert!(passes(&external, &of(json!([{"ip": "b"}, {"ip": "a"}]))));
        assert!(!passes(&external, &of(json!([{"ip": "a"}, {"ip": "c"}]))));
        assert!(passes(&of(json!([pod("x", "a")])), &of(json!([pod("x", "b")]))));
        assert!(!passes(&of(json!([pod("x", "a")])), &of(json!([pod("y", "a")]))));
    }

    /// Returns writes of the form `NAME=PASSWORD`.
    fn secrets(writes: &str) -> Vec<(&str, Value)> {
        let secret = |name: &str, password: &str| json!({"kind": "Secret", "metadata": {"name": name}, "data": {"password": BASE64_STANDARD.encode(password)}});
        let writes = writes.split(' ').map(|write| write.split_once('=').unwrap());
        writes.map(|(name, password)| (name, secret(name, password))).collect()
    }

    #[test]
    fn a_password_is_generated_once_and_equals_its_copies() {
        let again = "Secret a .data.password was generated 2 times, but once without faults";
        let differs = "Secret b .data.password differs from Secret a .data.password, but not without faults";
        for (first, second, run, failure) in [
            ("a=1", "a=2", "a=3 a=3", None),
            ("a=1", "a=2", "a=3 a=4", Some(again)),
            ("a=1", "a=1", "a=0 a=1", None),
            ("a=1 a=2", "a=3 a=4", "a=5", None),
            ("a=1", "a=2 a=3", "a=4 a=5 a=6", None),
            ("a=p b=p", "a=q b=q", "a=r b=r", None),
            ("a=p b=p", "a=q b=q", "a=r b=s", Some(differs)),
            ("a=p b=q", "a=r b=s", "a=t b=u", None),
            ("a=p b=me:p@db", "a=q b=me:q@db", "a=r b=me:r@db", None),
            ("a=p b=me:p@db", "a=q b=me:q@db", "a=r b=me:s@db", Some(differs)),
            ("a=10:01 b=10:01", "a=10:02 b=10:02", "a=10:03 b=10:04", None),
        ] {
            let found = check([&secrets(first), &secrets(second)], &secrets(run));
            assert_eq!(found.as_deref(), failure, "{first}, {second}, {run}");
        }
    }

    #[test]
    fn a_timestamp_in_a_pod_template_is_an_additional_restart() {
        let [a, b, c, d] = [1, 2, 3, 4].map(|day| {
            let template = json!({"restartedAt": format!("2027-01-0{day}T00:00:00Z")});
            ("a", json!({"apiVersion": "apps/v1", "kind": "Deployment", "spec": {"template": template}}))
        });
        let (first, second, run) = ([a], [b], [c, d]);
        assert_eq!(check([&first, &second], &run[..1]), None);
        assert!(check([&first, &second], &run).is_some());
    }

    #[test]
    fn the_newest_condition_stands_in_for_the_observed_generation() {
        let of = |last: u8, seen: u8| {
            let conditions = json!([{"observedGeneration": 1}, {"observedGeneration": seen}]);
            fields(
                &json!({"metadata": {"generation": last}, "status": {"conditions": conditions}}),
                &[".metadata"],
            )
        };
        assert_eq!(of(2, 2), of(3, 3));
        assert_ne!(of(3, 3), of(3, 2));
        let ignored = json!({"status": {"conditions": [{"observedGeneration": 1}]}});
        assert!(fields(&ignored, &[".status.conditions"]).is_empty());
    }
}
