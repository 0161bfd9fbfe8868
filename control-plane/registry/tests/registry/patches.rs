//! Patches and server-side apply.

use api::{Reason, objects::Target};
use registry::{PatchBody, WriteOptions};
use serde_json::{Value, json};

use crate::support::{World, at, config_map, deployment, pod, world};

#[tokio::test]
async fn a_strategic_patch_changes_one_container_and_counts_a_generation() {
    let world = world().await;
    world.create("deployments", deployment("web")).await.unwrap();
    let patch =
        json!({"spec": {"template": {"spec": {"containers": [{"name": "web", "image": "nginx:2.0"}]}}}});
    let patched = world.patch(&at("deployments", "web"), PatchBody::Strategic(patch)).await.unwrap();
    let containers = &patched["spec"]["template"]["spec"]["containers"];
    assert_eq!((&containers[0]["image"], &containers[1]["image"]), (&json!("nginx:2.0"), &json!("side:1")));
    assert_eq!(patched["metadata"]["generation"], 2);
}

#[tokio::test]
async fn concurrent_patches_are_all_applied() {
    let world = world().await;
    world.create("configmaps", config_map("a", json!({}))).await.unwrap();
    let target = at("configmaps", "a");
    let patches = (0..20).map(|n| world.merge(&target, json!({"data": {format!("k{n}"): "v"}})));
    let results = futures::future::join_all(patches).await;
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    assert_eq!(world.get("configmaps", "a").await.unwrap()["data"].as_object().unwrap().len(), 21);
}

#[tokio::test]
async fn a_patch_that_names_a_stale_resource_version_is_a_conflict() {
    let world = world().await;
    let first = world.create("configmaps", config_map("a", json!({}))).await.unwrap();
    world.merge(&at("configmaps", "a"), json!({"data": {"k": "2"}})).await.unwrap();
    let stale =
        json!({"metadata": {"resourceVersion": first["metadata"]["resourceVersion"]}, "data": {"k": "3"}});
    assert_eq!(world.merge(&at("configmaps", "a"), stale).await.unwrap_err().reason, Some(Reason::Conflict));
}

#[tokio::test]
async fn a_json_patch_finds_the_fields_that_are_never_left_out() {
    let world = world().await;
    world.create("deployments", deployment("web")).await.unwrap();
    let patch = json!([{"op": "add", "path": "/status/replicas", "value": 2}]);
    let status = at("deployments", "web").subresource("status");
    let patched = world.patch(&status, PatchBody::Json(patch)).await.unwrap();
    assert_eq!(patched["status"]["replicas"], 2);
}

async fn apply(
    world: &World,
    manager: &str,
    object: Value,
    force: bool,
) -> Result<(Value, bool), api::Status> {
    let options = WriteOptions { field_manager: manager.into(), ..World::strict() };
    let target = at("configmaps", "a");
    let written =
        world.registry.patch(&world.caller, &target, PatchBody::Apply { object, force }, &options).await?;
    Ok((serde_json::from_slice(&written.json).unwrap(), written.created))
}

