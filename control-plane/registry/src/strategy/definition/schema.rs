//! Structural schemas: every field is declared once outside of `allOf`, `anyOf`, `oneOf` and `not`, so that
//! pruning, defaults and merging know its type.

use api::{
    GroupVersionKind,
    schema::{CAUSES_MAX, Table, check, is_known_format, reported_key},
    status::Cause,
};
use expressions::rules::Rules;
use serde_json::{Map, Value};

use super::defaults;
use crate::strategy::rules::{items, text};

const TYPES: [&str; 6] = ["array", "boolean", "integer", "number", "object", "string"];
/// The fields allowed at the schema root when the `status` subresource is enabled, since the status schema is
/// then validated on its own.
const ROOT_FIELDS: [&str; 22] = [
    "description",
    "type",
    "format",
    "title",
    "maximum",
    "exclusiveMaximum",
    "minimum",
    "exclusiveMinimum",
    "maxLength",
    "minLength",
    "pattern",
    "maxItems",
    "minItems",
    "uniqueItems",
    "multipleOf",
    "required",
    "items",
    "properties",
    "externalDocs",
    "example",
    "x-kubernetes-preserve-unknown-fields",
    "x-kubernetes-validations",
];
const UNSUPPORTED: [&str; 7] =
    ["id", "$schema", "additionalItems", "patternProperties", "definitions", "dependencies", "$ref"];

const ONE_ITEM_SCHEMA: &str = "items must be a schema object and not an array";

/// The position of a node in a schema.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Level {
    Root,
    Item,
    Field,
}

/// The part of a resource that a node describes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    Body,
    /// The `apiVersion`, `kind` or `metadata` of an embedded resource.
    Metadata,
    /// Like `Metadata`, but at the root or in a map, where defaults are forbidden.
    FixedMetadata,
}

/// The position of a node relative to the structural schema, which decides whether its `anyOf` may list the
/// types of an int-or-string.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Nesting {
    Structural,
    FirstAllOf,
    Other,
}

/// Checks the schema of one version.
pub(super) fn validate(path: &str, schema: &Value, has_status: bool, causes: &mut Vec<Cause>) {
    let is_foreign = |(key, _): &(&String, &Value)| !ROOT_FIELDS.contains(&key.as_str());
    if has_status && let Some((other, _)) = entries(schema).find(is_foreign) {
        let why = format!(
            "only [{}] fields are allowed at the root of the schema if the status subresource is enabled",
            ROOT_FIELDS.join(" ")
        );
        causes.push(Cause::invalid(path, &other.as_str().into(), &why));
    }
    if schema["nullable"] == true {
        causes.push(Cause::forbidden(format!("{path}.nullable"), "nullable cannot be true at the root"));
    }
    let before = causes.len();
    node(path, schema, Level::Root, Part::Body, causes);
    if causes.len() > before || before >= CAUSES_MAX {
        return;
    }
    // Report compilation errors only if no more specific error was found.
    let kind = GroupVersionKind::new("example.com", "v1", "Kind");
    if let Err(why) = api::schema::Validator::new(schema).and_then(|_| Table::custom(&kind, schema)) {
        let field = if why.path.is_empty() { path.to_owned() } else { format!("{path}.{}", why.path) };
        causes.push(Cause::invalid(field, &why.value.into(), &why.what));
        return;
    }
    for mut fault in Rules::compile(schema).err().unwrap_or_default() {
        if let Some(below) = fault.field.strip_prefix("openAPIV3Schema") {
            fault.field = format!("{path}{below}");
        }
        causes.push(fault);
    }
    if causes.len() == before {
        defaults::validate(path, schema, causes);
    }
}

fn entries(schema: &Value) -> impl Iterator<Item = (&String, &Value)> {
    schema.as_object().into_iter().flat_map(Map::iter)
}

/// Shortens the name, because every cause below a property repeats its path.
pub(super) fn property_path(parent: &str, name: &str) -> String {
    format!("{parent}.properties[{}]", reported_key(name))
}

