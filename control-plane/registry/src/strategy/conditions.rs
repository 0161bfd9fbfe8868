//! `status.conditions` of the kinds that use the common type `Condition`.

use std::collections::BTreeSet;

use api::status::Cause;
use serde_json::Value;

use super::rules::{items, one_of, qualified_name, text};

const REASON_BYTES_MAX: usize = 1024;
const MESSAGE_BYTES_MAX: usize = 32 * 1024;
const REASON_FORMAT: &str = "a condition reason must start with alphabetic character, optionally followed by a string of alphanumeric characters or '_,:', and must end with an alphanumeric character or '_' (e.g. 'my_name',  or 'MY_NAME',  or 'MyName',  or 'ReasonA,ReasonB',  or 'ReasonA:ReasonB', regex used for validation is '[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?')";

/// Checks the conditions of an object.
pub(super) fn validate(object: &Value, causes: &mut Vec<Cause>) {
    validate_list("status.conditions", object.pointer("/status/conditions"), causes);
}

/// Checks the list of conditions at the path `list`.
pub(super) fn validate_list(list: &str, conditions: Option<&Value>, causes: &mut Vec<Cause>) {
    let mut seen = BTreeSet::new();
    for (at, condition) in items(conditions).enumerate() {
        let path = |field: &str| format!("{list}[{at}].{field}");
        if !seen.insert(text(condition, "/type")) {
            causes.push(Cause::duplicate(path("type"), &condition["type"]));
        }
        qualified_name(&path("type"), text(condition, "/type"), causes);
        status(&format!("{list}[{at}]"), condition, causes);
        if condition["observedGeneration"].as_i64().is_some_and(i64::is_negative) {
            let why = "must be greater than or equal to zero";
            causes.push(Cause::invalid(path("observedGeneration"), &condition["observedGeneration"], why));
        }
        if is_malformed(text(condition, "/reason")) {
            causes.push(Cause::invalid(path("reason"), &condition["reason"], REASON_FORMAT));
        }
        for field in ["lastTransitionTime", "reason"] {
            if text(&condition[field], "").is_empty() {
                causes.push(Cause::required(path(field), ""));
            }
        }
        for (field, max) in [("reason", REASON_BYTES_MAX), ("message", MESSAGE_BYTES_MAX)] {
            if text(&condition[field], "").len() > max {
                causes.push(Cause::too_long(path(field), max));
            }
        }
    }
}

/// Whether the object has this condition with the status `True`.
pub(super) fn is_true(object: &Value, kind: &str) -> bool {
    items(object.pointer("/status/conditions")).any(|one| one["type"] == kind && one["status"] == "True")
}

/// Validates the `status` of the condition at `path`.
pub(super) fn status(path: &str, condition: &Value, causes: &mut Vec<Cause>) {
    one_of(&format!("{path}.status"), Some(&condition["status"]), &["False", "True", "Unknown"], causes);
}

fn is_malformed(reason: &str) -> bool {
    reason.starts_with(|c: char| !c.is_ascii_alphabetic())
        || reason.ends_with([',', ':'])
        || reason.contains(|c: char| !c.is_ascii_alphanumeric() && !"_,:".contains(c))
}
