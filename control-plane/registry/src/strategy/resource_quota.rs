//! Validates ResourceQuota resource names and scopes.

use std::collections::BTreeSet;

use api::status::Cause;
use serde_json::Value;

use super::{
    Context, Strategy,
    rules::{IMMUTABLE, entries, items, qualified_name, quantities, quantity, round_up, text},
};

/// The ResourceQuota strategy.
pub(crate) struct ResourceQuota;

/// Object count resources, whose limits must be integers.
pub(super) const COUNTS: [&str; 9] = [
    "configmaps",
    "persistentvolumeclaims",
    "pods",
    "replicationcontrollers",
    "resourcequotas",
    "secrets",
    "services",
    "services.loadbalancers",
    "services.nodeports",
];
/// Pod compute resources.
const COMPUTE: [&str; 6] =
    ["cpu", "memory", "limits.cpu", "limits.memory", "requests.cpu", "requests.memory"];
const STORAGE: [&str; 4] =
    ["ephemeral-storage", "limits.ephemeral-storage", "requests.ephemeral-storage", "requests.storage"];
const OPPOSITES: [[&str; 2]; 2] = [["BestEffort", "NotBestEffort"], ["Terminating", "NotTerminating"]];

/// Whether `name` is a standard, unprefixed quota resource.
pub(super) fn is_standard(name: &str) -> bool {
    COUNTS.contains(&name)
        || COMPUTE.contains(&name)
        || STORAGE.contains(&name)
        || name.strip_prefix("requests.").unwrap_or(name).starts_with("hugepages-")
}

/// Whether a scope applies to this resource name. Returns `None` for an unknown scope.
fn scope_fits(scope: &str, name: &str) -> Option<bool> {
    match scope {
        "BestEffort" => Some(name == "pods"),
        "NotBestEffort"
        | "Terminating"
        | "NotTerminating"
        | "PriorityClass"
        | "CrossNamespacePodAffinity" => Some(name == "pods" || COMPUTE.contains(&name)),
        "VolumeAttributesClass" => Some(matches!(name, "persistentvolumeclaims" | "requests.storage")),
        _ => None,
    }
}

impl Strategy for ResourceQuota {
    fn defaults(&self, object: &mut Value) {
        round_up(object.pointer_mut("/spec/hard"));
    }

    fn status_defaults(&self, object: &mut Value) {
        round_up(object.pointer_mut("/status/hard"));
        round_up(object.pointer_mut("/status/used"));
    }

    fn warnings(&self, old: Option<&Value>, new: &Value) -> Vec<String> {
        let hard = &new["spec"]["hard"];
        let above_limit = |resource: &str| {
            let (requests, limits) = (format!("requests.{resource}"), format!("limits.{resource}"));
            let is_short = hard[&requests].is_null() && matches!(resource, "cpu" | "memory");
            let name = if is_short { resource } else { &requests };
            let (request, limit) = (quantity(&hard[name])?, quantity(&hard[&limits])?);
            (request > limit)
                .then(|| format!("ResourceQuota {name} ({request}) should be less than {limits} ({limit})"))
        };
        let resources = ["cpu", "memory", "storage", "ephemeral-storage"];
        resources.into_iter().filter(|_| old.is_none()).filter_map(above_limit).collect()
    }

    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        amounts("spec.hard", object.pointer("/spec/hard"), causes);
        let spec = object.get("spec").unwrap_or(&Value::Null);
        let simple: Vec<&str> = items(spec.get("scopes")).filter_map(Value::as_str).collect();
        scopes("spec.scopes", spec.get("scopes"), &simple, spec, causes);
        let selector = spec.get("scopeSelector").filter(|selector| selector.is_object());
        let expressions: Vec<&Value> = items(selector.and_then(|s| s.get("matchExpressions"))).collect();
        let names: Vec<&str> = expressions.iter().map(|expression| text(expression, "/scopeName")).collect();
        scopes("spec.scopeSelector.matchExpressions", selector, &names, spec, causes);
        expressions.into_iter().for_each(|expression| operator(expression, causes));
    }

    fn validate_update(&self, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
        let scopes = |object: &Value| -> BTreeSet<String> {
            items(object.pointer("/spec/scopes")).filter_map(Value::as_str).map(str::to_owned).collect()
        };
        if scopes(old) != scopes(new) {
            let bad_value = new.pointer("/spec/scopes").unwrap_or(&Value::Null);
            causes.push(Cause::invalid("spec.scopes", bad_value, IMMUTABLE));
        }
    }

    fn validate_status(&self, _: Context<'_>, _: &Value, new: &Value, causes: &mut Vec<Cause>) {
        amounts("status.hard", new.pointer("/status/hard"), causes);
        amounts("status.used", new.pointer("/status/used"), causes);
    }
}

