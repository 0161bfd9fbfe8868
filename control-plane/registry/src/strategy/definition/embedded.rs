//! Validates the kind and metadata of API objects embedded in a custom resource
//! (`x-kubernetes-embedded-resource`).

use api::{
    schema::{CAUSES_MAX, reported_key},
    status::Cause,
};
use serde_json::Value;

use crate::strategy::{
    NameRule,
    rules::{self, entries, items, text},
};

/// The subtree of a CRD schema that contains the fields marked `x-kubernetes-embedded-resource`.
#[derive(Default)]
pub(crate) struct Embedded {
    is_here: bool,
    properties: Vec<(String, Embedded)>,
    /// The embedded objects within list items or map values.
    elements: Option<Box<Embedded>>,
}

impl Embedded {
    /// Finds the embedded objects that a schema declares. Returns `None` if there are none.
    pub(crate) fn of(schema: &Value) -> Option<Self> {
        let properties = entries(schema.get("properties"));
        let elements = schema.get("items").or_else(|| schema.get("additionalProperties"));
        let found = Self {
            is_here: schema["x-kubernetes-embedded-resource"] == true,
            properties: properties.filter_map(|(name, of)| Some((name.clone(), Self::of(of)?))).collect(),
            elements: elements.and_then(Self::of).map(Box::new),
        };
        (found.is_here || !found.properties.is_empty() || found.elements.is_some()).then_some(found)
    }

    /// Validates the embedded objects in a value. Skips the root (empty `path`), which goes through regular
    /// object validation.
    pub(crate) fn validate(&self, path: &str, value: &Value, causes: &mut Vec<Cause>) {
        if self.is_here && !path.is_empty() && causes.len() < CAUSES_MAX {
            check(path, value, causes);
        }
        for (name, inner) in &self.properties {
            inner.validate(format!("{path}.{name}").trim_start_matches('.'), &value[name], causes);
        }
        let Some(inner) = &self.elements else { return };
        for (at, item) in items(Some(value)).enumerate() {
            inner.validate(&format!("{path}[{at}]"), item, causes);
        }
        for (key, item) in entries(Some(value)) {
            inner.validate(&format!("{path}[{}]", reported_key(key)), item, causes);
        }
    }
}

fn check(path: &str, object: &Value, causes: &mut Vec<Cause>) {
    // The schema validator reports a missing kind.
    if !text(object, "/kind").is_empty() {
        rules::kind_name(&format!("{path}.kind"), &object["kind"], causes);
    }
    let mut found = Vec::new();
    if text(object, "/apiVersion").matches('/').count() > 1 {
        found.push(Cause::invalid("apiVersion", &object["apiVersion"], "unexpected GroupVersion string"));
    }
    if !text(object, "/metadata/namespace").is_empty() {
        rules::dns_label("metadata.namespace", &object["metadata"]["namespace"], &mut found);
    }
    rules::non_negative("metadata.generation", object["metadata"].get("generation"), &mut found);
    rules::metadata(NameRule::Path, false, object, &mut found);
    let is_named = !api::meta::name(object).is_empty();
    for cause in found.into_iter().filter(|cause| is_named || cause.field != "metadata.name") {
        causes.push(Cause { field: format!("{path}.{}", cause.field), ..cause });
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn embedded_objects_need_no_name_but_have_valid_metadata() {
        let schema = json!({"properties": {"all": {"items": {"x-kubernetes-embedded-resource": true}}}});
        let object = json!({"all": [{"kind": "Pod"}, {"kind": "a b", "metadata": {"name": "a/b", "labels": {"a": "-"}}}]});
        let mut causes = Vec::new();
        Embedded::of(&schema).unwrap().validate("", &object, &mut causes);
        let fields: Vec<_> = causes.iter().map(|cause| cause.field.as_str()).collect();
        assert_eq!(fields, ["all[1].kind", "all[1].metadata.name", "all[1].metadata.labels"]);
    }

    #[test]
    fn the_api_version_namespace_and_generation_are_validated() {
        let object = json!({"apiVersion": "a/b/c", "metadata": {"namespace": "A", "generation": -1}});
        let mut causes = Vec::new();
        check("a", &object, &mut causes);
        let fields: Vec<_> = causes.iter().map(|cause| cause.field.as_str()).collect();
        assert_eq!(fields, ["a.apiVersion", "a.metadata.namespace", "a.metadata.generation"]);
    }

    #[test]
    fn errors_below_a_long_key_are_bounded() {
        let items = json!({"x-kubernetes-embedded-resource": true});
        let list = json!({"type": "array", "items": items});
        let map = json!({"type": "object", "additionalProperties": list});
        let schema = json!({"type": "object", "properties": {"a": map}});
        let object = json!({"a": {"k".repeat(5_000): vec![json!({"kind": "!"}); 2 * CAUSES_MAX]}});
        let mut causes = Vec::new();
        Embedded::of(&schema).unwrap().validate("", &object, &mut causes);
        assert_eq!(causes.len(), CAUSES_MAX);
        assert!(causes[0].field.len() < 1_000);
    }
}