fn node(path: &str, schema: &Value, level: Level, part: Part, causes: &mut Vec<Cause>) {
    if causes.len() >= CAUSES_MAX {
        return;
    }
    let flag = |key: &str| schema[key] == true;
    let at = |key: &str| format!("{path}.{key}");
    keywords(path, schema, causes);
    of_type(path, schema, level, causes);
    if part == Part::FixedMetadata && !schema["default"].is_null() {
        let why = "must not be set in top-level metadata, or inside additionalProperties applying to object metadata";
        causes.push(Cause::forbidden(at("default"), why));
    }
    if part != Part::Body && flag("x-kubernetes-embedded-resource") {
        causes.push(Cause::forbidden(
            at("x-kubernetes-embedded-resource"),
            "must not be used inside of resource meta",
        ));
    }
    let (properties, additional) = (&schema["properties"], &schema["additionalProperties"]);
    if !additional.is_null() {
        let mut forbid = |why: &str| causes.push(Cause::forbidden(at("additionalProperties"), why));
        if *additional != true && entries(properties).next().is_some() {
            forbid("additionalProperties and properties are mutual exclusive");
        }
        if level == Level::Root {
            forbid("must not be used at the root");
        }
        if flag("x-kubernetes-embedded-resource") {
            forbid("must not be used if x-kubernetes-embedded-resource is set");
        }
    }
    if additional.is_object() {
        let part = if part == Part::Body { part } else { Part::FixedMetadata };
        node(&at("additionalProperties"), additional, Level::Field, part, causes);
    }
    let has_metadata = level == Level::Root || flag("x-kubernetes-embedded-resource");
    for (name, property) in entries(properties) {
        let at = property_path(path, name);
        let is_meta = has_metadata && matches!(name.as_str(), "apiVersion" | "kind" | "metadata");
        if is_meta {
            metadata(&at, name, property, level, causes);
        }
        let part = match (is_meta, level) {
            (false, _) => part,
            (true, Level::Root) => Part::FixedMetadata,
            (true, Level::Item | Level::Field) => Part::Metadata,
        };
        node(&at, property, Level::Field, part, causes);
    }
    match &schema["items"] {
        Value::Null if text(schema, "/type") == "array" => {
            causes.push(Cause::required(at("items"), "must be specified"));
        }
        Value::Array(_) => {
            causes.push(Cause::forbidden(at("items"), ONE_ITEM_SCHEMA));
        }
        of @ Value::Object(_) => node(&at("items"), of, Level::Item, part, causes),
        _ => {}
    }
    lists(path, schema, causes);
    extensions(path, schema, causes);
    // Only the constraints of the root are limited to declared fields.
    junctors(path, path, schema, (level == Level::Root).then_some(schema), Nesting::Structural, causes);
}

/// Rejects keywords that are allowed nowhere in a schema.
fn keywords(path: &str, schema: &Value, causes: &mut Vec<Cause>) {
    let at = |key: &str| format!("{path}.{key}");
    for key in UNSUPPORTED.iter().filter(|key| !schema[**key].is_null()) {
        causes.push(Cause::forbidden(at(key), &format!("{key} is not supported")));
    }
    if schema["uniqueItems"] == true {
        let why = "uniqueItems cannot be set to true since the runtime complexity becomes quadratic";
        causes.push(Cause::forbidden(at("uniqueItems"), why));
    }
    if schema["x-kubernetes-preserve-unknown-fields"] == false {
        let why = "must be true or undefined";
        causes.push(Cause::invalid(at("x-kubernetes-preserve-unknown-fields"), &false.into(), why));
    }
    // Go's regex engine does not support this escape, so accepting it would make the CRD non-portable.
    if text(schema, "/pattern").replace(r"\\", "").contains(r"\u") {
        let why = r"must be a valid regular expression, but isn't: invalid escape sequence: `\u`";
        causes.push(Cause::invalid(at("pattern"), &schema["pattern"], why));
    }
}

