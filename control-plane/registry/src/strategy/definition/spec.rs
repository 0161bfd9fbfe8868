//! Validates a CRD's names, versions, printer columns, subresources and conversion.

use std::collections::BTreeSet;

use api::status::Cause;
use serde_json::Value;

use super::{api_approval, schema};
use crate::limits::SCALE_DEPTH_MAX;
use crate::strategy::{
    NameRule,
    rules::{dns_subdomain, items, name_faults, one_of, text},
    webhook,
};

const SELECTABLE_MAX: usize = 8;
const COLUMN_TYPES: [&str; 5] = ["boolean", "date", "integer", "number", "string"];
const COLUMN_FORMATS: [&str; 8] =
    ["byte", "date", "date-time", "double", "float", "int32", "int64", "password"];

/// The version in which objects are stored.
pub(crate) fn storage_version(definition: &Value) -> &str {
    let mut versions = items(definition.pointer("/spec/versions"));
    versions.find(|version| version["storage"] == true).map_or("", |version| text(version, "/name"))
}

pub(super) fn validate(object: &Value, causes: &mut Vec<Cause>) {
    let (plural, group) = (text(object, "/spec/names/plural"), text(object, "/spec/group"));
    if api::meta::name(object) != format!("{plural}.{group}") {
        let name = api::meta::name(object).into();
        causes.push(Cause::invalid("metadata.name", &name, "must be spec.names.plural+\".\"+spec.group"));
    }
    dns_subdomain("spec.group", &group.into(), causes);
    if !group.is_empty() && !group.contains('.') {
        let why = "should be a domain with at least one dot";
        causes.push(Cause::invalid("spec.group", &group.into(), why));
    }
    match text(object, "/spec/scope") {
        "" => causes.push(Cause::required("spec.scope", "")),
        _ => one_of("spec.scope", object.pointer("/spec/scope"), &["Cluster", "Namespaced"], causes),
    }
    versions(object, causes);
    names(object.pointer("/spec/names").unwrap_or(&Value::Null), causes);
    conversion(object.pointer("/spec/conversion").unwrap_or(&Value::Null), causes);
    if object.pointer("/spec/preserveUnknownFields") == Some(&true.into()) {
        let why = "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in spec.versions[*].schema instead";
        causes.push(Cause::invalid("spec.preserveUnknownFields", &true.into(), why));
    }
    api_approval::validate(object, causes);
}

fn versions(object: &Value, causes: &mut Vec<Cause>) {
    let versions: Vec<&Value> = items(object.pointer("/spec/versions")).collect();
    // If a field is identical in all versions, upstream reports its errors at a top-level path instead of per
    // version.
    let same = |key: &str| versions.iter().all(|version| version.get(key) == versions[0].get(key));
    let place = |key: &str, common: &str, at: usize| match same(key) {
        true => format!("spec.{common}"),
        false => format!("spec.versions[{at}].{key}"),
    };
    for (at, version) in versions.iter().enumerate() {
        label(&format!("spec.versions[{at}].name"), &version["name"], causes);
        deprecation(&format!("spec.versions[{at}].deprecationWarning"), version, causes);
        if at == 0 || !same("schema") {
            let path = format!("{}.openAPIV3Schema", place("schema", "validation", at));
            match &version["schema"]["openAPIV3Schema"] {
                Value::Null => {
                    let path = format!("spec.versions[{at}].schema.openAPIV3Schema");
                    causes.push(Cause::required(path, ""));
                }
                of => {
                    let users = if same("schema") { &versions[..] } else { &versions[at..=at] };
                    let has_status =
                        users.iter().any(|version| version["subresources"]["status"].is_object());
                    schema::validate(&path, of, has_status, causes);
                }
            }
        }
        if at == 0 || !same("subresources") {
            scale(&place("subresources", "subresources", at), &version["subresources"]["scale"], causes);
        }
        if at == 0 || !same("additionalPrinterColumns") {
            let path = place("additionalPrinterColumns", "additionalPrinterColumns", at);
            for (index, of) in items(version.get("additionalPrinterColumns")).enumerate() {
                column(&format!("{path}[{index}]"), of, causes);
            }
        }
        if at == 0 || !same("selectableFields") || !same("schema") {
            selectable(&place("selectableFields", "selectableFields", at), version, causes);
        }
    }
    let names: BTreeSet<&str> = versions.iter().map(|version| text(version, "/name")).collect();
    let bad_value = object.pointer("/spec/versions").unwrap_or(&Value::Null);
    if names.len() != versions.len() {
        causes.push(Cause::invalid("spec.versions", bad_value, "must contain unique version names"));
    }
    if versions.iter().filter(|version| version["storage"] == true).count() != 1 {
        let why = "must have exactly one version marked as storage version";
        causes.push(Cause::invalid("spec.versions", bad_value, why));
    }
}

