//! Node defaulting and validation.

use api::{quota::is_native, status::Cause};
use serde_json::{Value, json};

use super::{
    Context, Selectable, Strategy,
    resource_quota::COUNTS,
    rules::{entries, items, one_of, positive, quantity, round_up, same, text},
    warnings,
};
use crate::tree::{set, take};

/// The Node strategy.
pub(crate) struct Node;

const FIELDS: &[Selectable] = &[Selectable::or("spec.unschedulable", &["spec", "unschedulable"], "false")];

/// The fields of a feature that Kubernetes has removed.
const DYNAMIC_CONFIG: [[&str; 2]; 2] = [["spec", "configSource"], ["status", "config"]];

impl Strategy for Node {
    fn selectable(&self) -> &'static [Selectable] {
        FIELDS
    }

    fn creates_with_status(&self) -> bool {
        true
    }

    /// Keeps `podCIDR` equal to the first of `podCIDRs`, so that all readers agree. On a mismatch `podCIDR`
    /// wins, as upstream.
    fn defaults(&self, object: &mut Value) {
        let (single, first) = (object["spec"]["podCIDR"].clone(), object["spec"]["podCIDRs"][0].clone());
        if single.is_null() && !first.is_null() {
            set(object, &["spec", "podCIDR"], first);
        } else if single != first {
            set(object, &["spec", "podCIDRs"], json!([single]));
        }
    }

    fn prepare_create(&self, _: Context<'_>, object: &mut Value) {
        crate::tree::set_default(object, &["spec"], json!({}));
        crate::tree::set_default(object, &["status"], json!({}));
        DYNAMIC_CONFIG.iter().for_each(|path| _ = take(object, path));
    }

    fn prepare_update(&self, _: Context<'_>, old: &Value, new: &mut Value) {
        drop_dynamic_config(old, new);
    }

    fn prepare_status(&self, _: Context<'_>, old: &Value, new: &mut Value) {
        drop_dynamic_config(old, new);
    }

    fn warnings(&self, _: Option<&Value>, new: &Value) -> Vec<String> {
        let obsolete = [
            ("configSource", "the feature is removed"),
            ("externalID", "this field is deprecated, and is unused by Kubernetes"),
        ];
        let used = obsolete.into_iter().filter(|(field, _)| new["spec"].get(*field).is_some());
        let cidrs = warnings::of_addresses(new, &["spec.podCIDRs.*"]);
        used.map(|(field, why)| format!("spec.{field}: {why}")).chain(cidrs).collect()
    }

    fn status_defaults(&self, object: &mut Value) {
        round_up(object.pointer_mut("/status/allocatable"));
        round_up(object.pointer_mut("/status/capacity"));
        if object.pointer("/status/allocatable").is_none()
            && let Some(capacity) = object.pointer("/status/capacity").cloned()
        {
            set(object, &["status", "allocatable"], capacity);
        }
    }

    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        let mut seen = std::collections::BTreeSet::new();
        for (at, taint) in items(object.pointer("/spec/taints")).enumerate() {
            let path = format!("spec.taints[{at}]");
            one_of(
                &format!("{path}.effect"),
                taint.get("effect"),
                &["NoSchedule", "PreferNoSchedule", "NoExecute"],
                causes,
            );
            if !seen.insert((text(taint, "/key"), text(taint, "/effect"))) {
                causes.push(Cause::duplicate(path, taint));
            }
        }
        avoided_pods(object, causes);
        validate_reported(&Value::Null, &object["status"], causes);
    }

    fn validate_update(&self, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
        if !same(old.pointer("/spec/externalID"), new.pointer("/spec/externalID")) {
            causes.push(Cause::forbidden("spec.externalID", "may not be updated"));
        }
        for field in ["podCIDR", "podCIDRs", "providerID"] {
            let pointer = format!("/spec/{field}");
            if !same(old.pointer(&pointer), None) && !same(old.pointer(&pointer), new.pointer(&pointer)) {
                causes.push(Cause::forbidden(format!("spec.{field}"), "node updates may only change labels, taints, or capacity (or configSource, if the DynamicKubeletConfig feature gate is enabled)"));
            }
        }
    }
}

/// Validates the deprecated annotation that lists the controllers whose pods should avoid the node.
fn avoided_pods(node: &Value, causes: &mut Vec<Cause>) {
    const KEY: &str = "scheduler.alpha.kubernetes.io/preferAvoidPods";
    let Some(written) = api::meta::annotation(node, KEY).filter(|written| !written.is_empty()) else {
        return;
    };
    let is_controller = |entry: &Value| entry["podSignature"]["podController"]["controller"] == true;
    let is_valid = |all: Value| all.is_object() && items(all.get("preferAvoidPods")).all(is_controller);
    if !api::json::from_str::<Value>(written).is_ok_and(is_valid) {
        let why = "must be a JSON object in which each `podSignature` points to a controller";
        causes.push(Cause::invalid(format!("metadata.annotations.{KEY}"), &written.into(), why));
    }
}

/// Drops the fields of the dynamic kubelet configuration, unless the stored Node has them.
fn drop_dynamic_config(old: &Value, new: &mut Value) {
    for path in DYNAMIC_CONFIG.iter().filter(|[root, field]| old[*root][*field].is_null()) {
        take(new, path);
    }
}

/// Validates the parts of a status that are checked both at registration and in status updates.
pub(super) fn validate_reported(before: &Value, status: &Value, causes: &mut Vec<Cause>) {
    for field in ["capacity", "allocatable"] {
        // The node agent copies stored capacities to `allocatable`, even those that predate these rules.
        for (name, value) in
            entries(status.get(field)).filter(|(name, value)| before["capacity"][*name] != **value)
        {
            let is_count = !is_native(name) || COUNTS.contains(&name.as_str());
            let why = match quantity(value) {
                Some(amount) if amount.is_negative() => "must be greater than or equal to 0",
                Some(amount) if is_count && amount.rounded_up() != amount => "must be an integer",
                Some(_) => continue,
                None => &api::quantity::Invalid.to_string(),
            };
            causes.push(Cause::invalid(format!("status.{field}.{name}"), value, why));
        }
    }
    if let Some(swap) = status["nodeInfo"]["swap"].get("capacity") {
        positive("status.nodeInfo.swap.capacity", swap, causes);
    }
    let mut previous = None;
    for (at, feature) in items(status.get("declaredFeatures")).enumerate() {
        let (path, name) = (format!("status.declaredFeatures[{at}]"), text(feature, ""));
        if let Some(why) = feature_fault(name) {
            causes.push(Cause::invalid(path, feature, &format!("invalid feature name {name:?}: {why}")));
        } else if previous == Some(name) {
            causes.push(Cause::duplicate(path, feature));
        } else if previous > Some(name) {
            causes.push(Cause::invalid(path, feature, "list must be sorted alphabetically"));
        }
        previous = Some(name);
    }
}

fn feature_fault(name: &str) -> Option<&'static str> {
    const FORMAT: &str = "must start with an UpperCamelCase segment, with subsequent segments separated by '/' (e.g., MyFeature or MyFeature/mySubFeature), and contain only alphanumeric characters and slashes";
    let is_word = |word: &str| {
        word.starts_with(|c: char| c.is_ascii_alphabetic()) && word.bytes().all(|b| b.is_ascii_alphanumeric())
    };
    if name.len() > 253 {
        return Some("must be no more than 253 characters");
    }
    (name.starts_with(char::is_lowercase) || !name.split('/').all(is_word)).then_some(FORMAT)
}
