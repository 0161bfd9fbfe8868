//! Tests for the parts of the OpenAPI documents that kubectl depends on.

use serde_json::{Value, json};

use super::{ResourceDoc, SubresourceDoc, gnostic, v2, v3};
use crate::GroupVersionKind;
use crate::schema::Table;

const VERBS: &[&str] = &["create", "delete", "deletecollection", "get", "list", "patch", "update", "watch"];

fn deployments() -> ResourceDoc<'static> {
    let own = |name, verbs: &[&'static str]| SubresourceDoc {
        name,
        api_version: "",
        kind: "",
        verbs: verbs.to_vec(),
    };
    ResourceDoc {
        table: Table::builtin(),
        group: "apps",
        version: "v1",
        kind: "Deployment",
        list_kind: "DeploymentList",
        plural: "deployments",
        namespaced: true,
        verbs: VERBS.to_vec(),
        subresources: vec![
            own("status", &["get", "patch", "update"]),
            SubresourceDoc {
                name: "scale",
                api_version: "autoscaling/v1",
                kind: "Scale",
                verbs: vec!["get", "patch", "update"],
            },
        ],
    }
}

fn boats(table: &Table) -> ResourceDoc<'_> {
    ResourceDoc {
        table,
        group: "example.com",
        version: "v1",
        kind: "Boat",
        list_kind: "BoatList",
        plural: "boats",
        namespaced: false,
        verbs: VERBS.to_vec(),
        subresources: Vec::new(),
    }
}

fn every_reference_resolves(document: &Value, prefix: &str, schemas: &Value) {
    match document {
        Value::Object(map) => {
            if let Some(name) = map.get("$ref").and_then(Value::as_str).and_then(|r| r.strip_prefix(prefix)) {
                assert!(schemas.get(name).is_some(), "{name} is missing");
            }
            map.values().for_each(|value| every_reference_resolves(value, prefix, schemas));
        }
        Value::Array(list) => list.iter().for_each(|value| every_reference_resolves(value, prefix, schemas)),
        _ => {}
    }
}

#[test]
fn v3_supports_apply_and_validation() {
    let document = v3::group_document(&[deployments()]);
    let patch = &document["paths"]["/apis/apps/v1/namespaces/{namespace}/deployments/{name}"]["patch"];
    let gvk = json!({"group": "apps", "version": "v1", "kind": "Deployment"});
    assert_eq!(patch["x-kubernetes-group-version-kind"], gvk);
    assert_eq!(patch["x-kubernetes-action"], "patch");
    assert_eq!(patch["operationId"], "patchAppsV1NamespacedDeployment");
    assert!(patch["requestBody"]["content"].get("application/strategic-merge-patch+json").is_some());
    let parameters = patch["parameters"].as_array().expect("parameters");
    assert!(parameters.iter().any(|p| p["name"] == "fieldValidation" && p["in"] == "query"));
    let schemas = &document["components"]["schemas"];
    assert_eq!(schemas["io.k8s.api.apps.v1.Deployment"]["x-kubernetes-group-version-kind"], json!([gvk]));
    let containers = &schemas["io.k8s.api.core.v1.PodSpec"]["properties"]["containers"];
    assert_eq!(containers["x-kubernetes-patch-merge-key"], "name");
    assert_eq!(containers["x-kubernetes-patch-strategy"], "merge");
    let reference = "#/components/schemas/io.k8s.api.core.v1.Container";
    assert_eq!(containers["items"], json!({"allOf": [{ "$ref": reference }]}));
    every_reference_resolves(&document, "#/components/schemas/", schemas);
}

#[test]
fn v3_supports_explain() {
    let document = v3::group_document(&[deployments()]);
    assert!(document["paths"].get("/apis/apps/v1/deployments").is_some());
    let spec = &document["components"]["schemas"]["io.k8s.api.apps.v1.DeploymentSpec"];
    assert!(spec["description"].as_str().is_some_and(|d| d.contains("DeploymentSpec")));
    assert_eq!(spec["required"], json!(["selector", "template"]));
    assert_eq!(spec["properties"]["replicas"]["type"], "integer");
    assert_eq!(spec["properties"]["replicas"]["format"], "int32");
}

#[test]
fn version_3_has_no_empty_lists() {
    assert!(!v3::group_document(&[deployments()]).to_string().contains(":[]"));
}

#[test]
fn a_subresource_declares_its_own_kind() {
    let document = v3::group_document(&[deployments()]);
    let scale = &document["paths"]["/apis/apps/v1/namespaces/{namespace}/deployments/{name}/scale"]["get"];
    assert_eq!(scale["x-kubernetes-group-version-kind"]["kind"], "Scale");
    assert!(document["components"]["schemas"].get("io.k8s.api.autoscaling.v1.Scale").is_some());
}

