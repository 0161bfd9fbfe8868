//! The protobuf encoding of an OpenAPI v2 document
//! (`application/com.github.proto-openapi.spec.v2.v1.0+protobuf`).
//!
//! Field numbers follow gnostic's `openapiv2/OpenAPIv2.proto`. Only the fields that [`v2`](super::v2) emits
//! are encoded:
//!
//! | message | fields |
//! |---|---|
//! | Document | 1 swagger, 2 info, 8 paths, 9 definitions, 10 parameters |
//! | Info | 1 title, 2 version |
//! | PathItem | 2 get, 3 put, 4 post, 5 delete, 6 options, 7 head, 8 patch |
//! | Operation | 1 tags, 3 description, 5 operationId, 6 produces, 7 consumes, 8 parameters, 9 responses, 13 extensions |
//! | Schema | 1 $ref, 2 format, 3 title, 4 description, 5 default, 6-18 bounds, 19 required, 20 enum, 21 additionalProperties, 22 type, 23 items, 25 properties, 29 externalDocs, 30 example, 31 extensions |
//! | ExternalDocs | 1 description, 2 url |
//! | Named… | 1 name, 2 value |
//! | Any | 2 yaml |

use serde_json::{Map, Value};

use crate::{json::Canonical, protobuf::wire::Writer};

/// Media type of the protobuf encoding. Clients up to 1.32 request a legacy media type that contains
/// `v2@v1.0`, but responses always use this value.
pub const MEDIA_TYPE: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";

/// Encodes a document produced by [`v2::document`](super::v2::document) as protobuf.
pub fn encode(document: &Value) -> Vec<u8> {
    let mut out = Writer::default();
    out.text(1, text(document, "swagger"));
    out.message(2, |info| {
        info.text(1, text(&document["info"], "title"));
        info.text(2, text(&document["info"], "version"));
    });
    out.message(8, |paths| {
        for (path, item) in entries(&document["paths"]) {
            named(paths, 2, path, |out| path_item(out, item));
        }
    });
    out.message(9, |definitions| named_schemas(definitions, &document["definitions"]));
    out.message(10, |parameters| {
        for (name, value) in entries(&document["parameters"]) {
            named(parameters, 1, name, |out| parameter(out, value));
        }
    });
    out.finish()
}

const METHODS: [(u32, &str); 7] =
    [(2, "get"), (3, "put"), (4, "post"), (5, "delete"), (6, "options"), (7, "head"), (8, "patch")];

fn path_item(out: &mut Writer, item: &Value) {
    for (number, method) in METHODS {
        if let Some(value) = item.get(method) {
            out.message(number, |out| operation(out, value));
        }
    }
}

fn operation(out: &mut Writer, value: &Value) {
    texts(out, 1, &value["tags"]);
    out.text(3, text(value, "description"));
    out.text(5, text(value, "operationId"));
    texts(out, 6, &value["produces"]);
    texts(out, 7, &value["consumes"]);
    for item in value["parameters"].as_array().into_iter().flatten() {
        out.message(8, |out| match item["$ref"].as_str() {
            Some(reference) => out.message(2, |out| out.text(1, reference)),
            None => out.message(1, |out| parameter(out, item)),
        });
    }
    out.message(9, |out| {
        for (code, response) in entries(&value["responses"]) {
            named(out, 1, code, |out| out.message(1, |out| self::response(out, response)));
        }
    });
    extensions(out, 13, value);
}

fn response(out: &mut Writer, value: &Value) {
    out.text(1, text(value, "description"));
    if let Some(of) = value.get("schema") {
        out.message(2, |item| item.message(1, |out| schema(out, of)));
    }
}

/// Encodes a `Parameter`: field 1 is a body parameter, and field 2 wraps a query (3) or path (4) parameter.
fn parameter(out: &mut Writer, value: &Value) {
    match text(value, "in") {
        "body" => out.message(1, |out| {
            out.text(2, text(value, "name"));
            out.text(3, "body");
            out.boolean(4, value["required"] == true);
            out.message(5, |out| schema(out, &value["schema"]));
        }),
        place => {
            let (number, kind, unique) = if place == "path" { (4, 5, 19) } else { (3, 6, 20) };
            out.message(2, |other| {
                other.message(number, |out| {
                    out.boolean(1, value["required"] == true);
                    out.text(2, place);
                    out.text(3, text(value, "description"));
                    out.text(4, text(value, "name"));
                    out.text(kind, text(value, "type"));
                    out.boolean(unique, value["uniqueItems"] == true);
                });
            });
        }
    }
}

