//! Tests for pruning and defaulting with CRD schemas.

use serde_json::json;

use crate::GroupVersionKind;
use crate::schema::{Table, TypeId, apply_defaults, check};

fn table() -> (Table, TypeId) {
    let gvk = GroupVersionKind::new("example.com", "v1", "Boat");
    let schema = json!({
        "type": "object", "description": "A boat.",
        "properties": {
            "apiVersion": {"type": "string"}, "kind": {"type": "string"}, "metadata": {"type": "object"},
            "spec": {
                "type": "object", "required": ["name"],
                "properties": {
                    "name": {"type": "string", "maxLength": 5, "pattern": "^[a-z]+$"},
                    "size": {"type": "integer", "default": 3, "minimum": 1},
                    "sail": {"type": "string", "enum": ["square", "gaff"], "nullable": true},
                    "crew": {
                        "type": "array", "maxItems": 2, "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["id"],
                        "items": {"type": "object", "properties": {"id": {"type": "string"}, "age": {"type": "integer", "default": 30}}},
                    },
                    "open": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
                    "port": {"x-kubernetes-int-or-string": true},
                },
            },
        },
    });
    let table = Table::custom(&gvk, &schema).expect("the schema compiles");
    let id = table.kind(&gvk).expect("its kind is there");
    (table, id)
}

#[test]
fn unknown_metadata_is_reported_first_and_embedded_metadata_last() {
    let gvk = GroupVersionKind::new("example.com", "v1", "Boat");
    let embedded = json!({"type": "object", "x-kubernetes-embedded-resource": true});
    let table = Table::custom(&gvk, &json!({"type": "object", "properties": {"a": embedded}})).unwrap();
    let mut boat = json!({"a": {"metadata": {"x": 1}}, "b": 1, "metadata": {"x": 1}});
    let unknown = check(&table, table.kind(&gvk).unwrap(), &mut boat, true).unwrap();
    let unknown: Vec<&str> = unknown.iter().map(|u| u.path.as_str()).collect();
    assert_eq!(unknown, ["metadata.x", "b", "a.metadata.x"]);
}

#[test]
fn unknown_fields_are_pruned_and_defaults_set() {
    let (table, ty) = table();
    let mut boat = json!({
        "metadata": {"name": "a", "creationTimestamp": null},
        "spec": {"size": null, "sail": null, "foo": 1, "open": {"x": null}, "crew": [{"id": "a", "b": 0}], "port": "http"},
    });
    let unknown = check(&table, ty, &mut boat, true).expect("well typed");
    let unknown: Vec<&str> = unknown.iter().map(|u| u.path.as_str()).collect();
    assert_eq!(unknown, ["spec.crew[0].b", "spec.foo"]);
    apply_defaults(&table, ty, &mut boat);
    assert_eq!(
        boat,
        json!({
            "metadata": {"name": "a"},
            "spec": {"size": 3, "sail": null, "open": {"x": null}, "crew": [{"id": "a", "age": 30}], "port": "http"},
        })
    );
}

#[test]
fn whole_floats_become_integers() {
    let gvk = GroupVersionKind::new("example.com", "v1", "Boat");
    let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true, "properties": {
        "given": {"type": "integer"}, "unset": {"type": "integer", "default": 2.0}}});
    let table = Table::custom(&gvk, &schema).unwrap();
    let (ty, mut boat) = (table.kind(&gvk).unwrap(), json!({"given": 3.0, "open": [-1.0, 1.5, 1e30]}));
    check(&table, ty, &mut boat, true).unwrap();
    apply_defaults(&table, ty, &mut boat);
    assert_eq!(boat, json!({"given": 3, "unset": 2, "open": [-1, 1.5, 1e30]}));
}

#[test]
fn metadata_uses_the_standard_schema() {
    let (table, ty) = table();
    let mut boat = json!({"metadata": {"labels": 5}});
    let error = check(&table, ty, &mut boat, false).expect_err("labels are a map");
    assert_eq!(
        error.message,
        "json: cannot unmarshal number into Go struct field ObjectMeta.metadata.labels of type map[string]string"
    );
}

#[test]
fn a_schema_without_a_type_is_rejected() {
    let gvk = GroupVersionKind::new("example.com", "v1", "Boat");
    let error =
        Table::custom(&gvk, &json!({"type": "object", "properties": {"a": {}}})).expect_err("no type");
    assert_eq!(error.to_string(), "properties[a]: type is required");
}

#[test]
fn an_object_within_an_object_keeps_its_metadata() {
    let gvk = GroupVersionKind::new("example.com", "v1", "Boat");
    let schema = json!({"type": "object", "properties": {"inner": {"type": "object", "x-kubernetes-embedded-resource": true,
        "properties": {"spec": {"type": "object"}}}}});
    let table = Table::custom(&gvk, &schema).expect("the schema compiles");
    let mut boat =
        json!({"inner": {"kind": "A", "metadata": {"name": "a", "foo": 1}, "spec": {"b": 1}, "other": 1}});
    let unknown = check(&table, table.kind(&gvk).unwrap(), &mut boat, true).expect("well typed");
    let unknown: Vec<&str> = unknown.iter().map(|u| u.path.as_str()).collect();
    assert_eq!(unknown, ["inner.other", "inner.spec.b", "inner.metadata.foo"]);
    assert_eq!(boat, json!({"inner": {"kind": "A", "metadata": {"name": "a"}, "spec": {}}}));
    boat["inner"]["metadata"]["name"] = json!(1);
    let error = check(&table, table.kind(&gvk).unwrap(), &mut boat, true).expect_err("a name is a string");
    assert!(error.message.starts_with("inner.metadata: Invalid value"), "{error}");
}

