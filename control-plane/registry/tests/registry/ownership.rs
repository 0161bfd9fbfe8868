//! Field ownership across API versions, admission and creation.

use std::{sync::Arc, time::Duration};

use api::{GroupVersionResource, Status, objects::Target};
use async_trait::async_trait;
use bytes::Bytes;
use registry::{
    PatchBody, WriteOptions,
    outbound::{CallError, Webhooks},
};
use serde_json::{Value, json};

use crate::{
    custom::{boat, boats, definition, definitions},
    support::{World, at, deployment, until, world},
};

async fn apply(world: &World, target: &Target, manager: &str, spec: Value) -> Result<Value, Status> {
    let options = WriteOptions { field_manager: manager.into(), ..WriteOptions::default() };
    let patch =
        PatchBody::Apply { object: json!({"metadata": {"name": target.name}, "spec": spec}), force: false };
    let written = world.registry.patch(&world.caller, target, patch, &options).await?;
    Ok(serde_json::from_slice(&written.json).unwrap())
}

fn owned(object: &Value, manager: &str) -> Value {
    let entries = object["metadata"]["managedFields"].as_array().unwrap();
    entries
        .iter()
        .find(|entry| entry["manager"] == manager)
        .map_or(Value::Null, |entry| entry["fieldsV1"].clone())
}

/// A conversion webhook for which the `cargo.tons` of `v1` is the `cargo.weight` of `v1beta1`.
struct Renaming;

#[async_trait]
impl Webhooks for Renaming {
    async fn call(&self, _: &Value, body: Bytes, _: Duration) -> Result<Bytes, CallError> {
        let mut review: Value = serde_json::from_slice(&body).unwrap();
        let request = review["request"].take();
        let is_new = request["desiredAPIVersion"] == "example.com/v1";
        let (from, to) = if is_new { ("weight", "tons") } else { ("tons", "weight") };
        let mut objects = request["objects"].as_array().unwrap().clone();
        for object in &mut objects {
            object["apiVersion"] = request["desiredAPIVersion"].clone();
            let Some(Value::Object(cargo)) = object.pointer_mut("/spec/cargo") else { continue };
            if let Some(value) = cargo.remove(from) {
                cargo.insert(to.to_owned(), value);
            }
        }
        review["response"] =
            json!({"uid": request["uid"], "convertedObjects": objects, "result": {"status": "Success"}});
        Ok(review.to_string().into())
    }
}

#[tokio::test]
async fn a_renamed_field_keeps_its_owners_across_versions() {
    let world = world().await;
    world.registry.set_webhooks(Arc::new(Renaming));
    let mut defined = definition();
    defined["spec"]["conversion"] = json!({"strategy": "Webhook", "webhook": {
        "clientConfig": {"url": "https://x.io/convert"}, "conversionReviewVersions": ["v1"]}});
    world.define_as(defined).await;
    let (old, new) = (boats("v1beta1", "b"), boats("v1", "b"));
    let with = |cargo: Value| json!({"sail": "gaff", "cargo": cargo});
    let cargo = async |manager: &str, cargo: Value| {
        apply(&world, &new, manager, with(cargo)).await.map(|boat| boat["spec"]["cargo"].clone())
    };
    apply(&world, &old, "me", with(json!({"weight": 1}))).await.unwrap();
    assert_eq!(cargo("you", json!({"tons": 2})).await.unwrap_err().code, 409);
    cargo("you", json!({"tons": 1})).await.unwrap();
    assert_eq!(cargo("you", json!({"kind": "tea"})).await.unwrap(), json!({"kind": "tea", "tons": 1}));
    assert_eq!(cargo("me", json!({})).await.unwrap(), json!({"kind": "tea"}));

    apply(&world, &old, "me", with(json!({"weight": 1}))).await.unwrap();
    let updated = world.merge(&new, json!({"spec": {"cargo": {"tons": 3}}})).await.unwrap();
    assert_eq!(owned(&updated, "me"), json!({"f:spec": {"f:sail": {}}}));
}