/// Validates an RFC 1035 DNS label.
fn label(path: &str, value: &Value, causes: &mut Vec<Cause>) {
    let faults = name_faults(NameRule::Label1035, value.as_str().unwrap_or_default());
    if !faults.is_empty() {
        causes.push(Cause::invalid(path, value, &faults.join(",")));
    }
}

fn deprecation(path: &str, version: &Value, causes: &mut Vec<Cause>) {
    let Some(warning) = version.get("deprecationWarning").and_then(Value::as_str) else { return };
    let mut fault = |why: &str| causes.push(Cause::invalid(path, &warning.into(), why));
    if version["deprecated"] != true {
        fault("can only be set for deprecated versions");
    } else if warning.is_empty() {
        fault("must not be an empty string");
    } else if warning.len() > 256 {
        fault("must be <= 256 characters long");
    } else if let Some(at) = warning.find(is_unprintable) {
        fault(&format!(
            "must only contain printable UTF-8 characters; non-printable character found at index {at}"
        ));
    }
}

fn is_unprintable(letter: char) -> bool {
    // Debug output has a long escape for invisible characters. After a space, it keeps combining marks.
    letter.is_control() || format!(" {letter}").escape_debug().count() > 3
}

fn names(names: &Value, causes: &mut Vec<Cause>) {
    for field in ["plural", "singular", "kind", "listKind"] {
        let path = format!("spec.names.{field}");
        let name = text(names, &format!("/{field}"));
        let is_kind = field.to_lowercase().ends_with("kind");
        let faults =
            name_faults(NameRule::Label1035, &if is_kind { name.to_lowercase() } else { name.to_owned() });
        if name.is_empty() {
            causes.push(Cause::required(path, ""));
        } else if !faults.is_empty() {
            let mixed = if is_kind { "may have mixed case, but should otherwise match: " } else { "" };
            causes.push(Cause::invalid(path, &name.into(), &format!("{mixed}{}", faults.join(","))));
        }
    }
    for field in ["shortNames", "categories"] {
        for (at, name) in items(names.get(field)).enumerate() {
            label(&format!("spec.names.{field}[{at}]"), name, causes);
        }
    }
    if names["kind"].is_string() && names["kind"] == names["listKind"] {
        let why = "kind and listKind may not be the same";
        causes.push(Cause::invalid("spec.names.listKind", &names["listKind"], why));
    }
}

fn column(path: &str, column: &Value, causes: &mut Vec<Cause>) {
    if text(column, "/name").is_empty() {
        causes.push(Cause::required(format!("{path}.name"), ""));
    }
    let types = format!("must be one of {}", COLUMN_TYPES.join(","));
    match text(column, "/type") {
        "" => causes.push(Cause::required(format!("{path}.type"), &types)),
        of if !COLUMN_TYPES.contains(&of) => {
            causes.push(Cause::invalid(format!("{path}.type"), &of.into(), &types));
        }
        _ => {}
    }
    let format = text(column, "/format");
    if !format.is_empty() && !COLUMN_FORMATS.contains(&format) {
        let why = format!("must be one of {}", COLUMN_FORMATS.join(","));
        causes.push(Cause::invalid(format!("{path}.format"), &format.into(), &why));
    }
    match text(column, "/jsonPath") {
        "" => causes.push(Cause::required(format!("{path}.JSONPath"), "")),
        of => simple_path(&format!("{path}.JSONPath"), of, causes),
    }
}

