//! Validates the spec of a PersistentVolumeClaim or claim template.
//!
//! Rules and messages follow `pkg/apis/core/validation` (v1.36).

use api::status::Cause;
use serde_json::Value;

use super::rules::{self, items, one_of, quantity, text};

const MODES: [&str; 4] = ["ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"];

/// Rounds up the requests and limits of a claim or a claim template.
pub(super) fn round_up_claim(claim: &mut Value) {
    for amounts in ["/spec/resources/limits", "/spec/resources/requests"] {
        rules::round_up(claim.pointer_mut(amounts));
    }
}

/// Validates a PersistentVolumeClaim spec.
pub(super) fn validate(path: &str, spec: Option<&Value>, causes: &mut Vec<Cause>) {
    let spec = spec.unwrap_or(&Value::Null);
    let at = |field: &str| format!("{path}.{field}");
    if items(spec.get("accessModes")).next().is_none() {
        causes.push(Cause::required(at("accessModes"), "at least 1 access mode is required"));
    }
    rules::selector(&at("selector"), spec.get("selector"), causes);
    access_modes(&at("accessModes"), spec, causes);
    storage(&at("resources[storage]"), spec.pointer("/resources/requests/storage"), causes);
    class(&at("storageClassName"), spec, "storageClassName", causes);
    one_of(&at("volumeMode"), spec.get("volumeMode"), &["Block", "Filesystem"], causes);
    sources(path, spec, causes);
    class(&at("volumeAttributesClassName"), spec, "volumeAttributesClassName", causes);
}

/// Validates the `accessModes` of a claim or volume.
pub(super) fn access_modes(path: &str, spec: &Value, causes: &mut Vec<Cause>) {
    let modes: Vec<&str> = items(spec.get("accessModes")).filter_map(Value::as_str).collect();
    for mode in modes.iter().filter(|mode| !MODES.contains(mode)) {
        causes.push(Cause::not_supported(path, &(*mode).into(), &MODES));
    }
    let known = || modes.iter().filter(|mode| MODES.contains(mode));
    if known().any(|mode| *mode == "ReadWriteOncePod") && known().any(|mode| *mode != "ReadWriteOncePod") {
        causes.push(Cause::forbidden(path, "may not use ReadWriteOncePod with other access modes"));
    }
}

fn storage(path: &str, requested: Option<&Value>, causes: &mut Vec<Cause>) {
    let Some(requested) = requested else { return causes.push(Cause::required(path, "")) };
    match quantity(requested) {
        None => causes.push(Cause::invalid(path, requested, &api::quantity::Invalid.to_string())),
        Some(amount) if amount.is_zero() || amount.is_negative() => {
            causes.push(Cause::invalid(path, requested, "must be greater than zero"));
        }
        Some(_) => {}
    }
}

/// Validates an optional class name.
pub(super) fn class(path: &str, spec: &Value, field: &str, causes: &mut Vec<Cause>) {
    if let Some(name) = spec.get(field).filter(|name| name.as_str().is_some_and(|name| !name.is_empty())) {
        rules::subdomain(path, name, causes);
    }
}

fn sources(path: &str, spec: &Value, causes: &mut Vec<Cause>) {
    for field in ["dataSource", "dataSourceRef"] {
        let Some(source) = spec.get(field) else { continue };
        let path = format!("{path}.{field}");
        for part in ["name", "kind"] {
            if text(source, &format!("/{part}")).is_empty() {
                causes.push(Cause::required(format!("{path}.{part}"), ""));
            }
        }
        let (group, kind) = (text(source, "/apiGroup"), text(source, "/kind"));
        if !group.is_empty() {
            rules::subdomain(&format!("{path}.apiGroup"), &group.into(), causes);
        } else if kind != "PersistentVolumeClaim" {
            let why = "must be 'PersistentVolumeClaim' when referencing the default apiGroup";
            causes.push(Cause::invalid(path, &kind.into(), why));
        }
    }
    let (Some(old), Some(new)) = (spec.get("dataSource"), spec.get("dataSourceRef")) else { return };
    let why = if !text(new, "/namespace").is_empty() {
        "may not be specified when dataSourceRef.namespace is specified"
    } else if ["apiGroup", "kind", "name"].iter().any(|field| old.get(*field) != new.get(*field)) {
        "must match dataSourceRef"
    } else {
        return;
    };
    causes.push(Cause::invalid(path, &format!("{path}.dataSource").into(), why));
}
