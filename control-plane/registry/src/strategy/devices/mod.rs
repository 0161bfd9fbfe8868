//! Shared validation for dynamic resource allocation: DeviceClasses, ResourceSlices, ResourceClaims and their
//! templates. Rules and limits follow `pkg/apis/resource/validation`.

mod claim;
mod claim_status;
mod slice;
mod taint_rule;

use std::collections::HashSet;

use api::status::Cause;
use expressions::devices::{DRIVER_BYTES_MAX, Selector};
use serde_json::{Value, json};

use super::{
    Strategy,
    rules::{dns_subdomain, items, label_value, one_of, qualified_name, subdomain, text},
};

pub(crate) use claim::{ResourceClaim, ResourceClaimTemplate};
pub(crate) use slice::ResourceSlice;
pub(crate) use taint_rule::DeviceTaintRule;

/// Maximum length of most lists: selectors, requests, constraints, configurations and allocated devices.
const LIST_MAX: usize = 32;
/// Maximum size in bytes of a CEL expression or opaque driver parameters.
const OPAQUE_BYTES_MAX: usize = 10 * 1024;
/// Maximum length in bytes of an attribute or capacity name, excluding its domain.
const ID_BYTES_MAX: usize = 32;
/// Maximum length of a pool name in bytes.
const POOL_BYTES_MAX: usize = 253;
/// Maximum length of a device's `bindingConditions` and `bindingFailureConditions`.
const BINDING_CONDITIONS_MAX: usize = 4;
/// The supported device taint effects.
const EFFECTS: [&str; 3] = ["NoExecute", "NoSchedule", "None"];

pub(crate) struct DeviceClass;

impl Strategy for DeviceClass {
    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        let spec = &object["spec"];
        selectors("spec.selectors", &spec["selectors"], causes);
        for (path, config) in list("spec.config", &spec["config"], LIST_MAX, causes) {
            opaque(&path, config, causes);
        }
        if let Some(name) = spec["extendedResourceName"].as_str()
            && (!name.contains('/')
                || name.contains("kubernetes.io/")
                || !api::names::is_qualified_name(name))
        {
            let why = "must be a valid extended resource name";
            causes.push(Cause::invalid("spec.extendedResourceName", &json!(name), why));
        }
    }
}

/// Returns a list's items with their paths. An oversized list is rejected without validating its items,
/// because that validation may be expensive.
fn list<'a>(path: &str, list: &'a Value, max: usize, causes: &mut Vec<Cause>) -> Vec<(String, &'a Value)> {
    let count = items(Some(list)).count();
    if count > max {
        causes.push(Cause::too_many(path, count, max));
        return Vec::new();
    }
    items(Some(list)).enumerate().map(|(at, item)| (format!("{path}[{at}]"), item)).collect()
}

/// Like `list`, but also requires the string at the pointer `key` to be unique.
fn set<'a>(
    path: &str,
    set: &'a Value,
    max: usize,
    key: &str,
    causes: &mut Vec<Cause>,
) -> Vec<(String, &'a Value)> {
    let all = list(path, set, max, causes);
    let mut seen = HashSet::new();
    for (path, item) in &all {
        if !seen.insert(text(item, key)) {
            causes.push(Cause::duplicate(path, &json!(text(item, key))));
        }
    }
    all
}

fn selectors(path: &str, selectors: &Value, causes: &mut Vec<Cause>) {
    for (path, selector) in list(path, selectors, LIST_MAX, causes) {
        if selector["cel"].is_null() {
            causes.push(Cause::required(format!("{path}.cel"), ""));
            continue;
        }
        let (path, expression) = (format!("{path}.cel.expression"), text(selector, "/cel/expression"));
        if expression.len() > OPAQUE_BYTES_MAX {
            causes.push(Cause::too_long(path, OPAQUE_BYTES_MAX));
            continue;
        }
        match Selector::compile(expression) {
            Err(why) => causes.push(Cause::invalid(path, &json!(expression), &why.to_string())),
            Ok(selector) if selector.is_too_complex() => {
                causes.push(Cause::forbidden(path, "too complex, exceeds cost limit"));
            }
            Ok(_) => {}
        }
    }
}