#[test]
fn the_index_names_documents_by_their_content() {
    let bytes = v3::group_document(&[deployments()]).to_string();
    let again = v3::group_document(&[deployments()]).to_string();
    assert_eq!(v3::hash(bytes.as_bytes()), v3::hash(again.as_bytes()));
    let path = v3::path("apps", "v1");
    let index = v3::index([(path.as_str(), "AB")]);
    assert_eq!(index["paths"]["apis/apps/v1"]["serverRelativeURL"], "/openapi/v3/apis/apps/v1?hash=AB");
    assert_eq!(v3::path("", "v1"), "api/v1");
}

#[test]
fn version_2_has_every_path_of_a_resource() {
    let document = v2::document(&[deployments()]);
    let paths: Vec<&str> = document["paths"].as_object().expect("paths").keys().map(String::as_str).collect();
    let expected = [
        "/apis/apps/",
        "/apis/apps/v1/",
        "/apis/apps/v1/deployments",
        "/apis/apps/v1/namespaces/{namespace}/deployments",
        "/apis/apps/v1/namespaces/{namespace}/deployments/{name}",
        "/apis/apps/v1/namespaces/{namespace}/deployments/{name}/scale",
        "/apis/apps/v1/namespaces/{namespace}/deployments/{name}/status",
        "/apis/apps/v1/watch/deployments",
        "/apis/apps/v1/watch/namespaces/{namespace}/deployments",
        "/apis/apps/v1/watch/namespaces/{namespace}/deployments/{name}",
    ];
    assert_eq!(paths, expected);
    let id = |path: &str, method: &str| document["paths"][path][method]["operationId"].clone();
    assert_eq!(id(expected[9], "get"), "watchAppsV1NamespacedDeployment");
    assert_eq!(id(expected[7], "get"), "watchAppsV1DeploymentListForAllNamespaces");
    assert_eq!(id(expected[3], "delete"), "deleteAppsV1CollectionNamespacedDeployment");
    assert_eq!(id(expected[0], "get"), "getAppsAPIGroup");
}

#[test]
fn v2_is_self_contained() {
    let document = v2::document(&[deployments()]);
    every_reference_resolves(&document, "#/definitions/", &document["definitions"]);
    every_reference_resolves(&document, "#/parameters/", &document["parameters"]);
    let quantity = &document["definitions"]["io.k8s.apimachinery.pkg.api.resource.Quantity"];
    assert_eq!(quantity["type"], "string");
}

#[test]
fn the_protobuf_of_version_2_is_well_formed() {
    let document = json!({"swagger": "2.0", "info": {"title": "t", "version": "v"}, "definitions": {"a": {"type": "string"}}});
    let expected: &[u8] = &[
        0x0a, 3, b'2', b'.', b'0', // swagger
        0x12, 6, 0x0a, 1, b't', 0x12, 1, b'v', // info
        0x42, 0, // paths
        0x4a, 18, 0x0a, 16, 0x0a, 1, b'a', 0x12, 11, 0xb2, 1, 8, 0x0a, 6, b's', b't', b'r', b'i', b'n', b'g',
        0x52, 0, // parameters
    ];
    assert_eq!(gnostic::encode(&document), expected);
    assert!(gnostic::encode(&v2::document(&[deployments()])).len() > 10_000);
}

#[test]
fn extensions_are_block_yaml_in_protobuf() {
    let extension = json!([{"group": "", "kind": "On"}]);
    let encoded = gnostic::encode(&json!({"definitions": {"a": {"x-kinds": extension}}}));
    let text = String::from_utf8_lossy(&encoded);
    assert!(text.contains("- group: \"\"\n  kind: \"On\"\n"), "{text}");
}

#[test]
fn a_custom_resource_is_described_like_any_other() {
    let gvk = GroupVersionKind::new("example.com", "v1", "Boat");
    let schema = json!({"type": "object", "properties": {"spec": {"type": "object", "description": "Wanted.", "properties": {"n": {"type": "integer", "minimum": 1}, "sail": {"type": "string", "enum": ["up", "down"]}}}}});
    let table = Table::custom(&gvk, &schema).expect("the schema compiles");
    let document = v2::document(&[boats(&table)]);
    every_reference_resolves(&document, "#/definitions/", &document["definitions"]);
    let spec = &document["definitions"]["com.example.v1.Boat"]["properties"]["spec"];
    assert_eq!(spec["properties"]["sail"], json!({"type": "string", "enum": ["up", "down"]}));
    let document = v3::group_document(&[boats(&table)]);
    let schemas = &document["components"]["schemas"];
    every_reference_resolves(&document, "#/components/schemas/", schemas);
    let boat = &schemas["com.example.v1.Boat"];
    assert_eq!(boat["properties"]["spec"]["description"], "Wanted.");
    assert_eq!(boat["properties"]["spec"]["properties"]["n"]["minimum"], 1.0);
    for common in ["apiVersion", "kind", "metadata"] {
        assert!(boat["properties"][common]["description"].is_string(), "{common}");
    }
    assert!(schemas.get("com.example.v1.BoatList").is_some());
    let meta = &schemas["io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta"];
    assert!(meta["description"].as_str().is_some_and(|d| !d.is_empty()));
    let patch = &document["paths"]["/apis/example.com/v1/boats/{name}"]["patch"]["requestBody"]["content"];
    assert!(patch.get("application/strategic-merge-patch+json").is_none());
}

