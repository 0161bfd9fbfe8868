//! Conversion of HorizontalPodAutoscalers between `autoscaling/v1` and `autoscaling/v2`.
//!
//! Version 1 has fields only for CPU utilization. It carries the rest as JSON in annotations, in the formats of
//! k8s.io/kubernetes `pkg/apis/autoscaling/v1`: flat metrics, and a behavior with capitalized keys.

use std::borrow::Cow;

use api::{GroupVersionKind, schema};
use serde_json::{Value, json};

use super::Schema;
use crate::{
    strategy::rules::{entries, items, quantity, same},
    tree::{copy, set, set_default, take, take_annotation},
};

const PREFIX: &str = "autoscaling.alpha.kubernetes.io/";

/// The name of each annotation, and the field of version 2 that it carries.
const ANNOTATIONS: [(&str, [&str; 2]); 4] = [
    ("metrics", ["spec", "metrics"]),
    ("behavior", ["spec", "behavior"]),
    ("current-metrics", ["status", "currentMetrics"]),
    ("conditions", ["status", "conditions"]),
];

/// The keys of the annotations, in an order that agrees with every Go type. A manifest that was exported from
/// Kubernetes would otherwise differ from the served object.
const KEY_ORDER: &str = "type status lastTransitionTime reason message object pods resource containerResource \
    external kind name apiVersion target metricName metricSelector targetValue currentValue \
    targetAverageUtilization currentAverageUtilization targetAverageValue currentAverageValue container selector \
    averageValue matchLabels matchExpressions ScaleUp ScaleDown StabilizationWindowSeconds SelectPolicy Policies \
    Tolerance Type Value PeriodSeconds";

/// Returns an autoscaler of either version as version 2, for display.
pub fn autoscaler_in_v2(object: &Value) -> Cow<'_, Value> {
    if object["apiVersion"] != "autoscaling/v1" {
        return Cow::Borrowed(object);
    }
    let mut object = object.clone();
    to_v2(&mut object, &GroupVersionKind::new("autoscaling", "v2", "HorizontalPodAutoscaler"));
    // The conversion puts the CPU target last. Move its current value too, so that the lists correspond.
    if let Some(Value::Array(current)) = object.pointer_mut("/status/currentMetrics") {
        current.sort_by_key(|metric| cpu_utilization(metric, "current").is_some());
    }
    Cow::Owned(object)
}

/// Converts an autoscaler from version 2 to version 1.
pub(super) fn to_v1(object: &mut Value) {
    drop_annotations(object);
    for (name, path) in ANNOTATIONS {
        let Some(value) = take(object, &path) else { continue };
        let all = || items(Some(&value));
        let carried: Value = match name {
            "metrics" => {
                if let Some(target) = all().find_map(|metric| cpu_utilization(metric, "target")) {
                    set(object, &["spec", "targetCPUUtilizationPercentage"], target.clone());
                }
                let others = all().filter(|metric| cpu_utilization(metric, "target").is_none());
                others.map(|metric| convert_metric(metric, "target", flatten)).collect()
            }
            "current-metrics" => {
                if let Some(used) = all().find_map(|metric| cpu_utilization(metric, "current")) {
                    set(object, &["status", "currentCPUUtilizationPercentage"], used.clone());
                }
                all().map(|metric| convert_metric(metric, "current", flatten)).collect()
            }
            "behavior" => with_initials(&value, char::to_ascii_uppercase),
            _ => value.clone(),
        };
        if !same(Some(&carried), None) {
            let key = format!("{PREFIX}{name}");
            set(object, &["metadata", "annotations", &key], encode(&carried));
        }
    }
    // Version 2 omits this status field when it is zero, but version 1 always includes it.
    if let Some(status) = object.get_mut("status").and_then(Value::as_object_mut) {
        status.entry("currentReplicas").or_insert(json!(0));
    }
}

/// Encodes an annotation in [`KEY_ORDER`]. Other keys follow in alphabetical order.
fn encode(value: &Value) -> String {
    match value {
        Value::Object(fields) => {
            let mut fields: Vec<_> = fields.iter().collect();
            fields.sort_by_cached_key(|(key, _)| {
                (KEY_ORDER.split(' ').position(|known| known == *key).unwrap_or(usize::MAX), *key)
            });
            let field = |(key, value): (&String, &Value)| {
                let value = if key == "matchLabels" { api::json::canonical(value) } else { encode(value) };
                format!("{}:{value}", json!(key))
            };
            format!("{{{}}}", fields.into_iter().map(field).collect::<Vec<_>>().join(","))
        }
        Value::Array(list) => format!("[{}]", list.iter().map(encode).collect::<Vec<_>>().join(",")),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => value.to_string(),
    }
}

