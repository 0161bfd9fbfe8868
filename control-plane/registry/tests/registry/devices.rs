//! Tests for the dynamic resource allocation kinds.

use api::{GroupVersionResource, Status, objects::Target};
use registry::{Caller, ListOptions};
use serde_json::{Value, json};

use crate::support::{World, at, names, world};

fn target(plural: &str, name: &str) -> Target {
    let namespace = if plural.starts_with("resourceclaim") { "d" } else { "" };
    Target::new(GroupVersionResource::new("resource.k8s.io", "v1", plural), namespace, name)
}

async fn create(world: &World, plural: &str, name: &str, spec: Value) -> Result<Value, Status> {
    world.create_at(&target(plural, ""), json!({"metadata": {"name": name}, "spec": spec})).await
}

async fn status(world: &World, status: Value) -> Result<Value, Status> {
    let patch = json!({"status": status});
    world.merge(&target("resourceclaims", "c").subresource("status"), patch).await
}

fn requesting(exactly: Value) -> Value {
    json!({"devices": {"requests": [{"name": "gpu", "exactly": exactly}]}})
}

fn slice(node: &str, devices: Value) -> Value {
    json!({"driver": "gpu.example.com", "nodeName": node, "devices": devices,
        "pool": {"name": node, "generation": 1, "resourceSliceCount": 1}})
}

fn allocation(request: &str, device: &str) -> Value {
    json!({"devices": {"results": [{"request": request, "driver": "gpu.example.com", "pool": "n", "device": device}]}})
}

#[track_caller]
fn refused(outcome: Result<Value, Status>, part: &str) {
    let why = outcome.unwrap_err();
    assert!(why.code == 422 && why.message.contains(part), "{part}: {why}");
}

#[tokio::test]
async fn unallocatable_specs_are_rejected() {
    let world = world().await;
    let selecting = |text: &str| json!({"selectors": [{"cel": {"expression": text}}]});
    let mut constrained = requesting(json!({"deviceClassName": "gpu"}));
    constrained["devices"]["constraints"] = json!([{"requests": ["nic"], "matchAttribute": "numa"}]);
    let mut nowhere = slice("n", json!([]));
    nowhere["allNodes"] = json!(true);
    for (plural, spec, part) in [
        ("deviceclasses", selecting("device.drivr == ''"), "spec.selectors[0].cel.expression: Invalid value"),
        ("resourceclaims", json!({"devices": {"requests": [{"name": "a"}]}}), "exactly one of `exactly` or"),
        (
            "resourceclaims",
            requesting(json!({"deviceClassName": "gpu", "count": -1})),
            "must be greater than zero",
        ),
        ("resourceclaims", constrained.clone(), "constraints[0].requests[0]: Invalid value: \"nic\""),
        ("resourceclaims", constrained, "a fully qualified name must be a domain and a name"),
        (
            "resourceclaimtemplates",
            json!({"spec": requesting(json!({"deviceClassName": "gpu", "allocationMode": "All", "count": 2}))}),
            "spec.spec.devices.requests[0].exactly.count",
        ),
        ("resourceslices", nowhere, "but multiple fields are set"),
        (
            "resourceslices",
            slice("n", json!([{"name": "a"}, {"name": "a"}])),
            "spec.devices[1]: Duplicate value",
        ),
        (
            "resourceslices",
            slice("n", json!([{"name": "a", "attributes": {"v": {"version": "1"}}}])),
            "semver.org",
        ),
    ] {
        refused(create(&world, plural, "x", spec).await, part);
    }
    create(&world, "deviceclasses", "gpu", selecting("device.driver == 'gpu.example.com'")).await.unwrap();
}

#[tokio::test]
async fn the_slices_of_a_node_can_be_selected_and_stay_with_it() {
    let world = world().await;
    for node in ["m", "n"] {
        let devices = json!([{"name": "a", "attributes": {"example.com/numa": {"int": 0}}, "capacity": {"memory": {"value": "1Gi"}}}]);
        create(&world, "resourceslices", node, slice(node, devices)).await.unwrap();
    }
    let options = ListOptions {
        field_selector: "spec.nodeName=n,spec.driver=gpu.example.com".into(),
        ..ListOptions::default()
    };
    let listed = world.registry.list(&target("resourceslices", "").scope, &options).await.unwrap();
    assert_eq!(names(&listed), ["n"]);
    let moved = json!({"spec": {"nodeName": "m"}});
    refused(world.merge(&target("resourceslices", "n"), moved).await, "field is immutable");
    let tainted =
        json!({"spec": {"devices": [{"name": "a", "taints": [{"key": "hot", "effect": "NoExecute"}]}]}});
    let tainted = world.merge(&target("resourceslices", "n"), tainted).await.unwrap();
    assert!(tainted["spec"]["devices"][0]["taints"][0]["timeAdded"].is_string(), "{tainted}");
}

