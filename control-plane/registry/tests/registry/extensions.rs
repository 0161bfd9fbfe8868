//! External admission plugins, and the generic control plane.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use api::{GroupVersionResource, Status};
use async_trait::async_trait;
use registry::{
    Apis, Options, WriteOptions,
    admission::{self, AdmissionPlugin, Operation, Request},
};
use serde_json::{Value, json};

use crate::support::{World, at, config_map, gvr, pod, with_options};

/// A plugin whose behavior is selected by the name of the pod or ConfigMap.
struct Scripted;

#[async_trait]
impl AdmissionPlugin for Scripted {
    fn name(&self) -> &str {
        "Scripted"
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        request.is_for("", "pods") || request.is_for("", "configmaps")
    }

    async fn mutate(&self, request: &Request<'_>, object: &mut Value) -> Result<(), Status> {
        match request.name() {
            "sidecar" => {
                let sidecar = json!({"name": "sidecar", "image": "proxy:1", "colour": "red"});
                object["spec"]["containers"].as_array_mut().unwrap().push(sidecar);
                object["metadata"]["namespace"] = json!("other");
            }
            "host-network" => object["spec"]["hostNetwork"] = json!(true),
            "invalid" => object["metadata"]["labels"]["not a key"] = json!("x"),
            "panics" => panic!("on purpose"),
            "hangs" => std::future::pending::<()>().await,
            "slow" => tokio::time::sleep(std::time::Duration::from_millis(1)).await,
            _ => {}
        }
        Ok(())
    }

    async fn validate(&self, request: &Request<'_>, _object: &Value) -> Result<(), Status> {
        let lock = request.get(&gvr("configmaps"), request.namespace(), "lock").await?;
        if request.operation() == Operation::Delete && lock.is_some() {
            let value = &request.old_object().unwrap()["data"]["k"];
            return Err(request.forbid(&format!("{} may not delete {value}", request.user().user)));
        }
        Ok(())
    }
}

fn options(disabled: &[&str]) -> Options {
    let mut admission = admission::Registry::default();
    admission.register(Arc::new(Scripted)).unwrap();
    admission.register(Arc::new(Scripted)).unwrap_err();
    let disabled_admission_plugins = disabled.iter().map(ToString::to_string).collect();
    Options { admission, disabled_admission_plugins, ..Options::default() }
}

async fn scripted(disabled: &[&str]) -> World {
    let world = with_options(options(disabled)).await;
    let labels = json!({"pod-security.kubernetes.io/enforce": "baseline"});
    world.create("namespaces", json!({"metadata": {"name": "d", "labels": labels}})).await.unwrap();
    world.create("serviceaccounts", json!({"metadata": {"name": "default"}})).await.unwrap();
    world
}

#[tokio::test]
async fn plugin_mutations_are_treated_like_client_fields() {
    let world = scripted(&[]).await;
    let (target, options) = (at("pods", ""), WriteOptions::default());
    let written = world.registry.create(&world.caller, &target, pod("sidecar"), &options).await.unwrap();
    assert!(written.warnings.iter().any(|warning| warning.contains("colour")), "{:?}", written.warnings);
    let stored = world.get("pods", "sidecar").await.unwrap();
    let containers = stored["spec"]["containers"].as_array().unwrap();
    assert_eq!(containers.len(), 2);
    assert_eq!(containers[1]["imagePullPolicy"], "IfNotPresent");
    assert!(containers[1]["volumeMounts"][0]["mountPath"].as_str().unwrap().ends_with("serviceaccount"));

    let refused = world.create("pods", pod("host-network")).await.unwrap_err();
    assert!(refused.message.contains("violates PodSecurity"), "{refused}");
    assert_eq!(world.create("pods", pod("invalid")).await.unwrap_err().code, 422);
}

#[tokio::test]
async fn a_plugin_sees_the_user_the_old_object_and_other_objects() {
    let world = scripted(&[]).await;
    for name in ["first", "second"] {
        world.create("configmaps", config_map(name, json!({}))).await.unwrap();
    }
    world.delete("configmaps", "first", Value::Null).await.unwrap();
    world.create("configmaps", config_map("lock", json!({}))).await.unwrap();
    let refused = world.delete("configmaps", "second", Value::Null).await.unwrap_err();
    assert_eq!(refused.message, "configmaps \"second\" is forbidden: alice may not delete \"v\"");
}

