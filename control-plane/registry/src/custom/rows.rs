//! Builds the catalog resources for a CRD's served versions.

use std::{borrow::Cow, sync::Arc};

use api::{
    GroupVersionKind,
    schema::{Table, Validator},
};
use expressions::rules::Rules;
use serde_json::{Value, json};

use super::resource::CustomResource;
use crate::{
    Converter, Resource, Subresource,
    catalog::{Conversion, ScalePaths, Schema, ServedBy, StorageLocation, WriteRule, maturity, prefix},
    limits::SCALE_DEPTH_MAX,
    strategy::{
        Selectable, StrategyRef,
        definition::{Embedded, storage_version},
        rules::{items, text},
    },
};

const VERBS: [&str; 8] = ["delete", "deletecollection", "get", "list", "patch", "create", "update", "watch"];

/// Returns one resource per served version. `at` is the CRD's revision. A version that fails to compile is
/// not served. This can happen if the CRD was stored before the relevant validation existed.
pub(super) fn rows(definition: &Value, at: i64, converter: Converter) -> Vec<Arc<Resource>> {
    let names = definition.pointer("/status/acceptedNames").unwrap_or(&Value::Null);
    // The plural selects the storage prefix. In the spec it is validated, unique and immutable, whereas a
    // status update could name another resource.
    let (group, plural) = (text(definition, "/spec/group"), text(definition, "/spec/names/plural"));
    let kind = |version: &str| GroupVersionKind::new(group, version, text(names, "/kind"));
    let versions = || items(definition.pointer("/spec/versions"));
    let stored = storage_version(definition);
    let schema = |version: &Value| {
        let kind = kind(text(version, "/name"));
        let table = Table::custom(&kind, &published(version));
        let table = table.map_err(|why| {
            tracing::warn!(definition = api::meta::name(definition), %why, "a schema cannot be compiled");
        });
        let table = Arc::new(table.ok()?);
        let ty = table.kind(&kind)?;
        Some((kind.api_version(), Schema::own(table, ty)))
    };
    if !versions().any(|version| text(version, "/name") == stored) {
        return Vec::new();
    }
    let mut selectable: Vec<Selectable> = Vec::new();
    for field in versions().flat_map(|version| items(version.get("selectableFields"))) {
        let field = self::field(text(field, "/jsonPath"));
        if !selectable.contains(&field) {
            selectable.push(field);
        }
    }
    let location = StorageLocation {
        kind: kind(stored),
        prefix: prefix(group, plural),
        selectable: selectable.into(),
        declared: versions().filter_map(schema).collect(),
        declared_at: at,
        definition: Some((api::meta::uid(definition).to_owned(), api::meta::generation(definition))),
    };
    let conversion = match definition.pointer("/spec/conversion") {
        Some(of) if of["strategy"] == "Webhook" => Conversion::Webhook(Arc::new(of["webhook"].clone())),
        _ if Converter::is_required_by(definition) => Conversion::Function(converter),
        _ => Conversion::Rename,
    };
    let is_convertible = |version: &&Value| {
        let name = text(version, "/name");
        let is_unknown = matches!(&conversion, Conversion::Function(own) if !own.versions.contains(name));
        name == stored || !is_unknown
    };
    let texts = |field: &str| -> Vec<String> {
        items(names.get(field)).filter_map(|name| name.as_str().map(str::to_owned)).collect()
    };
    let row = |version: &Value, unserved: &[Arc<Resource>]| {
        let own = kind(text(version, "/name"));
        let schema = location.declared.get(&own.api_version())?.clone();
        // Objects are validated only in the version of the request.
        let declared =
            if version["served"] == true { &version["schema"]["openAPIV3Schema"] } else { &Value::Null };
        let validator = Validator::of_stored(declared).ok()?;
        let rules = Rules::of_stored(declared);
        let scale = scale(&version["subresources"]["scale"]);
        let terminating = api::meta::is_terminating(definition);
        let own_fields =
            items(version.get("selectableFields")).map(|field| self::field(text(field, "/jsonPath")));
        Some(Arc::new(Resource {
            group: own.group.clone(),
            version: own.version.clone(),
            kind: own.kind.clone(),
            list_kind: text(names, "/listKind").to_owned(),
            plural: plural.to_owned(),
            singular: text(names, "/singular").to_owned(),
            namespaced: text(definition, "/spec/scope") == "Namespaced",
            short_names: texts("shortNames"),
            categories: texts("categories"),
            verbs: VERBS.map(str::to_owned).into(),
            subresources: subresources(&own, version, scale.is_some()),
            location: Some(location.clone()),
            selectable: own_fields.collect(),
            conversion: conversion.clone(),
            scale: scale.clone(),
            columns: items(version.get("additionalPrinterColumns")).cloned().collect(),
            deprecation: deprecation(&own, version, definition),
            strategy: StrategyRef::Custom(Arc::new(CustomResource {
                validator,
                rules,
                embedded: Embedded::of(declared),
                scale,
                terminating,
            })),
            schema: Some(schema),
            status_check: None,
            rules: WriteRule::CUSTOM,
            served_by: ServedBy::Registry,
            unserved: unserved.to_vec(),
        }))
    };
    let (served, unserved): (Vec<_>, Vec<_>) =
        versions().filter(is_convertible).partition(|version| version["served"] == true);
    let unserved: Vec<_> = unserved.into_iter().filter_map(|version| row(version, &[])).collect();
    served.into_iter().filter_map(|version| row(version, &unserved)).collect()
}

