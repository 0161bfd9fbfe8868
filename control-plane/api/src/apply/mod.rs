//! Server-side apply: field ownership and merging of applied configurations.
//!
//! ```text
//!   live object + managedFields        configuration of manager M
//!            \                                /
//!             merge by the schema  ->  prune fields that M owned and no longer sets
//!                        |
//!             compare with live  ->  fields of other managers that changed = conflicts (or taken by force)
//!                        |
//!             managedFields: M owns exactly the fields it set
//! ```
//!
//! The semantics are those of sigs.k8s.io/structured-merge-diff: [`set`] holds sets of field paths, [`walk`]
//! computes them from objects and their differences, [`managed`] reads and writes `metadata.managedFields`.
//! Everything here is a pure function; the time is passed in.

use serde_json::Value;

use crate::{
    meta,
    schema::{self, Table, TypeId},
    status::{Cause, CauseType, Details, Reason, Status},
};

mod created;
pub mod managed;
pub mod set;
mod validate;
mod versions;
pub mod walk;

use managed::{Managers, Operation};
use set::Set;
use versions::Group;
pub use versions::{Version, Versions};

/// The field manager of a write, as recorded in `metadata.managedFields`.
#[derive(Clone)]
pub struct Manager<'a> {
    /// `fieldManager` of the request.
    pub name: &'a str,
    /// The API version of the request, such as `apps/v1`.
    pub api_version: &'a str,
    /// The subresource, such as `status` or `scale`. Empty for the main resource.
    pub subresource: &'a str,
    /// The current time in RFC 3339 format, with second precision.
    pub time: &'a str,
    /// The kind's other API versions. If `None`, all versions have the same fields.
    pub versions: Option<&'a dyn Versions>,
}

/// Merges a manager's `applied` configuration into `live`, or creates the object if `live` is `None`. The
/// result includes the updated `managedFields`. Unless `force` is set, conflicts return a 409 error with one
/// cause per field.
pub fn apply(
    table: &Table,
    ty: TypeId,
    live: Option<&Value>,
    applied: &Value,
    manager: &Manager<'_>,
    force: bool,
) -> Result<Value, Status> {
    if applied
        .pointer("/metadata/managedFields")
        .is_some_and(|fields| !fields.is_null() && fields.as_array().is_none_or(|f| !f.is_empty()))
    {
        return Err(Status::bad_request("metadata.managedFields must be nil"));
    }
    validate::validate(table, ty, applied).map_err(|why| {
        let (namespace, name) = (meta::namespace(applied), meta::name(applied));
        let kind = applied.get("kind").and_then(Value::as_str).unwrap_or_default();
        let what = format!("{namespace}/{name}; {}, Kind={kind}", manager.api_version);
        let message = format!("failed to create typed patch object ({what}): {why}");
        let mut status = Status::failure(Reason::InternalError, message);
        status.reason = None;
        status
    })?;
    let empty = Value::Object(serde_json::Map::new());
    let live = live.unwrap_or(&empty);
    let mut managers = Managers::read(live)?;
    let exists = *live != empty;
    if managers.is_empty() && exists && manager.subresource != "scale" {
        // The object has no `managedFields`, so attribute its existing fields to the placeholder manager
        // `before-first-apply`. For `scale`, the caller does so, because only the replica count matters.
        let mut fields = walk::compare(table, ty, &empty, live).changed();
        fields.strip_identity();
        managers.add_update(&Manager { name: BEFORE_FIRST_APPLY, ..manager.clone() }, fields);
    }
    let mut named = walk::fields(table, ty, applied);
    named.strip_identity();
    let mut groups = managers.by_version(table, ty, manager);
    let mut merged = walk::merge(table, ty, without_managed_fields(live), applied);
    let mut last_time = String::new();
    let mut entries = groups.iter_mut().map(|group| group.managers.take_apply(manager)).enumerate();
    if let Some((at, (mut stale, time))) = entries.find_map(|(at, entry)| Some((at, entry?))) {
        last_time = time;
        if at == 0 {
            stale.subtract(&named);
        }
        if !stale.is_empty() {
            // A null must not keep its struct alive, with the defaults inside it.
            let kept = walk::fields(table, ty, &without_nulls(applied));
            let pruned = versions::prune(&groups, at, stale, &kept, merged, manager)?;
            // Restore the nulls and empty lists that were pruned with their former contents.
            merged = walk::merge(table, ty, pruned, applied);
        }
    }
    let mut conflicts = take_over(&mut groups, live, &merged, &named, manager)?;
    if !conflicts.is_empty() && !force {
        if manager.name == KUBECTL {
            let ours = last_applied(table, ty, live, manager);
            conflicts = conflicts.into_iter().map(|(other, fields)| (other, fields.minus(&ours))).collect();
            conflicts.retain(|(_, fields)| !fields.is_empty());
        }
        if !conflicts.is_empty() {
            return Err(conflict(&conflicts));
        }
    }
    // An entry's time tells when its manager last changed the object.
    let is_unchanged = exists && {
        let mut difference = walk::compare(table, ty, live, &merged);
        difference.strip_identity();
        difference.is_empty()
    };
    let time = if is_unchanged { last_time.as_str() } else { manager.time };
    let mut managers = Managers::join(groups);
    managers.put(&Manager { time, ..manager.clone() }, Operation::Apply, named);
    managers.write(&mut merged);
    Ok(merged)
}