fn of_type(path: &str, schema: &Value, level: Level, causes: &mut Vec<Cause>) {
    let at = format!("{path}.type");
    let flag = |key: &str| schema[key] == true;
    let may_lack = flag("x-kubernetes-int-or-string") || flag("x-kubernetes-preserve-unknown-fields");
    match text(schema, "/type") {
        "" if flag("x-kubernetes-embedded-resource") => {
            causes.push(Cause::required(at, "must be object if x-kubernetes-embedded-resource is true"));
        }
        "" if may_lack => {}
        "" => causes.push(Cause::required(
            at,
            match level {
                Level::Root => "must not be empty at the root",
                Level::Item => "must not be empty for specified array items",
                Level::Field => "must not be empty for specified object fields",
            },
        )),
        "null" => {
            causes.push(Cause::forbidden(at, "type cannot be set to null, use nullable as an alternative"))
        }
        of if !TYPES.contains(&of) => causes.push(Cause::not_supported(at, &of.into(), &TYPES)),
        "object" => {}
        of => {
            if flag("x-kubernetes-embedded-resource") {
                let why = "must be object if x-kubernetes-embedded-resource is true";
                causes.push(Cause::invalid(at.clone(), &of.into(), why));
            }
            if level == Level::Root {
                causes.push(Cause::invalid(at, &of.into(), "must be object at the root"));
            }
        }
    }
}

/// Validates the schemas of `apiVersion`, `kind` and `metadata`. Root metadata may restrict only `name` and
/// `generateName`.
fn metadata(path: &str, name: &str, schema: &Value, level: Level, causes: &mut Vec<Cause>) {
    let wanted = if name == "metadata" { "object" } else { "string" };
    if text(schema, "/type") != wanted {
        let why = format!("must be {wanted}");
        causes.push(Cause::invalid(format!("{path}.type"), &text(schema, "/type").into(), &why));
    }
    let is_plain = entries(schema).all(|(key, value)| match key.as_str() {
        "type" | "default" => true,
        "properties" => entries(value).all(|(key, _)| matches!(key.as_str(), "name" | "generateName")),
        _ => false,
    });
    if name == "metadata" && level == Level::Root && !is_plain {
        let why = "must not specify anything other than name and generateName, but metadata is implicitly specified";
        causes.push(Cause::forbidden(path, why));
    }
}

fn lists(path: &str, schema: &Value, causes: &mut Vec<Cause>) {
    let at = |key: &str| format!("{path}.{key}");
    let (of, items_schema) = (text(schema, "/type"), &schema["items"]);
    let keys: Vec<&str> = items(schema.get("x-kubernetes-list-map-keys")).filter_map(Value::as_str).collect();
    let mut is_of = |extension: &str, wanted: &str, allowed: &[&str]| {
        let Some(value) = schema[extension].as_str() else { return };
        let why = format!("must be {wanted} if {extension} is specified");
        match of {
            "" => causes.push(Cause::required(at("type"), &why)),
            of if of != wanted => causes.push(Cause::invalid(at("type"), &of.into(), &why)),
            _ => {}
        }
        if !allowed.contains(&value) {
            causes.push(Cause::not_supported(at(extension), &value.into(), allowed));
        }
    };
    is_of("x-kubernetes-map-type", "object", &["atomic", "granular"]);
    is_of("x-kubernetes-list-type", "array", &["atomic", "set", "map"]);
    let kind = text(schema, "/x-kubernetes-list-type");
    if !keys.is_empty() && kind != "map" {
        let why = "must be map if x-kubernetes-list-map-keys is non-empty";
        causes.push(match kind {
            "" => Cause::required(at("x-kubernetes-list-type"), why),
            kind => Cause::invalid(at("x-kubernetes-list-type"), &kind.into(), why),
        });
    }
    if matches!(kind, "set" | "map") && items_schema["nullable"] == true {
        let why = format!("cannot be nullable when x-kubernetes-list-type is {kind}");
        causes.push(Cause::forbidden(at("items.nullable"), &why));
    }
    match kind {
        "set" => {
            let is_atomic = match text(items_schema, "/type") {
                "object" => text(items_schema, "/x-kubernetes-map-type") == "atomic",
                "array" => matches!(text(items_schema, "/x-kubernetes-list-type"), "" | "atomic"),
                _ => true,
            };
            if !is_atomic {
                let extension = if items_schema["type"] == "object" { "map" } else { "list" };
                let why = "must be atomic as item of a list with x-kubernetes-list-type=set";
                let field = at(&format!("items.x-kubernetes-{extension}-type"));
                causes.push(Cause::invalid(field, &Value::Null, why));
            }
        }
        "map" => map_keys(path, schema, &keys, causes),
        _ => {}
    }
}