#[test]
fn a_null_in_a_map_or_list_is_pruned_kept_or_defaulted_as_its_schema_says() {
    let gvk = GroupVersionKind::new("example.com", "v1", "Boat");
    for (element, map, list) in [
        (json!({"type": "string"}), json!({}), json!([null])),
        (json!({"type": "string", "nullable": true, "default": "d"}), json!({"a": null}), json!([null])),
        (json!({"type": "string", "default": "d"}), json!({"a": "d"}), json!(["d"])),
    ] {
        let schema = json!({"type": "object", "properties": {
            "map": {"type": "object", "additionalProperties": element}, "list": {"type": "array", "items": element}}});
        let table = Table::custom(&gvk, &schema).unwrap();
        let (ty, mut boat) = (table.kind(&gvk).unwrap(), json!({"map": {"a": null}, "list": [null]}));
        check(&table, ty, &mut boat, true).unwrap();
        apply_defaults(&table, ty, &mut boat);
        assert_eq!(boat, json!({"map": map, "list": list}), "{element}");
    }
}

#[test]
fn nested_defaults_stop_growing_once_the_object_is_too_large_to_store() {
    let gvk = GroupVersionKind::new("example.com", "v1", "Boat");
    let holder = |field| json!({"type": "object", "properties": {"a": field}});
    for item in [json!({}), json!(null)] {
        let mut schema = holder(json!({"type": "string", "default": "x".repeat(1_000)}));
        for _ in 0..4 {
            schema["default"] = json!({});
            schema = holder(json!({"type": "array", "default": vec![&item; 10], "items": schema}));
        }
        let table = Table::custom(&gvk, &schema).expect("the schema compiles");
        let mut object = json!({});
        apply_defaults(&table, table.kind(&gvk).expect("the kind exists"), &mut object);
        assert!((2_000_000..3_000_000).contains(&object.to_string().len()));
    }
}

#[test]
fn unknown_fields_are_preserved_until_a_declared_field_resumes_pruning() {
    let gvk = GroupVersionKind::new("example.com", "v1", "Boat");
    let preserve = "x-kubernetes-preserve-unknown-fields";
    let fields = json!({"known": {"type": "object", "properties": {"n": {"type": "integer", "default": 1}}}});
    let list = json!({"type": "array", preserve: true, "items": {"type": "object", "properties": fields}});
    let schema = json!({"type": "object", "properties": {"list": list, "any": {preserve: true, "properties": fields}}});
    let table = Table::custom(&gvk, &schema).unwrap();
    let (given, kept) = (json!({"other": 1, "known": {"x": 1}}), json!({"other": 1, "known": {"n": 1}}));
    let (ty, mut boat) = (table.kind(&gvk).unwrap(), json!({"list": [given], "any": given}));
    check(&table, ty, &mut boat, true).unwrap();
    apply_defaults(&table, ty, &mut boat);
    assert_eq!(boat, json!({"list": [kept], "any": kept}));
}

#[test]
fn a_label_of_an_embedded_resource_gets_its_default() {
    let object = |name: &str, of: serde_json::Value| json!({"type": "object", "properties": { name: of }});
    let labels = object("a", json!({"type": "string", "default": "1"}));
    let mut inner = object("metadata", object("labels", labels));
    inner["x-kubernetes-embedded-resource"] = true.into();
    let gvk = GroupVersionKind::new("example.com", "v1", "Boat");
    let table = Table::custom(&gvk, &object("inner", inner)).unwrap();
    let mut boat = json!({"inner": {"metadata": {"labels": {"b": "2"}}}});
    let ty = table.kind(&gvk).unwrap();
    check(&table, ty, &mut boat, true).unwrap();
    apply_defaults(&table, ty, &mut boat);
    assert_eq!(boat["inner"]["metadata"]["labels"], json!({"a": "1", "b": "2"}));
}

#[test]
fn a_default_below_a_map_is_pruned() {
    let open = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let sail =
        json!({"type": "object", "properties": {"open": open}, "default": {"open": {"a": 1}, "unknown": 1}});
    let mast = json!({"type": "object", "properties": {"sail": sail}, "default": {"unknown": 1}});
    let schema =
        json!({"type": "object", "properties": {"masts": {"type": "object", "additionalProperties": mast}}});
    let gvk = GroupVersionKind::new("example.com", "v1", "Boat");
    let table = Table::custom(&gvk, &schema).unwrap();
    let mut boat = json!({"masts": {"fore": {}, "main": null}});
    apply_defaults(&table, table.kind(&gvk).unwrap(), &mut boat);
    let expected = json!({"sail": {"open": {"a": 1}}});
    assert_eq!(boat["masts"], json!({"fore": expected, "main": expected}));
}