fn named_schemas(out: &mut Writer, schemas: &Value) {
    for (name, value) in entries(schemas) {
        named(out, 1, name, |out| schema(out, value));
    }
}

fn schema(out: &mut Writer, value: &Value) {
    out.text(1, text(value, "$ref"));
    out.text(2, text(value, "format"));
    out.text(3, text(value, "title"));
    out.text(4, text(value, "description"));
    if let Some(default) = value.get("default") {
        out.message(5, |out| any(out, default));
    }
    bounds(out, value);
    texts(out, 19, &value["required"]);
    for item in value["enum"].as_array().into_iter().flatten() {
        out.message(20, |out| any(out, item));
    }
    if let Some(of) = value.get("additionalProperties") {
        out.message(21, |item| match of.as_bool() {
            // A member of a `oneof` is written even if it is false.
            Some(is_allowed) => item.integer(2, is_allowed.into()),
            None => item.message(1, |out| schema(out, of)),
        });
    }
    if let Some(kind) = value["type"].as_str() {
        out.message(22, |out| out.text(1, kind));
    }
    if let Some(of) = value.get("items") {
        out.message(23, |items| items.message(1, |out| schema(out, of)));
    }
    if let Some(properties) = value.get("properties") {
        out.message(25, |out| named_schemas(out, properties));
    }
    if let Some(docs) = value.get("externalDocs") {
        out.message(29, |out| {
            out.text(1, text(docs, "description"));
            out.text(2, text(docs, "url"));
        });
    }
    if let Some(example) = value.get("example") {
        out.message(30, |out| any(out, example));
    }
    extensions(out, 31, value);
}

fn bounds(out: &mut Writer, value: &Value) {
    for (number, key) in [(6, "multipleOf"), (7, "maximum"), (9, "minimum")] {
        if let Some(bound) = value[key].as_f64() {
            out.double(number, bound);
        }
    }
    for (number, key) in [(8, "exclusiveMaximum"), (10, "exclusiveMinimum"), (16, "uniqueItems")] {
        out.boolean(number, value[key] == true);
    }
    let counts = [
        (11, "maxLength"),
        (12, "minLength"),
        (14, "maxItems"),
        (15, "minItems"),
        (17, "maxProperties"),
        (18, "minProperties"),
    ];
    for (number, key) in counts {
        if let Some(count) = value[key].as_u64() {
            out.integer(number, count);
        }
    }
    out.text(13, text(value, "pattern"));
}

fn extensions(out: &mut Writer, number: u32, value: &Value) {
    for (name, extension) in entries(value).filter(|(name, _)| name.starts_with("x-")) {
        named(out, number, name, |out| any(out, extension));
    }
}

/// Encodes an `Any`, which holds YAML text. Lists and maps are in block style, as upstream.
fn any(out: &mut Writer, value: &Value) {
    let is_nested = value.is_array() || value.is_object();
    let block = is_nested.then(|| serde_saphyr::to_string(&Canonical(value)).ok()).flatten();
    out.text(2, &block.unwrap_or_else(|| value.to_string()));
}

fn texts(out: &mut Writer, number: u32, list: &Value) {
    for item in list.as_array().into_iter().flatten().filter_map(Value::as_str) {
        out.text(number, item);
    }
}

/// Writes a name and its value, which is how gnostic represents a map entry.
fn named(out: &mut Writer, number: u32, name: &str, value: impl FnOnce(&mut Writer)) {
    out.message(number, |entry| {
        entry.text(1, name);
        entry.message(2, value);
    });
}

fn text<'a>(value: &'a Value, key: &str) -> &'a str {
    value[key].as_str().unwrap_or("")
}

fn entries(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flat_map(Map::iter)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn annotations_and_boolean_additional_properties_are_encoded() {
        for (keyword, expected) in [
            (json!({"title": "t"}), &b"\x1a\x01t"[..]),
            (json!({"additionalProperties": false}), b"\xaa\x01\x02\x10\x00"),
            (json!({"externalDocs": {"url": "u"}}), b"\xea\x01\x03\x12\x01u"),
            (json!({"example": 1}), b"\xf2\x01\x03\x12\x011"),
        ] {
            let mut out = Writer::default();
            schema(&mut out, &keyword);
            assert_eq!(out.finish(), expected, "{keyword}");
        }
    }
}