#[tokio::test]
async fn the_owner_of_an_autoscalers_cpu_target_owns_its_metrics() {
    let world = world().await;
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
    let spec = json!({"scaleTargetRef": target, "maxReplicas": 2, "targetCPUUtilizationPercentage": 50});
    let object = json!({"metadata": {"name": "h"}, "spec": spec});
    world.create("horizontalpodautoscalers", object).await.unwrap();
    let v2 =
        Target::new(GroupVersionResource::new("autoscaling", "v2", "horizontalpodautoscalers"), "d", "h");
    let cpu = json!({"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 60}});
    let metrics = json!({"metrics": [{"type": "Resource", "resource": cpu}]});
    let refused = apply(&world, &v2, "you", metrics).await.unwrap_err();
    assert!(refused.message.ends_with("autoscaling/v1: .spec.targetCPUUtilizationPercentage"), "{refused}");
}

#[tokio::test]
async fn the_managers_of_a_removed_version_own_nothing() {
    let world = world().await;
    world.define().await;
    apply(&world, &boats("v1beta1", "b"), "me", json!({"sail": "gaff"})).await.unwrap();
    let removal = PatchBody::Json(json!([{"op": "remove", "path": "/spec/versions/1"}]));
    world.patch(&definitions("boats.example.com"), removal).await.unwrap();
    until("the version to be removed", async || world.read(&boats("v1beta1", "b")).await.is_err()).await;
    let boat = apply(&world, &boats("v1", "b"), "you", json!({"sail": "square"})).await.unwrap();
    assert_eq!(owned(&boat, "me"), Value::Null);
}

#[tokio::test]
async fn a_client_does_not_own_what_the_server_changes_in_its_update() {
    let world = world().await;
    let mut set = deployment("web");
    set["kind"] = json!("DaemonSet");
    set["spec"].as_object_mut().unwrap().remove("replicas");
    world.create("daemonsets", set).await.unwrap();
    let patch = PatchBody::Merge(json!({"spec": {"template": {"spec": {"hostname": "h"}}}}));
    let options = WriteOptions { field_manager: "you".into(), ..WriteOptions::default() };
    let written =
        world.registry.patch(&world.caller, &at("daemonsets", "web"), patch, &options).await.unwrap();
    let updated: Value = serde_json::from_slice(&written.json).unwrap();
    assert_eq!(updated["metadata"]["annotations"]["deprecated.daemonset.template.generation"], "2");
    assert_eq!(owned(&updated, "you").get("f:metadata"), None);
}

#[tokio::test]
async fn a_create_keeps_the_supplied_owners_of_absent_fields() {
    let world = world().await;
    let entry = json!({"manager": "me", "operation": "Apply", "apiVersion": "v1", "fieldsType": "FieldsV1",
        "fieldsV1": {"f:data": {"f:absent": {}, "f:present": {}}}});
    let object = json!({"metadata": {"name": "a", "managedFields": [entry]}, "data": {"present": "1"}});
    let created = world.create("configmaps", object).await.unwrap();
    assert_eq!(owned(&created, "me"), json!({"f:data": {"f:absent": {}}}));
}

#[tokio::test]
async fn a_new_node_keeps_its_status_without_an_owner() {
    let world = world().await;
    let node = |name: &str| json!({"metadata": {"name": name, "labels": {"a": "b"}}, "status": {"capacity": {"cpu": "2"}}});
    let options = WriteOptions { field_manager: "me".into(), ..WriteOptions::default() };
    let patch = PatchBody::Apply { object: node("applied"), force: false };
    world.registry.patch(&world.caller, &at("nodes", "applied"), patch, &options).await.unwrap();
    world.registry.create(&world.caller, &at("nodes", ""), node("posted"), &options).await.unwrap();
    for name in ["applied", "posted"] {
        let stored = world.get("nodes", name).await.unwrap();
        assert_eq!(stored["status"]["allocatable"]["cpu"], "2", "{name}");
        assert_eq!(owned(&stored, "me").get("f:status"), None, "{name}");
    }
}

#[tokio::test]
async fn the_first_apply_to_a_subresource_assigns_no_other_fields() {
    let world = world().await;
    for (subresource, root) in [("status", "status"), ("scale", "spec")] {
        let target = at("deployments", subresource);
        world.create("deployments", deployment(subresource)).await.unwrap();
        world.merge(&target, json!({"metadata": {"managedFields": [{}]}})).await.unwrap();
        let options = WriteOptions { field_manager: "me".into(), ..WriteOptions::default() };
        let patch = PatchBody::Apply { object: json!({root: {"replicas": 7}}), force: true };
        world.registry.patch(&world.caller, &target.subresource(subresource), patch, &options).await.unwrap();
        let stored = world.get("deployments", subresource).await.unwrap();
        assert_eq!(stored[root]["replicas"], 7);
        assert!(stored["spec"]["template"].is_object());
        assert_eq!(owned(&stored, "before-first-apply").get("f:spec"), None, "{subresource}");
    }
}

#[tokio::test]
async fn scaling_takes_only_a_count_that_has_an_owner_and_is_not_zero() {
    let world = world().await;
    for (name, is_applied, count, code) in
        [("owned", true, 5, Some(409)), ("zero", true, 0, None), ("unowned", false, 5, None)]
    {
        let (target, spec) = (at("deployments", name), deployment(name)["spec"].take());
        let mut first = spec.clone();
        if !is_applied {
            first.as_object_mut().unwrap().remove("replicas");
        }
        apply(&world, &target, "me", first).await.unwrap();
        let scale = target.clone().subresource("scale");
        world.merge(&scale, json!({"spec": {"replicas": count}})).await.unwrap();
        assert_eq!(world.read(&target).await.unwrap()["spec"]["replicas"], count);
        if !is_applied {
            let refused = apply(&world, &scale, "you", json!({"replicas": 9})).await.unwrap_err();
            assert!(refused.message.contains("before-first-apply"), "{refused}");
        }
        assert_eq!(apply(&world, &target, "me", spec).await.err().map(|why| why.code), code, "{name}");
    }
}

#[tokio::test]
async fn the_managers_of_a_removed_built_in_version_own_nothing() {
    let world = world().await;
    let entry = json!({"manager": "old", "operation": "Apply", "apiVersion": "policy/v1beta1",
        "fieldsType": "FieldsV1", "fieldsV1": {"f:spec": {"f:minAvailable": {}}}});
    let budget = json!({"metadata": {"name": "b", "managedFields": [entry]}, "spec": {"selector": {}}});
    assert!(owned(&world.create("poddisruptionbudgets", budget).await.unwrap(), "old").is_object());
    let applied = apply(&world, &at("poddisruptionbudgets", "b"), "me", json!({"minAvailable": 1})).await;
    assert_eq!(owned(&applied.unwrap(), "old"), Value::Null);
}

#[tokio::test]
async fn kubectl_records_its_whole_manifest_as_last_applied() {
    const NOTE: &str = "kubectl.kubernetes.io/last-applied-configuration";
    let world = world().await;
    let mut object = deployment("web");
    object["metadata"]["annotations"] = json!({NOTE: "{}"});
    world.create("deployments", object).await.unwrap();
    let (status, spec) = (at("deployments", "web").subresource("status"), json!({"replicas": 2}));
    for (manager, expected) in [("another", Value::Null), ("kubectl", spec.clone())] {
        let applied = apply(&world, &status, manager, spec.clone()).await.unwrap();
        let noted: Value = serde_json::from_str(api::meta::annotation(&applied, NOTE).unwrap()).unwrap();
        assert_eq!(noted["spec"], expected, "{manager}");
    }
}

#[tokio::test]
async fn an_apply_is_converted_for_the_managers_of_any_number_of_versions() {
    let world = world().await;
    world.registry.set_webhooks(Arc::new(Renaming));
    let mut defined = definition();
    defined["spec"]["conversion"] = json!({"strategy": "Webhook", "webhook": {
        "clientConfig": {"url": "https://x.io/convert"}, "conversionReviewVersions": ["v1"]}});
    let mut entries = Vec::new();
    for name in (2..36).map(|n| format!("v{n}")) {
        entries
            .push(json!({"manager": name, "operation": "Apply", "apiVersion": format!("example.com/{name}"),
            "fieldsType": "FieldsV1", "fieldsV1": {"f:spec": {"f:absent": {}}}}));
        let mut version = defined["spec"]["versions"][1].clone();
        version["name"] = name.into();
        defined["spec"]["versions"].as_array_mut().unwrap().push(version);
    }
    world.define_as(defined).await;
    let mut object = boat("b", json!({"sail": "gaff"}));
    object["metadata"]["managedFields"] = entries.into();
    world.create_at(&boats("v1", ""), object).await.unwrap();
    let applied = apply(&world, &boats("v1", "b"), "me", json!({"replicas": 1})).await.unwrap();
    assert!(owned(&applied, "v35").is_object());
}
