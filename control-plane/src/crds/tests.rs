//! Tests of rolling CRD upgrades, covering both the planning logic and running servers.

use api::{
    GroupVersionResource,
    objects::{ListOptions, Objects as _, PatchType, Target, WriteOptions},
};
use serde_json::{Value, json};

use super::{
    Crd, Installer,
    plan::{self, Membership, Refusal},
};
use crate::ControlPlane;

const SPEC: &str = "/spec/versions/0/schema/openAPIV3Schema/properties/spec";

/// Builds a CRD with one version (v1, v2, ...) per set of `spec` fields. The last version is the storage
/// version.
fn manifest(fields: &[Value]) -> Value {
    let version = |(at, properties): (usize, &Value)| {
        let schema =
            json!({"type": "object", "properties": {"spec": {"type": "object", "properties": properties}}});
        json!({"name": format!("v{}", at + 1), "served": true, "storage": at + 1 == fields.len(),
            "schema": {"openAPIV3Schema": schema}})
    };
    let versions: Vec<Value> = fields.iter().enumerate().map(version).collect();
    json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "tenants.example.com"},
        "spec": {"group": "example.com", "scope": "Cluster", "names": {"plural": "tenants", "kind": "Tenant"},
            "versions": versions}})
}

fn release(fields: Value) -> Crd {
    manifest(&[fields]).into()
}

fn old() -> Crd {
    release(json!({"size": {"type": "integer"}}))
}

/// Returns the next release's CRD, which adds the field `tier` and a v2 that renames `size` to `replicas`.
fn canary() -> Crd {
    let fields =
        ["size", "replicas"].map(|name| json!({name: {"type": "integer"}, "tier": {"type": "string"}}));
    Crd::new(manifest(&fields)).conversion(|object, _, to| {
        let (old, new) = if to == "v2" { ("size", "replicas") } else { ("replicas", "size") };
        let value = object["spec"].as_object_mut().and_then(|spec| spec.remove(old)).ok_or("no count")?;
        object["spec"][new] = value;
        Ok(())
    })
}

/// Simulates the start of member `a` or `b` of a two-member cluster with the given CRD.
fn start(stored: &mut Value, member: &str, crd: Crd) -> Result<(), Refusal> {
    let members = Membership { own: member.to_owned(), all: Some(["a", "b"].map(str::to_owned).into()) };
    *stored = plan::update(&crd.build().unwrap(), stored, &members)?;
    Ok(())
}

fn created(crd: Crd) -> Value {
    plan::create(&crd.build().unwrap(), "a")
}

fn fields(stored: &Value) -> &Value {
    &stored.pointer(SPEC).unwrap()["properties"]
}

#[test]
fn the_storage_version_changes_only_when_all_members_agree() {
    let mut stored = created(old());
    for (member, crd, expected) in
        [("a", canary(), "v1"), ("a", old(), "v1"), ("b", canary(), "v1"), ("a", canary(), "v2")]
    {
        start(&mut stored, member, crd).unwrap();
        assert_eq!(plan::storage_version(&stored), expected);
        assert_eq!(plan::versions(&stored).count(), 2);
    }
    stored["status"] = json!({"storedVersions": ["v1", "v2"]});
    assert!(matches!(start(&mut stored, "a", old()), Err(Refusal::UnknownStoredVersion(_))));
}

#[test]
fn a_rollback_without_conversion_keeps_the_new_storage_version() {
    let mut stored = created(manifest(&[json!({}), json!({})]).into());
    stored["status"] = json!({"storedVersions": ["v1", "v2"]});
    start(&mut stored, "a", old()).unwrap();
    start(&mut stored, "b", old()).unwrap();
    assert_eq!(plan::storage_version(&stored), "v2");
}

