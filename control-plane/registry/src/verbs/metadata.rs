//! Metadata that the server owns.

use api::{
    Status,
    apply::managed,
    meta::{finalizers, generation, name, namespace, resource_version, uid},
    objects::Target,
    pointer::Pointer as _,
    status::Cause,
};
use serde_json::Value;

use super::facet::Facet;
use crate::{
    Resource,
    catalog::WriteRule,
    clock,
    strategy::rules::{IMMUTABLE, same},
    tree::{copy, object_at, set, take},
};

const NAMESPACE_DIFFERS: &str =
    "the namespace of the provided object does not match the namespace sent on the request";
const SERVER_OWNED: [&str; 6] =
    ["uid", "creationTimestamp", "deletionTimestamp", "deletionGracePeriodSeconds", "generation", "selfLink"];

/// Defaults the body's name and namespace from the request. Fails if they conflict.
pub(super) fn identify(row: &Resource, target: &Target, object: &mut Value) -> Result<(), Status> {
    if object_at(object, &["metadata"]).is_none() {
        return Err(Status::bad_request("metadata must be an object"));
    }
    if !row.namespaced {
        // Helm charts often set a namespace on cluster-scoped objects.
        take(object, &["metadata", "namespace"]);
    }
    let wanted = &target.scope.namespace;
    match namespace(object) {
        "" if row.namespaced => set(object, &["metadata", "namespace"], wanted.clone()),
        given if given != wanted => return Err(Status::bad_request(NAMESPACE_DIFFERS)),
        _ => {}
    }
    match name(object) {
        "" if !target.name.is_empty() => set(object, &["metadata", "name"], target.name.clone()),
        given if !target.name.is_empty() && given != target.name => {
            return Err(Status::bad_request(format!(
                "the name of the object ({given}) does not match the name on the URL ({})",
                target.name
            )));
        }
        _ => {}
    }
    Ok(())
}

impl Resource {
    /// Checks and completes the namespace and name of a body that is not stored, such as a review.
    #[doc(hidden)]
    pub fn identify_body(&self, target: &Target, body: &mut Value) -> Result<(), Status> {
        identify(self, target, body)
    }
}

/// Like [`identify`], for a Binding or an Eviction, which must name its pod.
pub(super) fn identify_posted(row: &Resource, target: &Target, body: &mut Value) -> Result<(), Status> {
    if !target.name.is_empty() && name(body) != target.name {
        let kind = body["kind"].as_str().unwrap_or_default();
        return Err(Status::bad_request(format!("name in URL does not match name in {kind} object")));
    }
    identify(row, target, body)
}

/// Removes server-managed metadata from a new object.
pub(super) fn clear_system_fields(object: &mut Value) {
    for field in SERVER_OWNED.into_iter().chain(["resourceVersion"]) {
        take(object, &["metadata", field]);
    }
}

/// Restores the metadata that a plugin may not change. It may name a new object that has no name yet.
pub(super) fn keep_identity(before: &Value, after: &mut Value) {
    for field in SERVER_OWNED.into_iter().chain(["namespace", "resourceVersion"]) {
        copy(before, after, &["metadata", field]);
    }
    if !name(before).is_empty() {
        copy(before, after, &["metadata", "name"]);
    }
}

/// Rejects an update whose name, namespace or UID was changed by mutating admission. A removed namespace or
/// UID is restored.
pub(super) fn check_identity(row: &Resource, old: &Value, new: &mut Value) -> Result<(), Status> {
    if row.namespaced && !namespace(new).is_empty() && namespace(new) != namespace(old) {
        return Err(Status::bad_request(NAMESPACE_DIFFERS));
    }
    let new_uid = if uid(new).is_empty() { uid(old) } else { uid(new) };
    for (field, before, after) in
        [("metadata.name", name(old), name(new)), ("metadata.uid", uid(old), new_uid)]
    {
        if before != after {
            let cause = Cause::invalid(field, &after.into(), IMMUTABLE);
            return Err(Status::invalid(&row.group, &row.kind, name(new), vec![cause]));
        }
    }
    for field in ["namespace", "uid"] {
        copy(old, new, &["metadata", field]);
    }
    Ok(())
}

