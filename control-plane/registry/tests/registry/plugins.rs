//! Mutations and rejections by the built-in admission plugins.

use std::sync::Arc;

use api::Status;
use registry::{
    Options,
    admission::{AdmissionPlugin, Request},
};
use serde_json::{Value, json};

use crate::support::{World, at, pod, service, with_options, world};

#[tokio::test]
async fn replacing_a_pod_with_its_manifest_keeps_admission_defaults() {
    let world = world().await;
    let mut written = pod("p");
    written["spec"]["automountServiceAccountToken"] = json!(false);
    let created = world.create("pods", written.clone()).await.unwrap();
    written["metadata"]["labels"] = json!({"app": "y"});
    written["spec"]["serviceAccountName"] = json!("default");
    let replaced = world.update("pods", written.clone()).await.unwrap();
    assert_eq!(replaced["spec"], created["spec"]);
    assert_eq!(replaced["metadata"]["generation"], 1);
    written["spec"]["tolerations"] = json!([{"key": "k", "operator": "Exists", "effect": "NoSchedule"}]);
    let tolerant = world.update("pods", written).await.unwrap();
    assert_eq!(tolerant["spec"]["tolerations"].as_array().map(Vec::len), Some(3));
    assert_eq!(tolerant["metadata"]["generation"], 2);
}

#[tokio::test]
async fn a_runtime_class_must_exist_and_sets_overhead() {
    let world = world().await;
    let mut object = pod("p");
    object["spec"]["runtimeClassName"] = json!("vm");
    let refused = world.create("pods", object.clone()).await.unwrap_err();
    assert_eq!(refused.message, "pods \"p\" is forbidden: pod rejected: RuntimeClass \"vm\" not found");
    let class =
        json!({"metadata": {"name": "vm"}, "handler": "kata", "overhead": {"podFixed": {"cpu": "10m"}}});
    world.create("runtimeclasses", class).await.unwrap();
    let created = world.create("pods", object).await.unwrap();
    assert_eq!(created["spec"]["overhead"], json!({"cpu": "10m"}));
}

