//! Delete: preconditions, propagation policy, grace period, finalizers and removal.

use std::borrow::Cow;

use api::{Status, meta, pointer::Pointer as _, status::Cause};
use async_trait::async_trait;
use bytes::Bytes;
use serde_json::{Value, json};

use super::{
    Call, Core,
    attempts::{self, Attempt, until_written},
    commit::Write,
    core::check_scope,
    facet::Facet,
    modify::is_finished,
    unsafe_delete,
};
use crate::{
    Resource,
    admission::{self, Operation, Request, Warnings},
    catalog::WriteRule,
    clock,
    contract::{Deleted, Deletion, Encoded},
    storage::{Outcome, codec},
    strategy::{
        Grace,
        rules::{items, text},
    },
    tree::{set, take},
};

const ORPHAN: &str = "orphan";
const FOREGROUND: &str = "foregroundDeletion";

type TypeCheck = fn(&Value) -> bool;

/// The types of the options. Each limits a deletion, so a malformed one must not be ignored.
const OPTION_TYPES: [(&str, TypeCheck); 7] = [
    ("/dryRun", Value::is_array),
    ("/gracePeriodSeconds", Value::is_i64),
    ("/orphanDependents", Value::is_boolean),
    ("/preconditions", Value::is_object),
    ("/preconditions/resourceVersion", Value::is_string),
    ("/preconditions/uid", Value::is_string),
    ("/propagationPolicy", Value::is_string),
];

/// `DeleteOptions`, parsed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ParsedOptions {
    grace_s: Option<i64>,
    uid: Option<String>,
    /// The precondition on the resource version.
    pub(super) resource_version: Option<String>,
    propagation: Option<Propagation>,
    /// The original `DeleteOptions` from the client.
    options: Value,
    /// Whether the deletion was already admitted as an eviction.
    pub(super) is_admitted: bool,
    /// Whether the options apply to a collection.
    pub(super) is_collection: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Propagation {
    Background,
    Foreground,
    Orphan,
}

impl ParsedOptions {
    /// Reads and checks `DeleteOptions`.
    pub(super) fn parse(options: &Value) -> Result<Self, Status> {
        if !options.is_object() && !options.is_null() {
            return Err(Status::bad_request("DeleteOptions must be a JSON object"));
        }
        for (path, has_type) in OPTION_TYPES {
            if options.pointer(path).is_some_and(|value| !value.is_null() && !has_type(value)) {
                let field = path[1..].replace('/', ".");
                return Err(Status::bad_request(format!("DeleteOptions.{field} has the wrong type")));
            }
        }
        let invalid = |cause| Status::invalid("meta.k8s.io", "DeleteOptions", "", vec![cause]);
        if items(options.get("dryRun")).any(|stage| stage != "All") {
            return Err(invalid(Cause::not_supported("dryRun", &options["dryRun"], &["All"])));
        }
        let orphan = options.get("orphanDependents").and_then(Value::as_bool);
        let policy = text(options, "/propagationPolicy");
        if orphan.is_some() && !policy.is_empty() {
            let why = "orphanDependents and deletionPropagation cannot be both set";
            return Err(invalid(Cause::invalid("propagationPolicy", &policy.into(), why)));
        }
        let propagation = match (policy, orphan) {
            ("", None) => None,
            ("", Some(true)) | ("Orphan", _) => Some(Propagation::Orphan),
            ("", Some(false)) | ("Background", _) => Some(Propagation::Background),
            ("Foreground", _) => Some(Propagation::Foreground),
            (other, _) => {
                let supported = ["Background", "Foreground", "Orphan"];
                return Err(invalid(Cause::not_supported("propagationPolicy", &other.into(), &supported)));
            }
        };
        Ok(Self {
            grace_s: options["gracePeriodSeconds"].as_i64(),
            uid: options["preconditions"]["uid"].as_str().map(str::to_owned),
            resource_version: options["preconditions"]["resourceVersion"].as_str().map(str::to_owned),
            propagation,
            options: options.clone(),
            ..Self::default()
        })
    }

    /// Checks the UID and resource version preconditions.
    pub(super) fn check(&self, row: &Resource, object: &Value) -> Result<(), Status> {
        let differs = |what: &str, wanted: &str, is: &str| {
            let why = format!(
                "the {what} in the precondition ({wanted}) does not match the {what} in record ({is}). The object might have been deleted and then recreated"
            );
            Status::conflict(&row.group_resource(), meta::name(object), &why)
        };
        if let Some(uid) = &self.uid
            && uid != meta::uid(object)
        {
            return Err(differs("UID", uid, meta::uid(object)));
        }
        if let Some(version) = &self.resource_version
            && version != meta::resource_version(object)
        {
            return Err(differs("ResourceVersion", version, meta::resource_version(object)));
        }
        Ok(())
    }

