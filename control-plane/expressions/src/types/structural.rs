//! Reads a structural schema: `openAPIV3Schema` with its `x-kubernetes-*` extensions.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value as Json;

use super::{Field, Form, ListKind, Object, Schema};
use crate::limits::{REQUEST_BYTES_MAX, SCHEMA_DEPTH_MAX};

/// Upstream's JSON size bounds for dates, times and durations, in bytes.
const DATE_BYTES: u64 = 12;
const DATE_TIME_BYTES: (u64, u64) = (21, 32);
const DURATION_BYTES: (u64, u64) = (3, 32);

const RESOURCE_FIELDS: [&str; 2] = ["apiVersion", "kind"];

impl Schema {
    /// Converts a structural schema node. A resource, including an embedded one, always gets the fields
    /// `apiVersion`, `kind`, `metadata.name` and `metadata.generateName`.
    pub(crate) fn structural(schema: &Json, is_resource: bool) -> Self {
        read(schema, is_resource, "selfType", 0)
    }

    fn text() -> Self {
        Self { form: Form::Text, nullable: false, size_max: REQUEST_BYTES_MAX - 2, bytes_min: 2 }
    }
}

/// Converts one node. Object types are named by `path`, so structurally identical fields have distinct types.
fn read(schema: &Json, is_resource: bool, path: &str, depth: usize) -> Schema {
    let nullable = schema["nullable"] == true;
    let (form, size_max, bytes_min) = if depth > SCHEMA_DEPTH_MAX {
        (Form::Preserved, 0, 1)
    } else if schema["x-kubernetes-int-or-string"] == true {
        (Form::IntOrString, length_max(schema).unwrap_or(REQUEST_BYTES_MAX - 2), 1)
    } else {
        match schema["type"].as_str().unwrap_or_default() {
            "array" => list(schema, path, depth),
            "object" => object(schema, is_resource, path, depth),
            "string" => string(schema),
            "boolean" => (Form::Boolean, 0, 4),
            "number" => (Form::Number, 0, 1),
            "integer" => (Form::Integer, 0, 1),
            _ => (Form::Preserved, 0, 1),
        }
    };
    Schema { form, nullable, size_max, bytes_min }
}

/// Reads a numeric limit. Accepts floats such as `1e3`, and treats negative values as zero.
pub(crate) fn limit(schema: &Json, name: &str) -> Option<u64> {
    let value = &schema[name];
    value.as_u64().or_else(|| value.as_f64().map(|value| value as u64))
}

/// Converts `maxLength` from characters to the maximum size in UTF-8 bytes.
fn length_max(schema: &Json) -> Option<u64> {
    limit(schema, "maxLength").map(|length| length.saturating_mul(4))
}

fn string(schema: &Json) -> (Form, u64, u64) {
    match schema["format"].as_str().unwrap_or_default() {
        "byte" => (Form::Bytes, limit(schema, "maxLength").unwrap_or(REQUEST_BYTES_MAX - 2), 2),
        "duration" => (Form::Duration, DURATION_BYTES.1, DURATION_BYTES.0),
        "date" => (Form::Date, DATE_BYTES, DATE_BYTES),
        "date-time" => (Form::DateTime, DATE_TIME_BYTES.1, DATE_TIME_BYTES.0),
        _ => {
            let values = schema["enum"].as_array().filter(|values| !values.is_empty());
            let longest = |values: &Vec<Json>| {
                let lengths = values.iter().filter_map(Json::as_str).map(|value| value.len() as u64);
                lengths.max().unwrap_or(0)
            };
            let size = length_max(schema).or_else(|| values.map(longest)).unwrap_or(REQUEST_BYTES_MAX - 2);
            (Form::Text, size, 2)
        }
    }
}

fn list(schema: &Json, path: &str, depth: usize) -> (Form, u64, u64) {
    let items = &schema["items"];
    if !items.is_object() {
        return (Form::Preserved, 0, 2);
    }
    let embedded = items["x-kubernetes-embedded-resource"] == true;
    let items = read(items, embedded, &format!("{path}.@idx"), depth + 1);
    let kind = match schema["x-kubernetes-list-type"].as_str() {
        Some("set") => ListKind::Set,
        Some("map") => {
            let keys = schema["x-kubernetes-list-map-keys"].as_array().into_iter().flatten();
            ListKind::Map(keys.filter_map(Json::as_str).map(str::to_owned).collect())
        }
        _ => ListKind::Atomic,
    };
    let size = limit(schema, "maxItems").unwrap_or((REQUEST_BYTES_MAX - 2) / (items.bytes_min + 1));
    (Form::List { items: Arc::new(items), kind }, size, 2)
}

