//! Round-trip tests and byte-level comparisons with upstream's encoding.

use serde_json::{Value, json};

use super::wire::{Malformed, Reader, Wire, Writer};
use super::{DecodeError, EncodeError, Encoder, decode, list_envelope, watch_event};
use crate::GroupVersionKind;
use crate::schema::{Table, check};

fn gvk(api_version: &str, kind: &str) -> GroupVersionKind {
    GroupVersionKind::from_api_version(api_version, kind)
}

fn encode(gvk: &GroupVersionKind, object: &Value) -> Vec<u8> {
    Encoder::new(gvk).expect("a built-in kind").body(object.to_string().as_bytes()).expect("well typed")
}

/// Encodes, decodes and canonicalizes an object.
fn round_trip(object: &Value) -> Value {
    let table = Table::builtin();
    let text = |key: &str| object[key].as_str().expect("a kind").to_owned();
    let gvk = gvk(&text("apiVersion"), &text("kind"));
    let bytes = encode(&gvk, object);
    let mut back = decode(table, &gvk, &bytes).expect("what we wrote");
    assert_eq!(encode(&gvk, &back), bytes, "encoding is stable");
    let ty = table.kind(&gvk).expect("a built-in kind");
    check(table, ty, &mut back, true).expect("well typed");
    back
}

#[test]
fn a_config_map_is_written_byte_for_byte() {
    let object =
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": {"k": "v"}});
    let raw: &[u8] = &[
        0x12, 6, 0x0a, 1, b'k', 0x12, 1, b'v', // data
        0x0a, 3, 0x0a, 1, b'a', // metadata: name
    ];
    let expected = [
        b"k8s\0".as_slice(),
        b"\x0a\x0f\x0a\x02v1\x12\x09ConfigMap", // type
        &[0x12, 13],
        raw,
        &[0x1a, 0, 0x22, 0], // encoding, content type
    ]
    .concat();
    assert_eq!(encode(&gvk("v1", "ConfigMap"), &object), expected);
}

#[test]
fn long_messages_have_long_lengths() {
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": {"k": "v".repeat(20_000)}});
    assert_eq!(round_trip(&object), object);
}

#[test]
fn a_list_is_a_frame_around_its_items() {
    let maps = ["a", "b"].map(|name| json!({"metadata": {"name": name}}));
    let encoder = Encoder::new(&gvk("v1", "ConfigMap")).expect("a built-in kind");
    let mut items = Writer::default();
    for map in &maps {
        encoder.item(&mut items, map.to_string().as_bytes()).expect("well typed");
    }
    let metadata = json!({"resourceVersion": "7", "remainingItemCount": 3});
    let (head, tail) = list_envelope("v1", "ConfigMapList", &metadata, items.len()).expect("well typed");
    let list = gvk("v1", "ConfigMapList");
    let back = decode(Table::builtin(), &list, &[&head, items.finish().as_slice(), tail].concat());
    assert_eq!(
        back,
        Ok(json!({"apiVersion": "v1", "kind": "ConfigMapList", "metadata": metadata, "items": maps}))
    );
}

#[test]
fn partial_metadata_is_the_metadata_of_any_kind() {
    let boat = r#"{"apiVersion":"example.com/v1","kind":"Boat","metadata":{"name":"a"},"spec":{"metadata":{"name":"b"}}}"#;
    let body = Encoder::partial("v1").body(boat.as_bytes()).expect("an object");
    let expected = [
        b"k8s\0".as_slice(),
        b"\x0a\x27\x0a\x0emeta.k8s.io/v1\x12\x15PartialObjectMetadata", // type
        &[0x12, 5, 0x0a, 3, 0x0a, 1, b'a'],
        &[0x1a, 0, 0x22, 0],
    ];
    assert_eq!(body, expected.concat());
}

#[test]
fn objects_round_trip() {
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {
            "name": "p", "labels": {"a": "b"}, "creationTimestamp": "2026-01-02T03:04:05Z", "generation": 7,
            "managedFields": [{"manager": "m", "fieldsV1": {"f:spec": {}}, "time": "2026-01-02T03:04:05Z"}],
        },
        "spec": {
            "terminationGracePeriodSeconds": 0, "hostNetwork": true, "automountServiceAccountToken": false,
            "securityContext": {"supplementalGroups": [1, 2, -3], "runAsUser": 0},
            "containers": [{
                "name": "c", "args": ["", "x"],
                "resources": {"limits": {"cpu": "500m", "memory": "1Gi"}},
                "livenessProbe": {"httpGet": {"port": "http", "path": "/"}, "periodSeconds": 3},
                "readinessProbe": {"tcpSocket": {"port": 80}},
            }],
            "volumes": [
                {"name": "v", "configMap": {"name": "m", "defaultMode": 420}},
                {"name": "e", "emptyDir": {}},
            ],
        },
        "status": {},
    });
    let mut back = round_trip(&pod);
    // Empty non-pointer structs are encoded, so they appear in the decoded object.
    back["spec"]["containers"][0].as_object_mut().expect("an object").retain(|_, v| *v != json!({}));
    assert_eq!(back, pod);
}