#[tokio::test]
async fn an_apply_to_a_subresource_records_its_owner_in_the_parent() {
    let world = world().await;
    let apply = async |manager: &str, subresource: &str, object: Value, force: bool| {
        let target = at("deployments", "web").subresource(subresource);
        let options = WriteOptions { field_manager: manager.into(), ..WriteOptions::default() };
        let patch = PatchBody::Apply { object, force };
        world
            .registry
            .patch(&world.caller, &target, patch, &options)
            .await
            .map(drop)
            .map_err(|why| why.message)
    };
    let scale = |replicas: u8| json!({"apiVersion": "autoscaling/v1", "kind": "Scale", "metadata": {"name": "web"}, "spec": {"replicas": replicas}});
    let conflict =
        |owner: &str| Err(format!("Apply failed with 1 conflict: conflict with {owner}: .spec.replicas"));
    let mut web = deployment("web");
    web["spec"]["replicas"] = 1.into();
    apply("pipeline", "", web.clone(), false).await.unwrap();
    assert_eq!(apply("scaler", "scale", scale(2), false).await, conflict(r#""pipeline""#));
    apply("scaler", "scale", scale(2), true).await.unwrap();
    apply("scaler", "scale", scale(3), false).await.unwrap();
    assert_eq!(apply("pipeline", "", web, false).await, conflict(r#""scaler" with subresource "scale""#));

    let status = json!({"apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"name": "web", "labels": {"ignored": "a"}}, "status": {"replicas": 3}});
    apply("reporter", "status", status, false).await.unwrap();
    let stored = world.get("deployments", "web").await.unwrap();
    assert_eq!((&stored["spec"]["replicas"], &stored["status"]["replicas"]), (&json!(3), &json!(3)));
    assert!(stored.to_string().contains("reporter") && !stored.to_string().contains("ignored"), "{stored}");
}

#[tokio::test]
async fn an_apply_with_a_uid_does_not_recreate_a_deleted_object() {
    let world = world().await;
    let created = world.create("configmaps", config_map("a", json!({}))).await.unwrap();
    let metadata = json!({"name": "a", "uid": created["metadata"]["uid"]});
    let wanted = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata});
    apply(&world, "one", wanted.clone(), true).await.unwrap();
    world.delete("configmaps", "a", Value::Null).await.unwrap();
    assert_eq!(apply(&world, "one", wanted, true).await.unwrap_err().reason, Some(Reason::Conflict));
}

#[tokio::test]
async fn an_apply_creates_owns_and_conflicts() {
    let world = world().await;
    let wanted = |value: &str| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": {"k": value}});
    let (first, created) = apply(&world, "one", wanted("1"), false).await.unwrap();
    assert!(created);
    assert_eq!(first["metadata"]["managedFields"][0]["operation"], "Apply");
    let revision = world.kv.revision();
    let (_, created) = apply(&world, "one", wanted("1"), false).await.unwrap();
    assert!(!created);
    assert_eq!(world.kv.revision(), revision, "applying the same again writes nothing");
    let refused = apply(&world, "two", wanted("2"), false).await.unwrap_err();
    assert_eq!(refused.reason, Some(Reason::Conflict));
    let (taken, _) = apply(&world, "two", wanted("2"), true).await.unwrap();
    assert_eq!(taken["data"]["k"], "2");
    let patch = PatchBody::Apply { object: wanted("3"), force: true };
    assert_eq!(world.patch_as(&world.caller, &at("configmaps", "a"), patch).await.unwrap_err().code, 422);
}

#[tokio::test]
async fn alternating_unchanged_applies_cause_no_writes() {
    let world = world().await;
    let wanted = |key: &str| {
        let data = json!({ (key): "v" });
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": data})
    };
    apply(&world, "one", wanted("x"), false).await.unwrap();
    apply(&world, "two", wanted("y"), false).await.unwrap();
    let revision = world.kv.revision();
    for _ in 0..2 {
        apply(&world, "one", wanted("x"), false).await.unwrap();
        apply(&world, "two", wanted("y"), false).await.unwrap();
    }
    assert_eq!(world.kv.revision(), revision);
}

#[tokio::test]
async fn kubectl_migrates_client_side_applied_fields() {
    let world = world().await;
    let applied = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": {"k": "1", "l": "1"}});
    let mut first = applied.clone();
    first["metadata"]["annotations"] =
        json!({"kubectl.kubernetes.io/last-applied-configuration": applied.to_string()});
    let options = WriteOptions { field_manager: "kubectl-client-side-apply".into(), ..World::strict() };
    world.create_with("configmaps", first, &options).await.unwrap();
    let mut wanted = applied;
    wanted["data"]["k"] = json!("2");
    let other = apply(&world, "other", wanted.clone(), false).await.unwrap_err();
    assert_eq!(other.reason, Some(Reason::Conflict));
    let (changed, _) = apply(&world, "kubectl", wanted.clone(), false).await.unwrap();
    assert_eq!(changed["data"]["k"], "2");

    // Applying a field that another manager has changed in the meantime causes a conflict.
    world.merge(&at("configmaps", "a"), json!({"data": {"l": "9"}})).await.unwrap();
    let refused = apply(&world, "kubectl", wanted, false).await.unwrap_err();
    assert_eq!(refused.reason, Some(Reason::Conflict));
}

#[tokio::test]
async fn responses_match_stored_state_under_rapid_reverts() {
    let world = world().await;
    world.create("configmaps", config_map("a", json!({}))).await.unwrap();
    for value in ["1", "2"].into_iter().cycle().take(200) {
        let patch = json!({"data": {"k": value}});
        let response = world.merge(&at("configmaps", "a"), patch).await.unwrap();
        assert_eq!(response["data"]["k"], value);
    }
    assert_eq!(world.get("configmaps", "a").await.unwrap()["data"]["k"], "2");
}

async fn apply_at(
    world: &World,
    target: &Target,
    manager: &str,
    object: Value,
) -> Result<Value, api::Status> {
    let options = WriteOptions { field_manager: manager.into(), ..World::strict() };
    let patch = PatchBody::Apply { object, force: false };
    let written = world.registry.patch(&world.caller, target, patch, &options).await?;
    Ok(serde_json::from_slice(&written.json).unwrap())
}

#[tokio::test]
async fn reapplied_fields_survive_migrated_ownership() {
    let world = world().await;
    let wanted = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a", "labels": {"x": "y"}}, "data": {"k": "1"}});
    let first = apply(&world, "kubectl", wanted.clone(), false).await.unwrap().0;
    // Simulate kubectl's migration from client-side apply, where the former Update entry also owns the maps
    // themselves.
    let mut owned = first["metadata"]["managedFields"].clone();
    owned[0]["fieldsV1"]["f:data"]["."] = json!({});
    owned[0]["fieldsV1"]["f:metadata"]["f:labels"]["."] = json!({});
    let patch = json!([{"op": "replace", "path": "/metadata/managedFields", "value": owned}]);
    world.patch(&at("configmaps", "a"), PatchBody::Json(patch)).await.unwrap();
    let again = apply(&world, "kubectl", wanted, false).await.unwrap().0;
    assert_eq!((&again["data"], &again["metadata"]["labels"]), (&json!({"k": "1"}), &json!({"x": "y"})));
}

#[tokio::test]
async fn an_applied_object_is_replaced_with_its_defaults() {
    let world = world().await;
    let target = at("deployments", "web");
    let with = |change: fn(&mut Value)| {
        let mut object = deployment("web");
        change(&mut object["spec"]);
        object
    };
    let before = with(|spec| {
        spec["strategy"] = json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1}});
        spec["template"]["spec"]["volumes"] = json!([{"name": "v", "configMap": {"name": "a"}}]);
        spec["template"]["spec"]["containers"][0]["resources"] = json!({});
        spec["template"]["spec"]["containers"][0]["livenessProbe"] =
            json!({"httpGet": {"path": "/", "port": 80}});
    });
    apply_at(&world, &target, "one", before).await.unwrap();
    let after = with(|spec| {
        spec["strategy"] = json!({"type": "Recreate"});
        spec["template"]["spec"]["volumes"] = json!([{"name": "v", "secret": {"secretName": "b"}}]);
        spec["template"]["spec"]["containers"][0]["resources"] = json!({"limits": {"cpu": "1"}});
        spec["template"]["spec"]["containers"][0]["livenessProbe"] = json!({"tcpSocket": {"port": 80}});
    });
    let changed = apply_at(&world, &target, "one", after).await.unwrap();
    let pod = &changed["spec"]["template"]["spec"];
    assert_eq!(changed["spec"]["strategy"], json!({"type": "Recreate"}));
    assert!(pod["volumes"][0]["configMap"].is_null() && pod["volumes"][0]["secret"].is_object());
    assert_eq!(pod["containers"][0]["resources"], json!({"limits": {"cpu": "1"}}));
    assert_eq!(pod["containers"][0]["livenessProbe"]["tcpSocket"], json!({"port": 80}));
    let gone = apply_at(&world, &target, "one", deployment("web")).await.unwrap();
    assert!(gone["spec"]["template"]["spec"]["containers"][0]["livenessProbe"].is_null());
}

#[tokio::test]
async fn a_zero_value_is_applied_as_any_other() {
    let world = world().await;
    let target = at("deployments", "web");
    world.create("deployments", deployment("web")).await.unwrap();
    world.merge(&target, json!({"spec": {"paused": true}})).await.unwrap();
    let resumed = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"}, "spec": {"paused": false}});
    let refused = apply_at(&world, &target, "one", resumed.clone()).await.unwrap_err();
    assert_eq!(refused.reason, Some(Reason::Conflict));
    let options = WriteOptions { field_manager: "one".into(), ..World::strict() };
    let patch = PatchBody::Apply { object: resumed.clone(), force: true };
    let written = world.registry.patch(&world.caller, &target, patch, &options).await.unwrap();
    let written: Value = serde_json::from_slice(&written.json).unwrap();
    assert!(written["spec"]["paused"].is_null());
    // Another manager can apply the same value without a conflict.
    apply_at(&world, &target, "two", resumed).await.unwrap();
}

#[tokio::test]
async fn a_manifest_may_have_a_status() {
    let world = world().await;
    let target = at("deployments", "web");
    let mut manifest = deployment("web");
    manifest["status"] = json!({"replicas": 1, "observedGeneration": 1});
    apply_at(&world, &target, "one", manifest.clone()).await.unwrap();
    let moved = json!({"status": {"replicas": 2, "observedGeneration": 2}});
    world.merge(&target.clone().subresource("status"), moved).await.unwrap();
    let applied = apply_at(&world, &target, "one", manifest).await.unwrap();
    assert_eq!(applied["status"]["replicas"], 2);
}

#[tokio::test]
async fn secrets_may_have_line_breaks() {
    let world = world().await;
    let secret = json!({"metadata": {"name": "s"}, "data": {"password": "cGFzc3\ndvcmQ=\n"}});
    assert_eq!(world.create("secrets", secret).await.unwrap()["data"]["password"], "cGFzc3dvcmQ=");
    let wrong = json!({"metadata": {"name": "t"}, "data": {"password": "cGFz*"}});
    assert!(world.create("secrets", wrong).await.unwrap_err().message.contains("illegal base64 data"));
}

#[tokio::test]
async fn removing_an_item_removes_fields_of_other_managers() {
    let world = world().await;
    let target = at("deployments", "web");
    apply_at(&world, &target, "one", deployment("web")).await.unwrap();
    let image =
        json!({"spec": {"template": {"spec": {"containers": [{"name": "side", "image": "side:2"}]}}}});
    world.patch(&target, PatchBody::Strategic(image)).await.unwrap();
    let mut without = deployment("web");
    without["spec"]["template"]["spec"]["containers"].as_array_mut().unwrap().pop();
    let applied = apply_at(&world, &target, "one", without).await.unwrap();
    let containers = applied["spec"]["template"]["spec"]["containers"].as_array().unwrap();
    assert_eq!(containers.len(), 1);
}

#[tokio::test]
async fn unowned_fields_are_preserved() {
    let world = world().await;
    world.create("configmaps", config_map("a", json!({"a": "1", "b": "1"}))).await.unwrap();
    let reset = json!([{"op": "replace", "path": "/metadata/managedFields", "value": [{}]}]);
    let options = WriteOptions { field_manager: String::new(), ..World::strict() };
    world
        .registry
        .patch(&world.caller, &at("configmaps", "a"), PatchBody::Json(reset), &options)
        .await
        .unwrap();
    let labelled = |labels: Value| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a", "labels": labels}});
    apply(&world, "one", labelled(json!({"c": "1"})), false).await.unwrap();
    let left = apply(&world, "one", labelled(json!({})), false).await.unwrap().0;
    assert_eq!(left["metadata"]["labels"], json!({"a": "1", "b": "1"}));
    assert_eq!(left["data"], json!({"k": "v"}));
}

#[tokio::test]
async fn the_creator_does_not_own_server_added_fields() {
    let world = world().await;
    let created = world.create("pods", pod("a")).await.unwrap();
    assert!(created["spec"]["tolerations"].is_array() && created["status"]["phase"] == "Pending");
    let owned = &created["metadata"]["managedFields"][0]["fieldsV1"];
    assert_eq!(owned["f:spec"].get("f:restartPolicy"), Some(&json!({})));
    for (part, field) in [("f:spec", "f:tolerations"), ("f:spec", "f:priority"), ("f:status", "f:phase")] {
        assert_eq!(owned[part].get(field), None, "{field}");
    }

    // This lets kubectl migrate the object from client-side to server-side apply.
    let mut record = created["metadata"]["managedFields"].clone();
    record[0]["manager"] = json!("kubectl");
    record[0]["operation"] = json!("Apply");
    let patch = json!([{"op": "replace", "path": "/metadata/managedFields", "value": record}]);
    let before = world.patch(&at("pods", "a"), PatchBody::Json(patch)).await.unwrap();
    let after = apply_at(&world, &at("pods", "a"), "kubectl", pod("a")).await.unwrap();
    assert_eq!(after["spec"], before["spec"]);
}

#[tokio::test]
async fn managed_fields_are_kept_replaced_and_reset_by_updates() {
    let world = world().await;
    let managers = |object: &Value| -> Vec<Value> {
        let entries = object["metadata"]["managedFields"].as_array().unwrap();
        entries.iter().map(|entry| entry["manager"].clone()).collect()
    };
    let mut object = world.create("configmaps", crate::support::config_map("a", json!({}))).await.unwrap();
    assert_eq!(world.update("configmaps", object.clone()).await.unwrap(), object, "nothing is written");
    object["metadata"]["managedFields"][0]["manager"] = json!("earlier");
    let mut object = world.update("configmaps", object).await.unwrap();
    assert_eq!(managers(&object), ["earlier"]);
    object["data"]["more"] = json!("x");
    let object = world.update("configmaps", object).await.unwrap();
    assert_eq!(managers(&object), ["earlier", "test"]);
    let patch = |patch: Value| async { world.merge(&at("configmaps", "a"), patch).await.unwrap() };
    assert_eq!(managers(&patch(json!({"data": {"third": "x"}})).await), ["earlier", "test"]);
    let reset = patch(json!({"metadata": {"managedFields": [{}]}})).await;
    assert!(reset["metadata"]["managedFields"].is_null());

    // An empty list also resets them, and later updates are not tracked.
    let mut object = world.create("configmaps", config_map("b", json!({}))).await.unwrap();
    object["metadata"]["managedFields"] = json!([]);
    world.update("configmaps", object).await.unwrap();
    let untracked = world.merge(&at("configmaps", "b"), json!({"data": {"k": "2"}})).await.unwrap();
    assert!(untracked["metadata"]["managedFields"].is_null());
}
