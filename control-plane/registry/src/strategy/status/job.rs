//! Validation of a Job's status and its transitions.

use std::collections::BTreeSet;

use api::status::{Cause, CauseType};
use jiff::Timestamp;
use serde_json::Value;

use super::{count, counts, non_empty_field};
use crate::strategy::{
    conditions::is_true,
    job::count_indexes,
    rules::{IMMUTABLE, items, text},
};

pub(crate) fn validate(old: &Value, new: &Value, causes: &mut Vec<Cause>) {
    let is_finished = is_true(new, "Complete") || is_true(new, "Failed");
    counts(&new["status"], causes);
    validate_uncounted(&new["status"]["uncountedTerminatedPods"], is_finished, causes);
    conditions(old, new, causes);
    times(old, new, is_finished, causes);
    progress(old, new, is_finished, causes);
}

fn validate_uncounted(lists: &Value, is_finished: bool, causes: &mut Vec<Cause>) {
    const PATH: &str = "status.uncountedTerminatedPods";
    let mut seen = BTreeSet::new();
    for list in ["succeeded", "failed"] {
        for (at, uid) in items(lists.get(list)).enumerate() {
            if uid == "" {
                causes.push(Cause::invalid(format!("{PATH}.{list}[{at}]"), uid, "must not be empty"));
            } else if !seen.insert(text(uid, "")) {
                causes.push(Cause::duplicate(format!("{PATH}.{list}[{at}]"), uid));
            }
        }
    }
    if is_finished && !seen.is_empty() {
        causes.push(Cause::invalid(PATH, lists, "must be empty for finished job"));
    }
}

fn conditions(old: &Value, new: &Value, causes: &mut Vec<Cause>) {
    let mut invalid = |why: String| {
        let (field, message) = ("status.conditions".to_owned(), format!("Invalid value: {why}"));
        causes.push(Cause { kind: CauseType::FieldValueInvalid, message, field });
    };
    for success in ["Complete", "SuccessCriteriaMet"] {
        for failure in ["Failed", "FailureTarget"] {
            if is_true(new, success) && is_true(new, failure) {
                invalid(format!("cannot set {success}=True and {failure}=true conditions"));
            }
        }
    }
    for (end, target) in [("Failed", "FailureTarget"), ("Complete", "SuccessCriteriaMet")] {
        if is_true(new, end) && !is_true(new, target) {
            invalid(format!("cannot set {end}=True condition without the {target}=true condition"));
        }
        for kind in [end, target].into_iter().filter(|kind| is_true(old, kind) && !is_true(new, kind)) {
            let terminal = if kind == "SuccessCriteriaMet" { "" } else { "terminal " };
            invalid(format!("cannot disable the {terminal}{kind}=True condition"));
        }
    }
}

fn times(old: &Value, new: &Value, is_finished: bool, causes: &mut Vec<Cause>) {
    let seconds = |pointer: &str| {
        [old, new].map(|job| text(job, pointer).parse::<Timestamp>().ok().map(|time| time.as_second()))
    };
    let ([old_start, start], [old_end, end]) =
        (seconds("/status/startTime"), seconds("/status/completionTime"));
    let (is_complete, is_suspended) = (is_true(new, "Complete"), new["spec"]["suspend"] == true);
    if is_complete && end.is_none() {
        causes.push(Cause::required("status.completionTime", "completionTime is required for Complete jobs"));
    }
    let never_starts = is_suspended && new["spec"]["completions"] == 0;
    if is_finished && start.is_none() && !never_starts {
        causes.push(Cause::required("status.startTime", "startTime is required for finished job"));
    }
    for (is_broken, why) in [
        (!is_complete, "cannot set completionTime when there is no Complete=True condition"),
        (end < start, "must be equal to or after `startTime`"),
        (old_end.is_some() && end != old_end, IMMUTABLE),
    ] {
        if is_broken && end.is_some() {
            causes.push(Cause::invalid("status.completionTime", &new["status"]["completionTime"], why));
        }
    }
    let is_resuming = is_true(old, "Suspended")
        && items(new["status"].get("conditions"))
            .any(|condition| condition["type"] == "Suspended" && condition["status"] == "False");
    if old_start.is_some() && start != old_start && !is_suspended && !is_resuming {
        let why = "field is immutable for unsuspended job once set";
        causes.push(Cause::invalid("status.startTime", &new["status"]["startTime"], why));
    }
}

fn progress(old: &Value, new: &Value, is_finished: bool, causes: &mut Vec<Cause>) {
    let (spec, status) = (&new["spec"], &new["status"]);
    let mut invalid = |field: &str, why: &str| {
        causes.push(Cause::invalid(format!("status.{field}"), status.get(field).unwrap_or(&0.into()), why));
    };
    for field in ["active", "terminating"] {
        if is_finished && count(status, field) > 0 {
            invalid(field, &format!("{field}>0 is invalid for finished job"));
        }
    }
    if status["ready"].as_i64() > Some(count(status, "active")) {
        invalid("ready", "cannot set more ready pods than active");
    }
    for field in ["completedIndexes", "failedIndexes"] {
        if let Some(completions) = spec["completions"].as_i64()
            && let Err(why) = count_indexes(text(&status[field], ""), completions)
        {
            invalid(field, &format!("error parsing {field}: {why}"));
        }
    }
    let is_indexed = spec["completionMode"] == "Indexed";
    if !is_indexed && non_empty_field(status, "completedIndexes").is_some() {
        invalid("completedIndexes", "cannot set non-empty completedIndexes when non-indexed completion mode");
    }
    if spec["backoffLimitPerIndex"].is_null() && status["failedIndexes"].is_string() {
        invalid("failedIndexes", "cannot set non-null failedIndexes when backoffLimitPerIndex is null");
    }
    // Scaling an elastic Job down discards completed indexes, even if its parallelism has changed again since.
    let completed = text(old, "/status/completedIndexes");
    let has_shrunk =
        || spec["completions"].as_i64().is_some_and(|count| count_indexes(completed, count).is_err());
    let is_elastic = is_indexed && (spec["completions"] == spec["parallelism"] || has_shrunk());
    for (field, may_decrease) in [("failed", false), ("succeeded", is_elastic)] {
        if !may_decrease && count(status, field) < count(&old["status"], field) {
            invalid(field, &format!("cannot decrease the {field} counter"));
        }
    }
}
