//! Validation of status updates. Rules, paths and messages follow `pkg/apis/*/validation` (v1.36).
//!
//! Errors that the stored status already has are ignored. Rules that must hold regardless belong in
//! [`Strategy::validate_status`](super::Strategy::validate_status).

pub(crate) mod containers;
pub(crate) mod job;
pub(crate) mod pod;

use std::{collections::BTreeSet, net::IpAddr};

use api::{meta, pointer::Pointer as _, quota::is_native, status::Cause};
use serde_json::Value;

use super::{
    NameRule, conditions,
    fields::checks::{bytes_max, each, unique, unique_by},
    node,
    rules::{self, entries, items, non_negative, one_of, text},
};

const INGRESS_PATH: &str = "status.loadBalancer.ingress";
const ATTACHMENT_METADATA_BYTES_MAX: usize = 256 * 1024;
const ATTACHMENT_ERROR_BYTES_MAX: usize = 1024;
const RESIZE_STATES: [&str; 5] = [
    "ControllerResizeInProgress",
    "ControllerResizeInfeasible",
    "NodeResizeInProgress",
    "NodeResizeInfeasible",
    "NodeResizePending",
];

/// Validates the status of a new object, given the old one. The resource table names each kind's check.
pub(crate) type Check = fn(old: &Value, new: &Value, causes: &mut Vec<Cause>);

/// Returns the errors that a status update introduces.
pub(crate) fn validate(check: Check, old: &Value, new: &Value) -> Vec<Cause> {
    let (mut causes, mut known) = (Vec::new(), Vec::new());
    check(old, new, &mut causes);
    if causes.is_empty() {
        return causes;
    }
    check(old, old, &mut known);
    // Controllers write back list entries that they do not own, sometimes at another index.
    let key = |cause: &Cause| (cause.field.replace(char::is_numeric, ""), cause.message.clone());
    let known: BTreeSet<_> = known.iter().map(key).collect();
    causes.retain(|cause| !known.contains(&key(cause)));
    causes
}

pub(crate) fn api_service(_: &Value, new: &Value, causes: &mut Vec<Cause>) {
    each("status.conditions", &new["status"]["conditions"], conditions::status, causes);
}

pub(crate) fn flow_control(_: &Value, new: &Value, causes: &mut Vec<Cause>) {
    let conditions = &new["status"]["conditions"];
    unique_by("/type", "status.conditions", conditions, causes);
    required_in_each("status.conditions", conditions, &["type"], causes);
}

pub(crate) fn autoscaler(_: &Value, new: &Value, causes: &mut Vec<Cause>) {
    counts(&new["status"], causes);
}

pub(crate) fn node(old: &Value, new: &Value, causes: &mut Vec<Cause>) {
    node::validate_reported(&old["status"], &new["status"], causes);
    unique("status.addresses", &new["status"]["addresses"], causes);
}

pub(crate) fn disruption_budget(_: &Value, new: &Value, causes: &mut Vec<Cause>) {
    conditions::validate(new, causes);
    counts(&new["status"], causes);
}

pub(crate) fn admission_policy(_: &Value, new: &Value, causes: &mut Vec<Cause>) {
    let warnings = &new["status"]["typeChecking"]["expressionWarnings"];
    required_in_each("status.typeChecking.expressionWarnings", warnings, &["warning", "fieldRef"], causes);
    conditions::validate(new, causes);
}

pub(crate) fn workload(old: &Value, new: &Value, causes: &mut Vec<Cause>) {
    replicas("readyReplicas", &old["status"], &new["status"], causes);
}

pub(crate) fn stateful_set(old: &Value, new: &Value, causes: &mut Vec<Cause>) {
    replicas("status.readyReplicas", &old["status"], &new["status"], causes);
}

/// `ready` is the name of the ready count in messages.
fn replicas(ready: &str, before: &Value, status: &Value, causes: &mut Vec<Cause>) {
    counts(status, causes);
    non_negative("status.observedGeneration", status.get("observedGeneration"), causes);
    let mut invalid = |field: &str, why: &str| {
        causes.push(Cause::invalid(format!("status.{field}"), &count(status, field).into(), why));
    };
    for field in
        ["fullyLabeledReplicas", "updatedReplicas", "readyReplicas", "currentReplicas", "availableReplicas"]
    {
        if count(status, field) > count(status, "replicas").max(0) {
            invalid(field, "cannot be greater than status.replicas");
        }
    }
    if count(status, "availableReplicas") > count(status, "readyReplicas") {
        invalid("availableReplicas", &format!("cannot be greater than {ready}"));
    }
    if status["collisionCount"].as_i64() < before["collisionCount"].as_i64() {
        invalid("collisionCount", "cannot be decremented");
    }
}

pub(crate) fn service(old: &Value, new: &Value, causes: &mut Vec<Cause>) {
    if new["spec"]["type"] == "LoadBalancer" {
        load_balancer(old, new, causes);
    } else if items(new.at("/status/loadBalancer/ingress")).next().is_some() {
        causes.push(Cause::forbidden(INGRESS_PATH, "may only be used when `spec.type` is 'LoadBalancer'"));
    }
}

