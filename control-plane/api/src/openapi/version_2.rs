//! Converts CRD schemas from OpenAPI 3.0 to 2.0. Clients validate against the result, so it may be more
//! permissive than the original but never stricter.

use std::collections::BTreeSet;

use serde_json::{Map, Value};

/// Composition keywords that are dropped for OpenAPI 2.0.
const UNIONS: [&str; 4] = ["allOf", "anyOf", "oneOf", "not"];

/// Recursively removes keywords that OpenAPI 2.0 does not support.
pub(super) fn simplify(schema: &mut Map<String, Value>) {
    for word in UNIONS {
        schema.remove(word);
    }
    schema.remove("default");
    let is_open = schema.get("x-kubernetes-preserve-unknown-fields") == Some(&Value::Bool(true));
    let is_nullable = schema.remove("nullable") == Some(Value::Bool(true));
    if is_open || is_nullable {
        // Remove the declared properties. If the schema listed any, clients would reject all other fields.
        schema.remove("items");
        schema.remove("properties");
    }
    let kind = schema.get("type").and_then(Value::as_str).unwrap_or_default();
    let is_too_strict = kind == "array" && !schema.contains_key("items") || kind == "object" && is_open;
    if is_too_strict || is_nullable {
        schema.remove("type");
    }
    forget_nullable(schema);
    for word in ["items", "additionalProperties"] {
        if let Some(Value::Object(below)) = schema.get_mut(word) {
            simplify(below);
        }
    }
    if let Some(Value::Object(properties)) = schema.get_mut("properties") {
        properties.values_mut().filter_map(Value::as_object_mut).for_each(simplify);
    }
}

/// Removes nullable fields from `required`, because clients treat null as absent.
fn forget_nullable(schema: &mut Map<String, Value>) {
    let may_be_null = |schema: &Value| schema.get("nullable") == Some(&Value::Bool(true));
    let any_value = schema.get("additionalProperties").is_some_and(may_be_null);
    let properties = schema.get("properties").and_then(Value::as_object);
    let nullable: BTreeSet<String> = properties
        .into_iter()
        .flatten()
        .filter(|(_, property)| may_be_null(property))
        .map(|(name, _)| name.clone())
        .collect();
    let Some(Value::Array(required)) = schema.get_mut("required") else { return };
    required.retain(|name| !any_value && !name.as_str().is_some_and(|name| nullable.contains(name)));
    if required.is_empty() {
        schema.remove("required");
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn check(schema: Value, expect: Value) {
        let Value::Object(mut schema) = schema else { panic!("a schema is an object") };
        simplify(&mut schema);
        assert_eq!(Value::Object(schema), expect);
    }

    #[test]
    fn keywords_supported_by_v2_are_kept() {
        let plain = json!({
            "type": "object", "description": "a boat", "required": ["name"],
            "properties": {"name": {"type": "string", "enum": ["a", "b"], "pattern": "a|b"},
                "crew": {"type": "array", "maxItems": 3, "items": {"type": "integer", "minimum": 1}}},
        });
        check(plain.clone(), plain);
    }

    #[test]
    fn unions_and_nullable_are_removed() {
        check(
            json!({"type": "object", "required": ["a", "b"], "properties": {
                "a": {"type": "object", "nullable": true, "properties": {"c": {"type": "string"}}},
                "b": {"x-kubernetes-int-or-string": true, "anyOf": [{"type": "integer"}, {"type": "string"}]},
            }}),
            json!({"type": "object", "required": ["b"], "properties": {"a": {}, "b": {"x-kubernetes-int-or-string": true}}}),
        );
    }

    #[test]
    fn an_open_object_names_no_fields() {
        let open =
            json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true, "properties": {"a": {}}});
        check(
            json!({"type": "object", "properties": {"spec": open}}),
            json!({"type": "object", "properties": {"spec": {"x-kubernetes-preserve-unknown-fields": true}}}),
        );
    }

    #[test]
    fn many_nullable_fields_are_not_compared_in_pairs() {
        let properties: Value = (0..50_000).map(|at| (at.to_string(), json!({"nullable": true}))).collect();
        let mut required = vec!["other"; 200_000];
        required.push("7");
        let mut schema =
            Map::from_iter([("properties".into(), properties), ("required".into(), required.into())]);
        forget_nullable(&mut schema);
        assert_eq!(schema["required"].as_array().map(Vec::len), Some(200_000));
    }
}