#[tokio::test]
async fn a_claim_gets_the_default_class_and_grows_only_where_that_can() {
    let world = world().await;
    let class = json!({"metadata": {"name": "fast", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
        "provisioner": "x"});
    world.create("storageclasses", class).await.unwrap();
    world.get("storageclasses", "fast").await.unwrap();
    let claim = json!({"metadata": {"name": "c"}, "spec": {"accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "1Gi"}}}});
    let created = world.create("persistentvolumeclaims", claim).await.unwrap();
    assert_eq!(created["spec"]["storageClassName"], "fast");
    let target = at("persistentvolumeclaims", "c");
    let resize = |size: &str| {
        let patch = json!({"spec": {"resources": {"requests": {"storage": size}}}});
        world.merge(&target, patch)
    };
    let grow = || resize("2Gi");
    assert!(grow().await.unwrap_err().message.contains("for bound claims"));
    let bound = json!({"status": {"phase": "Bound", "capacity": {"storage": "1Gi"}}});
    world.merge(&at("persistentvolumeclaims", "c").subresource("status"), bound).await.unwrap();
    let refused = grow().await.unwrap_err();
    assert!(refused.message.contains("the storageclass that provisions the pvc must support resize"));
    let able = json!({"allowVolumeExpansion": true});
    world.merge(&at("storageclasses", "fast"), able).await.unwrap();
    world.get("storageclasses", "fast").await.unwrap();
    grow().await.unwrap();
    // The storage request can still be reduced while the expansion is incomplete.
    resize("1500Mi").await.unwrap();
    assert!(resize("1Gi").await.unwrap_err().message.contains("field can not be less than status.capacity"));
}

#[tokio::test]
async fn a_pod_carries_the_zone_of_its_node() {
    let world = world().await;
    let labels = json!({"topology.kubernetes.io/zone": "z", "other": "o"});
    world.create("nodes", json!({"metadata": {"name": "n", "labels": labels}})).await.unwrap();
    world.create("pods", pod("p")).await.unwrap();
    world.bind("p", "n").await.unwrap();
    let labels = world.get("pods", "p").await.unwrap()["metadata"]["labels"].clone();
    assert_eq!(labels, json!({"app": "x", "topology.kubernetes.io/zone": "z"}));
}

#[tokio::test]
async fn api_server_and_agent_addresses_are_reserved() {
    let world = world().await;
    registry::bootstrap::ensure(&world.registry).await.unwrap();
    let server = ["192.0.2.1:6443".parse().unwrap()];
    registry::bootstrap::publish_servers(&world.registry, &server).await.unwrap();
    world.create("nodes", json!({"metadata": {"name": "n"}})).await.unwrap();
    let status = json!({"status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.7"}],
        "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}}}});
    world.merge(&at("nodes", "n").subresource("status"), status).await.unwrap();
    world.get("nodes", "n").await.unwrap();
    let take = async |address: &str, port: u16| {
        let spec = json!({"externalIPs": [address], "ports": [{"port": port}]});
        world.create("services", service("s", spec)).await.map_err(|refused| refused.message)
    };
    let refused = take("192.0.2.1", 6443).await.unwrap_err();
    assert!(refused.contains("the API server listens on port 6443 of 192.0.2.1"));
    assert!(take("192.0.2.7", 10250).await.unwrap_err().contains("node \"n\" listens on port 10250"));
    assert!(take("10.96.0.1", 443).await.unwrap_err().contains("cluster's Service CIDR"));
    take("192.0.2.7", 443).await.unwrap();
    let mut object = pod("p");
    object["spec"]["nodeName"] = json!("n");
    object["spec"]["containers"][0]["ports"] = json!([{"containerPort": 80, "hostPort": 10250}]);
    let refused = world.create("pods", object).await.unwrap_err();
    assert_eq!(refused.message, "pods \"p\" is forbidden: hostPort: node \"n\" listens on port 10250");
    for (name, port, is_bound) in [("agent", 10250, false), ("web", 8080, true)] {
        let mut object = pod(name);
        object["spec"]["containers"][0]["ports"] = json!([{"containerPort": 80, "hostPort": port}]);
        world.create("pods", object).await.unwrap();
        match world.bind(name, "n").await {
            Ok(_) => assert!(is_bound),
            Err(why) => assert!(!is_bound && why.message.contains("listens on port 10250"), "{why}"),
        }
    }
    let legacy = json!({"metadata": {"name": "agent"}, "target": {"name": "n"}});
    let refused = world.create("bindings", legacy).await.unwrap_err();
    assert!(refused.message.contains("listens on port 10250"), "{refused}");
}

#[tokio::test]
async fn external_ips_can_be_disabled() {
    let world = with_options(Options { deny_service_external_ips: true, ..Options::default() }).await;
    world.populate().await;
    let taking = service("s", json!({"externalIPs": ["192.0.2.9"], "ports": [{"port": 80}]}));
    let refused = world.create("services", taking).await.unwrap_err();
    assert_eq!(
        refused.message,
        "services \"s\" is forbidden: Use of external IPs is denied by admission control"
    );
}

#[tokio::test]
async fn a_standalone_server_does_not_mutate_pods() {
    let disabled_admission_plugins = vec!["ServiceAccount".to_owned(), "DefaultTolerationSeconds".to_owned()];
    let world = with_options(Options { disabled_admission_plugins, ..Options::default() }).await;
    world.create("namespaces", json!({"metadata": {"name": "d"}})).await.unwrap();
    // The namespace has no ServiceAccount, so the create must not wait for one.
    let created = world.create("pods", pod("p")).await.unwrap();
    assert_eq!(created.pointer("/spec/serviceAccountName"), None);
    assert_eq!(created.pointer("/spec/tolerations"), None);
    // Admission added nothing to the pod, so replacing it with its manifest leaves the spec unchanged.
    let mut again = pod("p");
    again["metadata"]["labels"]["new"] = json!("label");
    world.update_at(&at("pods", "p"), again).await.unwrap();
}

fn enabling(name: &str) -> Options {
    Options { enabled_admission_plugins: vec![name.to_owned()], ..Options::default() }
}

#[test]
fn an_enabled_plugin_must_exist_and_not_be_disabled() {
    for name in ["AlwaysPullImages", "NodeRestriction", "ResourceQuota", "NodeDeclaredFeatureValidator"] {
        enabling(name).validate().unwrap();
    }
    let both = Options { disabled_admission_plugins: vec!["Priority".to_owned()], ..enabling("Priority") };
    for options in [enabling("AlwaysPullImage"), both] {
        assert_eq!(options.validate().unwrap_err().field, "enabledAdmissionPlugins");
    }
}

#[tokio::test]
async fn always_pull_images_covers_containers_and_image_volumes() {
    let world = with_options(enabling("AlwaysPullImages")).await;
    world.populate().await;
    let mut object = pod("p");
    object["spec"]["initContainers"] = json!([{"name": "i", "image": "a:1", "imagePullPolicy": "Never"}]);
    object["spec"]["volumes"] =
        json!([{"name": "v", "image": {"reference": "a:1"}}, {"name": "e", "emptyDir": {}}]);
    let spec = world.create("pods", object).await.unwrap()["spec"].take();
    assert_eq!(spec["containers"][0]["imagePullPolicy"], "Always");
    assert_eq!(spec["initContainers"][0]["imagePullPolicy"], "Always");
    assert_eq!(spec["volumes"][0]["image"]["pullPolicy"], "Always");
    assert_eq!(spec["volumes"][1].get("image"), None);
}

#[tokio::test]
async fn a_pod_that_predates_always_pull_images_gets_no_other_cached_image() {
    let before = world().await;
    let mut object = pod("p");
    object["spec"]["initContainers"] = json!([{"name": "i", "image": "own:1"}]);
    before.create("pods", object).await.unwrap();
    let world = World::start(before.kv.clone(), enabling("AlwaysPullImages"), Default::default()).await;
    world.registry.ready().await.unwrap();
    world.merge(&at("pods", "p"), json!({"metadata": {"labels": {"a": "b"}}})).await.unwrap();
    let debugger = json!({"spec": {"ephemeralContainers": [{"name": "debug", "image": "private:1"}]}});
    let mut stored =
        world.merge(&at("pods", "p").subresource("ephemeralcontainers"), debugger).await.unwrap();
    assert_eq!(stored["spec"]["ephemeralContainers"][0]["imagePullPolicy"], "Always");
    assert_eq!(stored["spec"]["containers"][0]["imagePullPolicy"], "IfNotPresent");
    stored["spec"]["containers"][0]["image"] = json!("private:1");
    assert_eq!(world.update("pods", stored.clone()).await.unwrap_err().code, 422);
    stored["spec"]["containers"][0]["image"] = json!("own:1");
    world.update("pods", stored).await.unwrap();
}

#[tokio::test]
async fn a_new_node_is_unschedulable_even_if_it_has_another_not_ready_taint() {
    let taints = json!([{"key": "node.kubernetes.io/not-ready", "effect": "NoExecute"}]);
    let node = json!({"metadata": {"name": "n"}, "spec": {"taints": taints}});
    assert_eq!(
        world().await.create("nodes", node).await.unwrap()["spec"]["taints"][1]["effect"],
        "NoSchedule"
    );
}

#[tokio::test]
async fn the_first_claim_on_a_new_server_gets_the_default_class() {
    let first = world().await;
    let metadata =
        json!({"name": "fast", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}});
    first.create("storageclasses", json!({"metadata": metadata, "provisioner": "x"})).await.unwrap();
    let world = World::start(first.kv.clone(), Options::default(), Default::default()).await;
    world.registry.ready().await.unwrap();
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let claim =
        world.create("persistentvolumeclaims", json!({"metadata": {"name": "c"}, "spec": spec})).await;
    assert_eq!(claim.unwrap()["spec"]["storageClassName"], "fast");
}

#[tokio::test]
async fn a_resize_gets_default_limits_without_an_annotation() {
    let world = world().await;
    let mut object = pod("p");
    object["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "1"}});
    world.create("pods", object).await.unwrap();
    let limits = json!([{"type": "Container", "default": {"cpu": "2"}}]);
    world
        .create("limitranges", json!({"metadata": {"name": "r"}, "spec": {"limits": limits}}))
        .await
        .unwrap();
    world.get("limitranges", "r").await.unwrap();
    let resized = world.merge(&at("pods", "p").subresource("resize"), json!({})).await.unwrap();
    assert_eq!(resized["spec"]["containers"][0]["resources"]["limits"]["cpu"], "2");
    assert_eq!(resized["metadata"].get("annotations"), None);
}

/// Copies the status of a pod to an annotation.
struct StatusReader;

#[async_trait::async_trait]
impl AdmissionPlugin for StatusReader {
    fn name(&self) -> &str {
        "StatusReader"
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        request.is_for("", "pods")
    }

    async fn mutate(&self, _: &Request<'_>, object: &mut Value) -> Result<(), Status> {
        object["metadata"]["annotations"] = json!({"message": object["status"]["message"]});
        Ok(())
    }
}

#[tokio::test]
async fn mutating_admission_sees_the_status_that_a_create_discards() {
    let mut options = Options::default();
    options.admission.register(Arc::new(StatusReader)).unwrap();
    let world = with_options(options).await;
    world.populate().await;
    let mut object = pod("p");
    object["status"] = json!({"message": "a"});
    let created = world.create("pods", object).await.unwrap();
    assert_eq!(created["metadata"]["annotations"]["message"], "a");
    assert!(created["status"]["message"].is_null());
}

#[test]
fn the_resize_validators_are_disabled_separately() {
    for name in ["NodeDeclaredFeatureValidator", "PodResizeValidator"] {
        Options { disabled_admission_plugins: vec![name.to_owned()], ..Options::default() }
            .validate()
            .unwrap();
    }
}