fn map_keys(path: &str, schema: &Value, keys: &[&str], causes: &mut Vec<Cause>) {
    let (at, of) = (format!("{path}.x-kubernetes-list-map-keys"), &schema["items"]);
    if keys.is_empty() {
        causes.push(Cause::required(at, "must not be empty if x-kubernetes-list-type is map"));
        return;
    }
    if text(of, "/type") != "object" {
        let why = "must be object if parent array's x-kubernetes-list-type is map";
        causes.push(Cause::invalid(format!("{path}.items.type"), &of["type"], why));
        return;
    }
    for (index, key) in keys.iter().enumerate() {
        if causes.len() >= CAUSES_MAX {
            return;
        }
        let bad_value = &schema["x-kubernetes-list-map-keys"];
        let Some(property) = of["properties"].get(key) else {
            causes.push(Cause::invalid(
                at.clone(),
                bad_value,
                "entries must all be names of item properties",
            ));
            continue;
        };
        if keys[..index].contains(key) {
            causes.push(Cause::invalid(at.clone(), bad_value, "must not contain duplicate entries"));
        }
        let field = |what: &str| format!("{path}.items.properties[{}].{what}", reported_key(key));
        if matches!(text(property, "/type"), "array" | "object") {
            let why = "must be a scalar type if parent array's x-kubernetes-list-type is map";
            causes.push(Cause::invalid(field("type"), &property["type"], why));
        }
        if !items(of.get("required")).any(|required| required == key) && property["default"].is_null() {
            let why = "this property is in x-kubernetes-list-map-keys, so it must have a default or be a required property";
            causes.push(Cause::required(field("default"), why));
        }
        if property["nullable"] == true {
            let why = "this property is in x-kubernetes-list-map-keys, so it cannot be nullable";
            causes.push(Cause::forbidden(field("nullable"), why));
        }
    }
}

fn extensions(path: &str, schema: &Value, causes: &mut Vec<Cause>) {
    let at = |key: &str| format!("{path}.{key}");
    let flag = |key: &str| schema[key] == true;
    for other in ["x-kubernetes-preserve-unknown-fields", "x-kubernetes-embedded-resource"] {
        if flag("x-kubernetes-int-or-string") && flag(other) {
            let why = "must be false if x-kubernetes-int-or-string is true";
            causes.push(Cause::invalid(at(other), &true.into(), why));
        }
    }
    if flag("x-kubernetes-embedded-resource")
        && !flag("x-kubernetes-preserve-unknown-fields")
        && entries(&schema["properties"]).next().is_none()
    {
        let why = "must not be empty if x-kubernetes-embedded-resource is true without x-kubernetes-preserve-unknown-fields";
        causes.push(Cause::required(at("properties"), why));
    }
}

/// Validates `allOf`, `anyOf`, `oneOf` and `not`, which may only constrain values. `outside` is the
/// structural schema that must declare their fields, if any must.
fn junctors(
    path: &str,
    declared: &str,
    schema: &Value,
    outside: Option<&Value>,
    nesting: Nesting,
    causes: &mut Vec<Cause>,
) {
    let is_int_or_string = nesting != Nesting::Other
        && schema["anyOf"].is_array()
        && schema["anyOf"] == serde_json::json!([{"type": "integer"}, {"type": "string"}]);
    for junctor in ["allOf", "anyOf", "oneOf"] {
        if junctor == "anyOf" && is_int_or_string {
            continue;
        }
        for (at, of) in items(schema.get(junctor)).enumerate() {
            let is_first = (nesting, junctor, at) == (Nesting::Structural, "allOf", 0);
            let nesting = if is_first { Nesting::FirstAllOf } else { Nesting::Other };
            nested(&format!("{path}.{junctor}[{at}]"), declared, of, outside, nesting, causes);
        }
    }
    if schema["not"].is_object() {
        nested(&format!("{path}.not"), declared, &schema["not"], outside, Nesting::Other, causes);
    }
}