#[test]
fn a_field_is_removed_only_when_all_members_request_it() {
    let ports = |fields: Value| json!({"ports": {"type": "array", "items": {"type": "object", "properties": fields}}});
    let (with, without) = (ports(json!({"name": {"type": "string"}})), ports(json!({})));
    let mut stored = created(release(with.clone()));
    let omitting = release(without.clone());
    let removing = omitting.clone().remove_field("v1", "spec.ports.*.name");
    for (member, crd, expected) in [
        ("a", &omitting, &with),
        ("b", &omitting, &with),
        ("a", &removing, &with),
        ("b", &removing, &without),
    ] {
        start(&mut stored, member, crd.clone()).unwrap();
        assert_eq!(fields(&stored), expected);
    }
}

#[test]
fn validation_changes_when_all_members_agree_and_one_old_member_does_not_revert_it() {
    let limited = |maximum: u32| release(json!({"size": {"type": "integer", "maximum": maximum}}));
    let mut stored = created(limited(5));
    for (member, maximum, expected) in [("a", 9, 5), ("b", 9, 9), ("a", 5, 9)] {
        start(&mut stored, member, limited(maximum)).unwrap();
        assert_eq!(fields(&stored)["size"]["maximum"], expected);
    }
}

#[test]
fn a_canary_does_not_prune_free_form_data() {
    let free = json!({"config": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let mut typed = free.clone();
    typed["config"]["properties"] = json!({"tls": {"type": "object"}});
    let mut stored = created(release(free.clone()));
    for (member, expected) in [("a", &free), ("b", &typed)] {
        start(&mut stored, member, release(typed.clone())).unwrap();
        assert_eq!(fields(&stored), expected);
    }
}

#[test]
fn a_change_of_type_is_refused() {
    let refusal = start(&mut created(old()), "a", release(json!({"size": {"type": "string"}}))).unwrap_err();
    assert!(
        refusal.to_string().contains("v1.spec.size cannot change between integer and string"),
        "{refusal}"
    );
}

fn tenant(version: &str) -> Target {
    Target::new(GroupVersionResource::new("example.com", version, "tenants"), "", "a")
}

fn body(spec: Value) -> bytes::Bytes {
    json!({"metadata": {"name": "a"}, "spec": spec}).to_string().into()
}

fn spec(body: &[u8]) -> Value {
    serde_json::from_slice::<Value>(body).unwrap()["spec"].take()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_member_keeps_a_new_field_and_serves_no_version_that_it_cannot_convert() {
    let server = ControlPlane::builder().in_memory().generic().crd(old()).start().await.unwrap();
    let (objects, options) = (server.objects(), WriteOptions::default());
    let other = |crd: Crd| Installer {
        definitions: vec![crd.build().unwrap()],
        server_name: "other".to_owned(),
        store: None,
    };
    other(canary()).run(&objects).await.unwrap();
    objects.create(&tenant("v1"), body(json!({"size": 1, "tier": "gold"})), &options).await.unwrap();
    other(old()).run(&objects).await.unwrap();
    let patched =
        objects.patch(&tenant("v1"), PatchType::Merge, body(json!({"size": 2})), &options).await.unwrap();
    assert_eq!(spec(&patched), json!({"size": 2, "tier": "gold"}));
    assert_eq!(objects.get(&tenant("v2")).await.unwrap_err().code, 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_function_converts_writes_and_reads() {
    let server = ControlPlane::builder().in_memory().generic().crd(canary()).start().await.unwrap();
    let (objects, options) = (server.objects(), WriteOptions::default());
    let refused = objects.create(&tenant("v1"), body(json!({})), &options).await.unwrap_err();
    assert!(refused.message.contains("from v1 to v2: no count"), "{refused}");
    objects.create(&tenant("v1"), body(json!({"size": 3})), &options).await.unwrap();
    assert_eq!(spec(&objects.get(&tenant("v2")).await.unwrap()), json!({"replicas": 3}));
    let listed = objects.list(&tenant("v1").scope, &ListOptions::default()).await.unwrap();
    assert_eq!(spec(&listed.items[0]), json!({"size": 3}));
}