/// Converts an autoscaler from version 1 to the `stored` kind of version 2.
pub(super) fn to_v2(object: &mut Value, stored: &GroupVersionKind) {
    let cpu =
        |side: &str, amount: Value| json!({"type": "Resource", "resource": {"name": "cpu", side: amount}});
    let target = take(object, &["spec", "targetCPUUtilizationPercentage"])
        .map(|target| cpu("target", json!({"type": "Utilization", "averageUtilization": target})));
    if let Some(target) = &target {
        set(object, &["spec", "metrics"], json!([target]));
    }
    if let Some(used) = take(object, &["status", "currentCPUUtilizationPercentage"]) {
        let current = cpu("current", json!({"averageUtilization": used}));
        set(object, &["status", "currentMetrics"], json!([current]));
    }
    for (name, path) in ANNOTATIONS {
        let text = take_annotation(object, &format!("{PREFIX}{name}"));
        let parsed = text.and_then(|text| schema::parse_json(text.as_str()?.as_bytes()).ok());
        let Some(carried) = parsed.map(|parsed| parsed.value) else { continue };
        let metrics =
            |side: &'static str| items(Some(&carried)).map(move |metric| convert_metric(metric, side, nest));
        let value: Value = match name {
            "metrics" if carried.is_array() => metrics("target").chain(target.clone()).collect(),
            "current-metrics" if carried.is_array() => metrics("current").collect(),
            "behavior" if entries(Some(&carried)).all(|(_, rules)| rules.is_null()) => continue,
            "behavior" => with_initials(&carried, char::to_ascii_lowercase),
            _ => carried.clone(),
        };
        set_checked(object, stored, &path, value);
    }
}

/// Removes the annotations that are reserved for version 1, which version 2 never shows.
pub(super) fn drop_annotations(object: &mut Value) {
    let unused = ["scale-down-tolerance", "scale-up-tolerance"];
    for name in ANNOTATIONS.map(|(name, _)| name).into_iter().chain(unused) {
        take_annotation(object, &format!("{PREFIX}{name}"));
    }
}

/// Sets a field from an annotation, which the request's schema check saw only as a string. As upstream, an
/// annotation that does not decode is ignored.
fn set_checked(object: &mut Value, kind: &GroupVersionKind, path: &[&str], value: Value) {
    let mut changed = object.clone();
    set(&mut changed, path, value);
    if Schema::builtin(kind).is_some_and(|of| schema::check(of.table(), of.ty, &mut changed, true).is_ok()) {
        copy(&changed, object, path);
    }
}

/// Returns a metric's CPU utilization. Here and below, `side` is `target` in a spec and `current` in a status.
fn cpu_utilization<'a>(metric: &'a Value, side: &str) -> Option<&'a Value> {
    let resource = &metric["resource"];
    resource[side].get("averageUtilization").filter(|_| resource["name"] == "cpu")
}

