//! `status.conditions` of the kinds that use the common type `Condition`.

use std::collections::BTreeSet;

use api::status::Cause;
use serde_json::Value;

use super::rules::{items, one_of, qualified_name, text};

const REASON_BYTES_MAX: usize = 1024;
const MESSAGE_BYTES_MAX: usize = 32 * 1024;

/// Checks the conditions of an object.
pub(super) fn validate(object: &Value, causes: &mut Vec<Cause>) {
    let mut seen = BTreeSet::new();
    for (at, condition) in items(object.pointer("/status/conditions")).enumerate() {
        let path = |field: &str| format!("status.conditions[{at}].{field}");
        if !seen.insert(text(condition, "/type")) {
            causes.push(Cause::duplicate(path("type"), &condition["type"]));
        }
        qualified_name(&path("type"), text(condition, "/type"), causes);
        one_of(&path("status"), Some(&condition["status"]), &["False", "True", "Unknown"], causes);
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
