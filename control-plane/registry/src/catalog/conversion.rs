//! Conversion for the few built-in kinds whose served and storage versions differ.
//!
//! Request handlers process built-in objects in their storage version. Custom resources are processed in the
//! requested version, whose schema and rules apply, and are converted when read from or written to the store.

use api::{GroupVersionKind, schema};
use serde_json::{Value, json};

use super::{Conversion, Resource, Schema};
use crate::{
    strategy::{event, rules::items},
    tree::{copy, set, take},
};

/// Converts an object from the storage version to the served API version that the resource `row` describes.
pub(crate) fn to_served(row: &Resource, object: &mut Value) {
    if !matches!(row.conversion, Conversion::Builtin) || !row.is_converted() {
        return;
    }
    match (row.group.as_str(), row.version.as_str()) {
        ("events.k8s.io", _) => event::to_events(object),
        ("autoscaling", "v1") => scaler_to_v1(object),
        _ => {}
    }
    set(object, &["apiVersion"], row.api_version());
}

/// Converts an object from the served API version that the resource `row` describes to the storage version.
pub(crate) fn to_stored(row: &Resource, object: &mut Value) {
    let is_ours = matches!(row.conversion, Conversion::Builtin) && row.is_converted();
    let Some(location) = row.location.as_ref().filter(|_| is_ours) else { return };
    match (row.group.as_str(), row.version.as_str()) {
        ("events.k8s.io", _) => event::to_core(object),
        ("autoscaling", "v1") => scaler_to_v2(object, &location.kind),
        _ => {}
    }
    set(object, &["apiVersion"], location.kind.api_version());
}

/// Translates a field selector path from the served API version of `row` to the storage version. Returns
/// `None` if the path is the same in both.
pub(crate) fn stored_field(row: &Resource, field: &str) -> Option<String> {
    match (row.group.as_str(), row.plural.as_str(), field) {
        ("events.k8s.io", ..) => event::core_field(field),
        ("", "pods", "spec.host") => Some("spec.nodeName".to_owned()),
        _ => None,
    }
}

/// The annotations that preserve HorizontalPodAutoscaler fields that `autoscaling/v1` cannot represent, as
/// upstream.
const METRICS: &str = "autoscaling.alpha.kubernetes.io/metrics";
const BEHAVIOR: &str = "autoscaling.alpha.kubernetes.io/behavior";

fn is_cpu(metric: &Value) -> bool {
    metric.pointer("/resource/name") == Some(&json!("cpu"))
}

fn scaler_to_v1(object: &mut Value) {
    let metrics = take(object, &["spec", "metrics"]).unwrap_or_default();
    let (cpu, rest): (Vec<_>, Vec<_>) = items(Some(&metrics)).partition(|metric| {
        is_cpu(metric) && metric.pointer("/resource/target/averageUtilization").is_some()
    });
    if let Some(target) = cpu.first().and_then(|m| m.pointer("/resource/target/averageUtilization")) {
        set(object, &["spec", "targetCPUUtilizationPercentage"], target.clone());
    }
    if !rest.is_empty() {
        set(object, &["metadata", "annotations", METRICS], api::json::canonical(&json!(rest)));
    }
    if let Some(behavior) = take(object, &["spec", "behavior"]) {
        set(object, &["metadata", "annotations", BEHAVIOR], behavior.to_string());
    }
    let current = take(object, &["status", "currentMetrics"]).unwrap_or_default();
    let used = items(Some(&current))
        .find(|m| is_cpu(m))
        .and_then(|m| m.pointer("/resource/current/averageUtilization"));
    if let Some(used) = used.cloned() {
        set(object, &["status", "currentCPUUtilizationPercentage"], used);
    }
    take(object, &["status", "conditions"]);
    // `autoscaling/v2` omits this status field when it is zero, but `autoscaling/v1` always includes it.
    if let Some(status) = object.get_mut("status").and_then(Value::as_object_mut) {
        status.entry("currentReplicas").or_insert(json!(0));
    }
}

fn scaler_to_v2(object: &mut Value, stored: &GroupVersionKind) {
    let mut metrics = Vec::new();
    if let Some(target) = take(object, &["spec", "targetCPUUtilizationPercentage"]) {
        let target = json!({"type": "Utilization", "averageUtilization": target});
        metrics.push(json!({"type": "Resource", "resource": {"name": "cpu", "target": target}}));
    }
    if !metrics.is_empty() {
        set(object, &["spec", "metrics"], json!(metrics));
    }
    if let Some(used) = take(object, &["status", "currentCPUUtilizationPercentage"]) {
        let resource = json!({"name": "cpu", "current": {"averageUtilization": used}});
        set(object, &["status", "currentMetrics"], json!([{"type": "Resource", "resource": resource}]));
    }
    let annotation = |object: &mut Value, key: &str| -> Option<Value> {
        let text = take(object, &["metadata", "annotations", key])?;
        Some(schema::parse_json(text.as_str()?.as_bytes()).ok()?.value)
    };
    if let Some(Value::Array(rest)) = annotation(object, METRICS) {
        metrics.extend(rest);
        set_checked(object, stored, "metrics", metrics.into());
    }
    if let Some(behavior) = annotation(object, BEHAVIOR) {
        set_checked(object, stored, "behavior", behavior);
    }
}

/// Sets a spec field from an annotation, which the request's schema check saw only as a string. As upstream,
/// an annotation that does not decode is ignored.
fn set_checked(object: &mut Value, kind: &GroupVersionKind, field: &str, value: Value) {
    let mut changed = object.clone();
    set(&mut changed, &["spec", field], value);
    if Schema::builtin(kind).is_some_and(|of| schema::check(of.table(), of.ty, &mut changed, true).is_ok()) {
        copy(&changed, object, &["spec", field]);
    }
}