/// Changes the first letter of every key.
fn with_initials(value: &Value, change: fn(&char) -> char) -> Value {
    let rename = |key: &str| -> String {
        key.chars().take(1).map(|initial| change(&initial)).chain(key.chars().skip(1)).collect()
    };
    match value {
        Value::Object(fields) => {
            fields.iter().map(|(key, value)| (rename(key), with_initials(value, change))).collect()
        }
        Value::Array(list) => list.iter().map(|item| with_initials(item, change)).collect(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => value.clone(),
    }
}

/// Converts each source of a metric, such as `resource` or `pods`.
fn convert_metric(metric: &Value, side: &str, convert: fn(&str, &str, &Value) -> Value) -> Value {
    let field = |(key, value): (&String, &Value)| {
        (key.clone(), if value.is_object() { convert(key, side, value) } else { value.clone() })
    };
    entries(Some(metric)).map(field).collect()
}

/// Returns the name in version 1 and the path in version 2 of each field that a source can have.
fn fields<'a>(source: &str, side: &'a str) -> [(String, Vec<&'a str>); 8] {
    let selector = if source == "external" { "metricSelector" } else { "selector" };
    let average = if source == "object" { "averageValue".to_owned() } else { format!("{side}AverageValue") };
    [
        ("name".to_owned(), vec!["name"]),
        ("container".to_owned(), vec!["container"]),
        ("target".to_owned(), vec!["describedObject"]),
        ("metricName".to_owned(), vec!["metric", "name"]),
        (selector.to_owned(), vec!["metric", "selector"]),
        (format!("{side}Value"), vec![side, "value"]),
        (format!("{side}AverageUtilization"), vec![side, "averageUtilization"]),
        (average, vec![side, "averageValue"]),
    ]
}

fn flatten(source: &str, side: &str, nested: &Value) -> Value {
    let mut flat = json!({});
    for (name, path) in fields(source, side) {
        if let Some(value) = path.iter().try_fold(nested, |at, key| at.get(*key)) {
            flat[name] = value.clone();
        }
    }
    // Version 1 cannot omit these quantities.
    let required = match (source, side) {
        ("object", _) | ("external", "current") => "Value",
        ("pods", _) | (_, "current") => "AverageValue",
        _ => return flat,
    };
    set_default(&mut flat, &[&format!("{side}{required}")], "0");
    flat
}

fn nest(source: &str, side: &str, flat: &Value) -> Value {
    let mut nested = json!({side: {}});
    for (name, path) in fields(source, side) {
        if !flat[&name].is_null() {
            set(&mut nested, &path, flat[&name].clone());
        }
    }
    if side == "target" {
        let has = |field: &str| nested[side].get(field).is_some();
        let kind = match source {
            "object" if !has("averageValue") => "Value",
            "external" if has("value") => "Value",
            _ if has("averageUtilization") => "Utilization",
            _ => "AverageValue",
        };
        if kind == "AverageValue" && quantity(&nested[side]["value"]).is_some_and(|value| value.is_zero()) {
            take(&mut nested, &[side, "value"]);
        }
        set(&mut nested, &[side, "type"], kind);
    }
    nested
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_behavior_annotation_is_ignored() {
        let key = format!("{PREFIX}behavior");
        let v1 =
            json!({"apiVersion": "autoscaling/v1", "metadata": {"annotations": {key: "{}"}}, "spec": {}});
        assert_eq!(autoscaler_in_v2(&v1)["spec"], json!({}));
    }

    #[test]
    fn version_1_carries_the_other_fields_in_annotations() {
        let about = json!({"kind": "Service", "name": "s"});
        let v2 = json!({"metadata": {},
            "spec": {"behavior": {"scaleUp": {"policies": [{"type": "Pods", "value": 1, "periodSeconds": 2}]}}, "metrics": [
                {"type": "Object", "object": {"describedObject": about, "metric": {"name": "m"},
                    "target": {"type": "AverageValue", "averageValue": "2"}}},
                {"type": "External", "external": {"metric": {"name": "m", "selector": {}},
                    "target": {"type": "Value", "value": "3"}}},
                {"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 50}}}]},
            "status": {"conditions": [{"type": "AbleToScale", "status": "True"}], "currentMetrics": [
                {"type": "Resource", "resource": {"name": "cpu", "current": {"averageUtilization": 7, "averageValue": "1"}}}]}});
        let mut object = v2.clone();
        to_v1(&mut object);
        for (name, expected) in [
            ("behavior", r#"{"ScaleUp":{"Policies":[{"Type":"Pods","Value":1,"PeriodSeconds":2}]}}"#),
            ("conditions", r#"[{"type":"AbleToScale","status":"True"}]"#),
            (
                "current-metrics",
                r#"[{"type":"Resource","resource":{"name":"cpu","currentAverageUtilization":7,"currentAverageValue":"1"}}]"#,
            ),
            (
                "metrics",
                concat!(
                    r#"[{"type":"Object","object":{"target":{"kind":"Service","name":"s"},"metricName":"m","#,
                    r#""targetValue":"0","averageValue":"2"}},"#,
                    r#"{"type":"External","external":{"metricName":"m","metricSelector":{},"targetValue":"3"}}]"#,
                ),
            ),
        ] {
            assert_eq!(object["metadata"]["annotations"][format!("{PREFIX}{name}")], expected);
        }
        to_v2(&mut object, &GroupVersionKind::new("autoscaling", "v2", "HorizontalPodAutoscaler"));
        take(&mut object, &["status", "currentReplicas"]);
        assert_eq!(object, v2);
    }
}