fn amounts(path: &str, map: Option<&Value>, causes: &mut Vec<Cause>) {
    quantities(path, map, causes);
    for (name, value) in entries(map) {
        let path = format!("{path}[{name}]");
        if name.contains('/') {
            qualified_name(&path, name, causes);
        } else if !is_standard(name) {
            causes.push(Cause::invalid(
                &path,
                &name.as_str().into(),
                "must be a standard resource for quota",
            ));
        }
        let is_whole = quantity(value).is_none_or(|amount| amount.rounded_up() == amount);
        let is_extended =
            name.contains('/') && !name.contains("kubernetes.io/") && !name.starts_with("requests.");
        if (COUNTS.contains(&name.as_str()) || is_extended) && !is_whole {
            causes.push(Cause::invalid(&path, value, "must be an integer"));
        }
    }
}

fn scopes(path: &str, bad_value: Option<&Value>, names: &[&str], spec: &Value, causes: &mut Vec<Cause>) {
    let mut invalid = |why: &str| causes.push(Cause::invalid(path, bad_value.unwrap_or(&Value::Null), why));
    for scope in names {
        if scope_fits(scope, "").is_none() {
            invalid("unsupported scope");
        }
        let limited =
            entries(spec.get("hard")).map(|(name, _)| name.as_str()).filter(|name| is_standard(name));
        for _ in limited.filter(|name| scope_fits(scope, name) == Some(false)) {
            invalid("unsupported scope applied to resource");
        }
    }
    if OPPOSITES.iter().any(|pair| pair.iter().all(|scope| names.contains(scope))) {
        invalid("conflicting scopes");
    }
}

fn operator(expression: &Value, causes: &mut Vec<Cause>) {
    let path = |field: &str| format!("spec.scopeSelector.matchExpressions.{field}");
    let (scope, operator) = (text(expression, "/scopeName"), text(expression, "/operator"));
    let bad_value = Value::from(operator);
    if operator != "Exists" && !matches!(scope, "PriorityClass" | "VolumeAttributesClass") {
        let why = "must be 'Exists' when scope is any of ResourceQuotaScopeTerminating, ResourceQuotaScopeNotTerminating, ResourceQuotaScopeBestEffort, ResourceQuotaScopeNotBestEffort or ResourceQuotaScopeCrossNamespacePodAffinity";
        causes.push(Cause::invalid(path("operator"), &bad_value, why));
    }
    let has_values = items(expression.get("values")).next().is_some();
    match operator {
        "In" | "NotIn" if !has_values => {
            let why = "must be at least one value when `operator` is 'In' or 'NotIn' for scope selector";
            causes.push(Cause::required(path("values"), why));
        }
        "Exists" | "DoesNotExist" if has_values => {
            let why = "must be no value when `operator` is 'Exist' or 'DoesNotExist' for scope selector";
            causes.push(Cause::invalid(path("values"), &expression["values"], why));
        }
        "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
        _ => causes.push(Cause::invalid(path("operator"), &bad_value, "not a valid selector operator")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn limits_and_scopes_must_be_compatible() {
        let select = |scope: &str, operator: &str, values: Value| json!({"matchExpressions": [{"scopeName": scope, "operator": operator, "values": values}]});
        for (spec, faults) in [
            (json!({"hard": {"pods": "1", "requests.example.com/gpu": "1", "count/x.example.com": "1"}}), 0),
            (json!({"hard": {"requests.hugepages-2Mi": "1Gi"}}), 0),
            (json!({"hard": {"storage": "1"}}), 1),
            (json!({"hard": {"pods": "-1"}}), 1),
            (json!({"hard": {"pods": "500m", "cpu": "500m"}}), 1),
            (json!({"hard": {"pods": "1"}, "scopes": ["BestEffort"]}), 0),
            (json!({"hard": {"cpu": "1"}, "scopes": ["BestEffort"]}), 1),
            (json!({"hard": {"pods": "1"}, "scopes": ["BestEffort", "NotBestEffort"]}), 1),
            (json!({"hard": {"pods": "1"}, "scopes": ["Other"]}), 1),
            (json!({"hard": {"pods": "1"}, "scopeSelector": select("PriorityClass", "In", json!(["a"]))}), 0),
            (json!({"hard": {"pods": "1"}, "scopeSelector": select("PriorityClass", "In", json!([]))}), 1),
            (json!({"hard": {"pods": "1"}, "scopeSelector": select("Terminating", "In", json!(["a"]))}), 1),
        ] {
            let mut causes = Vec::new();
            ResourceQuota.validate(&json!({"spec": spec}), &mut causes);
            assert_eq!(causes.len(), faults, "{spec}: {causes:?}");
        }
    }
}