/// Returns a version's schema as OpenAPI publishes it, with its selectable fields.
fn published(version: &Value) -> Cow<'_, Value> {
    let mut schema = Cow::Borrowed(&version["schema"]["openAPIV3Schema"]);
    let paths = items(version.get("selectableFields")).map(|field| text(field, "/jsonPath"));
    let fields: Vec<Value> = paths.map(|path| json!({"fieldPath": path.trim_start_matches('.')})).collect();
    if !fields.is_empty() && schema.is_object() {
        schema.to_mut()["x-kubernetes-selectable-fields"] = fields.into();
    }
    schema
}

/// Returns the warning for a deprecated version. The default warning recommends the highest-priority served
/// version.
fn deprecation(own: &GroupVersionKind, version: &Value, definition: &Value) -> Option<String> {
    if version["deprecated"] != true {
        return None;
    }
    if let Some(warning) = version["deprecationWarning"].as_str() {
        return Some(warning.to_owned());
    }
    let message = format!("{}/{} {} is deprecated", own.group, own.version, own.kind);
    let better = items(definition.pointer("/spec/versions"))
        .filter(|other| other["served"] == true && other["deprecated"] != true)
        .map(|other| text(other, "/name"))
        .filter(|name| maturity(name) > maturity(&own.version))
        .max_by_key(|name| maturity(name));
    Some(match better {
        Some(better) => format!("{message}; use {}/{better} {}", own.group, own.kind),
        None => message,
    })
}

fn keys(json_path: &str) -> Vec<String> {
    json_path.trim_start_matches('.').split('.').map(str::to_owned).collect()
}

/// Converts a JSON path such as `.spec.color` to the selectable field `spec.color`.
fn field(json_path: &str) -> Selectable {
    Selectable::declared(json_path.trim_start_matches('.').to_owned(), keys(json_path))
}

fn scale(scale: &Value) -> Option<ScalePaths> {
    let path = |field: &str| scale[field].as_str().filter(|path| !path.is_empty()).map(keys);
    Some(ScalePaths {
        // The CRD may have been stored before validation limited the depth.
        wanted: path("specReplicasPath").filter(|keys| keys.len() <= SCALE_DEPTH_MAX)?,
        running: path("statusReplicasPath")?,
        selector: path("labelSelectorPath").unwrap_or_default(),
    })
}

fn subresources(own: &GroupVersionKind, version: &Value, can_scale: bool) -> Vec<Subresource> {
    let kinds = [("status", own.clone()), ("scale", GroupVersionKind::new("autoscaling", "v1", "Scale"))];
    let declared = kinds.into_iter().filter(|(name, _)| version["subresources"][name].is_object());
    declared
        .filter(|(name, _)| can_scale || *name != "scale")
        .map(|(name, kind)| Subresource {
            name: name.into(),
            kind,
            verbs: ["get", "patch", "update"].map(str::to_owned).into(),
            served_by: ServedBy::Registry,
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deprecated_version_names_the_best_one_that_is_served() {
        let definition = json!({"spec": {"versions": [
            {"name": "v2", "served": false},
            {"name": "v1beta1", "served": true, "deprecated": true},
            {"name": "v1beta2", "served": true},
            {"name": "v1", "served": true},
            {"name": "v1alpha1", "served": true, "deprecated": true, "deprecationWarning": "Sunk."}]}});
        let message = |at: usize| {
            let version = &definition["spec"]["versions"][at];
            let own = GroupVersionKind::new("sea.example.com", text(version, "/name"), "Boat");
            deprecation(&own, version, &definition)
        };
        let expect = "sea.example.com/v1beta1 Boat is deprecated; use sea.example.com/v1 Boat";
        assert_eq!(message(1).as_deref(), Some(expect));
        assert_eq!(message(3), None);
        assert_eq!(message(4).as_deref(), Some("Sunk."));
    }

    #[test]
    fn selectable_fields_are_published_with_the_schema() {
        let version =
            json!({"schema": {"openAPIV3Schema": {}}, "selectableFields": [{"jsonPath": ".spec.a"}]});
        assert_eq!(published(&version)["x-kubernetes-selectable-fields"], json!([{"fieldPath": "spec.a"}]));
    }

    #[test]
    fn a_stored_crd_with_a_deep_scale_path_is_served_without_scale() {
        for (depth, expected) in [(SCALE_DEPTH_MAX, 1), (SCALE_DEPTH_MAX + 1, 0)] {
            let scale = json!({"specReplicasPath": ".spec".repeat(depth), "statusReplicasPath": ".status.n"});
            let version = json!({"name": "v1", "served": true, "storage": true,
                "schema": {"openAPIV3Schema": {"type": "object"}}, "subresources": {"scale": scale}});
            let definition = json!({"status": {"acceptedNames": {"kind": "Boat"}},
                "spec": {"group": "example.com", "names": {"plural": "boats"}, "versions": [version]}});
            assert_eq!(rows(&definition, 1, Converter::default())[0].subresources.len(), expected);
        }
    }
}
