//! Server-side apply: who owns which field, and what an applied configuration changes.
//!
//! ```text
//!   live object + managedFields        configuration of manager M
//!            \                                /
//!             merge by the schema  ->  prune what M owned and no longer names
//!                        |
//!             compare with live  ->  fields of other managers that changed = conflicts (or taken by force)
//!                        |
//!             managedFields: M owns exactly what it named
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
pub mod walk;

use managed::{Managers, Operation};
use set::Set;

/// Who writes, as recorded in `metadata.managedFields`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manager<'a> {
    /// `fieldManager` of the request.
    pub name: &'a str,
    /// The version the manager speaks, such as `apps/v1`.
    pub api_version: &'a str,
    /// `status`, `scale`, ... or empty.
    pub subresource: &'a str,
    /// Now, as RFC 3339 with seconds.
    pub time: &'a str,
}

/// Merges the configuration `applied` of a manager into `live` (or creates from it). The result carries the
/// new `managedFields`. Conflicts are a 409 with one cause per field, unless `force` is set.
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
        .is_some_and(|fields| fields.as_array().is_none_or(|f| !f.is_empty()))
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
    if managers.is_empty() && !live.as_object().is_some_and(serde_json::Map::is_empty) {
        // Nobody knows who wrote what is there; it is not ours.
        let mut fields = walk::fields(table, ty, live);
        fields.strip_identity();
        managers.add_update(&Manager { name: BEFORE_FIRST_APPLY, ..manager.clone() }, fields);
    }
    let mut named = walk::fields(table, ty, applied);
    named.strip_identity();
    let before = managers.take_apply(manager);
    let mut merged = walk::merge(table, ty, live, applied);
    if let Some(before) = &before {
        let stale = before.minus(&named).minus(&managers.union());
        // With what this configuration names, its identity included: what is above that stays.
        let mut kept = managers.union();
        kept.add(walk::fields(table, ty, applied));
        walk::remove(table, ty, &mut merged, &stale, &kept);
    }
    let difference = walk::compare(table, ty, live, &as_stored(table, ty, &merged));
    // What is named and goes is a zero value: it is applied as any other, and not written down.
    let mut changed = difference.changed();
    changed.add(difference.removed.clone());
    let changed = changed.intersect(&named);
    let mut conflicts = managers.conflicts(&changed);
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
    managers.give_up(&changed);
    managers.give_up(&difference.removed);
    managers.put(manager, Operation::Apply, named);
    managers.write(&mut merged);
    if manager.name == KUBECTL {
        note_applied(&mut merged, applied);
    }
    Ok(merged)
}

/// `live` with what `applied` names, merged by the rules of server-side apply, without a record of who owns it.
pub fn merge(table: &Table, ty: TypeId, live: &Value, applied: &Value) -> Value {
    walk::merge(table, ty, live, applied)
}

/// Whose an object is that nobody has recorded, as upstream has it.
const BEFORE_FIRST_APPLY: &str = "before-first-apply";

/// What kubectl calls itself when it applies on the server.
const KUBECTL: &str = "kubectl";

/// Where kubectl notes what it applied on the client.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// The most that all annotations of an object may have together.
const ANNOTATION_BYTES_MAX: usize = 256 * 1024;

/// Keeps the note of an object that kubectl applied on the client before, so that it can go back to that. A note that would be too large goes.
fn note_applied(object: &mut Value, applied: &Value) {
    let Some(Value::Object(annotations)) = object.pointer_mut("/metadata/annotations") else { return };
    if annotations.get(LAST_APPLIED).and_then(Value::as_str).is_none_or(str::is_empty) {
        return;
    }
    let mut applied = applied.clone();
    if let Some(Value::Object(annotations)) = applied.pointer_mut("/metadata/annotations") {
        annotations.remove(LAST_APPLIED);
    }
    // Written as kubectl writes it, so that applying the same again changes nothing.
    let note = format!("{applied}\n").replace('<', "\\u003c").replace('>', "\\u003e").replace('&', "\\u0026");
    annotations.insert(LAST_APPLIED.to_owned(), Value::String(note));
    let bytes: usize =
        annotations.iter().map(|(key, text)| key.len() + text.as_str().map_or(0, str::len)).sum();
    if bytes > ANNOTATION_BYTES_MAX {
        annotations.remove(LAST_APPLIED);
    }
}

