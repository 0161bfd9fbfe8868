//! The `scale` subresource, which presents any replicated resource as an autoscaling/v1 `Scale`.

use api::{Status, apply, selector::terms, status::Cause};
use serde_json::{Value, json};

use super::{Core, facet::with_claims};
use crate::{
    Resource,
    admission::Lookup,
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
    set(object, &replicas_path(row), replicas);
}

/// Removes the desired replica count if it is zero, as a `Scale` does. Returns whether it was.
pub(super) fn take_zero(row: &Resource, object: &mut Value) -> bool {
    replicas(row, object) == 0 && take(object, &replicas_path(row)).is_some()
}

/// Returns the desired replica count, or zero if there is none.
pub(super) fn replicas(row: &Resource, object: &Value) -> i64 {
    count(row, object, |paths| &paths.wanted, "/spec/replicas").and_then(Value::as_i64).unwrap_or(0)
}

/// Whether any field manager owns the replica count, whose path can differ between API versions.
pub(super) fn is_owned(core: &Core, row: &Resource, object: &Value) -> bool {
    let others = Lookup::equivalents(core, row, "scale");
    rules::items(object["metadata"].get("managedFields")).any(|entry| {
        let version = others.iter().find(|other| entry["apiVersion"] == other.api_version());
        let path = replicas_path(version.map_or(row, |other| &**other));
        path.iter().try_fold(&entry["fieldsV1"], |at, key| at.get(format!("f:{key}"))).is_some()
    })
}

/// Gives a replica count that is not zero to a placeholder if it has no owner, so that an apply must be forced
/// to change it.
pub(super) fn assign_unowned(core: &Core, row: &Resource, object: &mut Value) {
    if replicas(row, object) == 0 || is_owned(core, row, object) {
        return;
    }
    let fields = replicas_path(row).iter().rfold(json!({}), |below, key| json!({format!("f:{key}"): below}));
    let entry = json!({"manager": apply::BEFORE_FIRST_APPLY, "operation": "Update", "subresource": "scale",
        "apiVersion": row.api_version(), "fieldsType": "FieldsV1", "fieldsV1": fields});
    let entries: Value =
        rules::items(object["metadata"].get("managedFields")).cloned().chain([entry]).collect();
    set(object, &["metadata", "managedFields"], entries);
}

fn replicas_path(row: &Resource) -> Vec<&str> {
    match &row.scale {
        None => vec!["spec", "replicas"],
        Some(paths) => paths.wanted.iter().map(String::as_str).collect(),
    }
}
