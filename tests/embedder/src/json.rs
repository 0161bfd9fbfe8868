//! Checks that the features `preserve_order` and `arbitrary_precision` of `serde_json` do not change the API.

use http::Request;
use kube::{Client, client::Body};
use serde_json::{Value, json};

use crate::Result;

const JSON: &str = "application/json";
const APPLY: &str = "application/apply-patch+yaml";
const GAUGES: &str = "/apis/example.com/v1/namespaces/default/gauges";

/// Returns a CRD with a floating-point field and with list map keys that are not in alphabetical order.
pub fn definition() -> Value {
    let spec = json!({"type": "object", "properties": {
        "ratio": {"type": "number", "maximum": 2.5},
        "probes": {
            "type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["zone", "name"],
            "items": {"type": "object", "required": ["zone", "name"],
                "properties": {"zone": {"type": "string"}, "name": {"type": "string"}}},
        },
    }});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "gauges.example.com"},
        "spec": {
            "group": "example.com", "scope": "Namespaced", "names": {"kind": "Gauge", "plural": "gauges"},
            "versions": [{"name": "v1", "served": true, "storage": true,
                "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}}}],
        },
    })
}

pub async fn a_write_without_changes_keeps_the_resource_version(client: Client) -> Result {
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "same"},
        "spec": {"selector": {"z": "1", "a": "2"}, "ports": [{"protocol": "TCP", "port": 80}]}});
    let gauge = gauge("same", json!({"ratio": 0.5, "probes": [{"zone": "z", "name": "n"}]}));
    for (collection, object) in [("/api/v1/namespaces/default/services", service), (GAUGES, gauge)] {
        let path = format!("{collection}/same?fieldManager=test");
        let stored = write(&client, "PATCH", &path, APPLY, &object).await?;
        for (method, media_type, body) in [
            ("PUT", JSON, stored.clone()),
            ("PUT", JSON, reversed(&stored)),
            ("PATCH", "application/merge-patch+json", json!({})),
            ("PATCH", APPLY, reversed(&object)),
        ] {
            assert_eq!(write(&client, method, &path, media_type, &body).await?, stored, "{method} {body}");
        }
    }
    Ok(())
}

/// Members of one cluster can be built with different features, and must store the same bytes.
pub async fn keys_are_stored_in_order(client: Client) -> Result {
    let gauge = gauge("sorted", json!({"ratio": 1, "probes": [{"zone": "z", "name": "n"}]}));
    let stored = write(&client, "POST", GAUGES, JSON, &gauge).await?;
    assert_eq!(stored["spec"].to_string(), r#"{"probes":[{"name":"n","zone":"z"}],"ratio":1}"#);
    let owned = &stored["metadata"]["managedFields"][0]["fieldsV1"]["f:spec"]["f:probes"];
    assert!(owned.get(r#"k:{"name":"n","zone":"z"}"#).is_some(), "{owned}");
    Ok(())
}

pub async fn fractions_are_numbers_in_every_encoding(client: Client) -> Result {
    let valid = gauge("valid", serde_json::from_str(r#"{"ratio": 1.50}"#)?);
    assert_eq!(write(&client, "POST", GAUGES, JSON, &valid).await?["spec"].to_string(), r#"{"ratio":1.5}"#);
    let refusal = write(&client, "POST", GAUGES, JSON, &gauge("large", json!({"ratio": 2.75}))).await;
    let refusal = refusal.expect_err("it exceeds the maximum").to_string();
    assert!(refusal.contains("less than or equal to 2.5"), "{refusal}");

    let definition = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/gauges.example.com";
    for (path, media_type, expected) in [
        (GAUGES, "application/yaml", &b"ratio: 1.5\n"[..]),
        (definition, "application/yaml", &b"maximum: 2.5\n"[..]),
        (definition, "application/vnd.kubernetes.protobuf", &2.5_f64.to_le_bytes()[..]),
    ] {
        let request = Request::get(path).header("accept", media_type).body(Body::empty())?;
        let body = client.send(request).await?.into_body().collect_bytes().await?;
        assert!(body.windows(expected.len()).any(|bytes| bytes == expected), "{media_type}: {body:?}");
    }
    Ok(())
}

/// On a multi-thread runtime, the server handles large requests with `block_in_place`.
pub async fn a_large_object_is_stored(client: Client) -> Result {
    let gauge = gauge("large", json!({"probes": [{"zone": "z", "name": "n".repeat(300_000)}]}));
    assert!(write(&client, "POST", GAUGES, JSON, &gauge).await?["spec"] == gauge["spec"]);
    Ok(())
}

fn gauge(name: &str, spec: Value) -> Value {
    json!({"apiVersion": "example.com/v1", "kind": "Gauge", "metadata": {"name": name}, "spec": spec})
}

async fn write(client: &Client, method: &str, path: &str, media_type: &str, body: &Value) -> Result<Value> {
    let request = Request::builder().method(method).uri(path).header("content-type", media_type);
    Ok(client.request(request.body(serde_json::to_vec(body)?)?).await?)
}

fn reversed(value: &Value) -> Value {
    match value {
        Value::Object(map) => map.iter().rev().map(|(key, value)| (key.clone(), reversed(value))).collect(),
        Value::Array(items) => items.iter().map(reversed).collect(),
        scalar => scalar.clone(),
    }
}
