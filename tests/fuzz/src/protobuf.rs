//! Request bodies in Kubernetes' protobuf encoding.

use api::GroupVersionKind;
use api::protobuf::{Encoder, decode};
use api::schema::{Table, check};
use serde_json::{Value, json};

/// An accepted object must round-trip. Otherwise it would break every list that contains it.
pub fn run(input: &[u8]) {
    let table = Table::builtin();
    let Ok(mut object) = decode(table, &GroupVersionKind::new("", "v1", "Pod"), input) else { return };
    let kind = kind_of(&object);
    let ty = table.kind(&kind).expect("only known kinds are decoded");
    if check(table, ty, &mut object, true).is_err() {
        return;
    }
    let mut again = decode(table, &kind, &encode(&kind, &object)).expect("what we encode can be decoded");
    check(table, ty, &mut again, true).expect("it is still well typed");
    assert_eq!(again["metadata"]["name"], object["metadata"]["name"]);
}

/// Objects that have times, quantities, bytes, int-or-strings, raw JSON and unions.
pub fn seeds() -> Vec<Vec<u8>> {
    let metadata = json!({"name": "a", "labels": {"k": "v"}, "creationTimestamp": "2026-01-02T03:04:05Z"});
    let container = json!({
        "name": "c", "args": ["x"], "resources": {"limits": {"cpu": "100m"}},
        "readinessProbe": {"tcpSocket": {"port": "http"}, "periodSeconds": 3},
    });
    let schema = json!({
        "type": "object", "default": {"a": [1]}, "additionalProperties": true,
        "properties": {"a": {"type": "array", "items": {"type": "number", "maximum": 1.5}}},
    });
    let objects = [
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": {"k": "AAEC"}}),
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata,
            "spec": {"containers": [container], "securityContext": {"supplementalGroups": [1, 2]}}}),
        json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata,
            "spec": {"renewTime": "2026-01-02T03:04:05.000006Z"}}),
        json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": metadata,
            "spec": {"versions": [{"name": "v1", "schema": {"openAPIV3Schema": schema}}]}}),
    ];
    objects.iter().map(|object| encode(&kind_of(object), object)).collect()
}

fn kind_of(object: &Value) -> GroupVersionKind {
    let text = |name: &str| object[name].as_str().unwrap_or_default();
    GroupVersionKind::from_api_version(text("apiVersion"), text("kind"))
}

fn encode(kind: &GroupVersionKind, object: &Value) -> Vec<u8> {
    let encoder = Encoder::new(kind).expect("the kind is built in");
    encoder.body(object.to_string().as_bytes()).expect("a checked object can be encoded")
}
