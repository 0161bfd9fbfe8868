//! Conversion for the few built-in kinds whose served and storage versions differ.
//!
//! Request handlers process built-in objects in their storage version. Custom resources are processed in the
//! requested version, whose schema and rules apply, and are converted when read from or written to the store.

use api::{GroupVersionKind, schema::TypeError};
use serde_json::Value;

use super::{Conversion, Resource, autoscaler};
use crate::{
    strategy::{event, workload::TEMPLATE_GENERATION},
    tree::{set, take_annotation},
};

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
    if row.group == "autoscaling" && row.version == "v2" && !row.is_custom() {
        autoscaler::drop_annotations(object);
    }
    let is_ours = matches!(row.conversion, Conversion::Builtin) && row.is_converted();
    let Some(location) = row.location.as_ref().filter(|_| is_ours) else { return };
    match (row.group.as_str(), row.version.as_str()) {
        ("events.k8s.io", _) => event::to_core(object),
        ("autoscaling", "v1") => autoscaler::to_v2(object, &location.kind),
        _ => {}
    }
    set(object, &["apiVersion"], location.kind.api_version());
}

/// Checks and canonicalizes the annotation in which a workload carries an integer field of an older version.
pub(super) fn check_carried_field(kind: &GroupVersionKind, object: &mut Value) -> Result<(), TypeError> {
    let key = match (kind.group.as_str(), kind.kind.as_str()) {
        ("apps", "DaemonSet") => TEMPLATE_GENERATION,
        ("apps", "Deployment") => "deprecated.deployment.rollback.to",
        _ => return Ok(()),
    };
    let Some(text) = api::meta::annotation(object, key) else { return Ok(()) };
    match text.parse::<i64>() {
        Ok(number) => set(object, &["metadata", "annotations", key], number.to_string()),
        Err(_) if text.is_empty() && kind.kind == "Deployment" => _ = take_annotation(object, key),
        Err(why) => {
            let message = format!("the annotation {key} must be an integer: {why}");
            return Err(TypeError { restoring: message.clone(), message });
        }
    }
    Ok(())
}

/// Whether the served API version of `row` rejects a field selector path that its stored objects have.
pub(crate) fn hides_field(row: &Resource, field: &str) -> bool {
    match (row.group.as_str(), row.plural.as_str()) {
        ("events.k8s.io", "events") => ["deprecated", "involvedObject", "reportingComponent", "source"]
            .iter()
            .any(|core| field.starts_with(core)),
        ("", "namespaces" | "nodes")
        | ("certificates.k8s.io", "certificatesigningrequests" | "clustertrustbundles")
        | ("resource.k8s.io", "resourceslices") => field == "metadata.namespace",
        _ => false,
    }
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::storage::selection::Selection;

    #[test]
    fn an_autoscaler_of_version_2_drops_the_annotations_of_version_1() {
        let catalog = crate::Catalog::builtin();
        let kind = GroupVersionKind::new("autoscaling", "v2", "HorizontalPodAutoscaler");
        let annotations = json!({"a": "", "autoscaling.alpha.kubernetes.io/conditions": "[]"});
        let mut object = json!({"metadata": {"annotations": annotations}});
        to_stored(catalog.by_kind(&kind).unwrap(), &mut object);
        assert_eq!(object["metadata"]["annotations"], json!({"a": ""}));
    }

    #[test]
    fn a_version_accepts_only_its_own_field_selectors() {
        let catalog = crate::Catalog::builtin();
        for (group, kind, selector, is_accepted) in [
            ("", "Event", "involvedObject.name=a", true),
            ("events.k8s.io", "Event", "involvedObject.name=a", false),
            ("events.k8s.io", "Event", "regarding.name=a", true),
            ("", "Node", "metadata.namespace=", false),
            ("", "PersistentVolume", "metadata.namespace=", true),
        ] {
            let row = catalog.by_kind(&GroupVersionKind::new(group, "v1", kind)).unwrap();
            assert_eq!(Selection::parse(row, "", "", selector).is_ok(), is_accepted, "{kind} {selector}");
        }
    }

    #[test]
    fn a_carried_field_must_be_an_integer() {
        const ROLLBACK: &str = "deprecated.deployment.rollback.to";
        for (kind, key, text, expected) in [
            ("Deployment", ROLLBACK, "+07", Some(json!("7"))),
            ("Deployment", ROLLBACK, "", Some(Value::Null)),
            ("Deployment", ROLLBACK, "last", None),
            ("DaemonSet", ROLLBACK, "last", Some(json!("last"))),
            ("DaemonSet", TEMPLATE_GENERATION, "", None),
        ] {
            let mut object = json!({"metadata": {"annotations": {key: text}}});
            let checked = check_carried_field(&GroupVersionKind::new("apps", "v1", kind), &mut object);
            assert_eq!(checked.ok().map(|()| object["metadata"]["annotations"][key].clone()), expected);
        }
    }
}
