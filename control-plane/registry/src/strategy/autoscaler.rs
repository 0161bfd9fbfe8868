//! HorizontalPodAutoscaler defaulting and validation.

use api::status::Cause;
use serde_json::{Value, json};

use super::{
    Strategy,
    rules::{items, one_of, quantity, text},
};
use crate::tree::{set, set_default};

pub(crate) struct Autoscaler;

/// Maximum period of a scaling policy in seconds, as upstream.
const PERIOD_SECONDS_MAX: i64 = 1800;
/// Maximum stabilization window in seconds, as upstream.
const WINDOW_SECONDS_MAX: i64 = 3600;

/// Metric source types and their field names.
const SOURCES: [(&str, &str); 5] = [
    ("ContainerResource", "containerResource"),
    ("External", "external"),
    ("Object", "object"),
    ("Pods", "pods"),
    ("Resource", "resource"),
];

impl Strategy for Autoscaler {
    fn defaults(&self, object: &mut Value) {
        if items(object.pointer("/spec/metrics")).next().is_none() {
            let target = json!({"type": "Utilization", "averageUtilization": 80});
            let cpu = json!([{"type": "Resource", "resource": {"name": "cpu", "target": target}}]);
            set(object, &["spec", "metrics"], cpu);
        }
        if !object.pointer("/spec/behavior").is_some_and(Value::is_object) {
            return;
        }
        let policy = |kind: &str, value: i64| json!({"type": kind, "value": value, "periodSeconds": 15});
        let up = json!([policy("Pods", 4), policy("Percent", 100)]);
        for (direction, policies) in [("scaleUp", up), ("scaleDown", json!([policy("Percent", 100)]))] {
            set_default(object, &["spec", "behavior", direction, "selectPolicy"], "Max");
            set_default(object, &["spec", "behavior", direction, "policies"], policies);
        }
        // The scale-down window is left unset, because its default comes from the controller's configuration.
        set_default(object, &["spec", "behavior", "scaleUp", "stabilizationWindowSeconds"], 0);
    }

    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        let number = |field: &str| object.pointer(&format!("/spec/{field}")).and_then(Value::as_i64);
        let (min, max) = (number("minReplicas").unwrap_or(1), number("maxReplicas").unwrap_or(0));
        if min < 0 {
            causes.push(Cause::invalid(
                "spec.minReplicas",
                &min.into(),
                "must be greater than or equal to 0",
            ));
        }
        let needs_no_pods = |metric: &Value| matches!(text(metric, "/type"), "Object" | "External");
        if min == 0 && !items(object.pointer("/spec/metrics")).any(needs_no_pods) {
            let why =
                "must specify at least one Object or External metric to support scaling to zero replicas";
            causes.push(Cause::forbidden("spec.metrics", why));
        }
        match max {
            0 => causes.push(Cause::required("spec.maxReplicas", "must be set and greater than 0")),
            ..0 => {
                let why = "must be greater than or equal to 1";
                causes.push(Cause::invalid("spec.maxReplicas", &max.into(), why));
            }
            _ => {}
        }
        if max < min {
            let why = "must be greater than or equal to `minReplicas`";
            causes.push(Cause::invalid("spec.maxReplicas", &max.into(), why));
        }
        let target = &object["spec"]["scaleTargetRef"];
        api_version("spec.scaleTargetRef", target, target["kind"] != "ReplicationController", causes);
        for (at, one) in items(object.pointer("/spec/metrics")).enumerate() {
            metric(&format!("spec.metrics[{at}]"), one, causes);
        }
        for direction in ["scaleUp", "scaleDown"] {
            if let Some(found) = object.pointer(&format!("/spec/behavior/{direction}")) {
                rules(&format!("spec.behavior.{direction}"), found, causes);
            }
        }
    }
}

fn api_version(path: &str, reference: &Value, needs_group: bool, causes: &mut Vec<Cause>) {
    let version = text(reference, "/apiVersion");
    let why = match version.split_once('/').unwrap_or(("", version)) {
        (_, rest) if rest.contains('/') => format!("unexpected GroupVersion string: {version}"),
        ("", _) if needs_group => "apiVersion must specify API group".to_owned(),
        _ => return,
    };
    causes.push(Cause::invalid(format!("{path}.apiVersion"), &version.into(), &why));
}