#[tokio::test(start_paused = true)]
async fn patches_that_race_during_admission_are_all_applied() {
    let world = scripted(&[]).await;
    world.create("configmaps", config_map("slow", json!({}))).await.unwrap();
    let target = at("configmaps", "slow");
    let patches = (0..40).map(|n| world.merge(&target, json!({"data": {format!("k{n}"): "v"}})));
    futures::future::try_join_all(patches).await.unwrap();
    assert_eq!(world.get("configmaps", "slow").await.unwrap()["data"].as_object().unwrap().len(), 41);
}

#[tokio::test(start_paused = true)]
async fn a_plugin_that_panics_or_hangs_fails_one_request() {
    let world = scripted(&[]).await;
    for (name, what) in [("panics", "panicked"), ("hangs", "timed out")] {
        let failed = world.create("configmaps", config_map(name, json!({}))).await.unwrap_err();
        assert!(failed.message.ends_with(&format!("admission plugin \"Scripted\" {what}")), "{failed}");
    }
    world.create("configmaps", config_map("other", json!({}))).await.unwrap();
}

#[tokio::test]
async fn plugins_are_disabled_by_name() {
    let world = scripted(&["Scripted"]).await;
    world.create("configmaps", config_map("panics", json!({}))).await.unwrap();
    for name in ["NodeRestriction", "Unknown"] {
        assert_eq!(options(&[name]).validate().unwrap_err().field, "disabledAdmissionPlugins");
    }
}

/// Replaces the plugin with the given name, and records its call counts in ConfigMap data.
struct Counting(&'static str);

#[derive(Default)]
struct Calls(AtomicUsize);

#[async_trait]
impl AdmissionPlugin for Counting {
    fn name(&self) -> &str {
        self.0
    }

    fn is_replacement(&self) -> bool {
        true
    }

    fn is_reinvoked(&self) -> bool {
        true
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        request.is("", "configmaps", Operation::Create)
    }

    async fn mutate(&self, request: &Request<'_>, object: &mut Value) -> Result<(), Status> {
        let count = |calls: &Calls| calls.0.fetch_add(1, Ordering::Relaxed) + 1;
        let calls = format!("{} of {}", count(request.state()), count(request.server_state()));
        assert!(request.snapshot("", "namespaces", true).await?.is_some());
        assert!(request.snapshot("", "unknown", true).await?.is_none());
        object["data"]["calls"] = json!(calls);
        Ok(())
    }
}

#[tokio::test]
async fn a_plugin_replaces_a_built_in_one_and_keeps_state_for_a_request_and_for_a_server() {
    let mut admission = admission::Registry::default();
    admission.register(Arc::new(Counting("NodeRestriction"))).unwrap_err();
    admission.register(Arc::new(Counting("MutatingAdmissionWebhook"))).unwrap();
    assert!(admission.names().eq(admission::Registry::default().names()));
    // Two servers share the plugin instance, but each has its own plugin state.
    for _ in 0..2 {
        let world = with_options(Options { admission: admission.clone(), ..Options::default() }).await;
        world.create("namespaces", json!({"metadata": {"name": "d"}})).await.unwrap();
        for (name, calls) in [("first", "2 of 2"), ("second", "2 of 4")] {
            world.create("configmaps", config_map(name, json!({}))).await.unwrap();
            assert_eq!(world.get("configmaps", name).await.unwrap()["data"]["calls"], calls);
        }
    }
}

#[tokio::test]
async fn a_generic_control_plane_starts_without_pods_nodes_and_services() {
    let world = with_options(Options { apis: Apis::Generic, ..Options::default() }).await;
    registry::bootstrap::ensure(&world.registry).await.unwrap();
    registry::bootstrap::publish_dns(&world.registry, [10, 96, 0, 10].into()).await.unwrap();
    registry::bootstrap::publish_servers(&world.registry, &["192.0.2.1:6443".parse().unwrap()])
        .await
        .unwrap();
    world.populate().await;
    assert_eq!(world.create("pods", pod("p")).await.unwrap_err().code, 404);
    let roles = GroupVersionResource::new("rbac.authorization.k8s.io", "v1", "clusterroles");
    for (name, exists) in [("cluster-admin", true), ("system:discovery", true), ("system:node", false)] {
        let found = world.registry.get(&api::objects::Target::new(roles.clone(), "", name), "").await;
        assert_eq!(found.is_ok(), exists, "{name}");
    }
}