#[test]
fn v2_omits_properties_if_unknown_fields_are_preserved() {
    let gvk = GroupVersionKind::new("example.com", "v1", "Boat");
    let described = |schema: &Value| {
        let table = Table::custom(&gvk, schema).expect("the schema compiles");
        v2::document(&[boats(&table)])["definitions"]["com.example.v1.Boat"].clone()
    };
    let preserve = "x-kubernetes-preserve-unknown-fields";
    let all = described(&json!({"type": "object", preserve: true, "properties": {"n": {"type": "integer"}}}));
    assert_eq!((&all["type"], all.get("properties")), (&json!("object"), None));
    assert_eq!(all["x-kubernetes-group-version-kind"][0]["kind"], "Boat");
    let selectable = "x-kubernetes-selectable-fields";
    assert!(described(&json!({"type": "object", preserve: true, selectable: []}))[selectable].is_array());

    let some = described(&json!({"type": "object", "required": ["crew", "n"], "properties": {
        "n": {"type": "integer"},
        "cargo": {"type": "object", preserve: true, "properties": {"n": {"type": "integer"}}},
        "crew": {"type": "object", "nullable": true, "properties": {"n": {"type": "integer"}}}}}));
    assert_eq!(some["properties"]["cargo"], json!({ preserve: true }));
    assert_eq!(some["properties"]["crew"], json!({}));
    assert_eq!(some["required"], json!(["n"]));
    assert!(some["properties"].get("metadata").is_some());
}

#[test]
fn extensions_are_spelled_out_and_a_list_has_its_declared_kind() {
    let selectable = "x-kubernetes-selectable-fields";
    let schema = json!({"type": "object", selectable: [{"fieldPath": "port"}], "properties": {
        "port": {"x-kubernetes-int-or-string": true, "default": 1},
        "inner": {"type": "object", "x-kubernetes-embedded-resource": true, "properties": {"n": {"type": "integer"}}}}});
    let table = Table::custom(&GroupVersionKind::new("example.com", "v1", "Boat"), &schema).unwrap();
    let resources = [ResourceDoc { list_kind: "Fleet", ..boats(&table) }];
    let (old, new) = (v2::document(&resources), v3::group_document(&resources));
    let (old, new) = (&old["definitions"], &new["components"]["schemas"]);
    for schemas in [old, new] {
        let inner = &schemas["com.example.v1.Boat"]["properties"]["inner"];
        assert_eq!(inner["required"], json!(["kind", "apiVersion"]));
        assert!(inner["properties"]["metadata"].is_object());
    }
    assert_eq!(old["com.example.v1.Boat"]["properties"]["port"], json!({"x-kubernetes-int-or-string": true}));
    assert_eq!(new["com.example.v1.Boat"]["properties"]["port"]["anyOf"][1]["type"], "string");
    assert_eq!(new["com.example.v1.Fleet"][selectable], schema[selectable]);
}

#[test]
fn the_operations_of_a_custom_resource_differ_from_built_in_ones_as_upstream() {
    let table =
        Table::custom(&GroupVersionKind::new("example.com", "v1", "Boat"), &json!({"type": "object"}))
            .unwrap();
    let (all, one) = ("/apis/example.com/v1/boats", "/apis/example.com/v1/boats/{name}");
    let (old, new) = (v2::document(&[boats(&table)]), v3::group_document(&[boats(&table)]));
    let (old, new) = (&old["paths"], &new["paths"]);
    assert_eq!(old[all]["post"]["consumes"], json!(["application/json", "application/yaml"]));
    assert!(new[one]["put"]["requestBody"]["content"]["application/yaml"].is_object());
    assert!(new[all]["delete"]["requestBody"].is_null());
    for paths in [old, new] {
        assert!(paths[one]["get"]["parameters"].to_string().contains("resourceVersion"));
        assert!(paths[one]["patch"]["responses"]["201"].is_null());
        assert_eq!(paths[all]["delete"]["parameters"], paths[all]["get"]["parameters"]);
        assert!(paths["/apis/example.com/v1/watch/boats"].is_null());
    }
}