#[tokio::test]
async fn a_claim_keeps_its_allocation_until_released() {
    let world = world().await;
    create(&world, "resourceclaims", "c", requesting(json!({"deviceClassName": "gpu"}))).await.unwrap();
    let pod = json!([{"resource": "pods", "name": "p", "uid": "u"}]);
    refused(
        status(&world, json!({"reservedFor": pod})).await,
        "may not be specified when `allocated` is not set",
    );
    refused(
        status(&world, json!({"allocation": allocation("nic", "a")})).await,
        "must be the name of a request",
    );
    status(&world, json!({"allocation": allocation("gpu", "a"), "reservedFor": pod})).await.unwrap();
    refused(status(&world, json!({"allocation": allocation("gpu", "b")})).await, "field is immutable");
    let reported =
        |device: &str| json!({"devices": [{"driver": "gpu.example.com", "pool": "n", "device": device}]});
    refused(status(&world, reported("b")).await, "must be an allocated device in the claim");
    status(&world, reported("a")).await.unwrap();
    let freed = status(&world, json!({"allocation": null, "reservedFor": null})).await.unwrap();
    assert!(freed["status"]["devices"].is_null(), "{freed}");
}

#[tokio::test]
async fn status_write_permission_does_not_permit_allocation() {
    let mut world = world().await;
    create(&world, "resourceclaims", "c", requesting(json!({"deviceClassName": "gpu"}))).await.unwrap();
    status(&world, json!({"allocation": allocation("gpu", "a")})).await.unwrap();
    world.caller = Caller { user: "driver".into(), ..Caller::default() };
    for allocation in [json!(null), allocation("gpu", "b")] {
        refused(status(&world, json!({"allocation": allocation})).await, "resourceclaims/binding");
    }
    let reported = json!({"devices": [{"driver": "gpu.example.com", "pool": "n", "device": "a"}]});
    refused(status(&world, reported).await, "resourceclaims/driver");
}

#[tokio::test]
async fn an_empty_allocation_needs_the_binding_permission() {
    let mut world = world().await;
    create(&world, "resourceclaims", "c", requesting(json!({"deviceClassName": "gpu"}))).await.unwrap();
    world.caller = Caller { user: "driver".into(), ..Caller::default() };
    refused(
        status(&world, json!({"allocation": {}})).await,
        "status.allocation: Forbidden: changing status.allocation or status.reservedFor requires resource=\"resourceclaims/binding\"",
    );
}

#[tokio::test]
async fn admin_access_needs_a_label_on_the_namespace() {
    let world = world().await;
    let spec = requesting(json!({"deviceClassName": "gpu", "adminAccess": true}));
    let part = "admin access to devices requires";
    refused(create(&world, "resourceclaims", "c", spec.clone()).await, part);
    refused(create(&world, "resourceclaimtemplates", "c", json!({"spec": spec})).await, part);
    let label = json!({"metadata": {"labels": {"resource.kubernetes.io/admin-access": "true"}}});
    world.merge(&at("namespaces", "d"), label).await.unwrap();
    create(&world, "resourceclaims", "c", spec).await.unwrap();
}

#[tokio::test]
async fn a_taint_timestamp_is_reset_when_its_effect_changes() {
    let world = crate::support::world().await;
    let at = |name: &str| target("devicetaintrules", name);
    let long_ago = "2020-01-01T00:00:00Z";
    let rule = json!({"metadata": {"name": "r"}, "spec": {"taint": {"key": "hot", "effect": "None", "timeAdded": long_ago}}});
    world.create_at(&at(""), rule).await.unwrap();
    let change =
        async |taint: serde_json::Value| world.merge(&at("r"), json!({"spec": {"taint": taint}})).await;
    assert_eq!(change(json!({"effect": "Sometimes"})).await.unwrap_err().code, 422);
    assert_eq!(change(json!({"value": "very"})).await.unwrap()["spec"]["taint"]["timeAdded"], long_ago);
    let evicting = change(json!({"effect": "NoExecute"})).await.unwrap();
    assert!(evicting["spec"]["taint"]["timeAdded"].as_str().unwrap() > long_ago);
}