fn object(schema: &Json, is_resource: bool, path: &str, depth: usize) -> (Form, u64, u64) {
    let additional = &schema["additionalProperties"];
    if additional.is_object() {
        let embedded = additional["x-kubernetes-embedded-resource"] == true;
        let values = read(additional, embedded, &format!("{path}.@elem"), depth + 1);
        let size = limit(schema, "maxProperties").unwrap_or((REQUEST_BYTES_MAX - 2) / (values.bytes_min + 6));
        return (Form::Map { values: Arc::new(values) }, size, 2);
    }
    let required: Vec<&str> =
        schema["required"].as_array().into_iter().flatten().filter_map(Json::as_str).collect();
    let mut fields = BTreeMap::new();
    let mut bytes_min = 2;
    for (name, property) in schema["properties"].as_object().into_iter().flatten() {
        let embedded = property["x-kubernetes-embedded-resource"] == true;
        let escaped = super::escape(name).unwrap_or_else(|| name.clone());
        let field = read(property, embedded, &format!("{path}.{escaped}"), depth + 1);
        if required.contains(&name.as_str()) && property.get("default").is_none() && field.is_visible() {
            bytes_min += name.len() as u64 + field.bytes_min + 4;
        }
        fields.insert(name.clone(), Field::Known(Arc::new(field)));
    }
    if is_resource && !declares_resource(&schema["properties"]) {
        let text = || Field::Known(Arc::new(Schema::text()));
        fields.extend(RESOURCE_FIELDS.map(|name| (name.to_owned(), text())));
        let names = ["name", "generateName"].map(|name| (name.to_owned(), text()));
        let metadata = Object::new(format!("{path}.metadata"), names.into());
        let form = Form::Object(Arc::new(metadata));
        let metadata = Schema { form, nullable: false, size_max: 0, bytes_min: 2 };
        fields.insert("metadata".to_owned(), Field::Known(Arc::new(metadata)));
    }
    (Form::Object(Arc::new(Object::new(path.to_owned(), fields))), 0, bytes_min)
}

fn declares_resource(properties: &Json) -> bool {
    let metadata = &properties["metadata"];
    let text = |schema: &Json| schema["type"] == "string";
    RESOURCE_FIELDS.iter().all(|name| text(&properties[name]))
        && metadata["type"] == "object"
        && text(&metadata["properties"]["name"])
        && text(&metadata["properties"]["generateName"])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::Type;
    use super::*;

    fn display(schema: &Json, is_resource: bool) -> String {
        Type::of_schema(schema, is_resource).map_or_else(|| "none".to_owned(), |of| of.to_string())
    }

    #[test]
    fn formats_and_extensions_decide_the_type() {
        let cases = [
            (json!({"type": "string"}), "string"),
            (json!({"type": "string", "format": "byte"}), "bytes"),
            (json!({"type": "string", "format": "date"}), "timestamp"),
            (json!({"type": "string", "format": "date-time"}), "timestamp"),
            (json!({"type": "string", "format": "duration"}), "duration"),
            (json!({"type": "integer", "format": "int32"}), "int"),
            (json!({"type": "number"}), "double"),
            (json!({"x-kubernetes-int-or-string": true}), "dyn"),
            (json!({"type": "array", "items": {"type": "boolean"}}), "list(bool)"),
            (json!({"type": "object", "additionalProperties": {"type": "integer"}}), "map(string, int)"),
            (json!({"type": "object"}), "selfType"),
            (json!({"x-kubernetes-preserve-unknown-fields": true}), "none"),
            (json!({"type": "array", "items": {"x-kubernetes-preserve-unknown-fields": true}}), "none"),
        ];
        for (schema, expected) in cases {
            assert_eq!(display(&schema, false), expected, "{schema}");
        }
    }

    #[test]
    fn resources_have_names_and_fields_are_escaped() {
        let schema = json!({"type": "object", "properties": {
            "a-b": {"type": "string"}, "namespace": {"type": "integer"}, "k!": {"type": "string"},
            "any": {"x-kubernetes-preserve-unknown-fields": true},
        }});
        let Some(Type::Schema(schema)) = Type::of_schema(&schema, true) else {
            panic!("an object is visible")
        };
        let Form::Object(object) = &schema.form else { panic!("it is an object") };
        let visible = |name| object.field(name).map(|schema| schema.checked_type().to_string());
        assert_eq!(visible("a__dash__b").as_deref(), Some("string"));
        assert_eq!(visible("__namespace__"), visible("namespace"));
        assert_eq!(visible("kind").as_deref(), Some("string"));
        assert_eq!(visible("metadata").as_deref(), Some("selfType.metadata"));
        for hidden in ["a-b", "k!", "any", "spec"] {
            assert_eq!(visible(hidden), None, "{hidden}");
        }
    }

    #[test]
    fn sizes_follow_from_limits_or_from_the_largest_request() {
        let size = |schema: Json| Schema::structural(&schema, false).size_max;
        assert_eq!(size(json!({"type": "string", "maxLength": 10})), 40);
        assert_eq!(size(json!({"type": "string", "enum": ["a", "abc"]})), 3);
        assert_eq!(size(json!({"type": "array", "items": {"type": "integer"}})), 1_572_863);
        assert_eq!(size(json!({"type": "array", "maxItems": 5, "items": {"type": "integer"}})), 5);
        assert_eq!(size(json!({"type": "object", "additionalProperties": {"type": "string"}})), 393_215);
    }
}