fn metric(path: &str, metric: &Value, causes: &mut Vec<Cause>) {
    let kind = text(metric, "/type");
    let Some((_, field)) = SOURCES.iter().find(|(known, _)| *known == kind) else {
        let kinds = SOURCES.map(|(kind, _)| kind);
        return causes.push(Cause::not_supported(format!("{path}.type"), &kind.into(), &kinds));
    };
    for (_, other) in SOURCES.iter().filter(|(_, other)| other != field && metric.get(*other).is_some()) {
        causes
            .push(Cause::forbidden(format!("{path}.{other}"), "must populate the given metric source only"));
    }
    let Some(source) = metric.get(*field) else {
        let why = "must populate information for the given metric source";
        return causes.push(Cause::required(format!("{path}.{field}"), why));
    };
    let path = format!("{path}.{field}");
    api_version(&format!("{path}.describedObject"), &source["describedObject"], false, causes);
    validate_target(kind, &format!("{path}.target"), source.get("target").unwrap_or(&Value::Null), causes);
}

fn validate_target(kind: &str, path: &str, target: &Value, causes: &mut Vec<Cause>) {
    if !matches!(text(target, "/type"), "Utilization" | "Value" | "AverageValue") {
        let why = "must be either Utilization, Value, or AverageValue";
        causes.push(Cause::invalid(format!("{path}.type"), &target["type"], why));
    }
    for field in ["value", "averageValue"] {
        let amount = target.get(field).and_then(quantity);
        if amount.is_some_and(|amount| amount.is_zero() || amount.is_negative()) {
            causes.push(Cause::invalid(format!("{path}.{field}"), &target[field], "must be positive"));
        }
    }
    if target["averageUtilization"].as_i64().is_some_and(|percent| percent < 1) {
        let bad_value = &target["averageUtilization"];
        causes.push(Cause::invalid(
            format!("{path}.averageUtilization"),
            bad_value,
            "must be greater than 0",
        ));
    }
    let has = |field: &str| !target[field].is_null();
    // The valid target fields of each metric type, and the errors for setting neither or both.
    let (other, field, none, both) = match kind {
        "Pods" => ("averageValue", "averageValue", "must specify a positive target averageValue", None),
        "Object" => ("value", "averageValue", "must set either a target value or averageValue", None),
        "External" => (
            "value",
            "averageValue",
            "must set either a target value for metric or a per-pod target",
            Some(("value", "may not set both a target value for metric and a per-pod target")),
        ),
        _ => (
            "averageValue",
            "averageUtilization",
            "must set either a target raw value or a target utilization",
            Some(("averageValue", "may not set both a target raw value and a target utilization")),
        ),
    };
    if !has(field) && !has(other) {
        causes.push(Cause::required(format!("{path}.{field}"), none));
    }
    if let Some((surplus, why)) = both.filter(|_| has(field) && has(other)) {
        causes.push(Cause::forbidden(format!("{path}.{surplus}"), why));
    }
}

