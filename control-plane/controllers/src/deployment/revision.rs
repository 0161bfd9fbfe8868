//! ReplicaSet revisions: template matching, annotations and naming. Performs no I/O.

use std::collections::BTreeMap;

use client::refs;
use k8s_openapi::api::{
    apps::v1::{Deployment, ReplicaSet},
    core::v1::PodTemplateSpec,
};

use crate::{
    limits,
    template::{is_same, template_hash},
};

pub(super) const HASH_LABEL: &str = crate::template::HASH_LABEL;
pub(super) const REVISION: &str = "deployment.kubernetes.io/revision";
const REVISION_HISTORY: &str = "deployment.kubernetes.io/revision-history";
pub(super) const DESIRED_REPLICAS: &str = "deployment.kubernetes.io/desired-replicas";
pub(super) const MAX_REPLICAS: &str = "deployment.kubernetes.io/max-replicas";
/// Asks the controller to restore a revision. Zero means the previous one.
pub(super) const ROLLBACK_TO: &str = "deprecated.deployment.rollback.to";
/// The maximum length of a ReplicaSet's name.
const NAME_CHARS_MAX: usize = 253;
/// Annotations of a Deployment that its ReplicaSets do not inherit.
pub(super) const NOT_INHERITED: [&str; 8] = [
    "kubectl.kubernetes.io/last-applied-configuration",
    REVISION,
    REVISION_HISTORY,
    DESIRED_REPLICAS,
    MAX_REPLICAS,
    ROLLBACK_TO,
    client::placement::PLACED_BY,
    client::placement::LOCAL_REPLICAS,
];
pub(super) type Annotations = BTreeMap<String, String>;

/// Returns whether the ReplicaSet has the Deployment's template, ignoring the hash label.
pub(super) fn has_template(set: &ReplicaSet, template: &PodTemplateSpec) -> bool {
    let own = set.spec.template.as_ref();
    own.is_some_and(|own| is_same(own, template))
}

/// Parses an annotation as an integer.
pub(super) fn number(annotations: Option<&Annotations>, key: &str) -> Option<i64> {
    annotations?.get(key)?.parse().ok()
}

/// The revision of a ReplicaSet, 0 if it has none.
pub(super) fn revision(set: &ReplicaSet) -> i64 {
    number(set.metadata.annotations.as_ref(), REVISION).unwrap_or(0)
}

/// Sets the new ReplicaSet's inherited annotations, revision and revision history.
pub(super) fn annotate(set: &mut ReplicaSet, deployment: &Deployment, newest: i64) {
    let annotations = set.metadata.annotations.get_or_insert_default();
    for (key, value) in deployment.metadata.annotations.iter().flatten() {
        if !NOT_INHERITED.contains(&key.as_str()) {
            annotations.insert(key.clone(), value.clone());
        }
    }
    let old = annotations.get(REVISION).cloned();
    if old.as_deref().and_then(|r| r.parse::<i64>().ok()).unwrap_or(0) >= newest {
        return;
    }
    annotations.insert(REVISION.to_owned(), newest.to_string());
    if let Some(old) = old.filter(|r| !r.is_empty()) {
        let history = annotations.get(REVISION_HISTORY).cloned().unwrap_or_default();
        annotations.insert(REVISION_HISTORY.to_owned(), append_to_history(&history, &old));
    }
}

fn append_to_history(history: &str, revision: &str) -> String {
    let (mut revisions, mut length) = (vec![revision], revision.len());
    revisions.extend(history.rsplit(',').filter(|r| !r.is_empty()).take_while(|earlier| {
        length += earlier.len() + 1;
        length <= limits::REVISION_HISTORY_CHARS
    }));
    revisions.reverse();
    revisions.join(",")
}

/// Annotates a ReplicaSet with the Deployment's desired and maximum replicas at the time of scaling.
pub(super) fn annotate_size(set: &mut ReplicaSet, desired: i32, max: i32) {
    let annotations = set.metadata.annotations.get_or_insert_default();
    annotations.insert(DESIRED_REPLICAS.to_owned(), desired.to_string());
    annotations.insert(MAX_REPLICAS.to_owned(), max.to_string());
}

/// Builds a ReplicaSet for the Deployment's current template, with zero replicas and no annotations.
pub(super) fn new_set(deployment: &Deployment) -> ReplicaSet {
    let spec = &deployment.spec;
    let collisions = deployment.status.as_ref().and_then(|s| s.collision_count);
    let hash = template_hash(&spec.template, collisions);
    let mut template = spec.template.clone();
    let labels = template.metadata.get_or_insert_default().labels.get_or_insert_default();
    labels.insert(HASH_LABEL.to_owned(), hash.clone());
    let labels = labels.clone();
    let mut selector = spec.selector.clone();
    selector.match_labels.get_or_insert_default().insert(HASH_LABEL.to_owned(), hash.clone());
    let mut set = ReplicaSet::default();
    let name = refs::name(deployment);
    set.metadata.name =
        Some(format!("{}-{hash}", name.get(..NAME_CHARS_MAX - 1 - hash.len()).unwrap_or(name)));
    set.metadata.namespace = deployment.metadata.namespace.clone();
    set.metadata.labels = Some(labels);
    set.metadata.owner_references = Some(vec![refs::controller_reference(deployment)]);
    set.spec = k8s_openapi::api::apps::v1::ReplicaSetSpec {
        replicas: Some(0),
        min_ready_seconds: spec.min_ready_seconds,
        selector,
        template: Some(template),
    };
    set
}
