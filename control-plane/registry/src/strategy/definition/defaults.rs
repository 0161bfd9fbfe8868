//! Validates the default values of a structural schema.

use api::{
    GroupVersionKind,
    schema::{CAUSES_MAX, Table, Validator, check},
    status::{Cause, CauseType},
};
use expressions::{Budget, rules::Rules};
use serde_json::{Value, json};

use super::{Embedded, schema::property_path};
use crate::strategy::rules::entries;

/// The field under which a default is checked, because only the root of a resource can be compiled.
const HOLDER: &str = "default";

pub(super) fn validate(path: &str, schema: &Value, causes: &mut Vec<Cause>) {
    // The rules of the root can read its metadata, as those of an embedded resource can.
    let mut root = schema.clone();
    if !root["default"].is_null() {
        root["x-kubernetes-embedded-resource"] = true.into();
    }
    Walk { budget: Budget::new(Budget::OBJECT), causes }.node(path, &root, &[]);
}

struct Walk<'c> {
    /// All defaults share the cost budget of one object.
    budget: Budget,
    causes: &'c mut Vec<Cause>,
}

impl Walk<'_> {
    /// Inside the type or metadata of an embedded resource, `steps` lead from the resource to the node.
    /// `None` stands for a list item. As upstream, the defaults of map values are not checked.
    fn node(&mut self, path: &str, schema: &Value, steps: &[Option<&str>]) {
        if self.causes.len() >= CAUSES_MAX {
            return;
        }
        if !schema["default"].is_null() {
            let mut found =
                if steps.is_empty() { decoding(schema) } else { metadata(&schema["default"], steps) };
            if found.is_empty() {
                found = self.constraints(schema);
            }
            self.causes.extend(
                found.into_iter().map(|cause| Cause { field: format!("{path}.{}", cause.field), ..cause }),
            );
        }
        let below = |step, is_metadata: bool| -> Vec<Option<&str>> {
            steps.iter().copied().chain([step]).filter(|_| is_metadata || !steps.is_empty()).collect()
        };
        if schema["items"].is_object() {
            self.node(&format!("{path}.items"), &schema["items"], &below(None, false));
        }
        for (name, property) in entries(schema.get("properties")) {
            let is_metadata = schema["x-kubernetes-embedded-resource"] == true
                && matches!(name.as_str(), "apiVersion" | "kind" | "metadata");
            self.node(&property_path(path, name), property, &below(Some(name.as_str()), is_metadata));
        }
    }

    /// Checks a default against its schema, and against its rules both when it is new and when it is kept.
    fn constraints(&mut self, schema: &Value) -> Vec<Cause> {
        let mut declared = schema.clone();
        drop_implied_types(&mut declared);
        let Ok(validator) = Validator::new(&declared) else { return Vec::new() };
        let mut found = validator.validate(&schema["default"], None);
        found.retain(|cause| cause.kind != CauseType::FieldValueDuplicate);
        for cause in &mut found {
            cause.field = match cause.field.as_str() {
                "<nil>" | "" => HOLDER.to_owned(),
                field if field.starts_with('[') => format!("{HOLDER}{field}"),
                field => format!("{HOLDER}.{field}"),
            };
        }
        let (rules, object) = (Rules::of_stored(&holder(schema)), json!({ HOLDER: schema["default"] }));
        for old in [None, Some(&object)] {
            if found.is_empty() {
                found = rules.validate(&object, old, &mut self.budget);
            }
        }
        found
    }
}

/// As upstream, the default of an int-or-string may have any type, unless an `anyOf` lists the two types.
fn drop_implied_types(schema: &mut Value) {
    let Some(keywords) = schema.as_object_mut() else { return };
    keywords.remove("x-kubernetes-int-or-string");
    for (keyword, inner) in keywords {
        match (keyword.as_str(), inner) {
            ("properties", Value::Object(properties)) => properties.values_mut().for_each(drop_implied_types),
            ("items" | "additionalProperties", inner) => drop_implied_types(inner),
            _ => {}
        }
    }
}

fn holder(schema: &Value) -> Value {
    json!({"type": "object", "properties": { HOLDER: schema }})
}

/// Checks that a default has no unknown fields, and that the resources which it embeds have valid metadata.
/// Unknown fields in that metadata do not count, because compiling the schema drops them.
fn decoding(schema: &Value) -> Vec<Cause> {
    let mut found = Vec::new();
    if !schema["default"].is_array() && !schema["default"].is_object() {
        return found;
    }
    let (kind, holder) = (GroupVersionKind::new("example.com", "v1", "Default"), holder(schema));
    let Ok(table) = Table::custom(&kind, &holder) else { return found };
    let Some(ty) = table.kind(&kind) else { return found };
    let mut object = json!({ HOLDER: table.field(ty, HOLDER).map(|field| &field.default) });
    let mut invalid = |why: &str| found.push(Cause::invalid(HOLDER, &schema["default"], why));
    match check(&table, ty, &mut object, false) {
        Ok(unknown) if unknown.is_empty() => {}
        Ok(_) => invalid("must not have unknown fields"),
        Err(why) => invalid(&why.message),
    }
    if let Some(embedded) = Embedded::of(&holder) {
        embedded.validate("", &object, &mut found);
    }
    found
}

/// Checks a default for a part of the type or metadata of an embedded resource.
fn metadata(default: &Value, steps: &[Option<&str>]) -> Vec<Cause> {
    let resource = steps.iter().rev().fold(default.clone(), |inner, step| match *step {
        Some(name) => json!({ name: inner }),
        None => json!([inner]),
    });
    let found =
        decoding(&json!({"type": "object", "x-kubernetes-embedded-resource": true, "default": resource}));
    let why = |cause: &Cause| format!("must result in valid metadata: {}", cause.message);
    found.iter().map(|cause| Cause::invalid(HOLDER, default, &why(cause))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_of_an_int_or_string_is_checked_only_against_declared_types() {
        let types = json!([{"type": "integer"}, {"type": "string"}]);
        let implied = json!({"x-kubernetes-int-or-string": true, "default": 0.5});
        for (field, is_valid) in [
            (json!({"type": "array", "items": implied, "default": [true]}), true),
            (json!({"x-kubernetes-int-or-string": true, "anyOf": types, "default": 0.5}), false),
        ] {
            let mut causes = Vec::new();
            validate("", &json!({"type": "object", "properties": {"a": field}}), &mut causes);
            assert_eq!(causes.is_empty(), is_valid, "{causes:?}");
        }
    }
}