fn simple_path(path: &str, value: &str, causes: &mut Vec<Cause>) {
    if !value.starts_with('.') {
        causes.push(Cause::invalid(path, &value.into(), "must be a simple json path starting with ."));
    }
}

fn scale(path: &str, scale: &Value, causes: &mut Vec<Cause>) {
    if !scale.is_object() {
        return;
    }
    let fields = [
        ("specReplicasPath", &[".spec."][..], "should be a json path under .spec", true),
        ("statusReplicasPath", &[".status."], "should be a json path under .status", true),
        (
            "labelSelectorPath",
            &[".spec.", ".status."],
            "should be a json path under either .spec or .status",
            false,
        ),
    ];
    for (field, roots, why, is_required) in fields {
        let at = format!("{path}.scale.{field}");
        match text(scale, &format!("/{field}")) {
            "" if is_required => causes.push(Cause::required(at, "")),
            "" => {}
            of if !of.starts_with('.') => simple_path(&at, of, causes),
            of if of.matches('.').count() > SCALE_DEPTH_MAX => {
                causes.push(Cause::too_many(at, of.matches('.').count(), SCALE_DEPTH_MAX));
            }
            of if !roots.iter().any(|root| of.starts_with(root)) => {
                causes.push(Cause::invalid(at, &of.into(), why));
            }
            _ => {}
        }
    }
}

fn selectable(path: &str, version: &Value, causes: &mut Vec<Cause>) {
    let mut seen = BTreeSet::new();
    for (at, field) in items(version.get("selectableFields")).enumerate() {
        let (at, of) = (format!("{path}[{at}].jsonPath"), text(field, "/jsonPath"));
        let mut invalid = |why: &str| causes.push(Cause::invalid(at.clone(), &of.into(), why));
        let steps: Vec<&str> = of.strip_prefix('.').unwrap_or_default().split('.').collect();
        let root = &version["schema"]["openAPIV3Schema"];
        let found = steps.iter().try_fold(root, |schema, step| match schema.get("properties") {
            Some(properties) => properties.get(step),
            None => schema.get("additionalProperties"),
        });
        match found {
            _ if of.is_empty() => causes.push(Cause::required(at, "")),
            _ if of.contains('[') => invalid("is an invalid path: array notation is not allowed"),
            _ if !of.starts_with('.') => {
                invalid(&format!("is an invalid path: expected [ or . but got: {of}"))
            }
            _ if steps[0] == "metadata" => invalid("must not point to fields in metadata"),
            None => invalid("is an invalid path: does not refer to a valid field"),
            Some(schema) if !matches!(text(schema, "/type"), "string" | "boolean" | "integer") => invalid(
                "must point to a field of type string, boolean or integer. Enum string fields and strings with formats are allowed.",
            ),
            Some(_) if !seen.insert(of) => causes.push(Cause::duplicate(at, &of.into())),
            Some(_) => {}
        }
    }
    if seen.len() > SELECTABLE_MAX {
        causes.push(Cause::too_many(path, seen.len(), SELECTABLE_MAX));
    }
}