    /// Returns the options that admission sees. As upstream, those of one pod always have its grace period.
    fn for_admission(&self, row: &Resource, object: &Value) -> Cow<'_, Value> {
        let mut options = Cow::Borrowed(&self.options);
        if let (Grace::Seconds(grace_s), false) =
            (row.strategy.grace(object, self.grace_s), self.is_collection)
        {
            options.to_mut()["gracePeriodSeconds"] = grace_s.into();
        }
        options
    }

    /// Returns the finalizers after applying the propagation policy, or `None` if unchanged.
    fn finalizers(&self, row: &Resource, object: &Value) -> Option<Vec<String>> {
        let before: Vec<String> = meta::finalizers(object).map(str::to_owned).collect();
        let has = |name: &str| before.iter().any(|f| f == name);
        let keep = match self.propagation {
            _ if row.has(WriteRule::NoPropagation) => None,
            Some(Propagation::Orphan) => Some(ORPHAN),
            Some(Propagation::Foreground) => Some(FOREGROUND),
            Some(Propagation::Background) => None,
            None if has(ORPHAN) => Some(ORPHAN),
            None if has(FOREGROUND) => Some(FOREGROUND),
            None if row.strategy.orphans_by_default() => Some(ORPHAN),
            None => None,
        };
        let stays = |name: &str| keep == Some(name) || name != ORPHAN && name != FOREGROUND;
        let mut after: Vec<String> = before.iter().filter(|name| stays(name)).cloned().collect();
        after.extend(keep.filter(|name| !has(name)).map(str::to_owned));
        (after != before).then_some(after)
    }
}

/// See [`crate::Registry::delete`].
pub(crate) async fn delete(call: Call<'_>, delete_options: Value) -> Result<Deletion, Status> {
    let Call { core, target, options, .. } = call;
    let row = core.row(&target.scope)?;
    if row.location.is_none() || !row.serves("delete") || !target.subresource.is_empty() {
        return Err(Status::method_not_allowed(&row.group_resource(), "delete"));
    }
    check_scope(&row, &target.scope.namespace, true)?;
    let parsed_options = ParsedOptions::parse(&delete_options)?;
    let mut options = options.clone();
    options.dry_run |= items(delete_options.get("dryRun")).any(|stage| stage == "All");
    let call = Call { options: &options, ..call };
    if delete_options[unsafe_delete::OPTION] == true {
        return Box::pin(unsafe_delete::delete(call, &row, &delete_options)).await;
    }
    if row.has(WriteRule::KeepsSystemObjects)
        && matches!(target.name.as_str(), "system-cluster-critical" | "system-node-critical")
    {
        let why = "this is a system priority class and cannot be deleted";
        return Err(Status::forbidden(&row.group_resource(), &target.name, why));
    }
    let mut deletion = delete_object(call, &row, &parsed_options).await?;
    deletion.warnings.extend(row.deletion_warning(&delete_options));
    Ok(deletion)
}

/// Deletes one object.
pub(super) async fn delete_object(
    call: Call<'_>,
    row: &Resource,
    parsed_options: &ParsedOptions,
) -> Result<Deletion, Status> {
    let admission_warnings = Warnings::default();
    let mut removal =
        Removal { call, row, parsed_options, admission_warnings: &admission_warnings, marked: None };
    let deleted = until_written(call.core, row, call.target, &mut removal).await?;
    let deleted = deleted.or(removal.marked.map(|(_, last)| Deleted::Removed(last)));
    let deleted = deleted.ok_or_else(|| Status::not_found(&row.group_resource(), &call.target.name))?;
    Ok(Deletion { deleted, warnings: admission_warnings.take() })
}

/// Deletes the Endpoints of a removed Service at once, so that a new Service of the same name does not
/// inherit them. If this fails, the endpoints controller deletes them.
pub(super) async fn delete_endpoints(core: &Core, caller: &crate::Caller, service: &Value) {
    let endpoints = api::GroupVersionResource::new("", "v1", "endpoints");
    let target = api::objects::Target::new(endpoints, meta::namespace(service), meta::name(service));
    let Ok(row) = core.row(&target.scope) else { return };
    let options = crate::WriteOptions::default();
    let admitted = ParsedOptions { is_admitted: true, ..ParsedOptions::default() };
    _ = delete_object(Call { core, caller, target: &target, options: &options }, &row, &admitted).await;
}