/// Gives an object without labels its kind's default labels. Returns whether it did.
pub(super) fn default_labels(row: &Resource, object: &mut Value) -> bool {
    let labels = row.strategy.default_labels(object).filter(|_| same(object.at("/metadata/labels"), None));
    let Some(labels) = labels.cloned() else { return false };
    set(object, &["metadata", "labels"], labels);
    true
}

/// Removes duplicate owner references. Returns a warning if there were any, which blames mutating admission
/// if `is_mutated`.
pub(super) fn drop_repeated_owners(object: &mut Value, is_mutated: bool) -> Option<String> {
    let owners = object.at_mut("/metadata/ownerReferences")?.as_array_mut().filter(|all| all.len() > 1)?;
    let (mut seen, mut repeated) = (std::collections::BTreeSet::new(), Vec::new());
    owners.retain(|owner| {
        let is_first = seen.insert(owner.to_string());
        if !is_first {
            repeated.push(owner["uid"].as_str().unwrap_or("").to_owned());
        }
        is_first
    });
    let when = if is_mutated { " after mutating admission happens" } else { "" };
    (!repeated.is_empty()).then(|| {
        format!(".metadata.ownerReferences contains duplicate entries{when}; API server dedups owner references in 1.20+, and may reject such requests as early as 1.24; please fix your requests; duplicate UID(s) observed: {}", repeated.join(", "))
    })
}

/// Rewrites an empty `managedFields` list as `[{}]`, which also resets them but survives decoding. Upstream
/// ignores the empty list in a custom resource.
pub(super) fn keep_managers_reset(row: &Resource, object: &mut Value) {
    if let Some(Value::Array(entries)) = object.at_mut("/metadata/managedFields")
        && entries.is_empty()
        && !row.is_custom()
    {
        entries.push(serde_json::json!({}));
    }
}

/// The pod status field that an empty list clears, whereas omitting it keeps its value.
const CLAIM_STATUSES: [&str; 2] = ["status", "resourceClaimStatuses"];

/// Returns a function that restores a pod's empty list of claim statuses after decoding has dropped it.
pub(super) fn claims_reset(row: &Resource, facet: Facet, object: &Value) -> impl FnOnce(&mut Value) + use<> {
    let [status, field] = CLAIM_STATUSES;
    let is_pod_status = facet == Facet::Status && row.group.is_empty() && row.kind == "Pod";
    let is_reset = is_pod_status && object[status][field].as_array().is_some_and(Vec::is_empty);
    move |decoded: &mut Value| {
        if is_reset {
            set(decoded, &CLAIM_STATUSES, Value::Array(Vec::new()));
        }
    }
}

/// Restores the managed fields if a mutation has made them invalid, and then returns a warning.
pub(super) fn restore_invalid_managers(before: &Value, after: &mut Value) -> Option<String> {
    let entries = after["metadata"].get("managedFields")?;
    if before["metadata"].get("managedFields") == Some(entries) {
        return None;
    }
    let why = managed::fault(entries)
        .or_else(|| managed::Managers::parse(entries).is_err().then_some("fieldsV1 cannot be read"))?;
    copy(before, after, &["metadata", "managedFields"]);
    Some(format!(
        ".metadata.managedFields was in an invalid state after admission; this could be caused by an outdated \
         mutating admission controller; please fix your requests: {why}"
    ))
}

/// Sets a new object's UID, creation timestamp and generation.
pub(super) fn begin(row: &Resource, now: &str, object: &mut Value) {
    clear_system_fields(object);
    set(object, &["metadata", "uid"], clock::uid());
    set(object, &["metadata", "creationTimestamp"], now);
    if row.has(WriteRule::Generation) || row.has(WriteRule::FixedGeneration) {
        set(object, &["metadata", "generation"], 1);
    }
}