#[test]
fn bytes_micro_times_and_raw_json_round_trip() {
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s"}, "data": {"k": "AAEC", "e": ""}});
    assert_eq!(round_trip(&secret), secret);
    let lease = json!({
        "apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": "l"},
        "spec": {"holderIdentity": "", "renewTime": "2026-01-02T03:04:05.000006Z", "leaseDurationSeconds": 40},
    });
    assert_eq!(round_trip(&lease), lease);
    let revision = json!({
        "apiVersion": "apps/v1", "kind": "ControllerRevision", "metadata": {"name": "r"}, "revision": 3,
        "data": {"spec": {"x": null}},
    });
    assert_eq!(round_trip(&revision), revision);
}

#[test]
fn schemas_with_unions_round_trip() {
    let definition = json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": "b.example.com"},
        "spec": {
            "group": "example.com", "scope": "Cluster", "names": {"plural": "b", "kind": "B"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {
                "type": "object", "additionalProperties": {"type": "string"},
                "properties": {
                    "a": {"type": "array", "items": {"type": "integer", "minimum": 0.0, "default": 5}},
                    "b": {"type": "object", "additionalProperties": false},
                },
            }}}],
        },
    });
    let back = round_trip(&definition);
    assert_eq!(back["spec"]["versions"], definition["spec"]["versions"]);
}

#[test]
fn lists_inside_maps_round_trip() {
    let review = json!({
        "apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview", "metadata": {},
        "spec": {"user": "u", "extra": {"scopes": ["a", "b"]}}, "status": {"allowed": false},
    });
    assert_eq!(round_trip(&review), review);
}

#[test]
fn unrecognized_bodies_are_rejected() {
    let table = Table::builtin();
    let pod = gvk("v1", "Pod");
    assert_eq!(decode(table, &pod, b"{}"), Err(DecodeError::NoMagic));
    assert_eq!(decode(table, &pod, b"k8s\0\x0a\x7f"), Err(DecodeError::Malformed(Malformed)));
    let boat = gvk("example.com/v1", "Boat");
    assert_eq!(Encoder::new(&boat).err(), Some(EncodeError::NoForm(boat.clone())));
    assert_eq!(decode(table, &boat, b"k8s\0"), Err(DecodeError::UnknownKind(boat)));
}

#[test]
fn truncation_and_noise_never_panic() {
    let object = json!({"apiVersion": "v1", "kind": "Service", "spec": {"ports": [{"port": 80, "targetPort": "http"}]}});
    let service = gvk("v1", "Service");
    let bytes = encode(&service, &object);
    for at in 0..bytes.len() {
        let _outcome = decode(Table::builtin(), &service, &bytes[..at]);
        let mut noisy = bytes.clone();
        noisy[at] = noisy[at].wrapping_add(0x35);
        let _outcome = decode(Table::builtin(), &service, &noisy);
    }
}

#[test]
fn numbers_on_the_wire_keep_their_sign() {
    let mut out = Writer::default();
    out.integer(1, -1_i64 as u64);
    let bytes = out.finish();
    assert_eq!(bytes.len(), 11);
    assert_eq!(Reader::new(&bytes).next_field(), Ok(Some((1, Wire::Varint(u64::MAX)))));
    assert_eq!(
        Reader::new(&[0x08, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x02]).next_field(),
        Err(Malformed)
    );
}

#[test]
fn events_are_framed_with_their_length() {
    let frame = watch_event("ADDED", b"k8s\0");
    let length = u32::from_be_bytes([frame[0], frame[1], frame[2], frame[3]]) as usize;
    assert_eq!(length, frame.len() - 4);
    assert_eq!(frame[4..], *b"\x0a\x05ADDED\x12\x06\x0a\x04k8s\0");
}

#[test]
fn raw_json_fields_share_the_object_limit() {
    let pod = gvk("v1", "Pod");
    let entry = json!({"fieldsV1": {"a": vec![json!({"": 0}); crate::schema::DOCUMENT_OBJECTS_MAX / 2]}});
    let body = encode(&pod, &json!({"metadata": {"managedFields": [entry, entry]}}));
    assert_eq!(decode(Table::builtin(), &pod, &body).err(), Some(DecodeError::TooManyObjects));
}