struct Removal<'a> {
    call: Call<'a>,
    row: &'a Resource,
    parsed_options: &'a ParsedOptions,
    admission_warnings: &'a Warnings,
    /// The UID and the state of the object, once the first write of [`DeletionPlan::MarkAndRemove`] is done.
    marked: Option<(String, Bytes)>,
}

#[async_trait]
impl attempts::Write for Removal<'_> {
    type Output = Deleted;

    fn is_refused(&self) -> bool {
        self.admission_warnings.is_refused()
    }

    async fn attempt(&mut self, current: &Encoded, fresh: bool) -> Result<Attempt<Deleted>, Status> {
        let Self { call, row, parsed_options, admission_warnings, .. } = *self;
        let core = call.core;
        let old = core.parse_in_request_version(row, current).await?;
        match &self.marked {
            None => parsed_options.check(row, &old)?,
            Some((uid, _)) if uid == meta::uid(&old) => {}
            // Another writer has removed the object, and this one is its successor.
            Some((_, last)) => return Ok(Attempt::Done(Deleted::Removed(last.clone()))),
        }
        let now = clock::now();
        let write = Write { applied: true, ..call.write(row, &now, admission_warnings) };
        if !parsed_options.is_admitted && self.marked.is_none() {
            let request = write.request(Operation::Delete, Some(&old));
            let options = parsed_options.for_admission(row, &old);
            let (deletion, is_collection) = (Some(&*options), parsed_options.is_collection);
            admission::admit(&Request { deletion, is_collection, ..request }, Value::Null).await?;
        }
        let outcome = match plan_deletion(row, parsed_options, &old, &now) {
            DeletionPlan::MarkAndRemove(object) => {
                match write.put(Some(&old), current.revision, admission::terminating(object), fresh).await {
                    Ok(Outcome::Done { revision, stored }) => {
                        let last = write.response_body(&stored, revision).await?;
                        self.marked = Some((meta::uid(&old).to_owned(), last));
                        // The request has had an effect, so an error must not invite a retry (invariant C12).
                        let outcome = write.remove(&old, revision, fresh).await;
                        let outcome = outcome.map_err(|status| Status::internal(status.message))?;
                        if let Outcome::Done { revision, .. } = outcome {
                            let last = write.response_body(&stored, revision).await?;
                            return Ok(Attempt::Done(Deleted::Removed(last)));
                        }
                        outcome
                    }
                    Ok(outcome) => outcome,
                    // Deletions must also work on a full disk. After a conflict, the error may mean that the
                    // first write was committed, so this is not an ordinary lost race.
                    Err(status) => match write.remove(&old, current.revision, fresh).await {
                        Ok(outcome @ Outcome::Done { .. }) => outcome,
                        _ => return Err(status),
                    },
                }
            }
            DeletionPlan::Remove => write.remove(&old, current.revision, fresh).await?,
            DeletionPlan::Unchanged => {
                let json = core.show(row, Facet::Main, current.json.bytes()).await?;
                return Ok(Attempt::Unchanged(Deleted::Terminating(json)));
            }
            DeletionPlan::MarkTerminating(object) => {
                let mutated = admission::terminating(object);
                write.put(Some(&old), current.revision, mutated, fresh).await?
            }
        };
        Ok(match outcome {
            Outcome::Done { revision, stored } if stored.is_empty() => {
                Attempt::Done(removal_response(core, row, &old, current, revision).await?)
            }
            Outcome::Done { revision, stored } => {
                Attempt::Done(Deleted::Terminating(write.response_body(&stored, revision).await?))
            }
            Outcome::Conflict(found) => {
                Attempt::LostRace(found.and_then(|kv| core.cache_on_demand(row).ok()?.object(&kv)))
            }
            Outcome::SideConflict => Attempt::Again,
        })
    }
}

/// Builds the response for a removed object.
async fn removal_response(
    core: &Core,
    row: &Resource,
    old: &Value,
    current: &Encoded,
    revision: i64,
) -> Result<Deleted, Status> {
    if row.has(WriteRule::ReturnsDeleted) {
        let last = codec::at_revision(current, revision);
        return Ok(Deleted::Removed(core.show(row, Facet::Main, last.json.bytes()).await?));
    }
    Ok(Deleted::Gone(Status::success(&row.group_resource(), meta::name(old), meta::uid(old))))
}