/// Takes the fields that an apply changes or removes from their owners, and returns the resulting conflicts.
fn take_over(
    groups: &mut [Group<'_>],
    live: &Value,
    merged: &Value,
    named: &Set,
    manager: &Manager<'_>,
) -> Result<Vec<(String, Set)>, Status> {
    let mut conflicts = Vec::new();
    let (table, ty) = (groups[0].table, groups[0].ty);
    for (at, group) in groups.iter_mut().enumerate().filter(|(_, group)| !group.managers.is_empty()) {
        let stored = as_stored(table, ty, merged);
        let difference = match at {
            0 => walk::compare(table, ty, live, &stored),
            _ => group.compare(live, &stored, manager)?,
        };
        let mut changed = difference.changed();
        if at == 0 {
            // If the diff reports an applied field as removed, the field was set to its zero value. Zero
            // values are omitted in storage, but setting one still counts as a change.
            changed.add(difference.removed.leaves());
            changed = changed.intersect(named);
        }
        conflicts.extend(group.managers.conflicts(&changed));
        group.managers.disown(&changed);
        group.managers.disown(&difference.removed);
    }
    Ok(conflicts)
}

fn without_nulls(value: &Value) -> Value {
    match value {
        Value::Object(fields) => {
            let given = fields.iter().filter(|(_, value)| !value.is_null());
            given.map(|(name, value)| (name.clone(), without_nulls(value))).collect()
        }
        Value::Array(items) => items.iter().map(without_nulls).collect(),
        _ => value.clone(),
    }
}

/// Merges `applied` into `live` with server-side apply semantics, without tracking ownership. Fails if
/// `applied` has an atomic list, map or struct, because no conflict would protect the contents it replaces.
pub fn merge(table: &Table, ty: TypeId, live: &Value, applied: &Value) -> Result<Value, Status> {
    validate::validate(table, ty, applied)
        .and_then(|()| validate::reject_atomic(table, ty, applied, &mut String::new()))
        .map_err(|why| Status::bad_request(why.to_string()))?;
    Ok(walk::merge(table, ty, live.clone(), applied))
}

/// Clones an object except for its `managedFields`, which are about half of it.
fn without_managed_fields(object: &Value) -> Value {
    let Value::Object(fields) = object else { return object.clone() };
    let clone = |name: &str, value: &Value| match value {
        Value::Object(metadata) if name == "metadata" => {
            let kept = metadata.iter().filter(|(key, _)| *key != "managedFields");
            kept.map(|(key, value)| (key.clone(), value.clone())).collect()
        }
        _ => value.clone(),
    };
    fields.iter().map(|(name, value)| (name.clone(), clone(name, value))).collect()
}

/// Upstream's manager name for the existing fields of an object without `managedFields`.
#[doc(hidden)]
pub const BEFORE_FIRST_APPLY: &str = "before-first-apply";

/// The field manager that kubectl uses for server-side apply.
#[doc(hidden)]
pub const KUBECTL: &str = "kubectl";

/// The annotation in which kubectl records a client-side apply.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Maximum total size of an object's annotations.
const ANNOTATION_BYTES_MAX: usize = 256 * 1024;

/// Updates an existing last-applied annotation after an apply by [`KUBECTL`], so that it can return to
/// client-side apply. Removes the annotation if it would exceed the size limit.
#[doc(hidden)]
pub fn update_last_applied(object: &mut Value, applied: &Value) {
    let Some(Value::Object(annotations)) = object.pointer_mut("/metadata/annotations") else { return };
    if annotations.get(LAST_APPLIED).and_then(Value::as_str).is_none_or(str::is_empty) {
        return;
    }
    let mut applied = applied.clone();
    if let Some(Value::Object(annotations)) = applied.pointer_mut("/metadata/annotations") {
        annotations.remove(LAST_APPLIED);
    }
    // Escape the annotation's JSON as kubectl does, so that reapplying the same configuration is a no-op.
    let note = format!("{applied}\n").replace('<', "\\u003c").replace('>', "\\u003e").replace('&', "\\u0026");
    annotations.insert(LAST_APPLIED.to_owned(), Value::String(note));
    let bytes: usize =
        annotations.iter().map(|(key, text)| key.len() + text.as_str().map_or(0, str::len)).sum();
    if bytes > ANNOTATION_BYTES_MAX {
        annotations.remove(LAST_APPLIED);
    }
}

/// Returns the fields of kubectl's last client-side apply that have not changed since. kubectl takes them
/// over without conflict when it migrates to server-side apply.
fn last_applied(table: &Table, ty: TypeId, live: &Value, manager: &Manager<'_>) -> Set {
    let applied =
        meta::annotation(live, LAST_APPLIED).and_then(|text| crate::json::from_str::<Value>(text).ok());
    let has_same_version =
        |applied: &Value| applied.get("apiVersion").and_then(Value::as_str) == Some(manager.api_version);
    let Some(applied) = applied.filter(has_same_version) else { return Set::default() };
    let difference = walk::compare(table, ty, &applied, live);
    walk::fields(table, ty, &applied).minus(&difference.changed()).minus(&difference.removed)
}

/// Returns the object as it would be stored. Zero values such as `false` are significant in an applied
/// configuration but omitted in storage.
fn as_stored(table: &Table, ty: TypeId, object: &Value) -> Value {
    let mut stored = object.clone();
    // Validation errors are reported later, when the object is written.
    let _checked = schema::check(table, ty, &mut stored, false);
    stored
}

/// Updates `managedFields` in `new` after a create, update or patch: `manager` takes ownership of the fields
/// that differ from `live`. An existing object without `managedFields` is not tracked until the next apply.
/// Neither is one whose `managedFields` cannot be read, which loses them.
pub fn track(
    table: &Table,
    ty: TypeId,
    live: Option<&Value>,
    new: &mut Value,
    manager: &Manager<'_>,
) -> Result<(), Status> {
    let empty = Value::Object(serde_json::Map::new());
    let given =
        new.get_mut("metadata").and_then(Value::as_object_mut).and_then(|m| m.remove("managedFields"));
    // Sending `[{}]` resets `managedFields`, and sending a valid list replaces them. Anything else is
    // ignored, so that a client unaware of the field does not erase it.
    let supplied = match &given {
        Some(Value::Array(entries)) if is_reset(entries) => Some(Managers::default()),
        Some(entries) if managed::fault(entries).is_none() => Managers::parse(entries).ok(),
        _ => None,
    };
    let managers = supplied.or_else(|| Managers::read(live?).ok()).unwrap_or_default();
    if live.is_some() && managers.is_empty() {
        return Ok(());
    }
    let live = live.unwrap_or(&empty);
    let groups = managers.by_version(table, ty, manager);
    match record_update(groups, live, new, walk::compare(table, ty, live, new), manager) {
        Ok(managers) => managers.write(new),
        Err(why) => {
            // The caller may try again.
            if let Some(given) = given {
                new["metadata"]["managedFields"] = given;
            }
            return Err(why);
        }
    }
    Ok(())
}

/// Like [`track`], but takes `managedFields` separately as JSON text, which is much cheaper than a parsed
/// value. `record` holds the managed fields of `live`. Returns the managed fields of `new`.
pub fn track_text(
    table: &Table,
    ty: TypeId,
    live: Option<&Value>,
    new: &Value,
    record: Option<&str>,
    manager: &Manager<'_>,
) -> Result<Option<String>, Status> {
    let Some(live) = live else {
        return Ok(Managers::created_by(manager, created::fields(table, ty, new)).into_text());
    };
    let Some(record) = record else { return Ok(None) };
    let difference = walk::compare(table, ty, live, new);
    let Ok(managers) = Managers::from_text(record, manager, &difference) else { return Ok(None) };
    let groups = managers.by_version(table, ty, manager);
    Ok(record_update(groups, live, new, difference, manager)?.into_text())
}

/// Gives `manager` the fields in `difference`, which compares `live` and `new` in the request's version.
fn record_update(
    mut groups: Vec<Group<'_>>,
    live: &Value,
    new: &Value,
    mut difference: walk::Difference,
    manager: &Manager<'_>,
) -> Result<Managers, Status> {
    difference.strip_identity();
    if difference.is_empty() {
        return Ok(Managers::join(groups));
    }
    for group in &mut groups[1..] {
        let converted = group.compare(live, new, manager)?;
        group.managers.disown(&converted.changed());
        group.managers.disown(&converted.removed);
    }
    let mut changed = difference.added;
    changed.add(difference.modified);
    let managers = &mut groups[0].managers;
    managers.disown_except(&changed, manager);
    managers.disown(&difference.removed);
    managers.add_update(manager, changed);
    Ok(Managers::join(groups))
}

fn is_reset(entries: &[Value]) -> bool {
    match entries {
        [] => false,
        [only] => only.as_object().is_some_and(serde_json::Map::is_empty),
        _ => false,
    }
}

/// Size at which the list of conflicts ends. Each conflict repeats its manager and all keys above its field,
/// so the full list can be thousands of times larger than the object.
const CONFLICT_BYTES_MAX: usize = 1024 * 1024;

fn conflict(conflicts: &[(String, Set)]) -> Status {
    let (mut causes, mut rendered) = (Vec::new(), Vec::new());
    let (mut count, mut bytes) = (0_usize, 0);
    for (manager, fields) in conflicts {
        let mut paths: Vec<String> = Vec::new();
        fields.visit_paths(&mut String::new(), &mut |path: &str| {
            count += 1;
            if bytes < CONFLICT_BYTES_MAX {
                bytes += manager.len() + path.len();
                paths.push(path.to_owned());
            }
        });
        match paths.as_slice() {
            [] => {}
            [one] => rendered.push(format!("conflict with {manager}: {one}")),
            many => rendered.push(format!("conflicts with {manager}:\n- {}", many.join("\n- "))),
        }
        causes.extend(paths.into_iter().map(|field| Cause {
            kind: CauseType::FieldManagerConflict,
            message: format!("conflict with {manager}"),
            field,
        }));
    }
    let plural = if count == 1 { "conflict" } else { "conflicts" };
    let message = format!("Apply failed with {count} {plural}: {}", rendered.join("\n"));
    let mut status = Status::failure(Reason::Conflict, message);
    status.details = Some(Box::new(Details { causes, ..Details::default() }));
    status
}

#[cfg(test)]
mod tests;
