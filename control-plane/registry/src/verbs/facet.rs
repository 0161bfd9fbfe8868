//! Facets: the part of an object that a request reads and writes, as determined by its subresource.

use api::{GroupVersionKind, Status, pointer::Pointer as _};
use serde_json::{Map, Value};

use super::scale;
use crate::{
    Resource,
    catalog::{Schema, WriteRule, conversion, decode},
    strategy::rules::{entries, items},
    tree::{copy, items_mut, take},
};

/// Metadata fields in a request body that act as preconditions.
const CLAIMS: [&str; 2] = ["uid", "resourceVersion"];
/// Metadata fields that a status update may change, unless [`kept_by_status`] lists them. `managedFields` is
/// not among them, because its writer could take fields of the main resource from their owners.
const WRITTEN_WITH_STATUS: [&str; 4] = ["labels", "annotations", "finalizers", "ownerReferences"];

/// The part of an object that a request reads and writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Facet {
    /// Everything except the status, if that is a subresource.
    Main,
    /// The status, plus metadata such as labels, annotations and finalizers for most kinds.
    Status,
    /// The number of replicas, as a `Scale`.
    Scale,
    /// `spec.finalizers` of a namespace.
    Finalize,
    /// The conditions that approve a signing request.
    Approval,
    /// The ephemeral containers of a pod.
    EphemeralContainers,
    /// The resources of a pod and of its containers.
    Resize,
}

impl Facet {
    /// Returns the facet for a subresource. Fails if it does not support get and update.
    pub(crate) fn of(row: &Resource, subresource: &str) -> Result<Self, Status> {
        if subresource.is_empty() {
            return Ok(Self::Main);
        }
        if row.subresource(subresource).is_none() {
            return Err(Status::no_such_resource());
        }
        match subresource {
            "status" => Ok(Self::Status),
            "scale" => Ok(Self::Scale),
            "finalize" => Ok(Self::Finalize),
            "approval" => Ok(Self::Approval),
            "ephemeralcontainers" => Ok(Self::EphemeralContainers),
            "resize" => Ok(Self::Resize),
            _ => Err(Status::method_not_allowed(&row.group_resource(), "this verb")),
        }
    }

    /// Returns the kind of the request and response bodies.
    pub(super) fn kind(self, row: &Resource) -> GroupVersionKind {
        if self == Self::Scale { GroupVersionKind::new("autoscaling", "v1", "Scale") } else { row.gvk() }
    }

    /// Returns the schema of the request and response bodies.
    pub(super) fn schema(self, row: &Resource) -> Option<Schema> {
        if self == Self::Scale { Schema::builtin(&self.kind(row)) } else { row.schema.clone() }
    }

    /// Returns the facet's representation of `object`, which must be in its served version.
    pub(super) fn view(self, row: &Resource, object: Value) -> Value {
        if self == Self::Scale { scale::of(row, &object) } else { object }
    }

    /// Converts a checked body to the form that [`Self::merge`] expects.
    pub(super) fn to_stored(self, row: &Resource, body: &mut Value) {
        match self {
            Self::Scale => {}
            // A custom resource's status gets its defaults from the schema. Readers see the defaulted values,
            // so omitting a field must not bypass its validation rules.
            Self::Status if !row.is_custom() => {
                conversion::to_stored(row, body);
                row.strategy.status_defaults(body);
                super::metadata::default_labels(row, body);
            }
            _ => decode::to_stored(row, body),
        }
    }

    /// Drops from an apply configuration what this facet cannot write, so that its field manager does not own
    /// it. Manifests exported from a cluster contain both the spec and the status.
    pub(super) fn restrict_applied(self, row: &Resource, object: &mut Value) {
        let (roots, metadata): (&[&str], &[&str]) = match self {
            Self::Main => return row.unowned_fields().for_each(|field| _ = take(object, &[field])),
            Self::Status => (&["spec"], kept_by_status(row)),
            Self::EphemeralContainers | Self::Resize => (&["status"], &WRITTEN_WITH_STATUS),
            Self::Approval => {
                take(object, &["status", "certificate"]);
                (&["spec"], &[])
            }
            Self::Scale | Self::Finalize => return,
        };
        roots.iter().for_each(|&root| _ = take(object, &[root]));
        metadata.iter().for_each(|&field| _ = take(object, &["metadata", field]));
        let Some(spec) = object.get_mut("spec") else { return };
        if self == Self::EphemeralContainers {
            keep_only(spec, &["ephemeralContainers"]);
        } else if self == Self::Resize {
            keep_only(spec, &["containers", "initContainers", "resources"]);
            for list in ["/containers", "/initContainers"] {
                items_mut(spec, list).for_each(|one| keep_only(one, &["name", "resizePolicy", "resources"]));
            }
        }
    }