pub(crate) fn load_balancer(_: &Value, object: &Value, causes: &mut Vec<Cause>) {
    for (at, ingress) in items(object.at("/status/loadBalancer/ingress")).enumerate() {
        let path = |field: &str| format!("{INGRESS_PATH}[{at}].{field}");
        if let Some(ip) = non_empty_field(ingress, "ip") {
            rules::address(&path("ip"), ip, causes);
            one_of(&path("ipMode"), ingress.get("ipMode"), &["Proxy", "VIP"], causes);
        } else if ingress["ipMode"].is_string() {
            causes.push(Cause::forbidden(path("ipMode"), "may not be specified when `ip` is not set"));
        }
        if let Some(name) = non_empty_field(ingress, "hostname") {
            rules::subdomain(&path("hostname"), name, causes);
            if text(name, "").parse::<IpAddr>().is_ok() {
                causes.push(Cause::invalid(path("hostname"), name, "must be a DNS name, not an IP address"));
            }
        }
    }
}

pub(crate) fn namespace(_: &Value, object: &Value, causes: &mut Vec<Cause>) {
    let (phase, state) =
        if meta::is_terminating(object) { ("Terminating", "not empty") } else { ("Active", "empty") };
    if object["status"]["phase"] != phase {
        let why = format!("may only be '{phase}' if `deletionTimestamp` is {state}");
        causes.push(Cause::invalid("status.Phase", &object["status"]["phase"], &why));
    }
}

pub(crate) fn volume_claim(_: &Value, new: &Value, causes: &mut Vec<Cause>) {
    let status = &new["status"];
    for field in ["capacity", "allocatedResourceStatuses", "allocatedResources"] {
        let path = format!("status.{field}");
        for (name, value) in entries(status.get(field)) {
            if field != "capacity" {
                rules::qualified_name(&path, name, causes);
                one_of(&path, is_native(name).then_some(&name.as_str().into()), &["storage"], causes);
            }
            if field == "allocatedResourceStatuses" && !RESIZE_STATES.contains(&text(value, "")) {
                causes.push(Cause::not_supported(&path, &name.as_str().into(), &RESIZE_STATES));
            } else if let Some(amount) = rules::quantity(value).filter(|amount| amount.is_negative()) {
                let why = "must be a valid resource quantity";
                causes.push(Cause::invalid(format!("{path}[{name}]"), &amount.units().into(), why));
            }
        }
    }
}

pub(crate) fn attachment(_: &Value, new: &Value, causes: &mut Vec<Cause>) {
    let status = &new["status"];
    let sizes =
        entries(status.get("attachmentMetadata")).map(|(key, value)| key.len() + text(value, "").len());
    if sizes.sum::<usize>() > ATTACHMENT_METADATA_BYTES_MAX {
        causes.push(Cause::too_long("status.attachmentMetadata", ATTACHMENT_METADATA_BYTES_MAX));
    }
    for field in ["attachError", "detachError"] {
        let error = &status[field];
        bytes_max::<ATTACHMENT_ERROR_BYTES_MAX>(
            &format!("status.{field}.message"),
            &error["message"],
            causes,
        );
        if let Some(code) = non_empty_field(error, "errorCode") {
            rules::within(&format!("status.{field}.errorCode"), code, 0, i32::MAX.into(), causes);
        }
    }
}

pub(crate) fn definition(_: &Value, new: &Value, causes: &mut Vec<Cause>) {
    fn label(path: &str, name: &Value, causes: &mut Vec<Cause>) {
        rules::validate_name(NameRule::Label1035, path, name, causes);
    }
    let names = &new["status"]["acceptedNames"];
    for (field, value) in entries(Some(names)).filter(|(field, _)| non_empty_field(names, field).is_some()) {
        let path = format!("status.acceptedNames.{field}");
        match field.as_str() {
            "kind" | "listKind" => rules::kind_name(&path, value, causes),
            "plural" | "singular" => label(&path, value, causes),
            _ => each(&path, value, label, causes),
        }
        if field == "listKind" && *value == names["kind"] {
            causes.push(Cause::invalid(path, value, "must differ from the kind"));
        }
    }
}

fn required_in_each(path: &str, list: &Value, fields: &[&str], causes: &mut Vec<Cause>) {
    for (at, item) in items(Some(list)).enumerate() {
        let missing = fields.iter().filter(|field| non_empty_field(item, field).is_none());
        causes.extend(missing.map(|field| Cause::required(format!("{path}[{at}].{field}"), "")));
    }
}

/// Rejects negative counts. Every integer in these statuses is a count, except `observedGeneration`.
fn counts(status: &Value, causes: &mut Vec<Cause>) {
    for (field, value) in entries(Some(status)).filter(|(field, _)| *field != "observedGeneration") {
        non_negative(&format!("status.{field}"), Some(value), causes);
    }
}

fn count(status: &Value, field: &str) -> i64 {
    status[field].as_i64().unwrap_or(0)
}

/// Returns a field unless it is absent or empty.
fn non_empty_field<'a>(object: &'a Value, field: &str) -> Option<&'a Value> {
    object.get(field).filter(|value| !rules::same(Some(value), None))
}