/// The effect of a deletion on an object.
#[derive(Debug, PartialEq)]
enum DeletionPlan {
    /// The object can be removed immediately.
    Remove,
    /// The object can be removed immediately, but watchers must first see it in this terminating state.
    /// Controllers rely on every pod getting a deletion timestamp, even without a grace period, and a kubelet
    /// on seeing that a forced deletion has ended the period.
    MarkAndRemove(Value),
    /// The object is already terminating and does not change.
    Unchanged,
    /// The object remains, updated to this terminating state.
    MarkTerminating(Value),
}

/// Decides whether to remove the object or mark it as terminating.
fn plan_deletion(row: &Resource, parsed_options: &ParsedOptions, old: &Value, now: &str) -> DeletionPlan {
    let before_s = old.at("/metadata/deletionGracePeriodSeconds").and_then(Value::as_i64).unwrap_or(0);
    let requested_s = parsed_options.grace_s.map(|seconds| if seconds < 0 { 1 } else { seconds });
    let shorter_s = requested_s.filter(|seconds| *seconds < before_s);
    // A repeated deletion has an effect during the grace period only if it shortens the period.
    let must_wait = before_s > 0 && shorter_s.is_none() || row.strategy.blocks_deletion(old);
    if meta::is_terminating(old) && must_wait {
        return DeletionPlan::Unchanged;
    }
    let mut object = old.clone();
    if let Some(finalizers) = parsed_options.finalizers(row, old) {
        match finalizers.is_empty() {
            true => _ = take(&mut object, &["metadata", "finalizers"]),
            false => set(&mut object, &["metadata", "finalizers"], json!(finalizers)),
        }
    }
    let grace = row.strategy.grace(old, parsed_options.grace_s);
    let grace_s = match grace {
        Grace::None => 0,
        Grace::Seconds(seconds) => seconds,
    };
    if let Some(shorter_s) = shorter_s {
        shorten(&mut object, before_s, shorter_s, now);
    } else if !meta::is_terminating(old) {
        set(&mut object, &["metadata", "deletionTimestamp"], clock::after(now, grace_s));
        set(&mut object, &["metadata", "deletionGracePeriodSeconds"], grace_s);
        if row.has(WriteRule::Generation) || meta::generation(old) > 0 {
            set(&mut object, &["metadata", "generation"], meta::generation(old) + 1);
        }
        row.strategy.prepare_terminating(&mut object);
    }
    if is_finished(row, &object) {
        let needs_mark = grace != Grace::None && (!meta::is_terminating(old) || shorter_s.is_some());
        if needs_mark { DeletionPlan::MarkAndRemove(object) } else { DeletionPlan::Remove }
    } else if object == *old {
        DeletionPlan::Unchanged
    } else {
        DeletionPlan::MarkTerminating(object)
    }
}

/// Shortens the grace period. If the new deadline has passed, a graceful deletion still leaves the removal to
/// the pod's node.
fn shorten(object: &mut Value, before_s: i64, grace_s: i64, now: &str) {
    let due = clock::after(text(object, "/metadata/deletionTimestamp"), grace_s - before_s);
    let (due, grace_s) = if due.as_str() <= now { (now, grace_s.min(1)) } else { (due.as_str(), grace_s) };
    set(object, &["metadata", "deletionTimestamp"], due);
    set(object, &["metadata", "deletionGracePeriodSeconds"], grace_s);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_deletion_only_shortens_the_grace_period_and_never_into_the_past() {
        let catalog = crate::Catalog::builtin();
        let row = catalog.get(&api::GroupVersionResource::new("", "v1", "pods")).unwrap();
        let time = |second: i64| clock::after("2026-01-01T00:00:00Z", second);
        let pod = |due: i64, grace_s: i64| {
            json!({"metadata": {"deletionTimestamp": time(due), "deletionGracePeriodSeconds": grace_s},
                "spec": {"nodeName": "n"}, "status": {"phase": "Failed"}})
        };
        for (grace_s, expected) in [
            (None, DeletionPlan::Unchanged),
            (Some(30), DeletionPlan::Unchanged),
            (Some(20), DeletionPlan::MarkTerminating(pod(20, 20))),
            (Some(5), DeletionPlan::MarkTerminating(pod(10, 1))),
            (Some(0), DeletionPlan::MarkAndRemove(pod(10, 0))),
        ] {
            let options = ParsedOptions { grace_s, ..ParsedOptions::default() };
            assert_eq!(plan_deletion(row, &options, &pod(30, 30), &time(10)), expected, "{grace_s:?}");
        }
    }
}