/// The fields that kubectl applied on the client before, and nobody has changed since: it takes them along when it goes over to applying on the server.
fn last_applied(table: &Table, ty: TypeId, live: &Value, manager: &Manager<'_>) -> Set {
    let applied =
        meta::annotation(live, LAST_APPLIED).and_then(|text| serde_json::from_str::<Value>(text).ok());
    let spoken =
        |applied: &Value| applied.get("apiVersion").and_then(Value::as_str) == Some(manager.api_version);
    let Some(applied) = applied.filter(spoken) else { return Set::default() };
    let difference = walk::compare(table, ty, &applied, live);
    walk::fields(table, ty, &applied).minus(&difference.changed()).minus(&difference.removed)
}

/// An object without what is not written down: an applied `false` means more than none, until it is stored.
fn as_stored(table: &Table, ty: TypeId, object: &Value) -> Value {
    let mut stored = object.clone();
    // Whatever is wrong with it is found when it is written.
    let _checked = schema::check(table, ty, &mut stored, false);
    stored
}

/// Records in `new` that `manager` wrote, by create, update or patch, what differs from `live`.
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
    // Sending an empty list resets the record; sending a changed one replaces it; anything else is ignored, as
    // a client that never saw the field must not erase it.
    let mut managers = match (&given, live) {
        (Some(Value::Array(entries)), _) if is_reset(entries) => Managers::default(),
        (Some(entries), Some(_)) => {
            Managers::parse(entries).or_else(|_| Managers::read(live.unwrap_or(&empty)))?
        }
        (_, Some(live)) => Managers::read(live)?,
        (_, None) => Managers::default(),
    };
    record_update(&mut managers, walk::compare(table, ty, live.unwrap_or(&empty), new), manager);
    managers.write(new);
    Ok(())
}

/// The same as [`track`] for objects whose `managedFields` are kept apart as JSON text, which is far cheaper than a tree.
/// `record` is that of `live`; the result is that of `new`.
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
    let difference = walk::compare(table, ty, live, new);
    let mut managers = Managers::from_text(record.unwrap_or("[]"), manager, &difference)?;
    record_update(&mut managers, difference, manager);
    Ok(managers.into_text())
}

fn record_update(managers: &mut Managers, mut difference: walk::Difference, manager: &Manager<'_>) {
    difference.strip_identity();
    if difference.is_empty() {
        return;
    }
    let mut changed = difference.added;
    changed.add(difference.modified);
    managers.give_up_except(&changed, manager);
    managers.give_up(&difference.removed);
    managers.add_update(manager, changed);
}

fn is_reset(entries: &[Value]) -> bool {
    match entries {
        [] => false,
        [only] => only.as_object().is_some_and(serde_json::Map::is_empty),
        _ => false,
    }
}

fn conflict(conflicts: &[(String, Set)]) -> Status {
    let mut causes = Vec::new();
    for (manager, fields) in conflicts {
        for path in fields.paths() {
            causes.push(Cause {
                kind: CauseType::FieldManagerConflict,
                message: format!("conflict with {manager}"),
                field: path,
            });
        }
    }
    let shown: Vec<String> = conflicts
        .iter()
        .map(|(manager, fields)| {
            let paths = fields.paths();
            match paths.as_slice() {
                [one] => format!("conflict with {manager}: {one}"),
                many => format!("conflicts with {manager}:\n- {}", many.join("\n- ")),
            }
        })
        .collect();
    let count = causes.len();
    let plural = if count == 1 { "conflict" } else { "conflicts" };
    let message = format!("Apply failed with {count} {plural}: {}", shown.join("\n"));
    let mut status = Status::failure(Reason::Conflict, message);
    status.details = Some(Box::new(Details { causes, ..Details::default() }));
    status
}

#[cfg(test)]
mod tests;