fn nested(
    path: &str,
    declared: &str,
    schema: &Value,
    outside: Option<&Value>,
    nesting: Nesting,
    causes: &mut Vec<Cause>,
) {
    const EMPTY: [&str; 4] = ["type", "title", "description", "x-kubernetes-list-map-keys"];
    const UNDEFINED: [&str; 4] =
        ["additionalProperties", "default", "x-kubernetes-list-type", "x-kubernetes-map-type"];
    const FALSE: [&str; 4] = [
        "nullable",
        "x-kubernetes-preserve-unknown-fields",
        "x-kubernetes-embedded-resource",
        "x-kubernetes-int-or-string",
    ];
    if causes.len() >= CAUSES_MAX {
        return;
    }
    keywords(path, schema, causes);
    let words = [(&EMPTY, "empty"), (&UNDEFINED, "undefined"), (&FALSE, "false")];
    for (keys, word) in words {
        for key in keys.iter().filter(|key| !matches!(schema[**key], Value::Null | Value::Bool(false))) {
            causes
                .push(Cause::forbidden(format!("{path}.{key}"), &format!("must be {word} to be structural")));
        }
    }
    if !schema["x-kubernetes-validations"].is_null() {
        let why = "must be empty to be structural";
        causes.push(Cause::forbidden(format!("{path}.x-kubernetes-validations"), why));
    }
    let missing = |at: String, from: String| Cause::required(at, &format!("because it is defined in {from}"));
    for (name, property) in entries(&schema["properties"]) {
        if causes.len() >= CAUSES_MAX {
            return;
        }
        let (here, there) = (property_path(path, name), property_path(declared, name));
        if name == "metadata" {
            causes.push(Cause::forbidden(here.clone(), "must not be specified in a nested context"));
        }
        match outside.map(|outside| outside["properties"].get(name)) {
            Some(None) => causes.push(missing(there, here)),
            outside => nested(&here, &there, property, outside.flatten(), Nesting::Other, causes),
        }
    }
    if schema["items"].is_array() {
        causes.push(Cause::forbidden(format!("{path}.items"), ONE_ITEM_SCHEMA));
    }
    if schema["items"].is_object() {
        let (here, there) = (format!("{path}.items"), format!("{declared}.items"));
        match outside.map(|outside| outside.get("items")) {
            Some(None) => causes.push(missing(there, here)),
            outside => nested(&here, &there, &schema["items"], outside.flatten(), Nesting::Other, causes),
        }
    }
    junctors(path, declared, schema, outside, nesting, causes);
}

/// Canonicalizes the schemas under `items` and `additionalProperties`. Decoding skips these fields, because
/// they can also hold non-schema values.
pub(super) fn prune_nested(schema: &mut Value) {
    let table = Table::builtin();
    let Some(ty) = table.by_name("io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSONSchemaProps")
    else {
        return;
    };
    for (key, inner) in schema.as_object_mut().into_iter().flatten() {
        match (key.as_str(), inner) {
            ("properties", Value::Object(properties)) => properties.values_mut().for_each(prune_nested),
            ("items" | "additionalProperties", inner @ Value::Object(_)) => {
                // Leave a keyword of the wrong type for validation to report.
                _ = check(table, ty, inner, true);
                prune_nested(inner);
            }
            _ => {}
        }
    }
}

