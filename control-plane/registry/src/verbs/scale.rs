//! The `scale` subresource, which presents any replicated resource as an autoscaling/v1 `Scale`.

use api::{Status, selector::terms, status::Cause};
use serde_json::{Value, json};

use super::facet::with_claims;
use crate::{
    Resource,
    catalog::ScalePaths,
    strategy::{NameRule, rules},
    tree::{set, take},
};

/// Reads a replica count at the custom resource's scale path, or at the `builtin` pointer.
fn count<'a>(
    row: &Resource,
    object: &'a Value,
    of: fn(&ScalePaths) -> &Vec<String>,
    builtin: &str,
) -> Option<&'a Value> {
    match &row.scale {
        None => object.pointer(builtin),
        Some(paths) => of(paths).iter().try_fold(object, |at, key| at.get(key)),
    }
}

/// Returns the configured path of the desired replicas, if a custom resource has no value there. Its `Scale`
/// would otherwise show zero.
pub(super) fn missing_replicas(row: &Resource, object: &Value) -> Option<String> {
    let paths = row.scale.as_ref()?;
    count(row, object, |paths| &paths.wanted, "").is_none().then(|| format!(".{}", paths.wanted.join(".")))
}

/// Converts an object to a `Scale`.
pub(super) fn of(row: &Resource, object: &Value) -> Value {
    let mut metadata = json!({});
    for field in ["name", "namespace", "uid", "resourceVersion", "creationTimestamp"] {
        if let Some(value) = object.pointer(&format!("/metadata/{field}")) {
            set(&mut metadata, &[field], value.clone());
        }
    }
    let mut spec = json!({});
    if let Some(replicas) =
        count(row, object, |paths| &paths.wanted, "/spec/replicas").filter(|count| **count != 0)
    {
        set(&mut spec, &["replicas"], replicas.clone());
    }
    let running = count(row, object, |paths| &paths.running, "/status/replicas");
    let mut status = json!({"replicas": running.cloned().unwrap_or(json!(0))});
    let selector = match &row.scale {
        None => selector_text(object.pointer("/spec/selector").unwrap_or(&Value::Null)),
        Some(paths) if paths.selector.is_empty() => String::new(),
        // A custom resource stores its selector as a string.
        Some(paths) => {
            let found = paths.selector.iter().try_fold(object, |at, key| at.get(key));
            found.and_then(Value::as_str).unwrap_or_default().to_owned()
        }
    };
    if !selector.is_empty() {
        set(&mut status, &["selector"], selector);
    }
    json!({"apiVersion": "autoscaling/v1", "kind": "Scale", "metadata": metadata, "spec": spec, "status": status})
}

/// The text form of a selector. A ReplicationController has a plain map of labels.
fn selector_text(selector: &Value) -> String {
    let plain = selector.get("matchLabels").is_none() && selector.get("matchExpressions").is_none();
    if plain { terms(&json!({"matchLabels": selector})) } else { terms(selector) }.join(",")
}

/// Returns `old` with the replica count from a `Scale`.
pub(super) fn with_replicas(row: &Resource, old: &Value, body: &Value) -> Result<Value, Status> {
    let replicas = body.pointer("/spec/replicas").cloned().unwrap_or(json!(0));
    let mut causes = Vec::new();
    // Upstream checks the metadata only for built-in kinds. The name is that of the stored object.
    if row.scale.is_none() {
        rules::metadata(NameRule::Subdomain, true, body, &mut causes);
        causes.retain(|cause| cause.field != "metadata.name");
    }
    if replicas.as_i64().is_none_or(|n| n < 0) {
        causes.push(Cause::invalid("spec.replicas", &replicas, "must be greater than or equal to 0"));
    }
    if !causes.is_empty() {
        return Err(Status::invalid("autoscaling", "Scale", api::meta::name(old), causes));
    }
    let mut new = with_claims(old, body, &[]);
    set_replicas(row, &mut new, replicas);
    if new.pointer("/metadata/resourceVersion") == Some(&json!("")) {
        take(&mut new, &["metadata", "resourceVersion"]);
    }
    Ok(new)
}

/// Sets the desired replica count of an object.
pub(super) fn set_replicas(row: &Resource, object: &mut Value, replicas: Value) {
    match &row.scale {
        None => set(object, &["spec", "replicas"], replicas),
        Some(paths) => set(object, &paths.wanted.iter().map(String::as_str).collect::<Vec<_>>(), replicas),
    }
}
