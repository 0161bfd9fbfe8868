//! Reduces a run to the facts that faults must not change.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
};

use api::meta;
use regex::Regex;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    call::LEADER_ANNOTATION,
    objects::{self, Change, kind},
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

/// Matches the objects that the control plane maintains for itself. A run may start before they exist.
static BUILT_IN: LazyLock<Regex> = LazyLock::new(|| {
    let names = [
        "(Cluster)?Role(Binding)? ([^/]+/)?kontiki:.+",
        "(APIService|FlowSchema|PriorityLevelConfiguration|ServiceCIDR) .+",
        "ClusterRole (admin|edit|view)",
        "ClusterTrustBundle kubernetes.io:.+",
        "ConfigMap [^/]+/kube-root-ca.crt",
        "ConfigMap kube-public/cluster-info",
        "ConfigMap kube-system/(extension-apiserver-authentication|traffic-claims)",
        "Secret kube-system/front-proxy-ca",
        "Service (default/kubernetes|kube-system/kube-dns)",
        "ServiceAccount [^/]+/default",
    ];
    Regex::new(&format!("^({})$", names.join("|"))).expect("the pattern is valid")
});
/// Matches UIDs and RFC 3339 timestamps.
static UNIQUE: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9:.]{8,}")
        .expect("the pattern is valid")
});

/// The objects that changed during a run. Objects with the same `generateName` form one group.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Summary(pub(crate) BTreeMap<String, Group>);

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Group {
    pub(crate) creations: usize,
    pub(crate) deletions: usize,
    /// The fields of the objects that exist, by UID.
    pub(crate) objects: BTreeMap<String, Fields>,
}

/// Scalar values as JSON, by a path such as `.spec.replicas`.
type Fields = BTreeMap<String, String>;

impl Summary {
    /// Records a change and returns its group's name, unless it affects only ignored kinds or fields.
    pub(crate) fn record(&mut self, change: &Change<'_>, ignored: &[String]) -> Option<String> {
        let object = change.after.or(change.before.as_ref())?;
        let rules = IGNORED.iter().copied().chain(ignored.iter().map(String::as_str));
        let paths: Vec<_> =
            rules.filter_map(|rule| rule.strip_prefix(kind(object)).or(rule.strip_prefix('*'))).collect();
        if paths.contains(&"")
            || object["metadata"]["annotations"][LEADER_ANNOTATION].is_string()
            || is_derived(object)
            || BUILT_IN.is_match(&objects::describe(object, meta::name(object)))
        {
            return None;
        }
        let [before, after] = [change.before.as_ref(), change.after].map(|object| {
            let mut fields = Fields::new();
            flatten(object?, String::new(), &paths, &mut fields);
            Some(fields)
        });
        if before == after {
            return None;
        }
        let name = match object["metadata"]["generateName"].as_str() {
            Some(prefix) => objects::describe(object, &format!("{prefix}*")),
            None => objects::describe(object, meta::name(object)),
        };
        let name = UNIQUE.replace_all(&name, "*").into_owned();
        let group = self.0.entry(name.clone()).or_default();
        group.creations += usize::from(before.is_none());
        group.deletions += usize::from(after.is_none());
        match after {
            Some(fields) => group.objects.insert(meta::uid(object).to_owned(), fields),
            None => group.objects.remove(meta::uid(object)),
        };
        Some(name)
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
}

/// Whether a built-in controller derives the object from another, which is compared instead.
fn is_derived(object: &Value) -> bool {
    let mut owners = object["metadata"]["ownerReferences"].as_array().into_iter().flatten();
    match kind(object) {
        "Pod" | "ReplicaSet" | "Job" => {
            owners.any(|owner| owner["apiVersion"] == "apps/v1" || owner["apiVersion"] == "batch/v1")
        }
        "Endpoints" | "EndpointSlice" => true,
        _ => false,
    }
}

fn flatten(value: &Value, path: String, ignored: &[&str], fields: &mut Fields) {
    if ignored.contains(&path.as_str()) {
        return;
    }
    match value {
        Value::Null => {}
        Value::Object(map) => {
            for (name, value) in map.iter().filter(|(name, _)| !IGNORED_NAMES.contains(&name.as_str())) {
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