/// Collects unrecognized formats for a warning, because they are not validated.
pub(super) fn unknown_formats(schema: &Value, found: &mut Vec<String>) {
    if let Some(format) = schema.get("format").and_then(Value::as_str) {
        let is_known = match text(schema, "/type") {
            "integer" => matches!(format, "int32" | "int64"),
            "number" => matches!(format, "float" | "double"),
            "" | "string" => is_known_format(format),
            _ => false,
        };
        if !is_known && !found.iter().any(|known| known == format) {
            found.push(format.to_owned());
        }
    }
    entries(&schema["properties"]).for_each(|(_, of)| unknown_formats(of, found));
    for key in ["allOf", "anyOf", "oneOf"] {
        items(schema.get(key)).for_each(|of| unknown_formats(of, found));
    }
    for key in ["items", "additionalProperties", "not"] {
        if schema[key].is_object() {
            unknown_formats(&schema[key], found);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_nested_constraint_has_one_schema_for_all_items() {
        let list = json!({"type": "array", "items": {"type": "string"}, "not": {"items": [{}]}});
        let mut causes = Vec::new();
        validate("schema", &json!({"type": "object", "properties": {"a": list}}), false, &mut causes);
        assert_eq!(causes[0].field, "schema.properties[a].not.items");
    }

    #[test]
    fn an_embedded_root_of_another_type_breaks_two_rules() {
        let mut causes = Vec::new();
        of_type(
            "",
            &json!({"type": "array", "x-kubernetes-embedded-resource": true}),
            Level::Root,
            &mut causes,
        );
        assert_eq!(causes.len(), 2);
    }

    #[test]
    fn causes_are_bounded_in_number_and_size() {
        let many: Value = (0..2 * CAUSES_MAX).map(|at| (at.to_string(), json!({}))).collect();
        let typed: Value =
            (0..2 * CAUSES_MAX).map(|at| (at.to_string(), json!({"type": "string"}))).collect();
        for property in [
            json!({"type": "object", "properties": many}),
            json!({"type": "object", "not": {"properties": typed}}),
            json!({"type": "object", "allOf": vec![json!({"type": "object"}); 2 * CAUSES_MAX]}),
        ] {
            let schema = json!({"type": "object", "properties": {"k".repeat(5_000): property}});
            let mut causes = Vec::new();
            validate("schema", &schema, false, &mut causes);
            assert_eq!(causes.len(), CAUSES_MAX);
            assert!(causes.iter().all(|cause| cause.field.len() + cause.message.len() < 2_000));
        }
    }

    #[test]
    fn schemas_are_accepted_or_rejected_as_upstream() {
        let (preserve, embedded) = ("x-kubernetes-preserve-unknown-fields", "x-kubernetes-embedded-resource");
        let both = json!([{"type": "integer"}, {"type": "string"}]);
        let with = |name: &str, of: Value| json!({"type": "object", "properties": {name: of}});
        let field = |of: Value| with("a", of);
        let resource =
            |of: Value| field(json!({"type": "object", embedded: true, "properties": {"metadata": of}}));
        let text = json!({"type": "string", "default": "a/b"});
        let rules = json!([{"rule": "self > 1"}]);
        for (schema, fault) in [
            (field(json!({"type": "object", preserve: true, "oneOf": [{"properties": {"b": {}}}]})), None),
            (json!({"type": "object", "oneOf": [{"properties": {"b": {}}}]}), Some("properties[b]")),
            (field(json!({preserve: true, "anyOf": both})), None),
            (field(json!({"x-kubernetes-int-or-string": true, "allOf": [{"anyOf": both}]})), None),
            (
                field(json!({"x-kubernetes-int-or-string": true, "anyOf": both, "not": {"title": "a"}})),
                Some("title"),
            ),
            (field(json!({"type": "string", "not": {"$ref": "a"}})), Some("$ref")),
            (json!({"type": "object", "$schema": "a"}), Some("$schema")),
            (json!({"type": "object", "additionalProperties": true}), Some("additionalProperties")),
            (
                field(
                    json!({"type": "object", embedded: true, preserve: true, "additionalProperties": true}),
                ),
                Some("additionalProperties"),
            ),
            (with("metadata", with("name", text.clone())), Some("default")),
            (resource(json!({"type": "object", embedded: true, preserve: true})), Some(embedded)),
            (
                resource(with("labels", json!({"type": "object", "additionalProperties": text}))),
                Some("default"),
            ),
            (resource(with("name", text.clone())), Some("default")),
            (
                field(json!({"type": "integer", "default": 1, "x-kubernetes-validations": rules})),
                Some("default"),
            ),
            (field(json!({"type": "integer", "default": 2, "x-kubernetes-validations": rules})), None),
            (field(with("metadata", json!({"type": "object", "default": {"b": 1}}))), Some("default")),
            (
                field(json!({"type": "object", "additionalProperties": {"type": "string", "default": 1}})),
                None,
            ),
        ] {
            let mut causes = Vec::new();
            validate("schema", &schema, false, &mut causes);
            assert_eq!(causes.first().and_then(|cause| cause.field.rsplit('.').next()), fault, "{schema}");
        }
    }

    #[test]
    fn formats_of_other_types_and_in_constraints_are_unknown() {
        let mut found = Vec::new();
        unknown_formats(&json!({"type": "object", "format": "date", "anyOf": [{"format": "a"}]}), &mut found);
        assert_eq!(found, ["date", "a"]);
    }

    #[test]
    fn a_schema_that_is_too_large_to_serve_is_rejected() {
        let properties: Value = (0..60_000).map(|at| (format!("f{at}"), json!({"type": "string"}))).collect();
        let mut causes = Vec::new();
        validate("", &json!({"type": "object", "properties": properties}), false, &mut causes);
        assert!(causes[0].message.ends_with("the schema is too large"), "{causes:?}");
    }
}