/// Checks the body's UID and resource version.
pub(super) fn check_current(row: &Resource, old: &Value, new: &Value) -> Result<(), Status> {
    let resource = row.group_resource();
    let claimed = resource_version(new);
    if !claimed.is_empty() && claimed != "0" && claimed != resource_version(old) {
        if claimed.parse::<u64>().is_err() {
            let cause =
                Cause::invalid("metadata.resourceVersion", &claimed.into(), "must be an unsigned integer");
            return Err(Status::invalid(&row.group, &row.kind, name(old), vec![cause]));
        }
        return Err(Status::modified(&resource, name(old)));
    }
    let claimed = uid(new);
    if !claimed.is_empty() && claimed != uid(old) {
        return Err(uid_conflict(row, new, uid(old)));
    }
    Ok(())
}

/// Returns the conflict for a body whose UID is not the `stored` one. Its cause names the field.
pub(super) fn uid_conflict(row: &Resource, body: &Value, stored: &str) -> Status {
    let why =
        format!("Precondition failed: UID in precondition: {}, UID in object meta: {stored}", uid(body));
    let mut status = Status::conflict(&row.group_resource(), name(body), &why);
    let cause = Cause::invalid("metadata.uid", &uid(body).into(), IMMUTABLE);
    status.details.get_or_insert_default().causes.push(cause);
    status
}

/// Copies the immutable metadata from `old`.
pub(super) fn copy_immutable(old: &Value, new: &mut Value) {
    for field in SERVER_OWNED.into_iter().chain(["name", "namespace", "resourceVersion"]) {
        copy(old, new, &["metadata", field]);
    }
}

/// Rejects an update that marks the object as deleted, or changes its grace period.
pub(super) fn forbid_deletion(row: &Resource, old: &Value, new: &Value) -> Result<(), Status> {
    for field in ["deletionTimestamp", "deletionGracePeriodSeconds"] {
        let value = &new["metadata"][field];
        // As upstream, a stored deletion timestamp silently replaces the given one.
        let is_replaced = field == "deletionTimestamp" && api::meta::is_terminating(old);
        if !value.is_null() && *value != old["metadata"][field] && !is_replaced {
            let cause = Cause::invalid(format!("metadata.{field}"), value, IMMUTABLE);
            return Err(Status::invalid(&row.group, &row.kind, name(old), vec![cause]));
        }
    }
    Ok(())
}

/// Increments the generation if the desired state changed.
pub(super) fn count_generation(row: &Resource, old: &Value, new: &mut Value) {
    let is_counted = row.has(WriteRule::Generation) || row.has(WriteRule::LateGeneration);
    if is_counted && is_desired_state_changed(row, old, new) {
        set(new, &["metadata", "generation"], generation(old) + 1);
    }
}

fn is_desired_state_changed(row: &Resource, old: &Value, new: &Value) -> bool {
    const COUNTED: [(WriteRule, &str); 2] = [
        (WriteRule::AnnotationGeneration, "/metadata/annotations"),
        (WriteRule::LabelGeneration, "/metadata/labels"),
    ];
    if COUNTED.into_iter().any(|(rule, path)| row.has(rule) && !same(old.at(path), new.at(path))) {
        return true;
    }
    let (Some(old), Some(new)) = (old.as_object(), new.as_object()) else { return false };
    // Without a status subresource, the status counts as desired state.
    let desired = |key: &&String| match key.as_str() {
        "apiVersion" | "kind" | "metadata" => false,
        "status" => !row.has_status(),
        _ => true,
    };
    old.keys().chain(new.keys()).filter(desired).any(|key| old.get(key) != new.get(key))
}

/// Rejects new finalizers on a terminating object.
pub(super) fn validate_finalizers(old: &Value, new: &Value, causes: &mut Vec<Cause>) {
    if !api::meta::is_terminating(old) {
        return;
    }
    let known: Vec<&str> = finalizers(old).collect();
    let added: Vec<String> =
        finalizers(new).filter(|f| !known.contains(f)).map(|f| format!("{f:?}")).collect();
    if !added.is_empty() {
        let why = format!(
            "no new finalizers can be added if the object is being deleted, found new finalizers []string{{{}}}",
            added.join(", ")
        );
        causes.push(Cause::forbidden("metadata.finalizers", &why));
    }
}