    /// Returns `old` with this facet's fields replaced from `body`. Both are in their storage version.
    pub(super) fn merge(self, row: &Resource, old: &Value, body: Value) -> Result<Value, Status> {
        match self {
            Self::Main => {
                let mut new = body;
                row.unowned_fields().for_each(|field| copy(old, &mut new, &[field]));
                Ok(new)
            }
            Self::Status => Ok(with_status(old, body)),
            Self::Finalize => Ok(with_metadata(old, &body, &[&["spec", "finalizers"]])),
            Self::Approval => Ok(with_metadata(old, &body, &[&["status", "conditions"]])),
            Self::EphemeralContainers => Ok(with_claims(old, &body, &[&["spec", "ephemeralContainers"]])),
            Self::Resize => Ok(apply_resize(old, &body)),
            Self::Scale => scale::with_replicas(row, old, &body),
        }
    }
}

/// Returns the metadata fields that a status update cannot change for this resource, as in upstream's status
/// strategies.
pub(super) fn kept_by_status(row: &Resource) -> &'static [&'static str] {
    const KEPT: [(WriteRule, &[&str]); 3] = [
        (WriteRule::StatusOnly, &WRITTEN_WITH_STATUS),
        (WriteRule::StatusKeepsLabels, &["labels"]),
        (WriteRule::StatusKeepsOwners, &["ownerReferences"]),
    ];
    KEPT.into_iter().find(|(rule, _)| row.has(*rule)).map(|(_, fields)| fields).unwrap_or_default()
}

/// Copies `paths` from the body, along with its UID and resource version so that they are checked as
/// preconditions.
pub(super) fn with_claims(old: &Value, body: &Value, paths: &[&[&str]]) -> Value {
    let mut new = old.clone();
    for path in paths {
        copy(body, &mut new, path);
    }
    for field in CLAIMS.into_iter().filter(|field| body["metadata"].get(*field).is_some()) {
        copy(body, &mut new, &["metadata", field]);
    }
    new
}

/// Replaces the status. This is the most common write, and its body usually repeats the rest of `old`, so
/// only the fields that differ are cloned.
fn with_status(old: &Value, mut body: Value) -> Value {
    revert(old, &mut body, |key, _| matches!(key, "status" | "metadata"));
    let is_written =
        |key: &str, is_given| is_given && CLAIMS.contains(&key) || WRITTEN_WITH_STATUS.contains(&key);
    revert(&old["metadata"], &mut body["metadata"], is_written);
    body
}

/// Resets the fields of `new` to those of `old`. `is_exempt` receives each key and whether `new` has it.
fn revert(old: &Value, new: &mut Value, is_exempt: impl Fn(&str, bool) -> bool) {
    let mut fields = if let Value::Object(fields) = new.take() { fields } else { Map::new() };
    fields.retain(|key, _| is_exempt(key, true) || old.get(key).is_some());
    for (key, value) in entries(Some(old)) {
        let given = fields.get(key);
        if !is_exempt(key, given.is_some()) && given != Some(value) {
            fields.insert(key.clone(), value.clone());
        }
    }
    *new = Value::Object(fields);
}

fn with_metadata(old: &Value, body: &Value, paths: &[&[&str]]) -> Value {
    let mut new = with_claims(old, body, paths);
    for field in WRITTEN_WITH_STATUS {
        copy(body, &mut new, &["metadata", field]);
    }
    new
}

fn keep_only(object: &mut Value, keys: &[&str]) {
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|key, _| keys.contains(&key.as_str()));
    }
}

fn apply_resize(old: &Value, body: &Value) -> Value {
    let mut new = with_claims(old, body, &[&["spec", "resources"]]);
    for list in ["/spec/containers", "/spec/initContainers"] {
        let names = |pod: &Value| items(pod.at(list)).map(|c| c.get("name").cloned()).collect::<Vec<_>>();
        if names(old) != names(body) {
            // The body's container list does not match the pod's. Copy it anyway, so that validation rejects
            // it.
            copy(body, &mut new, &["spec", list.trim_start_matches("/spec/")]);
            continue;
        }
        for (container, wanted) in items_mut(&mut new, list).zip(items(body.at(list))) {
            copy(wanted, container, &["resources"]);
            copy(wanted, container, &["resizePolicy"]);
        }
    }
    new
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_status_write_changes_only_the_status_and_the_metadata_that_it_may_write() {
        let old =
            json!({"metadata": {"name": "a", "uid": "1", "labels": 1}, "kind": "K", "spec": 1, "status": 1});
        let metadata =
            json!({"name": "b", "uid": "2", "generateName": "b", "managedFields": 2, "annotations": 2});
        let body = json!({"metadata": metadata, "spec": 2, "data": 2, "status": 2});
        let metadata = json!({"name": "a", "uid": "2", "annotations": 2});
        assert_eq!(
            with_status(&old, body),
            json!({"metadata": metadata, "kind": "K", "spec": 1, "status": 2})
        );
        assert_eq!(
            with_status(&old, json!({})),
            json!({"metadata": {"name": "a", "uid": "1"}, "kind": "K", "spec": 1})
        );
    }
}