/// Validates an opaque driver configuration.
fn opaque(path: &str, config: &Value, causes: &mut Vec<Cause>) {
    let (path, opaque) = (format!("{path}.opaque"), &config["opaque"]);
    if opaque.is_null() {
        return causes.push(Cause::required(path, ""));
    }
    driver_name(&format!("{path}.driver"), text(opaque, "/driver"), causes);
    raw_object(&format!("{path}.parameters"), &opaque["parameters"], causes);
}

fn raw_object(path: &str, value: &Value, causes: &mut Vec<Cause>) {
    if value.is_null() {
        causes.push(Cause::required(path, ""));
    } else if value.to_string().len() > OPAQUE_BYTES_MAX {
        causes.push(Cause::too_long(path, OPAQUE_BYTES_MAX));
    } else if !value.is_object() {
        causes.push(Cause::invalid(path, &json!("<value omitted>"), "must be a valid JSON object"));
    }
}

fn driver_name(path: &str, name: &str, causes: &mut Vec<Cause>) {
    if name.len() > DRIVER_BYTES_MAX {
        causes.push(Cause::too_long(path, DRIVER_BYTES_MAX));
    }
    dns_subdomain(path, &json!(name.to_lowercase()), causes);
}

fn taint(path: &str, taint: &Value, causes: &mut Vec<Cause>) {
    qualified_name(&format!("{path}.key"), text(taint, "/key"), causes);
    label_value(&format!("{path}.value"), &taint["value"], causes);
    one_of(&format!("{path}.effect"), Some(&taint["effect"]), &EFFECTS, causes);
}

/// Validates a pool name: DNS subdomains separated by slashes.
fn pool_name(path: &str, name: &str, causes: &mut Vec<Cause>) {
    match name.len() {
        0 => causes.push(Cause::required(path, "")),
        1..=POOL_BYTES_MAX => name.split('/').for_each(|part| subdomain(path, &json!(part), causes)),
        _ => causes.push(Cause::too_long(path, POOL_BYTES_MAX)),
    }
}

/// Validates an attribute or capacity name: a C identifier with an optional `domain/` prefix.
fn attribute_name(path: &str, name: &str, causes: &mut Vec<Cause>) {
    const SHAPE: &str = "a valid C identifier must start with alphabetic character or '_', followed by a string of alphanumeric characters or '_' (e.g. 'my_name',  or 'MY_NAME',  or 'MyName', regex used for validation is '[A-Za-z_][A-Za-z0-9_]*')";
    let id = match name.split_once('/') {
        Some((domain, id)) => {
            driver_name(path, domain, causes);
            id
        }
        None => name,
    };
    if id.len() > ID_BYTES_MAX {
        causes.push(Cause::too_long(path, ID_BYTES_MAX));
    }
    let begins_well = id.bytes().next().is_some_and(|first| !first.is_ascii_digit());
    if !begins_well || !id.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_') {
        causes.push(Cause::invalid(path, &json!(id), SHAPE));
    }
}

/// Validates that `bindingConditions` and `bindingFailureConditions` are set together and do not overlap.
fn binding_conditions(path: &str, device: &Value, causes: &mut Vec<Cause>) {
    let (wanted, failing) = ("bindingConditions", "bindingFailureConditions");
    for (field, other) in [(wanted, failing), (failing, wanted)] {
        let path = format!("{path}.{field}");
        if items(device.get(field)).next().is_none() && items(device.get(other)).next().is_some() {
            causes.push(Cause::invalid(
                &path,
                &device[field],
                &format!("{field} are required to use {other}"),
            ));
        }
        for (path, condition) in set(&path, &device[field], BINDING_CONDITIONS_MAX, "", causes) {
            qualified_name(&path, text(condition, ""), causes);
            if field == failing && items(device.get(wanted)).any(|one| one == condition) {
                causes.push(Cause::invalid(
                    path,
                    condition,
                    &format!("{failing} must not overlap with {wanted}"),
                ));
            }
        }
    }
}