fn conversion(conversion: &Value, causes: &mut Vec<Cause>) {
    let path = "spec.conversion";
    if conversion.is_object() && conversion["strategy"].as_str().is_none_or(str::is_empty) {
        return causes.push(Cause::required(format!("{path}.strategy"), ""));
    }
    one_of(&format!("{path}.strategy"), conversion.get("strategy"), &["None", "Webhook"], causes);
    let (config, reviews) =
        (&conversion["webhook"]["clientConfig"], &conversion["webhook"]["conversionReviewVersions"]);
    if conversion["strategy"] != "Webhook" {
        for (field, value) in [("webhookClientConfig", config), ("conversionReviewVersions", reviews)] {
            if !value.is_null() {
                let why = "should not be set when strategy is not set to Webhook";
                causes.push(Cause::forbidden(format!("{path}.{field}"), why));
            }
        }
        return;
    }
    if config.is_null() {
        let why = "required when strategy is set to Webhook";
        causes.push(Cause::required(format!("{path}.webhookClientConfig"), why));
    } else {
        webhook::client(&format!("{path}.webhookClientConfig"), config, causes);
    }
    let mut seen = BTreeSet::new();
    for (at, version) in items(Some(reviews)).enumerate() {
        let at = format!("{path}.conversionReviewVersions[{at}]");
        if seen.insert(version.as_str()) {
            label(&at, version, causes);
        } else {
            causes.push(Cause::invalid(at, version, "duplicate version"));
        }
    }
    let known = |version: &Value| version == "v1" || version == "v1beta1";
    if items(Some(reviews)).next().is_none() {
        causes.push(Cause::required(format!("{path}.conversionReviewVersions"), ""));
    } else if !items(Some(reviews)).any(known) {
        let why = "must include at least one of v1, v1beta1";
        causes.push(Cause::invalid(format!("{path}.conversionReviewVersions"), reviews, why));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_scale_path_has_a_bounded_depth() {
        for (depth, errors) in [(SCALE_DEPTH_MAX, 0), (SCALE_DEPTH_MAX + 1, 1)] {
            let paths = json!({"specReplicasPath": ".spec".repeat(depth), "statusReplicasPath": ".status.n"});
            let mut causes = Vec::new();
            scale("subresources", &paths, &mut causes);
            assert_eq!(causes.len(), errors);
        }
    }

    #[test]
    fn every_version_and_the_conversion_webhook_are_validated() {
        let map = json!({"type": "object", "additionalProperties": {"type": "string"}});
        let schema =
            json!({"openAPIV3Schema": {"type": "object", "minProperties": 1, "properties": {"spec": map}}});
        let first = json!({"name": "v1", "storage": true, "schema": schema, "selectableFields": [{"jsonPath": ".spec.a"}]});
        let column = json!({"name": "a", "type": "string", "format": "name", "jsonPath": ".a"});
        for (key, value, fault) in [
            ("served", json!(true), None),
            ("subresources", json!({"status": {}}), Some("openAPIV3Schema")),
            ("schema", json!({"openAPIV3Schema": {"type": "object"}}), Some("jsonPath")),
            ("additionalPrinterColumns", json!([column]), Some("format")),
            ("deprecationWarning", json!("a\u{2028}b"), Some("deprecationWarning")),
            ("deprecationWarning", json!("a\u{202e}b"), Some("deprecationWarning")),
            ("deprecationWarning", json!("\"e\u{301}\""), None),
        ] {
            let mut second = first.clone();
            (second["name"], second["storage"], second["deprecated"]) =
                ("v2".into(), false.into(), true.into());
            second[key] = value;
            let mut causes = Vec::new();
            versions(&json!({"spec": {"versions": [first, second]}}), &mut causes);
            assert_eq!(causes.first().and_then(|cause| cause.field.rsplit('.').next()), fault, "{key}");
        }
        let hook =
            json!({"clientConfig": {"url": "http://a"}, "conversionReviewVersions": ["v1", "v1", "!"]});
        let mut causes = Vec::new();
        conversion(&json!({"strategy": "Webhook", "webhook": hook}), &mut causes);
        assert_eq!(causes.len(), 3, "{causes:?}");
    }
}
