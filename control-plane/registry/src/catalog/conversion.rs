//! Conversion for the few built-in kinds whose served and storage versions differ.
//!
//! Request handlers process built-in objects in their storage version. Custom resources are processed in the
//! requested version, whose schema and rules apply, and are converted when read from or written to the store.

use serde_json::Value;

use super::{Conversion, Resource, autoscaler};
use crate::{strategy::event, tree::set};

/// Converts an object from the storage version to the served API version that the resource `row` describes.
pub(crate) fn to_served(row: &Resource, object: &mut Value) {
    if !matches!(row.conversion, Conversion::Builtin) || !row.is_converted() {
        return;
    }
    match (row.group.as_str(), row.version.as_str()) {
        ("events.k8s.io", _) => event::to_events(object),
        ("autoscaling", "v1") => autoscaler::to_v1(object),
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
        ("autoscaling", "v1") => autoscaler::to_v2(object, &location.kind),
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