fn rules(path: &str, rules: &Value, causes: &mut Vec<Cause>) {
    let mut check = |path: String, value: &Value, min: i64, max: i64, too_low: &str| {
        let why = match value.as_i64() {
            Some(number) if number < min => too_low.to_owned(),
            Some(number) if number > max => format!("must be less than or equal to {max}"),
            _ => return,
        };
        causes.push(Cause::invalid(path, value, &why));
    };
    let (window, why) = (&rules["stabilizationWindowSeconds"], "must be greater than or equal to zero");
    check(format!("{path}.stabilizationWindowSeconds"), window, 0, WINDOW_SECONDS_MAX, why);
    for (at, policy) in items(rules.get("policies")).enumerate() {
        let (path, why) = (format!("{path}.policies[{at}]"), "must be greater than zero");
        check(format!("{path}.value"), &policy["value"], 1, i64::from(i32::MAX), why);
        check(format!("{path}.periodSeconds"), &policy["periodSeconds"], 1, PERIOD_SECONDS_MAX, why);
    }
    if items(rules.get("policies")).next().is_none() {
        causes.push(Cause::required(format!("{path}.policies"), "must specify at least one Policy"));
    }
    for (at, policy) in items(rules.get("policies")).enumerate() {
        one_of(&format!("{path}.policies[{at}].type"), policy.get("type"), &["Percent", "Pods"], causes);
    }
    one_of(&format!("{path}.selectPolicy"), rules.get("selectPolicy"), &["Disabled", "Max", "Min"], causes);
    if rules.get("tolerance").and_then(quantity).is_some_and(|tolerance| tolerance.is_negative()) {
        let why = "must be greater than or equal to 0";
        causes.push(Cause::invalid(format!("{path}.tolerance"), &rules["tolerance"], why));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn autoscaler(spec: Value) -> Value {
        let mut object = json!({ "spec": spec });
        object["spec"]["scaleTargetRef"] =
            json!({"kind": "Deployment", "name": "web", "apiVersion": "apps/v1"});
        Autoscaler.defaults(&mut object);
        object
    }

    #[test]
    fn partial_rules_are_defaulted() {
        let spec = json!({"maxReplicas": 3, "behavior": {"scaleDown": {"stabilizationWindowSeconds": 60}}});
        let object = autoscaler(spec);
        let policy = |kind: &str, value: i64| json!({"type": kind, "value": value, "periodSeconds": 15});
        let up = json!({"stabilizationWindowSeconds": 0, "selectPolicy": "Max",
            "policies": [policy("Pods", 4), policy("Percent", 100)]});
        let down = json!({"stabilizationWindowSeconds": 60, "selectPolicy": "Max", "policies": [policy("Percent", 100)]});
        assert_eq!(object["spec"]["behavior"], json!({"scaleUp": up, "scaleDown": down}));
        assert_eq!(object["spec"]["metrics"][0]["resource"]["target"]["averageUtilization"], 80);
    }

    #[test]
    fn invalid_targets_are_rejected() {
        let resource = |target: Value| json!({"metrics": [{"type": "Resource", "resource": {"name": "cpu", "target": target}}]});
        let percent = |n: i64| json!({"type": "Utilization", "averageUtilization": n});
        let queue = json!({"type": "External", "external": {"target": {"type": "Value", "value": "1"}}});
        let table = [
            (json!({}), vec![]),
            (json!({"maxReplicas": 0}), vec!["spec.maxReplicas", "spec.maxReplicas"]),
            (json!({"minReplicas": 4}), vec!["spec.maxReplicas"]),
            (json!({"minReplicas": -1}), vec!["spec.minReplicas"]),
            (json!({"minReplicas": 0}), vec!["spec.metrics"]),
            (json!({"minReplicas": 0, "metrics": [queue]}), vec![]),
            (resource(percent(50)), vec![]),
            (resource(percent(0)), vec!["spec.metrics[0].resource.target.averageUtilization"]),
            (
                resource(json!({"type": "Value", "value": "1"})),
                vec!["spec.metrics[0].resource.target.averageUtilization"],
            ),
            (json!({"metrics": [{"type": "Other"}]}), vec!["spec.metrics[0].type"]),
            (json!({"metrics": [{"type": "Pods"}]}), vec!["spec.metrics[0].pods"]),
            (
                json!({"behavior": {"scaleUp": {"selectPolicy": "Any", "policies": [{"type": "Pods", "value": 0, "periodSeconds": 1801}]}}}),
                vec![
                    "spec.behavior.scaleUp.policies[0].value",
                    "spec.behavior.scaleUp.policies[0].periodSeconds",
                    "spec.behavior.scaleUp.selectPolicy",
                ],
            ),
        ];
        for (changes, expect) in table {
            let mut spec = json!({"minReplicas": 1, "maxReplicas": 3});
            for (field, value) in changes.as_object().unwrap() {
                spec[field] = value.clone();
            }
            let mut causes = Vec::new();
            Autoscaler.validate(&autoscaler(spec), &mut causes);
            let fields: Vec<&str> = causes.iter().map(|cause| cause.field.as_str()).collect();
            assert_eq!(fields, expect, "{changes}");
        }
    }
}
